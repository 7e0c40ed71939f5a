//! Runs one pod: passes events to its state machine, executes the resulting actions, and publishes the pod's
//! status.

mod ended_containers;
mod measurements;
mod probe_and_hook_tasks;
mod volume_tasks;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_client::ResourceApi;
use api_client::pod::is_pod_finished;
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerUser, Pod, PodStatus};
use kube_core::ResourceExt;
use runtime::PodSandbox;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::container::resource_limits;
use crate::container::resources::ContainerResources;
use crate::container::start::{self, PodSandboxError, StartContainerJob, StartedContainer};
use crate::error_message::ErrorMessage;
use crate::metrics::counters::PodOperation;
use crate::node::local_node::{LocalNode, PodUpdate};
use crate::node::resize::{self, PendingResize, ResizableResources};
use crate::node::{pod_cgroups, shutdown};
use crate::pod::containers::find_container;
use crate::pod::files::PodDir;
use crate::pod::problem::PodProblem;
use crate::pod::source::is_static_pod;
use crate::pod::status::{self, PodStatusContext};
use crate::pod::status_manager::{self, DesiredPodStatus};
use crate::pod::{cleanup, recovery};
use crate::state_machine::pod_settings;
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::pod_state_machine::PodStateMachine;
use crate::state_machine::types::{KubeletClocks, KubernetesEvent, StateMachineAction, StateMachineEvent};
use crate::static_pods::mirror_pods;
use crate::volumes::{self, exposed_mounts, sync};

/// Result of a task that a worker has started.
enum TaskResult {
    Event(StateMachineEvent),
    SandboxCreated(Result<(PodSandbox, Vec<IpAddr>), PodSandboxError>),
    ContainerStarted { name: String, started: StartedContainer },
    VolumesNotExposed,
}

struct PodWorker {
    node: Arc<LocalNode>,
    /// The pod as the API has it, but with the resources that this node has granted.
    pod: Arc<Pod>,
    /// The pod exactly as the API has it.
    api_pod: Arc<Pod>,
    /// Tells the task that updates the pod's volumes about changed labels and annotations, which volumes can
    /// contain.
    volume_updates: watch::Sender<Arc<Pod>>,
    /// `None` once the task that updates the volumes has started.
    volume_update_receiver: Option<watch::Receiver<Arc<Pod>>>,
    /// Mounts the volumes for backup programs, until that succeeds or the pod ends.
    exposure_task: Option<AbortHandle>,
    /// True if `exposure_task` has to create the pod's directory for backup programs, because the first attempt has failed.
    is_exposed_dir_missing: bool,
    granted_resources: ResizableResources,
    pending_resize: Option<PendingResize>,
    uid: String,
    pod_dir: PodDir,
    state_machine: PodStateMachine,
    /// The start of the state machine's monotonic clock.
    clock_start: Instant,
    /// When a new pod arrived. `None` once it has run, and for a pod that an earlier agent started.
    first_seen_at: Option<Instant>,
    sandbox: Option<PodSandbox>,
    /// The main address is the first one.
    pod_ips: Vec<IpAddr>,
    /// The user of each container's last run, by the container's name.
    container_users: HashMap<String, ContainerUser>,
    status_request: watch::Sender<DesiredPodStatus>,
    /// `None` for a static pod, whose status goes to its mirror pod.
    status_writer: Option<AbortHandle>,
    is_api_object_deleted: watch::Receiver<bool>,
    task_results: mpsc::UnboundedSender<TaskResult>,
    tasks: JoinSet<()>,
    probe_tasks: HashMap<String, AbortHandle>,
    /// Cancels the image pulls of each container's last start.
    pull_cancellations: HashMap<String, CancellationToken>,
    /// The last problem of the pod itself and of each container.
    last_problems: HashMap<Option<String>, PodProblem>,
}

