//! Tests that all components that watch the API recover from an outage within ten seconds, even if they
//! missed more events than the API remembers. The kubelet has its own test.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use apiserver::{ApiServer, BidirectionalStream, KubeletConnector};
use axum::body::{Body, HttpBody};
use bramble_control_plane::keys::csr_signer;
use bramble_control_plane::peers::node_client;
use bytes::Bytes;
use cluster::member_roster::CA_KEY;
use cluster::pki::{self, CertificateAuthority};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use store::{InMemoryKv, Kv, KvWrite, Precondition, Txn};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

/// How many events the API remembers.
const EVENT_HISTORY_LENGTH: usize = 256;
/// Long enough that clients reach the longest pause between two attempts.
const OUTAGE_DURATION: Duration = Duration::from_secs(4);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// An unprivileged port, since the test does not run as root.
const SERVICE_PORT: u16 = 8080;

struct NoKubelets;

#[async_trait::async_trait]
impl KubeletConnector for NoKubelets {
    async fn connect(&self, _: &Value) -> io::Result<Box<dyn BidirectionalStream>> {
        Err(io::ErrorKind::HostUnreachable.into())
    }
}

struct NoMachines;

#[async_trait::async_trait]
impl problem_finder::MachineReportSource for NoMachines {
    fn node_names(&self) -> Vec<String> {
        Vec::new()
    }

    async fn fetch_report(&self, _: &str) -> Option<machine_monitor::MachineReport> {
        None
    }
}

#[async_trait::async_trait]
impl problem_finder::UsageSource for NoMachines {
    async fn fetch_usage(&self, _: &str) -> Option<problems::usage::NodeUsageReport> {
        None
    }

    async fn fetch_pod_history(&self, _: &str, _: &str, _: &str) -> Option<machine_monitor::PodUsageHistory> {
        None
    }

    async fn fetch_workload_history(
        &self,
        _: &str,
        _: &machine_monitor::WorkloadKey,
    ) -> Option<Option<machine_monitor::WorkloadHistory>> {
        None
    }

    async fn query_monitoring(&self, _: std::net::SocketAddr, _: &str) -> Option<Vec<u8>> {
        None
    }
}

/// An API server that clients reach through a simulated network, which can be disconnected.
#[derive(Clone)]
struct DisconnectableApi {
    api: ApiServer,
    connected: Arc<watch::Sender<bool>>,
    /// Whether expired watches get an HTTP 410 response, as from earlier versions, instead of an ERROR event.
    sends_http_410: bool,
}

impl DisconnectableApi {
    fn new_client(&self) -> ApiClient {
        let this = self.clone();
        let service = tower::service_fn(move |request: Request<Full<Bytes>>| {
            let this = this.clone();
            async move { this.handle_client_request(request).await }
        });
        ApiClient::new(service)
    }

