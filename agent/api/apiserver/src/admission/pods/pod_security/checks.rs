//! The checks of the Pod Security Standards. Each returns upstream's message: what is forbidden and, in
//! parentheses, which containers must change.

use std::collections::BTreeSet;
use std::fmt::Display;

use serde_json::Value;

use super::PodSecurityLevel::{self, Baseline, Restricted};
use super::{PodSecurityStandard, PodSecurityVersion};
use crate::object::{array_at, str_at};

/// A pod or pod template, and the version of the standards that applies to it.
struct CheckedPod<'a> {
    annotations: &'a Value,
    spec: &'a Value,
    version: PodSecurityVersion,
}

impl CheckedPod<'_> {
    /// Whether the pod is exempt from checks of fields that Windows does not have.
    fn is_exempt_on_windows(&self) -> bool {
        self.version.is_at_least(25) && str_at(self.spec, "/os/name") == "windows"
    }

    /// Whether the pod is exempt from checks of its user: root in a user namespace is not root on the host.
    fn is_exempt_in_user_namespace(&self) -> bool {
        self.version.is_at_least(35) && self.spec["hostUsers"] == false
    }
}

type PodSecurityCheck = fn(&CheckedPod<'_>) -> Option<String>;

/// The checks in upstream's order. Each has its level, the first minor version of Kubernetes that has it, and
/// the version since which the level `restricted` has a stricter check instead.
const POD_SECURITY_CHECKS: [(PodSecurityLevel, u32, Option<u32>, PodSecurityCheck); 19] = [
    (Baseline, 0, None, check_apparmor_profiles),
    (Baseline, 0, Some(22), check_capabilities_baseline),
    (Baseline, 0, None, check_host_namespaces),
    (Baseline, 0, Some(0), check_host_path_volumes),
    (Baseline, 0, None, check_host_ports),
    (Baseline, 34, None, check_probe_and_lifecycle_hosts),
    (Baseline, 0, None, check_privileged),
    (Baseline, 0, Some(35), check_proc_mount_baseline),
    (Baseline, 0, None, check_selinux_options),
    // Before v1.19, upstream checks annotations, which no longer have an effect.
    (Baseline, 0, Some(19), check_seccomp_baseline),
    (Baseline, 0, None, check_sysctls),
    (Baseline, 0, None, check_windows_host_process),
    (Restricted, 8, None, check_allow_privilege_escalation),
    (Restricted, 22, None, check_capabilities_restricted),
    (Restricted, 35, None, check_proc_mount),
    (Restricted, 0, None, check_restricted_volumes),
    (Restricted, 0, None, check_run_as_non_root),
    (Restricted, 23, None, check_run_as_user),
    (Restricted, 19, None, check_seccomp_restricted),
];

/// Returns how a pod or pod template violates the standard.
pub(super) fn evaluate_pod(standard: PodSecurityStandard, pod: &Value) -> Vec<String> {
    let PodSecurityStandard { level, version } = standard;
    let pod = CheckedPod { annotations: &pod["metadata"]["annotations"], spec: &pod["spec"], version };
    let applies = |from: PodSecurityLevel, since: u32, replaced_since: Option<u32>| {
        let is_replaced =
            replaced_since.is_some_and(|since| level == Restricted && version.is_at_least(since));
        level >= from && version.is_at_least(since) && !is_replaced
    };
    POD_SECURITY_CHECKS
        .iter()
        .filter(|(from, since, replaced_since, _)| applies(*from, *since, *replaced_since))
        .filter_map(|(.., check)| check(&pod))
        .collect()
}

pub(super) fn all_containers(spec: &Value) -> impl Iterator<Item = &Value> {
    ["/initContainers", "/containers", "/ephemeralContainers"]
        .into_iter()
        .flat_map(|kind| array_at(spec, kind))
}

/// Formats a list as upstream: `"a", "b"`.
fn quote_all(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| format!("\"{item}\"")).collect::<Vec<_>>().join(", ")
}

/// Returns the `s` of a plural noun, or nothing if `count` is 1.
fn plural_ending(count: usize) -> &'static str {
    if count == 1 { "" } else { "s" }
}

