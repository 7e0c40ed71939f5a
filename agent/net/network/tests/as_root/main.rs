//! Tests of the pod network. Nodes and pods are simulated with network namespaces.
#![allow(missing_docs, clippy::unwrap_used)]

mod client_addresses;
mod cluster;
mod common;
mod encryption;
mod ingress_rules;
mod ipv6;
mod node;
mod probe_pods;
mod vpn;
