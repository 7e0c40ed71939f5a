//! Brings back one volume, or a whole cluster.

mod choices;
pub(crate) mod cluster;
mod volume;
