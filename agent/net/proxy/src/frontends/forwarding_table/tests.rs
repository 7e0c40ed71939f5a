use api_client::endpoint_slice::SERVICE_NAME_LABEL;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::{Value, json};

use super::*;
use crate::ProxyConfig;
use crate::testing::build_forwarding_table;

fn test_config() -> ProxyConfig {
    ProxyConfig {
        reserved_addresses: vec!["10.0.0.10:53".parse().unwrap()],
        ..ProxyConfig::new("pi-1", test_service_cidrs(), vec!["192.168.1.7".parse().unwrap()])
    }
}

fn test_service_cidrs() -> Vec<IpNet> {
    ["10.0.0.0/24", "fd02::/112"].map(|cidr| cidr.parse().unwrap()).to_vec()
}

fn new_service(name: &str, spec: Value) -> Service {
    let object = json!({"metadata": {"namespace": "default", "name": name, "uid": "u"}, "spec": spec});
    serde_json::from_value(object).unwrap()
}

fn new_endpoint_slice(service: &str, ports: Value, endpoints: Value) -> EndpointSlice {
    let labels = json!({SERVICE_NAME_LABEL: service});
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": format!("{service}-1"), "labels": labels},
        "addressType": "IPv4", "ports": ports, "endpoints": endpoints,
    }))
    .unwrap()
}

/// The forwarding table of a node without pods.
fn build_table_without_pods(services: &[Service], slices: &[EndpointSlice]) -> ForwardingTable {
    build_forwarding_table::<_, _, Pod>(&test_config(), services, slices, &[]).0
}

/// Builds the forwarding table and compares it with one line of text per frontend.
fn assert_table(services: &[Service], slices: &[EndpointSlice], expected: &[&str]) {
    let table = build_table_without_pods(services, slices);
    let lines: Vec<String> = table
        .iter()
        .map(|(frontend, backends)| {
            let endpoints: Vec<String> = backends.endpoints.iter().map(ToString::to_string).collect();
            format!("{:?} {} -> {}", frontend.protocol, frontend.address, endpoints.join(" "))
                .trim_end()
                .to_owned()
        })
        .collect();
    assert_eq!(lines, expected);
}

fn web_service() -> Service {
    new_service("web", json!({"clusterIP": "10.0.0.5", "ports": [{"port": 80}]}))
}

fn tcp_port(port: u16) -> Value {
    json!([{"name": "", "port": port, "protocol": "TCP"}])
}

#[test]
fn terminating_endpoints_are_used_only_if_none_is_ready() {
    let states = |first: Value, second: Value| {
        json!([
            {"addresses": ["10.1.0.2"], "conditions": first},
            {"addresses": ["10.1.0.3"], "conditions": second},
        ])
    };
    let (ready, not_ready) = (json!({"ready": true}), json!({"ready": false, "serving": false}));
    let terminating = json!({"ready": false, "serving": true, "terminating": true});
    let cases = [
        (json!({}), ready.clone(), "10.1.0.2:8080 10.1.0.3:8080"),
        (ready.clone(), not_ready.clone(), "10.1.0.2:8080"),
        (ready, terminating.clone(), "10.1.0.2:8080"),
        (not_ready.clone(), terminating, "10.1.0.3:8080"),
        (not_ready.clone(), not_ready, ""),
    ];
    for (first, second, expected) in cases {
        let line = format!("Tcp 10.0.0.5:80 -> {expected}");
        assert_table(
            &[web_service()],
            &[new_endpoint_slice("web", tcp_port(8080), states(first, second))],
            &[line.trim_end()],
        );
    }
}

#[test]
fn service_can_publish_endpoints_that_are_not_ready() {
    let spec = json!({"clusterIP": "10.0.0.5", "ports": [{"port": 80}], "publishNotReadyAddresses": true});
    let slice = new_endpoint_slice(
        "web",
        tcp_port(80),
        json!([{"addresses": ["10.1.0.2"], "conditions": {"ready": false}}]),
    );
    assert_table(&[new_service("web", spec)], &[slice], &["Tcp 10.0.0.5:80 -> 10.1.0.2:80"]);
}

