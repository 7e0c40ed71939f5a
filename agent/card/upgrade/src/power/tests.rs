//! Runs the director against an API in memory, whose nodes only record their requests.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use api_client::node::PLANNED_STOP_ANNOTATION;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;

const NODES: [&str; 3] = ["a", "b", "c"];
/// Times since the request that has stopped a node.
const POD_STOP_TIME: Duration = Duration::from_secs(20);
const NODE_RETURN_TIME: Duration = Duration::from_secs(60);
const POD_RETURN_TIME: Duration = Duration::from_secs(90);

/// The volume of the claim `d/data` is on `b`, and its copy is on `c`.
#[derive(Default)]
struct FakeCluster {
    /// Such as `b Reboot`, with the time of the first request of this kind.
    requests: Vec<(String, Instant)>,
    /// These nodes answer 404.
    old_agents: Vec<&'static str>,
    dead_nodes: Vec<&'static str>,
    /// `c` loses its power during the copy, and its Node stays ready.
    loses_node: bool,
    copy_failure: Option<&'static str>,
    /// The agent of `b` restarts during the copy.
    loses_lease: bool,
    ignores_reboots: bool,
}

impl FakeCluster {
    fn time_since(&self, request: &str) -> Option<Duration> {
        self.requests.iter().find(|(name, _)| name == request).map(|(_, time)| time.elapsed())
    }

    fn record(&mut self, request: String) {
        if self.time_since(&request).is_none() {
            self.requests.push((request, Instant::now()));
        }
    }

    fn node(&self, name: &str) -> Value {
        let reboot = self.time_since(&format!("{name} Reboot")).filter(|_| !self.ignores_reboots);
        let is_away = reboot.is_some_and(|time| time < NODE_RETURN_TIME);
        let ready = if self.dead_nodes.contains(&name) { "Unknown" } else { "True" };
        let annotations = is_away.then(|| json!({PLANNED_STOP_ANNOTATION: "true"}));
        json!({"metadata": {"name": name, "annotations": annotations}, "status": {
            "conditions": [{"type": "Ready", "status": ready}],
            "nodeInfo": {"bootID": if reboot.is_some() && !is_away { "2" } else { "1" }}}})
    }

    fn pod(&self, node: &str) -> Value {
        let is_away = self.time_since(&format!("{node} Reboot")).is_some_and(|time| time < POD_RETURN_TIME);
        json!({"metadata": {"name": node, "namespace": "d", "uid": node}, "status": {"phase": "Running",
            "conditions": [{"type": "Ready", "status": if is_away { "False" } else { "True" }}]}})
    }

    fn respond(&mut self, uri: &http::Uri, body: &[u8]) -> Result<Value, u16> {
        let list = |items: Vec<Value>| json!({"metadata": {}, "items": items});
        Ok(match Vec::from_iter(uri.path().split('/').skip(3))[..] {
            ["nodes"] => list(NODES.map(|name| self.node(name)).into()),
            ["nodes", name] => self.node(name),
            ["pods"] => list(vec![self.pod(uri.query().unwrap().rsplit("%3D").next().unwrap())]),
            ["persistentvolumes"] => list(vec![volume_with_copy()]),
            ["nodes", name, "proxy", ..] if self.old_agents.contains(&name) => return Err(404),
            ["nodes", name, "proxy", ..] if self.dead_nodes.contains(&name) => return Err(502),
            ["nodes", "c", "proxy", ..] if self.loses_node && self.time_since("b copy").is_some() => {
                return Err(502);
            }
            ["nodes", name, "proxy", "power"] => {
                let action = serde_json::from_slice::<PowerRequest>(body).unwrap().action;
                if action != PowerAction::Check {
                    self.record(format!("{name} {action:?}"));
                }
                let has_restarted = self.loses_lease && name == "b" && self.time_since("b copy").is_some();
                json!(self.time_since(&format!("{name} StopPods")) >= Some(POD_STOP_TIME) && !has_restarted)
            }
            ["nodes", name, "proxy", "volumes", "pvc-1", "verify"] => {
                assert!(self.time_since("b StopPods") >= Some(POD_STOP_TIME), "the pods still write");
                self.record(format!("{name} copy"));
                json!(
                    self.copy_failure
                        .map_or(TransferProgress::Done, |text| TransferProgress::Failed(text.into()))
                )
            }
            _ => return Err(404),
        })
    }

    /// Runs a command on the node `a`. Returns its error and the requests.
    async fn run(
        self,
        command: impl AsyncFnOnce(PowerDirector) -> Result<(), PowerError>,
    ) -> (String, Vec<(String, Instant)>) {
        let cluster = Arc::new(Mutex::new(self));
        let served = cluster.clone();
        let client = ApiClient::new(tower::service_fn(move |request: http::Request<Full<Bytes>>| {
            let cluster = served.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await?.to_bytes();
                let (code, body) = match cluster.lock().respond(&head.uri, &body) {
                    Ok(body) => (200, body),
                    Err(code) => (code, json!({"kind": "Status", "status": "Failure", "code": code})),
                };
                Ok::<_, Infallible>(
                    http::Response::builder()
                        .status(code)
                        .body(Full::<Bytes>::from(body.to_string()))
                        .unwrap(),
                )
            }
        }));
        let (voters, progress) = (NODES.map(str::to_owned).into(), ProgressReporter::silent());
        let result = command(PowerDirector { client, local_node: "a".into(), voters, progress }).await;
        let requests = std::mem::take(&mut cluster.lock().requests);
        (result.err().map(|error| format_error_chain(&error)).unwrap_or_default(), requests)
    }

    async fn shut_down(self, interruption: impl Future<Output = ()>) -> (String, String) {
        let (error, requests) = self.run(async |director| director.shut_down(interruption).await).await;
        (error, join_names(&requests))
    }
}