/// Names the containers that match: `container "a"` or `containers "a", "b"`.
fn describe_matching_containers(spec: &Value, is_match: impl Fn(&Value) -> bool) -> Option<String> {
    let names: Vec<&str> = all_containers(spec).filter(|c| is_match(c)).map(|c| str_at(c, "/name")).collect();
    (!names.is_empty()).then(|| format!("container{} {}", plural_ending(names.len()), quote_all(&names)))
}

/// Names the pod and the containers whose security contexts match: `pod and container "a"`.
fn describe_matching_contexts(spec: &Value, is_match: impl Fn(&Value) -> bool) -> Option<String> {
    let pod = is_match(spec).then(|| "pod".to_owned());
    let all: Vec<String> = pod.into_iter().chain(describe_matching_containers(spec, is_match)).collect();
    (!all.is_empty()).then(|| all.join(" and "))
}

/// Returns the pod spec and all containers, which can have a security context.
fn all_with_security_context(spec: &Value) -> impl Iterator<Item = &Value> {
    std::iter::once(spec).chain(all_containers(spec))
}

fn security_context_field<'a>(object: &'a Value, field: &str) -> &'a Value {
    &object["securityContext"][field]
}

/// Returns the type of a seccomp or AppArmor profile that is neither the runtime's nor one of the node.
fn forbidden_profile_type<'a>(object: &'a Value, field: &str) -> Option<&'a str> {
    let profile = security_context_field(object, field);
    let profile_type = str_at(profile, "/type");
    let is_allowed = !profile.is_object() || ["RuntimeDefault", "Localhost"].contains(&profile_type);
    (!is_allowed).then_some(profile_type)
}

fn forbidden_profile_types<'a>(spec: &'a Value, field: &str) -> BTreeSet<&'a str> {
    all_with_security_context(spec).filter_map(|object| forbidden_profile_type(object, field)).collect()
}

fn check_apparmor_profiles(pod: &CheckedPod<'_>) -> Option<String> {
    const ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
    let is_allowed = |profile: &str| {
        profile.is_empty() || profile == "runtime/default" || profile.starts_with("localhost/")
    };
    let annotations: BTreeSet<String> = pod
        .annotations
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, profile)| (key, profile.as_str().unwrap_or_default()))
        .filter(|(key, profile)| key.starts_with(ANNOTATION_PREFIX) && !is_allowed(profile))
        .map(|(key, profile)| format!("{key}={profile:?}"))
        .collect();
    let is_forbidden = |object: &Value| forbidden_profile_type(object, "appArmorProfile").is_some();
    let contexts = describe_matching_contexts(pod.spec, is_forbidden);
    let annotation =
        (!annotations.is_empty()).then(|| format!("annotation{}", plural_ending(annotations.len())));
    let subjects: Vec<String> = contexts.into_iter().chain(annotation).collect();
    let types = forbidden_profile_types(pod.spec, "appArmorProfile").into_iter().map(str::to_owned);
    let profiles: Vec<String> = types.chain(annotations).collect();
    (!subjects.is_empty()).then(|| {
        format!(
            "forbidden AppArmor profile{} ({} must not set AppArmor profile type to {})",
            plural_ending(profiles.len()),
            subjects.join(" and "),
            quote_all(&profiles)
        )
    })
}

fn check_allow_privilege_escalation(pod: &CheckedPod<'_>) -> Option<String> {
    if pod.is_exempt_on_windows() {
        return None;
    }
    let subjects = describe_matching_containers(pod.spec, |c| {
        security_context_field(c, "allowPrivilegeEscalation") != false
    })?;
    let what = "must set securityContext.allowPrivilegeEscalation=false";
    Some(format!("allowPrivilegeEscalation != false ({subjects} {what})"))
}

/// Capabilities that containers may add at the baseline level.
const BASELINE_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

fn added_capabilities(container: &Value) -> impl Iterator<Item = &str> {
    array_at(container, "/securityContext/capabilities/add").iter().filter_map(Value::as_str)
}

