//! Deletes objects whose owner, namespace or node is gone.

pub(crate) mod garbage_collector;
pub(crate) mod namespace;
pub(crate) mod podgc;
