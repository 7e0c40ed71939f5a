//! Moves the pods of a node to other nodes, like `kubectl drain --ignore-daemonsets`: evictions respect
//! disruption budgets and grace periods. Pods without a controller stay, because nothing would create them
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::pod::{controller_of, is_mirror_pod, is_pod_finished};
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube_core::params::{ListParams, Patch};
use kube_core::{ResourceExt, Status};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum duration of one request. A cluster that no longer exists never answers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long missing responses are attributed to a leader election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Annotation of a Node that was cordoned because it leaves its cluster. The value identifies the process
/// that cordoned it, so that a later process recognizes an abandoned cordon.
const CORDONED_BY_ANNOTATION: &str = "bramble.io/leave-cordoned";

/// The result of [`cordon_node`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CordonOutcome {
    /// The node was cordoned; [`uncordon_node`] reverts that.
    Cordoned,
    /// The node was already cordoned, or has no Node object.
    Unchanged,
    /// The cluster does not accept this node: it was removed, or another node has its name.
    NotAMember,
}

/// Why a node could not be cordoned or drained.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    #[error("{action} failed: the cluster refuses")]
    Refused {
        action: String,
        #[source]
        source: Box<Status>,
    },
    /// The API could not be reached, or did not answer in time.
    #[error("{action} failed: the cluster does not answer")]
    NoAnswer {
        action: String,
        /// The error of the API client, or `None` after a timeout.
        #[source]
        source: Option<Box<ApiError>>,
    },
    #[error("these pods did not leave within {} s: {}", limit.as_secs(), describe_pods(left))]
    TimedOut {
        limit: Duration,
        /// Why each pod is still there, by `namespace/name`.
        left: BTreeMap<String, String>,
    },
}

fn describe_pods(pods: &BTreeMap<String, String>) -> String {
    let descriptions = pods
        .iter()
        .map(|(pod, reason)| if reason.is_empty() { pod.clone() } else { format!("{pod} ({reason})") });
    descriptions.collect::<Vec<_>>().join(", ")
}

/// Cordons the node on behalf of `process`, an ID that [`uncordon_node`] can check.
pub async fn cordon_node(client: &ApiClient, node: &str, process: &str) -> Result<CordonOutcome, DrainError> {
    let node_object = match get_node(client, node).await {
        Ok(node_object) => node_object,
        Err(DrainError::Refused { source, .. }) if [401, 403].contains(&source.code) => {
            return Ok(CordonOutcome::NotAMember);
        }
        Err(error) => return Err(error),
    };
    let is_cordoned = |node: &Node| node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    if node_object
        .is_none_or(|node| is_cordoned(&node) && !node.annotations().contains_key(CORDONED_BY_ANNOTATION))
    {
        return Ok(CordonOutcome::Unchanged);
    }
    set_cordon(client, node, Some(process), None).await.map(|()| CordonOutcome::Cordoned)
}

/// Reverts [`cordon_node`] if `should_revert` returns true for the process that cordoned the node. Returns
/// whether it did.
pub async fn uncordon_node(
    client: &ApiClient,
    node: &str,
    should_revert: impl Fn(&str) -> bool,
) -> Result<bool, DrainError> {
    loop {
        let Some(node_object) = get_node(client, node).await? else { return Ok(false) };
        if !node_object
            .annotations()
            .get(CORDONED_BY_ANNOTATION)
            .is_some_and(|process| should_revert(process))
        {
            return Ok(false);
        }
        match set_cordon(client, node, None, node_object.resource_version()).await {
            // A conflict, because the kubelet updates the Node too: try again.
            Err(DrainError::Refused { source, .. }) if source.code == 409 => {}
            result => return result.map(|()| true),
        }
    }
}

async fn get_node(client: &ApiClient, node: &str) -> Result<Option<Node>, DrainError> {
    let api = ResourceApi::<Node>::all(client.clone());
    retry_during_election(|| send_request(format!("reading {node}"), api.get_opt(node))).await
}

