//! ResourceQuota and LimitRange: defaults, validation and table columns.

use std::collections::HashSet;

use serde_json::Value;

use super::BASE_KIND;
use super::resource_names;
use super::table_columns::{AGE_COLUMN, CREATED_AT_COLUMN, NAME_COLUMN, string_column};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, ensure_object, object_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, validate_text,
};
use crate::values::quantity::ResourceQuantity;
use crate::{BuiltinKind, Subresource};

const POD_QUOTA_RESOURCES: [&str; 7] =
    ["pods", "cpu", "memory", "limits.cpu", "limits.memory", "requests.cpu", "requests.memory"];
/// The scopes of a quota, each with the resources that it can limit.
const QUOTA_SCOPES: [(&str, &[&str]); 7] = [
    ("BestEffort", &["pods"]),
    ("CrossNamespacePodAffinity", &POD_QUOTA_RESOURCES),
    ("NotBestEffort", &POD_QUOTA_RESOURCES),
    ("NotTerminating", &POD_QUOTA_RESOURCES),
    ("PriorityClass", &POD_QUOTA_RESOURCES),
    ("Terminating", &POD_QUOTA_RESOURCES),
    ("VolumeAttributesClass", &["persistentvolumeclaims", "requests.storage"]),
];

pub const RESOURCE_QUOTA: BuiltinKind = BuiltinKind {
    kind: "ResourceQuota",
    plural: "resourcequotas",
    singular: "resourcequota",
    short_names: &["quota"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Request", |o, _| quota_usage(o, false).into()),
        string_column("Limit", |o, _| quota_usage(o, true).into()),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(quota) = object.as_object_mut() {
            ensure_object(quota, "spec");
            ensure_object(quota, "status");
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec.hard", validate_hard_limits),
        FieldRule::object(validate_scopes),
        FieldRule::object(|new, _, causes| validate_scope_selector(new, causes)),
        FieldRule::object(validate_scopes_update),
        FieldRule::value("status.hard", validate_hard_limits),
        FieldRule::value("status.used", validate_hard_limits),
    ],
    returns_deleted_object: true,
    ..BASE_KIND
};

pub const LIMIT_RANGE: BuiltinKind = BuiltinKind {
    kind: "LimitRange",
    plural: "limitranges",
    singular: "limitrange",
    short_names: &["limits"],
    columns: &[NAME_COLUMN, CREATED_AT_COLUMN],
    defaults: set_limit_range_defaults,
    rules: &[FieldRule::METADATA, FieldRule::value("spec.limits", validate_limits)],
    allows_create_on_update: true,
    ..BASE_KIND
};

/// The used and allowed amounts of a quota, for example `cpu: 1/2, pods: 3/10`.
fn quota_usage(quota: &Value, limits: bool) -> String {
    let format_amount = |value: Option<&Value>| match value {
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => "0".to_owned(),
    };
    let hard = object_at(quota, "/status/hard").or(object_at(quota, "/spec/hard")).into_iter().flatten();
    let used_amounts = object_at(quota, "/status/used");
    let parts = hard.filter(|(name, _)| name.starts_with("limits.") == limits).map(|(name, value)| {
        format!(
            "{name}: {}/{}",
            format_amount(used_amounts.and_then(|amounts| amounts.get(name))),
            format_amount(Some(value))
        )
    });
    parts.collect::<Vec<_>>().join(", ")
}

fn validate_hard_limits(limits: &Value, field: &str, causes: &mut StatusCauses) {
    for (name, _) in limits.as_object().into_iter().flatten() {
        resource_names::validate_quota_resource_name(name, &format!("{field}[{name}]"), causes);
    }
    resource_names::validate_resource_quantities(limits, field, causes);
}

fn validate_scopes(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let scopes = &new["spec"]["scopes"];
    let scope_names: Vec<&str> = array_at(scopes, "").iter().filter_map(Value::as_str).collect();
    for scope in &scope_names {
        if !QUOTA_SCOPES.iter().any(|(name, _)| name == scope) {
            causes.push(invalid_value("spec.scopes", scopes.clone(), "unsupported scope"));
        }
    }
    validate_quota_scopes(new, &scope_names, "spec.scopes", scopes, causes);
}

fn validate_scopes_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let sorted_scopes = |quota: &Value| {
        let mut scopes: Vec<String> = array_at(quota, "/spec/scopes").iter().map(Value::to_string).collect();
        scopes.sort_unstable();
        scopes
    };
    if old.is_some_and(|old| sorted_scopes(old) != sorted_scopes(new)) {
        causes.push(invalid_value("spec.scopes", new["spec"]["scopes"].clone(), "field is immutable"));
    }
}

