//! The PodSecurity admission plugin: checks pods against the level that the labels
//! `pod-security.kubernetes.io/*` of their namespace set.

mod checks;

use crate::admission::{AdmissionAttributes, AdmissionOperation, AdmissionPlugin, ValidationRequest};
use crate::object::{object_name, str_at};
use crate::status::{Result, Status};
use crate::storage::ObjectStorage;
use checks::{all_containers, evaluate_pod};
use resources::{KindDescriptor, StatusCause};
use serde_json::Value;
use std::collections::BTreeMap;

const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

pub(in crate::admission) struct PodSecurity;

impl AdmissionPlugin for PodSecurity {
    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let Some(object) = attributes.object else { return Ok(()) };
        if attributes.kind.group.is_empty() && attributes.kind.plural == "namespaces" {
            return validate_namespace(storage, attributes, object);
        }
        let Some(pod) = find_pod_or_template(attributes.kind, object) else { return Ok(()) };
        let is_pod = attributes.kind.plural == "pods";
        let is_checked = match (attributes.operation, attributes.subresource()) {
            (AdmissionOperation::Create, "") => true,
            (AdmissionOperation::Update, "") if !is_pod => true,
            // Other updates are not checked, so that pods from before a stricter level can still be changed.
            (AdmissionOperation::Update, "" | "ephemeralcontainers") => {
                attributes.old_object.is_none_or(|old| container_images(old) != container_images(object))
            }
            _ => false,
        };
        if !is_checked {
            return Ok(());
        }
        let Some(namespace) = attributes.namespace_object(storage) else { return Ok(()) };
        let standard = |mode| PodSecurityStandard::of_namespace(&namespace, mode);
        let context = attributes.context;
        if let Some(why) = standard(PodSecurityMode::Audit).violation(pod) {
            let why = format!("would violate PodSecurity {why}");
            context.add_audit_annotation("pod-security.kubernetes.io/audit-violations", &why);
        }
        if is_pod {
            let enforced = standard(PodSecurityMode::Enforce);
            context.add_audit_annotation("pod-security.kubernetes.io/enforce-policy", &enforced.to_string());
            if let Some(why) = enforced.violation(pod) {
                return Err(attributes.forbidden(&format!("violates PodSecurity {why}")));
            }
        }
        if let Some(why) = standard(PodSecurityMode::Warn).violation(pod) {
            context.add_warnings([format!("would violate PodSecurity {why}")]);
        }
        Ok(())
    }
}

/// Returns how a pod or pod template violates the level `baseline`.
pub(in crate::admission) fn baseline_violations(pod: &Value) -> Vec<String> {
    evaluate_pod(
        PodSecurityStandard { level: PodSecurityLevel::Baseline, version: PodSecurityVersion::LATEST },
        pod,
    )
}

fn container_images(pod: &Value) -> Vec<(&str, &str)> {
    all_containers(&pod["spec"]).map(|c| (str_at(c, "/name"), str_at(c, "/image"))).collect()
}

/// Returns the object itself if it is a pod, or its pod template.
pub(in crate::admission) fn find_pod_or_template<'a>(
    kind: &KindDescriptor,
    object: &'a Value,
) -> Option<&'a Value> {
    let (spec_path, _) = resources::find_pod_spec(&kind.group, &kind.plural, object)?;
    match spec_path.rsplit_once('.') {
        Some((template, _)) => object.pointer(&format!("/{}", template.replace('.', "/"))),
        None => Some(object),
    }
}

/// Validates the Pod Security labels of a namespace, and warns about existing pods if the enforced level gets
/// stricter. Invalid labels that it already had are accepted.
fn validate_namespace(
    storage: &ObjectStorage,
    attributes: &AdmissionAttributes<'_>,
    namespace: &Value,
) -> Result<()> {
    if attributes.operation == AdmissionOperation::Connect || !attributes.subresource().is_empty() {
        return Ok(());
    }
    let (old, name) = (attributes.old_object, object_name(namespace));
    let faults = validate_level_labels(namespace);
    if !faults.is_empty() && old.is_none_or(|old| validate_level_labels(old) != faults) {
        return Err(Status::invalid(attributes.kind, name, &faults));
    }
    if old.is_some_and(|old| enforces_stricter_level(namespace, old)) {
        let pods = storage.list_objects("", "pods", name);
        attributes.context.add_warnings(warn_about_existing_pods(namespace, &pods));
    }
    Ok(())
}

