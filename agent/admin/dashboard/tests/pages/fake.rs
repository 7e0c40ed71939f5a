//! The API and the machines of a cluster, in the test process.

use api_client::ApiClient;
use api_client::testing::{ALL_RESOURCES, FakeApiServer, RequestFault};
use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post};
use cluster::raft_status::RaftStatus;
use dashboard::{DashboardConfig, DashboardSources};
use machine_monitor::{
    DiskWrites, MachineReport, MountedDisk, PodUsageHistory, PodUsageSample, PowerAlarm, ResourceAmounts,
    StorageHealth, UsageSample, WorkloadHistory, WorkloadKey, WorkloadMonitor,
};
use problem_finder::{MachineReportSource, UsageSource};
use problem_kinds::ObjectFault;
use problem_ledger::LedgerReport;
use problems::usage::NodeUsageReport;
use prometheus_text::{MetricDescriptor, MetricsText};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// The number of watches while a user views the pages, without the Gateway API.
pub const WATCH_COUNT: usize = 13;

/// The resources that are missing without the definitions of the Gateway API.
const GATEWAY_RESOURCES: [&str; 2] = ["gateways", "httproutes"];

#[derive(Default)]
pub struct FakeMachineState {
    /// Names of the nodes whose machines were asked for a report.
    pub requested_machines: BTreeSet<String>,
    /// While set, no machine answers.
    pub are_machines_silent: bool,
    pub have_tokens_expired: bool,
    pub report_delay: std::time::Duration,
    /// The machine `pi-102` reports them.
    pub object_faults: Vec<ObjectFault>,
    /// While set, `pi-100` has enough power and `pi-101` answers.
    pub are_machines_healthy: bool,
    /// All machines report them.
    pub faulty_disks: Vec<MountedDisk>,
    pub ledger: LedgerReport,
    /// By node name.
    pub usage_reports: BTreeMap<String, NodeUsageReport>,
    /// What `pi-102` remembers.
    pub workloads: WorkloadMonitor,
    /// The address and the path of each query to the monitoring add-on.
    pub monitoring_requests: Vec<String>,
}

/// Clones share the state.
#[derive(Clone)]
pub struct FakeApi {
    pub server: FakeApiServer,
    pub machines: watch::Sender<FakeMachineState>,
}

impl Default for FakeApi {
    fn default() -> Self {
        let api = Self { server: FakeApiServer::new(), machines: watch::Sender::default() };
        api.refuse_resources(&GATEWAY_RESOURCES, Some(404));
        api
    }
}

