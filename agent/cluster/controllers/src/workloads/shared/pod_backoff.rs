//! Computes how long controllers wait before they replace pods that failed.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use crate::pod;
use crate::workloads::job::tracked_pod::{has_job_tracking_finalizer, index_backoff_key};

/// After this time without a failure, the number of failures starts again at zero. Jobs without a backoff
/// limit per index are an exception.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(30 * 60);

/// The backoff key for pods that a node rejected. It is the same for all nodes, as the scheduler may choose a
/// different node each time.
pub(crate) const REJECTED_PODS_BACKOFF_KEY: &str = "refused";
/// The initial and the maximum wait before a rejected pod is replaced.
const REJECTION_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15 * 60));

/// The latest failures of pods with the same owner and backoff key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PodFailures {
    /// Failures since the last success.
    pub(crate) count: u32,
    /// When the last failure was seen, by the local monotonic clock.
    pub(crate) last_failure: Instant,
}

/// How a pod ended, for the backoff of its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PodTermination<'a> {
    pub(crate) owner_uid: &'a str,
    /// Separates the backoffs of one owner. It is the node of a DaemonSet's pod, the index of a Job's pod if
    /// each index has its own limit, or `REJECTED_PODS_BACKOFF_KEY`.
    pub(crate) backoff_key: &'a str,
    pub(crate) succeeded: bool,
}

impl PodFailures {
    /// Returns `old_failures` with one more failure.
    pub(crate) fn with_another_failure(
        old_failures: Option<&Self>,
        termination: &PodTermination<'_>,
        now: Instant,
    ) -> Self {
        let is_expired = |f: &&Self| {
            !termination.backoff_key.is_empty()
                && now.saturating_duration_since(f.last_failure) > BACKOFF_RESET_TIME
        };
        let count = old_failures.filter(|f| !is_expired(f)).map_or(0, |f| f.count);
        Self { count: count.saturating_add(1), last_failure: now }
    }

    /// Returns how much is left of the backoff. It doubles with each failure, from `initial_backoff` to
    /// `max_backoff`.
    pub(crate) fn remaining_backoff(
        &self,
        initial_backoff: Duration,
        max_backoff: Duration,
        now: Instant,
    ) -> Duration {
        let backoff = sys::doubled_delay(initial_backoff, self.count.saturating_sub(1), max_backoff);
        backoff.saturating_sub(now.saturating_duration_since(self.last_failure))
    }
}

/// Returns how a pod ended, or `None` if it has not ended or its owner has no backoff for it.
pub(crate) fn pod_termination(p: &Pod) -> Option<PodTermination<'_>> {
    let owner = pod::controller_of(&p.metadata)?;
    let phase = pod::pod_phase(p);
    match owner.kind.as_str() {
        "Job" if has_job_tracking_finalizer(p) => {
            let is_deleted = p.metadata.deletion_timestamp.is_some();
            (pod::is_pod_finished(p) || is_deleted).then_some(PodTermination {
                owner_uid: &owner.uid,
                backoff_key: index_backoff_key(p),
                succeeded: phase == "Succeeded",
            })
        }
        "DaemonSet" if phase == "Failed" => Some(PodTermination {
            owner_uid: &owner.uid,
            backoff_key: pod::assigned_node(p)?,
            succeeded: false,
        }),
        "ReplicaSet" | "ReplicationController" | "StatefulSet" if is_rejected_by_node(p) => {
            Some(PodTermination {
                owner_uid: &owner.uid,
                backoff_key: REJECTED_PODS_BACKOFF_KEY,
                succeeded: false,
            })
        }
        _ => None,
    }
}

/// Whether a node rejected the pod. If the pod template contains the node's name, the next pod will be
/// rejected as well.
fn is_rejected_by_node(p: &Pod) -> bool {
    let message = p.status.as_ref().and_then(|status| status.message.as_deref());
    pod::pod_phase(p) == "Failed"
        && message.is_some_and(|text| text.starts_with(api_client::pod::POD_REJECTION_PREFIX))
}

/// Returns how long the owner still has to wait before it replaces rejected pods.
pub(crate) fn remaining_rejection_backoff(failures: Option<&PodFailures>, now: Instant) -> Duration {
    let (initial_backoff, max_backoff) = REJECTION_BACKOFF_RANGE;
    failures.map_or(Duration::ZERO, |failures| failures.remaining_backoff(initial_backoff, max_backoff, now))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_maximum_and_starts_at_last_failure() {
        let now = Instant::now();
        let (initial_backoff, max_backoff) = (Duration::from_secs(10), Duration::from_secs(600));
        let remaining_seconds = |count, elapsed_seconds| {
            PodFailures { count, last_failure: now }
                .remaining_backoff(initial_backoff, max_backoff, now + Duration::from_secs(elapsed_seconds))
                .as_secs()
        };
        assert_eq!(
            [
                remaining_seconds(1, 0),
                remaining_seconds(2, 0),
                remaining_seconds(6, 0),
                remaining_seconds(7, 0),
                remaining_seconds(999, 0)
            ],
            [10, 20, 320, 600, 600]
        );
        assert_eq!([remaining_seconds(1, 4), remaining_seconds(1, 11)], [6, 0]);
        let daemon_pod_termination = PodTermination { owner_uid: "u", backoff_key: "n1", succeeded: false };
        let job_pod_termination = PodTermination { backoff_key: "", ..daemon_pod_termination };
        let old_failures = PodFailures { count: 5, last_failure: now };
        let later = now + BACKOFF_RESET_TIME + Duration::from_secs(1);
        assert_eq!(
            PodFailures::with_another_failure(Some(&old_failures), &daemon_pod_termination, later).count,
            1
        );
        assert_eq!(
            PodFailures::with_another_failure(Some(&old_failures), &job_pod_termination, later).count,
            6
        );
    }
}
