//! The main loop of the scheduler. It receives changes from the watches, schedules pods and writes the
//! results to the API.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use api_client::watch::SharedWatch;
use api_client::{
    ApiClient, ApiError, ApiEvent, EventRecorder,
    pod::{assigned_node, controller_of, is_mirror_pod},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use rand::{SeedableRng, rngs::StdRng};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, error::Elapsed},
};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::SchedulerConfig;
use crate::api_writes::{
    DeletionCause, bind_pod, delete_pod_for_cause, reserve_volumes, wait_for_bound_claims,
    with_unschedulable_status, write_pod_status, write_selected_node,
};
use crate::cache::scheduler_cache::{NamespacedName, SchedulerCache};
use crate::cache::snapshot::ClusterSnapshot;
use crate::cache::watches::start_watches;
use crate::metrics::{AttemptResult, SchedulerMetrics, SchedulingAttempt};
use crate::preemption::{can_preempt, select_preemption_candidate};
use crate::rules::pod_volumes::{PodVolumes, VolumePlan};
use crate::scheduling_cycle::{FitError, choose_node};
use crate::volume_moves::{is_movable_for_pod, request_volume_move};

/// Maximum number of changes that wait for the main loop. If there are more, the watches pause.
const EVENT_CHANNEL_CAPACITY: usize = 512;
/// Maximum number of changes that are handled before pods are scheduled again.
const MAX_EVENT_BATCH: usize = 256;
/// Maximum number of concurrent API writes, such as bindings and pod statuses.
const MAX_CONCURRENT_WRITES: usize = 64;
const API_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_BIND_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BIND_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum number of pods whose last message is remembered.
const MAX_REMEMBERED_PODS: usize = 1024;
/// Interval at which all unschedulable pods are tried again, even if nothing has changed.
const UNSCHEDULABLE_FLUSH_INTERVAL: Duration = Duration::from_secs(300);
/// The first and the longest pause after a provisioner could not create a volume on the selected node.
const PROVISIONING_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// How long the main loop sleeps if no pod waits for another attempt.
const IDLE_WAKEUP_INTERVAL: Duration = Duration::from_secs(3600);

/// Upstream's message for a pod that must not preempt others.
const PREEMPTION_NEVER_MESSAGE: &str = "preemption: not eligible due to preemptionPolicy=Never.";

/// The result of an API write that ran in the background.
enum FinishedWrite {
    PodBound {
        key: NamespacedName,
        pod: Arc<Pod>,
        node: String,
        plan: VolumePlan,
        result: Result<(), ApiWriteError>,
    },
    /// Contains the event that reports the deletion.
    PodDeleted(ApiEvent),
    /// `requesting_pod` is the pod for which `pod` was to be deleted.
    PodNotDeleted {
        requesting_pod: NamespacedName,
        pod: Arc<Pod>,
    },
    SelectedNodeWritten {
        key: NamespacedName,
        claims: Vec<String>,
        result: Result<(), ApiWriteError>,
    },
    StatusWritten,
    VolumeMoveRequested,
}

/// Why an API write failed. The error was already logged.
#[derive(Debug, thiserror::Error)]
enum ApiWriteError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Timeout(#[from] Elapsed),
}

pub(crate) struct SchedulerLoop {
    client: ApiClient,
    scheduler_name: String,
    cache: SchedulerCache,
    rng: StdRng,
    metrics: Arc<SchedulerMetrics>,
    running_writes: JoinSet<FinishedWrite>,
    /// Pods with the time of their next attempt.
    retry_queue: BTreeSet<(Instant, NamespacedName)>,
    /// The last message about each unschedulable pod, with the pod's UID.
    last_messages: BTreeMap<NamespacedName, (Option<String>, String)>,
    /// Pods for which a provisioner could not create a volume: the number of failures, and when another node
    /// may be selected.
    provision_retries: BTreeMap<NamespacedName, (u32, Instant)>,
}

impl SchedulerLoop {
    pub(crate) fn new(config: SchedulerConfig, client: ApiClient) -> Self {
        Self {
            client,
            cache: SchedulerCache::new(config.name.clone()),
            scheduler_name: config.name,
            rng: config.seed.map_or_else(rand::make_rng, StdRng::seed_from_u64),
            metrics: config.metrics,
            running_writes: JoinSet::new(),
            retry_queue: BTreeSet::new(),
            last_messages: BTreeMap::new(),
            provision_retries: BTreeMap::new(),
        }
    }

