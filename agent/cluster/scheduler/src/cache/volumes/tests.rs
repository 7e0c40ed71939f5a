//! Tests where a pod with claims can be scheduled, and what is written to its claims.

use std::sync::Arc;

use api_client::watch::ObjectEvent;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::VolumeCache;
use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::rules::pod_volumes::{ExternalClaim, PodVolumes};
use crate::tests::{build_node, build_pod, merge_json};

fn three_nodes() -> Vec<Arc<NodeInfo>> {
    let nodes =
        ["a", "b", "c"].map(|name| build_node(name, &json!({"metadata": {"labels": {"zone": name}}})));
    ClusterSnapshot::new(nodes.iter(), std::iter::empty(), Vec::new()).nodes
}

fn apply_event_of<K: serde::de::DeserializeOwned>(value: Value) -> ObjectEvent<K> {
    ObjectEvent::Apply(serde_json::from_value(value).unwrap())
}

fn claim_json(name: &str, extra: &Value) -> Value {
    let mut value = json!({"metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}")},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    merge_json(&mut value, extra);
    value
}

fn with_storage_class(class: &str) -> Value {
    json!({"spec": {"storageClassName": class}})
}

/// Returns a volume of the storage class `manual` that exists only on one node.
fn local_volume_json(name: &str, size: &str, node: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"],
        "storageClassName": "manual", "local": {"path": "/mnt"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [
            {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}]}}}})
}

fn volume_cache() -> VolumeCache {
    let mut cache = VolumeCache::default();
    let topologies = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["a", "b"]}]}]);
    for (name, provisioner, mode, topologies) in [
        ("local-path", "bramble.io/local-path", "WaitForFirstConsumer", Value::Null),
        ("manual", "kubernetes.io/no-provisioner", "WaitForFirstConsumer", Value::Null),
        ("openebs", "openebs.io/local", "WaitForFirstConsumer", topologies),
        ("nfs", "example.com/nfs", "Immediate", Value::Null),
    ] {
        cache
            .classes
            .apply_event(apply_event_of(json!({"metadata": {"name": name}, "provisioner": provisioner,
            "volumeBindingMode": mode, "allowedTopologies": topologies})));
    }
    cache
}

fn volumes_of_pod_with_claims(
    cache: &VolumeCache,
    claims: &[&str],
    node_using_claim: Option<&str>,
) -> Result<PodVolumes, String> {
    let volumes: Vec<Value> = claims
        .iter()
        .map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}))
        .collect();
    let pod = build_pod("p", &json!({"spec": {"volumes": volumes}}));
    cache.pod_volumes(&pod, &|_| node_using_claim.map(str::to_owned)).map_err(|error| error.to_string())
}

/// Returns the nodes on which a pod with these claims can run.
fn allowed_nodes(
    cache: &VolumeCache,
    claims: &[&str],
    node_using_claim: Option<&str>,
) -> Result<Vec<String>, String> {
    let (volumes, nodes) = (volumes_of_pod_with_claims(cache, claims, node_using_claim)?, three_nodes());
    let excluded_nodes = volumes.excluded_nodes(&nodes, false);
    Ok(nodes
        .into_iter()
        .map(|node| node.name.clone())
        .filter(|name| !excluded_nodes.contains_key(name))
        .collect())
}

