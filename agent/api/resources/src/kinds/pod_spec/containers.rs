//! Validation of the containers in a pod spec: ports, volume mounts, probes and lifecycle hooks.

use std::collections::HashSet;

use serde_json::Value;

use super::defaults::PULL_POLICIES;
use super::resources::container_resources;
use super::volumes::validate_relative_path;
use super::{PodSpecOwner, env_vars, restart_policy, security_context};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, bool_at, int_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, unsupported_value,
    validate_enum, validate_port, validate_text, value_not_found,
};

const MOUNT_PROPAGATIONS: [&str; 3] = ["Bidirectional", "HostToContainer", "None"];

pub fn validate_containers(
    spec: &Value,
    field: &str,
    owner: PodSpecOwner,
    volumes: &HashSet<&str>,
    causes: &mut StatusCauses,
) {
    if array_at(spec, "/containers").is_empty() {
        causes.push(required_value(format!("{field}.containers"), ""));
    }
    let grace_period = int_at(spec, "/terminationGracePeriodSeconds");
    let mut names = HashSet::new();
    let mut host_ports = HashSet::new();
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for (i, container) in array_at(spec, &format!("/{list}")).iter().enumerate() {
            let field_path = format!("{field}.{list}[{i}]");
            validate_container(container, &field_path, owner, volumes, causes);
            let name = str_at(container, "/name");
            if !name.is_empty() && !names.insert(name) {
                causes.push(duplicate_value(format!("{field_path}.name"), name));
            }
            let runs_to_completion =
                list == "initContainers" && validate_init_container(container, &field_path, causes);
            if !runs_to_completion {
                validate_probes_and_hooks(container, &field_path, grace_period, causes);
            }
            if list == "containers" {
                validate_host_ports(
                    container,
                    &field_path,
                    bool_at(spec, "/hostNetwork"),
                    &mut host_ports,
                    causes,
                );
            }
        }
    }
}

fn validate_container(
    container: &Value,
    field_path: &str,
    owner: PodSpecOwner,
    volumes: &HashSet<&str>,
    causes: &mut StatusCauses,
) {
    const NAME_RULES: &[FieldRule] =
        &[FieldRule::required_text("name", names::validate_dns_label), FieldRule::required("image")];
    validate_fields(NAME_RULES, container, field_path, causes);
    let image = str_at(container, "/image");
    if image.trim() != image && owner == PodSpecOwner::Pod {
        let message = "must not have leading or trailing whitespace";
        causes.push(invalid_value(format!("{field_path}.image"), image, message));
    }
    const MESSAGE_RULES: &[FieldRule] =
        &[FieldRule::one_of("terminationMessagePolicy", &["File", "FallbackToLogsOnError"])];
    validate_fields(MESSAGE_RULES, container, field_path, causes);
    validate_container_ports(container, field_path, causes);
    env_vars::validate_env(container, field_path, causes);
    validate_volume_mounts(container, field_path, volumes, causes);
    let policy = str_at(container, "/imagePullPolicy");
    validate_enum(policy, format!("{field_path}.imagePullPolicy"), &PULL_POLICIES, causes);
    container_resources::validate_container_resources(container, field_path, causes);
    security_context::validate_container_security_context(container, field_path, causes);
    restart_policy::validate_container_restart_policy(container, field_path, causes);
}

/// Validates probes and lifecycle hooks. `grace_period` is the termination grace period of the pod in
/// seconds.
fn validate_probes_and_hooks(
    container: &Value,
    field_path: &str,
    grace_period: Option<i64>,
    causes: &mut StatusCauses,
) {
    for hook in ["postStart", "preStop"] {
        let Some(value) = container.pointer(&format!("/lifecycle/{hook}")).filter(|h| h.is_object()) else {
            continue;
        };
        let field_path = format!("{field_path}.lifecycle.{hook}");
        validate_handler(value, &field_path, &["exec", "httpGet", "tcpSocket", "sleep"], causes);
        if let (Some(seconds), Some(grace_seconds)) = (int_at(value, "/sleep/seconds"), grace_period)
            && !(0..=grace_seconds).contains(&seconds)
        {
            let message =
                format!("must be non-negative and less than terminationGracePeriodSeconds ({grace_seconds})");
            causes.push(invalid_value(format!("{field_path}.sleep"), seconds, &message));
        }
    }
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(value) = container.get(probe).filter(|p| p.is_object()) {
            validate_probe(value, &format!("{field_path}.{probe}"), probe != "readinessProbe", causes);
        }
    }
}

