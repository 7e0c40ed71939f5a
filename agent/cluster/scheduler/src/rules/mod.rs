//! Where a pod can run, and where it runs best.

pub(crate) mod filter;
pub(crate) mod inter_pod_rules;
pub(crate) mod pod_resources;
pub(crate) mod pod_volumes;
pub(crate) mod quantity;
pub(crate) mod score;
pub(crate) mod topology_spread;