/// Describes containers that add other capabilities than those that are allowed.
fn describe_added_capabilities(spec: &Value, allowed: &[&str]) -> Option<String> {
    let is_forbidden = |name: &&str| !allowed.contains(name);
    let subjects =
        describe_matching_containers(spec, |c| added_capabilities(c).any(|name| is_forbidden(&name)))?;
    let names: BTreeSet<&str> =
        all_containers(spec).flat_map(added_capabilities).filter(is_forbidden).collect();
    Some(format!("{subjects} must not include {} in securityContext.capabilities.add", quote_all(names)))
}

fn check_capabilities_baseline(pod: &CheckedPod<'_>) -> Option<String> {
    let added = describe_added_capabilities(pod.spec, &BASELINE_CAPABILITIES)?;
    Some(format!("non-default capabilities ({added})"))
}

fn check_capabilities_restricted(pod: &CheckedPod<'_>) -> Option<String> {
    if pod.is_exempt_on_windows() {
        return None;
    }
    let drops_all =
        |c: &Value| array_at(c, "/securityContext/capabilities/drop").iter().any(|name| name == "ALL");
    let kept = describe_matching_containers(pod.spec, |c| !drops_all(c))
        .map(|subjects| format!("{subjects} must set securityContext.capabilities.drop=[\"ALL\"]"));
    let added = describe_added_capabilities(pod.spec, &["NET_BIND_SERVICE"]);
    let all: Vec<String> = kept.into_iter().chain(added).collect();
    (!all.is_empty()).then(|| format!("unrestricted capabilities ({})", all.join("; ")))
}

fn check_host_namespaces(pod: &CheckedPod<'_>) -> Option<String> {
    let used: Vec<String> = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| pod.spec[field] == true)
        .map(|field| format!("{field}=true"))
        .collect();
    (!used.is_empty()).then(|| format!("host namespaces ({})", used.join(", ")))
}

fn check_host_path_volumes(pod: &CheckedPod<'_>) -> Option<String> {
    let names: Vec<&str> = array_at(pod.spec, "/volumes")
        .iter()
        .filter(|volume| !volume["hostPath"].is_null())
        .map(|volume| str_at(volume, "/name"))
        .collect();
    (!names.is_empty())
        .then(|| format!("hostPath volumes (volume{} {})", plural_ending(names.len()), quote_all(&names)))
}

fn host_ports(container: &Value) -> impl Iterator<Item = i64> {
    array_at(container, "/ports")
        .iter()
        .filter_map(|port| port["hostPort"].as_i64())
        .filter(|port| *port != 0)
}

fn check_host_ports(pod: &CheckedPod<'_>) -> Option<String> {
    let subjects = describe_matching_containers(pod.spec, |c| host_ports(c).next().is_some())?;
    // Upstream sorts the ports as text.
    let ports: BTreeSet<String> =
        all_containers(pod.spec).flat_map(host_ports).map(|port| port.to_string()).collect();
    let (verb, ending) = (use_or_uses(&subjects), plural_ending(ports.len()));
    let ports: Vec<String> = ports.into_iter().collect();
    Some(format!("hostPort ({subjects} {verb} hostPort{ending} {})", ports.join(", ")))
}

/// Returns the form of "use" after `container "a"` or `containers "a", "b"`.
fn use_or_uses(subjects: &str) -> &'static str {
    if subjects.starts_with("containers") { "use" } else { "uses" }
}

/// Returns the hosts that the probes and lifecycle hooks of a container connect to, unless it is the pod.
fn probe_and_lifecycle_hosts(container: &Value) -> impl Iterator<Item = &str> {
    const HANDLERS: [&str; 5] =
        ["livenessProbe", "readinessProbe", "startupProbe", "lifecycle/postStart", "lifecycle/preStop"];
    HANDLERS
        .into_iter()
        .flat_map(|handler| ["httpGet", "tcpSocket"].map(|action| format!("/{handler}/{action}/host")))
        .map(|pointer| str_at(container, &pointer))
        .filter(|host| !host.is_empty())
}

