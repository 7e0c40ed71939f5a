//! Warnings about pods and pod templates that use deprecated fields, or probably do not do what the user
//! intended. The texts are upstream's.

mod overlapping_paths;

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::placement::{PREFERRED_DURING_SCHEDULING, REQUIRED_DURING_SCHEDULING};
use crate::encoding::json::{array_at, int_at, object_at, str_at};
use crate::kinds::field_warnings::{
    is_non_null, node_label_deprecation, warn_fractional_bytes, warn_node_selector_term,
    warn_non_canonical_ip, warn_volume_claim_spec,
};
use crate::validation::names;
use overlapping_paths::warn_overlapping_paths;

const DEPRECATED_POD_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];

/// Volume sources that upstream has deprecated or removed, with the text of its warning.
pub(crate) const DEPRECATED_VOLUME_SOURCES: [(&str, &str); 9] = [
    ("photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

/// Volume sources that upstream's kubelet can mount, but Bramble's cannot.
const UNSUPPORTED_VOLUME_SOURCES: [&str; 10] = [
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cinder",
    "fc",
    "flexVolume",
    "gcePersistentDisk",
    "iscsi",
    "portworxVolume",
    "vsphereVolume",
];

const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_CONTAINER_ANNOTATION_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APPARMOR_CONTAINER_ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The path of the pod template in objects of this kind. It is empty for pods.
fn pod_template_path(group: &str, plural: &str) -> Option<&'static str> {
    Some(match (group, plural) {
        ("", "pods") => "",
        ("", "replicationcontrollers")
        | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets")
        | ("batch", "jobs") => "spec.template",
        ("", "podtemplates") => "template",
        ("batch", "cronjobs") => "spec.jobTemplate.spec.template",
        _ => return None,
    })
}

/// Finds the pod spec of a pod or of an object with a pod template. Also returns its field path.
pub fn find_pod_spec<'a>(group: &str, plural: &str, object: &'a Value) -> Option<(String, &'a Value)> {
    let field = match pod_template_path(group, plural)? {
        "" => "spec".to_owned(),
        template => format!("{template}.spec"),
    };
    let spec = object.pointer(&format!("/{}", field.replace('.', "/")))?;
    Some((field, spec))
}

/// Warnings about a pod or a pod template. An update of `old` only gives warnings if it changes the pod
/// template.
pub fn pod_warnings(group: &str, plural: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let Some(template) = pod_template_path(group, plural) else { return Vec::new() };
    let pointer =
        if template.is_empty() { String::new() } else { format!("/{}", template.replace('.', "/")) };
    let Some(pod) = new.pointer(&pointer) else { return Vec::new() };
    // As upstream, updates of pods give no warnings, because controllers make many of them.
    if old.is_some_and(|old| template.is_empty() || old.pointer(&pointer) == Some(pod)) {
        return Vec::new();
    }
    let prefix = if template.is_empty() { String::new() } else { format!("{template}.") };
    let mut warnings = Vec::new();
    if template.is_empty() {
        let messages = names::validate_dns_label(str_at(new, "/metadata/name"));
        if !messages.is_empty() {
            warnings.push(format!(
                "metadata.name: this is used in the Pod's hostname, which can result in surprising behavior; a DNS \
                 label is recommended: [{}]",
                messages.join(" ")
            ));
        }
    }
    let collector = PodWarningCollector {
        spec: &pod["spec"],
        annotations: &pod["metadata"]["annotations"],
        path_prefix: prefix,
    };
    collector.collect_warnings(&mut warnings);
    warnings
}

struct PodWarningCollector<'a> {
    spec: &'a Value,
    annotations: &'a Value,
    /// The path of the pod template with a dot at the end, or an empty string for pods.
    path_prefix: String,
}

