//! What the pod workers of this node share: the configuration, clients, and the list of pods with the resources
//! that they use.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use api_client::pod::is_pod_finished;
use api_client::watch::ObjectStore;
use api_client::{ApiClient, ApiEvent, EventRecorder};
use csi::CsiManager;
use devices::DeviceManager;
use k8s_openapi::api::core::v1::{EventSource, ObjectReference, Pod, Service};
use kube_core::{Resource, ResourceExt};
use local_volumes::{LocalVolumes, VolumeCopyService};
use machine_monitor::WorkloadMonitor;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::container::env::NodeCapacity;
use crate::container::pull_records::PullRecords;
use crate::metrics::counters::{KubeletCounters, ProbeCounters};
use crate::metrics::instrumented_runtime::InstrumentedRuntime;
use crate::node::machine_info::MachineInfo;
use crate::node::pressure::NodePressure;
use crate::node::resize::{self, CpuAndMemory, DeferredResize, PendingResize};
use crate::node::stats::CpuUsageHistory;
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::types::{KubernetesEvent, PodFailure, ProbeType};
use crate::static_pods::mirror_pod_cache::MirrorPods;
use crate::volumes::object_sources::ApiObjectSources;
use crate::{KubeletConfig, PodNetwork};

/// This node, as its kubelet sees it.
pub struct LocalNode {
    pub(crate) config: Arc<KubeletConfig>,
    pub(crate) client: ApiClient,
    pub(crate) runtime: Arc<dyn runtime::ContainerRuntime>,
    pub(crate) network: Arc<dyn PodNetwork>,
    pub(crate) sources: Arc<ApiObjectSources>,
    pub(crate) local_volumes: LocalVolumes,
    /// Erases volume data to make room. It asks other nodes whether a copy is dispensable.
    pub(crate) copy_service: Mutex<Weak<VolumeCopyService>>,
    pub(crate) csi: Arc<CsiManager>,
    pub(crate) devices: DeviceManager,
    pub(crate) recorder: EventRecorder,
    pub(crate) services: ObjectStore<Service>,
    pub(crate) capacity: NodeCapacity,
    pub(crate) cpu_usage_history: CpuUsageHistory,
    pub(crate) counters: Arc<KubeletCounters>,
    pub(crate) workloads: WorkloadMonitor,
    has_listed_pods: AtomicBool,
    /// New pods are rejected, because all pods of the node are being terminated.
    is_shutting_down: AtomicBool,
    /// No further pod gets a worker, because the machine shuts down. Changed while `pod_workers` is locked.
    has_stopped_starting_pods: AtomicBool,
    /// The resources that the node is running out of.
    pub(crate) pressure: watch::Sender<NodePressure>,
    /// When each image was last seen in use, by image ID. Locked while images are removed.
    pub(crate) image_use_times: tokio::sync::Mutex<HashMap<String, Instant>>,
    pub(crate) pull_records: PullRecords,
    /// When a container has last started without its registry, by the registry's host.
    pub(crate) registry_outages: Mutex<HashMap<String, Instant>>,
    /// The CPU shares that all Burstable pods have together, once they are set. Locked while they change.
    pub(crate) burstable_cpu_shares: tokio::sync::Mutex<Option<u64>>,
    event_writer_task: Mutex<Option<EventWriterTask>>,
    pod_workers: Mutex<HashMap<String, PodWorkerHandle>>,
    pub(crate) mirror_pods: MirrorPods,
    /// Notified when resources for other pods may have become available.
    pub(crate) resources_released: watch::Sender<()>,
}

/// The task that writes events to the API.
pub type EventWriterTask = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// A change of a pod that its worker has to handle.
pub enum PodUpdate {
    Changed(Arc<Pod>),
    /// The API no longer has the pod, or its file no longer defines it.
    Deleted,
    /// The node ends the pod with phase `Failed`.
    Fail(PodFailure),
    /// The machine shuts down, and the pod's containers have to stop within this time.
    NodeShutdown(Duration),
}

