//! Runs the controllers: applies changes to the cluster state, reconciles keys and executes their writes.

use std::{collections::HashMap, sync::Arc, time::Duration};

use api_client::watch::SharedWatch;
use api_client::{ApiClient, ApiError, EventRecorder, ResourceApi};
use kube_core::{
    DynamicObject, PartialObjectMeta,
    discovery::{Scope, verbs},
};
use problem_kinds::ObjectFaultReporter;
use rand::rngs::StdRng;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::ControllerManagerConfig;
use crate::cache::cluster_state::{Change, ClusterState};
use crate::cache::kind::{KindId, KindInfo, Kinds, Object, TypedKind, typed, with_typed_kinds};
use crate::framework::controller::{Controller, ReconcileKey, keys_to_reconcile};
use crate::framework::discovery::discover_api_groups;
use crate::framework::executor::WriteExecutor;
use crate::framework::listwatch::{forward_pod_changes, list_watch};
use crate::framework::reconcile::{ReconcileContext, ReconcileFailure};
use crate::framework::rewrite_backoff::RewriteBackoff;
use crate::framework::work_queue::WorkQueue;
use crate::framework::write_error::ApiWriteError;

/// Maximum number of changes that wait to be applied. While the channel is full, the watches wait.
const CHANGE_QUEUE_CAPACITY: usize = 1024;
/// Maximum number of changes that are applied before keys are reconciled.
const MAX_CHANGES_PER_BATCH: usize = 256;
const MAX_CONCURRENT_RECONCILES: usize = 32;
/// Maximum time for executing all writes of one reconcile.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(30);
const DISCOVERY_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The main loop runs at least this often, so that a longer pause shows that the process was stalled.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Faults that end within this time are part of a normal change, such as the start of a node.
const FAULT_DELAY: Duration = Duration::from_secs(30);

/// The result of executing the writes for one key.
struct FinishedReconcile {
    key: ReconcileKey,
    changes: Vec<Change>,
    result: Result<(), ApiWriteError>,
    /// Identifies the content of the writes, if they are subject to the [`RewriteBackoff`].
    fingerprint: Option<u64>,
}

/// Owns the cluster state and the work queue, in one task.
pub(crate) struct ControllerManager {
    controllers: &'static [&'static Controller],
    config: ControllerManagerConfig,
    client: ApiClient,
    cluster: ClusterState,
    queue: WorkQueue<ReconcileKey>,
    last_failures: HashMap<ReconcileKey, ReconcileFailure>,
    /// Has only the keys with a fault.
    faults: HashMap<ReconcileKey, ObjectFaultReporter>,
    rewrite_backoff: RewriteBackoff,
    in_progress: JoinSet<FinishedReconcile>,
    rng: StdRng,
    /// Set when the API may serve kinds that are not watched yet.
    rediscover_kinds: bool,
}

