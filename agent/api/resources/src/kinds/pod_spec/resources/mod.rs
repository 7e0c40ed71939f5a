//! The requests and limits of containers and pods.

pub mod container_resources;
pub mod pod_resources;
pub mod qos;
pub mod resize;
