use k8s_openapi::api::{core::v1::Pod, discovery::v1::EndpointSlice};
use serde_json::{Value, json};

use super::*;
use crate::services::endpoint_slices::ENDPOINT_SLICE_CONTROLLER;
use crate::testing::ControllerFixture;

#[test]
fn endpoints_are_assigned_in_proportion_to_cpus() {
    let assign = |endpoint_zones: &str, shares: &[(&'static str, f64)]| {
        let zones: Vec<&str> = endpoint_zones.split(' ').collect();
        let shares: BTreeMap<&str, f64> = shares.iter().copied().collect();
        assign_zones(&zones, &shares).map(|zones| zones.join(" ")).map_err(|error| error.to_string())
    };
    let halves = [("a", 0.5), ("b", 0.5)];
    assert_eq!(assign("a b", &halves).unwrap(), "a b");
    assert_eq!(assign("a a a a", &halves).unwrap(), "b b a a");
    assert_eq!(assign("a a a b", &halves).unwrap(), "b a a b");
    // An odd endpoint stays in its zone.
    assert_eq!(assign("a a a a b b b", &halves).unwrap(), "a a a a b b b");
    assert_eq!(assign("a a b b b b", &[("a", 0.7), ("b", 0.3)]).unwrap(), "a a a a b b");
    assert_eq!(assign("a", &halves).unwrap_err(), "Insufficient number of endpoints (1 endpoints, 2 zones)");
    let message = assign("a b", &[("a", 0.8), ("b", 0.2)]).unwrap_err();
    assert!(message.starts_with("Unable to allocate minimum required endpoints"), "{message}");
}

/// Three nodes, each with a pod of the service `web`. The first two nodes are in zone `a`.
fn fixture_with_zones(service_fields: &Value) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(&[&ENDPOINT_SLICE_CONTROLLER]);
    for (index, zone) in ["a", "a", "b"].iter().enumerate() {
        fixture
            .sim
            .add::<Node>(json!({"metadata": {"name": format!("n{index}"), "labels": {ZONE_LABEL: zone}},
            "status": {"allocatable": {"cpu": "4"}, "conditions": [{"type": "Ready", "status": "True"}]}}));
        fixture.sim.add::<Pod>(json!({
            "metadata": {"name": format!("p{index}"), "namespace": "default", "labels": {"app": "web"}},
            "spec": {"nodeName": format!("n{index}"), "containers": [{"name": "c"}]},
            "status": {"podIP": format!("10.1.{index}.2"), "phase": "Running",
                "conditions": [{"type": "Ready", "status": "True"}]}}));
    }
    let mut service = json!({"metadata": {"name": "web", "namespace": "default"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    for (part, fields) in service_fields.as_object().unwrap() {
        service[part].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    }
    fixture.sim.add::<Service>(service);
    fixture.reconcile_until_idle();
    fixture
}

/// Returns the zone of each endpoint, and the zones and nodes of its hints.
fn hints(fixture: &ControllerFixture) -> Vec<String> {
    let slices = fixture.sim.all::<EndpointSlice>();
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let describe = |endpoint: &Endpoint| {
        let hints = endpoint.hints.clone().unwrap_or_default();
        let zones = hints.for_zones.into_iter().flatten().map(|zone| zone.name);
        let nodes = hints.for_nodes.into_iter().flatten().map(|node| node.name);
        let names: Vec<String> = endpoint.zone.clone().into_iter().chain(zones).chain(nodes).collect();
        names.join(" ")
    };
    endpoints.map(describe).collect()
}

#[test]
fn traffic_distribution_prefers_the_own_zone_or_node() {
    for (distribution, expected) in [
        (None, ["a", "a", "b"]),
        (Some("PreferClose"), ["a a", "a a", "b b"]),
        (Some("PreferSameZone"), ["a a", "a a", "b b"]),
        (Some("PreferSameNode"), ["a a n0", "a a n1", "b b n2"]),
    ] {
        let fixture = fixture_with_zones(&json!({"spec": {"trafficDistribution": distribution}}));
        assert_eq!(hints(&fixture), expected, "{distribution:?}");
    }
}

#[test]
fn changed_zone_of_a_node_changes_hints() {
    let mut fixture = fixture_with_zones(&json!({"spec": {"trafficDistribution": "PreferClose"}}));
    fixture.sim.edit::<Node>("", "n1", |node| node["metadata"]["labels"][ZONE_LABEL] = json!("b"));
    fixture.reconcile_until_idle();
    assert_eq!(hints(&fixture), ["a a", "b b", "b b"]);
    fixture.sim.edit::<Pod>("default", "p0", |pod| pod["status"]["conditions"] = json!([]));
    fixture.reconcile_until_idle();
    assert_eq!(hints(&fixture), ["a", "b b", "b b"], "only ready endpoints have hints");
}

#[test]
fn topology_mode_explains_why_there_are_no_hints() {
    let annotations = json!({"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Auto"}},
        "spec": {"trafficDistribution": "PreferSameNode"}});
    let mut fixture = fixture_with_zones(&annotations);
    assert_eq!(hints(&fixture), ["a a", "a a", "b b"]);
    assert_eq!(fixture.recorded_events, [""; 0]);
    let not_ready = json!([{"type": "Ready", "status": "False"}]);
    fixture.sim.edit::<Node>("", "n2", |node| node["status"]["conditions"] = not_ready);
    fixture.reconcile_until_idle();
    assert_eq!(hints(&fixture), ["a", "a", "b"]);
    let event = "TopologyAwareHintsDisabled: Nodes only ready in one zone, addressType: IPv4";
    assert!(
        fixture.recorded_events.iter().all(|recorded| recorded == event),
        "{:?}",
        fixture.recorded_events
    );
    assert!(!fixture.recorded_events.is_empty());
}
