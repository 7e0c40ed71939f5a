//! Access to the repository from this node.

mod cache;
pub(crate) mod commands;
pub(crate) mod directory;
pub(crate) mod download;
pub(crate) mod lost_files;
mod maintenance;
pub(crate) mod node_data;
pub(crate) mod process;
pub(crate) mod progress;
pub(crate) mod rest_server;
pub(crate) mod session;
