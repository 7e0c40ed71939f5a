use api_client::node::EXCLUDE_NODE_LABEL;
use serde_json::json;
use tokio::time::Instant;

use super::*;
use crate::framework::controller::ReconcileKey;
use crate::testing::{SimulatedApi, run_reconcile, test_config};
use crate::{ControllerManagerConfig, ReservedPort};

/// Reconciles until nothing changes. Returns the messages of the recorded events.
fn settle_and_collect_events(sim: &mut SimulatedApi, name: &str) -> Vec<String> {
    let now = Instant::now();
    let key = ReconcileKey::new(&SERVICE_LOAD_BALANCER_CONTROLLER, "default", name);
    let status_page_port = ReservedPort { port: 8080, holder: "the status page" };
    let config = ControllerManagerConfig {
        reserved_ports: vec![ReservedPort { port: 22, holder: "SSH" }, status_page_port],
        ..test_config()
    };
    let mut messages = Vec::new();
    loop {
        let writes = run_reconcile(&sim.cluster_state(now), &key, &config, now, 1).writes;
        if writes.is_empty() {
            return messages;
        }
        messages.extend(writes.iter().filter_map(|write| match write {
            ApiWrite::RecordEvent(event) => Some(event.message.clone()),
            _ => None,
        }));
        sim.execute(writes).1.unwrap();
    }
}

fn settle_and_get_addresses(sim: &mut SimulatedApi, name: &str) -> Vec<String> {
    settle_and_collect_events(sim, name);
    let service: Service = sim.get("default", name).unwrap();
    load_balancer_ingress(&service).iter().filter_map(|i| i.ip.clone()).collect()
}

fn load_balancer_service(name: &str, ports: serde_json::Value) -> serde_json::Value {
    json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"type": "LoadBalancer",
        "clusterIP": "10.0.0.7", "selector": {"app": name}, "ports": ports}})
}

fn service_status(sim: &SimulatedApi, name: &str) -> serde_json::Value {
    let service: Service = sim.get("default", name).unwrap();
    serde_json::to_value(service.status).unwrap()
}

/// For example, UniFi access points report to port 8080, which the status page uses.
#[test]
fn other_ports_are_served_if_one_is_in_use() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    let ports = json!([{"name": "inform", "port": 8080}, {"name": "https", "port": 8443},
        {"name": "stun", "port": 3478, "protocol": "UDP"}]);
    sim.add::<Service>(load_balancer_service("unifi", ports));
    let message = "port 8080 (TCP) is not served: used by the status page";
    assert_eq!(settle_and_collect_events(&mut sim, "unifi"), [message]);
    assert!(settle_and_collect_events(&mut sim, "unifi").is_empty(), "the event is recorded only once");
    let status = service_status(&sim, "unifi");
    assert_eq!(
        status["loadBalancer"]["ingress"],
        json!([{"ip": "192.168.1.1", "ipMode": "Proxy", "ports": [
            {"port": 3478, "protocol": "UDP"},
            {"port": 8080, "protocol": "TCP", "error": "PortUnavailable"},
            {"port": 8443, "protocol": "TCP"}]}])
    );
    assert_eq!(status["conditions"][0]["message"], message);
    sim.edit::<Service>("default", "unifi", |service| service["spec"]["type"] = json!("ClusterIP"));
    assert!(
        settle_and_get_addresses(&mut sim, "unifi").is_empty(),
        "the service is no longer a load balancer"
    );
    assert!(self::service_status(&sim, "unifi")["conditions"].is_null());
}

#[test]
fn service_of_the_ingress_takes_no_ports_of_the_nodes() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    let ports = json!([{"name": "http", "port": 80, "targetPort": 80}, {"name": "https", "port": 443, "targetPort": 8443}]);
    let mut ingress = load_balancer_service("ingress", ports);
    ingress["metadata"]["namespace"] = "kube-system".into();
    ingress["metadata"]["labels"] = json!({"app.kubernetes.io/name": "bramble-ingress"});
    sim.add::<Service>(ingress);
    let reconcile_ingress = |sim: &mut SimulatedApi| {
        let (key, now) =
            (ReconcileKey::new(&SERVICE_LOAD_BALANCER_CONTROLLER, "kube-system", "ingress"), Instant::now());
        let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes;
        sim.execute(writes).1.unwrap();
        let service: Service = sim.get("kube-system", "ingress").unwrap();
        (load_balancer_ingress(&service).len(), ports_error_message(&service).unwrap().to_owned())
    };
    let (address_count, message) = reconcile_ingress(&mut sim);
    assert!(address_count == 1 && message.starts_with("port 443 (TCP) is not served: on the"), "{message}");
    let mut traefik = load_balancer_service("traefik", json!([{"port": 80}]));
    traefik["metadata"]["namespace"] = "traefik".into();
    sim.add::<Service>(traefik);
    let (key, now) =
        (ReconcileKey::new(&SERVICE_LOAD_BALANCER_CONTROLLER, "traefik", "traefik"), Instant::now());
    let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes;
    sim.execute(writes).1.unwrap();
    assert_eq!(load_balancer_ingress(&sim.get("traefik", "traefik").unwrap()).len(), 1);
    let (address_count, message) = reconcile_ingress(&mut sim);
    assert!(address_count == 0 && message.contains("used by service traefik/traefik"), "{message}");
}

