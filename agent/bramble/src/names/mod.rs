//! Name resolution for pods and for the node's own programs.

pub(crate) mod cluster_dns;
pub(crate) mod node_dns_listener;
pub(crate) mod node_resolver;
pub(crate) mod resolv_conf;