/// Reports scopes that exclude each other, and scopes that cannot limit the resources of the quota.
fn validate_quota_scopes(
    quota: &Value,
    scopes: &[&str],
    field: &str,
    shown_value: &Value,
    causes: &mut StatusCauses,
) {
    let limited_resources =
        || object_at(quota, "/spec/hard").into_iter().flatten().map(|(name, _)| name.as_str());
    for (_, allowed_resources) in QUOTA_SCOPES.iter().filter(|(scope, _)| scopes.contains(scope)) {
        for _ in limited_resources().filter(|name| {
            resource_names::is_standard_quota_resource(name) && !allowed_resources.contains(name)
        }) {
            causes.push(invalid_value(field, shown_value.clone(), "unsupported scope applied to resource"));
        }
    }
    for pair in [["BestEffort", "NotBestEffort"], ["Terminating", "NotTerminating"]] {
        if pair.iter().all(|scope| scopes.contains(scope)) {
            causes.push(invalid_value(field, quota["spec"]["scopes"].clone(), "conflicting scopes"));
        }
    }
}

/// Validates `scopeSelector`. Upstream's error paths do not say which expression is wrong.
fn validate_scope_selector(quota: &Value, causes: &mut StatusCauses) {
    const EXPRESSIONS_FIELD: &str = "spec.scopeSelector.matchExpressions";
    let expressions = array_at(quota, "/spec/scopeSelector/matchExpressions");
    for expression in expressions {
        let (scope, operator) = (str_at(expression, "/scopeName"), str_at(expression, "/operator"));
        let field_path = format!("{EXPRESSIONS_FIELD}.operator");
        if !QUOTA_SCOPES.iter().any(|(name, _)| *name == scope) {
            causes.push(invalid_value(format!("{EXPRESSIONS_FIELD}.scopeName"), scope, "unsupported scope"));
        } else if !scope.ends_with("Class") && operator != "Exists" {
            let message = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
                          ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
                          ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
            causes.push(invalid_value(field_path.as_str(), operator, message));
        }
        let values = &expression["values"];
        match (operator, array_at(values, "").is_empty()) {
            ("In" | "NotIn", true) => {
                let message =
                    "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector";
                causes.push(required_value(format!("{EXPRESSIONS_FIELD}.values"), message));
            }
            ("Exists" | "DoesNotExist", false) => {
                let message =
                    "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector";
                causes.push(invalid_value(format!("{EXPRESSIONS_FIELD}.values"), values.clone(), message));
            }
            ("In" | "NotIn" | "Exists" | "DoesNotExist", _) => {}
            _ => causes.push(invalid_value(field_path, operator, "not a valid selector operator")),
        }
    }
    let scopes: Vec<&str> = expressions.iter().map(|expression| str_at(expression, "/scopeName")).collect();
    validate_quota_scopes(quota, &scopes, EXPRESSIONS_FIELD, &quota["spec"]["scopeSelector"], causes);
}

/// For containers, a missing `default` comes from `max`, and a missing `defaultRequest` from `default` or
/// else from `min`.
fn set_limit_range_defaults(object: &mut Value) {
    let limits = object.pointer_mut("/spec/limits").and_then(Value::as_array_mut).into_iter().flatten();
    for item in limits.filter(|item| str_at(item, "/type") == "Container").filter_map(Value::as_object_mut) {
        for (source_list, target_list) in
            [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")]
        {
            let Some(Value::Object(amounts)) = item.get(source_list).cloned() else { continue };
            let Some(target) = ensure_object(item, target_list) else { continue };
            for (name, amount) in amounts {
                target.entry(name).or_insert(amount);
            }
        }
    }
}

fn validate_limits(limits: &Value, field: &str, causes: &mut StatusCauses) {
    let mut kinds = HashSet::new();
    for (i, item) in array_at(limits, "").iter().enumerate() {
        let (field, kind) = (format!("{field}[{i}]"), str_at(item, "/type"));
        validate_text(kind, &format!("{field}.type"), validate_limit_type, causes);
        if !kinds.insert(kind) {
            causes.push(duplicate_value(format!("{field}.type"), kind));
        }
        validate_limit_resource_names(item, kind, &field, causes);
        validate_limit_order(item, &field, causes);
        validate_limit_request_ratios(item, &field, causes);
        validate_default_overcommit(item, &field, causes);
    }
}

fn validate_limit_type(text: &str) -> Vec<String> {
    match text {
        "Container" | "PersistentVolumeClaim" | "Pod" => Vec::new(),
        _ => match names::validate_qualified_name(text) {
            messages if messages.is_empty() && !text.contains('/') => {
                vec!["must be a standard limit type or fully qualified".to_owned()]
            }
            messages => messages,
        },
    }
}

fn validate_limit_resource_names(item: &Value, kind: &str, field: &str, causes: &mut StatusCauses) {
    let name_rule = if matches!(kind, "Pod" | "Container") {
        resource_names::validate_container_resource_name
    } else {
        resource_names::validate_resource_name
    };
    for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
        let field_path = format!("{field}.{list}");
        let names = object_at(item, &format!("/{list}")).into_iter().flatten().map(|(name, _)| name);
        if kind == "Pod" && list.starts_with("default") {
            if names.count() > 0 {
                causes.push(forbidden_field(field_path, "may not be specified when `type` is 'Pod'"));
            }
        } else {
            names.for_each(|name| name_rule(name, &format!("{field_path}[{name}]"), causes));
        }
    }
    if kind == "PersistentVolumeClaim" && ["min", "max"].iter().all(|list| item[*list]["storage"].is_null()) {
        let message = "either minimum or maximum storage value is required, but neither was provided";
        causes.push(required_value(format!("{field}.limits"), message));
    }
}