fn check_probe_and_lifecycle_hosts(pod: &CheckedPod<'_>) -> Option<String> {
    let subjects = describe_matching_containers(pod.spec, |c| probe_and_lifecycle_hosts(c).next().is_some())?;
    let hosts: BTreeSet<&str> = all_containers(pod.spec).flat_map(probe_and_lifecycle_hosts).collect();
    let (verb, ending) = (use_or_uses(&subjects), plural_ending(hosts.len()));
    let what = "probe or lifecycle host";
    Some(format!("{what} ({subjects} {verb} {what}{ending} {})", quote_all(hosts)))
}

fn check_privileged(pod: &CheckedPod<'_>) -> Option<String> {
    let subjects =
        describe_matching_containers(pod.spec, |c| security_context_field(c, "privileged") == true)?;
    Some(format!("privileged ({subjects} must not set securityContext.privileged=true)"))
}

fn check_proc_mount_baseline(pod: &CheckedPod<'_>) -> Option<String> {
    if pod.is_exempt_in_user_namespace() { None } else { check_proc_mount(pod) }
}

fn check_proc_mount(pod: &CheckedPod<'_>) -> Option<String> {
    let subjects = describe_matching_containers(pod.spec, |c| {
        security_context_field(c, "procMount").as_str().is_some_and(|mount| mount != "Default")
    })?;
    Some(format!("procMount ({subjects} must not set securityContext.procMount to \"Unmasked\")"))
}

fn check_restricted_volumes(pod: &CheckedPod<'_>) -> Option<String> {
    const ALLOWED_VOLUME_TYPES: [&str; 9] = [
        "configMap",
        "csi",
        "downwardAPI",
        "emptyDir",
        "ephemeral",
        "image",
        "persistentVolumeClaim",
        "projected",
        "secret",
    ];
    let kind = |volume: &Value| {
        let fields = volume.as_object()?;
        fields
            .keys()
            .find(|field| *field != "name" && !ALLOWED_VOLUME_TYPES.contains(&field.as_str()))
            .cloned()
    };
    let found = array_at(pod.spec, "/volumes")
        .iter()
        .filter_map(|volume| Some((str_at(volume, "/name"), kind(volume)?)));
    let (names, kinds): (Vec<&str>, BTreeSet<String>) = found.unzip();
    let verb = if names.len() == 1 { "uses" } else { "use" };
    (!names.is_empty()).then(|| {
        format!(
            "restricted volume types (volume{} {} {verb} restricted volume type{} {})",
            plural_ending(names.len()),
            quote_all(&names),
            plural_ending(kinds.len()),
            quote_all(&kinds)
        )
    })
}

fn check_run_as_non_root(pod: &CheckedPod<'_>) -> Option<String> {
    const FIELD: &str = "runAsNonRoot";
    if pod.is_exempt_in_user_namespace() {
        return None;
    }
    if let Some(subjects) =
        describe_matching_contexts(pod.spec, |object| security_context_field(object, FIELD) == false)
    {
        return Some(format!(
            "runAsNonRoot != true ({subjects} must not set securityContext.runAsNonRoot=false)"
        ));
    }
    if security_context_field(pod.spec, FIELD) == true {
        return None;
    }
    let subjects = describe_matching_containers(pod.spec, |c| security_context_field(c, FIELD).is_null())?;
    Some(format!("runAsNonRoot != true (pod or {subjects} must set securityContext.runAsNonRoot=true)"))
}

fn check_run_as_user(pod: &CheckedPod<'_>) -> Option<String> {
    if pod.is_exempt_in_user_namespace() {
        return None;
    }
    let subjects =
        describe_matching_contexts(pod.spec, |object| security_context_field(object, "runAsUser") == 0)?;
    Some(format!("runAsUser=0 ({subjects} must not set runAsUser=0)"))
}

fn selinux_option<'a>(object: &'a Value, name: &str) -> &'a str {
    str_at(object, &format!("/securityContext/seLinuxOptions/{name}"))
}

