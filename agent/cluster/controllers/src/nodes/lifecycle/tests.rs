use std::{ops::RangeInclusive, time::Duration};

use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    batch::v1::Job,
    coordination::v1::Lease,
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::NODE_LIFECYCLE_CONTROLLER;
use crate::cache::cluster_state::ClusterState;
use crate::framework::controller::ReconcileKey;
use crate::framework::write::ApiWrite;
use crate::testing::{SimulatedApi, run_reconcile, test_config, watch_event_to_change};

/// Simulates two nodes with leases. The first one has three pods: one without tolerations, one that tolerates
/// every taint, and one that is being deleted.
struct NodeFixture {
    sim: SimulatedApi,
    cluster: ClusterState,
    delivered_changes: usize,
    start: Instant,
}

fn owned_by(api_version: &str, kind: &str) -> Value {
    json!([{"apiVersion": api_version, "kind": kind, "name": "owner", "uid": "u", "controller": true}])
}

impl NodeFixture {
    /// Lets the second node report and the controller run during this range of seconds.
    fn run_with_healthy_second_node(&mut self, seconds: RangeInclusive<u64>) {
        for second in seconds {
            self.renew_lease("n2", second);
            self.reconcile_until_idle(second);
        }
    }

    fn new() -> Self {
        let mut sim = SimulatedApi::new();
        for name in ["n1", "n2"] {
            sim.add::<Node>(json!({"metadata": {"name": name, "labels": {"host": name}}, "spec": {},
                "status": {"allocatable": {"cpu": "2"}, "conditions": [{"type": "Ready", "status": "True"}]}}));
            sim.add::<Lease>(json!({"metadata": {"name": name, "namespace": "kube-node-lease"}, "spec": {}}));
        }
        let all_taints_toleration = json!([{"operator": "Exists"}]);
        for (name, tolerations) in
            [("plain", json!([])), ("daemon", all_taints_toleration), ("ending", json!([]))]
        {
            sim.add::<Pod>(json!({"metadata": {"name": name, "namespace": "d", "ownerReferences": owned_by("example.com/v1", "Pool")},
                "spec": {"nodeName": "n1", "containers": [], "tolerations": tolerations},
                "status": {"phase": "Running", "podIP": "10.1.0.2", "conditions": [{"type": "Ready", "status": "True"}]}}));
        }
        sim.edit::<Pod>("d", "ending", |v| {
            v["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z")
        });
        let start = Instant::now();
        let cluster = sim.cluster_state(start);
        let delivered_changes = sim.watch_events.len();
        Self { sim, cluster, delivered_changes, start }
    }

    fn instant_after_start(&self, seconds: u64) -> Instant {
        self.start + Duration::from_secs(seconds)
    }

    fn deliver_changes(&mut self, seconds: u64) {
        let now = self.instant_after_start(seconds);
        for (kind, verb, value) in self.sim.watch_events[self.delivered_changes..].iter().cloned() {
            self.cluster.apply(watch_event_to_change(kind, verb, &value), now);
        }
        self.delivered_changes = self.sim.watch_events.len();
    }

    fn renew_lease(&mut self, node: &str, seconds: u64) {
        self.sim.edit::<Lease>("kube-node-lease", node, |v| {
            v["spec"]["renewTime"] = json!("1970-01-01T00:00:00.000000Z")
        });
        self.deliver_changes(seconds);
    }

    /// Reconciles the first node until nothing changes. Returns after what time it has to be reconciled
    /// again.
    fn reconcile_until_idle(&mut self, seconds: u64) -> Option<Duration> {
        for _ in 0..10 {
            let outcome = run_reconcile(
                &self.cluster,
                &ReconcileKey::new(&NODE_LIFECYCLE_CONTROLLER, "", "n1"),
                &test_config(),
                self.instant_after_start(seconds),
                1,
            );
            let is_idle = outcome.writes.iter().all(|w| matches!(w, ApiWrite::RecordEvent(_)));
            let (changes, result) = self.sim.execute(outcome.writes);
            let now = self.instant_after_start(seconds);
            changes.into_iter().for_each(|c| {
                self.cluster.apply(c, now);
            });
            self.deliver_changes(seconds);
            if is_idle {
                result.unwrap();
                return outcome.requeue_after;
            }
        }
        panic!("the controller did not become idle");
    }