impl ControllerManager {
    pub(crate) fn new(
        controllers: &'static [&'static Controller],
        config: ControllerManagerConfig,
        client: ApiClient,
    ) -> Self {
        let queue = WorkQueue::new(config.metrics.clone(), |key: &ReconcileKey| key.controller.name);
        Self {
            controllers,
            config,
            client,
            cluster: ClusterState::default(),
            queue,
            last_failures: HashMap::new(),
            faults: HashMap::new(),
            rewrite_backoff: RewriteBackoff::default(),
            in_progress: JoinSet::new(),
            rng: rand::make_rng(),
            rediscover_kinds: false,
        }
    }

    /// Runs until `shutdown` is cancelled, then stops all tasks that it started.
    pub(crate) async fn run(mut self, pods: SharedWatch<typed::Pod>, shutdown: CancellationToken) {
        let Some(kinds) = shutdown.run_until_cancelled(discover_kinds(&self.client)).await else { return };
        self.cluster = ClusterState::new(kinds.clone(), self.config.node_monitor_grace);
        let mut tasks = JoinSet::new();
        let (events, event_writer) = EventRecorder::new(self.client.clone());
        tasks.spawn(event_writer);
        let (sender, mut changes) = mpsc::channel(CHANGE_QUEUE_CAPACITY);
        tasks.spawn(forward_pod_changes(pods, sender.clone()));
        spawn_watches(&self.client, &kinds, &sender, &mut tasks);
        let mut executor = WriteExecutor { client: self.client.clone(), kinds: Arc::new(kinds), events };
        let mut discovery_tasks = JoinSet::new();
        let mut batch = Vec::with_capacity(MAX_CHANGES_PER_BATCH);
        let mut last_iteration = Instant::now();
        loop {
            if self.rediscover_kinds && discovery_tasks.is_empty() {
                self.rediscover_kinds = false;
                let client = self.client.clone();
                discovery_tasks.spawn(async move { discover_kinds(&client).await });
            }
            let next_check = Instant::now() + STALL_CHECK_INTERVAL;
            let due_time = self.queue.next_due().map_or(next_check, |time| time.min(next_check));
            tokio::select! {
                () = shutdown.cancelled() => return,
                count = changes.recv_many(&mut batch, MAX_CHANGES_PER_BATCH) => {
                    if count == 0 {
                        return;
                    }
                    batch.drain(..).for_each(|change| self.apply_change(change));
                }
                Some(result) = self.in_progress.join_next() => match result {
                    Ok(finished_reconcile) => self.finish_reconcile(finished_reconcile),
                    // The key of the failed task would stay in progress forever, so all controllers stop.
                    Err(error) => return tracing::error!(%error, "reconcile task failed, stopping controllers"),
                },
                // These tasks only end on failure. Without one of its watches, the cluster state would become
                // stale unnoticed.
                Some(result) = tasks.join_next() => {
                    let error = result.err().map(|e| e.to_string());
                    return tracing::error!(error, "watch task ended, stopping controllers");
                }
                Some(Ok(discovered_kinds)) = discovery_tasks.join_next() => {
                    if let Some(kinds) = self.cluster.kinds.as_mut() {
                        watch_new_kinds(&self.client, kinds, discovered_kinds, &sender, &mut tasks);
                        executor.kinds = Arc::new(kinds.clone());
                    }
                }
                () = tokio::time::sleep_until(due_time) => {}
            }
            let now = Instant::now();
            self.detect_stall(now.saturating_duration_since(last_iteration), now);
            last_iteration = now;
            self.queue.queue_due_keys(now);
            self.start_reconciles(&executor, now);
            if let Some(observer) = &self.config.cache_observer {
                observer.send_replace(self.cluster.cached_versions());
            }
        }
    }

    /// A stalled process receives no heartbeats, so the nodes get time to report afterwards.
    fn detect_stall(&mut self, pause: Duration, now: Instant) {
        if pause > STALL_CHECK_INTERVAL + self.config.node_monitor_grace / 4 {
            tracing::warn!(?pause, "restarting the grace periods of all nodes after a stall");
            self.cluster.monitoring_resumed = Some(now);
        }
    }

    fn apply_change(&mut self, change: Change) {
        let now = Instant::now();
        for diff in self.cluster.apply(change, now) {
            // A changed CustomResourceDefinition may add kinds to the API.
            self.rediscover_kinds |= diff.latest().is_some_and(|object| {
                self.cluster.is_kind(object.kind(), "apiextensions.k8s.io", "CustomResourceDefinition")
            });
            let generation =
                |object: &Option<Object>| object.as_ref().and_then(|object| object.meta().generation);
            let generation_changed = generation(&diff.old) != generation(&diff.new);
            for key in keys_to_reconcile(self.controllers, &self.cluster, &diff) {
                if key.is_deleted_by(&diff) {
                    self.queue.add_after_deletion(key);
                } else if generation_changed {
                    self.queue.add_without_backoff(key);
                } else {
                    self.queue.add(key);
                }
            }
        }
    }

    /// Reconciles the keys that are ready, up to `MAX_CONCURRENT_RECONCILES` at a time. Waits until all typed
    /// kinds have been listed once.
    fn start_reconciles(&mut self, executor: &WriteExecutor, now: Instant) {
        if !self.cluster.has_synced() {
            return;
        }
        while self.in_progress.len() < MAX_CONCURRENT_RECONCILES {
            let Some(key) = self.queue.pop() else { return };
            let span = tracing::debug_span!(
                "reconcile",
                controller = key.controller.name,
                namespace = key.namespace,
                name = key.name
            );
            let mut context = ReconcileContext {
                cluster: &self.cluster,
                config: &self.config,
                wall_time: jiff::Timestamp::now(),
                now,
                rng: &mut self.rng,
                last_failure: self.last_failures.get(&key),
            };
            let mut outcome = span.in_scope(|| key.reconcile(&mut context));
            match outcome.fault.take() {
                Some(fault) => {
                    let add_reporter = || self.config.faults.add_reporter(FAULT_DELAY);
                    self.faults.entry(key.clone()).or_insert_with(add_reporter).set([*fault]);
                }
                None => drop(self.faults.remove(&key)),
            }
            let fingerprint = self.rewrite_backoff.delay_rewrite(&key, &mut outcome, now);
            if let Some(delay) = outcome.requeue_after {
                self.queue.add_at(key.clone(), now + delay);
            }
            self.cluster.cidr_allocations.extend(outcome.cidr_allocations);
            if outcome.writes.is_empty() {
                self.last_failures.remove(&key);
                self.queue.done(&key);
                continue;
            }
            let executor = executor.clone();
            let task = async move {
                let execution = executor.execute(outcome.writes);
                let (changes, result) = match tokio::time::timeout(RECONCILE_TIMEOUT, execution).await {
                    Ok(output) => output,
                    // The responses are lost, but the watches deliver the changes.
                    Err(elapsed) => {
                        let error = ApiError::Service(Box::new(elapsed));
                        (Vec::new(), Err(ApiWriteError::Api(error)))
                    }
                };
                if let Err(error) = &result {
                    tracing::debug!(%error, "reconcile failed, will retry");
                }
                FinishedReconcile { key, changes, result, fingerprint }
            };
            self.in_progress.spawn(task.instrument(span));
        }
    }

    /// Applies the responses before the key can be reconciled again, so that no controller repeats its own
    /// writes.
    fn finish_reconcile(&mut self, finished_reconcile: FinishedReconcile) {
        let FinishedReconcile { key, changes, result, fingerprint } = finished_reconcile;
        if let Some(fingerprint) = fingerprint.filter(|_| !changes.is_empty()) {
            self.rewrite_backoff.record_write(&key, fingerprint, Instant::now());
        }
        changes.into_iter().for_each(|change| self.apply_change(change));
        match result {
            Ok(()) => {
                self.last_failures.remove(&key);
                self.queue.done(&key);
            }
            Err(error) => {
                // The namespace contains objects of a kind that is not watched yet. An aggregated API server
                // can add kinds without a CustomResourceDefinition that would announce them.
                self.rediscover_kinds |= matches!(error, ApiWriteError::NamespaceNotEmpty { .. });
                let retry_after =
                    error.retry_after_seconds().map_or(Duration::ZERO, |s| Duration::from_secs(u64::from(s)));
                if !error.is_conflict() {
                    let (reason, message) = (error.reason().to_owned(), error.display_message());
                    self.last_failures.insert(key.clone(), ReconcileFailure { reason, message });
                }
                self.queue.retry_with_backoff(&key, Instant::now(), retry_after);
            }
        }
    }
}