/// The channel to the worker of a pod, and the latest version of the pod.
struct PodWorkerHandle {
    pod: Arc<Pod>,
    updates: mpsc::UnboundedSender<PodUpdate>,
    /// The CPU and memory that the node has allocated to the pod. An in-place resize changes it.
    allocated_requests: CpuAndMemory,
    /// The last version of the pod whose requests the node has allocated.
    allocated_pod: Arc<Pod>,
    deferred_resize: Option<DeferredResize>,
    /// The pod was admitted, and uses resources and ports of the node until its containers have ended.
    is_active: bool,
    netns: Option<PathBuf>,
    probe_counters: Vec<Arc<ProbeCounters>>,
}

impl LocalNode {
    pub(crate) fn new(
        config: KubeletConfig,
        client: ApiClient,
        runtime: Arc<dyn runtime::ContainerRuntime>,
        network: Arc<dyn PodNetwork>,
    ) -> LocalNode {
        let (recorder, events) = EventRecorder::new(client.clone());
        let capacity = config.node_allocatable(&MachineInfo::read(&config)).node_capacity();
        let sources = Arc::new(ApiObjectSources::new(client.clone()));
        let counters = Arc::new(KubeletCounters::default());
        LocalNode {
            csi: Arc::new(CsiManager::new(
                &config.kubelet_dir,
                &config.node_name,
                client.clone(),
                sources.clone(),
            )),
            devices: DeviceManager::new(&config.state_dir, config.devices.clone()),
            local_volumes: LocalVolumes::with_identity(&config.state_dir, config.volume_identity.clone()),
            copy_service: Mutex::default(),
            pull_records: PullRecords::new(&config.state_dir),
            registry_outages: Mutex::default(),
            config: Arc::new(config),
            sources,
            client,
            runtime: Arc::new(InstrumentedRuntime { runtime, counters: counters.clone() }),
            counters,
            workloads: WorkloadMonitor::default(),
            network,
            recorder,
            services: ObjectStore::default(),
            capacity,
            cpu_usage_history: CpuUsageHistory::default(),
            has_listed_pods: AtomicBool::new(false),
            is_shutting_down: AtomicBool::new(false),
            has_stopped_starting_pods: AtomicBool::new(false),
            pressure: watch::Sender::default(),
            image_use_times: tokio::sync::Mutex::default(),
            burstable_cpu_shares: tokio::sync::Mutex::default(),
            event_writer_task: Mutex::new(Some(Box::pin(events))),
            pod_workers: Mutex::new(HashMap::new()),
            mirror_pods: MirrorPods::default(),
            resources_released: watch::Sender::new(()),
        }
    }

    /// Returns the pods that have a worker.
    pub(crate) fn pods(&self) -> Vec<Arc<Pod>> {
        self.pod_workers.lock().values().map(|handle| handle.pod.clone()).collect()
    }

    /// Returns the pod with this name. If older pods of the same name still exist, it is the newest one.
    pub(crate) fn find_pod(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let pods = self.pod_workers.lock();
        let matching_pods = pods.values().map(|handle| &handle.pod);
        let matching_pods = matching_pods.filter(|pod| pod.metadata.name.as_deref() == Some(name));
        let matching_pods = matching_pods.filter(|pod| pod.metadata.namespace.as_deref() == Some(namespace));
        matching_pods.max_by_key(|pod| pod.metadata.creation_timestamp.clone()).cloned()
    }

    /// Whether the API has sent a complete list of this node's pods.
    pub(crate) fn has_listed_pods(&self) -> bool {
        self.has_listed_pods.load(Ordering::Relaxed)
    }

    pub(crate) async fn wait_until_pods_listed(&self) {
        // The wait cannot fail, because `self` holds the sender.
        let _ = self.resources_released.subscribe().wait_for(|()| self.has_listed_pods()).await;
    }

