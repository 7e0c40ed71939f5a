//! What the scheduler knows about the cluster.

pub(crate) mod image_variants;
pub(crate) mod objects;
pub(crate) mod scheduler_cache;
pub(crate) mod snapshot;
pub(crate) mod volumes;
pub(crate) mod watches;