impl FakeApi {
    /// A client without an identity. The server knows the tokens of three users: `reader` may read everything,
    /// `tenant` may list the built-in kinds in the namespace `default`, and `guest` may do nothing.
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
            problems: problem_finder::ProblemFinder {
                watcher: problem_finder::ClusterWatcher::new(self.server.client(), raft),
                machine_reports: Arc::new(FakeMachines(self.clone())),
                usage: Arc::new(FakeMachines(self.clone())),
            },
            anonymous_client: self.anonymous_client(),
            append_component_metrics: Arc::new(|text: &mut MetricsText| {
                text.append_value(MetricDescriptor::gauge("component_up", "Up."), 1.0);
            }),
        }
    }

    pub fn revision(&self) -> u64 {
        self.server.lock_state().revision
    }

    /// Creates or updates an object. The first Gateway installs the Gateway API.
    pub fn put_object(&self, plural: &str, object: Value) {
        self.server.put_object(plural, object);
        if plural == "gateways" {
            self.refuse_resources(&GATEWAY_RESOURCES, None);
        }
    }

    /// While the server is down, watches break and requests fail. The objects stay.
    pub fn set_down(&self, is_down: bool) {
        self.server.set_unavailable(is_down);
        if is_down {
            self.server.end_watches();
        }
    }

    pub async fn wait_for_open_watches(&self, count: usize) {
        self.server.wait_for_state(|state| (state.open_watches() == count).then_some(())).await;
    }

    fn refuse_resources(&self, resources: &[&str], code: Option<u16>) {
        resources.iter().for_each(|resource| self.server.set_fault(resource, code.map(RequestFault::Status)));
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
    if api.server.lock_state().fault_of(ALL_RESOURCES) == Some(RequestFault::Status(503)) {
        return Err(failure(StatusCode::SERVICE_UNAVAILABLE, "no leader"));
    }
    match headers.get(header::AUTHORIZATION).map(|value| value.as_bytes()) {
        _ if api.machines.borrow().have_tokens_expired => {
            Err(failure(StatusCode::UNAUTHORIZED, "Unauthorized"))
        }
        Some(b"Bearer reader-token") => Ok("reader"),
        Some(b"Bearer tenant-token") => Ok("tenant"),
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

async fn handle_access_review(
    State(api): State<FakeApi>,
    headers: HeaderMap,
    Json(review): Json<Value>,
) -> Response {
    let attributes = &review["spec"]["resourceAttributes"];
    let is_for_tenant = attributes["namespace"] == "default" && attributes["resource"] != "*";
    match authenticate(&api, &headers) {
        Ok(user) => {
            Json(json!({ "status": { "allowed": user == "reader" || (user == "tenant" && is_for_tenant) } }))
                .into_response()
        }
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
        Ok("reader") if query.contains_key("endedOn") => {
            format!("the last lines of {name} on {}\n", query["endedOn"]).into_response()
        }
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

    async fn fetch_ledger(&self) -> LedgerReport {
        self.0.machines.borrow().ledger.clone()
    }

    async fn fetch_report(&self, node_name: &str) -> Option<MachineReport> {
        self.0.machines.send_modify(|state| {
            state.requested_machines.insert(node_name.to_owned());
        });
        let is_silent = self.0.machines.borrow().are_machines_silent;
        if is_silent {
            std::future::pending::<()>().await;
        }
        let delay = self.0.machines.borrow().report_delay;
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        let is_healthy = self.0.machines.borrow().are_machines_healthy;
        let is_weak = node_name == "pi-100" && !is_healthy;
        let object_faults = self.0.machines.borrow().object_faults.clone();
        let faulty_disks = self.0.machines.borrow().faulty_disks.clone();
        let sample = |index: u32| UsageSample {
            cpu: Some((20 + index * 7 % 30) as u8),
            memory: Some((40 + index / 12) as u8),
            disk: Some(22),
            received: Some(index * 7919 % 400_000),
            sent: Some(index * 104_729 % 90_000),
            written: Some(1024),
        };
        // The other node is off.
        (node_name != "pi-101" || is_healthy).then(|| MachineReport {
            board: Some("Raspberry Pi 4 Model B Rev 1.4".into()),
            temperature_celsius: Some(if is_weak { 61.3 } else { 48.7 }),
            under_voltage: Some(PowerAlarm { is_active: is_weak, has_occurred: is_weak }),
            is_clock_synchronized: Some(true),
            uptime_seconds: Some(176_400),
            object_faults: if node_name == "pi-102" { object_faults } else { Vec::new() },
            storage: StorageHealth { faulty_disks, ..StorageHealth::default() },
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
            last_day: (0..96).map(|index| UsageSample { cpu: Some(15), ..sample(index) }).collect(),
            ..MachineReport::default()
        })
    }
}

#[async_trait::async_trait]
impl UsageSource for FakeMachines {
    async fn fetch_usage(&self, node_name: &str) -> Option<NodeUsageReport> {
        self.0.machines.borrow().usage_reports.get(node_name).cloned()
    }

    async fn fetch_pod_history(&self, _: &str, _: &str, _: &str) -> Option<PodUsageHistory> {
        let sample = |index: u16| PodUsageSample { millicores: Some(index), memory_kib: 30 << 10 };
        Some(PodUsageHistory {
            last_hour: (0..60).map(sample).collect(),
            last_day: (0..96).map(sample).collect(),
        })
    }

    async fn fetch_workload_history(
        &self,
        node_name: &str,
        key: &WorkloadKey,
    ) -> Option<Option<WorkloadHistory>> {
        let state = self.0.machines.borrow();
        let history = state.workloads.find_history(key).filter(|_| node_name == "pi-102");
        (node_name != "pi-101" || state.are_machines_healthy).then_some(history)
    }

    /// Each series has the value 42 at the end of the requested period.
    async fn query_monitoring(&self, address: SocketAddr, path_and_query: &str) -> Option<Vec<u8>> {
        self.0
            .machines
            .send_modify(|state| state.monitoring_requests.push(format!("{address}{path_and_query}")));
        let is_silent = self.0.machines.borrow().are_machines_silent;
        if is_silent {
            std::future::pending::<()>().await;
        }
        let end: i64 = path_and_query.split('&').find_map(|pair| pair.strip_prefix("end="))?.parse().ok()?;
        Some(json!({"status": "success", "data": {"result": [{"values": [[end, "42"]]}]}}).to_string().into())
    }
}

fn test_certificates() -> certificate_rules::PublishedCertificates {
    let failure = certificate_rules::CertificateFailure {
        detail: "hunter2".into(),
        ..certificate_rules::CertificateFailureCause::DomainNotAllowed.into()
    };
    let published = json!({ "homeCa": home_ca::HomeCa::create().expect("a CA").certificate_pem(), "certificates": [
        { "hosts": ["shopping.local"], "sites": [{ "kind": "Ingress", "namespace": "home", "name": "shopping" }],
          "renewsAt": 4_000_000_000_i64, "expiresAt": 4_010_000_000_i64 },
        { "hosts": ["photos.example.org"], "failure": failure,
          "issuer": { "type": "acme", "directory": "https://ca.example.org/directory" } },
        { "hosts": ["old.local"], "expiresAt": 1_600_000_000 },
    ] });
    serde_json::from_value(published).expect("a valid list")
}

pub fn test_config() -> DashboardConfig {
    DashboardConfig {
        node_name: "pi-102".into(),
        version: "v1.36.0".into(),
        allows_anonymous: tokio::sync::watch::channel(true).1,
        certificates: watch::channel(Some(test_certificates())).1,
    }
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
        "status": { "phase": phase, "podIP": "10.1.2.7",
            "conditions": [{ "type": "Ready", "status": if ready { "True" } else { "False" } }],
            "containerStatuses": [{ "name": "c", "image": "i",
            "imageID": "", "ready": ready, "restartCount": if ready { 0 } else { 6 }, "state": state }] } })
}

/// An event about a pod.
pub fn event_object(name: &str, kind: &str, reason: &str, message: &str, last_timestamp: &str) -> Value {
    json!({ "metadata": { "namespace": "default", "name": name }, "type": kind, "reason": reason, "message": message,
        "lastTimestamp": last_timestamp, "count": 3, "involvedObject": { "kind": "Pod", "namespace": "default", "name": "web-1" } })
}
