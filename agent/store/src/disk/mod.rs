//! The files of a replica: the log, snapshots and reserved space.

pub(crate) mod log_format;
pub(crate) mod open_error;
pub(crate) mod replica_files;
pub(crate) mod replica_recovery;
pub(crate) mod reserve;
pub(crate) mod sector_file;
pub(crate) mod snapshot_file;
pub(crate) mod space;
pub(crate) mod storage;
pub(crate) mod writer;
