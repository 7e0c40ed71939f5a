//! Starts the node's part of the network: pod network, services and ingress.

pub(crate) mod cluster_dns;
pub(crate) mod forwarder_process;
pub(crate) mod pod_network;
pub(crate) mod service_connections;
pub(crate) mod sites;
