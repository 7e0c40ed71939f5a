//! Tests scheduling with fixed examples and with random pods.

use std::{collections::BTreeMap, sync::Arc};

use api_client::watch::ObjectEvent;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use proptest::prelude::*;
use rand::{SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use crate::api_writes::with_unschedulable_status;
use crate::cache::scheduler_cache::{ClusterEvent, SchedulerCache};
use crate::cache::snapshot::{ClusterSnapshot, ServiceSelector};
use crate::scheduling_cycle::{FitError, SchedulingContext, schedule_pod};
use crate::simulation::pod_event;

pub(crate) fn build_node(name: &str, extra: &Value) -> Node {
    let mut value = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
        "spec": {},
        "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "pods": "10"},
            "conditions": [{"type": "Ready", "status": "True"}]},
    });
    merge_json(&mut value, extra);
    serde_json::from_value(value).unwrap()
}

pub(crate) fn build_pod(name: &str, extra: &Value) -> Pod {
    let mut value = json!({
        "metadata": {"name": name, "namespace": "default", "uid": format!("uid-{name}")},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    });
    merge_json(&mut value, extra);
    serde_json::from_value(value).unwrap()
}

pub(crate) fn merge_json(target: &mut Value, extra: &Value) {
    match (target, extra) {
        (Value::Object(target), Value::Object(extra)) => {
            for (key, value) in extra {
                merge_json(target.entry(key.clone()).or_insert(Value::Null), value);
            }
        }
        (target, extra) => *target = extra.clone(),
    }
}

pub(crate) fn cpu_request(amount: &str) -> Value {
    json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": amount}}}]}})
}

fn context_of(snapshot: &ClusterSnapshot) -> SchedulingContext<'_> {
    SchedulingContext { snapshot, snapshot_with_nominated_pods: None, nominated_node: None }
}

pub(crate) fn schedule_on(p: &Pod, nodes: &[Node], placed_pods: &[(&str, Pod)]) -> Result<String, String> {
    let placed_pods = placed_pods.iter().map(|(node, pod)| (*node, Arc::new(pod.clone())));
    let snapshot = ClusterSnapshot::new(nodes.iter(), placed_pods, Vec::new());
    schedule_pod(p, &context_of(&snapshot), &mut StdRng::seed_from_u64(1)).map_err(|FitError(text)| text)
}

