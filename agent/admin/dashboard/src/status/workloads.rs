//! Groups pods by their workloads. Workloads of other kinds than the usual ones are known only from their pods.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use problems::ObjectKey;
use problems::cluster_cache::ClusterCache;
use problems::machines::MachineCache;
use problems::rows::{JobProgress, JobRow, JobState, PodRow, StatusStyle};
use problems::text::{ObjectTime, filtered_page_path, format_millicores, workload_page_path};
use serde::Serialize;
use sys::format_size;

use super::problem_rows::FailingObjects;
use crate::filter::RowFilter;

/// So many workloads are always visible, and the others are folded.
pub(crate) const UNFOLDED_WORKLOADS: usize = 20;
/// Without a filter, the page has rows for so many pods, and links to the others. It is requested again every few seconds.
const MAX_INLINE_PODS: usize = 100;
const MAX_INLINE_PODS_PER_WORKLOAD: usize = 20;
const CRON_JOB_KIND: &str = "CronJob";

/// A workload, or the pods of a namespace that have no controller. For those, `kind` and `name` are empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkloadSummary {
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) ready_replicas: usize,
    /// Known for Deployments, StatefulSets and DaemonSets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) desired_replicas: Option<usize>,
    /// A CronJob has the progress of its newest Job.
    #[serde(skip_serializing_if = "Option::is_none")]
    job: Option<JobProgress>,
    #[serde(skip)]
    newest_job: Option<ObjectTime>,
    #[serde(skip)]
    is_suspended: bool,
    pub(crate) active_pods: usize,
    /// Includes the pods that have ended.
    #[serde(skip)]
    pub(crate) all_pods: usize,
    /// The sums of the pods whose usage is known.
    #[serde(skip)]
    millicores: Option<u64>,
    #[serde(skip)]
    memory_bytes: Option<u64>,
    /// The indexes of its pods in the rows of the page.
    #[serde(skip)]
    pub(crate) pod_indexes: Vec<usize>,
    #[serde(skip)]
    has_problem: bool,
    /// True if one of its pods is on a node that is not ready or gone.
    #[serde(skip)]
    has_lost_pod: bool,
    #[serde(skip)]
    ready_pods: usize,
    /// True for the first workload of a namespace, above the fold and in it.
    #[serde(skip)]
    pub(crate) starts_group: bool,
    /// The creation time of the newest pod that has succeeded, and of the newest other pod.
    #[serde(skip)]
    newest_succeeded_pod: Option<ObjectTime>,
    #[serde(skip)]
    newest_other_pod: Option<ObjectTime>,
    #[serde(skip)]
    is_selected: bool,
}

impl WorkloadSummary {
    /// Whether the last attempt has succeeded.
    fn has_completed(&self) -> bool {
        self.newest_succeeded_pod >= self.newest_other_pod
    }

    /// Pods without a controller have no page together, so a filter shows them.
    pub(crate) fn page_path(&self) -> String {
        match self.name.as_str() {
            "" => filtered_page_path(&self.namespace, ""),
            name => workload_page_path(&self.kind, &self.namespace, name),
        }
    }

    /// Such as `12m CPU · 45 MiB`. Empty if the usage is unknown.
    pub(crate) fn usage_text(&self) -> String {
        let cpu = self.millicores.map(|value| format!("{} CPU", format_millicores(value)));
        cpu.into_iter().chain(self.memory_bytes.map(format_size)).collect::<Vec<_>>().join(" · ")
    }

