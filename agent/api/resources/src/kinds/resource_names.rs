//! Validation of resource names, such as `cpu` or `example.com/gpu`, and of their quantities.

use serde_json::Value;

use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, invalid_value, validate_text};
use crate::values::quantity::ResourceQuantity;

const CONTAINER_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// Resources whose quantity must be a whole number.
const INTEGER_RESOURCES: [&str; 9] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
];

/// Whether a ResourceQuota accepts this resource name without a domain prefix.
pub fn is_standard_quota_resource(name: &str) -> bool {
    let base_name = name.strip_prefix("requests.").or_else(|| name.strip_prefix("limits."));
    INTEGER_RESOURCES.contains(&name)
        || CONTAINER_RESOURCES.contains(&base_name.unwrap_or(name))
        || name == "requests.storage"
        || name.strip_prefix("requests.").unwrap_or(name).starts_with("hugepages-")
}

/// Whether the resource is defined by a third party, such as a device plugin, and not by Kubernetes.
pub fn is_extended_resource(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/") && !name.starts_with("requests.")
}

/// Whether the limits of a node's containers may add up to more than the node has.
pub fn is_overcommit_allowed(name: &str) -> bool {
    (!name.contains('/') || name.contains("kubernetes.io/")) && !name.starts_with("hugepages-")
}

pub fn validate_resource_name(name: &str, field: &str, causes: &mut StatusCauses) {
    let cause_count = causes.len();
    validate_text(name, field, names::validate_qualified_name, causes);
    if causes.len() == cause_count
        && !name.contains('/')
        && name != "storage"
        && !is_standard_quota_resource(name)
    {
        causes.push(invalid_value(field, name, "must be a standard resource type or fully qualified"));
    }
}

pub fn validate_container_resource_name(name: &str, field: &str, causes: &mut StatusCauses) {
    validate_resource_name(name, field, causes);
    if !name.contains('/') && !CONTAINER_RESOURCES.contains(&name) && !name.starts_with("hugepages-") {
        causes.push(invalid_value(field, name, "must be a standard resource for containers"));
    } else if name.starts_with("requests.") && name.contains('/') && !name.contains("kubernetes.io/") {
        causes.push(invalid_value(field, name, "doesn't follow extended resource name standard"));
    }
}

pub fn validate_quota_resource_name(name: &str, field: &str, causes: &mut StatusCauses) {
    validate_resource_name(name, field, causes);
    if !name.contains('/') && !is_standard_quota_resource(name) {
        causes.push(invalid_value(field, name, "must be a standard resource for quota"));
    }
}

/// Validates the quantities in a map from resource names to quantities.
pub fn validate_resource_quantities(amounts: &Value, field: &str, causes: &mut StatusCauses) {
    for (name, value) in amounts.as_object().into_iter().flatten() {
        if let Some(amount) = ResourceQuantity::from_json(value) {
            validate_resource_quantity(name, &amount, &format!("{field}[{name}]"), causes);
        }
    }
}

pub fn validate_resource_quantity(
    name: &str,
    amount: &ResourceQuantity,
    field: &str,
    causes: &mut StatusCauses,
) {
    if amount.is_negative() {
        causes.push(invalid_value(field, amount.to_string(), "must be greater than or equal to 0"));
    }
    let is_integer = INTEGER_RESOURCES.contains(&name) || is_extended_resource(name);
    if is_integer && *amount != ResourceQuantity::from_value(amount.value()) {
        causes.push(invalid_value(field, amount.to_string(), "must be an integer"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_messages(check: fn(&str, &str, &mut StatusCauses), name: &str) -> String {
        let mut causes = StatusCauses::new();
        check(name, "f", &mut causes);
        let messages: Vec<&str> = causes.iter().filter_map(|c| c.message.rsplit(": ").next()).collect();
        messages.join("; ")
    }

    #[test]
    fn resource_names_must_be_standard_or_qualified() {
        const UNKNOWN: &str = "must be a standard resource type or fully qualified";
        for (name, in_container, in_quota) in [
            ("cpu", "", ""),
            ("hugepages-2Mi", "", ""),
            ("example.com/gpu", "", ""),
            ("requests.cpu", "must be a standard resource for containers", ""),
            ("pods", "must be a standard resource for containers", ""),
            (
                "storage",
                "must be a standard resource for containers",
                "must be a standard resource for quota",
            ),
            ("requests.example.com/gpu", "doesn't follow extended resource name standard", ""),
        ] {
            assert_eq!(error_messages(validate_container_resource_name, name), in_container, "{name}");
            assert_eq!(error_messages(validate_quota_resource_name, name), in_quota, "{name}");
        }
        assert_eq!(error_messages(validate_resource_name, "dogs"), UNKNOWN);
        assert_eq!(
            error_messages(validate_container_resource_name, "dogs"),
            format!("{UNKNOWN}; must be a standard resource for containers")
        );
    }

    #[test]
    fn integer_resources_reject_fractions() {
        for (name, amount, error_count) in
            [("pods", "3", 0), ("pods", "0.5", 1), ("cpu", "0.5", 0), ("a.b/c", "0.5", 1), ("cpu", "-1", 1)]
        {
            let mut causes = StatusCauses::new();
            validate_resource_quantity(
                name,
                &ResourceQuantity::parse(amount).expect("amount"),
                "f",
                &mut causes,
            );
            assert_eq!(causes.len(), error_count, "{name} {amount}");
        }
    }
}
