//! Finds the Jobs that have finished.

use std::collections::BTreeSet;

use crate::cluster_cache::ClusterCache;
use crate::rows::{EventRow, JobState, PodRow};

/// The UIDs of the Jobs that create no further pods.
pub(crate) struct FinishedJobs<'a>(BTreeSet<&'a str>);

impl<'a> FinishedJobs<'a> {
    pub(crate) fn new(cache: &'a ClusterCache) -> Self {
        if !cache.jobs.was_listed() {
            return Self::from_pods_and_events(cache);
        }
        let jobs = cache
            .jobs
            .rows()
            .filter(|job| matches!(job.progress.state, JobState::Complete | JobState::Failed));
        Self(jobs.map(|job| job.uid.as_str()).collect())
    }

    /// For a leader that does not list Jobs for nodes.
    ///
    /// A Job without active pods may wait for its next attempt. That takes minutes and events stay for an hour, so such
    /// a Job has events, but none about its end.
    fn from_pods_and_events(cache: &'a ClusterCache) -> Self {
        let active: BTreeSet<&str> =
            cache.pods.rows().filter(|pod| pod.is_active()).filter_map(PodRow::job_uid).collect();
        let (mut started, mut ended) = (BTreeSet::new(), BTreeSet::new());
        for event in cache.events.rows().filter(|event| event.object.starts_with("job/")) {
            let has_ended = event.reason == "Completed" || is_job_failure(event);
            let jobs = if has_ended { &mut ended } else { &mut started };
            jobs.insert(event.object_uid.as_str());
        }
        let is_finished =
            |uid: &&str| !active.contains(uid) && (ended.contains(uid) || !started.contains(uid));
        Self(cache.pods.rows().filter_map(PodRow::job_uid).filter(is_finished).collect())
    }

    pub(crate) fn contains_pod(&self, pod: &PodRow) -> bool {
        pod.job_uid().is_some_and(|uid| self.0.contains(uid))
    }

    /// Whether an event says that one of these Jobs has failed.
    pub(crate) fn is_failure(&self, event: &EventRow) -> bool {
        is_job_failure(event) && self.0.contains(event.object_uid.as_str())
    }
}

/// The event has the reason of the Job's condition `Failed`.
fn is_job_failure(event: &EventRow) -> bool {
    [
        "BackoffLimitExceeded",
        "DeadlineExceeded",
        "PodFailurePolicy",
        "FailedIndexes",
        "MaxFailedIndexesExceeded",
    ]
    .contains(&event.reason.as_str())
}