#[test]
fn a_pod_is_scheduled_where_its_volumes_are() {
    let mut cache = volume_cache();
    cache.apply_volume_event(apply_event_of(local_volume_json("v", "1Gi", "b")));
    let mut nodes_for_claim = |extra: &Value, node_using_claim: Option<&str>| {
        cache.apply_claim_event(apply_event_of(claim_json("c", extra)));
        allowed_nodes(&cache, &["c"], node_using_claim)
    };
    let class = with_storage_class("local-path");
    assert_eq!(
        nodes_for_claim(&class, None).unwrap(),
        ["a", "b", "c"],
        "the volume will be created on the pod's node"
    );
    assert_eq!(nodes_for_claim(&class, Some("b")).unwrap(), ["b"], "both pods use the same volume");
    let exclusive_claim =
        json!({"spec": {"storageClassName": "local-path", "accessModes": ["ReadWriteOncePod"]}});
    assert!(
        nodes_for_claim(&exclusive_claim, None).is_ok()
            && nodes_for_claim(&exclusive_claim, Some("b")).unwrap_err().contains("in-use")
    );
    let mut claim_with_node = class;
    merge_json(
        &mut claim_with_node,
        &json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "a"}}}),
    );
    assert_eq!(
        nodes_for_claim(&claim_with_node, None).unwrap(),
        ["a"],
        "another pod has already selected the node"
    );
    assert_eq!(nodes_for_claim(&json!({"spec": {"volumeName": "v"}}), None).unwrap(), ["b"]);
    for class in ["nfs", "unknown", ""] {
        assert!(
            nodes_for_claim(&with_storage_class(class), None).unwrap_err().contains("unbound immediate"),
            "{class}"
        );
    }
    assert!(allowed_nodes(&cache, &["other"], None).unwrap_err().contains("\"other\" not found"));
}

#[test]
fn an_ephemeral_volume_does_not_use_a_claim_of_another_owner() {
    let mut cache = volume_cache();
    let mut pod = build_pod(
        "p",
        &json!({"metadata": {"uid": "u"}, "spec": {"volumes": [{"name": "data", "ephemeral": {}}]}}),
    );
    resources::trim_pod_for_cache(&mut pod);
    let mut check_claim = |extra: &Value| {
        let mut value = claim_json("p-data", &with_storage_class("local-path"));
        merge_json(&mut value, extra);
        cache.apply_claim_event(apply_event_of(value));
        cache.pod_volumes(&pod, &|_| None).map(drop).map_err(|error| error.to_string())
    };
    assert!(check_claim(&json!({})).unwrap_err().ends_with("(pod is not owner)"));
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true});
    check_claim(&json!({"metadata": {"ownerReferences": [owner]}})).unwrap();
}

#[test]
fn the_node_must_have_volumes_for_all_claims() {
    let mut cache = volume_cache();
    for (name, size, node) in [("a1", "1Gi", "a"), ("b1", "1Gi", "b"), ("b5", "5Gi", "b"), ("c5", "5Gi", "c")]
    {
        cache.apply_volume_event(apply_event_of(local_volume_json(name, size, node)));
    }
    cache.apply_claim_event(apply_event_of(claim_json("small", &with_storage_class("manual"))));
    let mut large = with_storage_class("manual");
    merge_json(&mut large, &json!({"spec": {"resources": {"requests": {"storage": "4Gi"}}}}));
    cache.apply_claim_event(apply_event_of(claim_json("large", &large)));
    assert_eq!(allowed_nodes(&cache, &["small"], None).unwrap(), ["a", "b", "c"]);
    assert_eq!(
        allowed_nodes(&cache, &["large", "small"], None).unwrap(),
        ["b"],
        "only b has volumes for both"
    );
    let plan = volumes_of_pod_with_claims(&cache, &["large", "small"], None)
        .unwrap()
        .plan_for_node(&three_nodes()[1])
        .unwrap();
    let pairs: Vec<_> = plan
        .bindings
        .iter()
        .map(|(claim, volume)| {
            (claim.metadata.name.as_deref().unwrap(), volume.metadata.name.as_deref().unwrap())
        })
        .collect();
    assert_eq!(pairs, [("small", "b1"), ("large", "b5")]);
    // When a volume names the claim, the pod must go to that volume, even if the claim does not name it yet.
    let mut reserved_volume = local_volume_json("a1", "1Gi", "a");
    reserved_volume["spec"]["claimRef"] =
        json!({"namespace": "default", "name": "small", "uid": "uid-small"});
    cache.apply_volume_event(apply_event_of(reserved_volume));
    assert_eq!(allowed_nodes(&cache, &["small"], None).unwrap(), ["a"]);
}