#[test]
fn failure_reasons_are_counted_and_worded_as_in_upstream() {
    let labelled_pod = json!({"metadata": {"labels": {"app": "db"}}});
    let anti_affinity = json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}}]}}}});
    let affinity = json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "cache"}}}]}}}});
    let port =
        json!({"spec": {"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}});
    let taint = |effect: &str| json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": effect}]}});
    let not_ready = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    let arch = json!({"spec": {"nodeSelector": {"kubernetes.io/arch": "arm64"}}});
    for (pod_extra, node_extra, expected) in [
        (cpu_request("3"), json!({}), "Insufficient cpu"),
        (json!({}), json!({"spec": {"unschedulable": true}}), "node(s) were unschedulable"),
        (json!({}), taint("NoSchedule"), "node(s) had untolerated taint {k: v}"),
        (json!({}), not_ready, "node(s) had untolerated taint {node.kubernetes.io/not-ready: }"),
        (arch, json!({}), "node(s) didn't match Pod's node affinity/selector"),
        (port.clone(), json!({}), "node(s) didn't have free ports for the requested pod ports"),
        (anti_affinity, json!({}), "node(s) didn't match pod anti-affinity rules"),
        (affinity, json!({}), "node(s) didn't match pod affinity rules"),
        (json!({}), json!({"status": {"allocatable": {"pods": "1"}}}), "Too many pods"),
    ] {
        let mut existing_pod = labelled_pod.clone();
        merge_json(&mut existing_pod, &port);
        let nodes = [build_node("a", &node_extra), build_node("b", &node_extra)];
        let placed_pods = [("a", build_pod("x", &existing_pod)), ("b", build_pod("y", &existing_pod))];
        let expected = format!("0/2 nodes are available: 2 {expected}.");
        assert_eq!(schedule_on(&build_pod("p", &pod_extra), &nodes, &placed_pods), Err(expected));
    }
    assert_eq!(
        schedule_on(&build_pod("p", &json!({})), &[], &[]),
        Err("no nodes available to schedule pods".to_owned())
    );
    let mixed =
        [build_node("a", &taint("NoSchedule")), build_node("b", &json!({})), build_node("c", &json!({}))];
    assert_eq!(
        schedule_on(&build_pod("p", &cpu_request("9")), &mixed, &[]),
        Err("0/3 nodes are available: 1 node(s) had untolerated taint {k: v}, 2 Insufficient cpu.".to_owned())
    );
}

#[test]
fn the_node_with_the_best_score_is_selected() {
    let soft_taint = json!({"spec": {"taints": [{"key": "k", "effect": "PreferNoSchedule"}]}});
    let replica = json!({"metadata": {"ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u", "controller": true}]}});
    let zone = json!({"spec": {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "preference": {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}}]}}}});
    let plain = build_node("a", &json!({}));
    // Another pod of the same ReplicaSet counts more than free resources.
    let nodes = [plain.clone(), build_node("b", &json!({}))];
    assert_eq!(
        schedule_on(
            &build_pod("p", &replica),
            &nodes,
            &[("a", build_pod("x", &replica)), ("b", build_pod("y", &cpu_request("500m")))]
        ),
        Ok("b".into())
    );
    assert_eq!(
        schedule_on(&build_pod("p", &json!({})), &nodes, &[("a", build_pod("x", &cpu_request("1")))]),
        Ok("b".into())
    );
    assert_eq!(
        schedule_on(&build_pod("p", &json!({})), &[build_node("b", &soft_taint), plain.clone()], &[]),
        Ok("a".into())
    );
    let ssd = build_node("b", &json!({"metadata": {"labels": {"disk": "ssd"}}}));
    assert_eq!(schedule_on(&build_pod("p", &zone), &[plain, ssd], &[]), Ok("b".into()));
}

