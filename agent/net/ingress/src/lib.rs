//! The ingress controller of Bramble. It serves Ingresses of the class `bramble`, and the Gateway API.
//!
//! ```text
//!     Ingresses, Gateways, HTTPRoutes, Services, EndpointSlices, Secrets ──▶ RoutingBuilder ──▶ RoutingTable
//!                                                                                                    │
//!     client ──HTTP/1.1, HTTP/2──▶ PortListeners ──▶ RequestHandler ────── finds the route ──────────┘
//!                                                          └──▶ EndpointConnections ──▶ pod
//! ```
//!
//! [`run_ingress_proxy`] serves the ports of a node. It runs in a process of its own, so that requests continue while
//! the agent restarts. When the program or its settings change, a new process takes over the listening sockets, and the
//! old one finishes its connections. [`watch_ingress_demand`] says whether a node needs the process at all.
//!
//! [`run_ingress_controller`] runs on the leader. It writes the status of the objects, and events about mistakes.
//!
//! Both are ordinary Kubernetes clients. They continue with the last known objects while the API is unavailable, and
//! store nothing on disk.

mod annotations;
mod backend_protocol;
mod client_body;
mod client_stream;
mod connection_usage;
mod control_socket;
mod cors;
mod default_classes;
mod demand;
mod endpoint_connections;
mod endpoint_selector;
mod endpoint_stream;
mod error_page;
mod forwarded_headers;
mod gateway;
mod host_map;
mod ingress_controller;
mod ingress_proxy;
mod ingress_routes;
mod memory_budget;
mod message_body;
mod message_limits;
mod namespaced_name;
mod object_watch;
mod paced_body;
mod password_cache;
mod password_file;
mod password_hash;
mod port_claims;
mod port_listeners;
mod proxy_protocol;
mod request_handler;
mod request_host;
mod request_matcher;
mod route_policy;
mod routing_builder;
mod routing_table;
mod secret_watches;
mod service_endpoints;
#[cfg(test)]
mod tests;
mod tls_certificates;
mod transfer;
mod url_path;
mod watched_store;

pub use control_socket::{RunningIngressProxy, stop_ingress_proxy};
pub use demand::watch_ingress_demand;
pub use ingress_controller::run_ingress_controller;
pub use ingress_proxy::{IngressProxyConfig, IngressProxyError, run_ingress_proxy};
pub use routing_builder::IngressPorts;
pub use tls_certificates::CertificateError;

/// The controller that IngressClasses name.
pub const INGRESS_CONTROLLER_NAME: &str = "bramble.io/ingress";
/// The controller that GatewayClasses name.
pub const GATEWAY_CONTROLLER_NAME: &str = "bramble.io/gateway";
/// The component that events name as their source.
const EVENT_COMPONENT: &str = "bramble-ingress";
