//! Tests of the complete service proxy with a fake API server. Needs root and `ip`.

use crate::common::{EchoServer, TEST_TIMEOUT, parse_address, request_echo, run_in_network_namespace};
use api_client::WatchProgress;
use api_client::testing::FakeApiServer;
use forwarder::ForwarderLauncher;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use proxy::{BindNamespace, Frontend, Protocol, ProxyConfig, RouteError};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::process::Command;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const FRONTEND_ADDRESS: &str = "10.0.0.5:80";

const SERVICES: &str = "services";
const ENDPOINT_SLICES: &str = "endpointslices";

fn api_with_objects(services: Vec<Value>, slices: Vec<Value>) -> FakeApiServer {
    let api = FakeApiServer::new();
    services.into_iter().for_each(|service| api.put_object(SERVICES, service));
    slices.into_iter().for_each(|slice| api.put_object(ENDPOINT_SLICES, slice));
    api
}

fn new_service(name: &str, ip: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "default", "name": name, "uid": "u-1"},
        "spec": {"clusterIP": ip, "ports": [{"port": 80, "protocol": "TCP"}]},
    })
}

fn new_endpoint_slice(service: &str, hosts: &[&str]) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "namespace": "default", "name": format!("{service}-x"),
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
    progress: WatchProgress,
}

impl RunningProxy {
    async fn stop(self) {
        self.shutdown.cancel();
        self.task.await.unwrap().unwrap();
        forwarder::stop_forwarder(&self.directory.path().join("forwarder.sock")).unwrap();
    }
}

fn start_proxy(api: &FakeApiServer) -> RunningProxy {
    start_proxy_with_config(api, test_config())
}

fn test_config() -> ProxyConfig {
    ProxyConfig::new("pi-1", vec!["10.0.0.0/24".parse().unwrap()], vec![])
}

fn start_proxy_with_config(api: &FakeApiServer, mut config: ProxyConfig) -> RunningProxy {
    let (shutdown, directory) = (CancellationToken::new(), tempfile::tempdir().unwrap());
    config.forwarder = Arc::new(ForwarderLauncher::in_thread(directory.path().join("forwarder.sock")));
    let client = api.client();
    let progress = client.progress().clone();
    let task = tokio::spawn(proxy::run_service_proxy(config, client, shutdown.clone()));
    RunningProxy { task, shutdown, directory, progress }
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
        let api = api_with_objects(
            vec![new_service("web", "10.0.0.5")],
            vec![new_endpoint_slice("web", &["127.1.0.1"])],
        );
        let proxy = start_proxy(&api);
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        api.put_object(ENDPOINT_SLICES, new_endpoint_slice("web", &["127.1.0.2"]));
        wait_until_served_by(FRONTEND_ADDRESS, &b).await;
        api.put_object(SERVICES, new_service("more", "10.0.0.6"));
        api.put_object(ENDPOINT_SLICES, new_endpoint_slice("more", &["127.1.0.1"]));
        wait_until_served_by("10.0.0.6:80", &a).await;
        api.remove_object(SERVICES, &new_service("web", "10.0.0.5"));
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
        let numbers =
            || (0..2000_u16).map(|n| (format!("s{n}"), format!("10.0.{}.{}", n / 250, n % 250 + 1)));
        let hosts = ["127.1.0.1", "127.1.0.3", "127.1.0.4", "127.1.0.5", "127.1.0.6"];
        let api = api_with_objects(
            numbers().map(|(name, ip)| new_service(&name, &ip)).collect(),
            numbers().map(|(name, _)| new_endpoint_slice(&name, &hosts)).collect(),
        );
        let config = ProxyConfig::new("pi-1", vec!["10.0.0.0/16".parse().unwrap()], vec![]);
        let proxy = start_proxy_with_config(&api, config);
        for (name, ip) in numbers().step_by(250) {
            let address = format!("{ip}:80");
            wait_until_served_by(&address, &a).await;
            api.put_object(ENDPOINT_SLICES, new_endpoint_slice(&name, &["127.1.0.2"]));
            wait_until_served_by(&address, &b).await;
        }
        proxy.stop().await;
    });
}

