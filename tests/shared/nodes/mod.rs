//! Commands and properties of a node that leave the node as it is.

mod commands;
mod object_faults;
mod thread_priorities;
mod upgrade_request;
