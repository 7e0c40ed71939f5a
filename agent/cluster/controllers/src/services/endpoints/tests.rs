use k8s_openapi::api::{
    core::v1::{Endpoints, Node, Pod, Service},
    discovery::v1::EndpointSlice,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ENDPOINTS_CONTROLLER;
use crate::cache::kind::{Object, TypedKind};
use crate::framework::controller::ReconcileKey;
use crate::framework::write::ApiWrite;
use crate::services::endpoint_slices::ENDPOINT_SLICE_CONTROLLER;
use crate::testing::{SimulatedApi, run_reconcile, test_config};

fn add_pod(sim: &mut SimulatedApi, name: &str, ip: &str, ready: bool, port: i32) {
    sim.add::<Pod>(json!({
        "metadata": {"name": name, "namespace": "default", "labels": {"app": "web"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": port}]}]},
        "status": {"podIP": ip, "phase": "Running",
            "conditions": [{"type": "Ready", "status": if ready { "True" } else { "False" }}]},
    }));
}

fn service_with_spec(spec_fields: &Value) -> Value {
    let mut spec = json!({"selector": {"app": "web"}, "clusterIP": "10.0.0.7",
        "ports": [{"name": "web", "port": 80, "targetPort": "http", "protocol": "TCP"}]});
    spec.as_object_mut().unwrap().extend(spec_fields.as_object().unwrap().clone());
    json!({"metadata": {"name": "web", "namespace": "default"}, "spec": spec})
}

fn reconcile_until_idle(sim: &mut SimulatedApi, namespace: &str, name: &str) {
    let now = Instant::now();
    for _ in 0..10 {
        let seed = sim.revision;
        let cluster = sim.cluster_state(now);
        let mut writes = run_reconcile(
            &cluster,
            &ReconcileKey::new(&ENDPOINTS_CONTROLLER, namespace, name),
            &test_config(),
            now,
            seed,
        )
        .writes;
        writes.extend(
            run_reconcile(
                &cluster,
                &ReconcileKey::new(&ENDPOINT_SLICE_CONTROLLER, namespace, name),
                &test_config(),
                now,
                seed,
            )
            .writes,
        );
        if writes.is_empty() {
            return;
        }
        sim.execute(writes).1.unwrap();
    }
    panic!("the controllers did not become idle");
}

type EndpointAddresses = (Vec<(String, i32)>, Vec<(String, i32)>, Vec<(String, i32, bool)>);

/// Returns the ready addresses and the other addresses of the Endpoints object, and all addresses of the
/// slices, each with its port.
fn endpoint_addresses(sim: &SimulatedApi, name: &str) -> EndpointAddresses {
    let endpoints = sim.get::<Endpoints>("default", name).unwrap();
    let (mut ready_addresses, mut not_ready_addresses) = (Vec::new(), Vec::new());
    for subset in endpoints.subsets.unwrap_or_default() {
        let port = subset.ports.unwrap_or_default().first().map_or(0, |p| p.port);
        ready_addresses.extend(subset.addresses.unwrap_or_default().into_iter().map(|a| (a.ip, port)));
        not_ready_addresses
            .extend(subset.not_ready_addresses.unwrap_or_default().into_iter().map(|a| (a.ip, port)));
    }
    let mut slice_addresses = Vec::new();
    for slice in sim.all::<EndpointSlice>() {
        let port = slice.ports.unwrap_or_default().first().and_then(|p| p.port).unwrap_or(0);
        for e in slice.endpoints.unwrap_or_default() {
            slice_addresses.push((e.addresses[0].clone(), port, e.conditions.unwrap().ready.unwrap()));
        }
    }
    slice_addresses.sort();
    (ready_addresses, not_ready_addresses, slice_addresses)
}

#[test]
fn endpoints_follow_named_ports_readiness_and_termination() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(service_with_spec(&json!({})));
    reconcile_until_idle(&mut sim, "default", "web");
    assert_eq!(sim.all::<EndpointSlice>().len(), 1, "an empty slice shows that there are no endpoints");
    add_pod(&mut sim, "a", "10.1.0.2", true, 8080);
    add_pod(&mut sim, "b", "10.1.0.3", false, 8080);
    add_pod(&mut sim, "c", "10.1.0.4", true, 9090);
    reconcile_until_idle(&mut sim, "default", "web");
    let (ready_addresses, not_ready_addresses, slice_addresses) = endpoint_addresses(&sim, "web");
    assert_eq!(ready_addresses, vec![("10.1.0.2".into(), 8080), ("10.1.0.4".into(), 9090)]);
    assert_eq!(not_ready_addresses, vec![("10.1.0.3".into(), 8080)]);
    assert_eq!(
        slice_addresses,
        vec![
            ("10.1.0.2".into(), 8080, true),
            ("10.1.0.3".into(), 8080, false),
            ("10.1.0.4".into(), 9090, true)
        ]
    );
    sim.edit::<Pod>("default", "a", |v| v["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z"));
    reconcile_until_idle(&mut sim, "default", "web");
    let (ready_addresses, _, slice_addresses) = endpoint_addresses(&sim, "web");
    assert_eq!(ready_addresses, vec![("10.1.0.4".into(), 9090)]);
    assert_eq!(slice_addresses[0], ("10.1.0.2".into(), 8080, false), "terminating, but still there");
}

#[test]
fn not_ready_addresses_are_published_if_requested() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(service_with_spec(&json!({"clusterIP": "None", "publishNotReadyAddresses": true})));
    add_pod(&mut sim, "a", "10.1.0.2", false, 8080);
    reconcile_until_idle(&mut sim, "default", "web");
    assert_eq!(endpoint_addresses(&sim, "web").0, vec![("10.1.0.2".into(), 8080)]);
    assert_eq!(endpoint_addresses(&sim, "web").2, vec![("10.1.0.2".into(), 8080, true)]);
}

#[test]
fn pod_without_the_named_port_is_only_in_a_slice() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(service_with_spec(
        &json!({"clusterIP": "None", "ports": [{"port": 80, "targetPort": "web"}]}),
    ));
    add_pod(&mut sim, "a", "10.1.0.2", true, 8080);
    reconcile_until_idle(&mut sim, "default", "web");
    let (ready_addresses, not_ready_addresses, slice_addresses) = endpoint_addresses(&sim, "web");
    assert_eq!((ready_addresses, not_ready_addresses), (Vec::new(), Vec::new()));
    assert_eq!(slice_addresses, [("10.1.0.2".into(), 0, true)], "the pod has a DNS name");
}

