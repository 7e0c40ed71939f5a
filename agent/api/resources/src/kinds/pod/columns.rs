//! Table columns of pods, as `kubectl get pods` prints them.

use serde_json::Value;

use crate::encoding::json::{array_at, int_at, str_at, value_at};
use crate::kinds::table_columns::{
    AGE_COLUMN, NAME_COLUMN, object_age, string_column, text_or_none, wide_column,
};
use crate::values::time;
use crate::{CellContext, TableColumn};

/// The headings. `pod_cells` computes the cells.
pub const POD_COLUMNS: &[TableColumn] = &[
    NAME_COLUMN,
    string_column("Ready", no_cell),
    string_column("Status", no_cell),
    string_column("Restarts", no_cell),
    AGE_COLUMN,
    wide_column("IP", no_cell),
    wide_column("Node", no_cell),
    wide_column("Nominated Node", no_cell),
    wide_column("Readiness Gates", no_cell),
];

fn no_cell(_: &Value, _: &CellContext) -> Value {
    Value::Null
}

/// Returns the cells of a pod's row. Three of them need the same summary.
pub fn pod_cells(pod: &Value, context: &CellContext) -> Vec<Value> {
    let summary = summarize_pod_status(pod);
    vec![
        str_at(pod, "/metadata/name").into(),
        format!("{}/{}", summary.ready, summary.total).into(),
        summary.reason.as_str().into(),
        summary.restarts_text(context.now).into(),
        object_age(pod, context).into(),
        text_or_none(first_pod_ip(pod)),
        text_or_none(str_at(pod, "/spec/nodeName")),
        text_or_none(str_at(pod, "/status/nominatedNodeName")),
        text_or_none(&readiness_gates_text(pod)),
    ]
}

/// The fields that the columns need. `startedAt` stands for `running`, which only has to exist.
pub const POD_COLUMN_FIELDS: &[&str] = &[
    "/metadata/name",
    "/metadata/creationTimestamp",
    "/metadata/deletionTimestamp",
    "/spec/nodeName",
    "/spec/readinessGates",
    "/spec/containers/name",
    "/spec/initContainers/name",
    "/spec/initContainers/restartPolicy",
    "/status/phase",
    "/status/reason",
    "/status/podIP",
    "/status/podIPs/ip",
    "/status/nominatedNodeName",
    "/status/conditions/type",
    "/status/conditions/status",
    "/status/conditions/reason",
    "/status/initContainerStatuses/name",
    "/status/initContainerStatuses/ready",
    "/status/initContainerStatuses/started",
    "/status/initContainerStatuses/restartCount",
    "/status/initContainerStatuses/state/waiting/reason",
    "/status/initContainerStatuses/state/terminated/reason",
    "/status/initContainerStatuses/state/terminated/exitCode",
    "/status/initContainerStatuses/state/terminated/signal",
    "/status/initContainerStatuses/lastState/terminated/finishedAt",
    "/status/containerStatuses/ready",
    "/status/containerStatuses/restartCount",
    "/status/containerStatuses/state/running/startedAt",
    "/status/containerStatuses/state/waiting/reason",
    "/status/containerStatuses/state/terminated/reason",
    "/status/containerStatuses/state/terminated/exitCode",
    "/status/containerStatuses/state/terminated/signal",
    "/status/containerStatuses/lastState/terminated/finishedAt",
];

fn first_pod_ip(pod: &Value) -> &str {
    match str_at(pod, "/status/podIPs/0/ip") {
        "" => str_at(pod, "/status/podIP"),
        ip => ip,
    }
}

/// The number of passed readiness gates and the number of all readiness gates, for example `1/2`.
fn readiness_gates_text(pod: &Value) -> String {
    let gates = array_at(pod, "/spec/readinessGates");
    if gates.is_empty() {
        return String::new();
    }
    let passed_count = gates.iter().filter(|g| is_condition_true(pod, str_at(g, "/conditionType"))).count();
    format!("{passed_count}/{}", gates.len())
}

fn is_condition_true(pod: &Value, kind: &str) -> bool {
    let condition = array_at(pod, "/status/conditions").iter().find(|c| str_at(c, "/type") == kind);
    condition.is_some_and(|c| str_at(c, "/status") == "True")
}

