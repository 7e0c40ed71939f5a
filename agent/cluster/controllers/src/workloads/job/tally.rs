//! Counts the results of a job's pods.

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::{
    batch::v1::{Job, JobSpec, UncountedTerminatedPods},
    core::v1::Pod,
};

use super::{
    IndexRanges, completion_index, finish, has_job_tracking_finalizer, index_failure_count, is_indexed_job,
    only_replaces_failed_pods,
    policy::{self, FailureAction},
};
use crate::pod;

/// Maximum number of uids of finished pods in the status, as in upstream. Further pods are counted later.
const MAX_UNCOUNTED_PODS: usize = 500;

/// The results of a job's pods: what the status contains, and what has been added since.
#[derive(Debug)]
pub(super) struct PodTally<'a> {
    /// All pods that have succeeded, whether or not the status counts them yet.
    pub(super) succeeded: usize,
    pub(super) failed: usize,
    /// The counts in the status. They only include pods whose finalizer has been removed.
    pub(super) counted_succeeded: usize,
    pub(super) counted_failed: usize,
    /// The indexes that have succeeded, if the job is indexed.
    pub(super) completed_indexes: IndexRanges,
    /// The indexes that have failed too often and are not tried again.
    pub(super) failed_indexes: IndexRanges,
    /// For each index that will be tried again, how often it has failed.
    pub(super) index_failures: HashMap<u32, u32>,
    /// Finished pods that are stored in the status but still have their finalizer.
    pub(super) uncounted: UncountedTerminatedPods,
    /// Failed pods that enter the status only after their index has a new pod.
    delayed_failures: usize,
    /// The message if the failure of one pod fails the whole job.
    pub(super) job_failure_message: Option<String>,
    /// Pods whose finalizer can be removed once the status has been written.
    pub(super) pods_to_release: Vec<&'a Pod>,
}