    /// Runs until `shutdown` is cancelled. All tasks that were started here then end too.
    pub(crate) async fn run(mut self, pods: SharedWatch<Pod>, shutdown: CancellationToken) {
        let mut tasks = JoinSet::new();
        let (pod_events, event_writer) = EventRecorder::new(self.client.clone());
        tasks.spawn(event_writer);
        let (sender, mut cluster_events) = mpsc::channel(EVENT_CHANNEL_CAPACITY);
        let _watches = start_watches(&self.client, pods, sender);
        let mut flush = tokio::time::interval(UNSCHEDULABLE_FLUSH_INTERVAL);
        let mut batch = Vec::with_capacity(MAX_EVENT_BATCH);
        loop {
            let wakeup_time = self
                .retry_queue
                .first()
                .map_or_else(|| Instant::now() + IDLE_WAKEUP_INTERVAL, |(time, _)| *time);
            tokio::select! {
                () = shutdown.cancelled() => return,
                count = cluster_events.recv_many(&mut batch, MAX_EVENT_BATCH) => {
                    if count == 0 {
                        return;
                    }
                    batch.drain(..).for_each(|event| self.cache.apply_event(*event));
                }
                Some(result) = self.running_writes.join_next() => {
                    if let Ok(finished_write) = result {
                        self.handle_finished_write(finished_write, &pod_events);
                    }
                }
                _ = flush.tick() => self.cache.move_all_to_active(),
                () = tokio::time::sleep_until(wakeup_time) => self.activate_due_pods(Instant::now()),
            }
            self.schedule_active_pods(&pod_events);
        }
    }

    fn activate_due_pods(&mut self, now: Instant) {
        while let Some((attempt_time, key)) = self.retry_queue.first().cloned() {
            if attempt_time > now {
                break;
            }
            self.retry_queue.remove(&(attempt_time, key.clone()));
            self.cache.activate_pod(key);
        }
    }

    /// Schedules all pods that need a node, one after the other and with the same snapshot.
    fn schedule_active_pods(&mut self, pod_events: &EventRecorder) {
        if !self.cache.has_synced()
            || !self.cache.has_active_pods()
            || self.running_writes.len() >= MAX_CONCURRENT_WRITES
        {
            return;
        }
        let mut snapshot = self.cache.snapshot();
        for (key, pod) in self.cache.take_active_pods() {
            let _span = tracing::debug_span!("schedule", namespace = %key.0, pod = %key.1).entered();
            if self.running_writes.len() >= MAX_CONCURRENT_WRITES {
                self.cache.activate_pod(key);
                continue;
            }
            if assigned_node(&pod).is_some() {
                self.replace_pod_on_unsuitable_node(&key, pod, &mut snapshot, pod_events);
                self.cache.add_unschedulable(key);
                continue;
            }
            let attempt = self.cache.start_attempt(&key);
            let volumes = match self.cache.pod_volumes(&key, &pod) {
                Ok(volumes) => volumes,
                Err(error) => {
                    let message = format!("0/{0} nodes are available: {error}.", snapshot.nodes.len());
                    self.report_unschedulable(&key, pod, attempt, message, pod_events);
                    self.cache.add_unschedulable(key);
                    continue;
                }
            };
            if let Some(retry_time) = self.provisioning_retry_time(&key, volumes.provisioning_failures()) {
                self.cache.add_unschedulable(key.clone());
                self.retry_queue.insert((retry_time, key));
                continue;
            }
            let choice = choose_node(&self.cache, &key, &pod, &volumes, &mut snapshot, &mut self.rng);
            self.metrics.record_algorithm(attempt);
            match choice {
                Ok(node) => self.assign_pod(key, pod, attempt, &volumes, &node, &mut snapshot),
                Err(FitError(message)) => {
                    let competing_pods = self.cache.competing_nominated_pods(&key, &pod);
                    let snapshot_with_competing_pods =
                        (!competing_pods.is_empty()).then(|| snapshot.with_pods(competing_pods));
                    let preemption_message = self.preempt_pods(
                        &key,
                        &pod,
                        snapshot_with_competing_pods.as_ref().unwrap_or(&snapshot),
                    );
                    let message =
                        preemption_message.map_or(message.clone(), |reason| format!("{message} {reason}"));
                    self.report_unschedulable(&key, pod, attempt, message, pod_events);
                    self.cache.add_unschedulable(key);
                }
            }
        }
    }

