//! Brings back one volume, one namespace, or a whole cluster.

mod choices;
pub(crate) mod cluster;
mod host_volumes;
pub(crate) mod namespace;
mod nodes;
pub(crate) mod objects;
mod report;
mod volume;
