//! The ports that a node serves besides that of the API.

pub(crate) mod kubelet_port;
pub(crate) mod listeners;
pub(crate) mod machine_reports;
pub mod setup_port;
pub(crate) mod status_certificates;
pub(crate) mod status_pages;
pub(crate) mod status_port;
pub(crate) mod usage_reports;
pub(crate) mod visitors;