fn validate_container_ports(container: &Value, field_path: &str, causes: &mut StatusCauses) {
    const PORT_RULES: &[FieldRule] = &[
        FieldRule::value("containerPort", |port, field, causes| match port.as_i64().unwrap_or(0) {
            0 => causes.push(required_value(field, "")),
            port => validate_port(port, field, causes),
        }),
        FieldRule::value("hostPort", |port, field, causes| match port.as_i64().unwrap_or(0) {
            0 => {}
            port => validate_port(port, field, causes),
        }),
        FieldRule::one_of("protocol", &["SCTP", "TCP", "UDP"]),
    ];
    let mut names = HashSet::new();
    for (i, port) in array_at(container, "/ports").iter().enumerate() {
        let field = format!("{field_path}.ports[{i}]");
        let name = str_at(port, "/name");
        if !name.is_empty() {
            let field = format!("{field}.name");
            validate_text(name, &field, names::validate_port_name, causes);
            if !names.insert(name) {
                causes.push(duplicate_value(field, name));
            }
        }
        validate_fields(PORT_RULES, port, &field, causes);
    }
}

/// Only one container can use a host port. With `hostNetwork`, the host port must equal the container port.
fn validate_host_ports(
    container: &Value,
    field_path: &str,
    host_network: bool,
    host_ports: &mut HashSet<String>,
    causes: &mut StatusCauses,
) {
    for (i, port) in array_at(container, "/ports").iter().enumerate() {
        let Some(number) = int_at(port, "/hostPort").filter(|h| *h != 0) else { continue };
        if host_network && Some(number) != int_at(port, "/containerPort") {
            let message = "must match `containerPort` when `hostNetwork` is true";
            causes.push(invalid_value(format!("{field_path}.ports[{i}].hostPort"), number, message));
        }
        let key = format!("{}/{}/{number}", str_at(port, "/protocol"), str_at(port, "/hostIP"));
        if !host_ports.insert(key.clone()) {
            causes.push(duplicate_value(format!("{field_path}.ports[{i}].hostPort"), key));
        }
    }
}

fn validate_volume_mounts(
    container: &Value,
    field_path: &str,
    volumes: &HashSet<&str>,
    causes: &mut StatusCauses,
) {
    let mut mount_paths = HashSet::new();
    for (i, mount) in array_at(container, "/volumeMounts").iter().enumerate() {
        let field = format!("{field_path}.volumeMounts[{i}]");
        match str_at(mount, "/name") {
            "" => causes.push(required_value(format!("{field}.name"), "")),
            name if !volumes.contains(name) => causes.push(value_not_found(format!("{field}.name"), name)),
            _ => {}
        }
        match str_at(mount, "/mountPath") {
            "" => causes.push(required_value(format!("{field}.mountPath"), "")),
            path if !mount_paths.insert(path) => {
                causes.push(invalid_value(format!("{field}.mountPath"), path, "must be unique"));
            }
            _ => {}
        }
        for path_field in ["subPath", "subPathExpr"] {
            // Upstream's error path does not say which mount is wrong.
            validate_relative_path(
                str_at(mount, &format!("/{path_field}")),
                &format!("{field_path}.volumeMounts.{path_field}"),
                causes,
            );
        }
        if !str_at(mount, "/subPath").is_empty() && !str_at(mount, "/subPathExpr").is_empty() {
            let path = str_at(mount, "/subPathExpr");
            let message = "subPathExpr and subPath are mutually exclusive";
            causes.push(invalid_value(format!("{field}.subPathExpr"), path, message));
        }
        validate_mount_options(container, mount, &format!("{field_path}.volumeMounts"), causes);
    }
}

