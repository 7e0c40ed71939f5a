//! Tests of the complete service proxy with a mock API server. Needs root and `ip`.

use crate::common::{EchoServer, TEST_TIMEOUT, parse_address, request_echo, run_in_network_namespace};
use api_client::ApiClient;
use bytes::Bytes;
use forwarder::ForwarderLauncher;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use http::{Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use proxy::{BindNamespace, Frontend, Protocol, ProxyConfig, RouteError};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd};
use std::process::Command;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const FRONTEND_ADDRESS: &str = "10.0.0.5:80";

#[derive(Default)]
struct MockApiState {
    /// The objects that a list request returns, by path. `None` while the API is unavailable.
    lists: Option<BTreeMap<String, Vec<Value>>>,
    /// The open watches, by path.
    watches: BTreeMap<String, UnboundedSender<Value>>,
}

/// An API server that supports lists, watches and the creation of Events.
#[derive(Clone)]
struct MockApiServer {
    state: Arc<Mutex<MockApiState>>,
    events: UnboundedSender<Value>,
}

const SERVICES_PATH: &str = "/api/v1/services";
const ENDPOINT_SLICES_PATH: &str = "/apis/discovery.k8s.io/v1/endpointslices";

type ResponseBody = UnsyncBoxBody<Bytes, std::convert::Infallible>;

fn json_body(object: &Value) -> ResponseBody {
    Full::new(Bytes::from(object.to_string())).boxed_unsync()
}

impl MockApiServer {
    fn new() -> (MockApiServer, UnboundedReceiver<Value>) {
        let (events, event_receiver) = unbounded();
        (MockApiServer { state: Arc::default(), events }, event_receiver)
    }

    fn client(&self) -> ApiClient {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Full<Bytes>>| {
            let api = api.clone();
            async move { Ok::<_, std::convert::Infallible>(api.handle_request(request).await) }
        });
        ApiClient::new(service)
    }

    async fn handle_request(&self, request: Request<Full<Bytes>>) -> Response<ResponseBody> {
        let (parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        if parts.method == Method::POST {
            let body = body.collect().await.unwrap().to_bytes();
            let event: Value = serde_json::from_slice(&body).unwrap();
            self.events.unbounded_send(event.clone()).unwrap();
            return Response::new(json_body(&event));
        }
        let mut state = self.state.lock();
        let Some(lists) = &state.lists else {
            let status =
                json!({"kind": "Status", "status": "Failure", "code": 503, "reason": "ServiceUnavailable"});
            let mut response = Response::new(json_body(&status));
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            return response;
        };
        if parts.uri.query().unwrap_or_default().contains("watch=true") {
            let (sender, receiver) = unbounded::<Value>();
            state.watches.insert(path, sender);
            let frames = receiver.map(|event| Ok(Frame::data(Bytes::from(format!("{event}\n")))));
            return Response::new(StreamBody::new(frames).boxed_unsync());
        }
        let items = lists.get(&path).cloned().unwrap_or_default();
        let list =
            json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": items});
        Response::new(json_body(&list))
    }

    fn set_objects(&self, services: Vec<Value>, slices: Vec<Value>) {
        let lists =
            BTreeMap::from([(SERVICES_PATH.to_owned(), services), (ENDPOINT_SLICES_PATH.to_owned(), slices)]);
        self.state.lock().lists = Some(lists);
    }

    /// Sends a watch event as soon as the watch is open.
    async fn send_watch_event(&self, path: &str, kind: &str, object: Value) {
        let event = json!({"type": kind, "object": object});
        let try_send = || {
            let state = self.state.lock();
            state.watches.get(path).is_some_and(|watch| watch.unbounded_send(event.clone()).is_ok())
        };
        while !try_send() {
            tokio::task::yield_now().await;
        }
    }

    fn become_unavailable(&self) {
        *self.state.lock() = MockApiState::default();
    }
}

fn new_service(name: &str, ip: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "default", "name": name, "uid": "u-1", "resourceVersion": "2"},
        "spec": {"clusterIP": ip, "ports": [{"port": 80, "protocol": "TCP"}]},
    })
}

fn new_endpoint_slice(service: &str, hosts: &[&str]) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "namespace": "default", "name": format!("{service}-x"), "resourceVersion": "3",
            "labels": {"kubernetes.io/service-name": service},
        },
        "addressType": "IPv4", "ports": [{"port": 80, "protocol": "TCP"}],
        "endpoints": hosts.iter().map(|host| json!({"addresses": [host]})).collect::<Vec<_>>(),
    })
}

/// A service proxy with a forwarder in a thread of the test.
struct RunningProxy {
    task: tokio::task::JoinHandle<Result<(), proxy::ProxyError>>,
    shutdown: CancellationToken,
    directory: tempfile::TempDir,
}

impl RunningProxy {
    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap().unwrap();
        forwarder::stop_forwarder(&self.directory.path().join("forwarder.sock")).unwrap();
    }
}