#[test]
fn ports_are_matched_by_name_and_protocol() {
    let ports = json!([
        {"name": "dns", "port": 53, "protocol": "UDP"}, {"name": "dns-tcp", "port": 53, "protocol": "TCP"},
        {"name": "sctp", "port": 99, "protocol": "SCTP"}, {"name": "none", "port": 7},
    ]);
    let service = new_service("dns", json!({"clusterIP": "10.0.0.20", "ports": ports}));
    let targets = json!([
        {"name": "dns", "port": 5353, "protocol": "UDP"}, {"name": "dns-tcp", "port": 5354, "protocol": "TCP"},
        {"name": "dns", "port": 1, "protocol": "TCP"}, {"name": "dns-tcp", "protocol": "TCP"},
    ]);
    let slice = new_endpoint_slice("dns", targets, json!([{"addresses": ["10.1.0.2"]}]));
    let expected =
        ["Tcp 10.0.0.20:7 ->", "Tcp 10.0.0.20:53 -> 10.1.0.2:5354", "Udp 10.0.0.20:53 -> 10.1.0.2:5353"];
    assert_table(&[service], &[slice], &expected);
}

fn load_balancer_service(name: &str, port: u16, ingress: Value) -> Service {
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.0.0.5", "ports": [{"port": port}]});
    let mut service = new_service(name, spec);
    service.status = serde_json::from_value(json!({"loadBalancer": {"ingress": ingress}})).unwrap();
    service
}

#[test]
fn all_kinds_of_service_addresses_become_frontends() {
    let ingress =
        json!([{"ip": "192.168.1.7"}, {"ip": "192.168.1.240", "ipMode": "VIP"}, {"hostname": "web"}]);
    let mut service = load_balancer_service("web", 80, ingress);
    let spec = service.spec.as_mut().unwrap();
    spec.ports.as_mut().unwrap()[0].node_port = Some(30080);
    spec.external_ips = Some(vec!["192.168.1.7".into(), "192.168.1.99".into()]);
    spec.load_balancer_source_ranges = Some(vec!["10.9.0.0/16".into(), "bad".into()]);
    let expected = [
        "Tcp 0.0.0.0:30080 ->",
        "Tcp 10.0.0.5:80 ->",
        "Tcp 192.168.1.7:80 ->",
        "Tcp 192.168.1.99:80 ->",
        "Tcp 192.168.1.240:80 ->",
    ];
    assert_table(std::slice::from_ref(&service), &[], &expected);
    let table = build_table_without_pods(std::slice::from_ref(&service), &[]);
    let served_frontends =
        table.iter().filter(|(front, backends)| backends.to_rule(front.protocol).is_some());
    let remaining_addresses: Vec<String> =
        served_frontends.map(|(front, _)| front.address.to_string()).collect();
    assert_eq!(
        remaining_addresses,
        ["192.168.1.7:80", "192.168.1.99:80", "192.168.1.240:80"],
        "the kernel refuses connections to the others"
    );
    let sources = |address: &str| {
        let frontend = Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() };
        table[&frontend].source_ranges.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(sources("192.168.1.240:80"), ["10.9.0.0/16", "0.0.0.0/32"]);
    assert!(sources("10.0.0.5:80").is_empty());
}

#[test]
fn service_of_the_ingress_leaves_the_addresses_of_the_node_to_the_ingress() {
    let ingress = json!([{"ip": "192.168.1.7", "ipMode": "Proxy"}, {"ip": "192.168.1.240", "ipMode": "VIP"}]);
    let mut service = load_balancer_service("ingress", 80, ingress);
    service.metadata.namespace = Some("kube-system".into());
    service.metadata.labels = Some([("app.kubernetes.io/name".into(), "bramble-ingress".into())].into());
    service.spec.as_mut().unwrap().external_ips = Some(vec!["192.168.1.7".into()]);
    assert_table(&[service], &[], &["Tcp 10.0.0.5:80 ->", "Tcp 192.168.1.240:80 ->"]);
}

#[test]
fn load_balancer_on_node_ip_serves_only_free_ports() {
    let ingress_on_node = |ports: Value| json!([{"ip": "192.168.1.7", "ipMode": "Proxy", "ports": ports}]);
    let ingress_on_other_node = json!([{"ip": "192.168.1.8", "ipMode": "Proxy"}]);
    assert_table(
        &[load_balancer_service("web", 80, ingress_on_node(json!(null)))],
        &[],
        &["Tcp 0.0.0.0:80 ->", "Tcp 10.0.0.5:80 ->"],
    );
    assert_table(&[load_balancer_service("web", 80, ingress_on_other_node)], &[], &["Tcp 10.0.0.5:80 ->"]);
    let failed_port = json!([{"port": 80, "protocol": "TCP", "error": "PortUnavailable"}]);
    assert_table(
        &[load_balancer_service("web", 80, ingress_on_node(failed_port))],
        &[],
        &["Tcp 10.0.0.5:80 ->"],
    );
    let other_ports =
        json!([{"port": 80, "protocol": "UDP", "error": "PortUnavailable"}, {"port": 80, "protocol": "TCP"}]);
    assert_table(
        &[load_balancer_service("web", 80, ingress_on_node(other_ports))],
        &[],
        &["Tcp 0.0.0.0:80 ->", "Tcp 10.0.0.5:80 ->"],
    );
}

