//! The replicas of Deployments, StatefulSets and DaemonSets, and the progress of Jobs.

use api_client::pod::controller_of;
use api_client::selector::Labels;
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use super::TableRow;
use crate::object_key::ObjectKey;
use crate::text::{ObjectTime, sanitize_message, sanitize_name, sanitize_optional_name};

const DEFAULT_PROGRESS_DEADLINE_SECONDS: i32 = 600;

/// A workload whose pods keep running.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicatedWorkload {
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub ready_replicas: usize,
    pub desired_replicas: usize,
    /// The message with which the API refuses the pods of a Deployment.
    pub(crate) creation_failure: Option<String>,
    pub(crate) rollout: RolloutState,
    /// The `progressDeadlineSeconds` of a Deployment, if its author has raised them for a slow start.
    pub(crate) raised_deadline: Option<SignedDuration>,
    /// When the workload was created, or a condition of a Deployment last changed.
    pub(crate) transition_time: ObjectTime,
    pub(crate) is_deleted: bool,
    /// The labels of the pod template. They tell which Services belong to the workload while it has no pods.
    pub pod_labels: Option<Labels>,
}

/// Only Deployments report the progress of their rollouts. The rollouts of other workloads stop at a pod that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RolloutState {
    Complete,
    InProgress,
    /// The Deployment is paused, and has pods of an earlier template.
    Paused,
    /// The StatefulSet has pods of an earlier template, and `OnDelete` or a partition keeps them.
    HeldBack,
    /// The Deployment has exceeded its `progressDeadlineSeconds`.
    Stalled,
}

impl ReplicatedWorkload {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new(self.kind, &self.namespace, &self.name)
    }

    pub(crate) fn lacks_replicas(&self) -> bool {
        self.ready_replicas < self.desired_replicas
    }

    fn new(kind: &'static str, metadata: &ObjectMeta, ready: Option<i32>, desired: Option<i32>) -> Self {
        Self {
            kind,
            namespace: sanitize_optional_name(metadata.namespace.as_deref()),
            name: sanitize_optional_name(metadata.name.as_deref()),
            ready_replicas: to_count(ready.unwrap_or(0)),
            desired_replicas: to_count(desired.unwrap_or(1)),
            creation_failure: None,
            raised_deadline: None,
            rollout: RolloutState::Complete,
            transition_time: metadata.creation_timestamp.as_ref().into(),
            is_deleted: metadata.deletion_timestamp.is_some(),
            pod_labels: None,
        }
    }

    fn with_template(self, template: Option<&PodTemplateSpec>) -> Self {
        let labels = template.and_then(|template| template.metadata.as_ref()?.labels.clone());
        Self { pod_labels: labels, ..self }
    }
}

fn to_count(number: i32) -> usize {
    usize::try_from(number).unwrap_or(0)
}

#[derive(Clone, Debug, PartialEq)]
pub struct DeploymentRow(pub ReplicatedWorkload);

impl TableRow for DeploymentRow {
    type Object = Deployment;

