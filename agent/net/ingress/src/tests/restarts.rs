//! Restarts and upgrades of the agent while lists fail. The API is a fake, and Tokio's clock is paused.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::future::pending;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use parking_lot::Mutex;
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
const ALL_RESOURCES: &str = "*";

#[derive(Clone, Copy, Debug)]
enum ListFault {
    Status(u16),
    NoResponse,
}

/// An API with the definitions of the Gateway API. It answers only lists.
#[derive(Clone)]
struct FakeApi {
    /// One object for each of these resources.
    objects: Arc<HashMap<&'static str, Value>>,
    faults: Arc<Mutex<HashMap<&'static str, ListFault>>>,
}

impl FakeApi {
    fn new(objects: Vec<(&'static str, Value)>) -> Self {
        let mut objects: HashMap<_, _> = objects.into_iter().collect();
        objects.insert("apiservices", json!({"metadata": {"name": "v1.gateway.networking.k8s.io"}}));
        Self { objects: Arc::new(objects), faults: Arc::default() }
    }

    fn with_gateway() -> Self {
        let class =
            json!({"metadata": {"name": "bramble"}, "spec": {"controllerName": "bramble.io/gateway"}});
        let gateway = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {
            "gatewayClassName": "bramble", "listeners": [{"name": "http", "protocol": "HTTP", "port": 80}]}});
        Self::new(vec![("gatewayclasses", class), ("gateways", gateway)])
    }

    fn with_ingress() -> Self {
        let class = json!({"metadata": {"name": "bramble"}, "spec": {"controller": "bramble.io/ingress"}});
        let ingress = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {
            "ingressClassName": "bramble", "tls": [{"hosts": ["a.test"], "secretName": "certificate"}]}});
        Self::new(vec![("ingressclasses", class), ("ingresses", ingress)])
    }

    fn set_fault(&self, resource: &'static str, fault: ListFault) {
        self.faults.lock().insert(resource, fault);
    }

    fn clear_faults(&self) {
        self.faults.lock().clear();
    }

    fn find_fault(&self, resource: &str) -> Option<ListFault> {
        let faults = self.faults.lock();
        faults.get(resource).or(faults.get(ALL_RESOURCES)).copied()
    }

    fn client(&self) -> ApiClient {
        let api = self.clone();
        ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| api.clone().respond(request)))
    }

    async fn respond(self, request: Request<Full<Bytes>>) -> Result<Response<Full<Bytes>>, Infallible> {
        let resource = request.uri().path().rsplit('/').next().unwrap();
        let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
        let fault = if is_watch { Some(ListFault::NoResponse) } else { self.find_fault(resource) };
        let (code, body) = match fault {
            Some(ListFault::NoResponse) => return pending().await,
            Some(ListFault::Status(code)) => (code, json!({"code": code})),
            None => {
                let items: Vec<&Value> = self.objects.get(resource).into_iter().collect();
                let metadata = json!({"resourceVersion": "1"});
                (200, json!({"apiVersion": "v1", "kind": "List", "metadata": metadata, "items": items}))
            }
        };
        Ok(Response::builder().status(code).body(Full::new(Bytes::from(body.to_string()))).unwrap())
    }

    fn watch_demand(&self) -> (watch::Receiver<Option<BTreeSet<u16>>>, AbortOnDropHandle<()>) {
        let (sender, demand) = watch::channel(None);
        (demand, AbortOnDropHandle::new(tokio::spawn(watch_ingress_demand(self.client(), PORTS, sender))))
    }
}

/// A new process that runs until it has taken over.
struct StartingProxy {
    start: Pin<Box<dyn Future<Output = ()>>>,
    /// Accepts connections at the control socket, like an earlier process.
    predecessor: Option<AbortOnDropHandle<()>>,
    directory: TempDir,
}

