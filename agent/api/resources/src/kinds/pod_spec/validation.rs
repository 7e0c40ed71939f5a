//! Validation of pod specs.

use std::collections::HashSet;

use serde_json::Value;

use super::resources::{pod_resources, resize};
use super::{PodSpecOwner, containers, env_vars, ephemeral, placement, security_context, volumes};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, bool_at, int_at, str_at};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, unsupported_value,
    validate_enum, validate_text, value_too_long,
};
use crate::validation::{metadata, names};

const RESTART_POLICIES: [&str; 3] = ["Always", "OnFailure", "Never"];
const DNS_POLICIES: [&str; 4] = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
const TAINT_EFFECTS: [&str; 3] = ["NoSchedule", "PreferNoSchedule", "NoExecute"];
/// Linux does not accept a longer hostname.
const MAX_HOSTNAME_BYTES: usize = 64;

pub fn validate_pod_spec(spec: &Value, field: &str, owner: PodSpecOwner, causes: &mut StatusCauses) {
    let volumes = volumes::validate_volumes(spec, field, owner, causes);
    containers::validate_containers(spec, field, owner, &volumes, causes);
    validate_ephemeral_containers_for_owner(spec, field, owner, causes);
    resize::validate_resize_policies(spec, field, causes);
    pod_resources::validate_pod_resources(spec, field, causes);
    validate_restart_and_dns_policy(spec, field, owner, causes);
    metadata::validate_labels(&spec["nodeSelector"], &format!("{field}.nodeSelector"), causes);
    security_context::validate_pod_security_context(spec, field, causes);
    placement::validate_scheduling_constraints(spec, field, causes);
    validate_dns_config(spec, field, causes);
    validate_scheduling_gates(spec, field, causes);
    validate_deadline(spec, field, owner, causes);
    validate_fields(POD_SPEC_RULES, spec, field, causes);
    validate_hostname_override(spec, field, causes);
    env_vars::validate_file_key_ref_volumes(spec, field, causes);
}

const POD_SPEC_RULES: &[FieldRule] = &[
    FieldRule::text("nodeName", names::validate_dns_subdomain).if_not_empty(),
    FieldRule::text("serviceAccountName", names::validate_dns_subdomain).if_not_empty(),
    FieldRule::text("hostname", names::validate_dns_label).if_not_empty(),
    FieldRule::text("subdomain", names::validate_dns_label).if_not_empty(),
    FieldRule::items("tolerations", &[FieldRule::value("", validate_toleration)]),
    FieldRule::items(
        "hostAliases",
        &[
            FieldRule::text("ip", names::validate_ip_address),
            FieldRule::items("hostnames", &[FieldRule::text("", names::validate_dns_subdomain)]),
        ],
    ),
];

fn validate_hostname_override(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let Some(hostname) = spec["hostnameOverride"].as_str() else { return };
    let field = format!("{field}.hostnameOverride");
    for other_field in ["setHostnameAsFQDN", "hostNetwork"] {
        if bool_at(spec, &format!("/{other_field}")) {
            causes.push(forbidden_field(&field, &format!("may not be specified when {other_field} is true")));
        }
    }
    if hostname.len() > MAX_HOSTNAME_BYTES {
        causes.push(value_too_long(&field, MAX_HOSTNAME_BYTES));
    }
    validate_text(hostname, &field, names::validate_dns_subdomain, causes);
}

/// Ephemeral containers can only be in pods, not in pod templates.
fn validate_ephemeral_containers_for_owner(
    spec: &Value,
    field: &str,
    owner: PodSpecOwner,
    causes: &mut StatusCauses,
) {
    if owner == PodSpecOwner::Pod {
        ephemeral::validate_ephemeral_containers(spec, field, causes);
    } else if !array_at(spec, "/ephemeralContainers").is_empty() {
        let field_path = format!("{field}.ephemeralContainers");
        causes.push(forbidden_field(field_path, "ephemeral containers not allowed in pod template"));
    }
}

