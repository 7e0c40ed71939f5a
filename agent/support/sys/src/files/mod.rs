//! Replaces, watches, removes and writes back files.

pub(crate) mod atomic_file;
pub(crate) mod directory_watch;
pub(crate) mod remove_tree;
pub(crate) mod write_back;
