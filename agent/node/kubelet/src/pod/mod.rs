//! Runs one pod from admission to cleanup, and reports its status.

pub(crate) mod cleanup;
pub(crate) mod containers;
pub(crate) mod files;
pub(crate) mod logs;
pub(crate) mod priority;
pub(crate) mod problem;
pub(crate) mod recovery;
pub(crate) mod security;
pub(crate) mod source;
pub(crate) mod status;
pub(crate) mod status_manager;
pub(crate) mod watch;
pub(crate) mod worker;