    pub(crate) fn mark_pods_listed(&self) {
        self.has_listed_pods.store(true, Ordering::Relaxed);
        self.resources_released.send_replace(());
    }

    /// Returns the task that writes events to the API. The first caller has to run it, the others get `None`.
    pub(crate) fn take_event_writer_task(&self) -> Option<EventWriterTask> {
        self.event_writer_task.lock().take()
    }

    /// Returns the node's main address, or an empty string if it has none.
    pub(crate) fn host_ip(&self) -> String {
        self.config.addresses.first().map(IpAddr::to_string).unwrap_or_default()
    }

    /// Records an event about a pod or one of its containers.
    pub(crate) fn record_pod_event(&self, pod: &Pod, event: KubernetesEvent) {
        let KubernetesEvent { reason, message: text, container, .. } = &event;
        tracing::debug!(pod = namespaced_name(pod), container, %reason, text, "recording event");
        let involved_object = ObjectReference {
            field_path: event.container.as_ref().map(|name| format!("spec.containers{{{name}}}")),
            ..pod.object_ref(&())
        };
        self.recorder.record(self.new_event(involved_object, event.is_warning, event.reason, event.message));
    }

    /// Records the event about a pod that the node terminates or rejects.
    pub(crate) fn record_pod_failure(&self, pod: &Pod, failure: PodFailure) {
        let PodFailure { reason, message, event_annotations: annotations, .. } = failure;
        let event = self.new_event(pod.object_ref(&()), true, reason, message);
        self.recorder.record(ApiEvent { annotations, ..event });
    }

    /// Records an event about this node.
    pub(crate) fn record_node_event(&self, is_warning: bool, reason: Cow<'static, str>, message: String) {
        let name = Some(self.config.node_name.clone());
        // `kubectl describe node` looks for events with the name as UID, as upstream's kubelet writes them.
        let involved_object = ObjectReference {
            kind: Some("Node".to_owned()),
            uid: name.clone(),
            name,
            ..ObjectReference::default()
        };
        self.recorder.record(self.new_event(involved_object, is_warning, reason, message));
    }

    fn new_event(
        &self,
        involved_object: ObjectReference,
        is_warning: bool,
        reason: Cow<'static, str>,
        message: String,
    ) -> ApiEvent {
        let source =
            EventSource { component: Some("kubelet".to_owned()), host: Some(self.config.node_name.clone()) };
        let involved_object = Box::new(involved_object);
        ApiEvent { source, involved_object, is_warning, reason, message, annotations: BTreeMap::new() }
    }

    /// Returns the path of a pod's network namespace, for connections into it.
    pub(crate) fn pod_netns(&self, uid: &str) -> Option<PathBuf> {
        self.pod_workers.lock().get(uid).and_then(|handle| handle.netns.clone())
    }

    pub(crate) fn set_pod_netns(&self, uid: &str, netns: Option<PathBuf>) {
        if let Some(handle) = self.pod_workers.lock().get_mut(uid) {
            handle.netns = netns;
        }
    }

    /// Returns the counters of a probe, which exist as long as the pod.
    pub(crate) fn probe_counters(
        &self,
        uid: &str,
        container: &str,
        probe_type: ProbeType,
    ) -> Option<Arc<ProbeCounters>> {
        let mut pods = self.pod_workers.lock();
        let probes = &mut pods.get_mut(uid)?.probe_counters;
        if let Some(probe) =
            probes.iter().find(|probe| probe.container == container && probe.probe_type == probe_type)
        {
            return Some(probe.clone());
        }
        probes.push(Arc::new(ProbeCounters::new(container, probe_type)));
        probes.last().cloned()
    }

    pub(crate) fn list_probe_counters(&self) -> Vec<(Arc<Pod>, Arc<ProbeCounters>)> {
        let pods = self.pod_workers.lock();
        let probes = pods
            .values()
            .flat_map(|handle| handle.probe_counters.iter().map(|probe| (handle.pod.clone(), probe.clone())));
        probes.collect()
    }