#[test]
fn volumes_that_are_being_reserved_are_not_offered_to_other_claims() {
    let mut cache = volume_cache();
    let volume_in_phase = |phase: &str| {
        let mut volume = local_volume_json("a1", "1Gi", "a");
        volume["status"] = json!({"phase": phase});
        apply_event_of(volume)
    };
    for name in ["first", "second"] {
        cache.apply_claim_event(apply_event_of(claim_json(name, &with_storage_class("manual"))));
    }
    let fits = |cache: &VolumeCache, claim: &str| !allowed_nodes(cache, &[claim], None).unwrap().is_empty();
    cache.apply_volume_event(volume_in_phase("Pending"));
    assert!(!fits(&cache, "first"));
    cache.apply_volume_event(volume_in_phase("Available"));
    let volumes = volumes_of_pod_with_claims(&cache, &["first"], None).unwrap();
    let plan = volumes.plan_for_node(&three_nodes()[0]).unwrap();
    cache.assume_reservations(&plan);
    assert!(fits(&cache, "first") && !fits(&cache, "second"));
    assert!(cache.forget_reservations(&plan));
    assert!(fits(&cache, "second"));
    // A change by another client makes the reservation fail.
    cache.assume_reservations(&plan);
    cache.apply_volume_event(volume_in_phase("Available"));
    assert!(fits(&cache, "second") && !cache.forget_reservations(&plan));
}

#[test]
fn an_external_provisioner_can_reject_the_selected_node() {
    let mut cache = volume_cache();
    let claim_with_annotations = |annotations: Value| {
        let mut value = with_storage_class("openebs");
        merge_json(&mut value, &json!({"metadata": {"annotations": annotations}}));
        claim_json("late", &value)
    };
    cache.apply_claim_event(apply_event_of(claim_json("late", &with_storage_class("openebs"))));
    assert_eq!(allowed_nodes(&cache, &["late"], None).unwrap(), ["a", "b"], "allowedTopologies");
    let external_claims = |cache: &VolumeCache| {
        volumes_of_pod_with_claims(cache, &["late"], None)
            .unwrap()
            .plan_for_node(&three_nodes()[0])
            .unwrap()
            .external_claims
    };
    let expected_claims = |is_selected| {
        [ExternalClaim {
            name: "late".into(),
            provisioner: "openebs.io/local".into(),
            is_node_in_claim: is_selected,
        }]
    };
    assert_eq!(external_claims(&cache), expected_claims(false));
    cache.assume_selected_node("default", &["late".to_owned()], "a");
    assert_eq!(external_claims(&cache), expected_claims(true), "known before the watch reports it");
    cache.apply_claim_event(apply_event_of(claim_with_annotations(
        json!({"volume.kubernetes.io/selected-node": "a"}),
    )));
    assert_eq!(
        (external_claims(&cache), allowed_nodes(&cache, &["late"], None).unwrap()),
        (expected_claims(true).into(), vec!["a".into()])
    );

    cache.apply_claim_event(apply_event_of(claim_with_annotations(json!({}))));
    assert_eq!(allowed_nodes(&cache, &["late"], None).unwrap(), ["b"], "the provisioner rejected a");
    let volumes = volumes_of_pod_with_claims(&cache, &["late"], None).unwrap();
    assert_eq!(
        (volumes.provisioning_failures(), volumes.excluded_nodes(&three_nodes(), true).len()),
        (1, 1),
        "a is allowed again on retry"
    );
    cache.apply_claim_event(apply_event_of(claim_json("late", &json!({"spec": {"volumeName": "v"}}))));
    cache.apply_volume_event(apply_event_of(local_volume_json("v", "1Gi", "c")));
    assert_eq!(
        allowed_nodes(&cache, &["late"], None).unwrap(),
        ["c"],
        "the pod follows the volume that the provisioner created"
    );
}

