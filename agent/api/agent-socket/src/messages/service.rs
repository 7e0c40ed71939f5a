//! The messages of `kube-config services`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// An address of a Service or a host port of a Pod on this node. The result of `GET /services` is an array of these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceListener {
    /// `Service` or `Pod`.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// `TCP` or `UDP`.
    pub protocol: String,
    /// `0.0.0.0` and `::` stand for all addresses of the node.
    pub address: SocketAddr,
    pub open_connections: u64,
    /// Connections since the forwarder was first started.
    pub connections: u64,
    /// Clients that may not connect, or for which no endpoint accepted a connection.
    pub refused_clients: u64,
    /// Failed attempts to connect to an endpoint.
    pub endpoint_failures: u64,
    pub endpoints: Vec<ServiceEndpoint>,
    /// Why clients cannot connect, or not to all addresses.
    pub problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceEndpoint {
    pub address: SocketAddr,
    pub open_connections: u64,
    /// Whether a connection to the endpoint has just failed.
    pub failed: bool,
}