#[test]
fn service_port_may_equal_its_own_node_port() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    sim.add::<Service>(load_balancer_service("game", json!([{"port": 30080, "nodePort": 30080}])));
    assert_eq!(settle_and_get_addresses(&mut sim, "game"), ["192.168.1.1"]);
    let ports = json!([{"name": "a", "port": 30081, "nodePort": 30082}, {"name": "b", "port": 81, "nodePort": 30081}]);
    sim.add::<Service>(load_balancer_service("crossed", ports));
    let message = "port 30081 (TCP) is not served: used by service default/crossed";
    assert_eq!(settle_and_collect_events(&mut sim, "crossed"), [message]);
}

#[test]
fn host_port_of_pod_blocks_port_on_its_node() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    add_ready_node(&mut sim, "n2", "192.168.1.2");
    sim.add::<Service>(load_balancer_service("web", json!([{"port": 80}, {"port": 443}])));
    sim.add::<Service>(load_balancer_service("single", json!([{"port": 81}])));
    assert_eq!(settle_and_get_addresses(&mut sim, "web").len(), 2);
    let pod = |name: &str, app: &str, port: i32, host_ip: &str| {
        json!({"metadata": {"name": name, "namespace": "default", "labels": {"app": app}}, "spec": {
            "nodeName": "n2", "containers": [{"name": "c", "ports": [
                {"containerPort": 80, "hostPort": port, "hostIP": host_ip}]}]}})
    };
    sim.add::<Pod>(pod("local", "x", 443, "127.0.0.1"));
    sim.add::<Pod>(pod("own", "web", 443, ""));
    sim.add::<Pod>(pod("proxy", "x", 80, ""));
    let message = "port 80 (TCP) is not served on n2: used by pod default/proxy";
    assert_eq!(settle_and_collect_events(&mut sim, "web"), [message]);
    let ports = &service_status(&sim, "web")["loadBalancer"]["ingress"];
    assert_eq!((&ports[0]["ports"], &ports[1]["ports"][0]["port"]), (&json!(null), &json!(80)));
    assert_eq!(settle_and_get_addresses(&mut sim, "single").len(), 2);
    sim.add::<Pod>(pod("other", "x", 81, "192.168.1.2"));
    assert_eq!(
        settle_and_get_addresses(&mut sim, "single"),
        ["192.168.1.1"],
        "an address without a port is left out"
    );
    // Finished pods free their host ports.
    for name in ["proxy", "other"] {
        sim.edit::<Pod>("default", name, |pod| pod["status"] = json!({"phase": "Succeeded"}));
    }
    assert_eq!(settle_and_get_addresses(&mut sim, "single").len(), 2);
    assert!(settle_and_collect_events(&mut sim, "web").is_empty());
    assert!(service_status(&sim, "web")["conditions"].is_null());
}

