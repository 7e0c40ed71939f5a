//! Pods and their images on running nodes.

mod agent_restart;
mod huge_pages;
mod images;
mod preemption;
mod pressure;
mod registry;
mod static_pods;
