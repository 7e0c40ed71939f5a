//! What the kubelet and the runtime do for a container.

mod host_access;
mod image_pulls;
mod isolation;
mod processes;
mod resources;
mod volumes;