    fn new(object: &Deployment) -> Self {
        let (spec, ready) = (object.spec.as_ref(), object.status.as_ref().and_then(|s| s.ready_replicas));
        let desired = spec.and_then(|spec| spec.replicas);
        let workload = ReplicatedWorkload::new("Deployment", &object.metadata, ready, desired);
        let workload = workload.with_template(spec.map(|spec| &spec.template));
        let status = object.status.clone().unwrap_or_default();
        let conditions = status.conditions.unwrap_or_default();
        let find_condition =
            |reason: &str| conditions.iter().find(|condition| condition.reason.as_deref() == Some(reason));
        let has_old_pods = status.updated_replicas.unwrap_or(0) < status.replicas.unwrap_or(0);
        let is_stalled = find_condition("ProgressDeadlineExceeded").is_some()
            && (has_old_pods || workload.lacks_replicas());
        let rollout = match has_old_pods {
            true if spec.and_then(|spec| spec.paused) == Some(true) => RolloutState::Paused,
            _ if is_stalled => RolloutState::Stalled,
            true => RolloutState::InProgress,
            false => RolloutState::Complete,
        };
        let failure = find_condition("FailedCreate").filter(|condition| condition.status == "True");
        let times =
            conditions.iter().map(|condition| ObjectTime::from(condition.last_transition_time.as_ref()));
        Self(ReplicatedWorkload {
            creation_failure: failure
                .map(|failure| sanitize_message(failure.message.as_deref().unwrap_or_default())),
            rollout,
            raised_deadline: spec
                .and_then(|spec| spec.progress_deadline_seconds)
                .filter(|seconds| *seconds > DEFAULT_PROGRESS_DEADLINE_SECONDS)
                .map(|seconds| SignedDuration::from_secs(seconds.into())),
            transition_time: times.fold(workload.transition_time, Ord::max),
            ..workload
        })
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct StatefulSetRow(pub ReplicatedWorkload);

impl TableRow for StatefulSetRow {
    type Object = StatefulSet;

    fn new(object: &StatefulSet) -> Self {
        let (spec, ready) = (object.spec.as_ref(), object.status.as_ref().and_then(|s| s.ready_replicas));
        let desired = spec.and_then(|spec| spec.replicas);
        let mut workload = ReplicatedWorkload::new("StatefulSet", &object.metadata, ready, desired);
        let is_manual = spec.and_then(|spec| spec.update_strategy.as_ref()).is_some_and(|strategy| {
            strategy.type_.as_deref() == Some("OnDelete")
                || strategy.rolling_update.as_ref().and_then(|update| update.partition) > Some(0)
        });
        let has_old_pods = object
            .status
            .as_ref()
            .is_some_and(|status| status.updated_replicas.unwrap_or(0) < status.replicas);
        if is_manual && has_old_pods && !workload.lacks_replicas() {
            workload.rollout = RolloutState::HeldBack;
        }
        Self(workload.with_template(spec.map(|spec| &spec.template)))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct DaemonSetRow(pub ReplicatedWorkload);

impl TableRow for DaemonSetRow {
    type Object = DaemonSet;

    fn new(object: &DaemonSet) -> Self {
        let status = object.status.as_ref();
        let ready = status.map(|status| status.number_ready);
        let desired = status.map_or(0, |status| status.desired_number_scheduled);
        let workload = ReplicatedWorkload::new("DaemonSet", &object.metadata, ready, Some(desired));
        Self(workload.with_template(object.spec.as_ref().map(|spec| &spec.template)))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct JobRow {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub progress: JobProgress,
    pub cron_job_name: Option<String>,
    pub creation_timestamp: ObjectTime,
    /// Empty unless the Job has succeeded.
    pub(crate) completion_time: ObjectTime,
    pub(crate) has_exceeded_deadline: bool,
}

impl JobRow {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new("Job", &self.namespace, &self.name)
    }

    /// The CronJob of the Job, or else the Job itself.
    pub(crate) fn workload_key(&self) -> ObjectKey {
        self.cron_job_name
            .as_ref()
            .map_or_else(|| self.key(), |name| ObjectKey::new("CronJob", &self.namespace, name))
    }

    pub(crate) fn successful_run_time(&self) -> Option<SignedDuration> {
        Some(self.completion_time.0?.duration_since(self.creation_timestamp.0?))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct JobProgress {
    pub state: JobState,
    pub succeeded: usize,
    pub completions: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum JobState {
    Running,
    Suspended,
    Complete,
    Failed,
}

impl TableRow for JobRow {
    type Object = Job;

    fn new(job: &Job) -> Self {
        let (spec, status) = (job.spec.as_ref(), job.status.as_ref());
        let conditions = || status.iter().flat_map(|status| status.conditions.iter().flatten());
        let has_condition = |type_: &str| {
            conditions().any(|condition| condition.type_ == type_ && condition.status == "True")
        };
        let state = if has_condition("Complete") {
            JobState::Complete
        } else if has_condition("Failed") {
            JobState::Failed
        } else if spec.and_then(|spec| spec.suspend) == Some(true) {
            JobState::Suspended
        } else {
            JobState::Running
        };
        Self {
            namespace: sanitize_optional_name(job.metadata.namespace.as_deref()),
            name: sanitize_optional_name(job.metadata.name.as_deref()),
            uid: sanitize_optional_name(job.metadata.uid.as_deref()),
            cron_job_name: controller_of(&job.metadata)
                .filter(|owner| owner.kind == "CronJob")
                .map(|owner| sanitize_name(&owner.name)),
            creation_timestamp: job.metadata.creation_timestamp.as_ref().into(),
            completion_time: status.and_then(|status| status.completion_time.as_ref()).into(),
            has_exceeded_deadline: conditions()
                .any(|condition| condition.reason.as_deref() == Some("DeadlineExceeded")),
            progress: JobProgress {
                state,
                succeeded: to_count(status.and_then(|status| status.succeeded).unwrap_or(0)),
                completions: to_count(spec.and_then(|spec| spec.completions).unwrap_or(1)),
            },
        }
    }
}