#[test]
fn host_ports_take_precedence_over_load_balancers() {
    let service = load_balancer_service("a", 80, json!([{"ip": "192.168.1.7", "ipMode": "Proxy"}]));
    let pod = |host_network: bool| -> Pod {
        let container = json!({"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]});
        serde_json::from_value(json!({
            "metadata": {"name": "z"}, "status": {"podIP": "10.1.0.2", "phase": "Running"},
            "spec": {"nodeName": "pi-1", "hostNetwork": host_network, "containers": [container]},
        }))
        .unwrap()
    };
    let owner = |pod: Pod| {
        let (table, conflicts) =
            build_forwarding_table(&test_config(), &[&service], &[] as &[EndpointSlice], &[pod]);
        assert_eq!(conflicts, []);
        let frontend = Frontend { protocol: Protocol::Tcp, address: "0.0.0.0:80".parse().unwrap() };
        table.get(&frontend).map(|backends| backends.owner.kind)
    };
    assert_eq!(owner(pod(false)), Some("Pod"));
    assert_eq!(owner(pod(true)), None, "the pod listens there itself");
}

#[test]
fn external_ip_of_another_machine_cannot_claim_protected_port() {
    let spec = |ip: &str| json!({"clusterIP": "10.0.0.5", "ports": [{"port": 6443}], "externalIPs": [ip]});
    let config = ProxyConfig { protected_ports: vec![6443], ..test_config() };
    for (ip, expected) in [("192.168.1.8", 1), ("192.168.1.7", 2)] {
        let (table, _) = build_forwarding_table::<_, _, Pod>(
            &config,
            &[new_service("api", spec(ip))],
            &[] as &[EndpointSlice],
            &[],
        );
        assert_eq!(table.len(), expected, "{ip}");
    }
}

#[test]
fn services_without_usable_address_have_no_frontend() {
    let ports = json!([{"port": 80}]);
    let services = [
        new_service("headless", json!({"clusterIP": "None", "ports": ports})),
        new_service("fresh", json!({"ports": ports})),
        new_service("elsewhere", json!({"clusterIP": "192.168.1.7", "ports": ports})),
        new_service("name", json!({"type": "ExternalName", "clusterIP": "10.0.0.9", "ports": ports})),
        new_service(
            "port",
            json!({"clusterIP": "10.0.0.9", "ports": [{"port": 0}, {"port": 70000}, {"port": -1}]}),
        ),
        new_service(
            "reserved",
            json!({"clusterIP": "10.0.0.10", "ports": [{"port": 53, "protocol": "UDP"}]}),
        ),
        Service::default(),
    ];
    assert_table(&services, &[], &[]);
}

#[test]
fn traffic_policy_local_selects_endpoints_on_this_node() {
    let spec = json!({
        "clusterIP": "10.0.0.5", "ports": [{"port": 80, "nodePort": 30080}],
        "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Cluster",
    });
    let endpoints = json!([
        {"addresses": ["10.1.0.2"], "nodeName": "pi-1"}, {"addresses": ["10.1.1.2"], "nodeName": "pi-2"},
        {"addresses": ["10.1.2.2"]},
    ]);
    let slice = new_endpoint_slice("web", tcp_port(80), endpoints);
    let cluster_ip_line = "Tcp 10.0.0.5:80 -> 10.1.0.2:80 10.1.1.2:80 10.1.2.2:80";
    assert_table(
        &[new_service("web", spec)],
        std::slice::from_ref(&slice),
        &["Tcp 0.0.0.0:30080 -> 10.1.0.2:80", cluster_ip_line],
    );
    let spec = json!({"clusterIP": "10.0.0.5", "ports": [{"port": 80}], "internalTrafficPolicy": "Local"});
    let expected = ["Tcp 10.0.0.5:80 -> 10.1.0.2:80"];
    assert_table(&[new_service("web", spec)], std::slice::from_ref(&slice), &expected);
    // Every node serves an external address. Pods and the node itself reach all endpoints there.
    let mut service = load_balancer_service("web", 80, json!([{"ip": "192.168.1.240"}]));
    service.spec.as_mut().unwrap().external_traffic_policy = Some("Local".into());
    let frontend = Frontend { protocol: Protocol::Tcp, address: "192.168.1.240:80".parse().unwrap() };
    let backends = &build_table_without_pods(&[service], &[slice])[&frontend];
    assert_eq!((backends.endpoints.len(), backends.cluster_endpoints.as_ref().map(Vec::len)), (1, Some(3)));
}

#[test]
fn clients_in_the_cluster_reach_other_nodes_despite_external_policy_local() {
    let mut service = load_balancer_service("web", 80, json!([{"ip": "192.168.1.7", "ipMode": "Proxy"}]));
    let spec = service.spec.as_mut().unwrap();
    spec.external_traffic_policy = Some("Local".into());
    spec.ports.as_mut().unwrap()[0].node_port = Some(30080);
    let slice =
        new_endpoint_slice("web", tcp_port(80), json!([{"addresses": ["10.1.1.2"], "nodeName": "pi-2"}]));
    for address in ["0.0.0.0:30080", "0.0.0.0:80"] {
        let frontend = Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() };
        let rule_for = |slices: &[EndpointSlice]| {
            build_table_without_pods(std::slice::from_ref(&service), slices)[&frontend].to_rule(Protocol::Tcp)
        };
        let rule = rule_for(std::slice::from_ref(&slice)).unwrap();
        assert!(rule.endpoints.is_empty() && !rule.is_external, "{address}");
        assert_eq!(rule.cluster_endpoints, Some(vec!["10.1.1.2:80".parse().unwrap()]), "{address}");
        assert_eq!(rule_for(&[]), None, "{address} stays closed without any endpoint");
    }
}

#[test]
fn health_check_port_counts_ready_local_endpoints() {
    let spec =
        json!({"clusterIP": "10.0.0.5", "healthCheckNodePort": 30081, "externalTrafficPolicy": "Local"});
    let terminating = json!({"ready": false, "serving": true, "terminating": true});
    let endpoints = json!([
        {"addresses": ["10.1.0.2"], "nodeName": "pi-1"}, {"addresses": ["10.1.1.2"], "nodeName": "pi-2"},
        {"addresses": ["10.1.0.3"], "nodeName": "pi-1", "conditions": terminating},
    ]);
    let slices = [
        new_endpoint_slice("web", tcp_port(80), endpoints.clone()),
        new_endpoint_slice("web", tcp_port(81), endpoints),
    ];
    let table = build_table_without_pods(&[new_service("web", spec)], &slices);
    let health_checks: Vec<_> =
        table.iter().map(|(front, back)| (front.address.to_string(), back.health_check_endpoints)).collect();
    assert_eq!(health_checks, [("0.0.0.0:30081".to_owned(), Some(1))]);
}

#[test]
fn slices_with_the_headless_label_are_ignored() {
    let mut slice = new_endpoint_slice("web", tcp_port(80), json!([{"addresses": ["10.1.0.2"]}]));
    slice.metadata.labels.as_mut().unwrap().insert("service.kubernetes.io/headless".into(), String::new());
    assert_table(&[web_service()], &[slice], &["Tcp 10.0.0.5:80 ->"]);
}

#[test]
fn endpoints_of_all_slices_of_a_service_are_merged() {
    let slices = [
        new_endpoint_slice(
            "web",
            tcp_port(80),
            json!([{"addresses": ["10.1.0.3"]}, {"addresses": ["10.1.0.2"]}]),
        ),
        new_endpoint_slice(
            "web",
            tcp_port(80),
            json!([{"addresses": ["10.1.0.3"]}, {"addresses": ["nonsense"]}, {"addresses": []}]),
        ),
        new_endpoint_slice("other", tcp_port(80), json!([{"addresses": ["10.1.0.9"]}])),
    ];
    assert_table(&[web_service()], &slices, &["Tcp 10.0.0.5:80 -> 10.1.0.2:80 10.1.0.3:80"]);
}

#[test]
fn first_service_by_name_gets_a_contested_address() {
    let claim = |name: &str| new_service(name, json!({"clusterIP": "10.0.0.5", "ports": [{"port": 80}]}));
    let services = [claim("b"), claim("a")];
    let (table, conflicts) =
        build_forwarding_table::<_, _, Pod>(&test_config(), &services, &[] as &[EndpointSlice], &[]);
    assert_eq!(table.values().map(|backends| backends.owner.name.as_str()).collect::<Vec<_>>(), ["a"]);
    let names: Vec<_> =
        conflicts.iter().map(|c| (c.rejected_owner.name.as_str(), c.current_owner.name.as_str())).collect();
    assert_eq!(names, [("b", "a")]);
}

#[test]
fn session_affinity_timeout_is_parsed() {
    let affinity = |affinity_fields: Value| {
        let mut spec = json!({"clusterIP": "10.0.0.5", "ports": [{"port": 80}]});
        spec.as_object_mut().unwrap().extend(affinity_fields.as_object().unwrap().clone());
        build_table_without_pods(&[new_service("web", spec)], &[])
            .into_values()
            .next()
            .unwrap()
            .session_affinity_timeout
    };
    assert_eq!(affinity(json!({})), None);
    assert_eq!(affinity(json!({"sessionAffinity": "ClientIP"})), Some(Duration::from_secs(10_800)));
    let config =
        json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 5}}});
    assert_eq!(affinity(config), Some(Duration::from_secs(5)));
}