    fn ready_status(&self) -> String {
        let node = self.sim.get::<Node>("", "n1").unwrap();
        super::ready_condition(&node).unwrap().status.clone()
    }

    fn node_taints(&self) -> Vec<String> {
        let node = self.sim.get::<Node>("", "n1").unwrap();
        node.spec
            .unwrap()
            .taints
            .unwrap_or_default()
            .into_iter()
            .map(|t| format!("{}:{}", t.key, t.effect))
            .collect()
    }

    fn pod_names(&self) -> Vec<String> {
        self.sim.all::<Pod>().into_iter().map(|p| p.metadata.name.unwrap()).collect()
    }
}

#[test]
fn silent_node_becomes_unknown_loses_its_pods_and_recovers() {
    let mut fixture = NodeFixture::new();
    fixture.renew_lease("n1", 3);
    assert_eq!(
        fixture.reconcile_until_idle(3),
        Some(Duration::from_secs(10)),
        "reconciles again when the grace period ends"
    );
    fixture.renew_lease("n2", 9);
    fixture.reconcile_until_idle(12);
    assert_eq!(fixture.ready_status(), "True");
    fixture.renew_lease("n2", 13);
    assert_eq!(fixture.reconcile_until_idle(13), Some(Duration::from_secs(5)));
    assert_eq!(fixture.ready_status(), "Unknown");
    assert_eq!(
        fixture.node_taints(),
        ["node.kubernetes.io/unreachable:NoSchedule", "node.kubernetes.io/unreachable:NoExecute"]
    );
    let plain_pod = fixture.sim.get::<Pod>("d", "plain").unwrap();
    assert!(!crate::pod::is_pod_ready(&plain_pod));
    assert_eq!(fixture.pod_names(), ["daemon", "ending", "plain"]);
    fixture.renew_lease("n2", 18);
    fixture.reconcile_until_idle(18);
    assert_eq!(fixture.pod_names(), ["daemon"], "deleted by force, as no kubelet can confirm the deletion");
    // The lease is renewed first, and then the kubelet reports that the node is ready.
    fixture.renew_lease("n1", 20);
    fixture.reconcile_until_idle(20);
    assert_eq!(fixture.node_taints().len(), 2);
    fixture.sim.edit::<Node>("", "n1", |v| v["status"]["conditions"][0]["status"] = json!("True"));
    fixture.deliver_changes(21);
    fixture.reconcile_until_idle(21);
    assert_eq!(fixture.node_taints(), Vec::<String>::new());
}

#[test]
fn pods_stay_during_a_planned_stop_until_it_expires() {
    let mut fixture = NodeFixture::new();
    let annotations = json!({super::PLANNED_STOP_ANNOTATION: "true"});
    fixture.sim.edit::<Node>("", "n1", |v| v["metadata"]["annotations"] = annotations.clone());
    fixture.run_with_healthy_second_node(0..=600);
    assert_eq!(fixture.ready_status(), "Unknown");
    assert_eq!(fixture.pod_names(), ["daemon", "ending", "plain"]);
    fixture.run_with_healthy_second_node(601..=611);
    assert!(!super::has_planned_stop(&fixture.sim.get::<Node>("", "n1").unwrap()));
    assert_eq!(fixture.pod_names(), ["daemon"]);
}

#[test]
fn stateful_set_pod_on_silent_node_is_not_deleted_by_force() {
    let mut fixture = NodeFixture::new();
    let owner = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "u", "controller": true}]);
    fixture.sim.add::<Pod>(json!({"metadata": {"name": "db-0", "namespace": "d", "ownerReferences": owner},
        "spec": {"nodeName": "n1", "containers": []}, "status": {"phase": "Running"}}));
    fixture.renew_lease("n1", 3);
    fixture.reconcile_until_idle(3);
    fixture.run_with_healthy_second_node(4..=312);
    assert!(fixture.sim.get::<Pod>("d", "db-0").unwrap().metadata.deletion_timestamp.is_none());
    fixture.run_with_healthy_second_node(313..=313);
    assert_eq!(fixture.pod_names(), ["daemon", "db-0"], "it may still run on the silent node");
    assert!(fixture.sim.get::<Pod>("d", "db-0").unwrap().metadata.deletion_timestamp.is_some());
    fixture.sim.edit::<Node>("", "n1", |v| {
        let taints = v["spec"]["taints"].as_array_mut().unwrap();
        taints.push(json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}));
    });
    fixture.run_with_healthy_second_node(314..=314);
    assert_eq!(fixture.pod_names(), ["daemon"]);
}