#[test]
fn a_new_claim_does_not_inherit_the_failures_of_a_deleted_one() {
    let claim = |uid: &str, annotations: Value| -> PersistentVolumeClaim {
        let mut extra = with_storage_class("openebs");
        merge_json(&mut extra, &json!({"metadata": {"uid": uid, "annotations": annotations}}));
        serde_json::from_value(claim_json("late", &extra)).unwrap()
    };
    // The claim is deleted while the watch is disconnected. The next list may already contain the new one.
    for is_new_claim_listed in [false, true] {
        let mut cache = volume_cache();
        let annotations = json!({"volume.kubernetes.io/selected-node": "a"});
        cache.apply_claim_event(ObjectEvent::Apply(claim("old", annotations)));
        cache.apply_claim_event(ObjectEvent::Apply(claim("old", json!({}))));
        assert_eq!(allowed_nodes(&cache, &["late"], None).unwrap(), ["b"], "the provisioner rejected a");
        cache.apply_claim_event(ObjectEvent::Init);
        if is_new_claim_listed {
            cache.apply_claim_event(ObjectEvent::InitApply(claim("new", json!({}))));
        }
        cache.apply_claim_event(ObjectEvent::InitDone);
        cache.apply_claim_event(ObjectEvent::Apply(claim("new", json!({}))));
        assert_eq!(allowed_nodes(&cache, &["late"], None).unwrap(), ["a", "b"], "{is_new_claim_listed}");
    }
}

#[test]
fn claims_go_to_nodes_with_enough_reported_capacity() {
    let mut cache = volume_cache();
    cache.apply_claim_event(apply_event_of(claim_json("late", &with_storage_class("openebs"))));
    cache.drivers.apply_event(apply_event_of(
        json!({"metadata": {"name": "openebs.io/local"}, "spec": {"storageCapacity": true}}),
    ));
    assert_eq!(
        allowed_nodes(&cache, &["late"], None).unwrap(),
        Vec::<String>::new(),
        "no capacity is reported"
    );
    for (node, size) in [("a", "512Mi"), ("b", "2Gi")] {
        cache.capacities.apply_event(apply_event_of(
            json!({"metadata": {"name": node, "namespace": "openebs"}, "capacity": size,
            "storageClassName": "openebs", "nodeTopology": {"matchLabels": {"zone": node}}}),
        ));
    }
    assert_eq!(allowed_nodes(&cache, &["late"], None).unwrap(), ["b"]);
}

#[test]
fn drivers_limit_the_volumes_of_a_node() {
    let mut cache = volume_cache();
    for claim in ["first", "second"] {
        cache.apply_claim_event(apply_event_of(claim_json(claim, &with_storage_class("openebs"))));
    }
    let driver = json!({"name": "openebs.io/local", "nodeID": "n", "allocatable": {"count": 1}});
    for node in ["a", "b"] {
        cache
            .csi_nodes
            .apply_event(apply_event_of(json!({"metadata": {"name": node}, "spec": {"drivers": [driver]}})));
    }
    let pod_with_claim = |claim: &str| {
        build_pod(
            claim,
            &json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}}),
        )
    };
    let (nodes, placed_pod) = (["a", "b", "c"].map(String::from), pod_with_claim("first"));
    let excluded_nodes = |cache: &VolumeCache, claim: &str| -> Vec<String> {
        let placed_pods = [("a", &placed_pod)].into_iter();
        cache.find_driver_conflicts(&pod_with_claim(claim), nodes.iter(), placed_pods).into_keys().collect()
    };
    assert_eq!(excluded_nodes(&cache, "first"), [""; 0], "pods share a volume");
    assert_eq!(excluded_nodes(&cache, "second"), ["a"]);
    let driver =
        json!({"metadata": {"name": "openebs.io/local"}, "spec": {"preventPodSchedulingIfMissing": true}});
    cache.drivers.apply_event(apply_event_of(driver));
    assert_eq!(excluded_nodes(&cache, "second"), ["a", "c"]);
}