    pub(crate) fn status_text(&self) -> String {
        if self.kind == CRON_JOB_KIND {
            let text = match self.job.map(|job| job.state) {
                Some(JobState::Running) => "Running",
                _ if self.is_suspended => "Suspended",
                Some(JobState::Failed) => "Last run failed",
                _ if self.has_problem => "Has a problem",
                Some(JobState::Complete) => "Completed",
                Some(JobState::Suspended) | None => "Waiting",
            };
            return text.to_owned();
        }
        if let Some(JobProgress { state, succeeded, completions }) = self.job {
            return match state {
                JobState::Running => format!("{succeeded}/{completions} completed"),
                JobState::Suspended => "Suspended".to_owned(),
                JobState::Complete => "Completed".to_owned(),
                JobState::Failed => "Failed".to_owned(),
            };
        }
        match (self.desired_replicas, self.active_pods) {
            (Some(desired), _) => format!("{}/{desired} ready", self.ready_replicas),
            (None, 0) if self.has_completed() => "Completed".to_owned(),
            (None, 0) => "Failed".to_owned(),
            (None, 1) => format!("{} of 1 pod ready", self.ready_replicas),
            (None, pods) => format!("{} of {pods} pods ready", self.ready_replicas),
        }
    }

    pub(crate) fn status_style(&self) -> StatusStyle {
        match self.job.map(|job| job.state) {
            Some(JobState::Running) if !self.has_problem && !self.has_lost_pod => {
                return StatusStyle::InProgress;
            }
            _ if self.has_problem => return StatusStyle::Problem,
            _ if self.is_suspended => return StatusStyle::Inactive,
            Some(JobState::Running | JobState::Failed) => return StatusStyle::Problem,
            Some(JobState::Suspended | JobState::Complete) => return StatusStyle::Inactive,
            None => {}
        }
        match self.desired_replicas.unwrap_or(self.active_pods) {
            0 if self.desired_replicas.is_none() && !self.has_completed() => StatusStyle::Problem,
            0 => StatusStyle::Inactive,
            replicas if self.ready_replicas >= replicas => StatusStyle::Healthy,
            _ if self.has_lost_pod => StatusStyle::Problem,
            _ => StatusStyle::InProgress,
        }
    }
}

/// Namespace, name and kind.
type WorkloadKey<'a> = (&'a str, &'a str, &'a str);

/// Returns the workloads that match the filter or have a pod that does. Their numbers count all of their pods.
pub(super) fn collect_workloads<'a>(
    cache: &'a ClusterCache,
    machines: &MachineCache,
    failing: &FailingObjects<'_>,
    all_pods: &[&'a PodRow],
    shown_pods: &'a [PodRow],
    filter: &RowFilter,
) -> Vec<WorkloadSummary> {
    let mut workloads = BTreeMap::<WorkloadKey<'a>, WorkloadSummary>::new();
    for row in cache.replicated_workloads() {
        let workload = workloads.entry((row.namespace.as_str(), row.name.as_str(), row.kind)).or_default();
        workload.ready_replicas = row.ready_replicas;
        workload.desired_replicas = Some(row.desired_replicas);
    }
    for row in cache.cron_jobs.rows().filter(|_| !filter.lists_each_job) {
        let workload = workloads.entry((&row.namespace, &row.name, CRON_JOB_KIND)).or_default();
        workload.is_suspended = row.is_suspended;
    }
    for row in cache.jobs.rows() {
        let workload = workloads.entry(job_key(row, filter)).or_default();
        if workload.newest_job <= Some(row.creation_timestamp) {
            (workload.job, workload.newest_job) = (Some(row.progress), Some(row.creation_timestamp));
        }
        workload.is_selected |= filter.matches(&row.namespace, [&row.name]);
    }
    for pod in all_pods {
        let workload = workloads.entry(workload_key(pod, cache, filter)).or_default();
        workload.is_selected |= filter.matches_pod(pod);
        workload.all_pods += 1;
        if let Some(usage) = machines.pod_usage(pod) {
            *workload.memory_bytes.get_or_insert(0) += u64::from(usage.memory_kib) << 10;
            if let Some(millicores) = usage.millicores {
                *workload.millicores.get_or_insert(0) += u64::from(millicores);
            }
        }
        let newest_pod = match pod.phase.as_str() {
            "Succeeded" => &mut workload.newest_succeeded_pod,
            _ => &mut workload.newest_other_pod,
        };
        *newest_pod = Some(pod.creation_timestamp).max(*newest_pod);
        // An ended pod with an owner is no problem of the workload, because its controller replaces failed pods.
        workload.has_problem |= pod.health.failure.is_some() && (pod.is_active() || pod.owner.is_none());
        if pod.is_active() {
            workload.active_pods += 1;
            workload.ready_pods += usize::from(pod.is_ready);
            workload.has_lost_pod |= cache.is_pod_down(pod);
        }
    }
    for (index, pod) in shown_pods.iter().enumerate() {
        workloads.entry(workload_key(pod, cache, filter)).or_default().pod_indexes.push(index);
    }
    let summaries = workloads.into_iter().map(|((namespace, name, kind), workload)| WorkloadSummary {
        kind: kind.to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        ready_replicas: match workload.desired_replicas {
            None => workload.ready_pods,
            Some(_) if workload.has_lost_pod => workload.ready_replicas.min(workload.ready_pods),
            Some(_) => workload.ready_replicas,
        },
        has_problem: workload.has_problem
            || failing.observed.contains(&ObjectKey::new(kind, namespace, name)),
        ..workload
    });
    let is_selected = |workload: &WorkloadSummary| {
        workload.is_selected
            || filter.matches(&workload.namespace, [&workload.name, &workload.kind, &workload.status_text()])
    };
    let mut summaries: Vec<WorkloadSummary> = summaries.filter(is_selected).collect();
    if filter.sorts_by_memory() {
        summaries.sort_by_key(|workload| Reverse(workload.memory_bytes));
    } else {
        group_by_namespace(&mut summaries);
    }
    if !filter.is_active() {
        limit_inline_pods(&mut summaries);
    }
    summaries
}

