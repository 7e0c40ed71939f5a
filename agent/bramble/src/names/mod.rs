//! Name resolution for pods and for the node's own programs.

pub(crate) mod cluster_dns;
mod fallback_server;
pub(crate) mod node_resolver;
pub(crate) mod resolv_conf;
