//! Computes the addresses that this node serves and their endpoints, without I/O.

pub(crate) mod forwarding_table;
pub(crate) mod health_check;
pub(crate) mod host_ports;
pub(crate) mod local_targets;
pub(crate) mod node_context;
pub(crate) mod service_frontends;
pub(crate) mod service_info;
pub(crate) mod service_table;
pub(crate) mod topology;
