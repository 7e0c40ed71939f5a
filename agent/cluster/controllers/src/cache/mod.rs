//! The cached objects that controllers read.

pub(crate) mod cluster_state;
pub(crate) mod kind;
pub(crate) mod metadata_index;
pub(crate) mod slice_index;