fn validate_restart_and_dns_policy(
    spec: &Value,
    field: &str,
    owner: PodSpecOwner,
    causes: &mut StatusCauses,
) {
    let field_path = format!("{field}.restartPolicy");
    match (owner, str_at(spec, "/restartPolicy")) {
        (PodSpecOwner::Job, "" | "Always") => {
            causes.push(required_value(field_path, r#"valid values: "OnFailure", "Never""#))
        }
        (PodSpecOwner::Job, policy) => validate_enum(policy, field_path, &["OnFailure", "Never"], causes),
        (PodSpecOwner::Workload(_), policy) => validate_enum(policy, field_path, &["Always"], causes),
        (PodSpecOwner::Pod | PodSpecOwner::Template, policy) => {
            validate_enum(policy, field_path, &RESTART_POLICIES, causes)
        }
    }
    validate_enum(str_at(spec, "/dnsPolicy"), format!("{field}.dnsPolicy"), &DNS_POLICIES, causes);
}

fn validate_dns_config(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let (config, field_path) = (&spec["dnsConfig"], format!("{field}.dnsConfig"));
    let servers = array_at(config, "/nameservers");
    if str_at(spec, "/dnsPolicy") == "None" && servers.is_empty() {
        causes.push(if config.is_object() {
            let message = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            required_value(format!("{field_path}.nameservers"), message)
        } else {
            required_value(field_path, "must provide `dnsConfig` when `dnsPolicy` is None")
        });
        return;
    }
    if servers.len() > 3 {
        let message = "must not have more than 3 nameservers";
        causes.push(invalid_value(
            format!("{field_path}.nameservers"),
            config["nameservers"].clone(),
            message,
        ));
    }
    if array_at(config, "/searches").len() > 32 {
        let message = "must not have more than 32 search paths";
        causes.push(invalid_value(format!("{field_path}.searches"), config["searches"].clone(), message));
    }
    const SERVER_RULES: &[FieldRule] =
        &[FieldRule::items("nameservers", &[FieldRule::text("", names::validate_ip_address)])];
    validate_fields(SERVER_RULES, config, &field_path, causes);
}

fn validate_scheduling_gates(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let mut names = HashSet::new();
    for (i, gate) in array_at(spec, "/schedulingGates").iter().enumerate() {
        let (name, field_path) = (str_at(gate, "/name"), format!("{field}.schedulingGates[{i}]"));
        validate_text(name, &field_path, names::validate_qualified_name, causes);
        if !names.insert(name) {
            causes.push(duplicate_value(field_path, name));
        }
    }
}

fn validate_deadline(spec: &Value, field: &str, owner: PodSpecOwner, causes: &mut StatusCauses) {
    let Some(seconds) = int_at(spec, "/activeDeadlineSeconds") else { return };
    let field = format!("{field}.activeDeadlineSeconds");
    if let PodSpecOwner::Workload(kind) = owner {
        causes.push(forbidden_field(field, &format!("activeDeadlineSeconds in {kind} is not Supported")));
    } else if !(1..=i64::from(i32::MAX)).contains(&seconds) {
        causes.push(invalid_value(field, seconds, "must be between 1 and 2147483647, inclusive"));
    }
}

pub fn validate_toleration(toleration: &Value, field: &str, causes: &mut StatusCauses) {
    let (key, operator, effect) =
        (str_at(toleration, "/key"), str_at(toleration, "/operator"), str_at(toleration, "/effect"));
    if !key.is_empty() {
        validate_text(key, &format!("{field}.key"), names::validate_qualified_name, causes);
    }
    if key.is_empty() && operator != "Exists" {
        let message =
            "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
        causes.push(invalid_value(format!("{field}.operator"), operator, message));
    }
    if int_at(toleration, "/tolerationSeconds").is_some() && effect != "NoExecute" {
        let message = "effect must be 'NoExecute' when `tolerationSeconds` is set";
        causes.push(invalid_value(format!("{field}.effect"), effect, message));
    }
    let value = str_at(toleration, "/value");
    match operator {
        "" | "Equal" => {
            let field = format!("{field}.operator");
            validate_text(value, &field, names::validate_label_value, causes);
        }
        "Exists" if !value.is_empty() => {
            let message = "value must be empty when `operator` is 'Exists'";
            causes.push(invalid_value(format!("{field}.operator"), value, message));
        }
        "Exists" => {}
        other => causes.push(unsupported_value(format!("{field}.operator"), other, &["Equal", "Exists"])),
    }
    if !effect.is_empty() && !TAINT_EFFECTS.contains(&effect) {
        causes.push(unsupported_value(format!("{field}.effect"), effect, &TAINT_EFFECTS));
    }
}
