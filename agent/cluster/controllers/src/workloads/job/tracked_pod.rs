//! What the job controller stores in its pods: a finalizer until they are counted, and their index.

use k8s_openapi::api::core::v1::Pod;

/// The finalizer of pods that have not been counted yet.
pub(super) const JOB_TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
pub(super) const COMPLETION_INDEX_ANNOTATION: &str = "batch.kubernetes.io/job-completion-index";
/// The annotation with the number of earlier failures of the pod's index, if each index has its own backoff
/// limit.
pub(super) const INDEX_FAILURE_COUNT_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";

pub(crate) fn has_job_tracking_finalizer(p: &Pod) -> bool {
    p.metadata.finalizers.as_ref().is_some_and(|list| list.iter().any(|f| f == JOB_TRACKING_FINALIZER))
}

pub(super) fn completion_index(p: &Pod) -> Option<u32> {
    p.metadata.annotations.as_ref()?.get(COMPLETION_INDEX_ANNOTATION)?.parse().ok()
}

/// Returns how often the pod's index had failed when the pod was created. `None` if there is no backoff limit
/// per index.
pub(super) fn index_failure_count(p: &Pod) -> Option<u32> {
    p.metadata.annotations.as_ref()?.get(INDEX_FAILURE_COUNT_ANNOTATION)?.parse().ok()
}

/// Returns the pod's index if each index has its own backoff, or else an empty string.
pub(crate) fn index_backoff_key(p: &Pod) -> &str {
    let annotations =
        p.metadata.annotations.as_ref().filter(|map| map.contains_key(INDEX_FAILURE_COUNT_ANNOTATION));
    annotations.and_then(|map| map.get(COMPLETION_INDEX_ANNOTATION)).map(String::as_str).unwrap_or_default()
}
