//! A fake API server in the test process. It serves lists and watches of the objects that a test adds.

use api_client::ApiClient;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post};
use cluster::raft_status::RaftStatus;
use dashboard::{DashboardConfig, DashboardSources, MachineReportSource, NodeUsageReport, UsageSource};
use futures::{StreamExt, stream};
use machine_monitor::{
    DiskWrites, MachineReport, PodUsageHistory, PodUsageSample, PowerAlarm, ResourceAmounts, UsageSample,
};
use prometheus_text::{MetricDescriptor, MetricsText};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// The number of watches while a user views the pages, without the Gateway API.
pub const WATCH_COUNT: usize = 12;

/// The objects and their history.
#[derive(Default)]
pub struct FakeApiObjects {
    objects: BTreeMap<(String, String), Value>,
    /// Revision, plural name of the kind, watch event.
    log: Vec<(usize, String, Value)>,
    /// While set, all requests fail.
    is_down: bool,
    /// While set, requests for lists and watches wait.
    pub is_stalled: bool,
    /// Plural names of the kinds that clients requested.
    pub requested_resources: BTreeSet<String>,
    pub open_watches: usize,
    /// Names of the nodes whose machines were asked for a report.
    pub requested_machines: BTreeSet<String>,
    /// While set, no machine answers.
    pub are_machines_silent: bool,
    /// While set, nodes may not list the kinds that earlier versions refuse.
    pub is_leader_old: bool,
    /// By node name.
    pub usage_reports: BTreeMap<String, NodeUsageReport>,
    /// The address and the path of each query to the monitoring add-on.
    pub monitoring_requests: Vec<String>,
}

/// A fake API server. Clones share the objects.
#[derive(Clone, Default)]
pub struct FakeApi(pub watch::Sender<FakeApiObjects>);

impl FakeApi {
    pub fn client(&self) -> ApiClient {
        let router = Router::new()
            .route("/api/v1/{plural}", get(handle_request))
            .route("/apis/{group}/v1/{plural}", get(handle_request))
            .with_state(self.clone());
        ApiClient::new(router)
    }

    /// A client without an identity. The server knows two tokens: that of `reader` may list pods and read logs, that
    /// of `guest` nothing.
    pub fn anonymous_client(&self) -> ApiClient {
        let router = Router::new()
            .route("/apis/authentication.k8s.io/v1/selfsubjectreviews", post(handle_token_review))
            .route("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", post(handle_access_review))
            .route("/api/v1/namespaces/{namespace}/pods/{name}/log", get(handle_log_request))
            .route("/api/v1/nodes/{name}/proxy/logs/bramble", get(handle_agent_log_request))
            .with_state(self.clone());
        ApiClient::new(router)
    }

    /// What the pages need, with this API.
    pub fn sources(&self, raft: watch::Receiver<RaftStatus>) -> DashboardSources {
        DashboardSources {
            client: self.client(),
            anonymous_client: self.anonymous_client(),
            raft,
            machine_reports: Arc::new(FakeMachines(self.clone())),
            usage: Arc::new(FakeMachines(self.clone())),
            append_component_metrics: Arc::new(|text: &mut MetricsText| {
                text.append_value(MetricDescriptor::gauge("component_up", "Up."), 1.0);
            }),
        }
    }

    pub fn revision(&self) -> usize {
        self.0.borrow().log.len()
    }

    /// Creates or updates an object.
    pub fn put_object(&self, plural: &str, mut object: Value) {
        self.0.send_modify(|state| {
            let revision = state.log.len() + 1;
            object["metadata"]["resourceVersion"] = json!(revision.to_string());
            let key = (plural.to_owned(), object["metadata"]["name"].to_string());
            let existed = state.objects.insert(key, object.clone()).is_some();
            let kind = if existed { "MODIFIED" } else { "ADDED" };
            state.log.push((revision, plural.to_owned(), json!({ "type": kind, "object": object })));
        });
    }