impl<'a> PodTally<'a> {
    pub(super) fn new(job: &Job, spec: &JobSpec, pods: &[&'a Pod]) -> Self {
        let mut tally = Self::from_status(job, spec, pods);
        let uncounted_uids: HashSet<String> = tally.uncounted_pod_uids().cloned().collect();
        let completions = spec.completions.and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
        let is_indexed = is_indexed_job(spec);
        let only_after_end = only_replaces_failed_pods(spec);
        let is_result_decided = finish::is_result_decided(job) || job.metadata.deletion_timestamp.is_some();
        // Pods that are stopped because the job ends do not fail their indexes.
        if !is_result_decided {
            tally.count_index_failures(spec, pods, only_after_end);
        }
        for p in pods.iter().filter(|p| has_job_tracking_finalizer(p)) {
            let uid = p.metadata.uid.clone().unwrap_or_default();
            // The pod's annotations contain the number of failures of its index. Keep the pod until the next
            // pod for that index has this number.
            let is_still_needed = !is_result_decided
                && is_pod_failed(p, only_after_end)
                && tally.has_latest_failure_count(p, pods);
            if uncounted_uids.contains(&uid) {
                tally.pods_to_release.extend((!is_still_needed).then_some(p));
            } else if tally.pods_to_release.len() >= MAX_UNCOUNTED_PODS {
                continue;
            } else if is_indexed
                && !pod::is_pod_active(p)
                && completion_index(p).is_none_or(|i| i >= completions)
            {
                tally.pods_to_release.push(p);
            } else if pod::pod_phase(p) == "Succeeded" {
                tally.pods_to_release.push(p);
                if !is_indexed {
                    tally.uncounted.succeeded.get_or_insert_default().push(uid);
                } else if let Some(index) = completion_index(p) {
                    tally.completed_indexes.insert(index, index);
                }
            } else if is_pod_failed(p, only_after_end) || finish::is_failing(job) {
                tally.pods_to_release.extend((!is_still_needed).then_some(p));
                match policy::evaluate_pod_failure_policy(spec, p) {
                    // Without its uid in the status, the pod is not counted.
                    FailureAction::Ignore => continue,
                    FailureAction::FailJob(message) => {
                        tally.job_failure_message.get_or_insert(message);
                    }
                    FailureAction::Count | FailureAction::FailIndex => {}
                }
                if is_still_needed {
                    tally.delayed_failures += 1;
                } else {
                    tally.uncounted.failed.get_or_insert_default().push(uid);
                }
            } else if is_result_decided && p.metadata.deletion_timestamp.is_some() {
                tally.pods_to_release.push(p);
            }
        }
        let uid_count = |list: &Option<Vec<String>>| list.as_ref().map_or(0, Vec::len);
        if is_indexed {
            tally.counted_succeeded = tally.completed_indexes.len();
        }
        tally.succeeded = tally.counted_succeeded + uid_count(&tally.uncounted.succeeded);
        tally.failed = tally.counted_failed + uid_count(&tally.uncounted.failed) + tally.delayed_failures;
        tally
    }

    /// Counts the failures of each index, if each has its own backoff limit.
    fn count_index_failures(&mut self, spec: &JobSpec, pods: &[&Pod], only_after_end: bool) {
        let Some(limit) = spec.backoff_limit_per_index else { return };
        let limit = u32::try_from(limit).unwrap_or(0);
        for p in pods.iter().filter(|p| has_job_tracking_finalizer(p) && is_pod_failed(p, only_after_end)) {
            let Some((index, previous_failures)) = completion_index(p).zip(index_failure_count(p)) else {
                continue;
            };
            let failures = match policy::evaluate_pod_failure_policy(spec, p) {
                FailureAction::Ignore => previous_failures,
                FailureAction::FailIndex => u32::MAX,
                FailureAction::Count | FailureAction::FailJob(_) => previous_failures.saturating_add(1),
            };
            if failures > limit {
                self.failed_indexes.insert(index, index);
            } else {
                let max_failures = self.index_failures.entry(index).or_default();
                *max_failures = failures.max(*max_failures);
            }
        }
    }

    /// Whether an index has succeeded, or has failed and is not tried again.
    pub(super) fn is_index_finished(&self, index: u32) -> bool {
        self.completed_indexes.contains(index) || self.failed_indexes.contains(index)
    }

    /// Whether only this failed pod still contains the number of failures of its index.
    fn has_latest_failure_count(&self, p: &Pod, pods: &[&Pod]) -> bool {
        let Some((index, failure_count)) = completion_index(p).zip(index_failure_count(p)) else {
            return false;
        };
        let has_newer_count = |other_pod: &&&Pod| {
            completion_index(other_pod) == Some(index)
                && (pod::is_pod_active(other_pod)
                    || index_failure_count(other_pod).is_some_and(|n| n > failure_count))
        };
        !self.is_index_finished(index) && !pods.iter().any(|other_pod| has_newer_count(&other_pod))
    }

    /// Starts with the counts in the status, and adds the pods whose finalizer has been removed since the
    /// status was written.
    fn from_status(job: &Job, spec: &JobSpec, pods: &[&Pod]) -> Self {
        let status = job.status.clone().unwrap_or_default();
        let tracked_uids: HashSet<&str> = pods
            .iter()
            .filter(|p| has_job_tracking_finalizer(p))
            .filter_map(|p| p.metadata.uid.as_deref())
            .collect();
        let split_uids = |list: Option<Vec<String>>| {
            let (tracked_pods, released_pods): (Vec<_>, Vec<_>) =
                list.unwrap_or_default().into_iter().partition(|uid| tracked_uids.contains(uid.as_str()));
            (Some(tracked_pods).filter(|list| !list.is_empty()), released_pods.len())
        };
        let uncounted = status.uncounted_terminated_pods.unwrap_or_default();
        let (succeeded, more_succeeded) = split_uids(uncounted.succeeded);
        let (failed, more_failed) = split_uids(uncounted.failed);
        let to_count = |count: Option<i32>| usize::try_from(count.unwrap_or(0)).unwrap_or(0);
        let completions = spec.completions.and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
        Self {
            succeeded: 0,
            failed: 0,
            counted_succeeded: to_count(status.succeeded) + more_succeeded,
            counted_failed: to_count(status.failed) + more_failed,
            completed_indexes: IndexRanges::parse(
                status.completed_indexes.as_deref().unwrap_or_default(),
                completions,
            ),
            failed_indexes: IndexRanges::parse(
                status.failed_indexes.as_deref().unwrap_or_default(),
                completions,
            ),
            index_failures: HashMap::new(),
            uncounted: UncountedTerminatedPods { failed, succeeded },
            delayed_failures: 0,
            job_failure_message: None,
            pods_to_release: Vec::new(),
        }
    }

    fn uncounted_pod_uids(&self) -> impl Iterator<Item = &String> {
        self.uncounted.succeeded.iter().chain(&self.uncounted.failed).flatten()
    }

    /// Whether all finished pods have been counted.
    pub(super) fn is_everything_counted(&self) -> bool {
        self.pods_to_release.is_empty()
            && self.delayed_failures == 0
            && self.uncounted_pod_uids().next().is_none()
    }
}

/// Whether a pod counts as failed. A pod that is being deleted counts at once, or with `only_after_end` only
/// after it has ended. A grace period of 0 means that only finalizers still keep the pod.
fn is_pod_failed(p: &Pod, only_after_end: bool) -> bool {
    match pod::pod_phase(p) {
        "Failed" => true,
        "Succeeded" => false,
        _ if p.metadata.deletion_timestamp.is_none() => false,
        _ => !only_after_end || p.metadata.deletion_grace_period_seconds == Some(0),
    }
}
