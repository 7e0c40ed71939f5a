//! The controllers that create pods, and those that scale and protect them.

pub(crate) mod autoscaler;
pub(crate) mod cron_job;
pub(crate) mod daemon_set;
pub(crate) mod deployment;
pub(crate) mod disruption;
pub(crate) mod job;
pub(crate) mod replica_set;
pub(crate) mod replica_spread;
pub(crate) mod shared;
pub(crate) mod stateful_set;