/// Runs one pod from admission to cleanup.
pub async fn run_pod_worker(
    node: Arc<LocalNode>,
    pod: Arc<Pod>,
    mut updates: mpsc::UnboundedReceiver<PodUpdate>,
) {
    let (result_sender, mut results) = mpsc::unbounded_channel();
    let mut worker = PodWorker::new(node, pod, result_sender).await;
    let (mut is_api_object_deleted, mut released_resources) =
        (worker.is_api_object_deleted.clone(), worker.node.resources_released.subscribe());
    let (mut volume_changes, may_use_csi) =
        (worker.node.csi.retry_signal(), worker.has_volume(volumes::may_be_csi_volume));
    worker.resume();
    while !worker.state_machine.is_finished() {
        let wake_time = worker.state_machine.next_wake_time().map(|time| worker.clock_start + time);
        tokio::select! {
            update = updates.recv() => match update {
                Some(update) => worker.handle_update(update),
                None => return,
            },
            Some(result) = results.recv() => worker.handle_task_result(result),
            Ok(()) = is_api_object_deleted.changed() => worker.handle_event(StateMachineEvent::ApiObjectDeleted),
            Ok(()) = released_resources.changed(), if worker.pending_resize.is_some() => {
                worker.handle_update(PodUpdate::Changed(worker.api_pod.clone()));
            }
            Ok(()) = volume_changes.changed(), if may_use_csi => worker.handle_event(StateMachineEvent::VolumesChanged),
            () = sys::sleep_until_deadline(wake_time) => worker.handle_event(StateMachineEvent::Tick),
            Some(_) = worker.tasks.join_next(), if !worker.tasks.is_empty() => {}
        }
    }
}