async fn set_cordon(
    client: &ApiClient,
    node: &str,
    process: Option<&str>,
    // Makes the patch fail if the Node has changed since this version.
    resource_version: Option<String>,
) -> Result<(), DrainError> {
    let api = ResourceApi::<Node>::all(client.clone());
    let mut patch = json!({
        "metadata": {"annotations": {CORDONED_BY_ANNOTATION: process}},
        "spec": {"unschedulable": process.map(|_| true)},
    });
    if let Some(version) = resource_version {
        patch["metadata"]["resourceVersion"] = version.into();
    }
    let (patch, action) = (Patch::Merge(patch), if process.is_some() { "cordoning" } else { "uncordoning" });
    retry_during_election(|| send_request(format!("{action} {node}"), api.patch(node, &patch)))
        .await
        .map(drop)
}

async fn retry_during_election<T, F>(mut request: impl FnMut() -> F) -> Result<T, DrainError>
where
    F: Future<Output = Result<T, DrainError>>,
{
    let start = Instant::now();
    loop {
        match request().await {
            Err(DrainError::NoAnswer { .. }) if start.elapsed() < ELECTION_TIMEOUT => {
                sleep(RETRY_INTERVAL).await
            }
            result => return result,
        }
    }
}

/// Evicts the pods of a node until none is left. Calls `report` whenever the list of remaining pods changes.
pub async fn drain_node(
    client: &ApiClient,
    node: &str,
    limit: Duration,
    report: impl Fn(String) + Send,
) -> Result<(), DrainError> {
    let deadline = Instant::now() + limit;
    let mut reported_pods = BTreeMap::new();
    let mut silent_since = None;
    loop {
        match evict_pods(client, node).await {
            Ok(remaining_pods) if remaining_pods.is_empty() => return Ok(()),
            Ok(remaining_pods) => {
                silent_since = None;
                if remaining_pods != reported_pods {
                    report(format!(
                        "Waiting for {} to leave: {}",
                        format_pod_count(remaining_pods.len()),
                        describe_pods(&remaining_pods)
                    ));
                    reported_pods = remaining_pods;
                }
            }
            Err(DrainError::NoAnswer { .. })
                if silent_since.get_or_insert_with(Instant::now).elapsed() < ELECTION_TIMEOUT => {}
            Err(error) => return Err(error),
        }
        if Instant::now() >= deadline {
            return Err(DrainError::TimedOut { limit, left: reported_pods });
        }
        sleep(RETRY_INTERVAL.min(deadline.saturating_duration_since(Instant::now()))).await;
    }
}

/// Tries to evict all pods. Returns those that are still there, each with the reason.
async fn evict_pods(client: &ApiClient, node: &str) -> Result<BTreeMap<String, String>, DrainError> {
    let mut remaining_pods = BTreeMap::new();
    for pod in list_pods(client, node).await?.iter().filter(|pod| needs_eviction(pod)) {
        let name = format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any());
        let reason = evict_pod(client, node, pod, &name).await?;
        remaining_pods.insert(name, reason);
    }
    Ok(remaining_pods)
}

async fn list_pods(client: &ApiClient, node: &str) -> Result<Vec<Pod>, DrainError> {
    let list_params = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let pods = ResourceApi::<Pod>::all(client.clone());
    Ok(send_request(format!("listing the pods of {node}"), pods.list(&list_params)).await?.items)
}

fn format_pod_count(pods: usize) -> String {
    if pods == 1 { "1 pod".to_owned() } else { format!("{pods} pods") }
}

/// Requests the eviction of a pod. Returns why it cannot leave yet, or an empty string.
async fn evict_pod(client: &ApiClient, node: &str, pod: &Pod, name: &str) -> Result<String, DrainError> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Ok(String::new());
    }
    let api = ResourceApi::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    match send_request(format!("evicting {name}"), api.evict(&pod.name_any())).await {
        Ok(_) => Ok(String::new()),
        Err(DrainError::Refused { source, .. }) if source.code == 404 => Ok(String::new()),
        Err(DrainError::Refused { source, .. }) if source.code == 429 => {
            Ok("its disruption budget does not allow the eviction now".to_owned())
        }
        // A node may only evict its own pods. A pod that was deleted in the meantime is no longer one of
        // them.
        Err(DrainError::Refused { action, source }) if source.code == 403 => {
            let is_same = |other: &Pod| {
                other.metadata.uid == pod.metadata.uid && other.metadata.deletion_timestamp.is_none()
            };
            if list_pods(client, node).await?.iter().any(is_same) {
                return Err(DrainError::Refused { action, source });
            }
            Ok(String::new())
        }
        Err(error) => Err(error),
    }
}