    async fn handle_client_request(self, request: Request<Full<Bytes>>) -> io::Result<Response<Body>> {
        if !*self.connected.borrow() {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(node_client::system_user());
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let response = self.api.handle(request).await;
        // Only a watch that ended at once has a body of known length.
        if self.sends_http_410 && is_watch && response.body().size_hint().exact().is_some() {
            return Ok(to_error_response(response).await);
        }
        Ok(response.map(|body| fail_when_disconnected(body, self.connected.subscribe())))
    }

    /// Creates or changes an object directly, even while clients are disconnected.
    async fn write_object(&self, method: &str, path: &str, object: &Value) {
        let mut request =
            Request::builder().method(method).uri(path).body(Body::from(object.to_string())).unwrap();
        let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        request.headers_mut().insert(http::header::CONTENT_TYPE, media_type.parse().unwrap());
        request.extensions_mut().insert(node_client::system_user());
        let response = self.api.handle(request).await;
        let code = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert!(code.is_success(), "{path}: {}", String::from_utf8_lossy(&body));
    }

    async fn get_object(&self, path: &str) -> Value {
        let mut request = Request::get(path).body(Body::empty()).unwrap();
        request.extensions_mut().insert(node_client::system_user());
        let body = self.api.handle(request).await.into_body().collect().await.unwrap().to_bytes();
        serde_json::from_slice(&body).unwrap()
    }
}

/// Converts an ERROR event to an error response with the same `Status`.
async fn to_error_response(response: Response<Body>) -> Response<Body> {
    let event: Value =
        serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
    let code = event["object"]["code"].as_u64().and_then(|code| u16::try_from(code).ok()).unwrap();
    let mut error_response = Response::new(Body::from(event["object"].to_string()));
    *error_response.status_mut() = StatusCode::from_u16(code).unwrap();
    error_response
}

/// Makes a response body fail when the network is disconnected.
fn fail_when_disconnected(body: Body, connected: watch::Receiver<bool>) -> Body {
    let frames = futures::stream::unfold(Some((body, connected)), |state| async {
        let (mut body, mut connected) = state?;
        tokio::select! {
            frame = body.frame() => {
                let data = frame?.map(|frame| frame.into_data().unwrap_or_default()).map_err(io::Error::other);
                Some((data, Some((body, connected))))
            }
            () = async { drop(connected.wait_for(|connected| !connected).await) } => {
                Some((Err(io::ErrorKind::ConnectionReset.into()), None))
            }
        }
    });
    Body::from_stream(frames)
}

fn find_free_port() -> u16 {
    // The DNS server listens with both protocols, and a free UDP port can be in use for TCP.
    loop {
        let address = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        if std::net::TcpListener::bind(address).is_ok() {
            return address.port();
        }
    }
}

/// Queries a DNS server for the cluster IP of a service.
async fn resolve_service(server: SocketAddr, service: &str) -> Option<Ipv4Addr> {
    let mut query = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [service, "default", "svc", "cluster", "local", ""] {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.ok()?;
    socket.send_to(&query, server).await.ok()?;
    let mut response = [0; 512];
    let length = timeout(Duration::from_millis(200), socket.recv(&mut response)).await.ok()?.ok()?;
    let has_answer = response[3] & 0xf == 0 && response[7] > 0;
    let octets: [u8; 4] = response[length - 4..length].try_into().ok()?;
    has_answer.then(|| octets.into())
}

async fn wait_until<F: Future<Output = bool>>(expectation: &str, mut is_met: impl FnMut() -> F) {
    let wait = async {
        while !is_met().await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    assert!(timeout(RECOVERY_TIMEOUT, wait).await.is_ok(), "not within {RECOVERY_TIMEOUT:?}: {expectation}");
}

/// The API server and the components that the test observes from outside.
struct ObservedComponents {
    api_server: DisconnectableApi,
    dns_server: SocketAddr,
    status_page: axum::Router,
}

impl ObservedComponents {
    /// Creates objects with this name, to which each component has to react.
    async fn create_objects(&self, name: &str, store: &dyn Kv, backend_port: u16) {
        let remote = &self.api_server;
        let container = json!([{"name": "c", "image": "i"}]);
        let pod = json!({"metadata": {"name": name}, "spec": {"containers": container}});
        remote.write_object("POST", "/api/v1/namespaces/default/pods", &pod).await;
        let labels = json!({"app": name});
        let template = json!({"metadata": {"labels": labels}, "spec": {"containers": container}});
        let set = json!({"metadata": {"name": name}, "spec": {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}});
        remote.write_object("POST", "/apis/apps/v1/namespaces/default/replicasets", &set).await;
        let service = json!({"metadata": {"name": name}, "spec": {"ports": [{"port": SERVICE_PORT}]}});
        remote.write_object("POST", "/api/v1/namespaces/default/services", &service).await;
        // The EndpointSlice is written directly to the store, because the API rejects loopback addresses.
        let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": name, "namespace": "default", "uid": name, "labels": {"kubernetes.io/service-name": name}},
            "ports": [{"port": backend_port, "protocol": "TCP", "name": ""}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
        let key = format!("/registry/discovery.k8s.io/endpointslices/default/{name}");
        let write = KvWrite { key, precondition: Precondition::Any, value: Some(slice.to_string().into()) };
        store.commit(Txn { writes: vec![write] }).await.unwrap();
        self.create_approved_csr(name).await;
        let annotation = json!({"id": name, "from": "http://127.0.0.1:9/x", "uncordon": false}).to_string();
        let patch = json!({"metadata": {"annotations": {"bramble.io/upgrade": annotation}}});
        remote.write_object("PATCH", "/api/v1/nodes/node1", &patch).await;
    }

    async fn create_approved_csr(&self, name: &str) {
        use base64::Engine;
        let csr = pki::create_signing_request(&pki::generate_private_key().unwrap()).unwrap();
        let csr = base64::engine::general_purpose::STANDARD.encode(csr);
        let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
        let mut request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "metadata": {"name": name}, "spec": {"request": csr, "signerName": "kubernetes.io/kube-apiserver-client",
                "usages": ["client auth"]}});
        self.api_server.write_object("POST", requests, &request).await;
        request["status"]["conditions"] =
            json!([{"type": "Approved", "status": "True", "reason": "Test", "message": ""}]);
        self.api_server.write_object("PUT", &format!("{requests}/{name}/approval"), &request).await;
    }

    /// Waits until every component has reacted to the objects with this name.
    async fn wait_for_reactions(&self, name: &str) {
        let remote = &self.api_server;
        let page_shows_pod = || async {
            let request = Request::get("/api/status").body(Body::empty()).unwrap();
            let response: Result<_, Infallible> = self.status_page.clone().oneshot(request).await;
            let body = response.unwrap().into_body().collect().await.unwrap().to_bytes();
            String::from_utf8_lossy(&body).contains(&format!("\"{name}\""))
        };
        let pod = format!("/api/v1/namespaces/default/pods/{name}");
        let replica_pods = format!("/api/v1/namespaces/default/pods?labelSelector=app%3D{name}");
        let request = format!("/apis/certificates.k8s.io/v1/certificatesigningrequests/{name}");
        let service_responds = || async {
            let Some(address) = resolve_service(self.dns_server, name).await else { return false };
            let Ok(mut stream) = TcpStream::connect((address, SERVICE_PORT)).await else { return false };
            let mut text = String::new();
            stream.read_to_string(&mut text).await.is_ok() && text == "hello"
        };
        tokio::join!(
            wait_until("the scheduler binds the pod", || async {
                remote.get_object(&pod).await["spec"]["nodeName"] == "node1"
            }),
            wait_until("the controllers create the replica", || async {
                remote.get_object(&replica_pods).await["items"].as_array().is_some_and(|pods| pods.len() == 1)
            }),
            wait_until("the signer issues the certificate", || async {
                !remote.get_object(&request).await["status"]["certificate"].is_null()
            }),
            wait_until("the upgrader answers", || async {
                let node = remote.get_object("/api/v1/nodes/node1").await;
                let result = &node["metadata"]["annotations"]["bramble.io/upgrade-result"];
                result.as_str().is_some_and(|text| text.contains(&format!("\"{name}\"")))
            }),
            wait_until("DNS and the proxy serve the service", service_responds),
            wait_until("the dashboard shows the pod", page_shows_pod),
        );
    }
}

async fn recover_from_outage(sends_http_410: bool) {
    let store: Arc<dyn Kv> = Arc::new(InMemoryKv::new(EVENT_HISTORY_LENGTH));
    let authority = CertificateAuthority::create("test").unwrap();
    let value = Some(serde_json::to_vec(authority.certificate_and_key()).unwrap().into());
    let write = KvWrite { key: CA_KEY.into(), precondition: Precondition::Absent, value };
    store.commit(Txn { writes: vec![write] }).await.unwrap();
    let (_sender, is_leading) = watch::channel(true);
    // Both runs bind cluster IPs on the loopback interface at the same time, so each has its own range.
    let service_cidr: ipnet::Ipv4Net =
        if sends_http_410 { "127.77.0.0/24" } else { "127.78.0.0/24" }.parse().unwrap();
    let service_cidrs = vec![service_cidr.into()];
    let config = apiserver::ApiServerConfig { service_cidrs, ..apiserver::ApiServerConfig::default() };
    let api = ApiServer::new(
        config,
        store.clone(),
        Arc::new(InMemoryKv::new(EVENT_HISTORY_LENGTH)),
        is_leading,
        Arc::new(NoKubelets),
    );
    api.bootstrap().await.unwrap();
    let remote = DisconnectableApi { api, connected: Arc::new(watch::Sender::new(true)), sends_http_410 };
    let node = json!({"metadata": {"name": "node1"}, "status": {
        "allocatable": {"cpu": "4", "memory": "4Gi", "pods": "100"}, "conditions": [{"type": "Ready", "status": "True"}]}});
    remote.write_object("POST", "/api/v1/nodes", &node).await;

    let shutdown = CancellationToken::new();
    let _stop = shutdown.clone().drop_guard();
    let mut controllers = controllers::ControllerManagerConfig::new("10.1.0.0/16".parse().unwrap(), 6443);
    controllers.node_monitor_grace = Duration::from_secs(3600);
    let dns = SocketAddr::from(([127, 0, 0, 1], find_free_port()));
    let upstream = dns::UpstreamServers::Fixed(Vec::new());
    let server =
        dns::DnsServer::bind(dns::DnsConfig::new(vec![dns], "cluster.local", upstream, Vec::new())).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let forwarder = forwarder::ForwarderLauncher::in_thread(directory.path().join("forwarder.sock"));
    let proxy = proxy::ProxyConfig {
        forwarder: Arc::new(forwarder),
        ..proxy::ProxyConfig::new("node1", vec![service_cidr.into()], Vec::new())
    };
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = backend.local_addr().unwrap().port();
    let [controller_pods, scheduler_pods] = controllers::watch_pods(remote.new_client());
    tokio::spawn(controllers::run(controllers, remote.new_client(), controller_pods, shutdown.clone()));
    tokio::spawn(scheduler::run(
        scheduler::SchedulerConfig::default(),
        remote.new_client(),
        scheduler_pods,
        shutdown.clone(),
    ));
    tokio::spawn(
        shutdown
            .clone()
            .run_until_cancelled_owned(csr_signer::run_csr_signer(store.clone(), remote.new_client())),
    );
    let upgrader = upgrade::NodeUpgrader::new(remote.new_client(), "node1".into(), || async {});
    tokio::spawn(shutdown.clone().run_until_cancelled_owned(upgrader.run()));
    tokio::spawn(server.run(remote.new_client(), shutdown.clone()));
    tokio::spawn(proxy::run_service_proxy(proxy, remote.new_client(), shutdown.clone()));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = backend.accept().await {
            let _ = stream.write_all(b"hello").await;
        }
    });
    let (_raft, status) = watch::channel(cluster::raft_status::RaftStatus::default());
    let config = dashboard::DashboardConfig {
        node_name: "node1".into(),
        version: "test".into(),
        allows_anonymous: tokio::sync::watch::channel(true).1,
        certificates: tokio::sync::watch::channel(None).1,
    };
    let sources = dashboard::DashboardSources {
        problems: problem_finder::ProblemFinder {
            watcher: problem_finder::ClusterWatcher::new(remote.new_client(), status),
            machine_reports: Arc::new(NoMachines),
            usage: Arc::new(NoMachines),
        },
        anonymous_client: remote.new_client(),
        append_component_metrics: Arc::new(|_: &mut prometheus_text::MetricsText| {}),
    };
    let pages = dashboard::StatusPages::new(config, sources).router;

    let components = ObservedComponents { api_server: remote.clone(), dns_server: dns, status_page: pages };
    components.create_objects("early", &*store, port).await;
    components.wait_for_reactions("early").await;
    remote.connected.send_replace(false);
    components.create_objects("late", &*store, port).await;
    for number in 0..EVENT_HISTORY_LENGTH + 50 {
        let map = json!({"metadata": {"name": format!("filler-{number}")}});
        remote.write_object("POST", "/api/v1/namespaces/default/configmaps", &map).await;
    }
    sleep(OUTAGE_DURATION).await;
    remote.connected.send_replace(true);
    components.wait_for_reactions("late").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_components_recover_from_an_outage() {
    tokio::join!(recover_from_outage(false), recover_from_outage(true));
}
