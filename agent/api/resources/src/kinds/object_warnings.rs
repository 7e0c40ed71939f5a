//! Warnings about valid objects that use deprecated or ignored fields. The texts are upstream's.

use ipnet::IpNet;
use serde_json::Value;

use super::field_warnings::{
    is_non_null, node_label_deprecation, warn_node_selector_term, warn_non_canonical_ip,
    warn_volume_claim_spec,
};
use super::ignored_fields::warn_ignored_fields;
use super::ingress;
use super::persistent_volume_claim::has_unsupported_data_source;
use super::pod_spec::{pod_warnings, warn_deprecated_volume_source, warn_unsupported_volume_source};
use crate::KindDescriptor;
use crate::encoding::json::{array_at, int_at, object_at, str_at};
use crate::rules::storage::{PROVISIONED_BY_ANNOTATION, STORAGE_CLASS_ANNOTATION};
use crate::validation::formats::unrecognized_formats;
use crate::validation::names;

const STORAGE_CLASS_ANNOTATION_WARNING: &str =
    "deprecated since v1.8; use \"storageClassName\" attribute instead";
/// If a Job exceeds both limits, upstream's Job controller may lose track of failed indexes.
const MAX_TRACKED_COMPLETIONS: i64 = 100_000;
const MAX_TRACKED_PARALLELISM: i64 = 10_000;

/// Warnings about a new object, or about an update of `old`.
pub fn object_warnings(kind: &KindDescriptor, new: &Value, old: Option<&Value>) -> Vec<String> {
    let (group, plural) = (&*kind.group, &*kind.plural);
    let mut warnings = Vec::new();
    if old.is_none() && is_name_used_for_pods(group, plural) {
        warn_pod_name_prefix(new, &mut warnings);
    }
    match (group, plural) {
        ("", "services") => warn_service(new, &mut warnings),
        ("", "persistentvolumes") => warn_persistent_volume(new, &mut warnings),
        ("", "persistentvolumeclaims") => {
            warn_annotation(new, STORAGE_CLASS_ANNOTATION, STORAGE_CLASS_ANNOTATION_WARNING, &mut warnings);
            warn_volume_claim_spec(&new["spec"], "spec", &mut warnings);
            if has_unsupported_data_source(&new["spec"]) {
                let message = "is only for claims and VolumeSnapshots; use dataSourceRef for other kinds";
                warnings.push(format!("spec.dataSource: {message}"));
            }
        }
        ("", "serviceaccounts") => warn_each_item(new, "secrets", warn_secret_reference, &mut warnings),
        ("coordination.k8s.io", "leases") => {
            for name in
                ["preferredHolder", "strategy"].into_iter().filter(|name| is_non_null(&new["spec"][name]))
            {
                warnings.push(format!("spec.{name}: has no effect; there is no coordinated leader election"));
            }
        }
        ("", "nodes") => warn_node(new, &mut warnings),
        ("", "endpoints") => warn_endpoints(new, &mut warnings),
        ("discovery.k8s.io", "endpointslices") => warn_endpoint_slice(new, &mut warnings),
        ("networking.k8s.io", "networkpolicies") => warn_network_policy(new, &mut warnings),
        ("networking.k8s.io", "ingresses") if old.is_none() => {
            warnings.extend(ingress::ingress_warnings(new))
        }
        ("storage.k8s.io", "storageclasses") => warn_storage_class(new, &mut warnings),
        ("storage.k8s.io", "csidrivers") if !new["spec"]["nodeAllocatableUpdatePeriodSeconds"].is_null() => {
            let message = "has no effect; nodes read the limit of volumes when the driver registers";
            warnings.push(format!("spec.nodeAllocatableUpdatePeriodSeconds: {message}"));
        }
        ("node.k8s.io", "runtimeclasses") => {
            for deprecation in object_at(new, "/scheduling/nodeSelector")
                .into_iter()
                .flatten()
                .filter_map(|(l, _)| node_label_deprecation(l))
            {
                warnings.push(format!("scheduling.nodeSelector: {deprecation}"));
            }
        }
        ("apiextensions.k8s.io", "customresourcedefinitions") => {
            let old_formats = old.map(unrecognized_formats).unwrap_or_default();
            let formats =
                unrecognized_formats(new).into_iter().filter(|format| !old_formats.contains(format));
            warnings.extend(formats.map(|format| format!("unrecognized format {format:?}")));
        }
        ("batch", "jobs") => warn_job_spec(&new["spec"], "spec", &mut warnings),
        ("batch", "cronjobs") => {
            warn_job_spec(&new["spec"]["jobTemplate"]["spec"], "spec.jobTemplate.spec", &mut warnings)
        }
        _ => {}
    }
    warnings.extend(pod_warnings(group, plural, new, old));
    if (group, plural) == ("apps", "statefulsets") {
        warn_stateful_set(new, &mut warnings);
    }
    warn_ignored_fields(kind, new, old, &mut warnings);
    warnings
}

