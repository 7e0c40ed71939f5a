//! Forwards requests to kubelets, pods, services and aggregated APIs.

pub(crate) mod aggregated_apis;
pub(crate) mod connection;
pub(crate) mod kubelet_proxy;
pub(crate) mod proxy;
