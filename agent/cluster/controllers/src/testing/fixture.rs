//! Runs controllers on a [`SimulatedApi`]: from watch events to keys, reconciles and writes, with a clock
//! that the test advances.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube_core::{ApiResource, GroupVersionKind};
use rand::{SeedableRng, rngs::StdRng};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{SimulatedApi, parse_object, test_config, watch_event_to_change};
use crate::ControllerManagerConfig;
use crate::cache::cluster_state::{Change, ClusterState, Diff};
use crate::cache::kind::{KindId, KindInfo};
use crate::framework::controller::{Controller, ReconcileKey, keys_to_reconcile};
use crate::framework::reconcile::{ReconcileContext, ReconcileFailure};
use crate::framework::rewrite_backoff::RewriteBackoff;
use crate::framework::write::{ApiWrite, ReconcileOutcome};

pub(crate) struct ControllerFixture {
    pub(crate) sim: SimulatedApi,
    pub(crate) cluster: ClusterState,
    pub(crate) now: Instant,
    pub(crate) wall_time: Timestamp,
    /// The recorded events, as `reason: message`.
    pub(crate) recorded_events: Vec<String>,
    active_controllers: Vec<&'static Controller>,
    /// Number of watch events that are delivered or in `waiting_changes`.
    collected_changes: usize,
    /// The indexes of the watch events that have not been delivered yet.
    waiting_changes: Vec<usize>,
    queued_keys: BTreeSet<ReconcileKey>,
    /// Keys whose writes failed. They wait for a delivery or an empty queue, so that they do not block other keys.
    failed_keys: BTreeSet<ReconcileKey>,
    rewrite_backoff: RewriteBackoff,
    due_times: BTreeMap<ReconcileKey, Instant>,
    last_failures: BTreeMap<ReconcileKey, ReconcileFailure>,
    /// Changes the writes of each reconcile, to inject a bug.
    pub(crate) damage_writes: fn(&mut Vec<ApiWrite>),
    /// Injects a bug: watches do not get the old version of an updated object.
    pub(crate) hides_old_versions: bool,
    rng: StdRng,
    config: ControllerManagerConfig,
}

impl ControllerFixture {
    /// Creates a fixture in which only these controllers run.
    pub(crate) fn new(active_controllers: &[&'static Controller]) -> Self {
        let (sim, now) = (SimulatedApi::new(), Instant::now());
        let cluster = sim.cluster_state(now);
        Self {
            sim,
            cluster,
            now,
            wall_time: "2026-01-01T00:00:00Z".parse().unwrap(),
            recorded_events: Vec::new(),
            active_controllers: active_controllers.to_vec(),
            collected_changes: 0,
            waiting_changes: Vec::new(),
            queued_keys: BTreeSet::new(),
            failed_keys: BTreeSet::new(),
            rewrite_backoff: RewriteBackoff::default(),
            due_times: BTreeMap::new(),
            last_failures: BTreeMap::new(),
            damage_writes: |_| {},
            hides_old_versions: false,
            rng: StdRng::seed_from_u64(1),
            config: test_config(),
        }
    }

    /// Adds a namespaced kind of which only the metadata is cached.
    pub(crate) fn add_custom_kind(&mut self, kind: &str) -> KindId {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("example.com", "v1", kind));
        self.sim.kinds.push(KindInfo { resource, namespaced: true });
        self.change_leader();
        KindId(self.sim.kinds.len() - 1)
    }

    fn apply_change(&mut self, change: Change) {
        for mut diff in self.cluster.apply(change, self.now) {
            diff.old.take_if(|_| self.hides_old_versions && diff.new.is_some());
            self.queued_keys.extend(keys_to_reconcile(&self.active_controllers, &self.cluster, &diff));
        }
    }

    /// Delivers at most `count` of the waiting changes.
    pub(crate) fn deliver_changes(&mut self, count: usize) {
        let mut numbers = 0..count;
        self.deliver_selected_changes(|_, _| numbers.next().is_some());
    }

    /// Delivers the waiting changes that `is_due` selects by their kind and their index in the API's log.
    pub(crate) fn deliver_selected_changes(&mut self, mut is_due: impl FnMut(KindId, usize) -> bool) {
        self.waiting_changes.extend(self.collected_changes..self.sim.watch_events.len());
        self.collected_changes = self.sim.watch_events.len();
        self.queued_keys.append(&mut self.failed_keys);
        for index in std::mem::take(&mut self.waiting_changes) {
            let (kind, verb, value) = &self.sim.watch_events[index];
            if is_due(*kind, index) {
                self.apply_change(watch_event_to_change(*kind, verb, value));
            } else {
                self.waiting_changes.push(index);
            }
        }
    }