fn join_names(requests: &[(String, Instant)]) -> String {
    Vec::from_iter(requests.iter().map(|(name, _)| name.as_str())).join(", ")
}

fn volume_with_copy() -> Value {
    let term = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]});
    json!({"metadata": {"name": "pvc-1", "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path",
            "bramble.io/copy-interval": "1h", "bramble.io/copy-node": "c"}},
        "spec": {"local": {"path": "/volumes/x"}, "claimRef": {"namespace": "d", "name": "data"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}}}})
}

const STOP_PODS: &str = "a StopPods, b StopPods, c StopPods";
const START_PODS: &str = "a StartPods, b StartPods, c StartPods";

#[tokio::test(start_paused = true)]
async fn shutdown_copies_after_the_pods_have_stopped() {
    let expected = format!("{STOP_PODS}, b copy, a PowerOff, b PowerOff, c PowerOff");
    assert_eq!(FakeCluster::default().shut_down(pending()).await, (String::new(), expected));
}

#[tokio::test(start_paused = true)]
async fn shutdown_goes_on_without_a_dead_node_and_fails_with_its_exceptions() {
    let cluster =
        FakeCluster { dead_nodes: vec!["c"], copy_failure: Some("c is off"), ..FakeCluster::default() };
    let (error, requests) = cluster.shut_down(pending()).await;
    assert_eq!(requests, "a StopPods, b StopPods, b copy, a PowerOff, b PowerOff");
    assert!(error.contains("If c is on") && error.contains("d/data has no fresh copy: c is off"), "{error}");

    let (error, requests) =
        FakeCluster { loses_node: true, ..FakeCluster::default() }.shut_down(pending()).await;
    assert_eq!(requests, format!("{STOP_PODS}, b copy, a PowerOff, b PowerOff"));
    assert!(error.contains("If c is on"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn cancelled_shutdown_starts_the_pods_again() {
    let (error, requests) = FakeCluster::default().shut_down(sleep(POD_STOP_TIME / 2)).await;
    assert_eq!(
        (error, requests),
        (PowerError::Interrupted.to_string(), format!("{STOP_PODS}, {START_PODS}"))
    );
    let (error, requests) =
        FakeCluster { loses_lease: true, ..FakeCluster::default() }.shut_down(pending()).await;
    assert_eq!(error, PowerError::Cancelled("b".into()).to_string());
    assert_eq!(requests, format!("{STOP_PODS}, b copy, {START_PODS}"));
}

#[tokio::test(start_paused = true)]
async fn old_agent_prevents_all_changes() {
    let cluster = || FakeCluster { old_agents: vec!["c"], ..FakeCluster::default() };
    let refusal = PowerError::OldAgent("c".into()).to_string();
    assert_eq!(cluster().shut_down(pending()).await, (refusal.clone(), String::new()));
    assert_eq!(cluster().run(async |director| director.reboot_all().await).await, (refusal, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn next_node_reboots_when_the_pods_of_the_previous_node_are_back() {
    let (error, requests) = FakeCluster::default().run(async |director| director.reboot_all().await).await;
    assert_eq!((error.as_str(), join_names(&requests).as_str()), ("", "b Reboot, c Reboot, a Reboot"));
    assert!(requests.windows(2).all(|pair| pair[1].1 - pair[0].1 >= POD_RETURN_TIME));

    let cluster = FakeCluster { ignores_reboots: true, ..FakeCluster::default() };
    let (error, requests) = cluster.run(async |director| director.reboot_all().await).await;
    assert_eq!(
        (error, join_names(&requests)),
        (PowerError::Cancelled("b".into()).to_string(), "b Reboot".into())
    );
}

#[test]
fn reboot_keeps_the_majority_and_waits_for_other_reboots() {
    let node = |name: &str, ready: &str| -> Node {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
    };
    let mut nodes = [node("a", "True"), node("b", "True"), node("c", "False"), node("d", "True")];
    let voters = ["a", "b", "c"].map(str::to_owned);
    let refusal = |nodes: &[Node], voters, name| select_node_for_reboot(nodes, voters, name).err();
    assert!(matches!(refusal(&nodes, &voters, "a"), Some(PowerError::NoMajority(_))));
    assert!(matches!(refusal(&nodes, &voters, "e"), Some(PowerError::UnknownNode(_))));
    assert!(refusal(&nodes, &voters, "c").is_none(), "the failed voter itself");
    assert!(refusal(&nodes, &voters, "d").is_none(), "a node without a vote");
    assert!(refusal(&nodes, &voters[..1], "a").is_none(), "the only voter");
    nodes[1].annotations_mut().insert(PLANNED_STOP_ANNOTATION.into(), "true".into());
    assert!(matches!(refusal(&nodes, &voters, "d"), Some(PowerError::Busy(name)) if name == "b"));
}