    /// Binds a pod to a node. If an external provisioner has to create a volume first, selects the node for
    /// its claims instead.
    fn assign_pod(
        &mut self,
        key: NamespacedName,
        pod: Arc<Pod>,
        attempt: SchedulingAttempt,
        volumes: &PodVolumes,
        node: &str,
        snapshot: &mut ClusterSnapshot,
    ) {
        let node_info = snapshot.nodes.iter().find(|info| info.name == node);
        let plan = node_info.and_then(|info| volumes.plan_for_node(info).ok()).unwrap_or_default();
        if plan.external_claims.is_empty() {
            self.cache.assume_pod(key.clone(), &pod, node);
            self.cache.volume_cache_mut().assume_reservations(&plan);
            snapshot.add_pod(node, pod.clone());
            self.start_binding(key, pod, attempt, node.to_owned(), plan, volumes.pending_claims.clone());
            return;
        }
        // The provisioner either creates the volumes or removes the node from the claims. Both changes cause
        // the pod to be scheduled again.
        self.cache.set_nominated_node(&key, Some(node.to_owned()));
        let pending_volumes: Vec<String> = plan
            .external_claims
            .iter()
            .map(|claim| {
                format!("{} to create a volume for persistentvolumeclaim {:?}", claim.provisioner, claim.name)
            })
            .collect();
        let message = format!("waiting on node {node} for {}", pending_volumes.join(" and "));
        self.write_unschedulable_status(&key, &pod, &message);
        let claim_names: Vec<String> = plan
            .external_claims
            .into_iter()
            .filter(|claim| !claim.is_node_in_claim)
            .map(|claim| claim.name)
            .collect();
        self.cache.add_unschedulable(key.clone());
        if !claim_names.is_empty() {
            self.cache.volume_cache_mut().assume_selected_node(&key.0, &claim_names, node);
            self.start_writing_selected_node(key, pod, claim_names, node.to_owned());
        }
    }

    fn start_writing_selected_node(
        &mut self,
        key: NamespacedName,
        pod: Arc<Pod>,
        claims: Vec<String>,
        node: String,
    ) {
        let client = self.client.clone();
        let write = async move {
            let work = write_selected_node(client, &pod, &claims, &node);
            let result = with_write_timeout("write selected node to claims", work).await;
            FinishedWrite::SelectedNodeWritten { key, claims, result }
        };
        self.running_writes.spawn(write.in_current_span());
    }

    /// Returns the time at which another node may be selected for new volumes, after provisioners have failed
    /// `failure_count` times. `None` means now.
    fn provisioning_retry_time(&mut self, key: &NamespacedName, failure_count: u32) -> Option<Instant> {
        if failure_count == 0 {
            self.provision_retries.remove(key);
            return None;
        }
        let now = Instant::now();
        if self.provision_retries.len() >= MAX_REMEMBERED_PODS {
            self.provision_retries.retain(|_, (_, retry_time)| *retry_time > now);
        }
        let (initial_backoff, max_backoff) = PROVISIONING_BACKOFF;
        let entry = self.provision_retries.entry(key.clone()).or_insert((0, now));
        if entry.0 != failure_count {
            *entry =
                (failure_count, now + sys::doubled_delay(initial_backoff, failure_count - 1, max_backoff));
        }
        Some(entry.1).filter(|retry_time| *retry_time > now)
    }

