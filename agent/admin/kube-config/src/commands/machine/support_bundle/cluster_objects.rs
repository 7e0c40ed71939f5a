//! Lists nodes, pods, events and settings for a support bundle. Only selected fields are copied: not the environment,
//! arguments and volumes of containers, and no annotations, which can have the last applied configuration.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use http::Request;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::agent_request::connect_to_api;

/// The client repeats requests for minutes while the cluster has no leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Objects of one kind. A Pi runs at most about a hundred pods.
const MAX_OBJECTS: usize = 1000;

/// A list of the API, with the function that selects the fields of its objects.
struct ObjectList {
    name: &'static str,
    path: &'static str,
    summarize: fn(&Value) -> Value,
}

const LISTS: [ObjectList; 4] = [
    ObjectList { name: "nodes", path: "/api/v1/nodes", summarize: summarize_node },
    ObjectList { name: "pods", path: "/api/v1/pods", summarize: summarize_pod },
    ObjectList { name: "events", path: "/api/v1/events", summarize: summarize_event },
    ObjectList {
        name: "settings",
        path: "/apis/bramble.io/v1/clustersettings",
        summarize: summarize_settings,
    },
];

/// Returns the reason for each list that is missing. After a failure, the other requests would only take more time.
pub(super) async fn list_objects(kubeconfig: &Path, socket: &Path) -> Vec<(&'static str, Result<Value>)> {
    let mut lists = Vec::new();
    let mut failed_list = None;
    for list in LISTS {
        let result = match failed_list {
            Some(name) => Err(anyhow!("the request for {name} has failed")),
            None => list_summaries(kubeconfig, socket, &list).await,
        };
        if result.is_err() {
            failed_list.get_or_insert(list.name);
        }
        lists.push((list.name, result));
    }
    lists
}

async fn list_summaries(kubeconfig: &Path, socket: &Path, list: &ObjectList) -> Result<Value> {
    let client = timeout(REQUEST_TIMEOUT, connect_to_api(kubeconfig, socket))
        .await
        .context("the API does not answer")??;
    let request = Request::get(list.path).body(Vec::new())?;
    let response: Value =
        timeout(REQUEST_TIMEOUT, client.request(request)).await.context("the API does not answer")??;
    let mut items: Vec<Value> =
        response["items"].as_array().into_iter().flatten().map(list.summarize).collect();
    // The API lists events by name. The newest ones matter most.
    items.sort_by(|a, b| event_time(b).cmp(event_time(a)));
    items.truncate(MAX_OBJECTS);
    Ok(items.into())
}

/// Returns the time of an event, or nothing for other objects.
fn event_time(object: &Value) -> &str {
    let times = ["lastTimestamp", "eventTime"].into_iter().filter_map(|field| object[field].as_str());
    times.max().unwrap_or_default()
}

/// Copies the fields with these names.
fn select_fields(object: &Value, names: &[&str]) -> Map<String, Value> {
    let fields = names.iter().filter_map(|name| Some(((*name).to_owned(), object.get(name)?.clone())));
    fields.collect()
}

fn summarize_settings(object: &Value) -> Value {
    let mut summary = Value::from(select_fields(object, &["spec", "status"]));
    // Owners attach the bundle to public reports.
    for path in ["/spec/certificates/acme/email", "/status/inEffect/certificates/acme/email"] {
        if let Some(email) = summary.pointer_mut(path) {
            *email = Value::Null;
        }
    }
    summary
}

fn summarize_node(node: &Value) -> Value {
    json!({
        "metadata": select_fields(&node["metadata"], &["name", "creationTimestamp", "deletionTimestamp", "labels"]),
        "spec": select_fields(&node["spec"], &["podCIDR", "taints", "unschedulable"]),
        "status": select_fields(
            &node["status"],
            &["addresses", "allocatable", "capacity", "conditions", "nodeInfo"],
        ),
    })
}

