//! The input that every reconcile gets.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::ControllerManagerConfig;
use crate::cache::cluster_state::ClusterState;

/// Why the last attempt to reconcile a key failed.
#[derive(Clone, Debug)]
pub(crate) struct ReconcileFailure {
    pub(crate) reason: String,
    pub(crate) message: String,
}

/// The input of a reconcile. It is the only source of time and random numbers, so that tests can control
/// them.
pub(crate) struct ReconcileContext<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) config: &'a ControllerManagerConfig,
    /// The wall clock, for timestamps in the API and deadlines that are based on them.
    pub(crate) wall_time: Timestamp,
    /// The monotonic clock, for the time since a change was seen.
    pub(crate) now: Instant,
    pub(crate) rng: &'a mut StdRng,
    pub(crate) last_failure: Option<&'a ReconcileFailure>,
}

impl ReconcileContext<'_> {
    /// Returns the wall clock as an API timestamp.
    pub(crate) fn api_timestamp(&self) -> Time {
        Time(self.wall_time)
    }
}