fn is_name_used_for_pods(group: &str, plural: &str) -> bool {
    matches!(
        (group, plural),
        ("", "replicationcontrollers")
            | ("apps", "deployments" | "replicasets")
            | ("batch", "jobs" | "cronjobs")
    )
}

fn warn_pod_name_prefix(object: &Value, warnings: &mut Vec<String>) {
    let messages = names::validate_dns_label(str_at(object, "/metadata/name"));
    if !messages.is_empty() {
        warnings.push(format!(
            "metadata.name: this is used in Pod names and hostnames, which can result in surprising behavior; a DNS \
             label is recommended: [{}]",
            messages.join(" ")
        ));
    }
}

fn warn_non_canonical_cidr(value: &Value, field: &str, warnings: &mut Vec<String>) {
    let text = value.as_str().unwrap_or_default();
    let Ok(IpNet::V6(range)) = text.parse() else { return };
    if range.to_string() != text {
        let message = format!("should be in RFC 5952 canonical format ({:?})", range.to_string());
        warnings.push(format!("{field}: IPv6 CIDR value {text:?} {message}"));
    }
}

fn warn_annotation(object: &Value, name: &str, message: &str, warnings: &mut Vec<String>) {
    if object["metadata"]["annotations"].get(name).is_some() {
        warnings.push(format!("metadata.annotations[{name}]: {message}"));
    }
}

fn warn_each_item(
    object: &Value,
    path: &str,
    warn: fn(&Value, &str, &mut Vec<String>),
    warnings: &mut Vec<String>,
) {
    for (i, item) in array_at(object, &format!("/{}", path.replace('.', "/"))).iter().enumerate() {
        warn(item, &format!("{path}[{i}]"), warnings);
    }
}

fn warn_service(service: &Value, warnings: &mut Vec<String>) {
    const TOPOLOGY_HINTS_ANNOTATION: &str = "service.kubernetes.io/topology-aware-hints";
    if service["metadata"]["annotations"].get(TOPOLOGY_HINTS_ANNOTATION).is_some() {
        warnings.push(format!(
            "annotation {TOPOLOGY_HINTS_ANNOTATION} is deprecated, please use service.kubernetes.io/topology-mode instead"
        ));
    }
    let (kind, cluster_ip) = (str_at(service, "/spec/type"), str_at(service, "/spec/clusterIP"));
    let (load_balancer_ip, has_external_ips) =
        (&service["spec"]["loadBalancerIP"], !array_at(service, "/spec/externalIPs").is_empty());
    if !["", "None"].contains(&cluster_ip) {
        warn_each_item(service, "spec.clusterIPs", warn_non_canonical_ip, warnings);
    }
    let is_headless = kind == "ClusterIP" && cluster_ip == "None";
    if is_headless {
        for (field, is_set) in [
            ("loadBalancerIP", load_balancer_ip.as_str().is_some_and(|ip| !ip.is_empty())),
            ("externalIPs", has_external_ips),
            ("SessionAffinity", !["", "None"].contains(&str_at(service, "/spec/sessionAffinity"))),
        ] {
            if is_set {
                warnings.push(format!("spec.{field} is ignored for headless services"));
            }
        }
    }
    warn_each_item(service, "spec.externalIPs", warn_non_canonical_ip, warnings);
    if has_external_ips && !is_headless && kind != "ExternalName" {
        let message = "spec.externalIPs is deprecated and may no longer be implemented in some clusters";
        warnings.push(message.to_owned());
    }
    warn_non_canonical_ip(load_balancer_ip, "spec.loadBalancerIP", warnings);
    warn_each_item(service, "spec.loadBalancerSourceRanges", warn_non_canonical_cidr, warnings);
    if has_external_ips && kind == "ExternalName" {
        warnings.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_owned());
    }
    if kind == "ExternalName" && is_non_null(&service["spec"]["internalTrafficPolicy"]) {
        warnings.push("spec.internalTrafficPolicy is ignored when spec.type is \"ExternalName\"".to_owned());
    }
    if kind != "ExternalName" && !str_at(service, "/spec/externalName").is_empty() {
        warnings.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_owned());
    }
    if str_at(service, "/spec/trafficDistribution") == "PreferClose" {
        let message = "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"";
        warnings.push(message.to_owned());
    }
}

