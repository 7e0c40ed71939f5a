//! Starts the node's part of the network: pod network, services and ingress.

pub(crate) mod floating_addresses;
pub(crate) mod forwarder_process;
pub(crate) mod home_network;
pub(crate) mod node_address;
pub(crate) mod node_ipv6;
pub(crate) mod pod_encryption;
pub(crate) mod pod_network;
pub(crate) mod service_connections;
pub(crate) mod sites;
pub(crate) mod start_gate;
