//! The requests and responses, by subject.

pub(crate) mod addon;
pub(crate) mod address;
pub(crate) mod auto_backup;
pub(crate) mod backup;
pub(crate) mod backup_contents;
pub(crate) mod catch_up;
pub(crate) mod image;
pub(crate) mod key_command;
pub(crate) mod node;
pub(crate) mod notify;
pub(crate) mod pod_path;
pub(crate) mod problem;
pub(crate) mod range_change;
pub(crate) mod service;
pub(crate) mod volume;
