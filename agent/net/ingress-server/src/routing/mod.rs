//! The routing table: which route a request takes, and what the route does with it.

pub mod backend;
pub mod backend_protocol;
pub mod canary;
pub mod cors;
pub mod filters;
pub mod host_map;
pub mod namespaced_name;
pub mod request_matcher;
pub mod route_policy;
pub mod service_endpoints;
pub mod table;
pub mod tls_certificates;
pub mod url_path;
