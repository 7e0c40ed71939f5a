//! The drivers that run on this node.

pub(crate) mod csi_node;
pub(crate) mod driver;
pub(crate) mod registration;
