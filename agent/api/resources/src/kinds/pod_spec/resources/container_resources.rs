//! Validation of resource requests and limits.

use std::cmp::Ordering;

use serde_json::Value;

use crate::encoding::json::{JsonObject, object_at};
use crate::kinds::resource_names;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value, required_value};
use crate::values::quantity::ResourceQuantity;

pub fn validate_container_resources(container: &Value, field: &str, causes: &mut StatusCauses) {
    validate_requests_and_limits(
        container,
        &format!("{field}.resources"),
        resource_names::validate_container_resource_name,
        causes,
    );
}

/// Validates the requests and limits at `field`. `check_name` validates the names of the resources.
pub fn validate_requests_and_limits(
    owner: &Value,
    field: &str,
    check_name: fn(&str, &str, &mut StatusCauses),
    causes: &mut StatusCauses,
) {
    let limits = object_at(owner, "/resources/limits");
    let requests = object_at(owner, "/resources/requests");
    for (list, name) in [(limits, "limits"), (requests, "requests")] {
        validate_amounts(list, &format!("{field}.{name}"), check_name, causes);
    }
    for (name, request) in requests.into_iter().flatten() {
        let can_overcommit = resource_names::is_overcommit_allowed(name);
        let Some(limit) = limits.and_then(|l| l.get(name)) else {
            if !can_overcommit {
                let message = "Limit must be set for non overcommitable resources";
                causes.push(required_value(format!("{field}.limits"), message));
            }
            continue;
        };
        let (Some(request), Some(limit)) =
            (ResourceQuantity::from_json(request), ResourceQuantity::from_json(limit))
        else {
            continue;
        };
        let relation = match request.cmp(&limit) {
            Ordering::Less | Ordering::Greater if !can_overcommit => "equal to",
            Ordering::Greater => "less than or equal to",
            _ => continue,
        };
        let message = format!("must be {relation} {name} limit of {limit}");
        causes.push(invalid_value(format!("{field}.requests"), request.to_string(), &message));
    }
    let names = || limits.into_iter().chain(requests).flat_map(JsonObject::keys);
    if names().any(|name| name.starts_with("hugepages-")) && !names().any(|n| n == "cpu" || n == "memory") {
        causes.push(forbidden_field(field, "HugePages require cpu or memory"));
    }
}

/// Validates amounts of resources by their names. `field` is their path.
pub fn validate_resource_list(list: &Value, field: &str, causes: &mut StatusCauses) {
    validate_amounts(list.as_object(), field, resource_names::validate_container_resource_name, causes);
}

fn validate_amounts(
    list: Option<&JsonObject>,
    field: &str,
    check_name: fn(&str, &str, &mut StatusCauses),
    causes: &mut StatusCauses,
) {
    for (name, amount) in list.into_iter().flatten() {
        let field_path = format!("{field}[{name}]");
        check_name(name, &field_path, causes);
        match ResourceQuantity::from_json(amount) {
            Some(amount) => resource_names::validate_resource_quantity(name, &amount, &field_path, causes),
            None => causes.push(invalid_value(
                field_path,
                amount.clone(),
                &crate::values::quantity::ParseQuantityError.to_string(),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn extended_resources_need_equal_requests_and_limits() {
        let error_messages = |resources: Value| {
            let mut causes = StatusCauses::new();
            validate_container_resources(&json!({"resources": resources}), "c", &mut causes);
            causes.into_iter().map(|c| format!("{} {}", c.field, c.message)).collect::<Vec<_>>().join("; ")
        };
        let unequal_amounts = json!({"requests": {"a.com/gpu": "1"}, "limits": {"a.com/gpu": "2"}});
        for (resources, expected) in [
            (json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}), ""),
            (
                json!({"requests": {"a.com/gpu": "1"}}),
                "c.resources.limits Required value: Limit must be set for non overcommitable resources",
            ),
            (
                unequal_amounts,
                "c.resources.requests Invalid value: \"1\": must be equal to a.com/gpu limit of 2",
            ),
            (
                json!({"limits": {"hugepages-2Mi": "2Mi"}}),
                "c.resources Forbidden: HugePages require cpu or memory",
            ),
        ] {
            assert_eq!(error_messages(resources), expected);
        }
    }
}