    /// Handles a pod whose image has no variant for its node, if a different node can run it. A pod with a
    /// controller is deleted, so that the controller replaces it. For other pods, an event tells the user to
    /// create the pod again. New local volumes move with their pod.
    fn replace_pod_on_unsuitable_node(
        &mut self,
        key: &NamespacedName,
        pod: Arc<Pod>,
        snapshot: &mut ClusterSnapshot,
        pod_events: &EventRecorder,
    ) {
        // A static pod cannot run on another node.
        if is_mirror_pod(&pod) {
            return;
        }
        let current_node = assigned_node(&pod).unwrap_or_default().to_owned();
        let Some(reason) = self.cache.nodes_excluded_by_images(&pod, snapshot).remove(&current_node) else {
            return;
        };
        let mut unbound_pod = (*pod).clone();
        unbound_pod.spec.get_or_insert_default().node_name = None;
        let Ok(mut volumes) = self.cache.pod_volumes(key, &unbound_pod) else { return };
        let owner_kind = controller_of(&pod.metadata).map(|owner| owner.kind.as_str());
        let is_replaced =
            matches!(owner_kind, Some("ReplicaSet" | "ReplicationController" | "StatefulSet" | "Job"));
        let Some(node) = snapshot.nodes.iter().find(|node| node.name == current_node) else { return };
        let new_volumes: Vec<_> = volumes
            .bound_volumes
            .extract_if(.., |volume| is_replaced && is_movable_for_pod(volume, &pod, &node.pods))
            .collect();
        let Ok(new_node) = choose_node(&self.cache, key, &unbound_pod, &volumes, snapshot, &mut self.rng)
        else {
            return;
        };
        let reason = reason.trim_start_matches("node(s) had ");
        let consequence = if let Some(volume) = new_volumes.first().cloned() {
            let client = self.client.clone();
            self.running_writes.spawn(async move {
                // After a failure, the next change of the pod or the volume causes another attempt.
                let _ =
                    with_write_timeout("move volume", request_volume_move(client, &volume, &new_node)).await;
                FinishedWrite::VolumeMoveRequested
            });
            "The pod's new volumes are moved to a suitable node."
        } else if is_replaced {
            "The pod is deleted, so that another one starts on a suitable node."
        } else {
            "Create the pod again: it will go to a suitable node."
        };
        let message = format!("Node {current_node} has {reason}. {consequence}");
        let event = ApiEvent::warning(&self.scheduler_name, &*pod, "ImagePlatformMismatch", message);
        if is_replaced && new_volumes.is_empty() {
            self.start_deleting_pod(key.clone(), pod, DeletionCause::UnsuitableNode, event);
        } else if self.is_new_message(key, &pod, &event.message) {
            pod_events.record(event);
        }
    }

    /// Preempts pods of lower priority if that makes the pod fit, or returns the reason why not.
    fn preempt_pods(
        &mut self,
        key: &NamespacedName,
        pod: &Arc<Pod>,
        snapshot: &ClusterSnapshot,
    ) -> Option<String> {
        if !can_preempt(pod) {
            return Some(PREEMPTION_NEVER_MESSAGE.to_owned());
        }
        if snapshot.nodes.is_empty() || self.cache.is_waiting_for_victims(key, pod) {
            return None;
        }
        let plan = match select_preemption_candidate(pod, snapshot, &self.cache.disruption_budgets()) {
            Ok(plan) => plan,
            Err(error) => {
                self.cache.set_nominated_node(key, None);
                return Some(error.to_string());
            }
        };
        tracing::debug!(node = %plan.node, victims = plan.victims.len(), "preempting pods");
        for victim in plan.victims {
            if victim.metadata.deletion_timestamp.is_none() && !self.cache.is_being_deleted(&victim) {
                let message =
                    format!("Preempted by pod {} on node {}", pod.uid().unwrap_or_default(), plan.node);
                let event = ApiEvent::normal(&self.scheduler_name, &*victim, "Preempted", message);
                self.start_deleting_pod(key.clone(), victim, DeletionCause::PreemptedBy(pod.clone()), event);
            }
        }
        self.cache.set_nominated_node(key, Some(plan.node));
        None
    }

    fn start_deleting_pod(
        &mut self,
        requesting_pod: NamespacedName,
        pod: Arc<Pod>,
        cause: DeletionCause,
        event: ApiEvent,
    ) {
        self.cache.set_being_deleted(&pod, true);
        let (client, scheduler) = (self.client.clone(), self.scheduler_name.clone());
        let write = async move {
            let result =
                with_write_timeout("delete pod", delete_pod_for_cause(client, &pod, &cause, &scheduler))
                    .await;
            match result {
                Ok(true) => FinishedWrite::PodDeleted(event),
                Ok(false) | Err(_) => FinishedWrite::PodNotDeleted { requesting_pod, pod },
            }
        };
        self.running_writes.spawn(write.in_current_span());
    }

    /// The pod is bound last, because its kubelet would report a failure while a claim has no volume.
    fn start_binding(
        &mut self,
        key: NamespacedName,
        pod: Arc<Pod>,
        attempt: SchedulingAttempt,
        node: String,
        plan: VolumePlan,
        pending_claims: Vec<String>,
    ) {
        let (client, metrics, profile) =
            (self.client.clone(), self.metrics.clone(), self.scheduler_name.clone());
        let write = async move {
            let work = async {
                reserve_volumes(client.clone(), &plan.bindings).await?;
                write_selected_node(client.clone(), &pod, &plan.claims_to_provision, &node).await?;
                wait_for_bound_claims(client.clone(), &pod, &pending_claims).await;
                bind_pod(client, &pod, &node).await
            };
            let result = with_write_timeout("bind pod", work).await;
            if result.is_ok() {
                tracing::debug!(%node, "bound pod");
            }
            let outcome =
                if result.is_ok() { AttemptResult::Scheduled } else { AttemptResult::BindingFailed };
            metrics.record_result(&profile, attempt, outcome);
            FinishedWrite::PodBound { key, pod, node, plan, result }
        };
        self.running_writes.spawn(write.in_current_span());
    }