    /// While the server is down, watches break and requests fail. The objects stay.
    pub fn set_down(&self, down: bool) {
        self.0.send_modify(|state| state.is_down = down);
    }
}

/// Returns the name of the user whose token a request has, or the response to an unknown token.
#[allow(clippy::result_large_err, reason = "this is test code")]
fn authenticate(api: &FakeApi, headers: &HeaderMap) -> Result<&'static str, Response> {
    let failure = |code: StatusCode, message: &str| {
        let status =
            json!({ "kind": "Status", "status": "Failure", "code": code.as_u16(), "message": message });
        (code, Json(status)).into_response()
    };
    if api.0.borrow().is_down {
        return Err(failure(StatusCode::SERVICE_UNAVAILABLE, "no leader"));
    }
    match headers.get(header::AUTHORIZATION).map(|value| value.as_bytes()) {
        Some(b"Bearer reader-token") => Ok("reader"),
        Some(b"Bearer guest-token") => Ok("guest"),
        _ => Err(failure(StatusCode::UNAUTHORIZED, "Unauthorized")),
    }
}

async fn handle_token_review(State(api): State<FakeApi>, headers: HeaderMap) -> Response {
    match authenticate(&api, &headers) {
        Ok(user) => Json(json!({ "status": { "userInfo": { "username": user } } })).into_response(),
        Err(response) => response,
    }
}

async fn handle_access_review(State(api): State<FakeApi>, headers: HeaderMap) -> Response {
    match authenticate(&api, &headers) {
        Ok(user) => Json(json!({ "status": { "allowed": user == "reader" } })).into_response(),
        Err(response) => response,
    }
}

async fn handle_log_request(
    State(api): State<FakeApi>,
    Path((_, name)): Path<(String, String)>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
) -> Response {
    match authenticate(&api, &headers) {
        Ok("reader") => {
            let (container, previous) = (&query["container"], &query["previous"]);
            format!("{name} {container} previous={previous}\n<script>alert(1)</script>\n").into_response()
        }
        Ok(_) => forbidden_response("pods/log"),
        Err(response) => response,
    }
}

