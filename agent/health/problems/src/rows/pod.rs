//! Rows of the pods table. The status column shows a container's reason if there is one, otherwise the phase,
//! as `kubectl get pods` does.

use api_client::pod::{controller_of, deployment_name, is_pod_ready};
use api_client::selector::{Labels, pod_spec_allows_node};
use k8s_openapi::api::core::v1::{ContainerState, ContainerStatus, Pod, PodSpec, PodStatus};
use machine_monitor::PodUsageSample;
use serde::Serialize;
use sys::format_size;

use super::pod_health::PodHealth;
use super::pod_resources::{ContainerRow, RequestedResources, format_resource_list};
use super::{NodeRow, StatusStyle, TableRow};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::pod::failing_container;
use crate::object_key::ObjectKey;
use crate::text::{
    MAX_LIST_ITEMS, ObjectTime, format_millicores, sanitize_name, sanitize_names, sanitize_optional_name,
};

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PodRow {
    pub namespace: String,
    pub name: String,
    /// Ready and total containers, such as `1/2`.
    pub ready: String,
    pub status: String,
    pub phase: String,
    pub restart_count: u64,
    pub node_name: String,
    #[serde(rename = "podIP")]
    pub pod_ip: String,
    pub creation_timestamp: ObjectTime,
    /// Why the pod does not run. The pages set it with `explain_pod`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Diagnosis>,
    /// `DashboardStatus::new` sets it from the report of the pod's node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage: Option<PodUsageSample>,
    #[serde(skip)]
    pub uid: String,
    #[serde(skip)]
    pub health: PodHealth,
    #[serde(skip)]
    pub(crate) is_static: bool,
    /// The container with the problem comes first.
    #[serde(skip)]
    pub containers: Vec<ContainerRow>,
    /// The limits for all containers together.
    #[serde(skip)]
    pub pod_limits: Vec<String>,
    #[serde(skip)]
    pub requested: RequestedResources,
    #[serde(skip)]
    pub owner: Option<PodOwner>,
    /// The condition `Ready`, which also depends on readiness gates and on the node.
    #[serde(skip)]
    pub is_ready: bool,
    #[serde(skip)]
    all_ready: bool,
    #[serde(skip)]
    pub labels: Option<Labels>,
    #[serde(skip)]
    pub claim_names: Vec<String>,
    /// Has only `nodeSelector` and `affinity`. It is `None` once the pod has a node.
    #[serde(skip)]
    node_constraints: Option<Box<PodSpec>>,
}

/// The controller of a pod.
#[derive(Clone, Debug, PartialEq)]
pub struct PodOwner {
    pub kind: String,
    pub name: String,
    uid: String,
    pub deployment_name: Option<String>,
}

impl PodOwner {
    /// Returns `None` for a static pod, which belongs to its node.
    pub fn new(pod: &Pod) -> Option<Self> {
        let owner = controller_of(&pod.metadata).filter(|owner| owner.kind != "Node")?;
        Some(Self {
            kind: sanitize_name(&owner.kind),
            name: sanitize_name(&owner.name),
            uid: sanitize_name(&owner.uid),
            deployment_name: deployment_name(pod).map(sanitize_name),
        })
    }
}

impl PodRow {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new("Pod", &self.namespace, &self.name)
    }

    /// The path of the pod's page.
    pub fn page_path(&self) -> String {
        self.key().page_path()
    }

    /// Empty if the usage is unknown.
    pub fn cpu_text(&self) -> String {
        let millicores = self.usage.and_then(|usage| usage.millicores);
        millicores.map(|value| format_millicores(value.into())).unwrap_or_default()
    }

    pub fn memory_text(&self) -> String {
        self.usage.map(|usage| format_size(u64::from(usage.memory_kib) << 10)).unwrap_or_default()
    }

    pub fn job_uid(&self) -> Option<&str> {
        self.owner.as_ref().filter(|owner| owner.kind == "Job").map(|owner| owner.uid.as_str())
    }

    /// False for a pod in a crash loop, although it has the phase `Running`.
    pub fn is_running(&self) -> bool {
        self.phase == "Running"
            && matches!(self.status_style(), StatusStyle::Healthy | StatusStyle::InProgress)
    }

    /// Returns the row with the status of a pod whose node is down.
    pub fn with_node_down(&self) -> Self {
        let ready = format!("0/{}", self.ready.rsplit('/').next().unwrap_or_default());
        Self { status: "NodeNotReady".to_owned(), ready, is_ready: false, ..self.clone() }
    }

    pub fn is_terminating(&self) -> bool {
        self.status == "Terminating"
    }

    /// Whether the pod waits for a node, and its `nodeSelector` and node affinity allow this one.
    pub fn may_be_scheduled_on(&self, node: &NodeRow) -> bool {
        self.node_constraints
            .as_ref()
            .is_some_and(|spec| pod_spec_allows_node(spec, &node.name, &node.labels))
    }

    /// Whether the pod has neither succeeded nor failed.
    pub fn is_active(&self) -> bool {
        !matches!(self.phase.as_str(), "Succeeded" | "Failed")
    }

    pub fn status_style(&self) -> StatusStyle {
        match self.status.as_str() {
            "Running" if self.all_ready => StatusStyle::Healthy,
            "Running" | "Pending" | "ContainerCreating" | "PodInitializing" | "Terminating" => {
                StatusStyle::InProgress
            }
            "Completed" | "Succeeded" => StatusStyle::Inactive,
            status if is_init_progress(status) => StatusStyle::InProgress,
            _ => StatusStyle::Problem,
        }
    }
}