#[test]
fn forwarding_continues_while_api_is_unavailable() {
    run_in_network_namespace(|| async {
        let (a, b) = (EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await);
        let api = api_with_objects(
            vec![new_service("web", "10.0.0.5")],
            vec![new_endpoint_slice("web", &["127.1.0.1"])],
        );
        let proxy = start_proxy(&api);
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        api.set_unavailable(true);
        api.end_watches();
        for _ in 0..50 {
            assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap(), a.address);
        }
        api.set_unavailable(false);
        api.put_object(ENDPOINT_SLICES, new_endpoint_slice("web", &["127.1.0.2"]));
        wait_until_served_by(FRONTEND_ADDRESS, &b).await;
        proxy.stop().await;
    });
}

#[test]
fn port_in_use_is_reported_once() {
    run_in_network_namespace(|| async {
        let a = EchoServer::start("127.1.0.1:80").await;
        let occupant = TcpListener::bind(FRONTEND_ADDRESS).await.unwrap();
        let api = api_with_objects(
            vec![new_service("web", "10.0.0.5")],
            vec![new_endpoint_slice("web", &["127.1.0.1"])],
        );
        let proxy = start_proxy(&api);
        let event = timeout(TEST_TIMEOUT, api.wait_for_event("PortUnavailable")).await.unwrap();
        assert_eq!(
            (event["type"].as_str(), event["reason"].as_str()),
            (Some("Warning"), Some("PortUnavailable"))
        );
        assert_eq!(event["involvedObject"]["name"], "web");
        let note = event["message"].as_str().unwrap();
        // The test runs in the same process as the service proxy, so it counts as the agent here.
        assert_eq!(note, "cannot listen on 10.0.0.5:80 (TCP): used by the Bramble agent");
        // Another change causes another attempt, but no second Event.
        api.put_object(SERVICES, new_service("more", "10.0.0.6"));
        api.put_object(ENDPOINT_SLICES, new_endpoint_slice("more", &["127.1.0.1"]));
        wait_until_served_by("10.0.0.6:80", &a).await;
        drop(occupant);
        api.put_object(SERVICES, new_service("last", "10.0.0.7"));
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        assert_eq!(api.lock_state().list("events"), [event]);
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
        let mut service = new_service("web", "10.0.0.5");
        service["spec"]["type"] = json!("LoadBalancer");
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.168.9.9", "ipMode": "VIP"}]}});
        let api = api_with_objects(vec![service], vec![new_endpoint_slice("web", &["127.1.0.1"])]);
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

/// The test's own namespace, to which no external address can be routed.
#[derive(Debug)]
struct UnroutableNamespace(std::fs::File);

#[async_trait::async_trait]
impl BindNamespace for UnroutableNamespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    async fn set_routes_to_namespace(&self, _frontends: &BTreeSet<Frontend>) -> Result<(), RouteError> {
        Err("refused by the test".into())
    }
}

/// A starting node holds its pods back until the service proxy has caught up with the API.
#[test]
fn proxy_catches_up_although_external_routes_fail() {
    run_in_network_namespace(|| async {
        let a = EchoServer::start("127.1.0.1:80").await;
        let mut service = new_service("web", "10.0.0.5");
        service["spec"]["externalIPs"] = json!(["192.168.9.9"]);
        let api = api_with_objects(vec![service], vec![new_endpoint_slice("web", &["127.1.0.1"])]);
        let revision = api.lock_state().revision;
        let namespace = UnroutableNamespace(std::fs::File::open("/proc/thread-self/ns/net").unwrap());
        let config = ProxyConfig { bind_namespace: Some(Arc::new(namespace)), ..test_config() };
        let proxy = start_proxy_with_config(&api, config);
        timeout(TEST_TIMEOUT, proxy.progress.wait_until_applied(revision)).await.unwrap();
        wait_until_served_by(FRONTEND_ADDRESS, &a).await;
        proxy.stop().await;
    });
}

#[test]
fn event_names_the_service_that_already_has_the_address() {
    run_in_network_namespace(|| async {
        let with_external_ip = |name: &str, cluster_ip: &str| {
            let mut service = new_service(name, cluster_ip);
            service["spec"]["externalIPs"] = json!(["127.0.0.9"]);
            service
        };
        let api = api_with_objects(
            vec![with_external_ip("b", "10.0.0.6"), with_external_ip("a", "10.0.0.5")],
            vec![],
        );
        let proxy = start_proxy(&api);
        let event = timeout(TEST_TIMEOUT, api.wait_for_event("PortUnavailable")).await.unwrap();
        assert_eq!(event["involvedObject"]["name"], "b");
        assert_eq!(event["message"], "cannot listen on 127.0.0.9:80 (TCP): used by service default/a");
        proxy.stop().await;
    });
}
