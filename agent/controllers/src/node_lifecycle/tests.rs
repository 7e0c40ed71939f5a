use std::time::Duration;

use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, Pod},
};
use serde_json::json;
use tokio::time::Instant;

use super::NODE_LIFECYCLE_CONTROLLER;
use crate::{
    cluster_state::ClusterState,
    controller::ReconcileKey,
    testing::{SimulatedApi, run_reconcile, test_config, watch_event_to_change},
    write::ApiWrite,
};

/// Simulates two nodes with leases. The first one has three pods: one without tolerations, one that tolerates
/// every taint, and one that is being deleted.
struct NodeFixture {
    sim: SimulatedApi,
    cluster: ClusterState,
    delivered_changes: usize,
    start: Instant,
}

impl NodeFixture {
    fn new() -> Self {
        let mut sim = SimulatedApi::new();
        for name in ["n1", "n2"] {
            sim.add::<Node>(json!({"metadata": {"name": name}, "spec": {},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
            sim.add::<Lease>(json!({"metadata": {"name": name, "namespace": "kube-node-lease"}, "spec": {}}));
        }
        let all_taints_toleration = json!([{"operator": "Exists"}]);
        for (name, tolerations) in
            [("plain", json!([])), ("daemon", all_taints_toleration), ("ending", json!([]))]
        {
            sim.add::<Pod>(json!({"metadata": {"name": name, "namespace": "d"},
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
fn stateful_set_pod_on_silent_node_is_not_deleted_by_force() {
    let mut fixture = NodeFixture::new();
    let owner = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "u", "controller": true}]);
    fixture.sim.add::<Pod>(json!({"metadata": {"name": "db-0", "namespace": "d", "ownerReferences": owner},
        "spec": {"nodeName": "n1", "containers": []}, "status": {"phase": "Running"}}));
    fixture.renew_lease("n1", 3);
    fixture.reconcile_until_idle(3);
    for seconds in [13, 18] {
        fixture.renew_lease("n2", seconds);
        fixture.reconcile_until_idle(seconds);
    }
    assert_eq!(fixture.pod_names(), ["daemon", "db-0"], "it may still run on the silent node");
    assert!(fixture.sim.get::<Pod>("d", "db-0").unwrap().metadata.deletion_timestamp.is_some());
    fixture.sim.edit::<Node>("", "n1", |v| {
        let taints = v["spec"]["taints"].as_array_mut().unwrap();
        taints.push(json!({"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}));
    });
    fixture.renew_lease("n2", 19);
    fixture.reconcile_until_idle(19);
    assert_eq!(fixture.pod_names(), ["daemon"]);
}

#[test]
fn no_pods_are_evicted_while_all_nodes_are_silent() {
    let mut fixture = NodeFixture::new();
    fixture.reconcile_until_idle(10);
    fixture.reconcile_until_idle(1000);
    assert_eq!(fixture.ready_status(), "Unknown");
    assert_eq!(fixture.pod_names().len(), 3);
    fixture.renew_lease("n2", 1001);
    fixture.reconcile_until_idle(1001);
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
    fixture.renew_lease("n2", 59);
    assert_eq!(fixture.reconcile_until_idle(59), Some(Duration::from_secs(1)));
    assert_eq!(fixture.node_taints(), Vec::<String>::new());
    fixture.reconcile_until_idle(60);
    assert_eq!((fixture.ready_status().as_str(), fixture.node_taints().len()), ("Unknown", 2));
}