/// Whether the status is normal progress of init containers, such as `Init:1/3`.
fn is_init_progress(status: &str) -> bool {
    let counts = status.strip_prefix("Init:").and_then(|counts| counts.split_once('/'));
    counts.is_some_and(|(count, total)| count.parse::<u32>().is_ok() && total.parse::<u32>().is_ok())
}

impl TableRow for PodRow {
    type Object = Pod;

    fn new(pod: &Pod) -> Self {
        let status = pod.status.clone().unwrap_or_default();
        let containers = status.container_statuses.as_deref().unwrap_or_default();
        let total = pod.spec.as_ref().map_or(0, |spec| spec.containers.len()).max(containers.len());
        let ready = containers.iter().filter(|container| container.ready).count();
        let inits = status.init_container_statuses.as_deref().unwrap_or_default();
        let restarts = inits.iter().chain(containers).map(|c| u64::try_from(c.restart_count).unwrap_or(0));
        Self {
            namespace: sanitize_optional_name(pod.metadata.namespace.as_deref()),
            name: sanitize_optional_name(pod.metadata.name.as_deref()),
            ready: format!("{ready}/{total}"),
            status: sanitize_name(&pod_status_text(pod, &status)),
            phase: sanitize_optional_name(status.phase.as_deref()),
            restart_count: restarts.sum(),
            node_name: sanitize_optional_name(pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref())),
            pod_ip: sanitize_optional_name(status.pod_ip.as_deref()),
            creation_timestamp: pod.metadata.creation_timestamp.as_ref().into(),
            problem: None,
            health: PodHealth::new(pod),
            is_static: controller_of(&pod.metadata).is_some_and(|owner| owner.kind == "Node"),
            usage: None,
            uid: sanitize_optional_name(pod.metadata.uid.as_deref()),
            containers: container_rows(pod),
            pod_limits: format_resource_list(
                pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref()),
            ),
            requested: RequestedResources::new(pod),
            owner: PodOwner::new(pod),
            is_ready: is_pod_ready(pod),
            all_ready: ready == total,
            labels: pod.metadata.labels.clone(),
            claim_names: pod.spec.as_ref().map(claim_names).unwrap_or_default(),
            node_constraints: pod.spec.as_ref().and_then(node_constraints),
        }
    }
}

fn claim_names(spec: &PodSpec) -> Vec<String> {
    let claims = spec.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref());
    sanitize_names(claims.map(|claim| claim.claim_name.as_str()))
}

fn node_constraints(spec: &PodSpec) -> Option<Box<PodSpec>> {
    spec.node_name.as_deref().is_none_or(str::is_empty).then(|| {
        let (node_selector, affinity) = (spec.node_selector.clone(), spec.affinity.clone());
        Box::new(PodSpec { node_selector, affinity, ..PodSpec::default() })
    })
}

fn container_rows(pod: &Pod) -> Vec<ContainerRow> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let containers = spec.containers.iter().map(|container| ContainerRow::new(container, false));
    let inits = spec.init_containers.iter().flatten().map(|container| ContainerRow::new(container, true));
    let mut rows: Vec<ContainerRow> = containers.chain(inits).collect();
    let failing_container = failing_container(pod);
    rows.sort_by_key(|row| failing_container.as_ref() != Some(&row.name));
    rows.truncate(MAX_LIST_ITEMS);
    rows
}

