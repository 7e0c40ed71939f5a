//! The settings of backups, and the decisions about them. Nothing here does I/O.

pub(crate) mod claims;
pub(crate) mod download;
pub(crate) mod failure;
pub(crate) mod history;
pub(crate) mod location;
pub(crate) mod locks;
pub(crate) mod losses;
pub(crate) mod maintenance;
pub(crate) mod messages;
pub(crate) mod record;
pub(crate) mod recovery_key;
pub(crate) mod retention;
pub(crate) mod selection;
pub(crate) mod settings;
pub(crate) mod snapshots;
