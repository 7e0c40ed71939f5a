//! The scheduler, which assigns pods to nodes.
//!
//! It runs on the leader, as an ordinary client of the API:
//!
//! ```text
//! watches ──▶ SchedulerCache (owned by one task) ──▶ filter and score (pure) ──▶ pods/binding
//! ```
//!
//! If a pod fits on no node, it may preempt pods of lower priority (`preemption`). It is then nominated for
//! their node, which stays reserved for it while they terminate.
//!
//! A pod is counted as running on its node before the API confirms the binding, so that many bindings in a
//! row cannot overcommit the node. If the binding fails, the pod is scheduled again. A pod that fits on no
//! node waits for a change in the cluster. Nothing is scheduled before all objects were listed once.
//!
//! The scheduler stores nothing on disk. After a power failure, or on a new leader, it lists all objects
//! again. An acknowledged binding is in the store, and all other pods are scheduled again.

mod admission;
mod api_writes;
mod cache;
mod metrics;
mod preemption;
pub mod reasons;
mod rules;
mod scheduler_loop;
mod scheduling_cycle;
mod simulation;
mod spare_capacity;
#[cfg(test)]
mod tests;
mod volume_moves;

pub use admission::{AdmissionFailure, check_admission, pod_requests};
pub use cache::volumes::{CLAIM_DELETION_ANNOTATION, CLAIM_DELETION_POSTPONED};
pub use metrics::SchedulerMetrics;
#[doc(hidden)]
pub use simulation::{PodBinding, SimulatedScheduler};
pub use spare_capacity::SpareCapacity;

use std::sync::Arc;

use api_client::ApiClient;
use api_client::watch::SharedWatch;
use k8s_openapi::api::core::v1::Pod;
use tokio_util::sync::CancellationToken;

#[derive(Clone, Debug)]
pub struct SchedulerConfig {
    /// The scheduler handles pods with this `schedulerName`, and pods without one.
    pub name: String,
    /// Seed for the selection among equally good nodes. `None` uses a random seed.
    pub seed: Option<u64>,
    /// Receives the measurements of the scheduler.
    pub metrics: Arc<SchedulerMetrics>,
}

impl Default for SchedulerConfig {
    fn default() -> Self {
        Self { name: "default-scheduler".to_owned(), seed: None, metrics: Arc::default() }
    }
}

/// Why the scheduler cannot start. API errors are not included, because it tries again after them.
#[derive(Debug, thiserror::Error)]
pub enum SchedulerError {
    #[error("the scheduler's name is empty")]
    EmptyName,
}

/// Runs the scheduler until `shutdown` is cancelled. The pods must have passed [`resources::trim_pod_for_cache`].
pub async fn run(
    config: SchedulerConfig,
    client: ApiClient,
    pods: SharedWatch<Pod>,
    shutdown: CancellationToken,
) -> Result<(), SchedulerError> {
    if config.name.is_empty() {
        return Err(SchedulerError::EmptyName);
    }
    scheduler_loop::SchedulerLoop::new(config, client).run(pods, shutdown).await;
    Ok(())
}