fn pod_status_text(pod: &Pod, status: &PodStatus) -> String {
    let phase = status.phase.as_deref().unwrap_or("Unknown");
    if pod.metadata.deletion_timestamp.is_some() {
        return "Terminating".to_owned();
    }
    let inits = status.init_container_statuses.as_deref().unwrap_or_default();
    let total = pod.spec.as_ref().and_then(|spec| spec.init_containers.as_ref()).map_or(0, Vec::len);
    if phase == "Pending"
        && let Some(init) = init_status_text(inits, total.max(inits.len()))
    {
        return init;
    }
    let containers = status.container_statuses.as_deref().unwrap_or_default();
    let outcome = status.reason.clone().or_else(|| containers.iter().rev().find_map(not_running_reason));
    match outcome {
        // A completed container does not complete the pod while others run.
        Some(reason) if reason == "Completed" && containers.iter().any(is_running) => phase.to_owned(),
        Some(reason) => reason,
        None => phase.to_owned(),
    }
}

/// The reason why a container does not run. `None` if it runs or its state is unknown.
fn not_running_reason(container: &ContainerStatus) -> Option<String> {
    let state = container.state.as_ref()?;
    waiting_reason(state).or_else(|| termination_reason(state))
}

fn waiting_reason(state: &ContainerState) -> Option<String> {
    state.waiting.as_ref()?.reason.clone().filter(|reason| !reason.is_empty())
}

fn termination_reason(state: &ContainerState) -> Option<String> {
    let termination = state.terminated.as_ref()?;
    let reason = termination.reason.clone().filter(|reason| !reason.is_empty());
    let signal = termination.signal.filter(|signal| *signal != 0);
    Some(reason.unwrap_or_else(|| match signal {
        Some(signal) => format!("Signal:{signal}"),
        None => format!("ExitCode:{}", termination.exit_code),
    }))
}

