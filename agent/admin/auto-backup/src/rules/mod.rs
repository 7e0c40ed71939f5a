//! The settings of backups, and the decisions about them. Nothing here does I/O.

pub(crate) mod claims;
pub(crate) mod failure;
pub(crate) mod record;
pub(crate) mod recovery_key;
pub(crate) mod settings;
pub(crate) mod snapshots;