/// The values for the columns Ready, Status and Restarts.
struct PodStatusSummary {
    ready: usize,
    total: usize,
    reason: String,
    restarts: i64,
    last_restart: Option<i64>,
}

impl PodStatusSummary {
    fn restarts_text(&self, now: i64) -> String {
        match self.last_restart.filter(|_| self.restarts != 0) {
            Some(last_restart) => {
                format!(
                    "{} ({} ago)",
                    self.restarts,
                    time::format_human_duration(now.saturating_sub(last_restart))
                )
            }
            None => self.restarts.to_string(),
        }
    }

    fn count_restarts(&mut self, container: &Value) {
        self.restarts = self.restarts.saturating_add(int_at(container, "/restartCount").unwrap_or(0));
        let end_time = time::parse_rfc3339(str_at(container, "/lastState/terminated/finishedAt"));
        self.last_restart = self.last_restart.max(end_time);
    }
}

fn summarize_pod_status(pod: &Value) -> PodStatusSummary {
    let sidecars =
        array_at(pod, "/spec/initContainers").iter().filter(|c| str_at(c, "/restartPolicy") == "Always");
    let sidecars: Vec<&str> = sidecars.map(|c| str_at(c, "/name")).collect();
    let reason = match str_at(pod, "/status/reason") {
        "" => str_at(pod, "/status/phase"),
        reason => reason,
    };
    let mut summary = PodStatusSummary {
        ready: 0,
        total: array_at(pod, "/spec/containers").len() + sidecars.len(),
        reason: reason.to_owned(),
        restarts: 0,
        last_restart: None,
    };
    let is_gated =
        |c: &Value| str_at(c, "/type") == "PodScheduled" && str_at(c, "/reason") == "SchedulingGated";
    if array_at(pod, "/status/conditions").iter().any(is_gated) {
        summary.reason = "SchedulingGated".to_owned();
    }
    let is_initializing = summarize_init_containers(pod, &sidecars, &mut summary);
    if !is_initializing || is_condition_true(pod, "Initialized") {
        summarize_containers(pod, &sidecars, &mut summary);
    }
    let has_ended = matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed");
    if !str_at(pod, "/metadata/deletionTimestamp").is_empty() {
        if str_at(pod, "/status/reason") == "NodeLost" {
            summary.reason = "Unknown".to_owned();
        } else if !has_ended {
            summary.reason = "Terminating".to_owned();
        }
    }
    summary
}

/// Adds the init containers to the summary. Returns whether one of them is unfinished or has failed.
fn summarize_init_containers(pod: &Value, sidecars: &[&str], summary: &mut PodStatusSummary) -> bool {
    let count = array_at(pod, "/spec/initContainers").len();
    for (i, container) in array_at(pod, "/status/initContainerStatuses").iter().enumerate() {
        summary.count_restarts(container);
        let terminated = value_at(container, "/state/terminated").filter(|t| t.is_object());
        let has_started = value_at(container, "/started") == Some(&Value::Bool(true));
        if sidecars.contains(&str_at(container, "/name")) && has_started {
            summary.ready += usize::from(value_at(container, "/ready") == Some(&Value::Bool(true)));
            continue;
        }
        summary.reason = match (terminated, str_at(container, "/state/waiting/reason")) {
            (Some(end), _) if int_at(end, "/exitCode").unwrap_or(0) == 0 => continue,
            (Some(end), _) => format!("Init:{}", termination_reason(end)),
            (None, "" | "PodInitializing") => format!("Init:{i}/{count}"),
            (None, reason) => format!("Init:{reason}"),
        };
        return true;
    }
    false
}

fn summarize_containers(pod: &Value, sidecars: &[&str], summary: &mut PodStatusSummary) {
    summary.restarts = 0;
    summary.last_restart = None;
    for container in array_at(pod, "/status/initContainerStatuses") {
        if sidecars.contains(&str_at(container, "/name")) {
            summary.count_restarts(container);
        }
    }
    let mut has_running_container = false;
    for container in array_at(pod, "/status/containerStatuses").iter().rev() {
        summary.count_restarts(container);
        let terminated = value_at(container, "/state/terminated").filter(|t| t.is_object());
        match (str_at(container, "/state/waiting/reason"), terminated) {
            ("", None) => {
                let is_ready = value_at(container, "/ready") == Some(&Value::Bool(true));
                if is_ready && value_at(container, "/state/running").is_some_and(Value::is_object) {
                    has_running_container = true;
                    summary.ready += 1;
                }
            }
            ("", Some(end)) => summary.reason = termination_reason(end),
            (reason, _) => summary.reason = reason.to_owned(),
        }
    }
    // If one container has completed and another still runs, the pod counts as running.
    if summary.reason == "Completed" && has_running_container {
        summary.reason = if is_condition_true(pod, "Ready") { "Running" } else { "NotReady" }.to_owned();
    }
}