#[test]
fn no_pods_are_evicted_while_all_nodes_are_silent() {
    let mut fixture = NodeFixture::new();
    fixture.reconcile_until_idle(10);
    fixture.reconcile_until_idle(1000);
    assert_eq!(fixture.ready_status(), "Unknown");
    assert_eq!(fixture.pod_names().len(), 3);
    fixture.run_with_healthy_second_node(1001..=1015);
    assert_eq!(fixture.pod_names().len(), 3, "the other nodes get time to report");
    fixture.run_with_healthy_second_node(1016..=1016);
    assert_eq!(fixture.pod_names(), ["daemon"], "another node is alive, so this one has really failed");
}

#[test]
fn pods_are_evicted_gracefully_from_not_ready_node() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Node>("", "n1", |v| v["status"]["conditions"][0]["status"] = json!("False"));
    fixture.deliver_changes(1);
    fixture.renew_lease("n2", 1);
    fixture.reconcile_until_idle(1);
    assert_eq!(fixture.node_taints()[1], "node.kubernetes.io/not-ready:NoExecute");
    fixture.renew_lease("n1", 6);
    fixture.renew_lease("n2", 6);
    fixture.reconcile_until_idle(6);
    let plain_pod = fixture.sim.get::<Pod>("d", "plain").unwrap();
    assert!(plain_pod.metadata.deletion_timestamp.is_some(), "deleted gracefully, as its kubelet is alive");
    let condition = crate::pod::pod_condition(&plain_pod, "DisruptionTarget").unwrap();
    assert_eq!(condition.reason.as_deref(), Some("DeletionByTaintManager"));
    assert_eq!(crate::pod::pod_phase(&plain_pod), "Running", "its kubelet reports how it ended");
}

#[test]
fn heartbeat_in_node_status_counts_as_sign_of_life() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Node>("", "n1", |v| {
        v["status"]["conditions"][0]["lastHeartbeatTime"] = json!("1970-01-01T00:00:07Z");
    });
    fixture.deliver_changes(7);
    fixture.reconcile_until_idle(12);
    assert_eq!(fixture.ready_status(), "True");
    fixture.reconcile_until_idle(17);
    assert_eq!(fixture.ready_status(), "Unknown");
}

#[test]
fn pressure_on_a_node_keeps_new_pods_away() {
    let mut fixture = NodeFixture::new();
    for (status, taints) in [
        (
            "True",
            vec![
                "node.kubernetes.io/memory-pressure:NoSchedule",
                "node.kubernetes.io/disk-pressure:NoSchedule",
                "node.kubernetes.io/pid-pressure:NoSchedule",
            ],
        ),
        ("False", vec![]),
    ] {
        fixture.sim.edit::<Node>("", "n1", |v| {
            v["status"]["conditions"] = json!([
                {"type": "Ready", "status": "True"},
                {"type": "MemoryPressure", "status": status},
                {"type": "DiskPressure", "status": status},
                {"type": "PIDPressure", "status": status},
            ]);
        });
        fixture.deliver_changes(1);
        fixture.reconcile_until_idle(1);
        assert_eq!(fixture.node_taints(), taints);
        assert_eq!(fixture.pod_names(), ["daemon", "ending", "plain"], "running pods stay");
    }
}

#[test]
fn cordoned_node_gets_unschedulable_taint() {
    let mut fixture = NodeFixture::new();
    for (is_cordoned, taints) in
        [(true, vec!["node.kubernetes.io/unschedulable:NoSchedule"]), (false, vec![])]
    {
        fixture.sim.edit::<Node>("", "n1", |v| v["spec"]["unschedulable"] = json!(is_cordoned));
        fixture.deliver_changes(1);
        fixture.reconcile_until_idle(1);
        assert_eq!(fixture.node_taints(), taints);
    }
}