#[test]
fn replicas_spread_evenly() {
    let replica = json!({"metadata": {"ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "u", "controller": true}]}});
    let nodes: Vec<Node> = ["a", "b", "c"].iter().map(|name| build_node(name, &json!({}))).collect();
    let mut snapshot = ClusterSnapshot::new(nodes.iter(), std::iter::empty(), Vec::new());
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for i in 0..9 {
        let p = build_pod(&format!("p{i}"), &replica);
        let node_name = schedule_pod(&p, &context_of(&snapshot), &mut StdRng::seed_from_u64(i)).unwrap();
        snapshot.add_pod(&node_name, Arc::new(p));
        *counts.entry(node_name).or_default() += 1;
    }
    assert_eq!(counts.into_values().collect::<Vec<_>>(), [3, 3, 3]);
}

pub(crate) fn synced_cache(nodes: Vec<Node>) -> SchedulerCache {
    let mut cluster = SchedulerCache::new("default-scheduler".to_owned());
    for event in [
        ClusterEvent::Pod(ObjectEvent::Init),
        ClusterEvent::Pod(ObjectEvent::InitDone),
        ClusterEvent::Service(ObjectEvent::Init),
        ClusterEvent::Service(ObjectEvent::InitDone),
        ClusterEvent::PodDisruptionBudget(ObjectEvent::Init),
        ClusterEvent::PodDisruptionBudget(ObjectEvent::InitDone),
        ClusterEvent::PersistentVolumeClaim(ObjectEvent::InitDone),
        ClusterEvent::PersistentVolume(ObjectEvent::InitDone),
        ClusterEvent::StorageClass(ObjectEvent::InitDone),
        ClusterEvent::CsiDriver(ObjectEvent::InitDone),
        ClusterEvent::CsiNode(ObjectEvent::InitDone),
        ClusterEvent::CsiStorageCapacity(ObjectEvent::InitDone),
        ClusterEvent::Namespace(ObjectEvent::InitDone),
    ] {
        cluster.apply_event(event);
    }
    assert!(!cluster.has_synced(), "nodes were not listed yet");
    cluster.apply_event(ClusterEvent::Node(ObjectEvent::Init));
    nodes.into_iter().for_each(|n| cluster.apply_event(ClusterEvent::Node(ObjectEvent::InitApply(n))));
    cluster.apply_event(ClusterEvent::Node(ObjectEvent::InitDone));
    assert!(cluster.has_synced());
    cluster
}

/// Schedules all waiting pods and assumes that their bindings succeed. Returns the selected nodes.
fn schedule_all(cluster: &mut SchedulerCache, seed: u64) -> Vec<String> {
    let mut snapshot = cluster.snapshot();
    let mut selected_nodes = Vec::new();
    for (key, p) in cluster.take_active_pods() {
        match schedule_pod(&p, &context_of(&snapshot), &mut StdRng::seed_from_u64(seed)) {
            Ok(name) => {
                cluster.assume_pod(key, &p, &name);
                snapshot.add_pod(&name, p);
                selected_nodes.push(name);
            }
            Err(_) => cluster.add_unschedulable(key),
        }
    }
    selected_nodes
}

#[test]
fn unschedulable_pods_are_tried_again_after_a_change_or_a_failed_binding() {
    let mut cluster = synced_cache(vec![build_node("a", &json!({}))]);
    cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod("x", &cpu_request("1500m")))));
    cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod("y", &cpu_request("1500m")))));
    assert_eq!(schedule_all(&mut cluster, 1), ["a"]);
    assert!(!cluster.has_active_pods(), "the other one waits");
    let heartbeat = json!({"status": {"conditions": [{"type": "Ready", "status": "True", "lastHeartbeatTime": "2026-01-01T00:00:00Z"}]}});
    cluster.apply_event(ClusterEvent::Node(ObjectEvent::Apply(build_node("a", &heartbeat))));
    assert!(!cluster.has_active_pods(), "a heartbeat changes nothing");
    cluster.apply_event(ClusterEvent::Node(ObjectEvent::Apply(build_node("b", &json!({})))));
    assert_eq!(schedule_all(&mut cluster, 1), ["b"]);
    let key = ("default".to_owned(), "x".to_owned());
    assert!(cluster.forget_pod(&key, "uid-x"));
    cluster.activate_pod(key);
    assert_eq!(schedule_all(&mut cluster, 1), ["a"]);
    cluster.apply_event(pod_event(ObjectEvent::Delete(build_pod("x", &json!({})))));
    assert!(
        !cluster.forget_pod(&("default".to_owned(), "x".to_owned()), "uid-x"),
        "a deleted pod needs no node"
    );
}

#[test]
fn unschedulable_pod_is_tried_again_when_the_labels_of_a_running_pod_change() {
    let mut cluster = synced_cache(vec![build_node("a", &json!({}))]);
    let affinity = json!({"spec": {"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"role": "primary"}}}]}}}});
    cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod("p", &affinity))));
    for (role, scheduled_count) in [("standby", 0), ("primary", 1)] {
        let running_pod = json!({"metadata": {"labels": {"role": role}}, "spec": {"nodeName": "a"}});
        cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod("x", &running_pod))));
        assert_eq!(schedule_all(&mut cluster, 1).len(), scheduled_count);
    }
}