fn termination_reason(terminated: &Value) -> String {
    match (str_at(terminated, "/reason"), int_at(terminated, "/signal").unwrap_or(0)) {
        ("", 0) => format!("ExitCode:{}", int_at(terminated, "/exitCode").unwrap_or(0)),
        ("", signal) => format!("Signal:{signal}"),
        (reason, _) => reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::field_mask::FieldMask;
    use serde_json::json;

    fn pod_with_status(status: Value) -> Value {
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}, {"name": "b"}],
            "initContainers": [{"name": "i"}, {"name": "j"}]}, "status": status})
    }

    #[test]
    fn pod_status_matches_kubectl() {
        let running_container = json!({"name": "a", "ready": true, "state": {"running": {}}});
        let completed_container =
            json!({"name": "b", "state": {"terminated": {"exitCode": 0, "reason": "Completed"}}});
        let crashed_container = json!({"name": "b", "restartCount": 3, "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"finishedAt": "1970-01-01T00:00:10Z"}}});
        let ready_conditions = json!([{"type": "Ready", "status": "True"}]);
        let cases = [
            (json!({"phase": "Pending"}), "0/2 Pending 0"),
            (
                json!({"phase": "Running", "containerStatuses": [running_container, running_container]}),
                "2/2 Running 0",
            ),
            (
                json!({"phase": "Running", "containerStatuses": [running_container, crashed_container]}),
                "1/2 CrashLoopBackOff 3 (5m ago)",
            ),
            (
                json!({"phase": "Running", "containerStatuses": [running_container, completed_container]}),
                "1/2 NotReady 0",
            ),
            (
                json!({"phase": "Running", "conditions": ready_conditions, "containerStatuses": [running_container, completed_container]}),
                "1/2 Running 0",
            ),
            (
                json!({"phase": "Succeeded", "containerStatuses": [completed_container, completed_container]}),
                "0/2 Completed 0",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [
                    {"name": "i", "state": {"terminated": {"exitCode": 0}}}, {"name": "j", "state": {"running": {}}}]}),
                "0/2 Init:1/2 0",
            ),
            (
                json!({"phase": "Pending", "initContainerStatuses": [
                    {"name": "i", "restartCount": 1, "state": {"terminated": {"exitCode": 2, "reason": "Error"}}}]}),
                "0/2 Init:Error 1",
            ),
            (
                json!({"phase": "Failed", "containerStatuses": [
                    {"name": "a", "state": {"terminated": {"exitCode": 137, "signal": 9}}}]}),
                "0/2 Signal:9 0",
            ),
            (json!({"phase": "Failed", "reason": "Evicted"}), "0/2 Evicted 0"),
        ];
        let mask = FieldMask::from_pointers(POD_COLUMN_FIELDS.iter().copied()).expect("plain pointers");
        for (status, expected) in cases {
            let pod = pod_with_status(status);
            let pod_with_column_fields = mask.parse(pod.to_string().as_bytes()).expect("a pod");
            for pod in [pod, pod_with_column_fields] {
                let summary = summarize_pod_status(&pod);
                let text = format!(
                    "{}/{} {} {}",
                    summary.ready,
                    summary.total,
                    summary.reason,
                    summary.restarts_text(310)
                );
                assert_eq!(text, expected);
            }
        }
    }

    #[test]
    fn deleted_pod_is_terminating() {
        let mut pod = pod_with_status(json!({"phase": "Running"}));
        pod["metadata"]["deletionTimestamp"] = "2016-01-01T00:00:00Z".into();
        assert_eq!(summarize_pod_status(&pod).reason, "Terminating");
        pod["status"]["reason"] = "NodeLost".into();
        assert_eq!(summarize_pod_status(&pod).reason, "Unknown");
    }
}