/// Validates mount propagation and recursive read-only mounts. Upstream's error paths do not say which mount
/// is wrong.
fn validate_mount_options(container: &Value, mount: &Value, field_path: &str, causes: &mut StatusCauses) {
    let propagation = str_at(mount, "/mountPropagation");
    let field = format!("{field_path}.mountPropagation");
    match propagation {
        "" | "None" | "HostToContainer" => {}
        "Bidirectional" if bool_at(container, "/securityContext/privileged") => {}
        "Bidirectional" => {
            let message = "Bidirectional mount propagation is available only to privileged containers";
            causes.push(forbidden_field(field, message));
        }
        other => causes.push(unsupported_value(field, other, &MOUNT_PROPAGATIONS)),
    }
    let field = format!("{field_path}.recursiveReadOnly");
    match str_at(mount, "/recursiveReadOnly") {
        "" | "Disabled" => {}
        "Enabled" | "IfPossible" => {
            if !bool_at(mount, "/readOnly") {
                causes.push(forbidden_field(field.clone(), "may only be specified when readOnly is true"));
            }
            if !matches!(propagation, "" | "None") {
                let message = "may only be specified when mountPropagation is None or not specified";
                causes.push(forbidden_field(field, message));
            }
        }
        other => causes.push(unsupported_value(field, other, &["Disabled", "Enabled", "IfPossible"])),
    }
}

fn validate_probe(probe: &Value, field_path: &str, success_must_be_one: bool, causes: &mut StatusCauses) {
    const NUMBER_RULES: &[FieldRule] = &[
        FieldRule::not_negative("initialDelaySeconds"),
        FieldRule::not_negative("timeoutSeconds"),
        FieldRule::not_negative("periodSeconds"),
        FieldRule::not_negative("successThreshold"),
        FieldRule::not_negative("failureThreshold"),
    ];
    validate_handler(probe, field_path, &["exec", "httpGet", "tcpSocket", "grpc"], causes);
    validate_fields(NUMBER_RULES, probe, field_path, causes);
    if let Some(seconds) = int_at(probe, "/terminationGracePeriodSeconds") {
        let field = format!("{field_path}.terminationGracePeriodSeconds");
        if !success_must_be_one {
            causes.push(invalid_value(field, seconds, "must not be set for readinessProbes"));
        } else if seconds <= 0 {
            causes.push(invalid_value(field, seconds, "must be greater than 0"));
        }
    }
    if let Some(number) = int_at(probe, "/successThreshold").filter(|n| success_must_be_one && *n != 1) {
        causes.push(invalid_value(format!("{field_path}.successThreshold"), number, "must be 1"));
    }
}

/// Validates the handler of a probe or hook. It must be of exactly one kind, with a valid port if it needs
/// one.
fn validate_handler(handler: &Value, field_path: &str, kinds: &[&str], causes: &mut StatusCauses) {
    let present_kinds: Vec<&&str> =
        kinds.iter().filter(|k| handler.get(**k).is_some_and(|v| !v.is_null())).collect();
    if present_kinds.is_empty() {
        causes.push(required_value(field_path, "must specify a handler type"));
    }
    for extra in present_kinds.iter().skip(1) {
        causes.push(forbidden_field(
            format!("{field_path}.{extra}"),
            "may not specify more than 1 handler type",
        ));
    }
    validate_fields(HANDLER_RULES, handler, field_path, causes);
}

const HANDLER_RULES: &[FieldRule] = &[
    FieldRule::fields("exec", &[FieldRule::required("command")]),
    FieldRule::fields("httpGet", &[HANDLER_PORT_RULE, FieldRule::supported("scheme", &["HTTP", "HTTPS"])]),
    FieldRule::fields("tcpSocket", &[HANDLER_PORT_RULE]),
    FieldRule::fields("grpc", &[HANDLER_PORT_RULE]),
];
const HANDLER_PORT_RULE: FieldRule = FieldRule::value("port", validate_port_number_or_name);

pub fn validate_port_number_or_name(port: &Value, field: &str, causes: &mut StatusCauses) {
    match port {
        Value::String(name) => validate_text(name, field, names::validate_port_name, causes),
        Value::Number(number) => validate_port(number.as_i64().unwrap_or(0), field, causes),
        _ => causes.push(required_value(field, "")),
    }
}

/// Returns whether the init container must finish before others start. Only a sidecar, which keeps running,
/// can have probes and lifecycle hooks.
fn validate_init_container(container: &Value, field_path: &str, causes: &mut StatusCauses) -> bool {
    if str_at(container, "/restartPolicy") == "Always" {
        return false;
    }
    for probe in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if container.get(probe).is_some_and(|p| !p.is_null()) {
            let message = "may not be set for init containers without restartPolicy=Always";
            causes.push(forbidden_field(format!("{field_path}.{probe}"), message));
        }
    }
    true
}
