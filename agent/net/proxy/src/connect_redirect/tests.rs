use api_client::ResourceApi;
use api_client::testing::FakeApiServer;
use api_client::watch::ListWatch;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;

use super::*;
use crate::frontends::forwarding_table::FrontendOwner;
use crate::testing::build_forwarding_table;

const SERVICE: &str = "10.0.0.5:80";

fn parse_address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn backends(endpoints: &[&str]) -> Backends {
    Backends {
        owner: Arc::new(FrontendOwner { kind: "Service", ..FrontendOwner::default() }),
        endpoints: endpoints.iter().map(|text| parse_address(text)).collect(),
        ..Backends::default()
    }
}

fn pod_networks() -> [IpNet; 2] {
    ["10.1.0.0/16", "fd00:1::/64"].map(|text| text.parse().unwrap())
}

fn is_direct_at(frontend: &str, protocol: Protocol, backends: &Backends) -> bool {
    is_direct(&Frontend { protocol, address: parse_address(frontend) }, backends, &pod_networks())
}

#[test]
fn only_plain_cluster_ips_are_direct() {
    let is_direct_service = |backends: Backends| is_direct_at(SERVICE, Protocol::Tcp, &backends);
    let pods = || backends(&["10.1.0.2:80", "10.1.1.2:80"]);
    assert!(is_direct_service(pods()));
    assert!(is_direct_at("[fd00::5]:80", Protocol::Tcp, &backends(&["[fd00:1::2]:80"])));
    assert!(!is_direct_at(SERVICE, Protocol::Udp, &pods()));
    assert!(!is_direct_at("0.0.0.0:30080", Protocol::Tcp, &pods()), "node port");
    assert!(!is_direct_service(backends(&[])));
    assert!(!is_direct_service(backends(&["10.1.0.2:80", "192.168.1.7:80"])), "endpoint outside the cluster");
    assert!(!is_direct_service(backends(&["[fd00:1::2]:80"])), "endpoint of the other IP version");
    assert!(is_direct_service(backends(&["10.1.0.2:80"; MAX_DIRECT_ENDPOINTS])));
    assert!(!is_direct_service(backends(&["10.1.0.2:80"; MAX_DIRECT_ENDPOINTS + 1])));
    assert!(!is_direct_service(Backends { is_external: true, ..pods() }));
    assert!(!is_direct_service(Backends { uses_least_connections: true, ..pods() }));
    assert!(!is_direct_service(Backends { sends_proxy_protocol: true, ..pods() }));
    assert!(!is_direct_service(Backends { owner: Arc::default(), ..pods() }), "host port");
    assert!(!is_direct_service(Backends {
        session_affinity_timeout: Some(Duration::from_secs(9)),
        ..pods()
    }));
    assert!(!is_direct_service(Backends { source_ranges: vec!["10.0.0.0/8".parse().unwrap()], ..pods() }));
}

/// The forwarding table uses endpoints that are not ready if there are no others, or if the Service asks for them.
#[test]
fn service_with_unready_endpoint_is_forwarded() {
    let service: Service = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web", "uid": "u"},
        "spec": {"clusterIP": "10.0.0.5", "ports": [{"port": 80}], "publishNotReadyAddresses": true},
    }))
    .unwrap();
    let has_direct_service = |conditions: Value| {
        let slice: EndpointSlice = serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"port": 80, "protocol": "TCP"}],
            "endpoints": [{"addresses": ["10.1.0.2"]}, {"addresses": ["10.1.0.3"], "conditions": conditions}],
        }))
        .unwrap();
        let config = ProxyConfig::new("pi-1", vec!["10.0.0.0/24".parse().unwrap()], vec![]);
        let (table, _) = build_forwarding_table::<_, _, Pod>(&config, &[&service], &[slice], &[]);
        let (frontend, backends) = table.first_key_value().unwrap();
        assert_eq!(backends.endpoints.len(), 2, "{conditions}");
        is_direct(frontend, backends, &pod_networks())
    };
    assert!(has_direct_service(json!({"ready": true, "serving": true, "terminating": false})));
    for conditions in [
        json!({"ready": false}),
        json!({"ready": true, "serving": false}),
        json!({"ready": true, "serving": true, "terminating": true}),
    ] {
        assert!(!has_direct_service(conditions.clone()), "{conditions}");
    }
}

/// Publishes its services. `None` before they are replaced for the first time.
#[derive(Debug)]
struct TestMap(watch::Sender<Option<DirectServices>>);

impl ConnectMap for TestMap {
    fn may_be_in_use(&self) -> bool {
        true
    }

    fn replace_services(&self, services: &DirectServices) -> Result<(), ConnectMapError> {
        assert!(self.0.send_replace(Some(services.clone())).is_none());
        Ok(())
    }

    fn set_endpoints(&self, service: SocketAddr, endpoints: &[SocketAddr]) -> Result<(), ConnectMapError> {
        self.0.send_modify(|map| {
            map.as_mut().unwrap().insert(service, endpoints.to_vec());
        });
        Ok(())
    }

    fn remove_service(&self, service: SocketAddr) -> Result<(), ConnectMapError> {
        self.0.send_modify(|map| {
            map.as_mut().unwrap().remove(&service).unwrap();
        });
        Ok(())
    }
}

struct Fixture {
    redirect: ConnectRedirect,
    map: watch::Receiver<Option<DirectServices>>,
}

