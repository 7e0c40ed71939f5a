//! Simulates a whole cluster: the real controllers and the real scheduler on a simulated API, and fake kubelets.
//! Nodes fail and return, containers crash, leaders change, watches lag, each by a different amount, and responses get
//! lost. A seed determines everything that happens.

mod fake_kubelet;
mod injected_bugs;
mod invariants;
mod kept_objects;
mod watch_lag;
mod workloads;

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use api_client::watch::ObjectEvent;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, Pod},
};
use proptest::{arbitrary::any, proptest, strategy::Strategy, test_runner::Config};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use scheduler::{PodBinding, SimulatedScheduler};
use serde_json::{Value, json};

use super::ControllerFixture;
use crate::cache::kind::{KindId, TypedKind};
use crate::cache::metadata_index::ObjectKey;
use crate::cleanup::garbage_collector::GARBAGE_COLLECTOR;
use crate::cleanup::podgc::POD_GC_CONTROLLER;
use crate::framework::controller::Controller;
use crate::framework::write::ApiWrite;
use crate::nodes::conditions::LEASE_NAMESPACE;
use crate::nodes::lifecycle::NODE_LIFECYCLE_CONTROLLER;
use crate::workloads::daemon_set::DAEMON_SET_CONTROLLER;
use crate::workloads::deployment::DEPLOYMENT_CONTROLLER;
use crate::workloads::disruption::{DISRUPTION_CONTROLLER, STALE_DISRUPTION_TARGET_CONTROLLER};
use crate::workloads::job::{JOB_CONTROLLER, ORPHANED_JOB_POD_CONTROLLER};
use crate::workloads::replica_set::REPLICA_SET_CONTROLLER;
use crate::workloads::stateful_set::STATEFUL_SET_CONTROLLER;
use fake_kubelet::FakeKubelet;
use watch_lag::WatchLag;

const CONTROLLERS: &[&Controller] = &[
    &DEPLOYMENT_CONTROLLER,
    &REPLICA_SET_CONTROLLER,
    &DAEMON_SET_CONTROLLER,
    &STATEFUL_SET_CONTROLLER,
    &JOB_CONTROLLER,
    &ORPHANED_JOB_POD_CONTROLLER,
    &DISRUPTION_CONTROLLER,
    &STALE_DISRUPTION_TARGET_CONTROLLER,
    &GARBAGE_COLLECTOR,
    &NODE_LIFECYCLE_CONTROLLER,
    &POD_GC_CONTROLLER,
];
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// A cluster without writes for this many minutes is quiet. The longest backoff is 15 minutes.
const QUIET_MINUTES: usize = 20;
/// Maximum number of minutes until a cluster without faults is quiet.
const MAX_SETTLE_MINUTES: usize = 120;

pub(super) struct ClusterSimulation {
    seed: u64,
    rng: StdRng,
    fixture: ControllerFixture,
    scheduler: SimulatedScheduler,
    /// Number of entries of the API's log that the scheduler's watches of pods and of nodes have passed.
    scheduler_positions: [usize; 2],
    controller_lag: WatchLag,
    scheduler_lag: WatchLag,
    /// Objects that no controller has a reason to delete.
    kept_objects: Vec<ObjectKey>,
    kubelets: BTreeMap<&'static str, FakeKubelet>,
    /// Writes of a former leader that have not reached the API yet.
    late_writes: Vec<Vec<ApiWrite>>,
    /// Whether there are no random faults.
    is_fault_free: bool,
    /// Whether the only faults are watches that lag and leaders that change.
    has_only_delays: bool,
}

