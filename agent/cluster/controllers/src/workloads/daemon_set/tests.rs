use std::time::Duration;

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, DaemonSetStatus},
    core::v1::{Node, Pod},
};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{DAEMON_SET_CONTROLLER, node_placement::target_node};
use crate::cache::kind::TypedKind;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::pod;
use crate::testing::ControllerFixture;
use crate::workloads::shared::{ownership, revision};

fn node_with_labels(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"disk": "ssd", "kubernetes.io/hostname": name}}, "spec": {}})
}

fn daemon_set_with_strategy(strategy: Value) -> Value {
    json!({
        "metadata": {"name": "log", "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": {"app": "log"}},
            "updateStrategy": strategy,
            "revisionHistoryLimit": 1,
            "template": {"metadata": {"labels": {"app": "log"}}, "spec": {"containers": [{"name": "c", "image": "1"}]}},
        },
    })
}

fn rolling_update_strategy(unavailable: i32, surge: i32) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}})
}

fn fixture_with_daemon_set(nodes: &[&str], strategy: Value) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(&[&DAEMON_SET_CONTROLLER]);
    for name in nodes {
        fixture.sim.add::<Node>(node_with_labels(name));
    }
    fixture.sim.add::<DaemonSet>(daemon_set_with_strategy(strategy));
    fixture.reconcile_until_idle();
    fixture
}

fn active_pods(fixture: &ControllerFixture) -> Vec<Pod> {
    fixture.sim.all::<Pod>().into_iter().filter(pod::is_pod_active).collect()
}

fn pod_name(p: &Pod) -> String {
    p.metadata.name.clone().unwrap()
}

fn pod_image(p: &Pod) -> String {
    p.spec.as_ref().unwrap().containers[0].image.clone().unwrap()
}

/// Returns the node and the image of each active pod, sorted by node.
fn nodes_and_images(fixture: &ControllerFixture) -> Vec<(String, String)> {
    let mut pairs: Vec<_> =
        active_pods(fixture).iter().map(|p| (target_node(p).unwrap().to_owned(), pod_image(p))).collect();
    pairs.sort();
    pairs
}

fn string_pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
}

fn daemon_set_status(fixture: &ControllerFixture) -> DaemonSetStatus {
    fixture.sim.get::<DaemonSet>("default", "log").unwrap().status.unwrap()
}

