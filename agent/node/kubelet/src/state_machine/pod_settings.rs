//! Reads from a pod's spec the settings that the pod's state machine needs.

use std::time::Duration;

use api_client::pod::is_pod_finished;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerRestartRule, Pod, Probe};

use crate::container::resources::{ContainerResources, ResizePolicy};
use crate::pod::containers::{ephemeral_to_container, init_container_kind};
use crate::state_machine::types::{
    ContainerKind, ContainerSettings, PodSettings, ProbeThresholds, RestartPolicy, RestartRule,
};

const DEFAULT_TERMINATION_GRACE_SECONDS: i64 = 30;

/// Returns the settings for a pod's state machine.
pub fn read_pod_settings(pod: &Pod, now: Timestamp) -> PodSettings {
    let spec = pod.spec.clone().unwrap_or_default();
    let policy = parse_restart_policy(spec.restart_policy.as_deref());
    let init_containers =
        spec.init_containers.iter().flatten().map(|container| init_container_settings(container, policy));
    let main_containers = spec.containers.iter().map(|container| {
        let policy =
            container.restart_policy.as_deref().map_or(policy, |policy| parse_restart_policy(Some(policy)));
        container_settings(container, ContainerKind::Main, policy)
    });
    let ephemeral_containers = spec.ephemeral_containers.iter().flatten();
    let ephemeral_containers = ephemeral_containers.map(|container| {
        container_settings(&ephemeral_to_container(container), ContainerKind::Ephemeral, RestartPolicy::Never)
    });
    let containers = init_containers.chain(main_containers).chain(ephemeral_containers).map(|container| {
        ContainerSettings {
            resources: container.resources.with_pod_resources(spec.resources.as_ref()),
            ..container
        }
    });
    PodSettings {
        display_name: format_pod(pod),
        containers: containers.collect(),
        termination_grace_period: duration_from_seconds(
            spec.termination_grace_period_seconds.unwrap_or(DEFAULT_TERMINATION_GRACE_SECONDS),
        ),
        remaining_active_deadline: spec
            .active_deadline_seconds
            .map(|limit| remaining_active_deadline(pod, duration_from_seconds(limit), now)),
        is_terminal: is_pod_finished(pod),
    }
}

/// Returns `namespace/name`, which names a pod in logs.
pub fn namespaced_name(pod: &Pod) -> String {
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    format!("{}/{}", text(&pod.metadata.namespace), text(&pod.metadata.name))
}

/// Returns `name_namespace(uid)`, as upstream names a pod in messages.
pub fn format_pod(pod: &Pod) -> String {
    let meta = &pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    format!("{}_{}({})", text(&meta.name), text(&meta.namespace), text(&meta.uid))
}

fn remaining_active_deadline(pod: &Pod, limit: Duration, now: Timestamp) -> Duration {
    let start_time = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let elapsed_seconds = start_time.map_or(0, |start| now.duration_since(start.0).as_secs().max(0));
    limit.saturating_sub(Duration::from_secs(elapsed_seconds.unsigned_abs()))
}

fn init_container_settings(container: &Container, pod_policy: RestartPolicy) -> ContainerSettings {
    let kind = init_container_kind(container);
    let policy = match (kind, container.restart_policy.as_deref()) {
        (ContainerKind::Sidecar, _) => RestartPolicy::Always,
        (_, Some(policy)) => parse_restart_policy(Some(policy)),
        (_, None) if pod_policy == RestartPolicy::Never => RestartPolicy::Never,
        (_, None) => RestartPolicy::OnFailure,
    };
    container_settings(container, kind, policy)
}

fn container_settings(
    container: &Container,
    kind: ContainerKind,
    restart_policy: RestartPolicy,
) -> ContainerSettings {
    // Only containers that keep running are probed.
    let is_probed = matches!(kind, ContainerKind::Main | ContainerKind::Sidecar);
    let thresholds_for = |probe: &Option<Probe>| probe.as_ref().filter(|_| is_probed).map(probe_thresholds);
    ContainerSettings {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        resources: ContainerResources::from_requirements(container.resources.as_ref()),
        resize_policy: ResizePolicy::from_container(container),
        kind,
        restart_policy,
        restart_rules: container
            .restart_policy_rules
            .iter()
            .flatten()
            .filter_map(parse_restart_rule)
            .collect(),
        has_pre_stop_hook: container.lifecycle.as_ref().is_some_and(|hooks| hooks.pre_stop.is_some()),
        liveness_probe: thresholds_for(&container.liveness_probe),
        readiness_probe: thresholds_for(&container.readiness_probe),
        startup_probe: thresholds_for(&container.startup_probe),
    }
}

fn probe_thresholds(probe: &Probe) -> ProbeThresholds {
    let count = |value: Option<i32>, default: u32| {
        value.and_then(|v| u32::try_from(v).ok()).filter(|v| *v > 0).unwrap_or(default)
    };
    ProbeThresholds {
        success_threshold: count(probe.success_threshold, 1),
        failure_threshold: count(probe.failure_threshold, 3),
        termination_grace_period: probe.termination_grace_period_seconds.map(duration_from_seconds),
    }
}

fn parse_restart_rule(rule: &ContainerRestartRule) -> Option<RestartRule> {
    let codes = rule.exit_codes.as_ref()?;
    Some(RestartRule {
        applies_to_listed_codes: codes.operator == "In",
        exit_codes: codes.values.clone().unwrap_or_default(),
        restarts_all_containers: match rule.action.as_str() {
            "Restart" => false,
            "RestartAllContainers" => true,
            _ => return None,
        },
    })
}

fn parse_restart_policy(policy: Option<&str>) -> RestartPolicy {
    match policy {
        Some("Never") => RestartPolicy::Never,
        Some("OnFailure") => RestartPolicy::OnFailure,
        _ => RestartPolicy::Always,
    }
}

/// Converts a number of seconds from the API. Negative numbers become zero.
pub fn duration_from_seconds(value: i64) -> Duration {
    Duration::from_secs(u64::try_from(value).unwrap_or(0))
}