fn check_selinux_options(pod: &CheckedPod<'_>) -> Option<String> {
    let is_allowed_type = |name: &str| match name {
        "" | "container_t" | "container_init_t" | "container_kvm_t" => true,
        "container_engine_t" => pod.version.is_at_least(31),
        _ => false,
    };
    let subjects = describe_matching_contexts(pod.spec, |object| {
        !is_allowed_type(selinux_option(object, "type"))
            || !selinux_option(object, "user").is_empty()
            || !selinux_option(object, "role").is_empty()
    })?;
    let contexts = || all_with_security_context(pod.spec);
    let types: BTreeSet<&str> = contexts()
        .map(|object| selinux_option(object, "type"))
        .filter(|name| !is_allowed_type(name))
        .collect();
    let mut details = Vec::new();
    if !types.is_empty() {
        details.push(format!("type{} {}", plural_ending(types.len()), quote_all(&types)));
    }
    for name in ["user", "role"] {
        if contexts().any(|object| !selinux_option(object, name).is_empty()) {
            details.push(format!("{name} may not be set"));
        }
    }
    let details = details.join("; ");
    Some(format!("seLinuxOptions ({subjects} set forbidden securityContext.seLinuxOptions: {details})"))
}

fn check_seccomp_baseline(pod: &CheckedPod<'_>) -> Option<String> {
    let is_forbidden = |object: &Value| forbidden_profile_type(object, "seccompProfile").is_some();
    let subjects = describe_matching_contexts(pod.spec, is_forbidden)?;
    let types = quote_all(forbidden_profile_types(pod.spec, "seccompProfile"));
    Some(format!("seccompProfile ({subjects} must not set securityContext.seccompProfile.type to {types})"))
}

fn check_seccomp_restricted(pod: &CheckedPod<'_>) -> Option<String> {
    if pod.is_exempt_on_windows() {
        return None;
    }
    if let Some(violation) = check_seccomp_baseline(pod) {
        return Some(violation);
    }
    let has_profile = |object: &Value| security_context_field(object, "seccompProfile").is_object();
    if has_profile(pod.spec) {
        return None;
    }
    let subjects = describe_matching_containers(pod.spec, |c| !has_profile(c))?;
    let what = "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    Some(format!("seccompProfile (pod or {subjects} {what})"))
}

fn check_sysctls(pod: &CheckedPod<'_>) -> Option<String> {
    /// Each has the first minor version of Kubernetes that allows it.
    const ALLOWED_SYSCTLS: [(&str, u32); 12] = [
        ("kernel.shm_rmid_forced", 0),
        ("net.ipv4.ip_local_port_range", 0),
        ("net.ipv4.ip_local_reserved_ports", 27),
        ("net.ipv4.ip_unprivileged_port_start", 0),
        ("net.ipv4.ping_group_range", 0),
        ("net.ipv4.tcp_fin_timeout", 29),
        ("net.ipv4.tcp_keepalive_intvl", 29),
        ("net.ipv4.tcp_keepalive_probes", 29),
        ("net.ipv4.tcp_keepalive_time", 29),
        ("net.ipv4.tcp_rmem", 32),
        ("net.ipv4.tcp_syncookies", 0),
        ("net.ipv4.tcp_wmem", 32),
    ];
    let is_allowed = |name: &str| {
        ALLOWED_SYSCTLS.iter().any(|(allowed, since)| *allowed == name && pod.version.is_at_least(*since))
    };
    let names = array_at(pod.spec, "/securityContext/sysctls").iter().map(|sysctl| str_at(sysctl, "/name"));
    let forbidden: Vec<&str> = names.filter(|name| !is_allowed(name)).collect();
    (!forbidden.is_empty()).then(|| format!("forbidden sysctls ({})", forbidden.join(", ")))
}

fn check_windows_host_process(pod: &CheckedPod<'_>) -> Option<String> {
    let subjects = describe_matching_contexts(pod.spec, |object| {
        security_context_field(object, "windowsOptions")["hostProcess"] == true
    })?;
    Some(format!("hostProcess ({subjects} must not set securityContext.windowsOptions.hostProcess=true)"))
}
