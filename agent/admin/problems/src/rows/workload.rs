//! The replicas of Deployments, StatefulSets and DaemonSets, and the progress of Jobs.

use api_client::selector::Labels;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;

use super::{KindAvailability, TableRow};
use crate::diagnosis::{Diagnosis, diagnose_deployment};
use crate::text::sanitize_optional_name;

/// A workload whose pods keep running.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicatedWorkload {
    pub kind: &'static str,
    pub namespace: String,
    pub name: String,
    pub ready_replicas: usize,
    pub desired_replicas: usize,
    pub problem: Option<Diagnosis>,
    /// The labels of the pod template. They tell which Services belong to the workload while it has no pods.
    pub pod_labels: Option<Labels>,
}

impl ReplicatedWorkload {
    fn new(kind: &'static str, metadata: &ObjectMeta, ready: Option<i32>, desired: Option<i32>) -> Self {
        Self {
            kind,
            namespace: sanitize_optional_name(metadata.namespace.as_deref()),
            name: sanitize_optional_name(metadata.name.as_deref()),
            ready_replicas: to_count(ready.unwrap_or(0)),
            desired_replicas: to_count(desired.unwrap_or(1)),
            problem: None,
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
        Self(ReplicatedWorkload { problem: diagnose_deployment(object), ..workload })
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct StatefulSetRow(pub ReplicatedWorkload);

impl TableRow for StatefulSetRow {
    type Object = StatefulSet;
    const AVAILABILITY: KindAvailability = KindAvailability::MayBeForbidden;

    fn new(object: &StatefulSet) -> Self {
        let (spec, ready) = (object.spec.as_ref(), object.status.as_ref().and_then(|s| s.ready_replicas));
        let desired = spec.and_then(|spec| spec.replicas);
        let workload = ReplicatedWorkload::new("StatefulSet", &object.metadata, ready, desired);
        Self(workload.with_template(spec.map(|spec| &spec.template)))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct DaemonSetRow(pub ReplicatedWorkload);

impl TableRow for DaemonSetRow {
    type Object = DaemonSet;
    const AVAILABILITY: KindAvailability = KindAvailability::MayBeForbidden;

    fn new(object: &DaemonSet) -> Self {
        let status = object.status.as_ref();
        let ready = status.map(|status| status.number_ready);
        let desired = status.map_or(0, |status| status.desired_number_scheduled);
        Self(ReplicatedWorkload::new("DaemonSet", &object.metadata, ready, Some(desired)))
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct JobRow {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    pub progress: JobProgress,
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
    const AVAILABILITY: KindAvailability = KindAvailability::MayBeForbidden;

    fn new(job: &Job) -> Self {
        let (spec, status) = (job.spec.as_ref(), job.status.as_ref());
        let has_condition = |type_: &str| {
            let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
            conditions.any(|condition| condition.type_ == type_ && condition.status == "True")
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
            progress: JobProgress {
                state,
                succeeded: to_count(status.and_then(|status| status.succeeded).unwrap_or(0)),
                completions: to_count(spec.and_then(|spec| spec.completions).unwrap_or(1)),
            },
        }
    }
}
