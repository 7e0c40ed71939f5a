//! Creates and deletes the pods of a job.

use std::{collections::HashSet, time::Duration};

use k8s_openapi::api::core::v1::{Container, EnvVar, EnvVarSource, ObjectFieldSelector, Pod};

use super::{
    COMPLETION_INDEX_ANNOTATION, COMPONENT, INDEX_FAILURE_COUNT_ANNOTATION, JOB_TRACKING_FINALIZER, JobView,
    completion_index, finish, is_indexed_job, only_replaces_failed_pods, policy, remove_tracking_finalizer,
};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::pod;
use crate::workloads::replica_set::select_pods_to_delete;
use crate::workloads::shared::generated_names::random_name;
use crate::workloads::shared::ownership::{self, BURST_REPLICAS};
use crate::workloads::shared::pending_limit::PendingPodBudget;

const COMPLETION_INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The wait before a new pod is created after the first failure.
pub(super) const INITIAL_JOB_BACKOFF: Duration = Duration::from_secs(10);
const MAX_JOB_BACKOFF: Duration = Duration::from_secs(600);

/// Returns the writes that create or delete pods, to reach the desired number.
pub(super) fn manage_job_pods(
    view: &JobView<'_>,
    budget: &mut PendingPodBudget,
    cx: &mut ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> Vec<ApiWrite> {
    let active_count = view.active_pods.len();
    let desired_count = desired_active_pods(view);
    let surplus_pods = select_surplus_pods(view, active_count.saturating_sub(desired_count));
    if !surplus_pods.is_empty() {
        return surplus_pods.into_iter().flat_map(|p| delete_uncounted_pod(view, p)).collect();
    }
    let terminating_count = if only_replaces_failed_pods(view.spec) { view.terminating_count } else { 0 };
    let missing_count = desired_count.saturating_sub(active_count + terminating_count);
    let missing_count = budget.take(missing_count);
    if missing_count == 0 || view.is_suspended() {
        return Vec::new();
    }
    let uid = view.job.metadata.uid.as_deref().unwrap_or_default();
    let mut is_backoff_over = |backoff_key: String| {
        let failures = cx.cluster.pod_failures.get(&(uid.to_owned(), backoff_key));
        let backoff = failures
            .map(|f| f.remaining_backoff(INITIAL_JOB_BACKOFF, MAX_JOB_BACKOFF, cx.now))
            .unwrap_or_default();
        if !backoff.is_zero() {
            outcome.requeue_within(backoff);
        }
        backoff.is_zero()
    };
    if !is_backoff_over(String::new()) {
        return Vec::new();
    }
    if is_indexed_job(view.spec) {
        // An index in its backoff keeps its turn, so that higher indexes do not overtake it.
        let new_indexes: Vec<u32> = pending_indexes(view)
            .take(missing_count)
            .filter(|i| !view.has_backoff_limit_per_index() || is_backoff_over(i.to_string()))
            .collect();
        new_indexes.into_iter().map(|index| create_job_pod(view, Some(index), cx)).collect()
    } else {
        (0..missing_count).map(|_| create_job_pod(view, None, cx)).collect()
    }
}

/// Returns how many pods should be active now.
fn desired_active_pods(view: &JobView<'_>) -> usize {
    let succeeded_count = view.tally.succeeded;
    match view.completions() {
        _ if view.is_suspended() || finish::is_result_decided(view.job) => 0,
        _ if policy::matching_success_rule(view.spec, &view.tally.completed_indexes).is_some() => 0,
        Some(completions) => completions
            .saturating_sub(succeeded_count + view.tally.failed_indexes.len())
            .min(view.parallelism()),
        // Once one pod has succeeded, no more are created, but the others may finish.
        None if succeeded_count > 0 => view.active_pods.len(),
        None => view.parallelism(),
    }
}

/// Returns the pods to delete: those with a duplicate or finished index, and as many others as are needed to
/// delete at least `min_count` pods.
fn select_surplus_pods<'a>(view: &JobView<'a>, min_count: usize) -> Vec<&'a Pod> {
    let mut selected_pods: Vec<&Pod> = Vec::new();
    let mut remaining_pods = view.active_pods.clone();
    if is_indexed_job(view.spec) {
        let mut used_indexes = HashSet::new();
        let completions = view.completions().unwrap_or(0);
        // Of two pods with the same index, the pod that a scale-down would delete last stays.
        remaining_pods = select_pods_to_delete(remaining_pods, usize::MAX, |_| ());
        remaining_pods.reverse();
        (remaining_pods, selected_pods) = remaining_pods.into_iter().partition(|p| {
            completion_index(p).is_some_and(|i| {
                usize::try_from(i).is_ok_and(|i| i < completions)
                    && !view.tally.is_index_finished(i)
                    && used_indexes.insert(i)
            })
        });
    }
    let additional_count = min_count.saturating_sub(selected_pods.len());
    selected_pods.extend(select_pods_to_delete(remaining_pods, additional_count, |_| ()));
    selected_pods.truncate(BURST_REPLICAS);
    selected_pods
}

