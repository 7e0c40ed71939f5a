//! Pods, their images, and the ports of their nodes.

mod images;
mod preemption;
mod refused_requests;
mod seccomp;
mod static_pods;