#[test]
fn slices_have_at_most_100_endpoints_and_change_little() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(service_with_spec(&json!({})));
    for i in 0..250 {
        add_pod(&mut sim, &format!("p{i}"), &format!("10.1.{}.{}", i / 100, i % 100 + 2), true, 80);
    }
    reconcile_until_idle(&mut sim, "default", "web");
    let sizes = |sim: &SimulatedApi| {
        let mut sizes: Vec<usize> =
            sim.all::<EndpointSlice>().iter().map(|s| s.endpoints.as_ref().unwrap().len()).collect();
        sizes.sort_unstable();
        sizes
    };
    assert_eq!(sizes(&sim), vec![50, 100, 100]);
    let revision = sim.revision;
    let removed_pod =
        sim.all::<Pod>().into_iter().find(|p| p.metadata.name.as_deref() == Some("p7")).unwrap();
    sim.remove(&(
        <Pod as crate::cache::kind::TypedKind>::KIND,
        "default".into(),
        removed_pod.metadata.name.unwrap(),
    ));
    reconcile_until_idle(&mut sim, "default", "web");
    assert_eq!(sizes(&sim).iter().sum::<usize>(), 249);
    assert!(sim.revision <= revision + 3, "one slice and the endpoints changed, not all");
}

#[test]
fn api_service_has_address_of_every_ready_node() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(json!({"metadata": {"name": "kubernetes", "namespace": "default"},
        "spec": {"clusterIP": "10.0.0.1", "ports": [{"name": "https", "port": 443, "targetPort": 6443}]}}));
    // In a new cluster, the service exists before the first node.
    reconcile_until_idle(&mut sim, "default", "kubernetes");
    for (name, ip, ready) in
        [("a", "192.168.1.100", "True"), ("b", "192.168.1.101", "Unknown"), ("c", "192.168.1.102", "True")]
    {
        sim.add::<Node>(json!({"metadata": {"name": name}, "status": {
            "addresses": [{"type": "InternalIP", "address": ip}], "conditions": [{"type": "Ready", "status": ready}]}}));
    }
    reconcile_until_idle(&mut sim, "default", "kubernetes");
    assert_eq!(
        endpoint_addresses(&sim, "kubernetes").0,
        vec![("192.168.1.100".into(), 6443), ("192.168.1.102".into(), 6443)]
    );
    assert_only_api_slice(&sim, 2);
}