#[test]
fn endpoints_that_cause_forwarding_loops_are_removed() {
    let looping_service = new_service(
        "web",
        json!({"clusterIP": "10.0.0.5", "type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}),
    );
    let other_spec =
        json!({"clusterIP": "10.0.0.6", "externalIPs": ["192.168.1.7"], "ports": [{"port": 80}]});
    // The addresses are the service itself, another service, an external IP of this node, and one valid
    // endpoint.
    let addresses = ["10.0.0.5", "10.0.0.9", "192.168.1.7", "192.168.1.8"];
    let endpoints: Vec<Value> = addresses.iter().map(|a| json!({"addresses": [a]})).collect();
    let expected = [
        "Tcp 0.0.0.0:30080 -> 192.168.1.8:80",
        "Tcp 10.0.0.5:80 -> 192.168.1.8:80",
        "Tcp 10.0.0.6:80 ->",
        "Tcp 192.168.1.7:80 ->",
    ];
    assert_table(
        &[looping_service, new_service("other", other_spec)],
        &[new_endpoint_slice("web", tcp_port(80), json!(endpoints))],
        &expected,
    );
    // With a node port, every address of the node leads back to the service.
    let node_port = new_service(
        "web",
        json!({"clusterIP": "10.0.0.5", "type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]}),
    );
    let looping_endpoints = json!([{"addresses": ["192.168.1.7"]}]);
    let expected = ["Tcp 0.0.0.0:30080 ->", "Tcp 10.0.0.5:80 ->"];
    assert_table(&[node_port], &[new_endpoint_slice("web", tcp_port(30080), looping_endpoints)], &expected);
}

#[test]
fn external_ip_is_not_bound_if_its_endpoint_listens_there() {
    let spec = json!({"clusterIP": "10.0.0.5", "externalIPs": ["192.168.1.7"], "ports": [{"port": 80}]});
    let slice = new_endpoint_slice("web", tcp_port(80), json!([{"addresses": ["192.168.1.7"]}]));
    assert_table(&[new_service("web", spec)], &[slice], &["Tcp 10.0.0.5:80 -> 192.168.1.7:80"]);
}

#[test]
fn dual_stack_service_uses_endpoints_of_the_same_ip_version() {
    let service = new_service(
        "web",
        json!({"clusterIP": "10.0.0.5", "clusterIPs": ["10.0.0.5", "fd02::5"], "ports": [{"port": 80, "nodePort": 30080}]}),
    );
    let slice = |address_type: &str, address: &str| {
        let mut slice = new_endpoint_slice("web", tcp_port(8080), json!([{"addresses": [address]}]));
        slice.address_type = address_type.to_owned();
        slice
    };
    assert_table(
        &[service],
        &[slice("IPv4", "10.1.0.2"), slice("IPv6", "fd01::2")],
        &[
            "Tcp 0.0.0.0:30080 -> 10.1.0.2:8080",
            "Tcp 10.0.0.5:80 -> 10.1.0.2:8080",
            "Tcp [::]:30080 -> [fd01::2]:8080",
            "Tcp [fd02::5]:80 -> [fd01::2]:8080",
        ],
    );
}

#[test]
fn annotations_change_rules_for_connections() {
    let rule = |annotation: &str, value: &str| {
        let mut service = web_service();
        service.metadata.annotations = Some([(annotation.to_owned(), value.to_owned())].into());
        let backends = build_table_without_pods(&[service], &[]).into_values().next().unwrap();
        (backends.uses_least_connections, backends.sends_proxy_protocol)
    };
    assert_eq!(rule("bramble.io/load-balancing", "least-connections"), (true, false));
    assert_eq!(rule("kube-router.io/service.scheduler", "lc"), (true, false));
    assert_eq!(rule("bramble.io/proxy-protocol", "v2"), (false, true));
    assert_eq!(rule("haproxy.org/send-proxy-protocol", "proxy-v2"), (false, true));
    assert_eq!(rule("bramble.io/proxy-protocol", "v1"), (false, false));
}

#[test]
fn endpoints_near_the_node_are_preferred() {
    let endpoint =
        |address: &str, node: &str| json!({"addresses": [address], "hints": {"forNodes": [{"name": node}]}});
    let endpoints = json!([endpoint("10.1.0.2", "pi-1"), endpoint("10.1.1.2", "pi-2")]);
    let slice = new_endpoint_slice("web", tcp_port(80), endpoints);
    assert_table(&[web_service()], &[slice], &["Tcp 10.0.0.5:80 -> 10.1.0.2:80"]);
    let endpoints = json!([endpoint("10.1.0.2", "pi-3"), endpoint("10.1.1.2", "pi-2")]);
    let slice = new_endpoint_slice("web", tcp_port(80), endpoints);
    assert_table(&[web_service()], &[slice], &["Tcp 10.0.0.5:80 -> 10.1.0.2:80 10.1.1.2:80"]);
}

/// The backends of a Service at an address, while the node with the pods 10.1.1.0/24 and the address 192.168.1.8 is lost.
fn backends_with_lost_node(service: Service, endpoints: Value, address: &str) -> Option<Arc<Backends>> {
    let networks = ["10.1.1.0/24", "192.168.1.8/32"].map(|network| network.parse().unwrap());
    let config =
        ProxyConfig { unreachable_networks: tokio::sync::watch::channel(networks.into()).1, ..test_config() };
    let slice = new_endpoint_slice("web", tcp_port(80), endpoints);
    let (mut table, _) = build_forwarding_table::<_, _, Pod>(&config, &[service], &[slice], &[]);
    table.remove(&Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() })
}

fn format_ips(endpoints: &[SocketAddr]) -> Vec<String> {
    endpoints.iter().map(|endpoint| endpoint.ip().to_string()).collect()
}

#[test]
fn endpoints_of_unreachable_nodes_are_the_last_resort() {
    let plain = |address: &str| json!({"addresses": [address]});
    let hinted =
        |address: &str, node: &str| json!({"addresses": [address], "hints": {"forNodes": [{"name": node}]}});
    let not_ready = json!({"addresses": ["10.1.2.2"], "conditions": {"ready": false}});
    for (endpoints, expected) in [
        (json!([plain("10.1.1.2"), plain("192.168.1.8"), plain("10.1.2.2")]), vec!["10.1.2.2"]),
        (json!([plain("10.1.1.2"), plain("192.168.1.8"), not_ready]), vec!["10.1.1.2", "192.168.1.8"]),
        (json!([hinted("10.1.1.2", "pi-1"), hinted("10.1.2.2", "pi-3")]), vec!["10.1.2.2"]),
        (
            json!([hinted("10.1.1.2", "pi-1"), hinted("10.1.2.2", "pi-1"), hinted("10.1.3.2", "pi-4")]),
            vec!["10.1.2.2"],
        ),
    ] {
        let backends = backends_with_lost_node(web_service(), endpoints.clone(), "10.0.0.5:80").unwrap();
        assert_eq!(format_ips(&backends.endpoints), expected, "{endpoints}");
    }
}

#[test]
fn unreachable_node_changes_neither_local_policies_nor_served_addresses() {
    let spec = json!({"clusterIP": "10.0.0.5", "ports": [{"port": 80}], "externalIPs": ["192.168.1.8", "192.168.1.9"],
        "internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"});
    let endpoints = json!([{"addresses": ["192.168.1.8"]}, {"addresses": ["10.1.2.2"]}]);
    let backends_at =
        |address| backends_with_lost_node(new_service("web", spec.clone()), endpoints.clone(), address);
    assert!(backends_at("10.0.0.5:80").unwrap().endpoints.is_empty());
    let external_backends = backends_at("192.168.1.9:80").unwrap();
    assert!(external_backends.endpoints.is_empty());
    assert_eq!(format_ips(external_backends.cluster_endpoints.as_ref().unwrap()), ["10.1.2.2"]);
    assert_eq!(backends_at("192.168.1.8:80"), None, "the pod listens at this address itself");
}