/// A level of the Pod Security Standards. The order matters: each level forbids more than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PodSecurityLevel {
    Privileged,
    Baseline,
    Restricted,
}

const POD_SECURITY_LEVELS: [PodSecurityLevel; 3] =
    [PodSecurityLevel::Privileged, PodSecurityLevel::Baseline, PodSecurityLevel::Restricted];

impl PodSecurityLevel {
    fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// What happens to a pod that violates its namespace's level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PodSecurityMode {
    /// The pod is rejected.
    Enforce,
    /// The client gets a warning.
    Warn,
    /// The audit event gets an annotation.
    Audit,
}

impl PodSecurityMode {
    fn name(self) -> &'static str {
        match self {
            Self::Enforce => "enforce",
            Self::Warn => "warn",
            Self::Audit => "audit",
        }
    }
}

/// A version of the Pod Security Standards: the minor version of the Kubernetes release that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PodSecurityVersion(u32);

impl PodSecurityVersion {
    const LATEST: Self = Self(u32::MAX);

    /// Parses `latest` or a version such as `v1.34`.
    fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::LATEST);
        }
        let version = Self(text.strip_prefix("v1.")?.parse().ok()?);
        // Versions with a sign or leading zeros are invalid.
        (version.to_string() == text).then_some(version)
    }

    /// Whether this is `v1.MINOR` or newer.
    fn is_at_least(self, minor: u32) -> bool {
        self.0 >= minor
    }
}

impl std::fmt::Display for PodSecurityVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if *self == Self::LATEST { f.write_str("latest") } else { write!(f, "v1.{}", self.0) }
    }
}

/// What a namespace requires of its pods, such as `baseline:v1.34`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PodSecurityStandard {
    level: PodSecurityLevel,
    version: PodSecurityVersion,
}

impl PodSecurityStandard {
    /// Returns what the labels of a namespace set for `mode`.
    fn of_namespace(namespace: &Value, mode: PodSecurityMode) -> Self {
        let labels = &namespace["metadata"]["labels"];
        let label = |ending: &str| str_at(&labels[[LABEL_PREFIX, mode.name(), ending].concat()], "");
        // Unless the namespace says otherwise, clients are warned of workloads whose pods will be rejected.
        let default = match mode {
            PodSecurityMode::Warn if label("").is_empty() => {
                Self::of_namespace(namespace, PodSecurityMode::Enforce)
            }
            _ => Self { level: PodSecurityLevel::Privileged, version: PodSecurityVersion::LATEST },
        };
        let level = match label("") {
            "" => default.level,
            "privileged" => PodSecurityLevel::Privileged,
            "baseline" => PodSecurityLevel::Baseline,
            // A misspelt level must not admit more pods, so it counts as the strictest one.
            _ => PodSecurityLevel::Restricted,
        };
        let version = match label("-version") {
            "" => default.version,
            text => PodSecurityVersion::parse(text).unwrap_or(PodSecurityVersion::LATEST),
        };
        Self { level, version }
    }

    /// Returns how a pod or pod template violates the standard, in upstream's words.
    fn violation(self, pod: &Value) -> Option<String> {
        let found = evaluate_pod(self, pod);
        (!found.is_empty()).then(|| format!("{:?}: {}", self.to_string(), found.join(", ")))
    }
}

impl std::fmt::Display for PodSecurityStandard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.level.name(), self.version)
    }
}

/// Validates the Pod Security labels of a namespace.
fn validate_level_labels(namespace: &Value) -> Vec<StatusCause> {
    let is_level = |level: &str| POD_SECURITY_LEVELS.iter().any(|own| own.name() == level);
    let is_version = |version: &str| PodSecurityVersion::parse(version).is_some();
    let mut faults = Vec::new();
    for mode in
        [PodSecurityMode::Enforce, PodSecurityMode::Audit, PodSecurityMode::Warn].map(PodSecurityMode::name)
    {
        let mut check = |label: &str, fits: &dyn Fn(&str) -> bool, why: &str| {
            let value = namespace["metadata"]["labels"][format!("{LABEL_PREFIX}{label}")].as_str();
            faults.extend(value.filter(|value| !fits(value)).map(|value| StatusCause {
                reason: "FieldValueInvalid",
                message: format!("Invalid value: {value:?}: {why}"),
                field: format!("metadata.labels[{LABEL_PREFIX}{label}]"),
            }));
        };
        check(mode, &is_level, "must be one of privileged, baseline, restricted");
        check(&format!("{mode}-version"), &is_version, "must be \"latest\" or \"v1.x\"");
    }
    faults
}

