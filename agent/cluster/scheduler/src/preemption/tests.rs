//! Tests preemption with fixed examples and with random clusters.

use std::{collections::BTreeMap, sync::Arc};

use api_client::watch::ObjectEvent;
use k8s_openapi::api::{core::v1::Pod, policy::v1::PodDisruptionBudget};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{PreemptionCandidate, can_preempt, pod_priority, select_preemption_candidate};
use crate::cache::scheduler_cache::SchedulerCache;
use crate::cache::snapshot::ClusterSnapshot;
use crate::rules::filter::{PodInfo, filter_node};
use crate::simulation::pod_event;
use crate::tests::{build_node, build_pod, cpu_request, merge_json};

fn pod_with_priority(name: &str, priority: i32, milli: u32, extra: &Value) -> Pod {
    let mut value = cpu_request(&format!("{milli}m"));
    value["spec"]["priority"] = priority.into();
    merge_json(&mut value, extra);
    build_pod(name, &value)
}

fn snapshot_of(nodes: &[&str], pods: &[(&str, Pod)]) -> ClusterSnapshot {
    let nodes: Vec<_> = nodes.iter().map(|name| build_node(name, &json!({}))).collect();
    ClusterSnapshot::new(
        nodes.iter(),
        pods.iter().map(|(node, pod)| (*node, Arc::new(pod.clone()))),
        Vec::new(),
    )
}

fn victim_names(plan: &PreemptionCandidate) -> Vec<&str> {
    plan.victims.iter().filter_map(|v| v.metadata.name.as_deref()).collect()
}

fn disruption_budget(app: &str, allowed: i32) -> Arc<PodDisruptionBudget> {
    let value = json!({"metadata": {"name": app, "namespace": "default"},
        "spec": {"selector": {"matchLabels": {"app": app}}},
        "status": {"disruptionsAllowed": allowed, "currentHealthy": 1, "desiredHealthy": 1, "expectedPods": 1}});
    Arc::new(serde_json::from_value(value).unwrap())
}

#[test]
fn as_few_and_unimportant_pods_as_possible_are_preempted() {
    let none = json!({});
    let old = json!({"status": {"startTime": "2026-01-01T00:00:00Z"}});
    let new = json!({"status": {"startTime": "2026-02-01T00:00:00Z"}});
    let snapshot = snapshot_of(
        &["a"],
        &[
            ("a", pod_with_priority("least", 1, 300, &none)),
            ("a", pod_with_priority("more", 5, 900, &none)),
            ("a", pod_with_priority("old", 2, 400, &old)),
            ("a", pod_with_priority("new", 2, 400, &new)),
        ],
    );
    let victims_for = |milli| {
        select_preemption_candidate(&pod_with_priority("p", 10, milli, &none), &snapshot, &[])
            .map(|p| victim_names(&p).join(","))
            .map_err(|error| error.to_string())
    };
    assert_eq!(victims_for(300), Ok("least".into()));
    // Of two equally important pods, the younger one is preempted. The smallest pod is kept, because the new
    // one also fits beside it.
    assert_eq!(victims_for(400), Ok("new".into()));
    assert_eq!(victims_for(2000), Ok("more,old,new,least".into()));
    let message = "preemption: 0/1 nodes are available: 1 No preemption victims found for incoming pod.";
    assert_eq!(victims_for(2001), Err(message.into()));
    let result = select_preemption_candidate(&pod_with_priority("p", 1, 300, &none), &snapshot, &[]);
    assert_eq!(result.unwrap_err().to_string(), message);
}

#[test]
fn no_pod_is_preempted_where_it_would_not_help() {
    let nodes = [
        build_node("a", &json!({"spec": {"unschedulable": true}})),
        build_node("b", &json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}})),
        build_node("c", &json!({})),
    ];
    let low = |name: &str| Arc::new(pod_with_priority(name, 0, 2000, &json!({})));
    let snapshot =
        ClusterSnapshot::new(nodes.iter(), [("a", low("x")), ("b", low("y"))].into_iter(), Vec::new());
    let message = select_preemption_candidate(&pod_with_priority("p", 1, 3000, &json!({})), &snapshot, &[])
        .unwrap_err()
        .to_string();
    assert_eq!(
        message,
        "preemption: 0/3 nodes are available: 1 No preemption victims found for incoming pod, \
         2 Preemption is not helpful for scheduling."
    );
    assert!(!can_preempt(&build_pod("p", &json!({"spec": {"preemptionPolicy": "Never"}}))));
    assert!(can_preempt(&build_pod("p", &json!({}))));
}

#[test]
fn mirror_pods_are_not_preempted() {
    let incoming = pod_with_priority("p", 10, 1500, &json!({}));
    let is_preempted = |metadata: Value| {
        let other = pod_with_priority("other", 0, 1000, &json!({"metadata": metadata}));
        select_preemption_candidate(&incoming, &snapshot_of(&["a"], &[("a", other)]), &[]).is_ok()
    };
    assert!(is_preempted(json!({})));
    assert!(!is_preempted(json!({"annotations": {"kubernetes.io/config.mirror": "x"}})));
}