#[test]
fn taint_added_by_another_client_at_the_same_time_is_kept() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Node>("", "n1", |v| v["spec"]["unschedulable"] = json!(true));
    fixture.deliver_changes(1);
    // The watch has not delivered this change yet when the controller adds its own taint.
    fixture.sim.edit::<Node>("", "n1", |v| {
        v["spec"]["taints"] = json!([{"key": "dedicated", "effect": "NoSchedule"}]);
    });
    fixture.reconcile_until_idle(1);
    assert_eq!(
        fixture.node_taints(),
        ["dedicated:NoSchedule", "node.kubernetes.io/unschedulable:NoSchedule"]
    );
}

#[test]
fn new_node_has_one_minute_to_report() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Node>("", "n1", |v| v["status"] = json!({}));
    fixture.deliver_changes(0);
    (1..60).for_each(|second| fixture.renew_lease("n2", second));
    assert_eq!(fixture.reconcile_until_idle(59), Some(Duration::from_secs(1)));
    assert_eq!(fixture.node_taints(), Vec::<String>::new());
    fixture.reconcile_until_idle(60);
    assert_eq!((fixture.ready_status().as_str(), fixture.node_taints().len()), ("Unknown", 2));
}

#[test]
fn pods_that_no_other_node_can_take_stay_for_five_minutes() {
    let mut fixture = NodeFixture::new();
    let sim = &mut fixture.sim;
    let metadata = json!({"name": "owner", "namespace": "d"});
    let template = |node: &str| json!({"spec": {"containers": [], "nodeName": node}});
    sim.add::<ReplicaSet>(
        json!({"metadata": metadata, "spec": {"selector": {}, "template": template("n1")}}),
    );
    sim.add::<Job>(json!({"metadata": metadata, "spec": {"backoffLimit": 0, "template": template("")}}));
    let on_first_node = json!({"nodeSelectorTerms": [{"matchExpressions": [{"key": "host", "operator": "In", "values": ["n1"]}]}]});
    for (name, spec) in [
        ("local", json!({"nodeAffinity": {"required": on_first_node}})),
        ("directory", json!({"hostPath": {"path": "/mnt"}})),
        ("shared", json!({"nfs": {"server": "nas", "path": "/"}})),
    ] {
        sim.add::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": spec}));
        sim.add::<PersistentVolumeClaim>(
            json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"volumeName": name}}),
        );
    }
    let claim =
        |name: &str| json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": name}}]});
    let pool = || owned_by("example.com/v1", "Pool");
    for (name, owners, mut spec) in [
        ("bare", json!([]), json!({})),
        ("directory", pool(), claim("directory")),
        ("large", pool(), json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "3"}}}]})),
        ("last-try", owned_by("batch/v1", "Job"), json!({})),
        ("local", pool(), claim("local")),
        ("named-node", owned_by("apps/v1", "ReplicaSet"), json!({})),
        ("selector", pool(), json!({"nodeSelector": {"host": "n1"}})),
        ("shared", pool(), claim("shared")),
        ("toleration", json!([]), json!({"tolerations": [{"operator": "Exists", "tolerationSeconds": 2}]})),
    ] {
        spec["nodeName"] = json!("n1");
        sim.add::<Pod>(
            json!({"metadata": {"name": name, "namespace": "d", "ownerReferences": owners}, "spec": spec}),
        );
    }
    fixture.run_with_healthy_second_node(0..=15);
    let kept_pods = ["bare", "daemon", "directory", "large", "last-try", "local", "named-node", "selector"];
    assert_eq!(fixture.pod_names(), kept_pods);
    fixture.sim.edit::<Node>("", "n2", |v| v["status"]["allocatable"]["cpu"] = json!("4"));
    let rule =
        json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]});
    fixture.sim.edit::<Job>("d", "owner", |v| v["spec"]["podFailurePolicy"] = json!({"rules": [rule]}));
    fixture.run_with_healthy_second_node(16..=309);
    assert_eq!(fixture.pod_names(), ["bare", "daemon", "directory", "local", "named-node", "selector"]);
    fixture.run_with_healthy_second_node(310..=310);
    assert_eq!(fixture.pod_names(), ["daemon"]);
}

