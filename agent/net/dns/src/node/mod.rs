//! The name servers of the node itself, and the resolver of its programs.

mod fallback_server;
pub mod resolv_conf;
pub mod resolver;