impl PodWarningCollector<'_> {
    /// Adds all warnings in upstream's order.
    fn collect_warnings(&self, warnings: &mut Vec<String>) {
        let field = format!("{}spec", self.path_prefix);
        self.warn_node_labels(&field, warnings);
        for (name, message) in DEPRECATED_POD_ANNOTATIONS {
            self.warn_annotation(name, message, warnings);
        }
        self.warn_volumes(&field, warnings);
        self.warn_duplicate_names(&field, warnings);
        warn_fractional_bytes(&self.spec["overhead"], &format!("{field}.overhead"), warnings);
        let has_profile = |owner: &Value, name: &str| is_non_null(&owner["securityContext"][name]);
        let seccomp_message = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
        if !has_profile(self.spec, "seccompProfile") {
            self.warn_annotation(SECCOMP_POD_ANNOTATION, seccomp_message, warnings);
        }
        let containers = self.containers_with_paths(&field);
        for (field, container) in &containers {
            let name = str_at(container, "/name");
            if !has_profile(container, "seccompProfile") {
                self.warn_annotation(
                    &format!("{SECCOMP_CONTAINER_ANNOTATION_PREFIX}{name}"),
                    seccomp_message,
                    warnings,
                );
            }
            if !has_profile(container, "appArmorProfile") && !has_profile(self.spec, "appArmorProfile") {
                let message = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
                self.warn_annotation(
                    &format!("{APPARMOR_CONTAINER_ANNOTATION_PREFIX}{name}"),
                    message,
                    warnings,
                );
            }
            for list in ["limits", "requests"] {
                warn_fractional_bytes(
                    &container["resources"][list],
                    &format!("{field}.resources.{list}"),
                    warnings,
                );
            }
            warn_hidden_env_vars(container, field, warnings);
        }
        warn_duplicate_ports(&containers, warnings);
        if int_at(self.spec, "/terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0) {
            warnings.push(format!(
                "{field}.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be \
                 treated as 1"
            ));
        }
        self.warn_pod_affinity(&field, warnings);
        for (i, server) in array_at(self.spec, "/dnsConfig/nameservers").iter().enumerate() {
            warn_non_canonical_ip(server, &format!("{field}.dnsConfig.nameservers[{i}]"), warnings);
        }
        for (i, alias) in array_at(self.spec, "/hostAliases").iter().enumerate() {
            warn_non_canonical_ip(&alias["ip"], &format!("{field}.hostAliases[{i}].ip"), warnings);
        }
    }

    fn containers_with_paths(&self, field: &str) -> Vec<(String, &Value)> {
        let lists = ["initContainers", "containers", "ephemeralContainers"].iter();
        let list_with_paths = |list: &&str| {
            let all = array_at(&self.spec[list], "").iter().enumerate();
            all.map(|(i, container)| (format!("{field}.{list}[{i}]"), container)).collect::<Vec<_>>()
        };
        lists.flat_map(list_with_paths).collect()
    }

    fn warn_annotation(&self, name: &str, message: &str, warnings: &mut Vec<String>) {
        if self.annotations.get(name).is_some() {
            warnings.push(format!("{}metadata.annotations[{name}]: {message}", self.path_prefix));
        }
    }

    fn warn_node_labels(&self, field: &str, warnings: &mut Vec<String>) {
        for label in object_at(self.spec, "/nodeSelector").into_iter().flat_map(|labels| labels.keys()) {
            if let Some(deprecation) = node_label_deprecation(label) {
                warnings.push(format!("{field}.nodeSelector[{label}]: {deprecation}"));
            }
        }
        let affinity_path = format!("{field}.affinity.nodeAffinity");
        let affinity = &self.spec["affinity"]["nodeAffinity"];
        for (i, term) in
            array_at(&affinity[REQUIRED_DURING_SCHEDULING], "/nodeSelectorTerms").iter().enumerate()
        {
            let term_path = format!("{affinity_path}.{REQUIRED_DURING_SCHEDULING}.nodeSelectorTerms[{i}]");
            warn_node_selector_term(term, false, &term_path, warnings);
        }
        for (i, term) in array_at(&affinity[PREFERRED_DURING_SCHEDULING], "").iter().enumerate() {
            let term_path = format!("{affinity_path}.{PREFERRED_DURING_SCHEDULING}[{i}].preference");
            warn_node_selector_term(&term["preference"], true, &term_path, warnings);
        }
        for (i, spread) in array_at(self.spec, "/topologySpreadConstraints").iter().enumerate() {
            let (key, field_path) =
                (str_at(spread, "/topologyKey"), format!("{field}.topologySpreadConstraints[{i}]"));
            if let Some(deprecation) = node_label_deprecation(key) {
                warnings.push(format!("{field_path}.topologyKey: {key} is {deprecation}"));
            }
            warn_null_label_selector(spread, &field_path, warnings);
        }
    }

    fn warn_volumes(&self, field: &str, warnings: &mut Vec<String>) {
        let volumes = array_at(self.spec, "/volumes");
        for (i, volume) in volumes.iter().enumerate() {
            let field_path = format!("{field}.volumes[{i}]");
            warn_deprecated_volume_source(volume, &field_path, warnings);
            warn_unsupported_volume_source(volume, &field_path, warnings);
            let claim = &volume["ephemeral"]["volumeClaimTemplate"]["spec"];
            warn_volume_claim_spec(
                claim,
                &format!("{field_path}.ephemeral.volumeClaimTemplate.spec"),
                warnings,
            );
        }
        volumes.iter().for_each(|volume| warn_overlapping_paths(volume, warnings));
    }

    fn warn_duplicate_names(&self, field: &str, warnings: &mut Vec<String>) {
        for (list, name) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
            let mut values = HashSet::new();
            for (i, item) in array_at(&self.spec[list], "").iter().enumerate() {
                let value = str_at(&item[name], "");
                if !values.insert(value) {
                    warnings.push(format!("{field}.{list}[{i}].{name}: duplicate {name} {value:?}"));
                }
            }
        }
        for (i, secret) in array_at(self.spec, "/imagePullSecrets").iter().enumerate() {
            if str_at(secret, "/name").is_empty() {
                warnings.push(format!("{field}.imagePullSecrets[{i}].name: invalid empty name \"\""));
            }
        }
    }

    fn warn_pod_affinity(&self, field: &str, warnings: &mut Vec<String>) {
        for kind in ["podAffinity", "podAntiAffinity"] {
            let affinity_terms =
                |name: &str| array_at(&self.spec["affinity"][kind][name], "").iter().enumerate();
            let field = format!("{field}.affinity.{kind}");
            for (i, term) in affinity_terms(REQUIRED_DURING_SCHEDULING) {
                warn_null_label_selector(
                    term,
                    &format!("{field}.{REQUIRED_DURING_SCHEDULING}[{i}]"),
                    warnings,
                );
            }
            for (i, term) in affinity_terms(PREFERRED_DURING_SCHEDULING) {
                let field_path = format!("{field}.{PREFERRED_DURING_SCHEDULING}[{i}].podAffinityTerm");
                warn_null_label_selector(&term["podAffinityTerm"], &field_path, warnings);
            }
        }
    }
}