#[test]
fn services_of_other_load_balancers_are_left_alone() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    add_ready_node(&mut sim, "n2", "192.168.1.2");
    for (name, path, value, expected) in [
        ("class", "/spec/loadBalancerClass", json!("metallb.io/metallb"), vec![]),
        ("address", "/spec/loadBalancerIP", json!("192.168.1.240"), vec![]),
        ("node", "/spec/loadBalancerIP", json!("192.168.1.2"), vec!["192.168.1.2"]),
        ("vip", "/metadata/annotations", json!({"kube-vip.io/loadbalancerIPs": "192.168.1.240"}), vec![]),
        ("metal", "/metadata/annotations", json!({"metallb.io/loadBalancerIPs": "192.168.1.240"}), vec![]),
    ] {
        let mut service = load_balancer_service(name, json!([{"port": 80}]));
        let (parent, field) = path.rsplit_once('/').unwrap();
        service.pointer_mut(parent).unwrap()[field] = value;
        sim.add::<Service>(service);
        assert_eq!(settle_and_get_addresses(&mut sim, name), expected, "{name}");
        sim.edit::<Service>("default", name, |service| service["spec"]["ports"][0]["port"] = json!(9000));
    }
    sim.add::<Service>(load_balancer_service(
        "sctp",
        json!([{"port": 80}, {"port": 81, "protocol": "SCTP"}]),
    ));
    let message = "port 81 (SCTP) is not served: SCTP is not supported";
    assert_eq!(settle_and_collect_events(&mut sim, "sctp"), [message]);
}

#[test]
fn load_balancer_gets_addresses_of_its_ip_families() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    sim.edit::<Node>("", "n1", |node| {
        let ipv6_address = json!({"type": "InternalIP", "address": "fd99::1"});
        node["status"]["addresses"].as_array_mut().unwrap().push(ipv6_address);
    });
    sim.add::<Service>(load_balancer_service("web", json!([{"port": 80}])));
    assert_eq!(settle_and_get_addresses(&mut sim, "web"), ["192.168.1.1"]);
    sim.edit::<Service>("default", "web", |service| {
        service["spec"]["ipFamilies"] = json!(["IPv4", "IPv6"]);
    });
    assert_eq!(settle_and_get_addresses(&mut sim, "web"), ["192.168.1.1", "fd99::1"]);
}

fn add_ready_node(sim: &mut SimulatedApi, name: &str, ip: &str) {
    sim.add::<Node>(json!({"metadata": {"name": name}, "status": {
        "addresses": [{"type": "InternalIP", "address": ip}],
        "conditions": [{"type": "Ready", "status": "True"}]}}));
}

#[test]
fn load_balancers_get_addresses_of_ready_nodes() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n2", "192.168.1.2");
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    let service = |name: &str, port: i32| {
        json!({"metadata": {"name": name, "namespace": "default"}, "spec": {"type": "LoadBalancer",
            "clusterIP": "10.0.0.7", "ports": [{"port": port}]}})
    };
    for (name, port) in [("a", 80), ("b", 80), ("c", 81)] {
        sim.add::<Service>(service(name, port));
    }
    assert_eq!(settle_and_get_addresses(&mut sim, "a"), ["192.168.1.1", "192.168.1.2"]);
    assert!(settle_and_get_addresses(&mut sim, "b").is_empty(), "the port is taken");
    assert_eq!(settle_and_get_addresses(&mut sim, "c").len(), 2);
    sim.edit::<Node>("", "n2", |node| node["metadata"]["labels"] = json!({EXCLUDE_NODE_LABEL: ""}));
    assert_eq!(settle_and_get_addresses(&mut sim, "a"), ["192.168.1.1"]);
    sim.edit::<Service>("default", "a", |s| s["spec"]["externalTrafficPolicy"] = json!("Local"));
    assert!(settle_and_get_addresses(&mut sim, "a").is_empty(), "no node has an endpoint");
    sim.add::<Service>(service("ssh", 22));
    assert!(settle_and_get_addresses(&mut sim, "ssh").is_empty(), "the nodes use this port themselves");
    // Another load balancer has assigned this address.
    let foreign_status = json!({"loadBalancer": {"ingress": [{"ip": "192.168.1.200"}]}});
    sim.edit::<Service>("default", "c", |service| service["status"] = foreign_status);
    assert_eq!(settle_and_get_addresses(&mut sim, "c"), ["192.168.1.200"]);
    sim.add::<Service>(service("d", 81));
    assert_eq!(
        settle_and_get_addresses(&mut sim, "d").len(),
        1,
        "the other load balancer does not use the port on the nodes"
    );
}

