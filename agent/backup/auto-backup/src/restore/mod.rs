//! Brings back volumes, namespaces, images, the home CA, or a whole cluster.

mod choices;
pub(crate) mod cluster;
mod home_ca;
mod host_volumes;
mod images;
pub(crate) mod namespace;
mod nodes;
pub(crate) mod objects;
mod report;
mod volume;
