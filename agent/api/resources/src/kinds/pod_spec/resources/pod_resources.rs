//! Defaults and validation of pod-level resources, which all containers of a pod share.

use serde_json::Value;

use super::container_resources;
use crate::encoding::json::{JsonObject, array_at, object_at, object_mut, str_at};
use crate::kinds::resource_names;
use crate::rules::quota::total_container_resources;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value, unsupported_value};
use crate::values::quantity::ResourceQuantity;

fn is_supported_at_pod_level(name: &str) -> bool {
    matches!(name, "cpu" | "memory") || name.starts_with("hugepages-")
}

/// If a pod has limits, its missing requests default to the sum of its containers' requests, or else to the
/// limit.
pub fn set_pod_resource_defaults(spec: &mut JsonObject) {
    let limits = spec.get("resources").and_then(|resources| resources["limits"].as_object());
    let Some(limits) = limits.filter(|limits| !limits.is_empty()).cloned() else { return };
    let spec_value = Value::Object(spec.clone());
    let Some(resources) = object_mut(spec, "resources") else { return };
    let mut requests = resources.get("requests").and_then(Value::as_object).cloned().unwrap_or_default();
    for (name, amount) in total_container_resources(&spec_value, "requests") {
        if matches!(name.as_str(), "cpu" | "memory") {
            requests.entry(name).or_insert_with(|| amount.to_string().into());
        }
    }
    for (name, amount) in limits.into_iter().filter(|(name, _)| is_supported_at_pod_level(name)) {
        requests.entry(name).or_insert(amount);
    }
    resources.insert("requests".to_owned(), Value::Object(requests));
}

pub fn validate_pod_resources(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let Some(pod_level_resources) = spec.get("resources").filter(|resources| !resources.is_null()) else {
        return;
    };
    let field = format!("{field}.resources");
    if str_at(spec, "/os/name") == "windows" {
        causes.push(forbidden_field(field, "may not be set for a windows pod"));
        return;
    }
    if pod_level_resources.get("claims").is_some_and(|claims| !claims.is_null()) {
        let message = "claims may not be set for Resources at pod-level";
        causes.push(forbidden_field(format!("{field}.claims"), message));
    }
    container_resources::validate_requests_and_limits(spec, &field, validate_pod_resource_name, causes);
    validate_containers_within_pod_resources(spec, &field, causes);
}

fn validate_pod_resource_name(name: &str, field: &str, causes: &mut StatusCauses) {
    let cause_count = causes.len();
    resource_names::validate_resource_name(name, field, causes);
    if causes.len() == cause_count && !is_supported_at_pod_level(name) {
        causes.push(unsupported_value(field, name, &["cpu", "hugepages-", "memory"]));
    }
}

/// The containers together must not request more than the pod, and no container may have a higher limit than
/// the pod.
fn validate_containers_within_pod_resources(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let pod_amount = |side: &str, name: &str| {
        ResourceQuantity::parse(object_at(spec, &format!("/resources/{side}"))?.get(name)?.as_str()?).ok()
    };
    for side in ["requests", "limits"] {
        // The sum of the containers' limits may exceed the pod's limit, except for huge pages.
        let is_checked = |name: &String| side == "requests" || name.starts_with("hugepages-");
        for (name, total) in
            total_container_resources(spec, side).into_iter().filter(|(name, _)| is_checked(name))
        {
            if let Some(available) = pod_amount(side, &name).filter(|amount| total > *amount) {
                let message =
                    format!("must be greater than or equal to aggregate container {side} of {total}");
                causes.push(invalid_value(
                    format!("{field}.{side}[{name}]"),
                    available.to_string(),
                    &message,
                ));
            }
        }
    }
    for (i, container) in array_at(spec, "/containers").iter().enumerate() {
        for (name, limit) in object_at(container, "/resources/limits").into_iter().flatten() {
            let Some(limit) = limit.as_str().and_then(|limit| ResourceQuantity::parse(limit).ok()) else {
                continue;
            };
            if let Some(pod_limit) = pod_amount("limits", name).filter(|amount| limit > *amount) {
                let message = format!("must be less than or equal to pod limits of {pod_limit}");
                // Upstream's error path also has this unusual order.
                causes.push(invalid_value(
                    format!("{field}.containers[{i}][{name}].limits"),
                    limit.to_string(),
                    &message,
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn container_resources_must_fit_pod_resources() {
        let error_messages = |resources: Value, container: Value| {
            let spec = json!({"resources": resources, "containers": [{"resources": container}]});
            let mut causes = StatusCauses::new();
            validate_pod_resources(&spec, "spec", &mut causes);
            causes.into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect::<Vec<_>>()
        };
        let supported_values = r#"supported values: "cpu", "hugepages-", "memory""#;
        assert_eq!(
            error_messages(json!({"limits": {"pids": "1024", "ephemeral-storage": "1Gi"}}), json!({})),
            [
                format!(r#"spec.resources.limits[ephemeral-storage]: Unsupported value: "ephemeral-storage": {supported_values}"#),
                r#"spec.resources.limits[pids]: Invalid value: "pids": must be a standard resource type or fully qualified"#.to_owned(),
            ]
        );
        let amounts = |cpu: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": cpu}});
        assert_eq!(
            error_messages(amounts("1"), amounts("2")),
            [
                r#"spec.resources.requests[cpu]: Invalid value: "1": must be greater than or equal to aggregate container requests of 2"#,
                r#"spec.resources.containers[0][cpu].limits: Invalid value: "2": must be less than or equal to pod limits of 1"#,
            ]
        );
        assert_eq!(error_messages(amounts("2"), amounts("1")), [""; 0]);
        assert_eq!(
            error_messages(json!({"claims": [{"name": "x"}], "limits": {"cpu": "1"}}), json!({})),
            ["spec.resources.claims: Forbidden: claims may not be set for Resources at pod-level"]
        );
        assert_eq!(
            error_messages(json!({"limits": {"cpu": "1"}, "requests": {"cpu": "2"}}), json!({})),
            [r#"spec.resources.requests: Invalid value: "2": must be less than or equal to cpu limit of 1"#]
        );
    }

    #[test]
    fn pod_requests_default_to_container_requests() {
        let mut spec = json!({"resources": {"limits": {"cpu": "2", "memory": "1Gi"}},
            "containers": [{"resources": {"requests": {"cpu": "500m"}}}, {"resources": {"requests": {"cpu": "1"}}}]});
        set_pod_resource_defaults(spec.as_object_mut().expect("object"));
        assert_eq!(spec["resources"]["requests"], json!({"cpu": "1500m", "memory": "1Gi"}));
    }
}