impl PodWorker {
    async fn new(
        node: Arc<LocalNode>,
        pod: Arc<Pod>,
        task_results: mpsc::UnboundedSender<TaskResult>,
    ) -> PodWorker {
        let arrival = Instant::now();
        let uid = pod.uid().unwrap_or_default();
        let dir = PodDir::new(&node.config.state_dir, &uid);
        if let Err(error) = recovery::publish_pod_logs(&node, &pod, &dir).await {
            tracing::warn!(pod = namespaced_name(&pod), %error, "failed to publish container logs");
        }
        let mut recovered_pod = recovery::recover_pod_state(&node, &pod, &dir).await;
        let container_users = recovery::recover_container_users(&node, &pod).await;
        // Pods with running containers were admitted before the agent restarted.
        let was_admitted = recovered_pod.has_sandbox
            || recovered_pod.containers.iter().any(|container| container.running.is_some());
        let is_new = !was_admitted && pod.status.as_ref().is_none_or(|status| status.start_time.is_none());
        recovered_pod.rejection = node.admit_pod(&pod, was_admitted).await.err();
        let mut is_exposed_dir_missing = false;
        if let Some(failure) = &recovered_pod.rejection {
            node.record_pod_failure(&pod, failure.clone());
        } else if !is_pod_finished(&pod) {
            is_exposed_dir_missing = exposed_mounts::create_exposed_pod_dir(&node, &pod).await.is_err();
        }
        let now = KubeletClocks { monotonic: Duration::ZERO, wall_clock: Timestamp::now() };
        let granted_resources = resize::allocated_resources(&pod);
        let (api_pod, pod) = (pod.clone(), Arc::new(resize::with_resources(&pod, &granted_resources)));
        let machine =
            PodStateMachine::new(pod_settings::read_pod_settings(&pod, now.wall_clock), recovered_pod, now);
        let (status_request, status_requests) =
            watch::channel(DesiredPodStatus { status: None, pod: api_pod.clone(), delete_pod: false });
        let (deletion_sender, is_api_object_deleted) = watch::channel(false);
        let mut tasks = JoinSet::new();
        let status_writer = if is_static_pod(&pod) {
            let writer = mirror_pods::run_mirror_pod_writer(node.clone(), pod.clone(), status_requests);
            tasks.spawn(writer.in_current_span().boxed());
            None
        } else {
            let api = ResourceApi::namespaced(node.client.clone(), &pod.namespace().unwrap_or_default());
            let writer =
                status_manager::run_status_writer(api, api_pod.clone(), status_requests, deletion_sender);
            Some(tasks.spawn(writer.in_current_span().boxed()))
        };
        let reported_ips = pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten());
        let pod_ips = reported_ips.filter_map(|pod_ip| pod_ip.ip.parse().ok()).collect();
        let (volume_updates, volume_update_receiver) = watch::channel(pod.clone());
        PodWorker {
            node,
            uid,
            pod_dir: dir,
            state_machine: machine,
            clock_start: Instant::now(),
            first_seen_at: is_new.then_some(arrival),
            sandbox: None,
            pod_ips,
            container_users,
            status_request,
            status_writer,
            is_api_object_deleted,
            task_results,
            tasks,
            probe_tasks: HashMap::new(),
            pull_cancellations: HashMap::new(),
            last_problems: HashMap::new(),
            volume_updates,
            exposure_task: None,
            is_exposed_dir_missing,
            volume_update_receiver: Some(volume_update_receiver),
            pod,
            api_pod,
            granted_resources,
            pending_resize: None,
        }
    }

    /// Monitors the containers that already run, then handles the pod's current spec.
    fn resume(&mut self) {
        for (name, id) in self.state_machine.running_containers() {
            self.watch_for_exit(&name, &id);
        }
        if self.has_volume(volumes::may_be_csi_volume) {
            self.spawn(sync::maintain_csi_volumes(self.node.clone(), self.pod.clone()));
        }
        // The previous agent may have ended before it could expose the volumes.
        if self.state_machine.volume_mount.is_done() {
            self.expose_volumes_in_background();
        }
        // A new pod mounts its volumes first. Otherwise, both tasks would request its tokens.
        if self.first_seen_at.is_none() {
            self.ensure_volume_sync();
        }
        self.handle_update(PodUpdate::Changed(self.api_pod.clone()));
    }

    fn now(&self) -> KubeletClocks {
        KubeletClocks { monotonic: self.clock_start.elapsed(), wall_clock: Timestamp::now() }
    }

    fn handle_update(&mut self, update: PodUpdate) {
        match update {
            PodUpdate::Deleted => {
                // The API refuses a node's writes to a missing pod as forbidden, which the writer would retry.
                if let Some(writer) = &self.status_writer {
                    writer.abort();
                }
                self.handle_event(StateMachineEvent::RemovedFromApi);
            }
            PodUpdate::Fail(failure) => self.handle_event(StateMachineEvent::PodFailed(failure)),
            PodUpdate::NodeShutdown(limit) => self.handle_event(StateMachineEvent::NodeShutdown(limit)),
            PodUpdate::Changed(pod) => {
                self.api_pod = pod;
                self.allocate_resources();
                self.volume_updates.send_if_modified(|current_pod| {
                    let (old_metadata, new_metadata) = (&current_pod.metadata, &self.pod.metadata);
                    let is_changed = (&old_metadata.labels, &old_metadata.annotations)
                        != (&new_metadata.labels, &new_metadata.annotations)
                        || resize::requested_resources(current_pod) != resize::requested_resources(&self.pod);
                    if is_changed {
                        *current_pod = self.pod.clone();
                    }
                    is_changed
                });
                self.handle_event(StateMachineEvent::SettingsRead(pod_settings::read_pod_settings(
                    &self.pod,
                    Timestamp::now(),
                )));
                if self.pod.metadata.deletion_timestamp.is_some() {
                    let grace = self.pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
                    self.handle_event(StateMachineEvent::DeletionRequested(
                        pod_settings::duration_from_seconds(grace),
                    ));
                }
            }
        }
    }

    /// Applies the resources that the pod requests, or retains the granted ones if the node has no room.
    fn allocate_resources(&mut self) {
        self.pending_resize = self.node.allocate_requests(&self.uid, &self.api_pod).err();
        self.pod = if self.pending_resize.is_some() {
            Arc::new(resize::with_resources(&self.api_pod, &self.granted_resources))
        } else {
            self.granted_resources = resize::requested_resources(&self.api_pod);
            self.api_pod.clone()
        };
    }

    fn handle_task_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::SandboxCreated(Ok((sandbox, pod_ips))) => {
                self.node.set_pod_netns(&self.uid, sandbox.net.clone());
                (self.sandbox, self.pod_ips) = (Some(sandbox), pod_ips);
                self.handle_event(StateMachineEvent::SandboxCreated(Ok(())));
                // Containers from before a restart of the agent can be probed only now that the pod's address
                // is known.
                for (name, id) in self.state_machine.running_containers() {
                    self.start_probes(&name, &id);
                }
            }
            TaskResult::SandboxCreated(Err(error)) => {
                let message = format!("Failed to create pod sandbox: {}", ErrorMessage::new(&error));
                self.handle_event(StateMachineEvent::SandboxCreated(Err(message.as_str().into())));
            }
            TaskResult::ContainerStarted { name, started } => {
                let StartedContainer { instance, user } = started;
                let id = instance.id.clone();
                self.container_users.extend(user.map(|user| (name.clone(), status::to_api_user(user))));
                self.handle_event(StateMachineEvent::ContainerStarted { container: name.clone(), instance });
                // The same problem is new if it occurs again later.
                self.last_problems.remove(&Some(name.clone()));
                self.watch_for_exit(&name, &id);
                self.start_probes(&name, &id);
                self.run_post_start_hook(&name, &id);
                self.watch_minimum_run_time(name, id);
            }
            TaskResult::VolumesNotExposed => self.expose_volumes_in_background(),
            TaskResult::Event(event) => {
                match &event {
                    StateMachineEvent::ContainerExited { container, .. } => {
                        if let Some(probe_task) = self.probe_tasks.remove(container) {
                            probe_task.abort();
                        }
                    }
                    StateMachineEvent::VolumesMounted(_) => self.ensure_volume_sync(),
                    StateMachineEvent::TeardownFinished(Ok(())) => self.node.release_resources(&self.uid),
                    _ => {}
                }
                self.handle_event(event);
            }
        }
    }

    fn handle_event(&mut self, event: StateMachineEvent) {
        let problem = PodProblem::from_event(&event, &self.pod);
        self.count_termination(&event);
        for action in self.state_machine.handle_event(self.now(), event) {
            self.execute_action(action);
        }
        for (name, cancellation) in &self.pull_cancellations {
            if self.state_machine.is_start_obsolete(name) {
                cancellation.cancel();
            }
        }
        if let Some(problem) = problem {
            self.log_problem(problem);
        }
        self.measure_pod_start();
        self.publish_status();
    }

    /// Logs a problem, unless it equals the last one. Failed operations are repeated every few minutes, and
    /// each failure would be logged again.
    fn log_problem(&mut self, problem: PodProblem) {
        let container = problem.container().map(str::to_owned);
        if self.last_problems.get(&container) != Some(&problem) {
            let next_attempt = self.state_machine.next_attempt_time(container.as_deref());
            problem.log(&self.pod, next_attempt.map(|time| time.saturating_sub(self.clock_start.elapsed())));
            self.last_problems.insert(container, problem);
        }
    }

    /// Passes the pod's status and its version from the API to the writer, if one of them has changed.
    fn publish_status(&mut self) {
        let context = PodStatusContext {
            host_ips: self.node.config.current_addresses(),
            pod_ips: self.pod_ips.clone(),
            container_users: &self.container_users,
            pending_resize: self.pending_resize.clone(),
            has_pod_level_resources: self.api_pod.spec.as_ref().is_some_and(|spec| spec.resources.is_some()),
            now: Timestamp::now(),
        };
        let no_status = PodStatus::default();
        self.status_request.send_if_modified(|request| {
            let previous_status = request.status.as_ref().or(self.pod.status.as_ref()).unwrap_or(&no_status);
            let status =
                status::generate_pod_status(&self.state_machine, &self.pod, previous_status, &context);
            let is_changed =
                request.status.as_ref() != Some(&status) || !Arc::ptr_eq(&request.pod, &self.api_pod);
            if is_changed {
                (request.status, request.pod) = (Some(status), self.api_pod.clone());
            }
            is_changed
        });
    }

    fn main_pod_ip(&self) -> Option<IpAddr> {
        self.pod_ips.first().copied()
    }

    fn find_container(&self, name: &str) -> Option<Container> {
        self.pod.spec.as_ref().and_then(|spec| find_container(spec, name))
    }

    /// Starts a task that ends with the worker.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.tasks.spawn(task.in_current_span().boxed())
    }

    /// Starts a task whose result is an event for the state machine.
    fn spawn_task(&mut self, task: impl Future<Output = StateMachineEvent> + Send + 'static) -> AbortHandle {
        let task_results = self.task_results.clone();
        self.spawn(async move {
            let event = task.await;
            // Sending fails only if the worker has ended, and nothing needs the event then.
            let _ = task_results.send(TaskResult::Event(event));
        })
    }

    fn execute_action(&mut self, action: StateMachineAction) {
        match action {
            StateMachineAction::MountVolumes => self.mount_volumes(),
            StateMachineAction::CreateSandbox => self.create_sandbox(),
            StateMachineAction::StartContainer { container, attempt } => {
                self.start_container(container, attempt)
            }
            StateMachineAction::ResizeContainer { container, id, resources } => {
                self.resize_container(container, id, resources)
            }
            StateMachineAction::RunPreStopHook { container, id, timeout } => {
                self.run_pre_stop_hook(container, id, timeout)
            }
            StateMachineAction::SignalContainer { container, id, is_kill } => {
                self.signal_container(container, id, is_kill)
            }
            StateMachineAction::TearDownPod => self.start_teardown(),
            StateMachineAction::DeleteApiObject => self.delete_api_object(),
            StateMachineAction::RemoveFiles => self.start_data_removal(),
            StateMachineAction::RecordEvent(event) => self.record_event(event),
            StateMachineAction::RecordFailure(failure) => self.node.record_pod_failure(&self.pod, failure),
        }
    }

    fn record_event(&self, event: KubernetesEvent) {
        self.node.record_pod_event(&self.pod, event);
    }

    fn create_sandbox(&mut self) {
        let (node, pod, dir, task_results) =
            (self.node.clone(), self.pod.clone(), self.pod_dir.clone(), self.task_results.clone());
        self.spawn(async move {
            let started_at = Instant::now();
            let result = start::create_pod_sandbox(&node, &pod, &dir).await;
            node.counters.observe_pod_operation(PodOperation::Create, started_at);
            // Sending fails only if the worker has ended.
            let _ = task_results.send(TaskResult::SandboxCreated(result));
        });
    }

    fn start_container(&mut self, name: String, attempt: u32) {
        let (Some(container), Some(sandbox)) = (self.find_container(&name), self.sandbox.clone()) else {
            return;
        };
        let job = StartContainerJob {
            node: self.node.clone(),
            pod: self.pod.clone(),
            pod_dir: self.pod_dir.clone(),
            container,
            attempt,
            sandbox,
            pod_ips: self.pod_ips.clone(),
            pull_cancellation: CancellationToken::new(),
        };
        self.pull_cancellations.insert(name.clone(), job.pull_cancellation.clone());
        let span = tracing::debug_span!("start_container", container = name, attempt);
        let (task_results, counters) = (self.task_results.clone(), self.node.counters.clone());
        let operation = if attempt == 0 { PodOperation::Create } else { PodOperation::Sync };
        let start = async move {
            let started_at = Instant::now();
            let result = match start::start_container(job).await {
                Ok(started) => TaskResult::ContainerStarted { name, started },
                Err(error) => {
                    TaskResult::Event(StateMachineEvent::ContainerStartFailed { container: name, error })
                }
            };
            counters.observe_pod_operation(operation, started_at);
            // Sending fails only if the worker has ended.
            let _ = task_results.send(result);
        };
        self.spawn(start.instrument(span));
    }

    fn resize_container(&mut self, name: String, id: String, requested_resources: ContainerResources) {
        let (Some(spec), Some(container)) = (&self.pod.spec, self.find_container(&name)) else { return };
        let memory = u64::try_from(self.node.capacity.memory_bytes).unwrap_or(0);
        let resources = resource_limits::container_cgroup_settings(spec, &container, memory);
        let (node, pod) = (self.node.clone(), self.pod.clone());
        self.spawn_task(async move {
            let started_at = Instant::now();
            let result = pod_cgroups::resize_container(&node, &pod, &id, resources).await;
            node.counters.observe_pod_operation(PodOperation::Update, started_at);
            let result = result.map_err(|error| ErrorMessage::new(&error));
            StateMachineEvent::ContainerResized {
                container: name,
                id,
                resources: requested_resources,
                result,
            }
        });
    }

    /// Waits for the container's exit in the background, and reports it.
    fn watch_for_exit(&mut self, name: &str, id: &str) {
        let (node, pod, dir) = (self.node.clone(), self.pod.clone(), self.pod_dir.clone());
        let (name, id) = (name.to_owned(), id.to_owned());
        let container = self.find_container(&name);
        self.spawn_task(async move {
            let exit = node.runtime.wait_for_exit(&id).await;
            let termination = start::describe_termination(&node, &dir, container.as_ref(), &id, exit).await;
            ended_containers::record_ended_container(&node, &pod, &name, &termination).await;
            StateMachineEvent::ContainerExited { container: name, termination }
        });
    }

    /// Records on disk if the node's shutdown is the reason to stop a container. The container can end as soon as
    /// its preStop hook runs.
    fn record_stop_reason(&self, id: &str) -> impl Future<Output = ()> + use<> {
        let (is_node_shutting_down, dir, id) =
            (self.state_machine.is_node_shutting_down, self.pod_dir.clone(), id.to_owned());
        async move {
            if is_node_shutting_down {
                shutdown::mark_stopped_by_shutdown(&dir, &id).await;
            }
        }
    }

    fn signal_container(&mut self, container: String, id: String, is_kill: bool) {
        let (node, pod) = (self.node.clone(), namespaced_name(&self.pod));
        let record_stop_reason = self.record_stop_reason(&id);
        self.spawn(async move {
            record_stop_reason.await;
            let signal = if is_kill {
                start::SIGKILL
            } else {
                node.runtime
                    .get_container(&id)
                    .await
                    .map_or(start::SIGTERM, |container| start::stop_signal(&container))
            };
            if let Err(error) = node.runtime.signal_container(&id, signal).await {
                tracing::warn!(pod, container, signal, %error, "failed to signal container");
            }
        });
    }

    fn start_teardown(&mut self) {
        self.probe_tasks.drain().for_each(|(_, probe_task)| probe_task.abort());
        self.exposure_task.take().inspect(AbortHandle::abort);
        self.is_exposed_dir_missing = false;
        self.node.set_pod_netns(&self.uid, None);
        let (node, dir, uid) = (self.node.clone(), self.pod_dir.clone(), self.uid.clone());
        let cgroup = resource_limits::pod_cgroup_path(self.pod.spec.as_ref(), &uid);
        let has_pod_network = self.pod.spec.as_ref().is_none_or(|spec| spec.host_network != Some(true));
        self.spawn_task(async move {
            let tear_down = async {
                cleanup::tear_down_pod(&node, &uid, &dir, Some(&cgroup), has_pod_network).await?;
                node.csi.unmount_pod_volumes(&uid).await.map_err(cleanup::PodTeardownError::CsiVolumes)
            };
            let started_at = Instant::now();
            let result = tear_down.await;
            node.counters.observe_pod_operation(PodOperation::Kill, started_at);
            StateMachineEvent::TeardownFinished(result.map_err(|error| ErrorMessage::new(&error)))
        });
    }

    fn delete_api_object(&mut self) {
        if *self.is_api_object_deleted.borrow() {
            self.handle_event(StateMachineEvent::ApiObjectDeleted);
        } else {
            self.status_request.send_modify(|request| request.delete_pod = true);
        }
    }

    fn start_data_removal(&mut self) {
        let (node, uid, dir) = (self.node.clone(), self.uid.clone(), self.pod_dir.clone());
        self.spawn_task(async move {
            cleanup::remove_pod_data(&node, &uid, &dir).await;
            StateMachineEvent::FilesRemoved
        });
    }
}

#[cfg(test)]
mod tests;
