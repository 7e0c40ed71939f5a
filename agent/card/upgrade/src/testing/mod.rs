//! Releases and a simulated cluster for tests.

mod agent;
mod cluster;
mod releases;

pub(crate) use agent::{SimulatedAgent, list_of};
pub(crate) use releases::TestReleases;