/// Deletes a pod that is not needed. Without its finalizer, it does not count, no matter how it ends.
fn delete_uncounted_pod(view: &JobView<'_>, p: &Pod) -> Vec<ApiWrite> {
    let finalizer_removal = super::has_job_tracking_finalizer(p).then(|| remove_tracking_finalizer(p));
    finalizer_removal.into_iter().chain([ownership::delete_pod(COMPONENT, view.job, p)]).collect()
}

/// Returns the indexes that are not finished and have no pod, in order.
fn pending_indexes<'a>(view: &'a JobView<'_>) -> impl Iterator<Item = u32> + 'a {
    let only_after_failure = only_replaces_failed_pods(view.spec);
    let holds_index = |p: &&&Pod| pod::is_pod_active(p) || (only_after_failure && !pod::is_pod_finished(p));
    let used_indexes: HashSet<u32> =
        view.pods.iter().filter(holds_index).filter_map(|p| completion_index(p)).collect();
    let completions = view.spec.completions.and_then(|n| u32::try_from(n).ok()).unwrap_or(0);
    (0..completions).filter(move |i| !used_indexes.contains(i) && !view.tally.is_index_finished(*i))
}

fn create_job_pod(view: &JobView<'_>, index: Option<u32>, cx: &mut ReconcileContext<'_>) -> ApiWrite {
    let job = view.job.metadata.name.as_deref().unwrap_or_default();
    let name_prefix = index.map_or_else(|| format!("{job}-"), |index| format!("{job}-{index}-"));
    let mut p =
        ownership::pod_from_template(view.job, &view.spec.template, random_name(&name_prefix, cx.rng));
    p.metadata.generate_name = Some(name_prefix);
    p.metadata.finalizers.get_or_insert_default().push(JOB_TRACKING_FINALIZER.to_owned());
    if let Some(index) = index {
        let number = index.to_string();
        p.metadata
            .labels
            .get_or_insert_default()
            .insert(COMPLETION_INDEX_ANNOTATION.to_owned(), number.clone());
        let annotations = p.metadata.annotations.get_or_insert_default();
        annotations.insert(COMPLETION_INDEX_ANNOTATION.to_owned(), number);
        if view.has_backoff_limit_per_index() {
            let failures = view.tally.index_failures.get(&index).copied().unwrap_or(0);
            annotations.insert(INDEX_FAILURE_COUNT_ANNOTATION.to_owned(), failures.to_string());
        }
        if let Some(spec) = &mut p.spec {
            spec.hostname = Some(format!("{job}-{index}"));
            spec.containers
                .iter_mut()
                .chain(spec.init_containers.iter_mut().flatten())
                .for_each(add_completion_index_variable);
        }
    }
    ownership::create_pod(COMPONENT, view.job, p)
}

/// Sets an environment variable with the pod's index, unless the container already defines it.
fn add_completion_index_variable(container: &mut Container) {
    let env = container.env.get_or_insert_default();
    if env.iter().any(|e| e.name == COMPLETION_INDEX_VARIABLE) {
        return;
    }
    let field = ObjectFieldSelector {
        api_version: None,
        field_path: format!("metadata.annotations['{COMPLETION_INDEX_ANNOTATION}']"),
    };
    env.push(EnvVar {
        name: COMPLETION_INDEX_VARIABLE.to_owned(),
        value: None,
        value_from: Some(EnvVarSource { field_ref: Some(field), ..EnvVarSource::default() }),
    });
}