/// Reports whether a namespace enforces a stricter level or another version than before, so that existing
/// pods may violate it.
fn enforces_stricter_level(new: &Value, old: &Value) -> bool {
    let [new, old] = [new, old].map(|it| PodSecurityStandard::of_namespace(it, PodSecurityMode::Enforce));
    new.level != PodSecurityLevel::Privileged && (new.level > old.level || new.version != old.version)
}

/// Returns warnings about existing pods that violate the enforced level. They keep running, but could not be
/// created again.
fn warn_about_existing_pods(namespace: &Value, pods: &[Value]) -> Vec<String> {
    let policy = PodSecurityStandard::of_namespace(namespace, PodSecurityMode::Enforce);
    // Pods with the same violations share one warning.
    let mut pods_by_violation: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for pod in pods {
        let found = evaluate_pod(policy, pod);
        let reasons: Vec<&str> = found.iter().filter_map(|fault| fault.split(" (").next()).collect();
        if !reasons.is_empty() {
            pods_by_violation.entry(reasons.join(", ")).or_default().push(object_name(pod));
        }
    }
    let mut warnings: Vec<String> = pods_by_violation
        .into_iter()
        .map(|(why, names)| {
            let first = names.iter().min().copied().unwrap_or_default();
            match names.len() - 1 {
                0 => format!("{first}: {why}"),
                1 => format!("{first} (and 1 other pod): {why}"),
                more => format!("{first} (and {more} other pods): {why}"),
            }
        })
        .collect();
    warnings.sort();
    if !warnings.is_empty() {
        let (namespace, policy) = (object_name(namespace), policy.to_string());
        let head = format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level {policy:?}"
        );
        warnings.insert(0, head);
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn violation_at_level(level: &str, spec: Value) -> Option<String> {
        violation_of_standard(level, "latest", &spec)
    }

    fn violation_of_standard(level: &str, version: &str, spec: &Value) -> Option<String> {
        let labels = json!({"pod-security.kubernetes.io/enforce": level,
            "pod-security.kubernetes.io/enforce-version": version});
        let namespace = json!({"metadata": {"labels": labels}});
        let standard = PodSecurityStandard::of_namespace(&namespace, PodSecurityMode::Enforce);
        standard.violation(&json!({"spec": spec}))
    }

    #[test]
    fn default_pod_passes_baseline_but_not_restricted() {
        let plain = json!({"containers": [{"name": "main", "image": "nginx"}]});
        assert_eq!(violation_at_level("", plain.clone()), None);
        assert_eq!(violation_at_level("baseline", plain.clone()), None);
        assert_eq!(
            violation_at_level("restricted", plain).unwrap(),
            "\"restricted:latest\": allowPrivilegeEscalation != false (container \"main\" must set \
             securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container \"main\" must set \
             securityContext.capabilities.drop=[\"ALL\"]), runAsNonRoot != true (pod or container \"main\" must set \
             securityContext.runAsNonRoot=true), seccompProfile (pod or container \"main\" must set \
             securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
        );
    }

    #[test]
    fn hardened_pod_passes_restricted() {
        let hardened = json!({"securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "t", "projected": {}}, {"name": "i", "image": {}}],
            "containers": [{"name": "main", "securityContext": {"allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}}}]});
        assert_eq!(violation_at_level("restricted", hardened), None);
    }

    #[test]
    fn baseline_reports_access_to_the_host() {
        for (spec, words) in [
            (
                json!({"hostNetwork": true, "hostPID": true}),
                "host namespaces (hostNetwork=true, hostPID=true)",
            ),
            (json!({"volumes": [{"name": "v", "hostPath": {}}]}), "hostPath volumes (volume \"v\")"),
            (
                json!({"containers": [{"name": "c", "ports": [{"hostPort": 80}]}]}),
                "hostPort (container \"c\" uses hostPort 80)",
            ),
            (
                json!({"containers": [{"name": "c", "securityContext": {"privileged": true}}]}),
                "privileged (container \"c\" must not set securityContext.privileged=true)",
            ),
            (
                json!({"initContainers": [{"name": "c", "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}}}]}),
                "non-default capabilities (container \"c\" must not include \"NET_ADMIN\" in securityContext.capabilities.add)",
            ),
            (
                json!({"containers": [{"name": "c", "securityContext": {"capabilities": {"add": ["CAP_CHOWN"]}}}]}),
                "non-default capabilities (container \"c\" must not include \"CAP_CHOWN\" in securityContext.capabilities.add)",
            ),
            (
                json!({"securityContext": {"seLinuxOptions": {"type": "spc_t", "role": "r"}},
                    "containers": [{"name": "c", "securityContext": {"seLinuxOptions": {"type": "super_t"}}}]}),
                "seLinuxOptions (pod and container \"c\" set forbidden securityContext.seLinuxOptions: \
                 types \"spc_t\", \"super_t\"; role may not be set)",
            ),
            (
                json!({"securityContext": {"windowsOptions": {"hostProcess": true}}}),
                "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
            ),
            (json!({"securityContext": {"sysctls": [{"name": "kernel.x"}]}}), "forbidden sysctls (kernel.x)"),
        ] {
            assert_eq!(
                violation_at_level("baseline", spec).unwrap(),
                format!("\"baseline:latest\": {words}")
            );
        }
        // An unknown level counts as `restricted`.
        assert!(violation_at_level("relaxed", json!({"containers": [{"name": "c"}]})).is_some());
    }

    #[test]
    fn restricted_checks_replace_those_of_baseline() {
        let root = json!({"securityContext": {"runAsNonRoot": false, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{"name": "c", "securityContext": {"runAsNonRoot": false,
                "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]});
        for (spec, words) in [
            (
                json!({"volumes": [{"name": "v", "hostPath": {}}]}),
                "restricted volume types (volume \"v\" uses restricted volume type \"hostPath\")",
            ),
            (
                root,
                "runAsNonRoot != true (pod and container \"c\" must not set securityContext.runAsNonRoot=false)",
            ),
        ] {
            let violation = violation_at_level("restricted", spec).unwrap();
            assert_eq!(violation, format!("\"restricted:latest\": {words}"));
        }
    }

    #[test]
    fn checks_depend_on_the_version() {
        let sysctl = json!({"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_rmem"}]}});
        let probe =
            json!({"containers": [{"name": "c", "readinessProbe": {"tcpSocket": {"host": "192.0.2.1"}}}]});
        let selinux = json!({"securityContext": {"seLinuxOptions": {"type": "container_engine_t"}}});
        let root_in_user_namespace = json!({"hostUsers": false, "securityContext": {"runAsUser": 0}});
        let proc_mount = json!({"hostUsers": false,
            "containers": [{"name": "c", "securityContext": {"procMount": "Unmasked"}}]});
        for (level, version, spec, is_allowed) in [
            ("baseline", "v1.31", &sysctl, false),
            ("baseline", "v1.32", &sysctl, true),
            ("baseline", "v1.33", &probe, true),
            ("baseline", "v1.34", &probe, false),
            ("baseline", "v1.30", &selinux, false),
            ("baseline", "v1.31", &selinux, true),
            ("restricted", "v1.22", &root_in_user_namespace, true),
            ("restricted", "v1.34", &root_in_user_namespace, false),
            ("restricted", "v1.35", &root_in_user_namespace, true),
            ("baseline", "v1.34", &proc_mount, false),
            ("baseline", "v1.35", &proc_mount, true),
            ("restricted", "v1.35", &proc_mount, false),
        ] {
            let violation = violation_of_standard(level, version, spec);
            assert_eq!(violation.is_none(), is_allowed, "{level}:{version} {spec}: {violation:?}");
        }
    }

    #[test]
    fn only_versions_as_upstream_writes_them_are_valid() {
        for (text, is_valid) in [
            ("latest", true),
            ("v1.0", true),
            ("v1.36", true),
            ("v1.036", false),
            ("v1.+3", false),
            ("v2.1", false),
        ] {
            assert_eq!(PodSecurityVersion::parse(text).is_some(), is_valid, "{text}");
        }
    }
}