    /// Reconciles the next key and executes at most `max_writes` of its writes. Returns `false` if no key is
    /// waiting.
    pub(crate) fn reconcile_next(&mut self, max_writes: usize) -> bool {
        let Some((key, mut outcome, fingerprint)) = self.reconcile_next_key() else { return false };
        let is_interrupted = outcome.writes.len() > max_writes;
        outcome.writes.truncate(max_writes);
        self.record_events(&outcome.writes);
        let (changes, result) = self.sim.execute(outcome.writes);
        if let Some(fingerprint) = fingerprint.filter(|_| !changes.is_empty()) {
            self.rewrite_backoff.record_write(&key, fingerprint, self.now);
        }
        changes.into_iter().for_each(|change| self.apply_change(change));
        match result {
            Ok(()) if is_interrupted => {
                self.queued_keys.insert(key);
            }
            Ok(()) => {
                self.last_failures.remove(&key);
            }
            Err((code, reason)) => {
                if code != 409 {
                    self.record_failure(&key, reason);
                }
                self.failed_keys.insert(key);
            }
        }
        true
    }

    /// Reconciles the next key. Its writes are executed, but the responses are lost, so it is reconciled again.
    pub(crate) fn reconcile_next_without_response(&mut self) {
        let Some((key, outcome, _)) = self.reconcile_next_key() else { return };
        self.record_events(&outcome.writes);
        let _ = self.sim.execute(outcome.writes);
        self.record_failure(&key, "Timeout");
        self.queued_keys.insert(key);
    }

    /// Reconciles up to `count` keys and returns their writes, which have not reached the API yet.
    pub(crate) fn take_pending_writes(&mut self, count: usize) -> Vec<Vec<ApiWrite>> {
        (0..count).map_while(|_| self.reconcile_next_key()).map(|(_, outcome, _)| outcome.writes).collect()
    }

    fn record_failure(&mut self, key: &ReconcileKey, reason: &str) {
        let failure = ReconcileFailure { reason: reason.to_owned(), message: reason.to_owned() };
        self.last_failures.insert(key.clone(), failure);
    }

    /// Reconciles the next key without executing its writes. Also returns their fingerprint.
    fn reconcile_next_key(&mut self) -> Option<(ReconcileKey, ReconcileOutcome, Option<u64>)> {
        let due_keys: Vec<ReconcileKey> =
            self.due_times.iter().filter(|(_, time)| **time <= self.now).map(|(k, _)| k.clone()).collect();
        for key in due_keys {
            self.due_times.remove(&key);
            self.queued_keys.insert(key);
        }
        let key = self.queued_keys.pop_first().or_else(|| self.failed_keys.pop_first())?;
        let mut cx = ReconcileContext {
            cluster: &self.cluster,
            config: &self.config,
            wall_time: self.wall_time,
            now: self.now,
            rng: &mut self.rng,
            last_failure: self.last_failures.get(&key),
        };
        let mut outcome = key.reconcile(&mut cx);
        (self.damage_writes)(&mut outcome.writes);
        let fingerprint = self.rewrite_backoff.delay_rewrite(&key, &mut outcome, self.now);
        if let Some(delay) = outcome.requeue_after {
            let due_time = self.now + delay;
            let entry = self.due_times.entry(key.clone()).or_insert(due_time);
            *entry = (*entry).min(due_time);
        }
        Some((key, outcome, fingerprint))
    }

    fn record_events(&mut self, writes: &[ApiWrite]) {
        for write in writes {
            let event = match write {
                ApiWrite::Create { success_event, .. }
                | ApiWrite::Update { success_event, .. }
                | ApiWrite::Patch { success_event, .. }
                | ApiWrite::DeletePod { success_event, .. }
                | ApiWrite::Delete { success_event, .. } => success_event.as_ref(),
                ApiWrite::RecordEvent(event) => Some(event),
                _ => None,
            };
            self.recorded_events.extend(event.map(|e| format!("{}: {}", e.reason, e.message)));
        }
    }

