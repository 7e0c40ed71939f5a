//! The blobs on this node, their copies, and garbage collection.

pub(crate) mod copies;
pub(crate) mod store;
pub(crate) mod unused;
