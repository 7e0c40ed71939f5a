//! Access to the repository from this node.

pub(crate) mod commands;
pub(crate) mod directory;
pub(crate) mod process;
pub(crate) mod rest_server;
pub(crate) mod session;
