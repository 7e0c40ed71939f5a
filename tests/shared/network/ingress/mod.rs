//! Protocols, paths and annotations of Ingresses. Host names are unique in the cluster, so each test has its own.
//!
//! These tests need ports 80 and 443 of the nodes. No other test of the shared cluster may use them for a load balancer or
//! as host ports, or create an Ingress with a default backend.

mod annotations;
mod paths;
mod protocols;
mod sign_in;