impl StartingProxy {
    fn new(api: &FakeApi) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let start = Box::pin(run_until_ready(api.client(), directory.path().join("ingress.sock")));
        Self { start, predecessor: None, directory }
    }

    fn with_predecessor(api: &FakeApi) -> Self {
        let mut proxy = Self::new(api);
        let listener = UnixListener::bind(proxy.directory.path().join("ingress.sock")).unwrap();
        let task = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        proxy.predecessor = Some(AbortOnDropHandle::new(task));
        proxy
    }

    /// Starts an upgrade in which the cluster loses its leader before `resource` is listed.
    async fn during_outage(api: &FakeApi, resource: &'static str) -> Self {
        api.set_fault(resource, ListFault::Status(503));
        let mut proxy = Self::with_predecessor(api);
        assert!(!proxy.is_ready_within(Duration::from_secs(1)).await);
        api.set_fault(ALL_RESOURCES, ListFault::Status(503));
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
        // The proxy does not open reserved ports.
        reserved_ports: vec![80, 443],
        trusted_proxies: Vec::new(),
        control_socket,
        description: String::new(),
    };
    let (ready_sender, ready) = oneshot::channel();
    let report_ready = move || ready_sender.send(()).unwrap();
    tokio::select! {
        result = run_ingress_proxy(config, client, pending::<()>(), report_ready) => panic!("the proxy ended: {result:?}"),
        result = ready => result.unwrap(),
    }
}

#[tokio::test(start_paused = true)]
async fn demand_is_unknown_while_gateways_cannot_be_listed() {
    for fault in [ListFault::NoResponse, ListFault::Status(503), ListFault::Status(500)] {
        let api = FakeApi::with_gateway();
        api.set_fault("gateways", fault);
        let (demand, _task) = api.watch_demand();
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
        let api = FakeApi::with_gateway();
        api.set_fault("gateways", ListFault::Status(code));
        let (demand, _task) = api.watch_demand();
        sleep(SHORT_WAIT).await;
        assert_eq!(*demand.borrow(), Some(BTreeSet::new()), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_for_gateway_lists() {
    let api = FakeApi::with_gateway();
    let mut proxy = StartingProxy::during_outage(&api, "httproutes").await;
    assert!(!proxy.is_ready_within(LONG_WAIT).await);
    api.clear_faults();
    assert!(proxy.is_ready_within(SHORT_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn takeover_stops_waiting_when_the_predecessor_ends() {
    let api = FakeApi::with_gateway();
    let mut proxy = StartingProxy::during_outage(&api, "httproutes").await;
    assert!(!proxy.is_ready_within(SHORT_WAIT).await);
    drop(proxy.predecessor.take());
    assert!(proxy.is_ready_within(SHORT_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn broken_definition_does_not_block_ingresses() {
    // A conversion webhook that is down causes one of these.
    for fault in [ListFault::Status(500), ListFault::NoResponse] {
        let api = FakeApi::with_ingress();
        api.set_fault("httproutes", fault);
        let (demand, _task) = api.watch_demand();
        assert!(StartingProxy::new(&api).is_ready_within(SHORT_WAIT).await, "{fault:?}");
        assert!(StartingProxy::with_predecessor(&api).is_ready_within(LONG_WAIT).await, "{fault:?}");
        assert_eq!(*demand.borrow(), Some([80, 443].into()), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_waits_for_secrets() {
    let api = FakeApi::with_ingress();
    let mut proxy = StartingProxy::during_outage(&api, "secrets").await;
    assert!(!proxy.is_ready_within(LONG_WAIT).await);
    api.clear_faults();
    assert!(proxy.is_ready_within(SHORT_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn forbidden_secret_does_not_block_ingresses() {
    let api = FakeApi::with_ingress();
    api.set_fault("secrets", ListFault::Status(403));
    assert!(StartingProxy::new(&api).is_ready_within(SHORT_WAIT).await);
    assert!(StartingProxy::with_predecessor(&api).is_ready_within(LONG_WAIT).await);
}
