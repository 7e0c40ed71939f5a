//! Commands and properties of a node that leave the node as it is.

mod commands;
mod thread_priorities;
mod upgrade_request;