fn start_proxy(api: &MockApiServer) -> RunningProxy {
    start_proxy_with_config(api, test_config())
}

fn test_config() -> ProxyConfig {
    ProxyConfig::new("pi-1", vec!["10.0.0.0/24".parse().unwrap()], vec![])
}

fn start_proxy_with_config(api: &MockApiServer, mut config: ProxyConfig) -> RunningProxy {
    let (shutdown, directory) = (CancellationToken::new(), tempfile::tempdir().unwrap());
    config.forwarder = Arc::new(ForwarderLauncher::in_thread(directory.path().join("forwarder.sock")));
    let task = tokio::spawn(proxy::run_service_proxy(config, api.client(), shutdown.clone()));
    RunningProxy { task, shutdown, directory }
}

/// Connects repeatedly until `server` replies.
async fn wait_until_served_by(front: &str, server: &EchoServer) {
    let request_loop = async {
        while request_echo(parse_address(front)).await.ok() != Some(server.address) {
            tokio::task::yield_now().await;
        }
    };
    timeout(TEST_TIMEOUT, request_loop).await.unwrap();
}

#[test]
fn listeners_follow_services_and_endpoints_of_the_api() {
    run_in_network_namespace(|| async {
        let (a, b) = (EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await);
        let (api, _events) = MockApiServer::new();
        api.set_objects(
            vec![new_service("web", "10.0.0.5")],
            vec![new_endpoint_slice("web", &["127.1.0.1"])],
        );
        let proxy = start_proxy(&api);
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        api.send_watch_event(ENDPOINT_SLICES_PATH, "MODIFIED", new_endpoint_slice("web", &["127.1.0.2"]))
            .await;
        wait_until_served_by(FRONTEND_ADDRESS, &b).await;
        api.send_watch_event(SERVICES_PATH, "ADDED", new_service("more", "10.0.0.6")).await;
        api.send_watch_event(ENDPOINT_SLICES_PATH, "ADDED", new_endpoint_slice("more", &["127.1.0.1"])).await;
        wait_until_served_by("10.0.0.6:80", &a).await;
        api.send_watch_event(SERVICES_PATH, "DELETED", new_service("web", "10.0.0.5")).await;
        timeout(TEST_TIMEOUT, async { while request_echo(parse_address(FRONTEND_ADDRESS)).await.is_ok() {} })
            .await
            .unwrap();
        proxy.stop().await;
    });
}

#[test]
fn change_among_thousands_of_services_is_applied() {
    run_in_network_namespace(|| async {
        let (a, b) = (EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await);
        let (api, _events) = MockApiServer::new();
        let numbers =
            || (0..2000_u16).map(|n| (format!("s{n}"), format!("10.0.{}.{}", n / 250, n % 250 + 1)));
        let hosts = ["127.1.0.1", "127.1.0.3", "127.1.0.4", "127.1.0.5", "127.1.0.6"];
        api.set_objects(
            numbers().map(|(name, ip)| new_service(&name, &ip)).collect(),
            numbers().map(|(name, _)| new_endpoint_slice(&name, &hosts)).collect(),
        );
        let config = ProxyConfig::new("pi-1", vec!["10.0.0.0/16".parse().unwrap()], vec![]);
        let proxy = start_proxy_with_config(&api, config);
        for (name, ip) in numbers().step_by(250) {
            let address = format!("{ip}:80");
            wait_until_served_by(&address, &a).await;
            api.send_watch_event(ENDPOINT_SLICES_PATH, "MODIFIED", new_endpoint_slice(&name, &["127.1.0.2"]))
                .await;
            wait_until_served_by(&address, &b).await;
        }
        proxy.stop().await;
    });
}

#[test]
fn forwarding_continues_while_api_is_unavailable() {
    run_in_network_namespace(|| async {
        let (a, b) = (EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await);
        let (api, _events) = MockApiServer::new();
        api.set_objects(
            vec![new_service("web", "10.0.0.5")],
            vec![new_endpoint_slice("web", &["127.1.0.1"])],
        );
        let proxy = start_proxy(&api);
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        api.become_unavailable();
        for _ in 0..50 {
            assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap(), a.address);
        }
        api.set_objects(vec![new_service("web", "10.0.0.5")], vec![]);
        api.send_watch_event(ENDPOINT_SLICES_PATH, "ADDED", new_endpoint_slice("web", &["127.1.0.2"])).await;
        wait_until_served_by(FRONTEND_ADDRESS, &b).await;
        proxy.stop().await;
    });
}