#[test]
fn pods_avoid_architectures_for_which_their_image_has_no_variant() {
    let arch = |name: &str, arch: &str| {
        build_node(name, &json!({"metadata": {"labels": {"kubernetes.io/arch": arch}}}))
    };
    let mut cluster = synced_cache(vec![arch("a", "amd64"), arch("b", "arm64")]);
    let message = "Back-off pulling image \"i\": ErrImagePull: Failed to pull image \"i\": WrongPlatform: docker.io/library/i:latest: \
                   no image for linux/amd64; it has linux/arm64/v8";
    let pod_with_message = |message: &str| {
        json!({"spec": {"nodeName": "a"}, "status": {"phase": "Pending", "containerStatuses": [{"name": "c", "image": "i",
            "imageID": "", "ready": false, "restartCount": 0,
            "state": {"waiting": {"reason": "ImagePullBackOff", "message": message}}}]}})
    };
    let excluded_nodes = |cluster: &mut SchedulerCache, image: &str| {
        let p = build_pod("p", &json!({"spec": {"containers": [{"name": "c", "image": image}]}}));
        let snapshot = cluster.snapshot();
        cluster.nodes_excluded_by_images(&p, &snapshot).into_keys().collect::<Vec<_>>()
    };
    cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod(
        "x",
        &pod_with_message("docker.io/library/i:latest: not found"),
    ))));
    assert!(excluded_nodes(&mut cluster, "i").is_empty() && !cluster.has_active_pods());
    cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod("x", &pod_with_message(message)))));
    assert_eq!(cluster.take_active_pods().len(), 1, "it may be replaced on b");
    assert_eq!(excluded_nodes(&mut cluster, "i"), ["a"]);
    assert!(excluded_nodes(&mut cluster, "j").is_empty(), "another image");
    cluster.apply_event(ClusterEvent::Node(ObjectEvent::Delete(arch("b", "arm64"))));
    assert!(excluded_nodes(&mut cluster, "i").is_empty(), "if no node is suitable, none is excluded");
}

#[test]
fn only_unbound_pods_of_this_scheduler_are_scheduled() {
    let mut cluster = synced_cache(vec![build_node("a", &json!({}))]);
    for (name, spec) in [
        ("other", json!({"schedulerName": "mine"})),
        ("bound", json!({"nodeName": "a"})),
        ("gated", json!({"schedulingGates": [{"name": "g"}]})),
    ] {
        cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod(name, &json!({"spec": spec})))));
    }
    assert!(!cluster.has_active_pods());
}

#[test]
fn an_unchanged_reason_is_not_written_again() {
    let now = Timestamp::UNIX_EPOCH;
    let waiting_pod = with_unschedulable_status(&build_pod("p", &json!({})), "no room", None, now).unwrap();
    assert!(with_unschedulable_status(&waiting_pod, "no room", None, now).is_none());
    let changed_pod = with_unschedulable_status(&waiting_pod, "no ports", None, now).unwrap();
    let conditions = changed_pod.status.unwrap().conditions.unwrap();
    assert_eq!(conditions.len(), 1);
    assert_eq!(conditions[0].reason.as_deref(), Some("Unschedulable"));
    let mut updated_pod = waiting_pod;
    updated_pod.metadata.generation = Some(2);
    let status = with_unschedulable_status(&updated_pod, "no room", None, now).unwrap().status.unwrap();
    assert_eq!(status.conditions.unwrap()[0].observed_generation, Some(2));
}

#[test]
fn pods_of_a_service_are_spread() {
    let service: Service = serde_json::from_value(json!({"metadata": {"name": "s", "namespace": "default"},
        "spec": {"selector": {"app": "web"}}}))
    .unwrap();
    let selector = ServiceSelector::from_service(service).unwrap();
    let labelled_pod = json!({"metadata": {"labels": {"app": "web"}}});
    let nodes = [build_node("a", &json!({})), build_node("b", &json!({}))];
    let placed_pods = [
        ("a", Arc::new(build_pod("x", &labelled_pod))),
        ("b", Arc::new(build_pod("y", &cpu_request("500m")))),
    ];
    let snapshot = ClusterSnapshot::new(nodes.iter(), placed_pods.into_iter(), vec![Arc::new(selector)]);
    assert_eq!(
        schedule_pod(&build_pod("p", &labelled_pod), &context_of(&snapshot), &mut StdRng::seed_from_u64(1)),
        Ok("b".into())
    );
}