#[test]
fn disabled_load_balancer_removes_only_its_own_addresses() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    for (name, port) in [("own", 80), ("foreign", 81), ("new", 82)] {
        sim.add::<Service>(load_balancer_service(name, json!([{"port": port}])));
    }
    assert_eq!(settle_and_get_addresses(&mut sim, "own"), ["192.168.1.1"]);
    let foreign_status = json!({"loadBalancer": {"ingress": [{"ip": "192.168.1.200", "ipMode": "Proxy"}]}});
    sim.edit::<Service>("default", "foreign", |service| service["status"] = foreign_status);
    let (config, now) = (ControllerManagerConfig { load_balancer: false, ..test_config() }, Instant::now());
    for (name, address_count) in [("own", 0), ("foreign", 1), ("new", 0)] {
        let key = ReconcileKey::new(&SERVICE_LOAD_BALANCER_CONTROLLER, "default", name);
        sim.execute(run_reconcile(&sim.cluster_state(now), &key, &config, now, 1).writes).1.unwrap();
        assert_eq!(load_balancer_ingress(&sim.get("default", name).unwrap()).len(), address_count, "{name}");
    }
}

fn set_floating_addresses(sim: &mut SimulatedApi, annotations: serde_json::Value) {
    if sim.get::<Namespace>("", SETTINGS_NAMESPACE).is_none() {
        sim.add::<Namespace>(json!({"metadata": {"name": SETTINGS_NAMESPACE}}));
    }
    sim.edit::<Namespace>("", SETTINGS_NAMESPACE, |namespace| {
        namespace["metadata"]["annotations"] = annotations
    });
}

fn cluster_with_pool(pool: &str) -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    set_floating_addresses(&mut sim, json!({"bramble.io/address-pool": pool}));
    sim
}

fn add_annotated_service(
    sim: &mut SimulatedApi,
    name: &str,
    port: serde_json::Value,
    annotations: serde_json::Value,
) {
    let mut service = load_balancer_service(name, json!([port]));
    service["metadata"]["annotations"] = annotations;
    sim.add::<Service>(service);
}

#[test]
fn cluster_address_comes_first_unless_only_some_nodes_serve() {
    let mut sim = SimulatedApi::new();
    add_ready_node(&mut sim, "n1", "192.168.1.1");
    set_floating_addresses(&mut sim, json!({"bramble.io/cluster-address": "192.168.1.50"}));
    sim.add::<Service>(load_balancer_service("web", json!([{"port": 81}])));
    for (requested, expected) in [
        ("", &["192.168.1.50", "192.168.1.1"][..]),
        ("192.168.1.1", &["192.168.1.1"]),
        ("192.168.1.50", &["192.168.1.50", "192.168.1.1"]),
    ] {
        sim.edit::<Service>("default", "web", |service| service["spec"]["loadBalancerIP"] = json!(requested));
        assert_eq!(settle_and_get_addresses(&mut sim, "web"), expected);
    }
}

#[test]
fn services_get_pool_addresses_until_none_is_left() {
    let mut sim = cluster_with_pool("192.168.1.240-192.168.1.241");
    add_annotated_service(&mut sim, "a", json!({"port": 22}), json!({}));
    add_annotated_service(
        &mut sim,
        "b",
        json!({"port": 81}),
        json!({"metallb.io/loadBalancerIPs": "fd00::1, 192.168.1.240"}),
    );
    add_annotated_service(&mut sim, "c", json!({"port": 81}), json!({}));
    assert_eq!(
        settle_and_get_addresses(&mut sim, "a"),
        ["192.168.1.241"],
        "b has asked for the first address"
    );
    assert_eq!(settle_and_get_addresses(&mut sim, "b"), ["192.168.1.240"]);
    assert_eq!(service_status(&sim, "b")["loadBalancer"]["ingress"][0]["ipMode"], "VIP");
    assert!(
        settle_and_collect_events(&mut sim, "c").concat().starts_with("all addresses of the pool are in use")
    );
    assert_eq!(settle_and_get_addresses(&mut sim, "c"), ["192.168.1.1"]);
    sim.edit::<Service>("default", "b", |service| service["spec"]["type"] = json!("ClusterIP"));
    assert!(settle_and_get_addresses(&mut sim, "b").is_empty());
    assert_eq!(settle_and_get_addresses(&mut sim, "a"), ["192.168.1.241"]);
    assert_eq!(settle_and_get_addresses(&mut sim, "c"), ["192.168.1.240"]);
    set_floating_addresses(&mut sim, json!({}));
    assert_eq!(settle_and_get_addresses(&mut sim, "c"), ["192.168.1.1"]);
    assert!(service_status(&sim, "c")["conditions"].is_null());
}