async fn handle_agent_log_request(
    State(api): State<FakeApi>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Response {
    match authenticate(&api, &headers) {
        Ok("reader") => format!("joined cluster node={name} <b>\n").into_response(),
        Ok(_) => forbidden_response("nodes/log"),
        Err(response) => response,
    }
}

fn forbidden_response(resource: &str) -> Response {
    let message = format!("{resource} is forbidden");
    let status = json!({ "kind": "Status", "status": "Failure", "code": 403, "message": message });
    (StatusCode::FORBIDDEN, Json(status)).into_response()
}

/// Two machines: a healthy one, and one with a weak power supply.
struct FakeMachines(FakeApi);

#[async_trait::async_trait]
impl MachineReportSource for FakeMachines {
    fn node_names(&self) -> Vec<String> {
        vec!["pi-100".into(), "pi-101".into(), "pi-102".into()]
    }

    async fn fetch_report(&self, node_name: &str) -> Option<MachineReport> {
        self.0.0.send_modify(|state| {
            state.requested_machines.insert(node_name.to_owned());
        });
        let is_silent = self.0.0.borrow().are_machines_silent;
        if is_silent {
            std::future::pending::<()>().await;
        }
        let is_weak = node_name == "pi-100";
        let sample = |index: u32| UsageSample {
            cpu: Some((20 + index * 7 % 30) as u8),
            memory: Some((40 + index / 12) as u8),
            disk: Some(22),
            received: Some(index * 7919 % 400_000),
            sent: Some(index * 104_729 % 90_000),
            written: Some(1024),
        };
        // The other node is off.
        (node_name != "pi-101").then(|| MachineReport {
            board: Some("Raspberry Pi 4 Model B Rev 1.4".into()),
            temperature_celsius: Some(if is_weak { 61.3 } else { 48.7 }),
            under_voltage: Some(PowerAlarm { is_active: is_weak, has_occurred: is_weak }),
            is_clock_synchronized: Some(true),
            uptime_seconds: Some(176_400),
            boot_slot: Some('b'),
            disk_writes: Some(DiskWrites { disk: "mmcblk0".into(), bytes: 3 << 30 }),
            amounts: ResourceAmounts {
                memory_bytes: Some(3_977_269_248),
                available_memory_bytes: Some(2_300_000_000),
                disk_bytes: Some(31_000_000_000),
                available_disk_bytes: Some(24_000_000_000),
                ..ResourceAmounts::default()
            },
            last_hour: (0..60).map(sample).collect(),
            last_day: (0..96).map(sample).collect(),
            ..MachineReport::default()
        })
    }
}

#[async_trait::async_trait]
impl UsageSource for FakeMachines {
    async fn fetch_usage(&self, node_name: &str) -> Option<NodeUsageReport> {
        self.0.0.borrow().usage_reports.get(node_name).cloned()
    }

    async fn fetch_pod_history(&self, _: &str, _: &str, _: &str) -> Option<PodUsageHistory> {
        let sample = |index: u16| PodUsageSample { millicores: Some(index), memory_kib: 30 << 10 };
        Some(PodUsageHistory {
            last_hour: (0..60).map(sample).collect(),
            last_day: (0..96).map(sample).collect(),
        })
    }

    /// Each series has the value 42 at the end of the requested period.
    async fn query_monitoring(&self, address: SocketAddr, path_and_query: &str) -> Option<Vec<u8>> {
        self.0.0.send_modify(|state| state.monitoring_requests.push(format!("{address}{path_and_query}")));
        let is_silent = self.0.0.borrow().are_machines_silent;
        if is_silent {
            std::future::pending::<()>().await;
        }
        let end: i64 = path_and_query.split('&').find_map(|pair| pair.strip_prefix("end="))?.parse().ok()?;
        Some(json!({"status": "success", "data": {"result": [{"values": [[end, "42"]]}]}}).to_string().into())
    }
}

async fn handle_request(
    State(api): State<FakeApi>,
    Path(path): Path<HashMap<String, String>>,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    let plural = path["plural"].clone();
    api.0.send_modify(|state| {
        state.requested_resources.insert(plural.clone());
    });
    let mut changes = api.0.subscribe();
    // The result is dropped at once, because it locks the objects.
    let _ = changes.wait_for(|state| !state.is_stalled).await;
    if api.0.borrow().is_down {
        let status = json!({ "kind": "Status", "apiVersion": "v1", "status": "Failure", "code": 503,
            "reason": "ServiceUnavailable", "message": "no leader" });
        return (StatusCode::SERVICE_UNAVAILABLE, Json(status)).into_response();
    }
    let is_new_kind =
        ["statefulsets", "daemonsets", "jobs", "persistentvolumeclaims"].contains(&plural.as_str());
    if is_new_kind && api.0.borrow().is_leader_old {
        return forbidden_response(&plural);
    }
    // The Gateway API counts as installed while there is a Gateway.
    let has_gateway = api.0.borrow().objects.keys().any(|key| key.0 == "gateways");
    if !has_gateway && path.get("group").is_some_and(|group| group == "gateway.networking.k8s.io") {
        let status = json!({ "kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound" });
        return (StatusCode::NOT_FOUND, Json(status)).into_response();
    }
    if query.contains_key("watch") {
        let revision = query.get("resourceVersion").and_then(|version| version.parse().ok()).unwrap_or(0);
        return watch_response(api, plural, revision);
    }
    let state = api.0.borrow();
    let items: Vec<&Value> =
        state.objects.iter().filter(|(key, _)| key.0 == plural).map(|(_, object)| object).collect();
    Json(json!({ "kind": "List", "apiVersion": "v1", "items": items,
        "metadata": { "resourceVersion": state.log.len().to_string() } }))
    .into_response()
}

struct OpenWatchGuard(FakeApi);

impl Drop for OpenWatchGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.open_watches -= 1);
    }
}