#[test]
fn node_that_fails_its_self_test_loses_only_the_pods_that_can_run_elsewhere() {
    for (failed_nodes, reason, phase, is_evicted) in [
        (&["n1"][..], "DiskFailed", "Running", true),
        (&["n1", "n2"], "DiskFailed", "Running", false),
        (&["n1"], "PodStartFailed", "Running", false),
        (&["n1"], "PodStartFailed", "Pending", true),
    ] {
        let mut fixture = NodeFixture::new();
        for name in ["plain", "daemon", "ending"] {
            fixture.sim.edit::<Pod>("d", name, |v| {
                (v["status"]["phase"], v["metadata"]["creationTimestamp"]) = (json!(phase), Value::Null);
            });
        }
        for name in failed_nodes {
            fixture.sim.edit::<Node>("", name, |v| {
                v["status"]["conditions"] = json!([{"type": "Ready", "status": "True"},
                    {"type": "SelfTestFailed", "status": "True", "reason": reason}]);
            });
        }
        for second in (0..400).step_by(5) {
            fixture.renew_lease("n1", second);
            fixture.run_with_healthy_second_node(second..=second);
        }
        assert_eq!(fixture.node_taints(), ["node.kubernetes.io/not-ready:NoSchedule"]);
        let is_ending =
            |name| fixture.sim.get::<Pod>("d", name).unwrap().metadata.deletion_timestamp.is_some();
        assert_eq!(
            ["plain", "daemon"].map(is_ending),
            [is_evicted, false],
            "{failed_nodes:?} {reason} {phase}"
        );

        // After a rollback, the kubelet updates only the conditions that it knows.
        fixture.sim.edit::<Node>("", "n1", |v| {
            v["status"]["conditions"][0]["lastHeartbeatTime"] = json!("2026-01-01T00:00:00Z");
        });
        fixture.run_with_healthy_second_node(400..=400);
        assert!(fixture.node_taints().is_empty());
    }
}

#[test]
fn tolerations_do_not_expire_while_no_node_is_ready() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Pod>("d", "plain", |v| {
        (v["metadata"]["ownerReferences"], v["metadata"]["creationTimestamp"]) = (Value::Null, Value::Null);
    });
    for (second_status, seconds, is_evicted) in
        [("False", 0..600, false), ("True", 600..800, false), ("True", 800..1000, true)]
    {
        for (name, status) in [("n1", "False"), ("n2", second_status)] {
            fixture.sim.edit::<Node>("", name, |v| v["status"]["conditions"][0]["status"] = json!(status));
        }
        for second in seconds.step_by(5) {
            fixture.renew_lease("n1", second);
            fixture.run_with_healthy_second_node(second..=second);
        }
        assert_eq!(
            fixture.sim.get::<Pod>("d", "plain").unwrap().metadata.deletion_timestamp.is_some(),
            is_evicted
        );
    }
}

#[test]
fn toleration_period_begins_with_the_effect_no_execute() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Pod>("d", "plain", |p| {
        p["spec"]["tolerations"] = json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 60}]);
    });
    for (second, effect) in [(1, "NoSchedule"), (100, "NoExecute"), (160, "NoExecute")] {
        fixture.sim.edit::<Node>("", "n1", |n| n["spec"]["taints"] = json!([{"key": "k", "effect": effect}]));
        fixture.renew_lease("n1", second);
        fixture.reconcile_until_idle(second);
        let pod = fixture.sim.get::<Pod>("d", "plain").unwrap();
        assert_eq!(pod.metadata.deletion_timestamp.is_some(), second == 160);
    }
}

#[test]
fn finished_pod_leaves_a_silent_node_after_five_minutes() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Pod>("d", "plain", |p| p["status"] = json!({"phase": "Succeeded"}));
    fixture.run_with_healthy_second_node(1..=300);
    assert_eq!(fixture.pod_names(), ["daemon", "plain"]);
    fixture.run_with_healthy_second_node(301..=320);
    assert_eq!(fixture.pod_names(), ["daemon"]);
}

#[test]
fn pods_of_an_unready_node_that_is_out_of_service_are_removed_at_once() {
    let mut fixture = NodeFixture::new();
    fixture.sim.edit::<Node>("", "n1", |node| {
        node["spec"]["taints"] = json!([{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]);
        node["status"]["conditions"][0]["status"] = json!("False");
    });
    fixture.run_with_healthy_second_node(1..=1);
    assert_eq!(fixture.pod_names(), ["daemon"]);
}
