//! Pods and their images on running nodes.

mod agent_restart;
mod csi;
mod devices;
mod disk_space;
mod huge_pages;
mod images;
mod pressure;
mod registry;
mod security_context;
mod static_pods;
pub mod volume_copies;
