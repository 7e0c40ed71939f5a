//! Validation of the security contexts of pods and containers.

use std::collections::HashSet;

use serde_json::Value;

use super::defaults::CONTAINER_LISTS;
use super::volumes::validate_relative_path;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, bool_at, str_at};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, validate_enum,
};

const SYSCTL_NAME_ERROR: &str = "must have at most 253 characters and match regex \
    ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";

fn is_valid_sysctl_name(name: &str) -> bool {
    let is_alphanumeric =
        |byte: Option<&u8>| byte.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let is_name_character = |byte: &u8| is_alphanumeric(Some(byte)) || b"-_".contains(byte);
    let mut parts = name.split(['.', '/']).map(str::as_bytes);
    name.len() <= 253
        && parts.all(|part| {
            is_alphanumeric(part.first())
                && is_alphanumeric(part.last())
                && part.iter().all(is_name_character)
        })
}

pub fn validate_pod_security_context(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let (context, field_path) = (&spec["securityContext"], format!("{field}.securityContext"));
    const ID_RULES: &[FieldRule] = &[
        id_rule("fsGroup"),
        id_rule("runAsUser"),
        id_rule("runAsGroup"),
        FieldRule::items("supplementalGroups", &[id_rule("")]),
    ];
    validate_fields(ID_RULES, context, &field_path, causes);
    if bool_at(spec, "/hostPID") && bool_at(spec, "/shareProcessNamespace") {
        let message = "ShareProcessNamespace and HostPID cannot both be enabled";
        causes.push(invalid_value(format!("{field_path}.shareProcessNamespace"), true, message));
    }
    let mut names = HashSet::new();
    for (i, sysctl) in array_at(context, "/sysctls").iter().enumerate() {
        let (name, field_path) = (str_at(sysctl, "/name"), format!("{field_path}.sysctls[{i}].name"));
        if name.is_empty() {
            causes.push(required_value(field_path, ""));
        } else if !names.insert(name) {
            causes.push(duplicate_value(field_path, name));
        } else if !is_valid_sysctl_name(name) {
            causes.push(invalid_value(field_path, name, SYSCTL_NAME_ERROR));
        }
    }
    const POLICY_RULES: &[FieldRule] = &[
        FieldRule::one_of("fsGroupChangePolicy", &["Always", "OnRootMismatch"]).if_not_empty(),
        FieldRule::one_of("supplementalGroupsPolicy", &["Merge", "Strict"]).if_not_empty(),
    ];
    validate_fields(POLICY_RULES, context, &field_path, causes);
    validate_security_profile(context, "seccompProfile", "seccomp", &field_path, causes);
    validate_security_profile(context, "appArmorProfile", "AppArmor", &field_path, causes);
    validate_os_specific_fields(spec, field, causes);
    let has_user_namespace = spec.get("hostUsers") == Some(&Value::Bool(false));
    for (context_path, context) in container_security_contexts(spec, field).filter(|_| !has_user_namespace) {
        if context["procMount"] == "Unmasked" {
            let message = "`hostUsers` must be false to use `Unmasked`";
            causes.push(invalid_value(format!("{context_path}.procMount"), "Unmasked", message));
        }
    }
    if has_user_namespace {
        for name in
            ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|n| bool_at(spec, &format!("/{n}")))
        {
            // Upstream capitalizes `HostPID` and `HostIPC` in these error paths, but not `hostNetwork`.
            let name = if name == "hostNetwork" { name.to_owned() } else { name.replacen('h', "H", 1) };
            causes.push(forbidden_field(format!("{field}.{name}"), "when `pod.Spec.HostUsers` is false"));
        }
    }
}

/// If `os` is set, rejects fields that only exist on the other operating system.
fn validate_os_specific_fields(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const LINUX_ONLY_FIELDS: [&str; 15] = [
        "allowPrivilegeEscalation",
        "appArmorProfile",
        "capabilities",
        "fsGroup",
        "fsGroupChangePolicy",
        "privileged",
        "procMount",
        "readOnlyRootFilesystem",
        "runAsGroup",
        "runAsUser",
        "seLinuxOptions",
        "seccompProfile",
        "supplementalGroups",
        "supplementalGroupsPolicy",
        "sysctls",
    ];
    let (system, unsupported_fields) = match str_at(spec, "/os/name") {
        "windows" => ("windows", &LINUX_ONLY_FIELDS[..]),
        "linux" => ("linux", &["windowsOptions"][..]),
        _ => return,
    };
    let mut check = |object: &Value, field_path: &str, names: &[&str]| {
        let present_names = names.iter().filter(|name| !object[**name].is_null());
        let message = format!("cannot be set for a {system} pod");
        causes.extend(present_names.map(|name| forbidden_field(format!("{field_path}.{name}"), &message)));
    };
    check(&spec["securityContext"], &format!("{field}.securityContext"), unsupported_fields);
    if system == "windows" {
        check(spec, field, &["hostIPC", "hostPID", "hostUsers", "shareProcessNamespace"]);
    }
    container_security_contexts(spec, field)
        .for_each(|(context_path, context)| check(context, &context_path, unsupported_fields));
}

