//! Restarts and upgrades of the agent while lists fail. The API is a fake, and Tokio's clock is paused.

use std::collections::BTreeSet;
use std::future::pending;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

use api_client::ApiClient;
use api_client::testing::{ALL_RESOURCES, FakeApiServer, RequestFault};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::{IngressPorts, IngressProxyConfig, run_ingress_proxy, watch_ingress_demand};

/// Shorter than `TAKEOVER_TIMEOUT`, and longer than all other timeouts.
const SHORT_WAIT: Duration = Duration::from_secs(45);
const LONG_WAIT: Duration = Duration::from_secs(300);
const PORTS: IngressPorts = IngressPorts { http: 80, https: 443 };

/// An API with the definitions of the Gateway API.
fn api_with_objects(objects: [(&str, Value); 2]) -> FakeApiServer {
    let api = FakeApiServer::new();
    api.put_object("apiservices", json!({"metadata": {"name": "v1.gateway.networking.k8s.io"}}));
    objects.into_iter().for_each(|(resource, object)| api.put_object(resource, object));
    api
}

fn api_with_gateway() -> FakeApiServer {
    let class = json!({"metadata": {"name": "bramble"}, "spec": {"controllerName": "bramble.io/gateway"}});
    let gateway = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {
        "gatewayClassName": "bramble", "listeners": [{"name": "http", "protocol": "HTTP", "port": 80}]}});
    api_with_objects([("gatewayclasses", class), ("gateways", gateway)])
}

fn api_with_ingress() -> FakeApiServer {
    let class = json!({"metadata": {"name": "bramble"}, "spec": {"controller": "bramble.io/ingress"}});
    let ingress = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {
        "ingressClassName": "bramble", "tls": [{"hosts": ["a.test"], "secretName": "certificate"}]}});
    api_with_objects([("ingressclasses", class), ("ingresses", ingress)])
}

fn watch_demand(client: ApiClient) -> (watch::Receiver<Option<BTreeSet<u16>>>, AbortOnDropHandle<()>) {
    let (sender, demand) = watch::channel(None);
    (
        demand,
        AbortOnDropHandle::new(tokio::spawn(watch_ingress_demand(
            client,
            PORTS,
            sender,
            watch::Sender::new(None),
        ))),
    )
}

/// A new process that runs until it has taken over.
struct StartingProxy {
    start: Pin<Box<dyn Future<Output = ()>>>,
    /// Accepts connections at the control socket, like an earlier process.
    predecessor: Option<AbortOnDropHandle<()>>,
    directory: TempDir,
}

impl StartingProxy {
    fn new(api: &FakeApiServer) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let start = Box::pin(run_until_ready(api.client(), directory.path().join("ingress.sock")));
        Self { start, predecessor: None, directory }
    }

    fn with_predecessor(api: &FakeApiServer) -> Self {
        let mut proxy = Self::new(api);
        let listener = UnixListener::bind(proxy.directory.path().join("ingress.sock")).unwrap();
        let task = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        proxy.predecessor = Some(AbortOnDropHandle::new(task));
        proxy
    }

    /// Starts an upgrade in which the cluster loses its leader before `resource` is listed.
    async fn during_outage(api: &FakeApiServer, resource: &'static str) -> Self {
        api.set_fault(resource, Some(RequestFault::Status(503)));
        let mut proxy = Self::with_predecessor(api);
        assert!(!proxy.is_ready_within(Duration::from_secs(1)).await);
        api.set_fault(ALL_RESOURCES, Some(RequestFault::Status(503)));
        proxy
    }

    async fn is_ready_within(&mut self, limit: Duration) -> bool {
        timeout(limit, self.start.as_mut()).await.is_ok()
    }
}

