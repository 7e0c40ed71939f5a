use std::sync::Arc;

use serde_json::{Value, json};

use super::*;
use crate::cache::snapshot::ServiceSelector;
use crate::tests::{build_node, build_pod, cpu_request, merge_json};

/// Returns by how many points the node `a` leads the node `b`. `node_a` sets `a` apart, and `pods_on_a` run there.
fn lead_of_node_a(pod: &Value, node_a: &Value, pods_on_a: &[&Value]) -> i64 {
    let nodes = [build_node("a", node_a), build_node("b", &json!({}))];
    let pods = pods_on_a.iter().map(|pod| ("a", Arc::new(build_pod("x", pod))));
    let service =
        ServiceSelector { namespace: "default".into(), labels: [("app".into(), "web".into())].into() };
    let snapshot = ClusterSnapshot::new(nodes.iter(), pods, vec![Arc::new(service)]);
    let nodes: Vec<&NodeInfo> = snapshot.nodes.iter().map(Arc::as_ref).collect();
    let scores = score_nodes(&PodInfo::new(&build_pod("p", pod), &snapshot), &nodes, &snapshot);
    scores[0] - scores[1]
}

/// Returns a pod of the service. Its requests are zero, so that resources do not influence scores.
fn replica(revision: &str, spec: &Value) -> Value {
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": revision, "uid": revision, "controller": true});
    let mut pod = json!({"metadata": {"labels": {"app": "web"}, "ownerReferences": [owner]},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "0", "memory": "0"}}}]}});
    merge_json(&mut pod["spec"], spec);
    pod
}

fn prefer_nodes(weights: &[(&str, i32)]) -> Value {
    let terms = weights.iter().map(|(node, weight)| {
        let expression = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        json!({"weight": weight, "preference": {"matchExpressions": [expression]}})
    });
    json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": Value::from_iter(terms)}}})
}

#[test]
fn only_pods_of_the_same_revision_repel_each_other() {
    let none = json!({});
    let (old, new) = (replica("old", &none), replica("new", &none));
    assert_eq!(lead_of_node_a(&new, &none, &[&old]), 0);
    assert_eq!(lead_of_node_a(&new, &none, &[&new]), -68);
}

#[test]
fn preferred_node_outweighs_siblings_unless_the_weights_are_close() {
    let pod = replica("new", &prefer_nodes(&[("a", 100)]));
    assert_eq!(lead_of_node_a(&pod, &json!({}), &[&pod, &pod]), 200 - 120);
    let pod = replica("new", &prefer_nodes(&[("a", 100), ("b", 90)]));
    assert_eq!(lead_of_node_a(&pod, &json!({}), &[&pod]), 20 - 68);
}

#[test]
fn own_constraints_replace_the_default_spreading() {
    let node = json!({"metadata": {"labels": {"rack": "1"}}});
    for (key, action, lead) in [
        ("kubernetes.io/hostname", "ScheduleAnyway", -200),
        ("kubernetes.io/hostname", "DoNotSchedule", 0),
        ("rack", "ScheduleAnyway", 200),
    ] {
        let constraint = json!({"topologyKey": key, "whenUnsatisfiable": action, "maxSkew": 1,
            "labelSelector": {"matchLabels": {"app": "web"}}});
        let pod = replica("new", &json!({"topologySpreadConstraints": [constraint]}));
        assert_eq!(lead_of_node_a(&pod, &node, &[&pod]), lead, "{key} {action}");
    }
}

#[test]
fn pod_is_attracted_by_a_pod_that_requires_it() {
    let term =
        json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}});
    let affinity =
        json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
    assert_eq!(lead_of_node_a(&replica("new", &json!({})), &json!({}), &[&replica("other", &affinity)]), 200);
}

#[test]
fn free_and_balanced_resources_count() {
    let none = json!({});
    let two_containers = json!({"spec": {"containers": [{"name": "c"}, {"name": "d"}]}});
    assert_eq!(lead_of_node_a(&replica("new", &none), &none, &[&two_containers]), -25);
    let memory_user = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "0", "memory": "512Mi"}}}]}});
    assert_eq!(
        lead_of_node_a(&cpu_request("1"), &none, &[&memory_user]),
        0,
        "the balance makes up for the used memory"
    );
}

#[test]
fn image_counts_with_the_share_of_its_nodes() {
    let node =
        json!({"status": {"images": [{"names": ["docker.io/library/i:latest"], "sizeBytes": 1000 << 20}]}});
    assert_eq!(lead_of_node_a(&json!({}), &node, &[]), 48);
}