async fn send_request<T>(
    action: String,
    request: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, DrainError> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(response),
        // A node answers 503 or 504 if it has just lost the leadership, or does not have it yet.
        Ok(Err(ApiError::Status(source))) if ![503, 504].contains(&source.code) => {
            Err(DrainError::Refused { action, source })
        }
        Ok(Err(source)) => Err(DrainError::NoAnswer { action, source: Some(Box::new(source)) }),
        Err(_) => Err(DrainError::NoAnswer { action, source: None }),
    }
}

/// Excludes finished pods, and pods of DaemonSets, which would be created on this node again.
fn needs_eviction(pod: &Pod) -> bool {
    let is_movable = controller_of(&pod.metadata).is_some_and(|owner| owner.kind != "DaemonSet");
    is_movable && !is_mirror_pod(pod) && !is_pod_finished(pod)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use http::{Method, Request, Response};
    use http_body_util::{BodyExt, Full};
    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;

    fn parse_pod(value: Value) -> Pod {
        serde_json::from_value(value).unwrap()
    }

    fn pod_of_controller(kind: &str, phase: &str) -> Value {
        let owner =
            json!({"apiVersion": "apps/v1", "kind": kind, "name": "d", "uid": "u", "controller": true});
        let name = kind.to_lowercase();
        json!({"metadata": {"name": name, "uid": name, "namespace": "ns", "ownerReferences": [owner]}, "status": {"phase": phase}})
    }

    #[test]
    fn only_unfinished_pods_of_movable_controllers_need_eviction() {
        assert!(needs_eviction(&parse_pod(pod_of_controller("ReplicaSet", "Running"))));
        assert!(!needs_eviction(&parse_pod(pod_of_controller("ReplicaSet", "Succeeded"))));
        assert!(!needs_eviction(&parse_pod(pod_of_controller("DaemonSet", "Running"))));
        assert!(!needs_eviction(&parse_pod(
            json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}})
        )));
        let standalone_pod = parse_pod(json!({"status": {"phase": "Running"}}));
        assert!(!needs_eviction(&standalone_pod), "nothing creates it again if the node stays");
    }

    /// An API server with the given pods. It refuses the first evictions with the status codes of `refusals`.
    /// Each later eviction removes its pod.
    fn fake_api(pods: Vec<Value>, refusals: impl Iterator<Item = u16> + Send + 'static) -> ApiClient {
        let state = Arc::new(Mutex::new((pods, refusals)));
        let service = tower::service_fn(move |request: Request<Full<Bytes>>| {
            let state = state.clone();
            async move {
                let mut state = state.lock();
                let (code, body) = if request.method() == Method::GET {
                    (200, json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": state.0}))
                } else if let Some(code) = state.1.next() {
                    (code, json!({"kind": "Status", "status": "Failure", "code": code, "message": "refused"}))
                } else {
                    let path = request.uri().path().to_owned();
                    state.0.retain(|pod| {
                        !path.ends_with(&format!("/{}/eviction", pod["metadata"]["name"].as_str().unwrap()))
                    });
                    (201, json!({"kind": "Status", "status": "Success", "metadata": {}}))
                };
                let response = Response::builder().status(code);
                Ok::<_, std::convert::Infallible>(response.body(Full::from(body.to_string())).unwrap())
            }
        });
        ApiClient::new(service)
    }

    #[tokio::test(start_paused = true)]
    async fn drain_waits_for_disruption_budget_until_timeout() {
        let pods =
            || vec![pod_of_controller("ReplicaSet", "Running"), pod_of_controller("DaemonSet", "Running")];
        let reports = Mutex::new(Vec::new());
        let run = |refusals, seconds| {
            let (client, reports) = (fake_api(pods(), std::iter::repeat_n(429, refusals)), &reports);
            async move {
                let report = |line| reports.lock().push(line);
                drain_node(&client, "n1", Duration::from_secs(seconds), report).await
            }
        };
        run(3, 60).await.unwrap();
        let lines = std::mem::take(&mut *reports.lock());
        assert!(
            lines[0].contains("1 pod") && lines[0].contains("ns/replicaset (its disruption budget"),
            "{lines:?}"
        );
        assert_eq!(lines.len(), 2, "only changes are reported: {lines:?}");
        let error = run(usize::MAX, 60).await.unwrap_err();
        assert!(matches!(&error, DrainError::TimedOut { left, .. } if left.len() == 1), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn drain_survives_leader_election_and_reports_refusal() {
        let run = async |refusals: &'static [u16]| {
            let client = fake_api(vec![pod_of_controller("ReplicaSet", "Running")], refusals.iter().copied());
            drain_node(&client, "n1", Duration::from_secs(60), |_| {}).await
        };
        run(&[503, 504, 503]).await.unwrap();
        let error = run(&[403]).await.unwrap_err();
        assert!(matches!(&error, DrainError::Refused { source, .. } if source.code == 403), "{error}");
    }

    #[tokio::test]
    async fn refused_eviction_of_deleted_pod_is_ignored() {
        let deleted_pod = parse_pod(pod_of_controller("ReplicaSet", "Running"));
        let client = fake_api(vec![pod_of_controller("StatefulSet", "Running")], std::iter::once(403));
        assert_eq!(evict_pod(&client, "n1", &deleted_pod, "ns/replicaset").await.unwrap(), "");
    }

    /// An API server with one Node, which can be read and patched. With `refusal` it answers all requests
    /// with that status code.
    fn fake_node_api(node: &Arc<Mutex<Value>>, refusal: Option<u16>) -> ApiClient {
        let node = node.clone();
        let service = tower::service_fn(move |request: Request<Full<Bytes>>| {
            let node = node.clone();
            async move {
                let is_patch = request.method() == Method::PATCH;
                let patch = request.into_body().collect().await.unwrap().to_bytes();
                let mut node = node.lock();
                if is_patch {
                    let patch: Value = serde_json::from_slice(&patch).unwrap();
                    node["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
                    node["metadata"]["annotations"].as_object_mut().unwrap().retain(|_, v| !v.is_null());
                    node["spec"] = patch["spec"].clone();
                }
                let error_body = |code| json!({"kind": "Status", "status": "Failure", "code": code});
                let body = refusal.map_or_else(|| node.clone(), error_body);
                let response = Response::builder().status(refusal.unwrap_or(200));
                let body = Full::from(body.to_string());
                Ok::<_, std::convert::Infallible>(response.body(body).unwrap())
            }
        });
        ApiClient::new(service)
    }

    #[tokio::test]
    async fn uncordon_reverts_only_cordons_of_accepted_processes() {
        let node = Arc::new(Mutex::new(json!({"metadata": {"name": "n1"}})));
        let client = fake_node_api(&node, None);
        let is_cordoned = || node.lock()["spec"]["unschedulable"] == true;
        assert_eq!(cordon_node(&client, "n1", "old").await.unwrap(), CordonOutcome::Cordoned);
        assert!(!uncordon_node(&client, "n1", |process| process != "old").await.unwrap() && is_cordoned());
        assert!(uncordon_node(&client, "n1", |process| process != "new").await.unwrap() && !is_cordoned());
        *node.lock() = json!({"metadata": {"name": "n1"}, "spec": {"unschedulable": true}});
        assert_eq!(
            cordon_node(&client, "n1", "new").await.unwrap(),
            CordonOutcome::Unchanged,
            "a user's cordon"
        );
        assert!(!uncordon_node(&client, "n1", |_| true).await.unwrap() && is_cordoned());
        let outcome = cordon_node(&fake_node_api(&node, Some(403)), "n1", "new").await.unwrap();
        assert_eq!(outcome, CordonOutcome::NotAMember);
    }
}