fn assert_only_api_slice(sim: &SimulatedApi, endpoint_count: usize) {
    let slices = json!(sim.all::<EndpointSlice>());
    assert_eq!(slices.as_array().map(Vec::len), Some(1), "{slices}");
    assert_eq!(slices[0]["metadata"]["name"], "kubernetes");
    assert_eq!(slices[0]["ports"][0]["port"], 6443);
    assert_eq!(slices[0]["endpoints"].as_array().map(Vec::len), Some(endpoint_count));
}

#[test]
fn api_slice_of_an_earlier_version_is_replaced() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(json!({"metadata": {"name": "kubernetes", "namespace": "default"},
        "spec": {"clusterIP": "10.0.0.1", "ports": [{"name": "https", "port": 443, "targetPort": 6443}]}}));
    sim.add::<Node>(json!({"metadata": {"name": "a"}, "status": {
        "addresses": [{"type": "InternalIP", "address": "192.168.1.100"}], "conditions": [{"type": "Ready", "status": "True"}]}}));
    let labels = json!({"kubernetes.io/service-name": "kubernetes",
        "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io"});
    sim.add::<EndpointSlice>(
        json!({"metadata": {"name": "kubernetes-x7k2p", "namespace": "default", "labels": labels},
        "addressType": "IPv4", "endpoints": [{"addresses": ["192.168.1.100"]}],
        "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}]}),
    );
    reconcile_until_idle(&mut sim, "default", "kubernetes");
    assert_only_api_slice(&sim, 1);
}

#[test]
fn api_service_without_nodes_has_control_plane_addresses() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(json!({"metadata": {"name": "kubernetes", "namespace": "default"},
        "spec": {"clusterIP": "10.0.0.1", "ports": [{"name": "https", "port": 443, "targetPort": 6443}]}}));
    let now = Instant::now();
    // Loopback addresses must not be endpoints.
    let api_addresses = vec!["127.0.0.1".parse().unwrap(), "192.168.1.9".parse().unwrap()];
    let config = crate::ControllerManagerConfig { api_addresses, ..test_config() };
    let key = ReconcileKey::new(&ENDPOINTS_CONTROLLER, "default", "kubernetes");
    let outcome = run_reconcile(&sim.cluster_state(now), &key, &config, now, 1);
    let ApiWrite::Create { object: Object::Endpoints(created_endpoints), .. } = &outcome.writes[0] else {
        panic!("{:?}", outcome.writes)
    };
    let addresses = created_endpoints.subsets.iter().flatten().flat_map(|s| s.addresses.iter().flatten());
    assert_eq!(addresses.map(|a| a.ip.as_str()).collect::<Vec<_>>(), ["192.168.1.9"]);
}

#[test]
fn user_created_endpoints_are_mirrored_to_slices() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(
        json!({"metadata": {"name": "out", "namespace": "default"}, "spec": {"ports": [{"port": 80}]}}),
    );
    let endpoints = |ip: &str| {
        json!({"metadata": {"name": "out", "namespace": "default", "labels": {"a": "b"}},
            "subsets": [{"addresses": [{"ip": ip}], "ports": [{"port": 8080}]}]})
    };
    sim.add::<Endpoints>(endpoints("192.0.2.1"));
    for ip in ["192.0.2.1", "192.0.2.2"] {
        sim.edit::<Endpoints>("default", "out", |old| old["subsets"] = endpoints(ip)["subsets"].clone());
        reconcile_until_idle(&mut sim, "default", "out");
        let (ready_addresses, _, slice_addresses) = endpoint_addresses(&sim, "out");
        assert_eq!(ready_addresses, [(ip.to_owned(), 8080)]);
        assert_eq!(slice_addresses, [(ip.to_owned(), 8080, true)]);
    }
    let slices = sim.all::<EndpointSlice>();
    assert_eq!(slices.len(), 1);
    assert_eq!(slices[0].metadata.labels.as_ref().unwrap()["a"], "b");
    assert_eq!(slices[0].metadata.owner_references.as_ref().unwrap()[0].kind, "Endpoints");
}

