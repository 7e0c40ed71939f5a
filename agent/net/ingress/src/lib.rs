//! The ingress controller of Bramble. It serves Ingresses of the class `bramble`, Traefik's IngressRoutes, and the
//! Gateway API.
//!
//! ```text
//!     Ingresses, Gateways and routes, Services, EndpointSlices, Secrets  ──▶ RoutingBuilder ──▶ RoutingTable
//!                                                                                                    │
//!     client ──HTTP/1.1, HTTP/2──▶ PortListeners ──▶ RequestHandler ────── finds the route ──────────┘
//!                                                          └──▶ EndpointConnections ──▶ pod
//! ```
//!
//! The table and the second line of this drawing are in [`ingress_server`].
//!
//! [`run_ingress_proxy`] serves the ports of a node. It runs in a process of its own, so that requests continue while
//! the agent restarts. When the program or its settings change, a new process takes over the listening sockets, and the
//! old one finishes its connections. [`watch_ingress_demand`] says whether a node needs the process at all.
//!
//! [`run_ingress_controller`] runs on the leader. It writes the status of the objects, events about mistakes, and the
//! Service that leads to the proxies. It reports the faults of sites for the status page, and tells the issuer of
//! certificates which sites need one.
//!
//! Both are ordinary Kubernetes clients. They continue with the last known objects while the API is unavailable. Only
//! the list of sites whose requests fail is stored on disk.

mod control_socket;
mod default_classes;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod ingress_controller;
mod ingress_proxy;
mod ingress_service;
mod ingress_status;
mod route_findings;
#[cfg(test)]
mod tests;
mod translate;
mod watches;

pub use control_socket::{
    RunningIngressProxy, fetch_ingress_faults, send_home_network, send_unreachable_networks,
    stop_ingress_proxy, wait_until_ingress_applied,
};
pub use default_classes::create_ingress_class;
pub use ingress_controller::run_ingress_controller;
pub use ingress_proxy::{IngressProxyConfig, IngressProxyError, run_ingress_proxy};
pub use ingress_server::IngressPorts;
pub use ingress_server::routing::tls_certificates::CertificateError;
pub use route_findings::{RouteFinding, RouteFindingKind, find_route_problems};
pub use watches::demand::watch_ingress_demand;

/// The controller that GatewayClasses name.
pub const GATEWAY_CONTROLLER_NAME: &str = "bramble.io/gateway";
/// The component that events name as their source.
const EVENT_COMPONENT: &str = "bramble-ingress";