fn watch_response(api: FakeApi, plural: String, revision: usize) -> Response {
    api.0.send_modify(|state| state.open_watches += 1);
    let changes = api.0.subscribe();
    let start = (changes, revision, OpenWatchGuard(api));
    let lines = stream::unfold(start, move |(mut changes, revision, guard)| {
        let plural = plural.clone();
        async move {
            let next = |state: &FakeApiObjects| {
                state
                    .log
                    .iter()
                    .find(|(event_revision, event_plural, _)| {
                        *event_revision > revision && *event_plural == plural
                    })
                    .cloned()
            };
            let state = changes.wait_for(|state| state.is_down || next(state).is_some()).await.ok()?;
            let (event_revision, _, event) = next(&state).filter(|_| !state.is_down)?;
            drop(state);
            Some((format!("{event}\n"), (changes, event_revision, guard)))
        }
    });
    Body::from_stream(lines.map(Ok::<_, Infallible>)).into_response()
}

pub fn test_config() -> DashboardConfig {
    DashboardConfig { node_name: "pi-102".into(), version: "v1.36.0".into(), allows_anonymous: true }
}

/// A Raft group of three voters with a leader.
pub fn test_raft_status() -> RaftStatus {
    RaftStatus {
        leader: Some("pi-102".into()),
        term: 4,
        voters: vec!["pi-100".into(), "pi-101".into(), "pi-102".into()],
        learners: Vec::new(),
        committed: 1841,
        applied: 1841,
        last_index: 1842,
        this_node: "pi-102".into(),
        this_role: "leader".into(),
        disk_error: None,
    }
}

/// A node. `ready` is the status of its Ready condition.
pub fn node_object(
    name: &str,
    address: &str,
    ready: &str,
    roles: &[&str],
    creation_timestamp: &str,
) -> Value {
    let labels: serde_json::Map<_, _> =
        roles.iter().map(|role| (format!("node-role.kubernetes.io/{role}"), json!(""))).collect();
    json!({ "metadata": { "name": name, "creationTimestamp": creation_timestamp, "labels": labels }, "status": {
        "conditions": [{ "type": "Ready", "status": ready }],
        "addresses": [{ "type": "InternalIP", "address": address }],
        "capacity": { "cpu": "4", "memory": "3884052Ki" },
        "nodeInfo": { "kubeletVersion": "v1.36.0", "architecture": "arm64", "bootID": "", "machineID": "",
            "containerRuntimeVersion": "", "kernelVersion": "6.12.1", "kubeProxyVersion": "", "osImage": "",
            "operatingSystem": "linux", "systemUUID": "" } } })
}

/// A pod with one container in the given state.
pub fn pod_object(
    name: &str,
    node: &str,
    phase: &str,
    state: Value,
    ready: bool,
    creation_timestamp: &str,
) -> Value {
    json!({ "metadata": { "namespace": "default", "name": name, "creationTimestamp": creation_timestamp },
        "spec": { "nodeName": node, "containers": [{ "name": "c", "env": [{ "name": "PASSWORD", "value": "hunter2" }] }] },
        "status": { "phase": phase, "podIP": "10.1.2.7", "containerStatuses": [{ "name": "c", "image": "i",
            "imageID": "", "ready": ready, "restartCount": if ready { 0 } else { 6 }, "state": state }] } })
}

/// An event about a pod.
pub fn event_object(name: &str, kind: &str, reason: &str, message: &str, last_timestamp: &str) -> Value {
    json!({ "metadata": { "namespace": "default", "name": name }, "type": kind, "reason": reason, "message": message,
        "lastTimestamp": last_timestamp, "count": 3, "involvedObject": { "kind": "Pod", "namespace": "default", "name": "web-1" } })
}
