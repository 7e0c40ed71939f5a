//! Collects what the pages show, while a user views them.

pub(crate) mod audience;
pub(crate) mod cluster_watcher;
pub(crate) mod machines;
pub(crate) mod monitoring;
pub(crate) mod problem_finder;
pub(crate) mod problem_list;
pub(crate) mod usage;