/// Returns every kind that can be listed, watched and deleted, the typed ones first. Retries until the API
/// responds.
async fn discover_kinds(client: &ApiClient) -> Kinds {
    loop {
        match discover_api_groups(client).await {
            Ok(groups) => {
                let mut kinds = Kinds::typed();
                for (resource, capabilities) in groups.into_iter().flat_map(|group| group.resources) {
                    let is_usable = [verbs::LIST, verbs::WATCH, verbs::DELETE]
                        .iter()
                        .all(|v| capabilities.supports_operation(v));
                    // This group serves the core events a second time.
                    let is_duplicate = resource.group == "events.k8s.io";
                    if is_usable && !is_duplicate {
                        kinds
                            .push(KindInfo { resource, namespaced: capabilities.scope == Scope::Namespaced });
                    }
                }
                return kinds;
            }
            Err(error) => {
                tracing::debug!(%error, "API discovery failed, will retry");
                tokio::time::sleep(DISCOVERY_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Watches all kinds except pods.
fn spawn_watches(client: &ApiClient, kinds: &Kinds, changes: &mpsc::Sender<Change>, tasks: &mut JoinSet<()>) {
    macro_rules! spawn_typed_watches {
        ($($_cache:ident $kind:ident)*) => {
            $(if typed::$kind::KIND != typed::Pod::KIND {
                let api = ResourceApi::<typed::$kind>::all(client.clone());
                tasks.spawn(list_watch(typed::$kind::KIND, api, TypedKind::wrap, changes.clone()));
            })*
        };
    }
    with_typed_kinds!(spawn_typed_watches);
    for (kind, info) in kinds.metadata_only_kinds() {
        spawn_metadata_watch(client, kind, info, changes, tasks);
    }
}

/// Watches a kind of which only the metadata is cached.
fn spawn_metadata_watch(
    client: &ApiClient,
    kind: KindId,
    info: &KindInfo,
    changes: &mpsc::Sender<Change>,
    tasks: &mut JoinSet<()>,
) {
    let api: ResourceApi<PartialObjectMeta<DynamicObject>> =
        ResourceApi::all_with(client.clone(), &info.resource);
    let wrap = move |object: PartialObjectMeta<DynamicObject>| Object::Meta(kind, Box::new(object.metadata));
    tasks.spawn(list_watch(kind, api, wrap, changes.clone()));
}

/// Starts to watch the discovered kinds that are not watched yet. A kind that is no longer served stays in
/// `kinds`, without objects, as it may come back.
fn watch_new_kinds(
    client: &ApiClient,
    kinds: &mut Kinds,
    discovered: Kinds,
    changes: &mpsc::Sender<Change>,
    tasks: &mut JoinSet<()>,
) {
    let old_count = kinds.len();
    discovered.metadata_only_kinds().for_each(|(_, info)| kinds.push(info.clone()));
    for (kind, info) in kinds.metadata_only_kinds().filter(|(kind, _)| kind.0 >= old_count) {
        spawn_metadata_watch(client, kind, info, changes, tasks);
    }
}

#[cfg(test)]
mod tests;