impl Fixture {
    fn start() -> Self {
        let (sender, receiver) = watch::channel(None);
        let config = ProxyConfig {
            connect_map: Some(Arc::new(TestMap(sender))),
            cluster_cidrs: vec!["127.0.0.0/8".parse().unwrap()],
            ..ProxyConfig::new("pi-1", vec!["10.0.0.0/24".parse().unwrap()], vec![])
        };
        Self { redirect: ConnectRedirect::start(&config), map: receiver }
    }

    /// Replaces all services.
    fn update(&self, services: &[(&str, &[SocketAddr])]) {
        self.apply(services, RuleChanges { replaces_all: true, ..RuleChanges::default() });
    }

    /// Adds these services, or replaces their endpoints. `other_changes` has no rules.
    fn apply(&self, services: &[(&str, &[SocketAddr])], other_changes: RuleChanges) {
        let frontend = |(service, endpoints): &(&str, &[SocketAddr])| {
            let frontend = Frontend { protocol: Protocol::Tcp, address: parse_address(service) };
            (frontend, Arc::new(Backends { endpoints: endpoints.to_vec(), ..backends(&[]) }))
        };
        let table: ForwardingTable = services.iter().map(frontend).collect();
        let rule = |(frontend, backends): (&Frontend, &Arc<Backends>)| {
            (*frontend, backends.to_rule(Protocol::Tcp).unwrap())
        };
        let rules = table.iter().map(rule).collect();
        self.redirect.update(&table, &RuleChanges { rules, ..other_changes });
    }

    async fn wait_for_services(&self, expected: &[(&str, &[SocketAddr])]) {
        let expected: DirectServices = expected
            .iter()
            .map(|(service, endpoints)| (parse_address(service), endpoints.to_vec()))
            .collect();
        let mut map = self.map.clone();
        let result =
            timeout(Duration::from_secs(20), map.wait_for(|map| map.as_ref() == Some(&expected))).await;
        assert!(result.is_ok(), "expected {expected:?}");
    }
}

async fn bind_endpoint() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

#[tokio::test]
async fn service_is_listed_while_all_endpoints_respond() {
    let fixture = Fixture::start();
    let (_first_listener, first) = bind_endpoint().await;
    let (second_listener, second) = bind_endpoint().await;
    drop(second_listener);
    fixture.update(&[("10.0.0.5:80", &[first])]);
    fixture.wait_for_services(&[("10.0.0.5:80", &[first])]).await;
    // The second endpoint is new, and refuses connections.
    fixture.update(&[("10.0.0.5:80", &[first, second]), ("10.0.0.6:80", &[first])]);
    fixture.wait_for_services(&[("10.0.0.6:80", &[first])]).await;
    let _second_listener = TcpListener::bind(second).await.unwrap();
    fixture.wait_for_services(&[("10.0.0.5:80", &[first, second]), ("10.0.0.6:80", &[first])]).await;
    fixture.update(&[("10.0.0.5:80", &[second])]);
    fixture.wait_for_services(&[("10.0.0.5:80", &[second])]).await;
    fixture.update(&[]);
    fixture.wait_for_services(&[]).await;
}

#[tokio::test]
async fn change_of_one_service_leaves_others_in_the_map() {
    let fixture = Fixture::start();
    let (_first_listener, first) = bind_endpoint().await;
    let (_second_listener, second) = bind_endpoint().await;
    fixture.update(&[("10.0.0.5:80", &[first]), ("10.0.0.6:80", &[first])]);
    fixture.wait_for_services(&[("10.0.0.5:80", &[first]), ("10.0.0.6:80", &[first])]).await;
    fixture.apply(&[("10.0.0.5:80", &[second])], RuleChanges::default());
    fixture.wait_for_services(&[("10.0.0.5:80", &[second]), ("10.0.0.6:80", &[first])]).await;
    let removed = vec![Frontend { protocol: Protocol::Tcp, address: parse_address("10.0.0.6:80") }];
    fixture.apply(&[], RuleChanges { removed, ..RuleChanges::default() });
    fixture.wait_for_services(&[("10.0.0.5:80", &[second])]).await;
}

#[tokio::test]
async fn map_of_earlier_agent_is_replaced_although_an_endpoint_does_not_respond() {
    let fixture = Fixture::start();
    let (_listener, endpoint) = bind_endpoint().await;
    let (stopped_listener, stopped_endpoint) = bind_endpoint().await;
    drop(stopped_listener);
    fixture.update(&[("10.0.0.5:80", &[endpoint]), ("10.0.0.6:80", &[stopped_endpoint])]);
    fixture.wait_for_services(&[("10.0.0.5:80", &[endpoint])]).await;
}

#[tokio::test]
async fn update_is_applied_only_when_the_map_has_it() {
    let fixture = Fixture::start();
    let (_listener, endpoint) = bind_endpoint().await;
    fixture.update(&[(SERVICE, &[endpoint])]);
    fixture.wait_for_services(&[(SERVICE, &[endpoint])]).await;
    let client = FakeApiServer::new().client();
    let services = ListWatch::<Service>::new(ResourceApi::all(client.clone()));
    let _watch_task = tokio::spawn(services.into_stream().for_each(|_| async {}));
    let mut wait = pin!(client.progress().wait_until_applied(0));
    assert_eq!(wait.as_mut().now_or_never(), None);
    client.progress().wait_until_checkpoint_is_due().await;
    let checkpoint = client.progress().checkpoint();
    fixture.update(&[]);
    fixture.redirect.finish_update(checkpoint);
    // The runtime has one thread, so the task of the map has not run yet.
    assert_eq!(wait.as_mut().now_or_never(), None);
    wait.await;
    assert_eq!(*fixture.map.borrow(), Some(DirectServices::new()));
}