/// Pi-hole's chart has a service for each protocol.
#[test]
fn address_is_shared_only_with_the_same_key_and_other_ports() {
    let mut sim = cluster_with_pool("192.168.1.240/30");
    let annotations = |key| json!({"metallb.universe.tf/allow-shared-ip": key, "kube-vip.io/loadbalancerIPs": "192.168.1.242"});
    for (name, protocol, key, is_shared) in [
        ("a", "TCP", "dns", true),
        ("b", "UDP", "other", false),
        ("c", "UDP", "dns", true),
        ("d", "UDP", "dns", false),
    ] {
        add_annotated_service(&mut sim, name, json!({"port": 53, "protocol": protocol}), annotations(key));
        let events = settle_and_collect_events(&mut sim, name).concat();
        assert_eq!(
            events.contains("192.168.1.242 belongs to the service default/"),
            !is_shared,
            "{name}: {events}"
        );
        assert_eq!(
            settle_and_get_addresses(&mut sim, name).concat(),
            if is_shared { "192.168.1.242" } else { "" }
        );
    }
}

#[test]
fn local_services_share_an_address_only_with_the_same_pods() {
    let mut sim = cluster_with_pool("192.168.1.240/30");
    for (name, port, app, expected) in [
        ("a", 81, "dns", "192.168.1.240"),
        ("b", 82, "web", "192.168.1.241"),
        ("c", 83, "dns", "192.168.1.240"),
    ] {
        let mut service = load_balancer_service(name, json!([{"port": port}]));
        service["metadata"]["annotations"] = json!({"metallb.io/allow-shared-ip": "key"});
        service["spec"]["externalTrafficPolicy"] = json!("Local");
        service["spec"]["selector"] = json!({"app": app});
        sim.add::<Service>(service);
        assert_eq!(settle_and_get_addresses(&mut sim, name), [expected]);
    }
}

#[test]
fn addresses_of_another_load_balancer_are_adopted_only_inside_the_pool() {
    let mut sim = cluster_with_pool("192.168.1.240/30");
    for (name, address) in [("inside", "192.168.1.243"), ("outside", "192.168.1.99")] {
        let mut service = load_balancer_service(name, json!([{"port": 81}]));
        service["status"] = json!({"loadBalancer": {"ingress": [{"ip": address, "ipMode": "VIP"}]}});
        sim.add::<Service>(service);
        assert_eq!(settle_and_get_addresses(&mut sim, name), [address]);
        assert_eq!(service_status(&sim, name)["conditions"].is_null(), name == "outside");
    }
    sim.edit::<Service>("default", "inside", |service| {
        service["spec"]["loadBalancerIP"] = json!("192.168.1.98")
    });
    assert!(settle_and_collect_events(&mut sim, "inside").concat().contains("is not in the pool"));
    assert!(settle_and_get_addresses(&mut sim, "inside").is_empty());
}

#[test]
fn load_balancer_without_address_has_a_fault_with_the_reason() {
    for (field, value, pool, expected) in [
        ("sessionAffinity", json!("None"), None, None),
        ("loadBalancerClass", json!("example.com/other"), None, None),
        ("externalTrafficPolicy", json!("Local"), None, None),
        ("ports", json!([{"port": 22}]), None, Some("port 22 (TCP) is not served: used by SSH")),
        ("loadBalancerIP", json!("192.0.2.1"), None, Some("an address that no node has")),
        (
            "loadBalancerIP",
            json!("192.0.2.1"),
            Some("192.168.1.240-192.168.1.250"),
            Some("not in the address pool"),
        ),
        ("ipFamilies", json!(["IPv6"]), None, Some("no node that could serve it")),
    ] {
        let mut sim = SimulatedApi::new();
        add_ready_node(&mut sim, "n1", "192.168.1.1");
        if let Some(pool) = pool {
            let annotations = json!({"bramble.io/address-pool": pool});
            sim.add::<Namespace>(
                json!({"metadata": {"name": SETTINGS_NAMESPACE, "annotations": annotations}}),
            );
        }
        let mut service = load_balancer_service("web", json!([{"port": 80}]));
        service["spec"][field] = value;
        sim.add::<Service>(service);
        settle_and_collect_events(&mut sim, "web");
        let (now, key) =
            (Instant::now(), ReconcileKey::new(&SERVICE_LOAD_BALANCER_CONTROLLER, "default", "web"));
        let fault = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).fault;
        match (fault, expected) {
            (Some(fault), Some(text)) => assert!(fault.explanation.contains(text), "{fault:?}"),
            (fault, expected) => assert!(fault.is_none() && expected.is_none(), "{field}: {fault:?}"),
        }
    }
}