    /// Simulates a new leader, which has to list all objects again.
    pub(crate) fn change_leader(&mut self) {
        self.cluster = ClusterState::new(self.sim.kinds.clone(), self.config.node_monitor_grace);
        (self.due_times, self.last_failures) = (BTreeMap::new(), BTreeMap::new());
        self.queued_keys.clear();
        self.failed_keys.clear();
        self.waiting_changes.clear();
        self.collected_changes = self.sim.watch_events.len();
        for id in 0..self.sim.kinds.len() {
            let change = self.sim.list_objects(KindId(id));
            self.apply_change(change);
        }
    }

    /// Returns a key whose reconcile would change an object although no timer is set for the key. If the queue is empty, a
    /// watch has missed a change, and the work would wait for the next leader.
    pub(crate) fn find_lost_wakeup(&self) -> Option<(ReconcileKey, ApiWrite)> {
        let keys_of_new_leader = self.sim.objects.iter().flat_map(|((kind, ..), value)| {
            let diff = Diff { old: None, new: Some(parse_object(*kind, value.clone())) };
            keys_to_reconcile(&self.active_controllers, &self.cluster, &diff)
        });
        let keys: BTreeSet<_> = keys_of_new_leader.filter(|key| !self.due_times.contains_key(key)).collect();
        keys.into_iter().find_map(|key| {
            let mut outcome = key.reconcile(&mut ReconcileContext {
                cluster: &self.cluster,
                config: &self.config,
                wall_time: self.wall_time,
                now: self.now,
                rng: &mut StdRng::seed_from_u64(1),
                last_failure: None,
            });
            (self.damage_writes)(&mut outcome.writes);
            outcome.writes.into_iter().find(|write| self.changes_object(write)).map(|write| (key, write))
        })
    }

    fn changes_object(&self, write: &ApiWrite) -> bool {
        match write {
            ApiWrite::Perform(action) => {
                action.simulate(&self.sim).ok().flatten().is_some_and(|write| self.changes_object(&write))
            }
            // The cache cannot tell whether the fields differ, so each reconcile returns `EnsureFields`.
            ApiWrite::EnsureFields { .. }
            | ApiWrite::RecordEvent(_)
            | ApiWrite::RequireAbsent { .. }
            | ApiWrite::RequireUnchanged { .. }
            | ApiWrite::RequireForegroundDeletion { .. }
            | ApiWrite::RequireNoDependents { .. } => false,
            _ => true,
        }
    }

    /// Reconciles until the queue is empty, and checks that no work is left at the current time.
    pub(crate) fn reconcile_until_idle(&mut self) {
        self.drain_queue();
        if let Some((key, write)) = self.find_lost_wakeup() {
            panic!("lost wake-up of {key:?}: {write:?}");
        }
    }

    /// Delivers all changes and reconciles until the queue is empty.
    pub(crate) fn drain_queue(&mut self) {
        for _ in 0..2000 {
            self.deliver_changes(usize::MAX);
            if !self.reconcile_next(usize::MAX) && self.collected_changes == self.sim.watch_events.len() {
                return;
            }
        }
        panic!(
            "controllers did not become idle; waiting keys: {:?}, last change: {:?}",
            self.queued_keys.union(&self.failed_keys),
            self.sim.watch_events.last()
        );
    }

    /// Advances the clock, and reconciles all keys that become due in the meantime.
    pub(crate) fn advance_time(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.drain_queue();
            let next_time = self.due_times.values().min().copied().filter(|time| *time <= end).unwrap_or(end);
            let step = next_time.saturating_duration_since(self.now);
            self.now += step;
            self.wall_time += step;
            if next_time >= end {
                self.reconcile_until_idle();
                return;
            }
        }
    }

    /// Sets the status of a pod, as a kubelet does.
    pub(crate) fn set_pod_status(&mut self, name: &str, status: Value) {
        self.sim.edit::<Pod>("default", name, |pod| pod["status"] = status);
    }

    /// Reports that a pod is running and ready.
    pub(crate) fn make_pod_ready(&mut self, name: &str) {
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        self.set_pod_status(name, json!({"phase": "Running", "conditions": conditions}));
    }

    /// Reports that a pod has ended in this phase.
    pub(crate) fn end_pod(&mut self, name: &str, phase: &str) {
        self.set_pod_status(name, json!({ "phase": phase }));
    }
}