impl ClusterSimulation {
    fn new(seed: u64) -> Self {
        let mut fixture = ControllerFixture::new(CONTROLLERS);
        for name in NODES {
            fixture.sim.add::<Node>(json!({
                "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
                "spec": {},
                "status": {"allocatable": {"cpu": "4", "pods": "20"}, "conditions": [{"type": "Ready", "status": "True"}]},
            }));
            let lease = json!({"metadata": {"name": name, "namespace": LEASE_NAMESPACE}, "spec": {"leaseTransitions": 0}});
            fixture.sim.add::<Lease>(lease);
        }
        let scheduler = SimulatedScheduler::new(seed, Vec::new(), fixture.sim.all::<Node>());
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            scheduler_positions: [fixture.sim.watch_events.len(); 2],
            controller_lag: WatchLag::default(),
            scheduler_lag: WatchLag::default(),
            kept_objects: Vec::new(),
            fixture,
            scheduler,
            kubelets: NODES.iter().map(|name| (*name, FakeKubelet::default())).collect(),
            late_writes: Vec::new(),
            is_fault_free: true,
            has_only_delays: false,
        }
    }

    fn pass_time(&mut self, time: Duration) {
        self.fixture.now += time;
        self.fixture.wall_time += time;
    }

    /// Simulates one moment with faults: every part of the cluster may do something, or lag behind.
    fn step(&mut self) {
        let milliseconds = self.rng.random_range(50..1000);
        self.pass_time(Duration::from_millis(milliseconds));
        for node in NODES {
            if self.rng.random_bool(0.8) {
                self.run_kubelet(node);
            }
        }
        let log_length = self.fixture.sim.watch_events.len();
        self.controller_lag.advance((0..self.fixture.sim.kinds.len()).map(KindId), log_length, &mut self.rng);
        self.scheduler_lag.advance([Pod::KIND, Node::KIND].into_iter(), log_length, &mut self.rng);
        self.fixture.deliver_selected_changes(|kind, index| index < self.controller_lag.position(kind));
        for _ in 0..self.rng.random_range(0..30) {
            match self.rng.random_range(0..40) {
                0 if !self.has_only_delays => self.fixture.reconcile_next_without_response(),
                fault => {
                    self.fixture.reconcile_next(if fault == 1 { 1 } else { usize::MAX });
                }
            }
        }
        if self.rng.random_bool(0.5) {
            self.run_scheduler();
        }
        if self.rng.random_bool(0.3) && !self.late_writes.is_empty() {
            let writes = self.late_writes.remove(0);
            let _ = self.fixture.sim.execute(writes);
        }
        self.assert_stateful_pods_run_once();
        self.assert_kept_objects_exist();
        self.assert_healthy_nodes_stay_ready(log_length);
    }

    /// Another leader starts its controllers and its scheduler. Writes of the old leader are still on their way.
    fn change_leader(&mut self) {
        let pending_writes = if self.has_only_delays { 0 } else { self.rng.random_range(0..4) };
        self.late_writes.extend(self.fixture.take_pending_writes(pending_writes));
        self.fixture.change_leader();
        let seed = self.rng.random();
        self.scheduler =
            SimulatedScheduler::new(seed, self.fixture.sim.all::<Pod>(), self.fixture.sim.all::<Node>());
        self.scheduler_positions = [self.fixture.sim.watch_events.len(); 2];
    }

    fn run_scheduler(&mut self) {
        let log = &self.fixture.sim.watch_events;
        for (kind, position) in [Pod::KIND, Node::KIND].into_iter().zip(&mut self.scheduler_positions) {
            let end =
                if self.is_fault_free { log.len() } else { self.scheduler_lag.position(kind).max(*position) };
            for (_, verb, value) in log[*position..end].iter().filter(|event| event.0 == kind) {
                if kind == Pod::KIND {
                    self.scheduler.apply_pod_event(object_event(verb, value));
                } else {
                    self.scheduler.apply_node_event(object_event(verb, value));
                }
            }
            *position = end;
        }
        for binding in self.scheduler.schedule_pods() {
            let is_lost = !self.is_fault_free && self.rng.random_bool(0.05);
            let is_bound = !is_lost && self.bind_pod(&binding);
            let is_answered = self.is_fault_free || self.rng.random_bool(0.95);
            if !is_bound || !is_answered {
                self.scheduler.retry_failed_binding(&binding);
            }
        }
    }

    /// Binds a pod under the same conditions as the API server.
    fn bind_pod(&mut self, binding: &PodBinding) -> bool {
        let key = (Pod::KIND, binding.namespace.clone(), binding.pod.clone());
        let can_bind = self.fixture.sim.objects.get(&key).is_some_and(|pod| {
            pod["metadata"]["uid"] == json!(binding.uid)
                && pod["metadata"]["deletionTimestamp"].is_null()
                && pod["spec"]["nodeName"].is_null()
        });
        if can_bind {
            self.fixture.sim.edit::<Pod>(&binding.namespace, &binding.pod, |pod| {
                pod["spec"]["nodeName"] = json!(binding.node);
            });
        }
        can_bind
    }

    /// Ends all faults and runs the cluster until it writes nothing for a long time.
    fn settle(&mut self) {
        self.is_fault_free = true;
        for kubelet in self.kubelets.values_mut() {
            (kubelet.has_power, kubelet.is_connected) = (true, true);
        }
        for writes in std::mem::take(&mut self.late_writes) {
            let _ = self.fixture.sim.execute(writes);
        }
        let mut quiet_minutes = 0;
        for _ in 0..MAX_SETTLE_MINUTES {
            let old_changes = self.fixture.sim.watch_events.len();
            self.run_until_idle();
            let is_quiet = self.changes_since(old_changes).is_empty();
            // The check reconciles all objects, which is too slow for each quiet minute.
            if !is_quiet || [0, QUIET_MINUTES - 1].contains(&quiet_minutes) {
                self.assert_no_lost_wakeup();
            }
            quiet_minutes = if is_quiet { quiet_minutes + 1 } else { 0 };
            if quiet_minutes == QUIET_MINUTES {
                return;
            }
            self.pass_time(Duration::from_secs(60));
        }
        let last_changes = self.changes_since(self.fixture.sim.watch_events.len().saturating_sub(12));
        panic!("seed {}: the cluster never became quiet; last changes: {last_changes:#?}", self.seed);
    }

    /// Runs all parts of the cluster until none of them has anything left to do at the current time.
    fn run_until_idle(&mut self) {
        for _ in 0..100 {
            let old_changes = self.fixture.sim.watch_events.len();
            for node in NODES {
                self.run_kubelet(node);
            }
            self.fixture.drain_queue();
            self.run_scheduler();
            if self.changes_since(old_changes).is_empty() {
                return;
            }
        }
        let last_changes = self.changes_since(self.fixture.sim.watch_events.len().saturating_sub(12));
        panic!("seed {}: the cluster loops: {last_changes:#?}", self.seed);
    }

    /// Returns the changes after the first `count`, without heartbeats.
    fn changes_since(&self, count: usize) -> Vec<(&'static str, &Value)> {
        let changes = self.fixture.sim.watch_events[count..].iter();
        changes.filter(|(kind, _, _)| *kind != Lease::KIND).map(|(_, verb, value)| (*verb, value)).collect()
    }

    fn take_random_action(&mut self) {
        let node = NODES[self.rng.random_range(0..NODES.len())];
        match self.rng.random_range(0..100) {
            0..=1 => self.fail_power(node),
            2..=3 => self.set_connected(node, false),
            4..=9 => self.set_connected(node, true),
            10..=12 => self.change_leader(),
            13..=22 => self.change_random_workload(),
            23..=26 => self.change_random_owner(),
            _ => {}
        }
    }
}