/// A workload with a problem must not be folded away, so the visible and the folded workloads are grouped separately.
fn group_by_namespace(workloads: &mut [WorkloadSummary]) {
    workloads.sort_by_key(|workload| workload.status_style() != StatusStyle::Problem);
    let (visible, folded) = workloads.split_at_mut(workloads.len().min(UNFOLDED_WORKLOADS));
    for part in [visible, folded] {
        part.sort_by(|a, b| (&a.namespace, &a.name, &a.kind).cmp(&(&b.namespace, &b.name, &b.kind)));
        for group in part.chunk_by_mut(|a, b| a.namespace == b.namespace) {
            group[0].starts_group = true;
        }
    }
}

/// A workload has rows for all of its pods, or for none.
fn limit_inline_pods(workloads: &mut [WorkloadSummary]) {
    let mut remaining = MAX_INLINE_PODS;
    for workload in workloads {
        if workload.all_pods > remaining.min(MAX_INLINE_PODS_PER_WORKLOAD)
            || workload.pod_indexes.len() < workload.all_pods
        {
            workload.pod_indexes.clear();
        }
        remaining -= workload.pod_indexes.len();
    }
}

fn job_key<'a>(job: &'a JobRow, filter: &RowFilter) -> WorkloadKey<'a> {
    match job.cron_job_name.as_ref().filter(|_| !filter.lists_each_job) {
        Some(name) => (&job.namespace, name, CRON_JOB_KIND),
        None => (&job.namespace, &job.name, "Job"),
    }
}

fn workload_key<'a>(pod: &'a PodRow, cache: &'a ClusterCache, filter: &RowFilter) -> WorkloadKey<'a> {
    let Some(owner) = &pod.owner else { return (&pod.namespace, "", "") };
    if let Some(job) = cache.jobs.get(&pod.namespace, &owner.name).filter(|_| owner.kind == "Job") {
        return job_key(job, filter);
    }
    match &owner.deployment_name {
        Some(name) if cache.deployments.get(&pod.namespace, name).is_some() => {
            (&pod.namespace, name, "Deployment")
        }
        _ => (&pod.namespace, &owner.name, &owner.kind),
    }
}