async fn run_until_ready(client: ApiClient, control_socket: PathBuf) {
    let config = IngressProxyConfig {
        node_name: "node1".to_owned(),
        ports: PORTS,
        cluster_cidr: "10.1.0.0/16".parse().unwrap(),
        socket_mark: None,
        // The proxy does not open reserved ports.
        reserved_ports: vec![80, 443],
        trusted_proxies: Vec::new(),
        home_network: Default::default(),
        failing_sites_file: control_socket.with_extension("json"),
        control_socket,
        description: String::new(),
    };
    let (ready_sender, ready) = oneshot::channel();
    let confine = async || Ok(tokio::runtime::Handle::current());
    let report_ready = move || ready_sender.send(()).unwrap();
    tokio::select! {
        result = run_ingress_proxy(config, client, pending::<()>(), confine, report_ready) => panic!("the proxy ended: {result:?}"),
        result = ready => result.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn demand_is_unknown_while_gateways_cannot_be_listed() {
    for fault in [RequestFault::NoResponse, RequestFault::Status(503), RequestFault::Status(500)] {
        let api = api_with_gateway();
        api.set_fault("gateways", Some(fault));
        let (demand, _task) = watch_demand(api.client());
        sleep(LONG_WAIT).await;
        assert_eq!(*demand.borrow(), None, "{fault:?}");
        api.clear_faults();
        sleep(SHORT_WAIT).await;
        assert_eq!(*demand.borrow(), Some([80].into()), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn missing_or_forbidden_kind_has_no_objects() {
    for code in [403, 404] {
        let api = api_with_gateway();
        api.set_fault("gateways", Some(RequestFault::Status(code)));
        let (demand, _task) = watch_demand(api.client());
        sleep(SHORT_WAIT).await;
        assert_eq!(*demand.borrow(), Some(BTreeSet::new()), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn demand_catches_up_without_a_missing_kind_but_not_without_a_broken_one() {
    for (code, has_caught_up) in [(404, true), (500, false)] {
        let api = api_with_gateway();
        api.set_fault("grpcroutes", Some(RequestFault::Status(code)));
        let (client, revision) = (api.client(), api.lock_state().revision);
        let (demand, _task) = watch_demand(client.clone());
        let result = timeout(LONG_WAIT, client.progress().wait_until_applied(revision)).await;
        assert_eq!(result.is_ok(), has_caught_up, "{code}");
        assert_eq!(*demand.borrow(), Some([80].into()), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_for_gateway_lists() {
    let api = api_with_gateway();
    let mut proxy = StartingProxy::during_outage(&api, "httproutes").await;
    assert!(!proxy.is_ready_within(LONG_WAIT).await);
    api.clear_faults();
    assert!(proxy.is_ready_within(SHORT_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn takeover_stops_waiting_when_the_predecessor_ends() {
    let api = api_with_gateway();
    let mut proxy = StartingProxy::during_outage(&api, "httproutes").await;
    assert!(!proxy.is_ready_within(SHORT_WAIT).await);
    drop(proxy.predecessor.take());
    assert!(proxy.is_ready_within(SHORT_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn broken_definition_does_not_block_ingresses() {
    // A conversion webhook that is down causes one of these.
    for fault in [RequestFault::Status(500), RequestFault::NoResponse] {
        let api = api_with_ingress();
        api.set_fault("httproutes", Some(fault));
        let (demand, _task) = watch_demand(api.client());
        assert!(StartingProxy::new(&api).is_ready_within(SHORT_WAIT).await, "{fault:?}");
        assert!(StartingProxy::with_predecessor(&api).is_ready_within(LONG_WAIT).await, "{fault:?}");
        assert_eq!(*demand.borrow(), Some([80, 443].into()), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_for_secrets_and_for_the_list_of_shared_certificates() {
    for resource in ["secrets", "configmaps"] {
        let api = api_with_ingress();
        let mut proxy = StartingProxy::during_outage(&api, resource).await;
        assert!(!proxy.is_ready_within(LONG_WAIT).await, "{resource}");
        api.clear_faults();
        assert!(proxy.is_ready_within(SHORT_WAIT).await, "{resource}");
    }
}

#[tokio::test(start_paused = true)]
async fn secrets_that_no_node_can_read_are_not_awaited() {
    let api = api_with_ingress();
    api.set_fault("secrets", Some(RequestFault::Status(400)));
    api.remove_object("ingresses", &json!({"metadata": {"namespace": "shop", "name": "web"}}));
    let ingress = json!({"metadata": {"namespace": "kube-system", "name": "web"}, "spec": {
        "ingressClassName": "bramble", "tls": [{"secretName": "a,b"}, {"secretName": "bramble-home-ca"}]}});
    api.put_object("ingresses", ingress);
    assert!(StartingProxy::with_predecessor(&api).is_ready_within(Duration::from_secs(1)).await);
}

#[tokio::test(start_paused = true)]
async fn forbidden_secret_does_not_block_ingresses() {
    let api = api_with_ingress();
    api.set_fault("secrets", Some(RequestFault::Status(403)));
    assert!(StartingProxy::new(&api).is_ready_within(SHORT_WAIT).await);
    assert!(StartingProxy::with_predecessor(&api).is_ready_within(LONG_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn ingresses_wait_for_the_ingress_routes_that_may_protect_them() {
    let api = api_with_ingress();
    api.set_fault("ingressroutes", Some(RequestFault::Status(503)));
    let mut proxy = StartingProxy::new(&api);
    assert!(!proxy.is_ready_within(LONG_WAIT).await);
    api.clear_faults();
    assert!(proxy.is_ready_within(SHORT_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn ingress_route_needs_the_process_until_traefik_is_installed() {
    let class = |name: &str, controller: &str| json!({"metadata": {"name": name}, "spec": {"controller": controller}});
    let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {}});
    let api = api_with_objects([
        ("ingressclasses", class("bramble", "bramble.io/ingress")),
        ("ingressroutes", route),
    ]);
    // The kind is not installed at first.
    api.set_fault("ingressroutes", Some(RequestFault::Status(404)));
    let (mut demand, _task) = watch_demand(api.client());
    let mut wait_for_ports = async |ports: &[u16]| {
        let expected = Some(ports.iter().copied().collect());
        timeout(LONG_WAIT, demand.wait_for(|ports| *ports == expected)).await.unwrap().unwrap();
    };
    wait_for_ports(&[]).await;
    api.clear_faults();
    wait_for_ports(&[80, 443]).await;
    api.put_object("ingressclasses", class("traefik", "traefik.io/ingress-controller"));
    wait_for_ports(&[]).await;
}