fn is_running(container: &ContainerStatus) -> bool {
    container.ready && container.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// Describes the first unfinished init container as `Init:...`. Returns `None` if all are finished.
fn init_status_text(inits: &[ContainerStatus], total: usize) -> Option<String> {
    let is_finished = |init: &&ContainerStatus| {
        let state = init.state.as_ref();
        let has_succeeded =
            state.and_then(|state| state.terminated.as_ref()).is_some_and(|end| end.exit_code == 0);
        has_succeeded || (init.started == Some(true) && init.ready)
    };
    let count = inits.iter().take_while(is_finished).count();
    if count == total {
        return None;
    }
    let progress = format!("Init:{count}/{total}");
    let Some(state) = inits.get(count).and_then(|init| init.state.as_ref()) else { return Some(progress) };
    let reason = waiting_reason(state)
        .filter(|reason| reason != "PodInitializing")
        .or_else(|| termination_reason(state));
    Some(reason.map_or(progress, |reason| format!("Init:{reason}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod_row(object: Value) -> PodRow {
        PodRow::new(&serde_json::from_value(object).unwrap())
    }

    fn container_status(state: Value, ready: bool, restarts: i32) -> Value {
        json!({ "name": "c", "image": "i", "imageID": "", "ready": ready, "restartCount": restarts, "state": state })
    }

    fn test_pod(phase: &str, containers: Value) -> Value {
        json!({ "metadata": { "namespace": "default", "name": "web" }, "status": { "phase": phase, "containerStatuses": containers },
            "spec": { "nodeName": "pi-100", "containers": [{ "name": "c", "env": [{ "name": "K", "value": "hidden" }] }] } })
    }

    #[test]
    fn pod_status_shows_the_most_specific_reason() {
        let running = json!({ "running": {} });
        let waiting = |reason: &str| json!({ "waiting": { "reason": reason } });
        let ended = |end: Value| json!({ "terminated": end });
        let table = [
            (
                test_pod("Running", json!([container_status(running.clone(), true, 0)])),
                "Running",
                StatusStyle::Healthy,
            ),
            (
                test_pod("Running", json!([container_status(running.clone(), false, 0)])),
                "Running",
                StatusStyle::InProgress,
            ),
            (
                test_pod("Running", json!([container_status(waiting("CrashLoopBackOff"), false, 7)])),
                "CrashLoopBackOff",
                StatusStyle::Problem,
            ),
            (
                test_pod("Pending", json!([container_status(waiting("ImagePullBackOff"), false, 0)])),
                "ImagePullBackOff",
                StatusStyle::Problem,
            ),
            (
                test_pod("Pending", json!([container_status(waiting("ContainerCreating"), false, 0)])),
                "ContainerCreating",
                StatusStyle::InProgress,
            ),
            (test_pod("Pending", json!([])), "Pending", StatusStyle::InProgress),
            (
                test_pod("Failed", json!([container_status(ended(json!({ "exitCode": 3 })), false, 0)])),
                "ExitCode:3",
                StatusStyle::Problem,
            ),
            (
                test_pod(
                    "Failed",
                    json!([container_status(ended(json!({ "exitCode": 137, "signal": 9 })), false, 0)]),
                ),
                "Signal:9",
                StatusStyle::Problem,
            ),
            (
                test_pod(
                    "Running",
                    json!([container_status(
                        ended(json!({ "exitCode": 137, "reason": "OOMKilled" })),
                        false,
                        1
                    )]),
                ),
                "OOMKilled",
                StatusStyle::Problem,
            ),
            (
                test_pod(
                    "Succeeded",
                    json!([container_status(
                        ended(json!({ "exitCode": 0, "reason": "Completed" })),
                        false,
                        0
                    )]),
                ),
                "Completed",
                StatusStyle::Inactive,
            ),
            (
                test_pod(
                    "Running",
                    json!([
                        container_status(running, true, 0),
                        container_status(ended(json!({ "exitCode": 0, "reason": "Completed" })), false, 0)
                    ]),
                ),
                "Running",
                StatusStyle::InProgress,
            ),
        ];
        for (object, status, style) in table {
            let row = pod_row(object);
            assert_eq!((row.status.as_str(), row.status_style()), (status, style));
        }
    }

    #[test]
    fn pending_pod_shows_its_init_containers() {
        let completed =
            container_status(json!({ "terminated": { "exitCode": 0, "reason": "Completed" } }), true, 0);
        let check = |inits: Value, expected: &str, style: StatusStyle| {
            let mut object = test_pod(
                "Pending",
                json!([container_status(json!({ "waiting": { "reason": "PodInitializing" } }), false, 0)]),
            );
            object["status"]["initContainerStatuses"] = inits;
            let row = pod_row(object);
            assert_eq!((row.status.as_str(), row.status_style()), (expected, style));
        };
        let running = container_status(json!({ "running": {} }), false, 0);
        let crashed = container_status(json!({ "waiting": { "reason": "CrashLoopBackOff" } }), false, 2);
        let failed =
            container_status(json!({ "terminated": { "exitCode": 1, "reason": "Error" } }), false, 0);
        check(json!([completed, running]), "Init:1/2", StatusStyle::InProgress);
        check(json!([crashed]), "Init:CrashLoopBackOff", StatusStyle::Problem);
        check(json!([failed]), "Init:Error", StatusStyle::Problem);
        check(json!([completed]), "PodInitializing", StatusStyle::InProgress);
    }

    #[test]
    fn pod_row_shows_deletion_eviction_and_restarts() {
        let mut object = test_pod(
            "Running",
            json!([
                container_status(json!({ "running": {} }), true, 2),
                container_status(json!({}), false, 3)
            ]),
        );
        assert_eq!(pod_row(object.clone()).restart_count, 5);
        assert_eq!(pod_row(object.clone()).ready, "1/2");
        object["status"]["reason"] = json!("Evicted");
        assert_eq!(pod_row(object.clone()).status, "Evicted");
        object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        assert_eq!(pod_row(object).status, "Terminating");
    }

    #[test]
    fn container_with_a_problem_is_listed_first() {
        let mut object = test_pod("Running", json!([]));
        object["spec"]["containers"] = json!([{ "name": "a" }, { "name": "b" }]);
        object["spec"]["initContainers"] = json!([{ "name": "setup" }]);
        let names = |row: &PodRow| row.containers.iter().map(|row| row.name.clone()).collect::<Vec<_>>();
        assert_eq!(names(&pod_row(object.clone())), ["a", "b", "setup"]);
        let mut crashed = container_status(json!({ "terminated": { "exitCode": 1 } }), false, 0);
        crashed["name"] = json!("b");
        object["status"]["containerStatuses"] = json!([crashed]);
        let row = pod_row(object);
        assert_eq!(names(&row), ["b", "a", "setup"]);
        assert!(row.health.failure.is_some());
    }

    #[test]
    fn pod_row_has_no_environment_variables() {
        let row = pod_row(test_pod("Running", json!([])));
        assert!(!format!("{row:?}").contains("hidden"));
        assert_eq!(row.node_name, "pi-100");
        assert_eq!(row.ready, "0/1");
    }
}
