//! Serves the requests to sites: finds the route in a `RoutingTable`, authenticates and limits the client, and forwards
//! the request to an endpoint. The crate `ingress` builds the table, and has the tests that send requests.
//!
//! Release builds optimize this crate for speed, and `ingress` for size. So only code that runs for a request or a
//! connection belongs here. The list of sites whose requests fail is the only state on disk.

pub mod auth;
pub mod limits;
mod ports;
pub mod routing;
pub mod serving;

pub use ports::IngressPorts;