fn object_event<K: TypedKind>(verb: &str, value: &Value) -> ObjectEvent<K> {
    let object = K::deserialize(value).unwrap();
    if verb == "DELETED" { ObjectEvent::Delete(object) } else { ObjectEvent::Apply(object) }
}

/// Runs a cluster with random faults, which must recover each time the faults end.
fn simulate_faults(seed: u64, inject_bug: fn(&mut ControllerFixture)) -> ClusterSimulation {
    let mut sim = ClusterSimulation::new(seed);
    inject_bug(&mut sim.fixture);
    for _ in 0..2 {
        sim.is_fault_free = false;
        for _ in 0..150 {
            sim.take_random_action();
            sim.step();
        }
        sim.settle();
        sim.assert_settled();
    }
    sim
}

#[test]
fn clusters_recover_from_random_faults() {
    let (clusters, created_pods) = (Cell::new(0), Cell::new(0));
    proptest!(Config::with_cases(8), |(seed in any::<u64>().no_shrink())| {
        let sim = simulate_faults(seed, |_| {});
        let changes = sim.fixture.sim.watch_events.iter();
        let count = changes.filter(|(kind, verb, _)| *kind == Pod::KIND && *verb == "ADDED").count();
        clusters.update(|sum| sum + 1);
        created_pods.update(|sum| sum + count);
    });
    // A simulation in which little happens would prove nothing.
    assert!(created_pods.get() > 10 * clusters.get(), "{created_pods:?} pods were created");
}

#[test]
fn a_seed_always_gives_the_same_simulation() {
    let history = || simulate_faults(7, |_| {}).fixture.sim.watch_events;
    let (first, second) = (history(), history());
    assert_eq!(first.iter().zip(&second).find(|(a, b)| a != b), None);
    assert_eq!(first.len(), second.len());
}

/// Only evictions and updates may reduce the number of ready pods here. If responses got lost, a ReplicaSet could have
/// surplus pods, which it deletes without asking for the budget.
#[test]
fn evictions_respect_disruption_budgets() {
    let evictions = Cell::new(0);
    proptest!(Config::with_cases(4), |(seed in any::<u64>().no_shrink())| {
        let mut sim = ClusterSimulation::new(seed);
        sim.add_deployment_with_budget();
        sim.settle();
        (sim.is_fault_free, sim.has_only_delays) = (false, true);
        for _ in 0..200 {
            if sim.rng.random_bool(0.05) {
                sim.change_leader();
            }
            evictions.set(evictions.get() + usize::from(sim.evict_random_pod()));
            sim.step();
            sim.assert_budget_holds();
        }
        sim.settle();
        sim.assert_settled();
    });
    assert!(evictions.get() > 5, "{evictions:?} evictions");
}