fn warn_persistent_volume(volume: &Value, warnings: &mut Vec<String>) {
    warn_annotation(volume, STORAGE_CLASS_ANNOTATION, STORAGE_CLASS_ANNOTATION_WARNING, warnings);
    let message = "deprecated since v1.31; use \"mountOptions\" attribute instead";
    warn_annotation(volume, "volume.beta.kubernetes.io/mount-options", message, warnings);
    let policy = str_at(volume, "/spec/persistentVolumeReclaimPolicy");
    if policy == "Recycle" {
        warnings.push(
            "spec.persistentVolumeReclaimPolicy: The Recycle reclaim policy is deprecated. Instead, the recommended \
             approach is to use dynamic provisioning."
                .to_owned(),
        );
    }
    let has_provisioner = is_non_null(&volume["metadata"]["annotations"][PROVISIONED_BY_ANNOTATION]);
    if policy == "Recycle" || (policy == "Delete" && !has_provisioner) {
        let message = "has no effect on this volume; it keeps its data when its claim is deleted";
        warnings.push(format!("spec.persistentVolumeReclaimPolicy: {policy} {message}"));
    }
    let terms = "spec.nodeAffinity.required.nodeSelectorTerms";
    warn_each_item(
        volume,
        terms,
        |term, field, warnings| warn_node_selector_term(term, false, field, warnings),
        warnings,
    );
    warn_deprecated_volume_source(&volume["spec"], "spec", warnings);
    warn_unsupported_volume_source(&volume["spec"], "spec", warnings);
}

fn warn_node(node: &Value, warnings: &mut Vec<String>) {
    if is_non_null(&node["spec"]["configSource"]) {
        warnings.push("spec.configSource: the feature DynamicKubeletConfig has been removed".to_owned());
    }
    if !str_at(node, "/spec/externalID").is_empty() {
        let message = "spec.externalID: this field is deprecated, and is unused by Kubernetes";
        warnings.push(message.to_owned());
    }
    warn_each_item(node, "spec.podCIDRs", warn_non_canonical_cidr, warnings);
}

fn warn_secret_reference(reference: &Value, field: &str, warnings: &mut Vec<String>) {
    for (name, _) in object_at(reference, "").into_iter().flatten().filter(|(name, _)| *name != "name") {
        warnings.push(format!("{field}.{name}: has no effect; the name identifies the Secret"));
    }
}

fn warn_endpoints(endpoints: &Value, warnings: &mut Vec<String>) {
    for (i, subset) in array_at(endpoints, "/subsets").iter().enumerate() {
        for list in ["addresses", "notReadyAddresses"] {
            for (j, address) in array_at(subset, &format!("/{list}")).iter().enumerate() {
                warn_non_canonical_ip(&address["ip"], &format!("subsets[{i}].{list}[{j}].ip"), warnings);
            }
        }
    }
}

fn warn_endpoint_slice(slice: &Value, warnings: &mut Vec<String>) {
    for (i, endpoint) in array_at(slice, "/endpoints").iter().enumerate() {
        if is_non_null(&endpoint["deprecatedTopology"]) {
            warnings.push(format!("endpoints[{i}].deprecatedTopology: has no effect; use zone and nodeName"));
        }
        for (j, address) in array_at(endpoint, "/addresses").iter().enumerate() {
            warn_non_canonical_ip(address, &format!("endpoints[{i}].addresses[{j}]"), warnings);
        }
    }
}

fn warn_network_policy(policy: &Value, warnings: &mut Vec<String>) {
    for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
        for (i, rule) in array_at(policy, &format!("/spec/{direction}")).iter().enumerate() {
            for (j, peer) in array_at(rule, &format!("/{peers}")).iter().enumerate() {
                let field = format!("spec.{direction}[{i}].{peers}[{j}].ipBlock");
                warn_non_canonical_cidr(&peer["ipBlock"]["cidr"], &format!("{field}.cidr"), warnings);
                for (k, except) in array_at(peer, "/ipBlock/except").iter().enumerate() {
                    warn_non_canonical_cidr(except, &format!("{field}.except[{k}]"), warnings);
                }
            }
        }
    }
}

fn warn_storage_class(class: &Value, warnings: &mut Vec<String>) {
    for (i, topology) in array_at(class, "/allowedTopologies").iter().enumerate() {
        for (j, expression) in array_at(topology, "/matchLabelExpressions").iter().enumerate() {
            if let Some(deprecation) = node_label_deprecation(str_at(expression, "/key")) {
                warnings
                    .push(format!("allowedTopologies[{i}].matchLabelExpressions[{j}].key: {deprecation}"));
            }
        }
    }
}

