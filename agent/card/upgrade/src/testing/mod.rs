//! Releases and a simulated cluster for tests.

mod cluster;
mod releases;

pub(crate) use cluster::SimulatedCluster;
pub(crate) use releases::TestReleases;
