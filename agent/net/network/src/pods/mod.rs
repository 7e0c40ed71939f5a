//! Connects pods to the node's bridge.

pub(crate) mod ipam;
pub(crate) mod pod_links;
pub(crate) mod probe_pod;