#[test]
fn endpoints_without_service_are_kept() {
    let mut sim = SimulatedApi::new();
    sim.add::<Endpoints>(json!({"metadata": {"name": "own", "namespace": "default"}}));
    let new = Some(sim.get::<Endpoints>("default", "own").unwrap().wrap());
    let keys = crate::framework::controller::keys_to_reconcile(
        crate::CONTROLLERS,
        &sim.cluster_state(Instant::now()),
        &crate::cache::cluster_state::Diff { old: None, new },
    );
    assert!(keys.iter().all(|key| key.controller != &ENDPOINTS_CONTROLLER), "{keys:?}");
}

#[test]
fn dual_stack_service_has_slices_of_both_families() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(service_with_spec(&json!({"ipFamilies": ["IPv6", "IPv4"]})));
    reconcile_until_idle(&mut sim, "default", "web");
    let address_types = |sim: &SimulatedApi| {
        let mut types: Vec<String> =
            sim.all::<EndpointSlice>().into_iter().map(|slice| slice.address_type).collect();
        types.sort();
        types
    };
    assert_eq!(address_types(&sim), ["IPv4", "IPv6"]);
    add_pod(&mut sim, "a", "10.1.0.2", true, 8080);
    add_pod(&mut sim, "b", "10.1.0.3", true, 8080);
    sim.edit::<Pod>("default", "a", |pod| {
        pod["status"]["podIPs"] = json!([{"ip": "10.1.0.2"}, {"ip": "fd01::2"}]);
    });
    reconcile_until_idle(&mut sim, "default", "web");
    assert_eq!(address_types(&sim), ["IPv4", "IPv6"]);
    let (ready_addresses, _, slice_addresses) = endpoint_addresses(&sim, "web");
    assert_eq!(ready_addresses, [("fd01::2".into(), 8080)], "Endpoints have only the main family");
    let addresses: Vec<&str> = slice_addresses.iter().map(|(ip, ..)| ip.as_str()).collect();
    assert_eq!(addresses, ["10.1.0.2", "10.1.0.3", "fd01::2"]);
    sim.edit::<Service>("default", "web", |service| service["spec"]["ipFamilies"] = json!(["IPv4"]));
    reconcile_until_idle(&mut sim, "default", "web");
    assert_eq!(address_types(&sim), ["IPv4"]);
}

#[test]
fn slices_do_not_inherit_the_headless_label_of_a_service_with_a_cluster_ip() {
    let mut sim = SimulatedApi::new();
    let mut service = service_with_spec(&json!({}));
    service["metadata"]["labels"] = json!({"service.kubernetes.io/headless": "", "team": "a"});
    sim.add::<Service>(service);
    add_pod(&mut sim, "a", "10.1.0.2", true, 8080);
    reconcile_until_idle(&mut sim, "default", "web");
    let labels = sim.all::<EndpointSlice>().remove(0).metadata.labels.unwrap();
    assert!(
        labels.contains_key("team") && !labels.contains_key("service.kubernetes.io/headless"),
        "{labels:?}"
    );
}

#[test]
fn unready_pod_does_not_hide_a_ready_pod_with_the_same_address() {
    let mut sim = SimulatedApi::new();
    sim.add::<Service>(service_with_spec(&json!({})));
    add_pod(&mut sim, "a", "192.0.2.1", false, 8080);
    add_pod(&mut sim, "b", "192.0.2.1", true, 8080);
    reconcile_until_idle(&mut sim, "default", "web");
    let (ready_addresses, _, slice_addresses) = endpoint_addresses(&sim, "web");
    assert_eq!(ready_addresses, [("192.0.2.1".to_owned(), 8080)]);
    assert_eq!(slice_addresses, [false, true].map(|is_ready| ("192.0.2.1".to_owned(), 8080, is_ready)));
}
