//! The tasks that the agent of each node runs.

pub(crate) mod update_check;
pub(crate) mod upgrader;