    /// Allocates the requested CPU and memory to a running pod, if the node has enough.
    pub(crate) fn allocate_requests(&self, uid: &str, pod: &Arc<Pod>) -> Result<(), PendingResize> {
        let mut pods = self.pod_workers.lock();
        let Some(handle) = pods.get(uid) else { return Ok(()) };
        let (request, allocated) =
            (DeferredResize::new(pod, handle.deferred_resize), handle.allocated_requests);
        let mut result = Ok(());
        if request.requests != allocated {
            let others =
                pods.iter().filter(|(other_uid, other)| *other_uid != uid && !is_pod_finished(&other.pod));
            let used = others
                .clone()
                .map(|(_, other)| other.allocated_requests)
                .fold(allocated, resize::add_requests);
            let deferred =
                others.filter_map(|(_, other)| Some((other.deferred_resize?, other.allocated_requests)));
            let used = resize::reserve_for_earlier_resizes(used, request, deferred.collect(), self.capacity);
            let used_by_others = resize::subtract_requests(used, allocated);
            result = resize::check_resize_fits(request.requests, allocated, used_by_others, self.capacity);
        }
        let Some(handle) = pods.get_mut(uid) else { return Ok(()) };
        let was_deferred = handle.deferred_resize.is_some();
        handle.deferred_resize = result.is_err().then_some(request);
        if result.is_ok() {
            (handle.allocated_pod, handle.allocated_requests) = (pod.clone(), request.requests);
            if was_deferred || request.requests != allocated {
                self.resources_released.send_replace(());
            }
        }
        result
    }

    /// Counts a pod's resources as used, without checking whether they are available.
    pub(crate) fn mark_pod_active(&self, uid: &str) {
        if let Some(handle) = self.pod_workers.lock().get_mut(uid) {
            handle.is_active = true;
        }
    }

    /// Reserves the node's resources for a pod, if `check` accepts the pod beside the other active pods.
    pub(crate) fn reserve_resources<E>(
        &self,
        uid: &str,
        check: impl FnOnce(Vec<Arc<Pod>>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut pods = self.pod_workers.lock();
        let other_pods = pods.iter().filter(|(other_uid, handle)| {
            *other_uid != uid && handle.is_active && !is_pod_finished(&handle.pod)
        });
        check(other_pods.map(|(_, handle)| handle.allocated_pod.clone()).collect())?;
        if let Some(handle) = pods.get_mut(uid) {
            handle.is_active = true;
        }
        Ok(())
    }

    /// Frees the resources of a pod whose containers have all ended.
    pub(crate) fn release_resources(&self, uid: &str) {
        if let Some(handle) = self.pod_workers.lock().get_mut(uid) {
            handle.is_active = false;
        }
        self.resources_released.send_replace(());
    }

    /// Waits until none of these pods uses resources of the node.
    pub(crate) async fn wait_until_released(&self, uids: &[String]) {
        let mut releases = self.resources_released.subscribe();
        loop {
            releases.borrow_and_update();
            let is_active =
                |uid: &String| self.pod_workers.lock().get(uid).is_some_and(|handle| handle.is_active);
            if !uids.iter().any(is_active) || releases.changed().await.is_err() {
                return;
            }
        }
    }

    /// Terminates a pod, whose phase then becomes Failed.
    pub(crate) fn fail_pod(&self, uid: &str, failure: PodFailure) {
        self.notify_worker(uid, PodUpdate::Fail(failure));
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Ordering::Relaxed)
    }

    /// Sets whether new pods are rejected because the node is shutting down.
    pub(crate) fn set_shutting_down(&self, is_shutting_down: bool) {
        self.is_shutting_down.store(is_shutting_down, Ordering::Relaxed);
        // Static pods start again after a cancelled shutdown.
        self.resources_released.send_replace(());
    }