    fn report_unschedulable(
        &mut self,
        key: &NamespacedName,
        pod: Arc<Pod>,
        attempt: SchedulingAttempt,
        message: String,
        pod_events: &EventRecorder,
    ) {
        self.metrics.record_result(&self.scheduler_name, attempt, AttemptResult::Unschedulable);
        if self.write_unschedulable_status(key, &pod, &message) && self.is_new_message(key, &pod, &message) {
            let component = &self.scheduler_name;
            pod_events.record(ApiEvent::warning(component, &*pod, "FailedScheduling", message));
        }
    }

    /// Whether the message differs from the last one about the pod. The pod's status in the cache may be
    /// outdated, so it cannot answer this.
    fn is_new_message(&mut self, key: &NamespacedName, pod: &Pod, message: &str) -> bool {
        if self.last_messages.len() >= MAX_REMEMBERED_PODS {
            self.last_messages.clear();
        }
        let last_message = (pod.uid(), message.to_owned());
        self.last_messages.insert(key.clone(), last_message.clone()) != Some(last_message)
    }

    /// Writes the reason into the status of an unschedulable pod. Returns false if the status already
    /// contains it.
    fn write_unschedulable_status(&mut self, key: &NamespacedName, pod: &Pod, message: &str) -> bool {
        let nominated_node = self.cache.nominated_node(key);
        let Some(status) = with_unschedulable_status(pod, message, nominated_node, Timestamp::now()) else {
            return false;
        };
        tracing::debug!(reason = %message, "found no node");
        let client = self.client.clone();
        let write = async move {
            // After a timeout, the next change of the pod causes another attempt.
            let _ = tokio::time::timeout(API_WRITE_TIMEOUT, write_pod_status(client, status)).await;
            FinishedWrite::StatusWritten
        };
        self.running_writes.spawn(write.in_current_span());
        true
    }

    fn handle_finished_write(&mut self, finished_write: FinishedWrite, pod_events: &EventRecorder) {
        let (key, pod, node, plan, result) = match finished_write {
            FinishedWrite::PodBound { key, pod, node, plan, result } => (key, pod, node, plan, result),
            FinishedWrite::PodDeleted(event) => return pod_events.record(event),
            FinishedWrite::PodNotDeleted { requesting_pod, pod } => {
                self.cache.set_being_deleted(&pod, false);
                self.retry_queue.insert((Instant::now() + MAX_BIND_BACKOFF, requesting_pod));
                return;
            }
            FinishedWrite::SelectedNodeWritten { key, claims, result: Err(_) } => {
                self.cache.volume_cache_mut().forget_selected_node(&key.0, &claims);
                self.retry_queue.insert((Instant::now() + MAX_BIND_BACKOFF, key));
                return;
            }
            FinishedWrite::SelectedNodeWritten { .. }
            | FinishedWrite::StatusWritten
            | FinishedWrite::VolumeMoveRequested => return,
        };
        match result {
            Ok(()) => {
                let message = format!("Successfully assigned {}/{} to {node}", key.0, key.1);
                pod_events.record(ApiEvent::normal(&self.scheduler_name, &*pod, "Scheduled", message));
            }
            Err(_) => {
                self.cache.forget_reservations(&plan);
                if !self.cache.forget_pod(&key, &pod.uid().unwrap_or_default()) {
                    return;
                }
                let failures = self.cache.count_bind_failure(&key);
                let backoff = sys::doubled_delay(INITIAL_BIND_BACKOFF, failures - 1, MAX_BIND_BACKOFF);
                self.cache.add_unschedulable(key.clone());
                self.retry_queue.insert((Instant::now() + backoff, key));
            }
        }
    }
}

/// Waits for an API write, and logs why it failed.
async fn with_write_timeout<T>(
    action: &str,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiWriteError> {
    let timeout_result = tokio::time::timeout(API_WRITE_TIMEOUT, work).await;
    let result = timeout_result.map_err(ApiWriteError::from).and_then(|result| Ok(result?));
    result.inspect_err(|error| tracing::debug!(%error, "cannot {action}"))
}
