//! The cached objects that controllers read.

pub(crate) mod cluster_state;
pub(crate) mod kind;
pub(crate) mod metadata_index;
mod relation_index;