    /// Leaves new pods pending until the next boot. Returns the pods that have a worker.
    pub(crate) fn stop_starting_pods(&self) -> Vec<Arc<Pod>> {
        let pods = self.pod_workers.lock();
        self.has_stopped_starting_pods.store(true, Ordering::Relaxed);
        pods.values().map(|handle| handle.pod.clone()).collect()
    }

    /// Stops a pod's containers until the next boot.
    pub(crate) fn stop_pod_for_shutdown(&self, uid: &str, limit: Duration) {
        self.notify_worker(uid, PodUpdate::NodeShutdown(limit));
    }

    /// Returns the pods that use resources of the node. A pod that waits for a resize has its allocated resources.
    pub(crate) fn active_pods(&self) -> Vec<Arc<Pod>> {
        let pods = self.pod_workers.lock();
        let with_allocated_resources = |handle: &PodWorkerHandle| {
            if handle.deferred_resize.is_none() {
                return handle.pod.clone();
            }
            Arc::new(resize::with_resources(&handle.pod, &resize::requested_resources(&handle.allocated_pod)))
        };
        pods.values().filter(|handle| handle.is_active).map(with_allocated_resources).collect()
    }

    /// Stores the current version of a pod and passes it to the pod's worker. If the pod has none, returns the
    /// channel for a new worker, which the caller has to start.
    pub(crate) fn update_pod(&self, pod: &Arc<Pod>) -> Option<mpsc::UnboundedReceiver<PodUpdate>> {
        let uid = pod.uid().unwrap_or_default();
        let mut pods = self.pod_workers.lock();
        if let Some(handle) = pods.get_mut(&uid) {
            handle.pod = pod.clone();
            self.resources_released.send_replace(());
            if handle.updates.send(PodUpdate::Changed(pod.clone())).is_ok() {
                return None;
            }
        }
        if self.has_stopped_starting_pods.load(Ordering::Relaxed) {
            return None;
        }
        let (updates, worker_updates) = mpsc::unbounded_channel();
        // A pod from before a restart of the agent keeps its resources, so that they are not given to a new
        // pod.
        let is_active =
            pod.status.as_ref().is_some_and(|status| status.start_time.is_some() && !is_pod_finished(pod));
        let allocated_pod = Arc::new(resize::with_resources(pod, &resize::allocated_resources(pod)));
        pods.insert(
            uid,
            PodWorkerHandle {
                pod: pod.clone(),
                updates,
                allocated_requests: resize::total_requests(&allocated_pod),
                allocated_pod,
                deferred_resize: None,
                is_active,
                netns: None,
                probe_counters: Vec::new(),
            },
        );
        Some(worker_updates)
    }

    /// Forgets a pod whose worker has finished.
    pub(crate) fn remove_pod(&self, uid: &str) {
        let handle = self.pod_workers.lock().remove(uid);
        if let Some(namespace) = handle.and_then(|handle| handle.pod.metadata.namespace.clone()) {
            self.sources.remove_unused_objects(&namespace, &self.pods());
        }
        self.resources_released.send_replace(());
    }

    /// Handles a pod that the API no longer has. Its resources are free immediately, because the scheduler no
    /// longer counts them either.
    pub(crate) fn handle_deleted_pod(&self, uid: &str) {
        self.notify_worker(uid, PodUpdate::Deleted);
        if !self.is_shutting_down() {
            self.release_resources(uid);
        }
    }

    /// Stops a static pod. It uses resources of the node until its containers have ended.
    pub(crate) fn stop_static_pod(&self, uid: &str) {
        self.notify_worker(uid, PodUpdate::Deleted);
    }

    fn notify_worker(&self, uid: &str, update: PodUpdate) {
        if let Some(handle) = self.pod_workers.lock().get(uid) {
            // The worker may have exited already.
            let _ = handle.updates.send(update);
        }
    }
}
