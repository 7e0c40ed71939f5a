//! Problems of a pod that an operator has to know. Only these are logged at the default level.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use crate::container::resource_limits;
use crate::error_message::ErrorMessage;
use crate::pod::containers::find_container;
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::types::{ContainerStartError, ContainerTermination, StateMachineEvent};

#[derive(Clone, Debug, PartialEq)]
pub enum PodProblem {
    ImagePullFailed { container: String, image: String, cause: String },
    MountFailed(ErrorMessage),
    SandboxFailed(ErrorMessage),
    TeardownFailed(ErrorMessage),
    ContainerLost { container: String, cause: String, ran: Option<Duration> },
    OutOfMemory { container: String, memory_limit: Option<String>, ran: Option<Duration> },
}

impl PodProblem {
    /// Returns the problem that an event reports, if any.
    pub fn from_event(event: &StateMachineEvent, pod: &Pod) -> Option<PodProblem> {
        match event {
            StateMachineEvent::VolumesMounted(Err(cause)) => Some(PodProblem::MountFailed(cause.clone())),
            StateMachineEvent::SandboxCreated(Err(cause)) => Some(PodProblem::SandboxFailed(cause.clone())),
            StateMachineEvent::TeardownFinished(Err(cause)) => {
                Some(PodProblem::TeardownFailed(cause.clone()))
            }
            StateMachineEvent::ContainerStartFailed {
                container,
                error: ContainerStartError::ImageUnavailable { image, message, .. },
            } => {
                // The message names the image before the cause.
                let cause =
                    message.split_once(&format!("{image:?}: ")).map_or(&**message, |(_, cause)| cause);
                let (container, image, cause) = (container.clone(), image.clone(), cause.to_owned());
                Some(PodProblem::ImagePullFailed { container, image, cause })
            }
            StateMachineEvent::ContainerExited { container, termination } => {
                PodProblem::from_termination(container, termination, pod)
            }
            _ => None,
        }
    }

    fn from_termination(
        container: &str,
        termination: &ContainerTermination,
        pod: &Pod,
    ) -> Option<PodProblem> {
        let start_and_end = termination.started_at.zip(termination.finished_at);
        let ran = start_and_end.map(|(start, end)| end.duration_since(start).unsigned_abs());
        let memory_limit = pod.spec.as_ref().and_then(|spec| {
            let container = find_container(spec, container)?;
            resource_limits::effective_limit(spec, &container, "memory").map(|limit| limit.0.clone())
        });
        let container = container.to_owned();
        match termination.reason.as_str() {
            "OOMKilled" => Some(PodProblem::OutOfMemory { container, memory_limit, ran }),
            "ContainerStatusUnknown" => {
                Some(PodProblem::ContainerLost { container, cause: termination.message.clone(), ran })
            }
            _ => None,
        }
    }

    /// Returns the container that has the problem, unless the whole pod has it.
    pub fn container(&self) -> Option<&str> {
        match self {
            PodProblem::ImagePullFailed { container, .. }
            | PodProblem::ContainerLost { container, .. }
            | PodProblem::OutOfMemory { container, .. } => Some(container),
            PodProblem::MountFailed(_) | PodProblem::SandboxFailed(_) | PodProblem::TeardownFailed(_) => None,
        }
    }

    /// Logs the problem. `next_attempt` is the time until the failed operation is repeated.
    pub fn log(&self, pod: &Pod, next_attempt: Option<Duration>) {
        let pod = namespaced_name(pod);
        let format = |duration: &Option<Duration>| duration.map(round_to_seconds).map(tracing::field::debug);
        let next_attempt = format(&next_attempt);
        match self {
            PodProblem::ImagePullFailed { container, image, cause } => {
                tracing::warn!(pod, container, image, cause, next_attempt, "failed to pull image");
            }
            PodProblem::MountFailed(cause) => {
                tracing::warn!(pod, %cause, next_attempt, "failed to mount volumes");
            }
            PodProblem::SandboxFailed(cause) => {
                tracing::warn!(pod, %cause, next_attempt, "failed to create sandbox");
            }
            PodProblem::TeardownFailed(cause) => {
                tracing::warn!(pod, %cause, next_attempt, "failed to clean up pod");
            }
            PodProblem::ContainerLost { container, cause, ran } => {
                tracing::warn!(pod, container, cause, ran = format(ran), "lost container");
            }
            PodProblem::OutOfMemory { container, memory_limit, ran } => {
                let ran = format(ran);
                tracing::warn!(pod, container, memory_limit, ran, "killed container that ran out of memory");
            }
        }
    }
}

fn round_to_seconds(duration: Duration) -> Duration {
    Duration::from_secs(duration.as_secs_f64().round() as u64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_problems_of_the_node_or_an_image_are_reported() {
        let resources = json!({"limits": {"memory": "64Mi"}});
        let pod = json!({"spec": {"containers": [{"name": "c", "resources": resources}]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let problem_for_reason = |reason: &str| {
            let termination = ContainerTermination {
                container_id: "1".to_owned(),
                image_id: String::new(),
                exit_code: 137,
                signal: None,
                reason: reason.to_owned(),
                message: "the node was restarted".to_owned(),
                started_at: "2026-01-01T00:00:00Z".parse().ok(),
                finished_at: "2026-01-01T00:01:30.5Z".parse().ok(),
            };
            PodProblem::from_event(
                &StateMachineEvent::ContainerExited { container: "c".to_owned(), termination },
                &pod,
            )
        };
        let (container, ran) = ("c".to_owned(), Some(Duration::from_millis(90_500)));
        let memory_limit = Some("64Mi".to_owned());
        let out_of_memory = PodProblem::OutOfMemory { container: container.clone(), memory_limit, ran };
        assert_eq!(problem_for_reason("OOMKilled"), Some(out_of_memory));
        let cause = "the node was restarted".to_owned();
        assert_eq!(
            problem_for_reason("ContainerStatusUnknown"),
            Some(PodProblem::ContainerLost { container, cause, ran })
        );
        assert_eq!(problem_for_reason("Error"), None);
        let event = StateMachineEvent::ContainerStartFailed {
            container: "c".to_owned(),
            error: ContainerStartError::ImageUnavailable {
                image: "x:1".to_owned(),
                reason: "ErrImagePull",
                message: "Failed to pull image \"x:1\": x:1: not found".to_owned(),
            },
        };
        let Some(PodProblem::ImagePullFailed { cause, .. }) = PodProblem::from_event(&event, &pod) else {
            panic!("a failed pull is a problem")
        };
        assert_eq!(cause, "x:1: not found");
    }
}
