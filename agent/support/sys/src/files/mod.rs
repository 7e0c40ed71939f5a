//! Lists, replaces, watches, measures, removes and writes back files.

pub(crate) mod atomic_file;
pub(crate) mod directory_watch;
pub(crate) mod disk_usage;
pub(crate) mod disk_usage_cache;
pub(crate) mod failed_disk;
pub(crate) mod missing;
pub(crate) mod private_directory;
pub(crate) mod remove_tree;
pub(crate) mod write_back;