fn warn_job_spec(spec: &Value, field: &str, warnings: &mut Vec<String>) {
    let exceeds = |name: &str, limit: i64| int_at(spec, name).is_some_and(|count| count > limit);
    if str_at(spec, "/completionMode") == "Indexed"
        && exceeds("/completions", MAX_TRACKED_COMPLETIONS)
        && exceeds("/parallelism", MAX_TRACKED_PARALLELISM)
    {
        warnings.push(format!(
            "{field}: In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than \
             10^4, Kubernetes might not be able to track completedIndexes when a big number of indexes fail"
        ));
    }
}

fn warn_stateful_set(set: &Value, warnings: &mut Vec<String>) {
    let warn_claim_template = |template: &Value, field: &str, warnings: &mut Vec<String>| {
        warn_volume_claim_spec(&template["spec"], field, warnings);
    };
    warn_each_item(set, "spec.volumeClaimTemplates", warn_claim_template, warnings);
    if int_at(set, "/spec/revisionHistoryLimit").is_some_and(|limit| limit < 0) {
        warnings.push(
            "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended"
                .to_owned(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn warnings_about(group: &str, plural: &str, object: Value) -> Vec<String> {
        object_warnings(crate::find_builtin_by_resource(group, "v1", plural).expect("kind"), &object, None)
    }

    #[test]
    fn warns_about_services() {
        let service = json!({"spec": {"type": "LoadBalancer", "externalIPs": ["2001:db8:0::1"], "externalName": "x.com",
            "loadBalancerIP": "2001:db8:0::5", "clusterIP": "10.96.0.7", "trafficDistribution": "PreferClose"}});
        assert_eq!(
            warnings_about("", "services", service),
            [
                "spec.externalIPs[0]: IPv6 address \"2001:db8:0::1\" should be in RFC 5952 canonical format (\"2001:db8::1\")",
                "spec.externalIPs is deprecated and may no longer be implemented in some clusters",
                "spec.loadBalancerIP: IPv6 address \"2001:db8:0::5\" should be in RFC 5952 canonical format (\"2001:db8::5\")",
                "spec.externalName is ignored when spec.type is not \"ExternalName\"",
                "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"",
            ]
        );
        let headless = json!({"spec": {"type": "ClusterIP", "clusterIP": "None", "externalIPs": ["1.2.3.4"],
            "loadBalancerIP": "1.2.3.5", "sessionAffinity": "ClientIP"}});
        assert_eq!(
            warnings_about("", "services", headless),
            [
                "spec.loadBalancerIP is ignored for headless services",
                "spec.externalIPs is ignored for headless services",
                "spec.SessionAffinity is ignored for headless services",
            ]
        );
    }

    #[test]
    fn warns_about_other_kinds() {
        let expression = json!({"key": "beta.kubernetes.io/arch"});
        let volume = json!({"metadata": {"annotations": {(STORAGE_CLASS_ANNOTATION): "x"}}, "spec": {"fc": {"lun": 1},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}}}});
        assert_eq!(
            warnings_about("", "persistentvolumes", volume),
            [
                format!("metadata.annotations[{STORAGE_CLASS_ANNOTATION}]: {STORAGE_CLASS_ANNOTATION_WARNING}"),
                "spec.nodeAffinity.required.nodeSelectorTerms[0].matchExpressions[0].key: beta.kubernetes.io/arch is \
                 deprecated since v1.14; use \"kubernetes.io/arch\" instead"
                    .to_owned(),
                "spec.fc: Bramble's nodes cannot mount volumes of this type; pods that use it will not start".to_owned(),
            ]
        );
        let set = json!({"spec": {"revisionHistoryLimit": -1,
            "volumeClaimTemplates": [{"spec": {"resources": {"requests": {"storage": "1500m"}}}}]}});
        assert_eq!(
            warnings_about("apps", "statefulsets", set),
            [
                "spec.volumeClaimTemplates[0].resources.requests[storage]: fractional byte value \"1500m\" is invalid, \
                 must be an integer",
                "spec.revisionHistoryLimit: a negative value retains all historical revisions; a value >= 0 is recommended",
            ]
        );
        let job = json!({"metadata": {"name": "a.b"}, "spec": {"completionMode": "Indexed", "completions": 200_000,
            "parallelism": 20_000}});
        let job = warnings_about("batch", "jobs", job);
        assert!(job[0].ends_with("a DNS label is recommended: [must not contain dots]"), "{job:?}");
        assert!(job[1].starts_with("spec: In Indexed Jobs"), "{job:?}");
        let field = |kind: &str, format: &str| json!({"type": kind, "format": format});
        let schema = json!({"properties": {"a": field("string", "date-time"), "b": field("string", "quantity"),
            "c": field("integer", "int64"), "d": field("integer", "port")}});
        let definition = json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}});
        assert_eq!(
            warnings_about("apiextensions.k8s.io", "customresourcedefinitions", definition),
            ["unrecognized format \"quantity\"", "unrecognized format \"port\""]
        );
    }
}
