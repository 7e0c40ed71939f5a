//! Decides which kernel parameters a pod may set. The runtime writes them as root, so one that does not belong to
//! a namespace of the pod would change the node.

use k8s_openapi::api::core::v1::PodSpec;

/// Upstream's safe set: these parameters affect neither other pods nor the node.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];
const IPC_SYSCTLS: [&str; 4] = ["kernel.shm*", "kernel.msg*", "kernel.sem", "fs.mqueue.*"];
const NETWORK_SYSCTLS: &str = "net.*";
/// Upstream allows no unsafe sysctls by default, but VPN servers and routers in pods need the network sysctls.
pub const DEFAULT_ALLOWED_UNSAFE_SYSCTLS: [&str; 1] = [NETWORK_SYSCTLS];

#[derive(Debug, thiserror::Error)]
#[error("forbidden sysctl: {name:?} in securityContext.sysctls {reason}")]
pub struct ForbiddenSysctl {
    name: String,
    reason: &'static str,
}

/// Checks the sysctls of a new pod. `allowed_unsafe` contains names, and prefixes that end with `*`.
pub fn check_sysctls_are_allowed(spec: &PodSpec, allowed_unsafe: &[String]) -> Result<(), ForbiddenSysctl> {
    check_sysctls_are_namespaced(spec)?;
    check_each_sysctl(spec, |name| {
        let is_allowed = SAFE_SYSCTLS.contains(&name)
            || allowed_unsafe.iter().any(|pattern| matches_pattern(name, &with_dots(pattern)));
        (!is_allowed)
            .then_some("is not allowlisted: add it to allowed_unsafe_sysctls in the node's config.toml")
    })
}

/// Checks that the sysctls change only the pod's own namespaces.
pub(super) fn check_sysctls_are_namespaced(spec: &PodSpec) -> Result<(), ForbiddenSysctl> {
    check_each_sysctl(spec, |name| {
        if matches_pattern(name, NETWORK_SYSCTLS) {
            (spec.host_network == Some(true)).then_some("is not allowed with hostNetwork")
        } else if IPC_SYSCTLS.iter().any(|pattern| matches_pattern(name, pattern)) {
            (spec.host_ipc == Some(true)).then_some("is not allowed with hostIPC")
        } else {
            Some("applies to the whole node: set it there")
        }
    })
}

fn check_each_sysctl(
    spec: &PodSpec,
    find_reason: impl Fn(&str) -> Option<&'static str>,
) -> Result<(), ForbiddenSysctl> {
    let mut sysctls = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    sysctls.try_for_each(|sysctl| match find_reason(&with_dots(&sysctl.name)) {
        Some(reason) => Err(ForbiddenSysctl { name: sysctl.name.clone(), reason }),
        None => Ok(()),
    })
}

/// The parts of a name can be separated by dots or by slashes.
fn with_dots(name: &str) -> String {
    name.replace('/', ".")
}

fn matches_pattern(name: &str, pattern: &str) -> bool {
    pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_allowed_sysctls_of_the_pods_namespaces_are_accepted() {
        for (name, host_field, allowed, expected) in [
            ("net/ipv4/tcp_syncookies", "hostIPC", "", ""),
            ("kernel.shm_rmid_forced", "hostNetwork", "", ""),
            ("net.core.somaxconn", "hostPID", "net.core.*", ""),
            ("net.ipv4.ip_forward", "hostPID", "net/ipv4/ip_forward", ""),
            ("net.ipv4.ip_forward", "hostPID", "net.ipv4.ip", "not allowlisted"),
            ("net.ipv4.tcp_syncookies", "hostNetwork", "*", "with hostNetwork"),
            ("kernel.msgmax", "hostIPC", "*", "with hostIPC"),
            ("vm.swappiness", "hostPID", "*", "whole node"),
        ] {
            let spec =
                json!({host_field: true, "securityContext": {"sysctls": [{"name": name, "value": "1"}]}});
            let result =
                check_sysctls_are_allowed(&serde_json::from_value(spec).unwrap(), &[allowed.to_owned()]);
            let reason = result.err().map_or("", |error| error.reason);
            assert!(
                reason.contains(expected) && reason.is_empty() == expected.is_empty(),
                "{name}: {reason}"
            );
        }
    }
}