#[test]
fn nodes_are_compared_by_budgets_and_priorities() {
    let none = json!({});
    let app = |app: &str| json!({"metadata": {"labels": {"app": app}}});
    let incoming = pod_with_priority("p", 100, 1500, &none);
    let select_node = |pods: &[(&str, Pod)], budgets: &[Arc<PodDisruptionBudget>]| {
        let plan = select_preemption_candidate(&incoming, &snapshot_of(&["a", "b"], pods), budgets).unwrap();
        (plan.node, plan.pdb_violations)
    };
    let web = ("a", pod_with_priority("web", 1, 2000, &app("web")));
    let dear = ("b", pod_with_priority("dear", 50, 2000, &none));
    assert_eq!(select_node(&[web.clone(), dear.clone()], &[]), ("a".into(), 0));
    assert_eq!(select_node(&[web.clone(), dear.clone()], &[disruption_budget("web", 1)]), ("a".into(), 0));
    assert_eq!(select_node(&[web.clone(), dear.clone()], &[disruption_budget("web", 0)]), ("b".into(), 0));
    // If every node violates a budget, pods are preempted nevertheless.
    let protected_pod = ("b", pod_with_priority("dear", 50, 2000, &app("web")));
    assert_eq!(select_node(&[web.clone(), protected_pod], &[disruption_budget("web", 0)]), ("a".into(), 1));
    // One victim is better than two with the same priority.
    let two = [pod_with_priority("one", 1, 1000, &none), pod_with_priority("two", 1, 1000, &none)]
        .map(|pod| ("b", pod));
    let [one, other] = two;
    assert_eq!(
        select_node(&[one, other, ("a", pod_with_priority("big", 1, 2000, &none))], &[]),
        ("a".into(), 0)
    );
}

#[test]
fn a_node_stays_reserved_for_its_nominated_pod() {
    let mut cluster = SchedulerCache::new("default-scheduler".to_owned());
    let key = |name: &str| ("default".to_owned(), name.to_owned());
    let high = pod_with_priority("high", 10, 1500, &json!({}));
    let mut low = pod_with_priority("low", 0, 2000, &json!({"spec": {"nodeName": "a"}}));
    for pod in [&high, &low] {
        cluster.apply_event(pod_event(ObjectEvent::Apply(pod.clone())));
    }
    cluster.set_nominated_node(&key("high"), Some("a".into()));
    assert!(!cluster.is_waiting_for_victims(&key("high"), &high));
    cluster.set_being_deleted(&low, true);
    assert!(cluster.is_waiting_for_victims(&key("high"), &high));
    cluster.set_being_deleted(&low, false);
    low.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    cluster.apply_event(pod_event(ObjectEvent::Apply(low.clone())));
    assert!(cluster.is_waiting_for_victims(&key("high"), &high));
    // The nominated pod competes with pods of the same or lower priority, but not with more important ones or
    // itself.
    let competing_count = |name: &str, priority| {
        cluster
            .competing_nominated_pods(&key(name), &pod_with_priority(name, priority, 100, &json!({})))
            .len()
    };
    assert_eq!(
        (competing_count("other", 10), competing_count("other", 11), competing_count("high", 10)),
        (1, 0, 0)
    );
    let mut bound_pod = high.clone();
    bound_pod.spec.as_mut().unwrap().node_name = Some("a".into());
    cluster.apply_event(pod_event(ObjectEvent::Apply(bound_pod)));
    assert_eq!(cluster.nominated_node(&key("high")), None);
}

proptest! {
    /// All victims have a lower priority, the pod fits without them, and none of them could stay.
    #[test]
    fn every_victim_is_necessary(
        pods in proptest::collection::vec((0..4_usize, 0..6_i32, 1..1500_u32, any::<bool>()), 0..24),
        incoming_priority in 0..6_i32,
        incoming_milli in 1..2500_u32,
        allowed in 0..3_i32,
    ) {
        let names = ["a", "b", "c", "d"];
        let mut used: BTreeMap<usize, u32> = BTreeMap::new();
        let mut placed_pods = Vec::new();
        for (i, (node, priority, milli, guarded)) in pods.into_iter().enumerate() {
            let sum = used.entry(node).or_default();
            if *sum + milli <= 2000 {
                *sum += milli;
                let labels = if guarded { json!({"metadata": {"labels": {"app": "web"}}}) } else { json!({}) };
                placed_pods.push((names[node], pod_with_priority(&format!("p{i}"), priority, milli, &labels)));
            }
        }
        let snapshot = snapshot_of(&names, &placed_pods);
        let incoming = pod_with_priority("incoming", incoming_priority, incoming_milli, &json!({}));
        let fits = |snapshot: &ClusterSnapshot, index: usize| {
            filter_node(&PodInfo::new(&incoming, snapshot), &snapshot.nodes[index]).is_empty()
        };
        let Ok(plan) = select_preemption_candidate(&incoming, &snapshot, &[disruption_budget("web", allowed)]) else {
            // Then no node fits even without all pods of lower priority, or a node fits without preemption.
            for index in 0..names.len() {
                let mut reduced = snapshot.clone();
                Arc::make_mut(&mut reduced.nodes[index]).retain_pods(|p| pod_priority(p) >= incoming_priority);
                prop_assert!(!fits(&reduced, index) || reduced.nodes[index].pods.len() == snapshot.nodes[index].pods.len());
            }
            return Ok(());
        };
        let index = names.iter().position(|name| *name == plan.node).unwrap();
        prop_assert!(plan.victims.iter().all(|v| pod_priority(v) < incoming_priority));
        let snapshot_without = |victims: &[Arc<Pod>]| {
            let mut reduced = snapshot.clone();
            Arc::make_mut(&mut reduced.nodes[index]).retain_pods(|p| !victims.iter().any(|v| v.metadata.name == p.metadata.name));
            reduced
        };
        prop_assert!(fits(&snapshot_without(&plan.victims), index));
        for victim_index in 0..plan.victims.len() {
            let mut fewer_victims = plan.victims.clone();
            fewer_victims.remove(victim_index);
            prop_assert!(!fits(&snapshot_without(&fewer_victims), index), "{} was preempted unnecessarily", plan.victims[victim_index].metadata.name.as_deref().unwrap());
        }
        prop_assert!(plan.pdb_violations <= plan.victims.len());
    }
}