/// The security context of each container with its field path.
fn container_security_contexts<'a>(
    spec: &'a Value,
    field: &'a str,
) -> impl Iterator<Item = (String, &'a Value)> {
    CONTAINER_LISTS.iter().flat_map(move |list| {
        let all = array_at(spec, &format!("/{list}")).iter().enumerate();
        all.map(move |(i, container)| {
            (format!("{field}.{list}[{i}].securityContext"), &container["securityContext"])
        })
    })
}

pub fn validate_container_security_context(container: &Value, field_path: &str, causes: &mut StatusCauses) {
    let (context, field_path) = (&container["securityContext"], format!("{field_path}.securityContext"));
    const CONTEXT_RULES: &[FieldRule] = &[
        id_rule("runAsUser"),
        id_rule("runAsGroup"),
        FieldRule::one_of("procMount", &["Default", "Unmasked"]).if_not_empty(),
    ];
    validate_fields(CONTEXT_RULES, context, &field_path, causes);
    validate_security_profile(context, "seccompProfile", "seccomp", &field_path, causes);
    if context.get("allowPrivilegeEscalation") == Some(&Value::Bool(false)) {
        if bool_at(context, "/privileged") {
            let message = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
            causes.push(invalid_value(field_path.as_str(), context.clone(), message));
        }
        if array_at(context, "/capabilities/add").iter().any(|name| name == "CAP_SYS_ADMIN") {
            let message =
                "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            causes.push(invalid_value(field_path.as_str(), context.clone(), message));
        }
    }
    validate_security_profile(context, "appArmorProfile", "AppArmor", &field_path, causes);
}

/// The rule for a field with the ID of a user or group.
const fn id_rule(path: &'static str) -> FieldRule {
    FieldRule::in_range(path, 0, 2_147_483_647, "must be between 0 and 2147483647, inclusive")
}

fn validate_security_profile(
    context: &Value,
    name: &str,
    system: &str,
    field_path: &str,
    causes: &mut StatusCauses,
) {
    let Some(profile) = context.get(name).filter(|profile| profile.is_object()) else { return };
    let field_path = format!("{field_path}.{name}");
    let (kind, local_profile) =
        (str_at(profile, "/type"), profile.get("localhostProfile").and_then(Value::as_str));
    let type_path = format!("{field_path}.type");
    if kind.is_empty() {
        causes.push(required_value(type_path, &format!("type is required when {name} is set")));
    } else {
        validate_enum(kind, type_path, &["Localhost", "RuntimeDefault", "Unconfined"], causes);
    }
    let field = format!("{field_path}.localhostProfile");
    match (kind, local_profile) {
        ("Localhost", None) => {
            causes.push(required_value(field, &format!("must be set when {system} type is Localhost")));
        }
        ("Localhost", Some(path)) if system == "seccomp" => validate_relative_path(path, &field, causes),
        ("Localhost", Some(_)) | (_, None) => {}
        (_, Some(path)) => {
            causes.push(invalid_value(
                field,
                path,
                &format!("can only be set when {system} type is Localhost"),
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sysctl_names_are_validated() {
        for (name, is_valid) in [
            ("kernel.shm_rmid_forced", true),
            ("net/ipv4/conf/eth0/proxy_arp", true),
            ("safe-and-unsafe", true),
            ("foo-", false),
            ("bar..", false),
            ("Kernel.x", false),
        ] {
            assert_eq!(is_valid_sysctl_name(name), is_valid, "{name}");
        }
    }

    #[test]
    fn contradictory_security_settings_are_rejected() {
        let mut causes = StatusCauses::new();
        let container = json!({"securityContext": {"privileged": true, "allowPrivilegeEscalation": false, "runAsUser": -1}});
        validate_container_security_context(&container, "c", &mut causes);
        validate_pod_security_context(
            &json!({"securityContext": {"seccompProfile": {"type": "Localhost"}}, "hostUsers": false, "hostPID": true}),
            "spec",
            &mut causes,
        );
        let fields: Vec<&str> = causes.iter().map(|c| c.field.as_str()).collect();
        assert_eq!(
            fields,
            [
                "c.securityContext.runAsUser",
                "c.securityContext",
                "spec.securityContext.seccompProfile.localhostProfile",
                "spec.HostPID",
            ]
        );
    }
}
