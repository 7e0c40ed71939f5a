//! The LimitRanger admission plugin: applies the defaults and bounds of LimitRanges.

use std::collections::HashSet;

use resources::rules::quota::{ResourceList, parse_resource_list, pod_containers, pod_resources};
use serde_json::{Map, Value};

use crate::admission::{AdmissionOperation, AdmissionPlugin, MutationRequest, ValidationRequest};
use crate::object::{array_at, ensure_map, map_field_mut, metadata_mut, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

pub(in crate::admission) struct LimitRanger;

impl AdmissionPlugin for LimitRanger {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let kind = &request.context.target.kind;
        let Some(pod) = request.created_object("", "pods") else { return Ok(()) };
        let ranges = storage.list_objects("", "limitranges", str_at(pod, "/metadata/namespace"));
        if !ranges.is_empty() {
            ranges.iter().for_each(|range| apply_default_resources(range, pod));
            // `status.qosClass` depends on the resources, so it has to be computed again.
            ensure_map(pod).remove("status");
            kind.set_defaults(pod);
        }
        Ok(())
    }

    /// Checks new pods and claims, and changes of their resources.
    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let is_pod = attributes.kind.plural == "pods";
        let is_claim = attributes.kind.plural == "persistentvolumeclaims";
        let is_checked = match (attributes.operation, attributes.subresource()) {
            (AdmissionOperation::Create, "") => is_pod || is_claim,
            (AdmissionOperation::Update, "resize") => is_pod,
            // A claim that is older than the LimitRange can still be bound, labelled and deleted.
            (AdmissionOperation::Update, "") => {
                is_claim && attributes.object.map(claim_requests) != attributes.old_object.map(claim_requests)
            }
            _ => false,
        };
        let Some(object) = attributes.object.filter(|_| is_checked && attributes.kind.group.is_empty())
        else {
            return Ok(());
        };
        let ranges = storage.list_objects("", "limitranges", str_at(object, "/metadata/namespace"));
        let messages: Vec<String> =
            ranges.iter().flat_map(|range| limit_range_violations(range, object, is_pod)).collect();
        match messages.as_slice() {
            [] => Ok(()),
            [message] => Err(attributes.forbidden(message)),
            many => Err(attributes.forbidden(&format!("[{}]", many.join(", ")))),
        }
    }
}

const CONTAINER_FIELDS: [&str; 2] = ["containers", "initContainers"];
const CLAIM_KIND: &str = "PersistentVolumeClaim";

/// Sets requests and limits that containers leave out to the defaults of a LimitRange, and lists them in a
/// pod annotation.
fn apply_default_resources(range: &Value, pod: &mut Value) {
    let mut notes = Vec::new();
    for item in array_at(range, "/spec/limits").iter().filter(|item| str_at(item, "/type") == "Container") {
        for kind in CONTAINER_FIELDS {
            let containers = pod.pointer_mut(&format!("/spec/{kind}")).and_then(Value::as_array_mut);
            for container in containers.into_iter().flatten() {
                let word = if kind == "containers" { "container" } else { "init container" };
                let name = format!("{word} {}", str_at(container, "/name"));
                for (default_field, resources_field, noun) in
                    [("defaultRequest", "requests", "request"), ("default", "limits", "limit")]
                {
                    let resource_names =
                        set_missing_resources(&item[default_field], container, resources_field);
                    if !resource_names.is_empty() {
                        notes.push(format!("{} {noun} for {name}", resource_names.join(", ")));
                    }
                }
            }
        }
    }
    if !notes.is_empty() {
        let note = format!("LimitRanger plugin set: {}", notes.join("; "));
        map_field_mut(metadata_mut(pod), "annotations")
            .insert("kubernetes.io/limit-ranger".to_owned(), note.into());
    }
}

/// Copies the resources that a container does not set yet, and returns their names.
fn set_missing_resources(defaults: &Value, container: &mut Value, field: &str) -> Vec<String> {
    let Some(defaults) = defaults.as_object() else { return Vec::new() };
    let missing_names = |current_resources: &Map<String, Value>| {
        let names = defaults.keys().filter(|name| !current_resources.contains_key(*name));
        names.cloned().collect::<Vec<_>>()
    };
    let current_resources =
        container.pointer(&format!("/resources/{field}")).and_then(Value::as_object).cloned();
    let names = missing_names(&current_resources.unwrap_or_default());
    if names.is_empty() {
        return names;
    }
    let current_resources = map_field_mut(map_field_mut(ensure_map(container), "resources"), field);
    for name in &names {
        current_resources.insert(name.clone(), defaults[name].clone());
    }
    names
}

