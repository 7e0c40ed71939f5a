//! Counts the start of a pod and the ends of its containers for metrics.

use std::time::Duration;

use jiff::Timestamp;
use kube_core::ResourceExt;

use super::PodWorker;
use crate::pod::status::pod_phase;
use crate::state_machine::types::{ContainerStartError, StateMachineEvent};

impl PodWorker {
    pub(super) fn measure_pod_start(&mut self) {
        if let Some(first_seen_at) =
            self.first_seen_at.take_if(|_| pod_phase(&self.state_machine) == "Running")
        {
            let age = self.pod.creation_timestamp().map(|time| Timestamp::now().duration_since(time.0));
            let age = age.and_then(|age| Duration::try_from(age).ok());
            self.node.counters.observe_pod_start(first_seen_at.elapsed(), age);
        }
    }

    pub(super) fn count_termination(&self, event: &StateMachineEvent) {
        let (name, termination) = match event {
            StateMachineEvent::ContainerExited { container, termination } => (container, termination),
            StateMachineEvent::ContainerStartFailed {
                container,
                error: ContainerStartError::ProcessNotStarted(termination),
            } => (container, &**termination),
            _ => return,
        };
        if let Some(container) = self.state_machine.containers.iter().find(|c| c.settings.name == *name) {
            self.node.counters.count_termination(container.settings.kind, termination);
        }
    }
}