fn summarize_pod(pod: &Value) -> Value {
    let metadata_fields = [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "finalizers",
        "labels",
        "ownerReferences",
    ];
    let spec_fields = [
        "affinity",
        "hostNetwork",
        "nodeName",
        "nodeSelector",
        "priority",
        "priorityClassName",
        "restartPolicy",
        "schedulerName",
        "serviceAccountName",
        "terminationGracePeriodSeconds",
        "tolerations",
        "topologySpreadConstraints",
    ];
    let status_fields =
        ["phase", "reason", "message", "conditions", "hostIP", "podIP", "startTime", "qosClass"];
    let mut spec = select_fields(&pod["spec"], &spec_fields);
    let mut status = select_fields(&pod["status"], &status_fields);
    for name in ["initContainers", "containers"] {
        spec.insert(name.to_owned(), summarize_items(&pod["spec"][name], summarize_container));
        let name = if name == "containers" { "containerStatuses" } else { "initContainerStatuses" };
        status.insert(name.to_owned(), summarize_items(&pod["status"][name], summarize_container_status));
    }
    json!({"metadata": select_fields(&pod["metadata"], &metadata_fields), "spec": spec, "status": status})
}

fn summarize_items(items: &Value, summarize: fn(&Value) -> Value) -> Value {
    items.as_array().into_iter().flatten().map(summarize).collect()
}

fn summarize_container(container: &Value) -> Value {
    select_fields(container, &["name", "image", "imagePullPolicy", "ports", "resources"]).into()
}

fn summarize_container_status(status: &Value) -> Value {
    let fields = ["name", "image", "imageID", "ready", "started", "restartCount", "state", "lastState"];
    let mut summary: Value = select_fields(status, &fields).into();
    for name in ["state", "lastState"] {
        // The message of an ended container can be the end of its log.
        if let Some(terminated) =
            summary.pointer_mut(&format!("/{name}/terminated")).and_then(Value::as_object_mut)
        {
            terminated.remove("message");
        }
    }
    summary
}

fn summarize_event(event: &Value) -> Value {
    let fields = [
        "type",
        "reason",
        "message",
        "count",
        "series",
        "firstTimestamp",
        "lastTimestamp",
        "eventTime",
        "involvedObject",
        "reportingComponent",
        "source",
    ];
    select_fields(event, &fields).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_has_its_state_but_no_secrets() {
        let pod = json!({
            "metadata": {"name": "web", "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "sesame"}},
            "spec": {
                "nodeName": "node1",
                "containers": [{
                    "name": "web", "image": "nginx", "args": ["--password=sesame"],
                    "env": [{"name": "PASSWORD", "value": "sesame"}],
                    "livenessProbe": {"httpGet": {"httpHeaders": [{"name": "Authorization", "value": "sesame"}]}},
                }],
                "volumes": [{"name": "a", "csi": {"volumeAttributes": {"password": "sesame"}}}],
            },
            "status": {"phase": "Running", "containerStatuses": [{
                "name": "web", "restartCount": 3,
                "lastState": {"terminated": {"exitCode": 1, "reason": "Error", "message": "sesame is wrong"}},
            }]},
        });
        let summary = summarize_pod(&pod);
        assert!(!summary.to_string().contains("sesame"), "{summary:#}");
        assert_eq!(summary["spec"]["containers"], json!([{"name": "web", "image": "nginx"}]));
        let status = &summary["status"]["containerStatuses"][0];
        assert_eq!(status["lastState"]["terminated"], json!({"exitCode": 1, "reason": "Error"}));
        assert_eq!((&status["restartCount"], &summary["spec"]["nodeName"]), (&json!(3), &json!("node1")));
    }

    #[test]
    fn newest_events_come_first() {
        let event =
            |time: &str| json!({"lastTimestamp": time, "eventTime": null, "metadata": {"name": time}});
        let mut events =
            [event("2026-12-24T10:00:00Z"), event("2026-12-24T18:00:00Z")].map(|e| summarize_event(&e));
        events.sort_by(|a, b| event_time(b).cmp(event_time(a)));
        assert_eq!(events[0]["lastTimestamp"], "2026-12-24T18:00:00Z");
        assert!(events[0].get("metadata").is_none());
        assert_eq!(event_time(&json!({"metadata": {}})), "");
    }

    #[tokio::test]
    async fn node_without_kubeconfig_asks_the_agent() {
        let lists = list_objects(Path::new("/does/not/exist"), Path::new("/no/agent")).await;
        let errors: Vec<String> =
            lists.iter().map(|(_, result)| result.as_ref().unwrap_err().to_string()).collect();
        assert!(errors.len() == LISTS.len() && errors[0].contains("the agent does not answer"), "{errors:?}");
    }
}