/// Each row has three pairs: two lists of limits, of which the first must not exceed the second; the names of
/// both lists in error messages; the list whose value the error shows, and the list in the error path.
const LIMIT_ORDER: [([&str; 2], [&str; 2], [&str; 2]); 6] = [
    (["min", "max"], ["min", "max"], ["min", "min"]),
    (["min", "defaultRequest"], ["min", "default request"], ["defaultRequest", "defaultRequest"]),
    (["defaultRequest", "max"], ["default request", "max"], ["defaultRequest", "defaultRequest"]),
    (
        ["defaultRequest", "default"],
        ["default request", "default limit"],
        ["defaultRequest", "defaultRequest"],
    ),
    (["min", "default"], ["min", "default"], ["min", "default"]),
    (["default", "max"], ["default", "max"], ["max", "default"]),
];

fn validate_limit_order(item: &Value, field: &str, causes: &mut StatusCauses) {
    for ([lower_list, upper_list], [lower_name, upper_name], [shown_list, path_list]) in LIMIT_ORDER {
        for (name, _) in object_at(item, &format!("/{lower_list}")).into_iter().flatten() {
            let amount_in = |list: &str| ResourceQuantity::from_json(&item[list][name]);
            if let (Some(lower_amount), Some(upper_amount)) = (amount_in(lower_list), amount_in(upper_list))
                && lower_amount > upper_amount
            {
                let message = format!(
                    "{lower_name} value {lower_amount} is greater than {upper_name} value {upper_amount}"
                );
                let shown_amount = if shown_list == lower_list { lower_amount } else { upper_amount };
                causes.push(invalid_value(
                    format!("{field}.{path_list}[{name}]"),
                    shown_amount.to_string(),
                    &message,
                ));
            }
        }
    }
}

/// Containers have to request all of their limit for resources such as devices, so the defaults must agree.
fn validate_default_overcommit(item: &Value, field: &str, causes: &mut StatusCauses) {
    for (name, limit) in object_at(item, "/default").into_iter().flatten() {
        let request = &item["defaultRequest"][name];
        if !resource_names::is_overcommit_allowed(name)
            && !request.is_null()
            && ResourceQuantity::from_json(request) != ResourceQuantity::from_json(limit)
        {
            let message = format!("must equal the default limit of {name}");
            causes.push(invalid_value(format!("{field}.defaultRequest[{name}]"), request.clone(), &message));
        }
    }
}

