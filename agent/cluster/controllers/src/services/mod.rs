//! The endpoints and addresses of services.

pub(crate) mod endpoint_slices;
pub(crate) mod endpoints;
pub(crate) mod load_balancer;
pub(crate) mod topology_hints;