/// Returns how an object violates a LimitRange, in upstream's words.
fn limit_range_violations(range: &Value, object: &Value, is_pod: bool) -> Vec<String> {
    let violations = array_at(range, "/spec/limits").iter().flat_map(|item| check_item(item, object, is_pod));
    // Several containers can violate a bound in the same way.
    let mut seen_messages = HashSet::new();
    violations.filter(|text| seen_messages.insert(text.clone())).collect()
}

fn check_item(item: &Value, object: &Value, is_pod: bool) -> Vec<String> {
    let check_container = |container| {
        let requests = parse_resource_list(container, "/resources/requests");
        check_bounds(item, &requests, &parse_resource_list(container, "/resources/limits"))
    };
    match str_at(item, "/type") {
        "Container" if is_pod => pod_containers(object).flat_map(check_container).collect(),
        "Pod" if is_pod => {
            check_bounds(item, &pod_resources(object, "requests"), &pod_resources(object, "limits"))
        }
        CLAIM_KIND if !is_pod => check_bounds(item, &claim_requests(object), &ResourceList::new()),
        _ => Vec::new(),
    }
}

fn claim_requests(claim: &Value) -> ResourceList {
    parse_resource_list(claim, "/spec/resources/requests")
}

/// Returns at most one violation for each bound. The two spaces in some messages are upstream's.
fn check_bounds(item: &Value, requests: &ResourceList, limits: &ResourceList) -> Vec<String> {
    let (kind, mut violations) = (str_at(item, "/type"), Vec::new());
    for (name, minimum) in parse_resource_list(item, "/min") {
        let bound = format!("minimum {name} usage per {kind} is {minimum}");
        let message = match (requests.get(&name), limits.get(&name)) {
            (None, _) => format!("{bound}.  No request is specified"),
            (Some(request), _) if *request < minimum => format!("{bound}, but request is {request}"),
            (_, Some(limit)) if *limit < minimum => format!("{bound}, but limit is {limit}"),
            _ => continue,
        };
        violations.push(message);
    }
    // Claims have only requests.
    let has_limits = kind != CLAIM_KIND;
    for (name, maximum) in parse_resource_list(item, "/max") {
        let bound = format!("maximum {name} usage per {kind} is {maximum}");
        let message = match (requests.get(&name), limits.get(&name)) {
            (_, None) if has_limits => format!("{bound}.  No limit is specified"),
            (None, None) => format!("{bound}.  No request is specified"),
            (_, Some(limit)) if *limit > maximum => format!("{bound}, but limit is {limit}"),
            (Some(request), _) if *request > maximum => format!("{bound}, but request is {request}"),
            _ => continue,
        };
        violations.push(message);
    }
    if !has_limits {
        return violations;
    }
    for (name, ratio) in parse_resource_list(item, "/maxLimitRequestRatio") {
        let bound = format!("{name} max limit to request ratio per {kind} is {ratio}");
        let milli_value = |list: &ResourceList| list.get(&name).map_or(0, |amount| amount.milli_value());
        let (request, limit) = (milli_value(requests), milli_value(limits));
        let provided_ratio = limit as f64 / request as f64;
        let message = if request == 0 {
            format!("{bound}, but no request is specified or request is 0")
        } else if limit == 0 {
            format!("{bound}, but no limit is specified or limit is 0")
        } else if provided_ratio > ratio.milli_value() as f64 / 1000.0 {
            format!("{bound}, but provided ratio is {provided_ratio:.6}")
        } else {
            continue;
        };
        violations.push(message);
    }
    violations
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn limit_range(item: Value) -> Value {
        json!({"spec": {"limits": [item]}})
    }

    fn pod_with_resources(resources: &[Value]) -> Value {
        let containers =
            resources.iter().enumerate().map(|(i, r)| json!({"name": format!("c{i}"), "resources": r}));
        json!({"metadata": {"name": "p"}, "spec": {"containers": containers.collect::<Vec<_>>()}})
    }

    #[test]
    fn missing_resources_get_defaults_and_are_annotated() {
        let range = limit_range(
            json!({"type": "Container", "default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "100m"}}),
        );
        let mut pod =
            pod_with_resources(&[json!({"limits": {"cpu": "2"}, "requests": {"cpu": "2"}}), json!({})]);
        apply_default_resources(&range, &mut pod);
        let containers = &pod["spec"]["containers"];
        assert_eq!(
            containers[0]["resources"],
            json!({"limits": {"cpu": "2", "memory": "1Gi"}, "requests": {"cpu": "2"}})
        );
        assert_eq!(
            containers[1]["resources"],
            json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "100m"}})
        );
        assert_eq!(
            pod["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
            "LimitRanger plugin set: memory limit for container c0; cpu request for container c1; \
             cpu, memory limit for container c1"
        );
        let unchanged_pod = pod.clone();
        apply_default_resources(&range, &mut pod);
        assert_eq!(pod, unchanged_pod);
    }

    #[test]
    fn resources_outside_the_bounds_are_reported() {
        let bounds = json!({"type": "Container", "min": {"cpu": "100m"}, "max": {"cpu": "1"}, "maxLimitRequestRatio": {"cpu": "2"}});
        let container_violations = |resources: Value| {
            limit_range_violations(&limit_range(bounds.clone()), &pod_with_resources(&[resources]), true)
        };
        assert!(
            container_violations(json!({"requests": {"cpu": "500m"}, "limits": {"cpu": "1"}})).is_empty()
        );
        assert_eq!(
            container_violations(json!({"requests": {"cpu": "50m"}, "limits": {"cpu": "2"}})),
            [
                "minimum cpu usage per Container is 100m, but request is 50m",
                "maximum cpu usage per Container is 1, but limit is 2",
                "cpu max limit to request ratio per Container is 2, but provided ratio is 40.000000",
            ]
        );
        assert_eq!(
            container_violations(json!({})),
            [
                "minimum cpu usage per Container is 100m.  No request is specified",
                "maximum cpu usage per Container is 1.  No limit is specified",
                "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0",
            ]
        );
        let pod_limit_range = limit_range(json!({"type": "Pod", "max": {"memory": "1Gi"}}));
        let half_limit = json!({"limits": {"memory": "600Mi"}});
        assert!(
            limit_range_violations(
                &pod_limit_range,
                &pod_with_resources(std::slice::from_ref(&half_limit)),
                true
            )
            .is_empty()
        );
        assert_eq!(
            limit_range_violations(
                &pod_limit_range,
                &pod_with_resources(&[half_limit.clone(), half_limit]),
                true
            ),
            ["maximum memory usage per Pod is 1Gi, but limit is 1200Mi"]
        );
        let claim = json!({"spec": {"resources": {"requests": {"storage": "10Gi"}}}});
        let claim_limit_range =
            limit_range(json!({"type": "PersistentVolumeClaim", "max": {"storage": "5Gi"}}));
        assert_eq!(
            limit_range_violations(&claim_limit_range, &claim, false),
            ["maximum storage usage per PersistentVolumeClaim is 5Gi, but request is 10Gi"]
        );
    }

    #[test]
    fn each_bound_is_reported_once() {
        let range = limit_range(json!({"type": "Container", "min": {"cpu": "50m"}}));
        let resources = json!({"requests": {"cpu": "10m"}, "limits": {"cpu": "10m"}});
        let pod = pod_with_resources(&[resources.clone(), resources]);
        assert_eq!(
            limit_range_violations(&range, &pod, true),
            ["minimum cpu usage per Container is 50m, but request is 10m"]
        );
    }

    #[test]
    fn maximum_ratio_requires_a_limit() {
        let range = limit_range(json!({"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}}));
        assert_eq!(
            limit_range_violations(&range, &pod_with_resources(&[json!({"requests": {"cpu": "1"}})]), true),
            ["cpu max limit to request ratio per Container is 2, but no limit is specified or limit is 0"]
        );
    }

    #[test]
    fn maximum_of_a_pod_covers_sidecars_requests_and_pod_level_resources() {
        let range = limit_range(json!({"type": "Pod", "max": {"cpu": "1"}}));
        let limit = json!({"limits": {"cpu": "1"}});
        for (field, value, exceeding_side) in [
            ("initContainers", json!([{"resources": limit}]), None),
            ("overhead", json!({"cpu": "1"}), None),
            ("initContainers", json!([{"restartPolicy": "Always", "resources": limit}]), Some("limit")),
            ("initContainers", json!([{"resources": {"requests": {"cpu": "2"}}}]), Some("request")),
            ("resources", json!({"limits": {"cpu": "2"}}), Some("limit")),
        ] {
            let mut pod = pod_with_resources(std::slice::from_ref(&limit));
            pod["spec"][field] = value;
            let message =
                exceeding_side.map(|side| format!("maximum cpu usage per Pod is 1, but {side} is 2"));
            assert_eq!(limit_range_violations(&range, &pod, true), message.as_slice(), "{pod}");
        }
    }
}
