//! Starts the probes and lifecycle hooks of a pod's containers, and reports their results.

use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use tracing::Instrument;

use super::{PodWorker, TaskResult};
use crate::container::{probes_and_hooks, start};
use crate::error_message::ErrorMessage;
use crate::state_machine::container_state::MINIMUM_RUN_TIME;
use crate::state_machine::types::{KubernetesEvent, StateMachineEvent};

impl PodWorker {
    pub(super) fn start_probes(&mut self, name: &str, id: &str) {
        let (Some(container), Some(ip)) = (self.find_container(name), self.main_pod_ip()) else { return };
        let Some(startup_status) = self.state_machine.startup_status(name, self.now()) else { return };
        if self.probe_tasks.get(name).is_some_and(|probe_task| !probe_task.is_finished()) {
            return;
        }
        let target = probes_and_hooks::ProbeTarget {
            node: self.node.clone(),
            pod: self.pod.clone(),
            container_id: id.to_owned(),
            pod_ip: ip,
            container,
        };
        let task_results = self.task_results.clone();
        let (name, id) = (name.to_owned(), id.to_owned());
        let report_result = move |container: &str, probe, result| {
            let event = StateMachineEvent::ProbeFinished {
                container: container.to_owned(),
                id: id.clone(),
                probe,
                result,
            };
            // Sending fails only if the worker has ended.
            let _ = task_results.send(TaskResult::Event(event));
        };
        let span = tracing::debug_span!("probe_container", container = name);
        let probe_task =
            self.spawn(probes_and_hooks::run_probes(target, startup_status, report_result).instrument(span));
        if let Some(old_task) = self.probe_tasks.insert(name, probe_task) {
            old_task.abort();
        }
    }

    /// Reports when a new container has outlasted [`MINIMUM_RUN_TIME`].
    pub(super) fn watch_minimum_run_time(&mut self, container: String, id: String) {
        let (runtime, task_results) = (self.node.runtime.clone(), self.task_results.clone());
        self.spawn(async move {
            tokio::time::sleep(MINIMUM_RUN_TIME).await;
            // The runtime reports an exit only after the shim has synced it, which can take seconds on an SD card.
            let pid = runtime.get_container(&id).await.ok().and_then(|container| container.pid);
            let pid = pid.and_then(|pid| Pid::from_raw(pid.cast_signed()));
            if pid.is_some_and(|pid| test_kill_process(pid) != Err(Errno::SRCH)) {
                let event = StateMachineEvent::MinimumRunTimePassed { container, id };
                // Sending fails only if the worker has ended.
                let _ = task_results.send(TaskResult::Event(event));
            }
        });
    }

    pub(super) fn run_post_start_hook(&mut self, name: &str, id: &str) {
        let Some(container) = self.find_container(name) else { return };
        let hook = container.lifecycle.as_ref().and_then(|hooks| hooks.post_start.clone());
        let (Some(hook), Some(ip)) = (hook, self.main_pod_ip()) else { return };
        let target = probes_and_hooks::ProbeTarget {
            node: self.node.clone(),
            pod: self.pod.clone(),
            container_id: id.to_owned(),
            pod_ip: ip,
            container,
        };
        self.spawn(async move {
            if let Err(error) = probes_and_hooks::run_lifecycle_hook(
                &target,
                &hook,
                probes_and_hooks::POST_START_HOOK_TIMEOUT,
            )
            .await
            {
                target.node.record_pod_event(
                    &target.pod,
                    KubernetesEvent {
                        is_warning: true,
                        reason: "FailedPostStartHook".into(),
                        message: format!("PostStartHook failed: {}", ErrorMessage::new(&error)),
                        container: Some(target.container.name.clone()),
                    },
                );
                // The container's exit is reported like any other, so an error can be ignored.
                let _ = target.node.runtime.signal_container(&target.container_id, start::SIGKILL).await;
            }
        });
    }

    pub(super) fn run_pre_stop_hook(&mut self, name: String, id: String, timeout: Duration) {
        let container = self.find_container(&name).unwrap_or_default();
        let hook = container.lifecycle.as_ref().and_then(|hooks| hooks.pre_stop.clone());
        let (node, pod) = (self.node.clone(), self.pod.clone());
        let ip = self.main_pod_ip().or(self.node.config.addresses.first().copied());
        let record_stop_reason = self.record_stop_reason(&id);
        self.spawn_task(async move {
            record_stop_reason.await;
            if let (Some(hook), Some(ip)) = (hook, ip) {
                let target = probes_and_hooks::ProbeTarget {
                    node: node.clone(),
                    pod: pod.clone(),
                    container_id: id.clone(),
                    pod_ip: ip,
                    container,
                };
                if let Err(error) = probes_and_hooks::run_lifecycle_hook(&target, &hook, timeout).await {
                    let message = format!("PreStopHook failed: {}", ErrorMessage::new(&error));
                    let container = Some(name.clone());
                    let event = KubernetesEvent {
                        is_warning: true,
                        reason: "FailedPreStopHook".into(),
                        message,
                        container,
                    };
                    node.record_pod_event(&pod, event);
                }
            }
            StateMachineEvent::PreStopHookFinished { container: name, id }
        });
    }
}