fn warn_null_label_selector(term: &Value, field: &str, warnings: &mut Vec<String>) {
    if !is_non_null(&term["labelSelector"]) {
        warnings.push(format!("{field}.labelSelector: a null labelSelector results in matching no pod"));
    }
}

/// `volume` is a volume of a pod, or the spec of a PersistentVolume.
pub(crate) fn warn_deprecated_volume_source(volume: &Value, field: &str, warnings: &mut Vec<String>) {
    for (source, deprecation) in
        DEPRECATED_VOLUME_SOURCES.iter().filter(|(source, _)| is_non_null(&volume[*source]))
    {
        // Upstream's warning has this spelling, unlike the field.
        let name = if *source == "storageos" { "storageOS" } else { source };
        warnings.push(format!("{field}.{name}: {deprecation}"));
    }
}

pub(crate) fn warn_unsupported_volume_source(volume: &Value, field: &str, warnings: &mut Vec<String>) {
    for source in UNSUPPORTED_VOLUME_SOURCES.iter().filter(|source| is_non_null(&volume[**source])) {
        warnings.push(format!(
            "{field}.{source}: Bramble's nodes cannot mount volumes of this type; pods that use it will not start"
        ));
    }
}

/// A repeated variable can refer to its earlier value: `$(PATH):/bin`. Otherwise it hides the earlier
/// definition.
fn warn_hidden_env_vars(container: &Value, field: &str, warnings: &mut Vec<String>) {
    let mut names = HashSet::new();
    for (i, variable) in array_at(container, "/env").iter().enumerate() {
        let name = str_at(variable, "/name");
        if names.insert(name) {
            continue;
        }
        let (value, reference) = (str_at(variable, "/value"), format!("$({name})"));
        if is_non_null(&variable["valueFrom"]) || value == reference || !value.contains(&reference) {
            warnings.push(format!(
                "{field}.env[{i}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
}

fn warn_duplicate_ports(containers: &[(String, &Value)], warnings: &mut Vec<String>) {
    let all_ports: Vec<(String, &Value)> = containers
        .iter()
        .flat_map(|(field, container)| {
            let ports = array_at(container, "/ports").iter().enumerate();
            ports.map(move |(i, port)| (format!("{field}.ports[{i}]"), port))
        })
        .collect();
    let mut by_number: HashMap<(i64, &str), Vec<usize>> = HashMap::new();
    let mut by_name: HashMap<&str, &str> = HashMap::new();
    let mut name_warnings = Vec::new();
    for (i, (field, port)) in all_ports.iter().enumerate() {
        let host_address =
            |port: &Value| (int_at(port, "/hostPort").unwrap_or(0), str_at(port, "/hostIP").to_owned());
        let (number, protocol) = (int_at(port, "/containerPort").unwrap_or(0), str_at(port, "/protocol"));
        let (host_port, host_ip) = host_address(port);
        let name = str_at(port, "/name");
        if host_port == 0 && !host_ip.is_empty() {
            warnings.push(format!(
                "{field}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{number} \
                 Protocol:{protocol} HostIP:{host_ip}}}"
            ));
        }
        let same_number_ports = by_number.entry((number, protocol)).or_default();
        for (other_path, other_port) in same_number_ports.iter().map(|index| &all_ports[*index]) {
            let (a, b) = (host_address(port), host_address(other_port));
            let conflict = match () {
                () if a == b => "duplicate",
                () if a.0 == 0 || b.0 == 0 => "overlapping",
                () if a.0 == b.0 && a.1.is_empty() != b.1.is_empty() => "dangerously ambiguous",
                () => continue,
            };
            warnings.push(format!("{field}: {conflict} port definition with {other_path}"));
        }
        same_number_ports.push(i);
        match by_name.get(name) {
            Some(other_path) => name_warnings.push(format!(
                "{field}: duplicate port name {name:?} with {other_path}, services and probes that select ports by name \
                 will use {other_path}"
            )),
            None if !name.is_empty() => {
                by_name.insert(name, field);
            }
            None => {}
        }
    }
    warnings.append(&mut name_warnings);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn template_warnings_include_the_field_path() {
        let port = |name: &str, host: i64| json!({"name": name, "containerPort": 80, "protocol": "TCP", "hostPort": host});
        let spec = json!({"nodeSelector": {"beta.kubernetes.io/os": "linux"},
            "topologySpreadConstraints": [{"topologyKey": "failure-domain.beta.kubernetes.io/zone"}],
            "imagePullSecrets": [{}],
            "affinity": {"podAntiAffinity": {(PREFERRED_DURING_SCHEDULING): [{"podAffinityTerm": {}}]}},
            "containers": [
                {"env": [{"name": "A", "value": "1"}, {"name": "A", "value": "$(A)2"}, {"name": "A", "value": "3"}],
                    "ports": [port("web", 0)]},
                {"ports": [port("web", 0), port("", 8080)], "resources": {"requests": {"memory": "100m"}}}]});
        let annotations = json!({"security.alpha.kubernetes.io/sysctls": "a"});
        let deployment =
            json!({"spec": {"template": {"metadata": {"annotations": annotations}, "spec": spec}}});
        let spec_path = "spec.template.spec";
        assert_eq!(
            pod_warnings("apps", "deployments", &deployment, None),
            [
                format!(
                    "{spec_path}.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead"
                ),
                format!(
                    "{spec_path}.topologySpreadConstraints[0].topologyKey: failure-domain.beta.kubernetes.io/zone is \
                     deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"
                ),
                format!(
                    "{spec_path}.topologySpreadConstraints[0].labelSelector: a null labelSelector results in matching no pod"
                ),
                "spec.template.metadata.annotations[security.alpha.kubernetes.io/sysctls]: non-functional in v1.11+; \
                 use the \"sysctls\" field instead"
                    .to_owned(),
                format!("{spec_path}.imagePullSecrets[0].name: invalid empty name \"\""),
                format!(
                    "{spec_path}.containers[0].env[2]: hides previous definition of \"A\", which may be dropped when using apply"
                ),
                format!(
                    "{spec_path}.containers[1].resources.requests[memory]: fractional byte value \"100m\" is invalid, must be an \
                     integer"
                ),
                format!(
                    "{spec_path}.containers[1].ports[0]: duplicate port definition with {spec_path}.containers[0].ports[0]"
                ),
                format!(
                    "{spec_path}.containers[1].ports[1]: overlapping port definition with {spec_path}.containers[0].ports[0]"
                ),
                format!(
                    "{spec_path}.containers[1].ports[1]: overlapping port definition with {spec_path}.containers[1].ports[0]"
                ),
                format!(
                    "{spec_path}.containers[1].ports[0]: duplicate port name \"web\" with {spec_path}.containers[0].ports[0], \
                     services and probes that select ports by name will use {spec_path}.containers[0].ports[0]"
                ),
                format!(
                    "{spec_path}.affinity.podAntiAffinity.{PREFERRED_DURING_SCHEDULING}[0].podAffinityTerm.labelSelector: a null labelSelector \
                     results in matching no pod"
                ),
            ]
        );
        assert_eq!(pod_warnings("apps", "deployments", &deployment, Some(&deployment)), [""; 0]);
        assert_eq!(pod_warnings("", "configmaps", &deployment, None), [""; 0]);
    }

    #[test]
    fn warns_about_pods() {
        let port = |number: i64, more: Value| {
            let mut port = json!({"containerPort": number, "protocol": "TCP"});
            port.as_object_mut().expect("object").extend(more.as_object().expect("object").clone());
            json!([port])
        };
        let pod = json!({
            "metadata": {"name": "warned", "annotations": {"scheduler.alpha.kubernetes.io/critical-pod": ""}},
            "spec": {
                "hostAliases": [{"ip": "10.1.1.1"}, {"ip": "10.1.1.1"}, {"ip": "2001:DB8::1"}],
                "imagePullSecrets": [{"name": "a"}, {"name": "a"}, {"name": ""}],
                "containers": [
                    {"name": "c", "ports": port(80, json!({"hostIP": "127.0.0.1"}))},
                    {"name": "d", "ports": port(81, json!({"name": "web"}))},
                    {"name": "e", "ports": port(82, json!({"name": "web"}))}],
                "volumes": [
                    {"name": "g", "glusterfs": {"endpoints": "ep", "path": "z"}},
                    {"name": "r", "cephfs": {"monitors": ["x"]}},
                    {"name": "q", "configMap": {"name": "x", "items": [{"key": "a", "path": "p"}, {"key": "b", "path": "p"}]}},
                    {"name": "git", "gitRepo": {"repository": "x"}},
                    {"name": "i", "iscsi": {"iqn": "x"}}]}});
        let web_port_path = "spec.containers[1].ports[0]";
        assert_eq!(
            pod_warnings("", "pods", &pod, None),
            [
                "metadata.annotations[scheduler.alpha.kubernetes.io/critical-pod]: non-functional in v1.16+; use the \
                 \"priorityClassName\" field instead",
                "spec.volumes[0].glusterfs: deprecated in v1.25, non-functional in v1.26+",
                "spec.volumes[1].cephfs: deprecated in v1.28, non-functional in v1.31+",
                "spec.volumes[3].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
                "spec.volumes[4].iscsi: Bramble's nodes cannot mount volumes of this type; pods that use it will not start",
                "volume \"q\" (ConfigMap \"x\"): overlapping paths: \"p\" with \"p\"",
                "spec.hostAliases[1].ip: duplicate ip \"10.1.1.1\"",
                "spec.imagePullSecrets[1].name: duplicate name \"a\"",
                "spec.imagePullSecrets[2].name: invalid empty name \"\"",
                "spec.containers[0].ports[0]: hostIP set without hostPort: {Name: HostPort:0 ContainerPort:80 \
                 Protocol:TCP HostIP:127.0.0.1}",
                &format!(
                    "spec.containers[2].ports[0]: duplicate port name \"web\" with {web_port_path}, services and probes that \
                     select ports by name will use {web_port_path}"
                ),
                "spec.hostAliases[2].ip: IPv6 address \"2001:DB8::1\" should be in RFC 5952 canonical format \
                 (\"2001:db8::1\")",
            ]
        );
    }
}