/// Makes one of the changes that can affect a snapshot.
fn change_cache(cache: &mut SchedulerCache, action: u8, pod_name: &str, node_name: &str, version: usize) {
    let mut pod = build_pod(pod_name, &cpu_request(&format!("{version}m")));
    let key = api_client::watch::namespaced_name(&pod.metadata);
    let mut node = build_node(node_name, &json!({}));
    node.metadata.labels = Some([("version".to_owned(), version.to_string())].into());
    match action {
        0 | 1 => cache.apply_event(pod_event(ObjectEvent::Apply(pod))),
        2 => {
            pod.spec.get_or_insert_default().node_name = Some(node_name.to_owned());
            cache.apply_event(pod_event(ObjectEvent::Apply(pod)));
        }
        3 => cache.apply_event(pod_event(ObjectEvent::Delete(pod))),
        4 | 5 => cache.assume_pod(key, &pod, node_name),
        6 | 7 => drop(cache.forget_pod(&key, pod.metadata.uid.as_deref().unwrap_or_default())),
        8 => cache.apply_event(ClusterEvent::Node(ObjectEvent::Apply(node))),
        9 => cache.apply_event(ClusterEvent::Node(ObjectEvent::Delete(node))),
        _ => {
            for event in [ObjectEvent::Init, ObjectEvent::InitApply(node), ObjectEvent::InitDone] {
                cache.apply_event(ClusterEvent::Node(event));
            }
        }
    }
}

proptest! {
    /// Whatever the order of pods, no node gets more than it can allocate, even before bindings are
    /// confirmed.
    #[test]
    fn nodes_are_never_overcommitted(amounts in proptest::collection::vec(1..1500_u32, 1..40), nodes in 1..5_usize, batch in 1..8_usize, seed in any::<u64>()) {
        let mut cluster = synced_cache((0..nodes).map(|i| build_node(&format!("n{i}"), &json!({}))).collect());
        let mut used: BTreeMap<String, u32> = BTreeMap::new();
        for (b, chunk) in amounts.chunks(batch).enumerate() {
            for (i, amount) in chunk.iter().enumerate() {
                cluster.apply_event(pod_event(ObjectEvent::Apply(build_pod(&format!("p{b}-{i}"), &cpu_request(&format!("{amount}m"))))));
            }
            schedule_all(&mut cluster, seed);
        }
        for state in cluster.snapshot().nodes {
            let sum = state.requested.get("cpu").copied().unwrap_or(0);
            prop_assert!(sum <= 2000, "{}: {sum}", state.name);
            prop_assert!(state.pods.len() <= 10);
            used.insert(state.name.clone(), u32::try_from(sum).unwrap());
        }
        prop_assert_eq!(used.len(), nodes);
    }

    #[test]
    fn snapshot_does_not_depend_on_earlier_ones(steps in proptest::collection::vec((0..11_u8, 0..3_u8, 0..2_u8), 1..12)) {
        let last_snapshot = |steps: &[(u8, u8, u8)], takes_earlier_snapshots: bool| {
            let mut cache = synced_cache(["n0", "n1"].map(|name| build_node(name, &json!({}))).to_vec());
            for (version, (action, pod, node)) in steps.iter().enumerate() {
                if takes_earlier_snapshots {
                    cache.snapshot();
                }
                change_cache(&mut cache, *action, &format!("p{pod}"), &format!("n{node}"), version);
            }
            format!("{:?}", cache.snapshot().nodes)
        };
        for count in 1..=steps.len() {
            prop_assert_eq!(last_snapshot(&steps[..count], true), last_snapshot(&steps[..count], false));
        }
    }

    /// The same seed selects the same node.
    #[test]
    fn the_same_seed_selects_the_same_node(seed in any::<u64>()) {
        let nodes: Vec<Node> = ["a", "b", "c", "d"].iter().map(|name| build_node(name, &json!({}))).collect();
        let snapshot = ClusterSnapshot::new(nodes.iter(), std::iter::empty(), Vec::new());
        let p = build_pod("p", &json!({}));
        let first = schedule_pod(&p, &context_of(&snapshot), &mut StdRng::seed_from_u64(seed));
        prop_assert_eq!(&first, &schedule_pod(&p, &context_of(&snapshot), &mut StdRng::seed_from_u64(seed)));
    }
}