/// Validates `maxLimitRequestRatio`: how many times its request a limit can be.
fn validate_limit_request_ratios(item: &Value, field: &str, causes: &mut StatusCauses) {
    for (name, value) in object_at(item, "/maxLimitRequestRatio").into_iter().flatten() {
        let Some(ratio) = ResourceQuantity::from_json(value) else { continue };
        let field_path = format!("{field}.maxLimitRequestRatio[{name}]");
        if ratio < ResourceQuantity::from_value(1) {
            causes.push(invalid_value(
                field_path.as_str(),
                ratio.to_string(),
                &format!("ratio {ratio} is less than 1"),
            ));
        }
        let milli_amount_in = |list: &str| {
            ResourceQuantity::from_json(&item[list][name]).map(|amount| amount.milli_value() as f64)
        };
        if let (Some(min), Some(max)) = (milli_amount_in("min"), milli_amount_in("max"))
            && ratio.milli_value() as f64 / 1000.0 > max / min
        {
            let message = format!("ratio {ratio} is greater than max/min = {:.6}", max / min);
            causes.push(invalid_value(field_path, ratio.to_string(), &message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CellContext;
    use serde_json::json;

    const CELL_CONTEXT: CellContext = CellContext { now: 0 };

    #[test]
    fn quota_columns_show_usage() {
        let quota = json!({"spec": {"hard": {"pods": "10", "limits.cpu": "4"}}, "status": {"hard": {"pods": "10",
            "limits.cpu": "4"}, "used": {"pods": "3"}}});
        assert_eq!((RESOURCE_QUOTA.columns[1].cell)(&quota, &CELL_CONTEXT), "pods: 3/10");
        assert_eq!((RESOURCE_QUOTA.columns[2].cell)(&quota, &CELL_CONTEXT), "limits.cpu: 0/4");
    }

    #[test]
    fn limit_range_gets_defaults() {
        let mut range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container",
            "max": {"cpu": "2"}, "min": {"memory": "1Mi"}}]}});
        set_limit_range_defaults(&mut range);
        let item = &range["spec"]["limits"][0];
        assert_eq!(
            (&item["default"], &item["defaultRequest"]),
            (&json!({"cpu": "2"}), &json!({"cpu": "2", "memory": "1Mi"}))
        );
        assert_eq!(LIMIT_RANGE.validate(&range, None), []);
    }

    fn error_messages(causes: StatusCauses) -> Vec<String> {
        causes.into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn contradictory_limits_are_reported() {
        for (item, expected) in [
            (
                json!({"type": "Thing", "min": {"cpu": "3"}, "max": {"cpu": "2"}}),
                &[
                    "type: Invalid value: \"Thing\": must be a standard limit type or fully qualified",
                    "min[cpu]: Invalid value: \"3\": min value 3 is greater than max value 2",
                ][..],
            ),
            (
                json!({"type": "Container", "default": {"cpu": "1"}, "defaultRequest": {"cpu": "2"}}),
                &[
                    "defaultRequest[cpu]: Invalid value: \"2\": default request value 2 is greater than default limit value 1",
                ],
            ),
            (
                json!({"type": "Pod", "default": {"cpu": "1"}}),
                &["default: Forbidden: may not be specified when `type` is 'Pod'"],
            ),
            (
                json!({"type": "PersistentVolumeClaim"}),
                &[
                    "limits: Required value: either minimum or maximum storage value is required, but neither was provided",
                ],
            ),
            (
                json!({"type": "Container", "min": {"cpu": "1"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "3", "memory": "0.5"}}),
                &[
                    "maxLimitRequestRatio[cpu]: Invalid value: \"3\": ratio 3 is greater than max/min = 2.000000",
                    "maxLimitRequestRatio[memory]: Invalid value: \"500m\": ratio 500m is less than 1",
                ],
            ),
        ] {
            let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [item]}});
            let expected: Vec<String> = expected.iter().map(|e| format!("spec.limits[0].{e}")).collect();
            assert_eq!(error_messages(LIMIT_RANGE.validate(&range, None)), expected);
        }
    }

    #[test]
    fn quota_scopes_are_validated() {
        let quota = |spec: Value| json!({"metadata": {"name": "q"}, "spec": spec});
        let check = |spec: Value| error_messages(RESOURCE_QUOTA.validate(&quota(spec), None));
        assert_eq!(
            check(json!({"hard": {"pods": "1", "count/pods": "2"}, "scopes": ["BestEffort"]})),
            [""; 0]
        );
        assert_eq!(
            check(json!({"hard": {"pods": "0.5"}, "scopes": ["Best"]})),
            [
                "spec.hard[pods]: Invalid value: \"500m\": must be an integer",
                "spec.scopes: Invalid value: [\"Best\"]: unsupported scope",
            ]
        );
        assert_eq!(
            check(json!({"hard": {"services": "1"}, "scopes": ["BestEffort", "NotBestEffort"]})).len(),
            3
        );
        let class = |operator: &str, values: Value| {
            let expression = json!({"scopeName": "PriorityClass", "operator": operator, "values": values});
            check(json!({"scopeSelector": {"matchExpressions": [expression]}}))
        };
        assert_eq!(class("In", json!(["high"])), [""; 0]);
        assert_eq!(
            class("In", json!([])),
            [
                "spec.scopeSelector.matchExpressions.values: Required value: must be at least one value when `operator` is 'In' or 'NotIn' for scope selector"
            ]
        );
        let (old, new) = (quota(json!({"scopes": ["Terminating"]})), quota(json!({})));
        assert_eq!(
            error_messages(RESOURCE_QUOTA.validate(&new, Some(&old))),
            ["spec.scopes: Invalid value: null: field is immutable"]
        );
    }
}