#[test]
fn port_in_use_is_reported_once() {
    run_in_network_namespace(|| async {
        let a = EchoServer::start("127.1.0.1:80").await;
        let occupant = TcpListener::bind(FRONTEND_ADDRESS).await.unwrap();
        let (api, mut events) = MockApiServer::new();
        api.set_objects(
            vec![new_service("web", "10.0.0.5")],
            vec![new_endpoint_slice("web", &["127.1.0.1"])],
        );
        let proxy = start_proxy(&api);
        let event = timeout(TEST_TIMEOUT, events.next()).await.unwrap().unwrap();
        assert_eq!(
            (event["type"].as_str(), event["reason"].as_str()),
            (Some("Warning"), Some("PortUnavailable"))
        );
        assert_eq!(event["involvedObject"]["name"], "web");
        let note = event["message"].as_str().unwrap();
        // The test runs in the same process as the service proxy, so it counts as the agent here.
        assert_eq!(note, "cannot listen on 10.0.0.5:80 (TCP): used by the Bramble agent");
        // Another change causes another attempt, but no second Event.
        api.send_watch_event(SERVICES_PATH, "ADDED", new_service("more", "10.0.0.6")).await;
        api.send_watch_event(ENDPOINT_SLICES_PATH, "ADDED", new_endpoint_slice("more", &["127.1.0.1"])).await;
        wait_until_served_by("10.0.0.6:80", &a).await;
        drop(occupant);
        api.send_watch_event(SERVICES_PATH, "ADDED", new_service("last", "10.0.0.7")).await;
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        assert!(events.try_recv().is_err());
        proxy.stop().await;
    });
}

/// Makes external addresses local in the test's own namespace. On a node, they are routed to a separate
/// namespace.
#[derive(Debug)]
struct TestBindNamespace {
    file: std::fs::File,
    routes: UnboundedSender<BTreeSet<Frontend>>,
}

#[async_trait::async_trait]
impl BindNamespace for TestBindNamespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    async fn set_routes_to_namespace(&self, frontends: &BTreeSet<Frontend>) -> Result<(), RouteError> {
        for frontend in frontends {
            let host = frontend.address.ip().to_string();
            let status =
                Command::new("ip").args(["route", "replace", "local", &host, "dev", "lo"]).status()?;
            assert!(status.success());
        }
        Ok(self.routes.unbounded_send(frontends.clone())?)
    }
}

#[test]
fn address_of_another_load_balancer_is_served() {
    run_in_network_namespace(|| async {
        let a = EchoServer::start("127.1.0.1:80").await;
        let (api, _events) = MockApiServer::new();
        let mut service = new_service("web", "10.0.0.5");
        service["spec"]["type"] = json!("LoadBalancer");
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.168.9.9", "ipMode": "VIP"}]}});
        api.set_objects(vec![service], vec![new_endpoint_slice("web", &["127.1.0.1"])]);
        let file = std::fs::File::open("/proc/thread-self/ns/net").unwrap();
        let (route_sender, mut route_receiver) = unbounded();
        let (address_sender, address_receiver) = tokio::sync::watch::channel(BTreeSet::new());
        let (removal_sender, route_removals) = tokio::sync::watch::channel(());
        let config = ProxyConfig {
            bind_namespace: Some(Arc::new(TestBindNamespace { file, routes: route_sender })),
            node_ip_updates: Some(address_receiver),
            route_removals: Some(route_removals),
            ..test_config()
        };
        let proxy = start_proxy_with_config(&api, config);
        wait_until_served_by("192.168.9.9:80", &a).await;
        let external_frontend = crate::common::new_frontend(Protocol::Tcp, "192.168.9.9:80");
        assert_eq!(route_receiver.next().await, Some(BTreeSet::from([external_frontend])));
        // Another program removes the routing rules, so the same routes must be set again.
        removal_sender.send_replace(());
        assert_eq!(
            timeout(TEST_TIMEOUT, route_receiver.next()).await.unwrap(),
            Some(BTreeSet::from([external_frontend]))
        );
        // The address moves to an interface of this node. It needs no route there, and is bound directly.
        address_sender.send_replace(BTreeSet::from(["192.168.9.9".parse().unwrap()]));
        assert_eq!(timeout(TEST_TIMEOUT, route_receiver.next()).await.unwrap(), Some(BTreeSet::new()));
        wait_until_served_by("192.168.9.9:80", &a).await;
        proxy.stop().await;
    });
}

#[test]
fn event_names_the_service_that_already_has_the_address() {
    run_in_network_namespace(|| async {
        let (api, mut events) = MockApiServer::new();
        let with_external_ip = |name: &str, cluster_ip: &str| {
            let mut service = new_service(name, cluster_ip);
            service["spec"]["externalIPs"] = json!(["127.0.0.9"]);
            service
        };
        api.set_objects(vec![with_external_ip("b", "10.0.0.6"), with_external_ip("a", "10.0.0.5")], vec![]);
        let proxy = start_proxy(&api);
        let event = timeout(TEST_TIMEOUT, events.next()).await.unwrap().unwrap();
        assert_eq!(event["involvedObject"]["name"], "b");
        assert_eq!(event["message"], "cannot listen on 127.0.0.9:80 (TCP): used by service default/a");
        proxy.stop().await;
    });
}