fn set_image(fixture: &mut ControllerFixture, image: &str) {
    fixture.sim.edit::<DaemonSet>("default", "log", |v| {
        v["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
    });
}

fn make_all_pods_ready(fixture: &mut ControllerFixture) {
    for p in active_pods(fixture) {
        fixture.make_pod_ready(&pod_name(&p));
    }
    fixture.reconcile_until_idle();
}

#[test]
fn every_eligible_node_has_one_pod() {
    let mut fixture = fixture_with_daemon_set(&["a", "b"], rolling_update_strategy(1, 0));
    assert_eq!(nodes_and_images(&fixture), string_pairs(&[("a", "1"), ("b", "1")]));
    let p = &active_pods(&fixture)[0];
    let tolerations = p.spec.as_ref().unwrap().tolerations.as_ref().unwrap();
    assert_eq!(tolerations.len(), 6);
    make_all_pods_ready(&mut fixture);
    let status = daemon_set_status(&fixture);
    assert_eq!(
        (status.desired_number_scheduled, status.current_number_scheduled, status.number_ready),
        (2, 2, 2)
    );
    assert_eq!((status.updated_number_scheduled, status.number_available), (Some(2), Some(2)));
    assert_eq!((status.number_unavailable, status.observed_generation), (None, Some(1)));
    fixture.sim.add::<Node>(node_with_labels("c"));
    fixture.reconcile_until_idle();
    assert_eq!(nodes_and_images(&fixture).len(), 3);
    // NoExecute evicts the pod, but NoSchedule lets it stay.
    let taint = |effect: &str| json!([{"key": "k", "value": "v", "effect": effect}]);
    fixture.sim.edit::<Node>("", "a", |n| n["spec"]["taints"] = taint("NoExecute"));
    fixture.sim.edit::<Node>("", "b", |n| n["spec"]["taints"] = taint("NoSchedule"));
    fixture.reconcile_until_idle();
    assert_eq!(nodes_and_images(&fixture), string_pairs(&[("b", "1"), ("c", "1")]));
    let status = daemon_set_status(&fixture);
    assert_eq!((status.desired_number_scheduled, status.number_misscheduled), (1, 1));
    // Nodes are also selected by their labels.
    fixture.sim.edit::<Node>("", "b", |n| n["spec"]["taints"] = json!([]));
    fixture.sim.edit::<Node>("", "c", |n| n["metadata"]["labels"] = json!({"disk": "hdd"}));
    fixture.sim.edit::<DaemonSet>("default", "log", |v| {
        v["spec"]["template"]["spec"]["affinity"] = json!({"nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}]}}});
    });
    fixture.reconcile_until_idle();
    assert!(
        nodes_and_images(&fixture).iter().all(|(node, _)| node == "b"),
        "{:?}",
        nodes_and_images(&fixture)
    );
}

#[test]
fn rolling_update_and_rollback_replace_one_pod_at_a_time() {
    let mut fixture = fixture_with_daemon_set(&["a", "b", "c"], rolling_update_strategy(1, 0));
    make_all_pods_ready(&mut fixture);
    set_image(&mut fixture, "2");
    fixture.reconcile_until_idle();
    for step in 1..=3 {
        let new = nodes_and_images(&fixture).iter().filter(|(_, image)| image == "2").count();
        assert_eq!((new, nodes_and_images(&fixture).len()), (step, 3), "one at a time");
        make_all_pods_ready(&mut fixture);
    }
    assert_eq!(daemon_set_status(&fixture).updated_number_scheduled, Some(3));
    let revisions = fixture.sim.all::<ControllerRevision>();
    assert_eq!(revisions.len(), 2);
    let hashes: Vec<_> = revisions.iter().map(|r| revision::revision_label(&r.metadata).unwrap()).collect();
    assert!(
        active_pods(&fixture)
            .iter()
            .all(|p| hashes.contains(&revision::revision_label(&p.metadata).unwrap()))
    );
    // A rollback restores the old template. Its revision becomes the newest one, and no further revision is
    // created.
    set_image(&mut fixture, "1");
    for _ in 0..3 {
        fixture.reconcile_until_idle();
        make_all_pods_ready(&mut fixture);
    }
    assert_eq!(nodes_and_images(&fixture), string_pairs(&[("a", "1"), ("b", "1"), ("c", "1")]));
    let mut templates_by_revision: Vec<_> = fixture
        .sim
        .all::<ControllerRevision>()
        .iter()
        .map(|r| (r.revision, r.data.clone().unwrap().0))
        .collect();
    templates_by_revision.sort_by_key(|(number, _)| *number);
    assert_eq!(templates_by_revision.iter().map(|(n, _)| *n).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(templates_by_revision[1].1.pointer("/spec/template/$patch"), Some(&json!("replace")));
    assert_eq!(
        templates_by_revision[1].1.pointer("/spec/template/spec/containers/0/image"),
        Some(&json!("1"))
    );
    // Beyond the history limit, the oldest revision is deleted.
    for image in ["3", "4"] {
        set_image(&mut fixture, image);
        for _ in 0..4 {
            fixture.reconcile_until_idle();
            make_all_pods_ready(&mut fixture);
        }
    }
    assert_eq!(fixture.sim.all::<ControllerRevision>().len(), 2);
}

#[test]
fn zero_values_stored_by_earlier_versions_start_no_rollout() {
    let mut fixture = fixture_with_daemon_set(&["a", "b"], rolling_update_strategy(1, 0));
    make_all_pods_ready(&mut fixture);
    let old_pod_names: Vec<String> = active_pods(&fixture).iter().map(pod_name).collect();
    let revisions = fixture.sim.all::<ControllerRevision>().len();
    fixture.sim.edit::<DaemonSet>("default", "log", |v| {
        v["spec"]["template"]["spec"]["hostNetwork"] = json!(false);
        v["spec"]["template"]["spec"]["containers"][0]["tty"] = json!(false);
    });
    fixture.reconcile_until_idle();
    make_all_pods_ready(&mut fixture);
    assert_eq!(active_pods(&fixture).iter().map(pod_name).collect::<Vec<_>>(), old_pod_names);
    assert_eq!(fixture.sim.all::<ControllerRevision>().len(), revisions);
}

#[test]
fn rolling_update_with_surge_creates_new_pod_first() {
    let mut fixture = fixture_with_daemon_set(&["a", "b"], rolling_update_strategy(0, 1));
    make_all_pods_ready(&mut fixture);
    set_image(&mut fixture, "2");
    fixture.reconcile_until_idle();
    assert_eq!(nodes_and_images(&fixture).len(), 3);
    make_all_pods_ready(&mut fixture);
    assert_eq!(nodes_and_images(&fixture).len(), 3, "the second node is updated");
    make_all_pods_ready(&mut fixture);
    assert_eq!(nodes_and_images(&fixture), string_pairs(&[("a", "2"), ("b", "2")]));
}

#[test]
fn update_keeps_its_limits_for_pods_that_were_ready_before_the_controller_saw_them() {
    // The last value is the number of nodes that get a new pod at once. Unavailable pods are replaced without a limit.
    for (surge, ready_seconds, expected_count) in [(1, 10, 1), (0, 10, 1), (1, 9, 3), (0, 9, 3)] {
        let mut fixture =
            fixture_with_daemon_set(&["a", "b", "c"], rolling_update_strategy(1 - surge, surge));
        fixture.sim.edit::<DaemonSet>("default", "log", |set| set["spec"]["minReadySeconds"] = json!(10));
        let ready =
            json!({"type": "Ready", "status": "True", "lastTransitionTime": fixture.wall_time.to_string()});
        for p in active_pods(&fixture) {
            fixture.set_pod_status(&pod_name(&p), json!({"phase": "Running", "conditions": [ready]}));
        }
        fixture.advance_time(Duration::from_secs(ready_seconds));
        fixture.change_leader();
        set_image(&mut fixture, "2");
        fixture.reconcile_until_idle();
        let new_count = active_pods(&fixture).iter().filter(|p| pod_image(p) == "2").count();
        assert_eq!(new_count, expected_count, "maxSurge {surge}, ready for {ready_seconds} s");
    }
}

#[test]
fn on_delete_strategy_updates_only_deleted_pods() {
    let mut fixture = fixture_with_daemon_set(&["a", "b"], json!({"type": "OnDelete"}));
    make_all_pods_ready(&mut fixture);
    set_image(&mut fixture, "2");
    fixture.reconcile_until_idle();
    assert_eq!(nodes_and_images(&fixture), string_pairs(&[("a", "1"), ("b", "1")]));
    let target = TargetObject::from_object(
        &active_pods(&fixture).into_iter().find(|p| target_node(p) == Some("a")).unwrap(),
    );
    fixture.sim.delete(&target, None, DeletionPropagation::Background).unwrap();
    fixture.reconcile_until_idle();
    assert_eq!(nodes_and_images(&fixture), string_pairs(&[("a", "2"), ("b", "1")]));
}

#[test]
fn failed_daemon_pod_is_replaced_with_backoff() {
    let mut fixture = fixture_with_daemon_set(&["a"], rolling_update_strategy(1, 0));
    for wait in [1, 2, 4] {
        let p = active_pods(&fixture).remove(0);
        // The pod is bound to a node, so only its kubelet can end it.
        fixture.sim.edit::<Pod>("default", &pod_name(&p), |p| p["spec"]["nodeName"] = json!("a"));
        fixture.end_pod(&pod_name(&p), "Failed");
        fixture.advance_time(Duration::from_secs(wait) - Duration::from_millis(1));
        assert_eq!(active_pods(&fixture).len(), 0, "{wait}");
        assert!(
            fixture.sim.get::<Pod>("default", &pod_name(&p)).unwrap().metadata.deletion_timestamp.is_none()
        );
        fixture.advance_time(Duration::from_millis(1));
        fixture.sim.remove(&(Pod::KIND, "default".into(), pod_name(&p)));
        fixture.reconcile_until_idle();
        assert_eq!(active_pods(&fixture).len(), 1, "{wait}");
    }
    let failure_events = fixture
        .recorded_events
        .iter()
        .filter(|t| t.starts_with("FailedDaemonPod: Found failed daemon pod default/log-"));
    assert_eq!(failure_events.count(), 3);
}

#[test]
fn rollout_removes_the_pod_of_a_tainted_node_but_skips_a_node_that_is_down() {
    for surge in [0, 1] {
        let mut fixture =
            fixture_with_daemon_set(&["down", "tainted", "up"], rolling_update_strategy(1 - surge, surge));
        make_all_pods_ready(&mut fixture);
        for (node, key) in [("down", api_client::taints::UNREACHABLE_TAINT), ("tainted", "k")] {
            fixture.sim.edit::<Node>("", node, |n| {
                n["spec"]["taints"] = json!([{"key": key, "effect": "NoSchedule"}])
            });
        }
        set_image(&mut fixture, "2");
        fixture.reconcile_until_idle();
        make_all_pods_ready(&mut fixture);
        assert_eq!(nodes_and_images(&fixture), string_pairs(&[("down", "1"), ("up", "2")]), "{surge}");
    }
}

#[test]
fn daemon_pod_tolerates_a_lost_node_without_a_time_limit() {
    let toleration = json!({"key": api_client::taints::UNREACHABLE_TAINT, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
    let template = serde_json::from_value(json!({"containers": [], "tolerations": [toleration]})).unwrap();
    assert!(
        super::node_placement::daemon_tolerations(&template).iter().all(|t| t.toleration_seconds.is_none())
    );
}

#[test]
fn deleted_pod_is_replaced_when_it_has_ended_or_with_surge_at_once() {
    for surge in [0, 1] {
        let mut fixture = fixture_with_daemon_set(&["a"], rolling_update_strategy(1 - surge, surge));
        make_all_pods_ready(&mut fixture);
        let name = pod_name(&active_pods(&fixture)[0]);
        fixture.sim.edit::<Pod>("default", &name, |p| {
            p["spec"]["nodeName"] = json!("a");
            p["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:30Z");
        });
        fixture.reconcile_until_idle();
        assert_eq!(ownership::count_to_i32(active_pods(&fixture).len()), surge);
        assert_eq!(daemon_set_status(&fixture).number_ready, 1);
        fixture.end_pod(&name, "Succeeded");
        fixture.reconcile_until_idle();
        assert_eq!((active_pods(&fixture).len(), daemon_set_status(&fixture).number_ready), (1, 0));
    }
}

#[test]
fn revision_in_use_counts_towards_the_history_limit() {
    let mut fixture = fixture_with_daemon_set(&["a"], json!({"type": "OnDelete"}));
    for image in ["2", "3"] {
        set_image(&mut fixture, image);
        fixture.reconcile_until_idle();
    }
    let mut numbers: Vec<i64> = fixture.sim.all::<ControllerRevision>().iter().map(|r| r.revision).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 3]);
}

#[derive(Clone, Debug)]
enum DaemonSetTestEvent {
    Reconcile(usize),
    DeliverChanges(usize),
    Ready(usize),
    Fail(usize),
    Delete(usize),
    SetImage(u8),
    AddNode(u8),
    RemoveNode(u8),
    SetTaint(u8, bool),
    NewLeader,
    TimePasses,
}

fn test_event_sequences() -> impl Strategy<Value = Vec<DaemonSetTestEvent>> {
    let step = prop_oneof![
        6 => prop_oneof![Just(usize::MAX), 1..4_usize].prop_map(DaemonSetTestEvent::Reconcile),
        5 => (0..6_usize).prop_map(DaemonSetTestEvent::DeliverChanges),
        3 => (0..8_usize).prop_map(DaemonSetTestEvent::Ready),
        1 => (0..8_usize).prop_map(DaemonSetTestEvent::Fail),
        1 => (0..8_usize).prop_map(DaemonSetTestEvent::Delete),
        1 => (0..3_u8).prop_map(DaemonSetTestEvent::SetImage),
        1 => (0..4_u8).prop_map(DaemonSetTestEvent::AddNode),
        1 => (0..4_u8).prop_map(DaemonSetTestEvent::RemoveNode),
        1 => (0..4_u8, any::<bool>()).prop_map(|(n, is_tainted)| DaemonSetTestEvent::SetTaint(n, is_tainted)),
        1 => Just(DaemonSetTestEvent::NewLeader),
        1 => Just(DaemonSetTestEvent::TimePasses),
    ];
    proptest::collection::vec(step, 1..60)
}

fn apply_test_event(fixture: &mut ControllerFixture, step: &DaemonSetTestEvent) {
    let node_exists =
        |fixture: &ControllerFixture, n: u8| fixture.sim.get::<Node>("", &format!("n{n}")).is_some();
    let nth_pod = |fixture: &ControllerFixture, i: usize| {
        let pods = active_pods(fixture);
        (!pods.is_empty()).then(|| pods[i % pods.len()].clone())
    };
    match step {
        DaemonSetTestEvent::Reconcile(writes) => {
            fixture.reconcile_next(*writes);
        }
        DaemonSetTestEvent::DeliverChanges(count) => fixture.deliver_changes(*count),
        DaemonSetTestEvent::Ready(i) => {
            nth_pod(fixture, *i).iter().for_each(|p| fixture.make_pod_ready(&pod_name(p)))
        }
        DaemonSetTestEvent::Fail(i) => {
            nth_pod(fixture, *i).iter().for_each(|p| fixture.end_pod(&pod_name(p), "Failed"))
        }
        DaemonSetTestEvent::Delete(i) => nth_pod(fixture, *i).iter().for_each(|p| {
            let _ = fixture.sim.delete(&TargetObject::from_object(p), None, DeletionPropagation::Background);
        }),
        DaemonSetTestEvent::SetImage(n) => set_image(fixture, &n.to_string()),
        DaemonSetTestEvent::AddNode(n) if !node_exists(fixture, *n) => {
            fixture.sim.add::<Node>(node_with_labels(&format!("n{n}")));
        }
        DaemonSetTestEvent::RemoveNode(n) => {
            fixture.sim.remove(&(Node::KIND, String::new(), format!("n{n}")))
        }
        DaemonSetTestEvent::SetTaint(n, is_tainted) if node_exists(fixture, *n) => {
            fixture.sim.edit::<Node>("", &format!("n{n}"), |v| {
                v["spec"]["taints"] =
                    if *is_tainted { json!([{"key": "k", "effect": "NoExecute"}]) } else { json!([]) };
            })
        }
        DaemonSetTestEvent::AddNode(_) | DaemonSetTestEvent::SetTaint(..) => {}
        DaemonSetTestEvent::NewLeader => fixture.change_leader(),
        DaemonSetTestEvent::TimePasses => fixture.now += Duration::from_secs(60),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// No matter how late changes arrive, no node ever has two pods of the same template. In the end exactly
    /// one pod with the current template runs on each eligible node.
    #[test]
    fn every_eligible_node_has_one_pod_in_the_end(steps in test_event_sequences(), surge in any::<bool>()) {
        let strategy = if surge { rolling_update_strategy(0, 1) } else { rolling_update_strategy(1, 0) };
        let mut fixture = fixture_with_daemon_set(&["n0", "n1"], strategy);
        for step in &steps {
            apply_test_event(&mut fixture, step);
            let pods = active_pods(&fixture);
            for p in &pods {
                let is_duplicate = |o: &Pod| target_node(o) == target_node(p) && pod_image(o) == pod_image(p);
                prop_assert!(pods.iter().filter(|o| is_duplicate(o)).count() <= 1, "{:?}", nodes_and_images(&fixture));
            }
        }
        for _ in 0..20 {
            fixture.advance_time(Duration::from_secs(1000));
            make_all_pods_ready(&mut fixture);
        }
        let set = fixture.sim.get::<DaemonSet>("default", "log").unwrap();
        let image = set.spec.unwrap().template.spec.unwrap().containers[0].image.clone().unwrap();
        let is_eligible = |n: &Node| n.spec.as_ref().is_none_or(|s| s.taints.as_ref().is_none_or(Vec::is_empty));
        let nodes = fixture.sim.all::<Node>().into_iter().filter(is_eligible);
        let expected_pods: Vec<_> = nodes.map(|n| (n.metadata.name.unwrap(), image.clone())).collect();
        prop_assert_eq!(daemon_set_status(&fixture).number_available.unwrap_or(0), ownership::count_to_i32(expected_pods.len()));
        prop_assert_eq!(nodes_and_images(&fixture), expected_pods);
        prop_assert!(fixture.sim.all::<ControllerRevision>().len() <= 2);
    }
}
