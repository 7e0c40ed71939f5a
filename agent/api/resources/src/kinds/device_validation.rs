//! Validation of the kinds of dynamic resource allocation.

use std::collections::HashSet;

use serde_json::Value;

use super::pod_spec::validate_node_selector;
use super::resource_names::is_extended_resource;
use super::status_rules::CONDITIONS_RULES;
use crate::cel::CelProgram;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, bool_at, object_at, str_at};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, validate_text,
};
use crate::validation::{metadata, names};

/// The maximum length of most lists.
const MAX_ITEMS: usize = 32;

pub const CLASS_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::fields("spec", SELECTORS_RULES),
    FieldRule::max_items("spec.config", MAX_ITEMS),
    FieldRule::items("spec.config", CONFIG_RULES),
    FieldRule::text("spec.extendedResourceName", |name| match is_extended_resource(name) {
        true => names::validate_qualified_name(name),
        false => vec!["must be a valid extended resource name".to_owned()],
    })
    .if_present(),
];

pub const CLAIM_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::fields("spec.devices", DEVICE_CLAIM_RULES),
    FieldRule::immutable("spec"),
    FieldRule::fields("status", CLAIM_STATUS_RULES),
    FieldRule::object(validate_allocation),
];

pub const CLAIM_TEMPLATE_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::value("spec.metadata.labels", metadata::validate_labels),
    FieldRule::value("spec.metadata.annotations", metadata::validate_annotations),
    FieldRule::value("spec.metadata", |metadata, field, causes| {
        let names = object_at(metadata, "").into_iter().flatten().map(|(name, _)| name.as_str());
        for name in
            names.filter(|name| !["labels", "annotations"].contains(name) && !metadata[name].is_null())
        {
            causes.push(forbidden_field(format!("{field}.{name}"), "cannot be set"));
        }
    }),
    FieldRule::fields("spec.spec.devices", DEVICE_CLAIM_RULES),
    FieldRule::immutable("spec"),
];

pub const SLICE_RULES: &[FieldRule] = &[
    FieldRule::METADATA,
    FieldRule::required_text("spec.driver", names::validate_driver_name),
    FieldRule::immutable("spec.driver"),
    FieldRule::required_text("spec.pool.name", validate_pool_name),
    FieldRule::immutable("spec.pool.name"),
    FieldRule::immutable("spec.nodeName"),
    FieldRule::at_least("spec.pool.resourceSliceCount", 1, "must be greater than zero"),
    FieldRule::not_negative("spec.pool.generation"),
    FieldRule::value("spec", validate_slice_spec),
    FieldRule::max_items("spec.devices", 128),
    FieldRule::unique("spec.devices", "name"),
    FieldRule::items("spec.devices", DEVICE_RULES),
    FieldRule::unique("spec.sharedCounters", "name"),
    FieldRule::items("spec.sharedCounters", &[NAME_RULE, FieldRule::fields("", COUNTERS_RULES)]),
];

const NAME_RULE: FieldRule = FieldRule::required_text("name", names::validate_dns_label);

const COUNTERS_RULES: &[FieldRule] =
    &[FieldRule::required("counters"), FieldRule::keys("counters", names::validate_dns_label)];

const DEVICE_RULES: &[FieldRule] = &[
    NAME_RULE,
    FieldRule::keys("attributes", validate_attribute_name),
    FieldRule::keys("capacity", validate_attribute_name),
    FieldRule::value("attributes", |attributes, field, causes| {
        for (name, attribute) in object_at(attributes, "").into_iter().flatten() {
            if attribute.as_object().is_none_or(|values| values.len() != 1) {
                causes.push(invalid_value(
                    format!("{field}[{name}]"),
                    attribute.clone(),
                    "exactly one value must be specified",
                ));
            }
        }
    }),
    FieldRule::items(
        "taints",
        &[
            FieldRule::text("key", names::validate_qualified_name),
            FieldRule::text("value", names::validate_label_value),
            FieldRule::one_of("effect", &TAINT_EFFECTS),
        ],
    ),
    FieldRule::unique("consumesCounters", "counterSet"),
    FieldRule::items(
        "consumesCounters",
        &[
            FieldRule::required_text("counterSet", names::validate_dns_label),
            FieldRule::fields("", COUNTERS_RULES),
        ],
    ),
    FieldRule::value("", |device, field, causes| {
        let [has_conditions, has_failure_conditions] = ["/bindingConditions", "/bindingFailureConditions"]
            .map(|list| !array_at(device, list).is_empty());
        if has_conditions != has_failure_conditions {
            causes.push(required_value(
                field,
                "bindingConditions and bindingFailureConditions need each other",
            ));
        }
    }),
];

const TAINT_EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

const SELECTORS_RULES: &[FieldRule] = &[
    FieldRule::max_items("selectors", MAX_ITEMS),
    FieldRule::items(
        "selectors",
        &[FieldRule::required_text("cel.expression", validate_selector_expression)],
    ),
];

const CONFIG_RULES: &[FieldRule] = &[
    FieldRule::present("opaque", ""),
    FieldRule::fields(
        "opaque",
        &[
            FieldRule::required_text("driver", names::validate_driver_name),
            FieldRule::present("parameters", ""),
        ],
    ),
];

const DEVICE_CLAIM_RULES: &[FieldRule] = &[
    FieldRule::max_items("requests", MAX_ITEMS),
    FieldRule::unique("requests", "name"),
    // A request has either one requirement for its devices, or alternatives of which the first available one
    // is used.
    FieldRule::items(
        "requests",
        &[
            NAME_RULE,
            FieldRule::value("", |request, field, causes| {
                require_one_of(request, &["exactly", "firstAvailable"], field, causes)
            }),
            FieldRule::fields("exactly", REQUEST_RULES),
            FieldRule::max_items("firstAvailable", 8),
            FieldRule::unique("firstAvailable", "name"),
            FieldRule::items("firstAvailable", &[NAME_RULE, FieldRule::fields("", REQUEST_RULES)]),
        ],
    ),
    FieldRule::max_items("constraints", MAX_ITEMS),
    FieldRule::items("constraints", &[FieldRule::value("", validate_constraint)]),
    FieldRule::max_items("config", MAX_ITEMS),
    FieldRule::items("config", CONFIG_RULES),
    FieldRule::value("", |devices, field, causes| {
        for list in ["constraints", "config"] {
            validate_request_references(&devices[list], devices, &format!("{field}.{list}"), causes);
        }
    }),
];

const REQUEST_RULES: &[FieldRule] = &[
    FieldRule::required_text("deviceClassName", names::validate_dns_subdomain),
    FieldRule::fields("", SELECTORS_RULES),
    FieldRule::one_of("allocationMode", &["All", "ExactCount"]),
    FieldRule::value("", |request, field, causes| {
        let (mode, count) = (str_at(request, "/allocationMode"), request["count"].as_i64().unwrap_or(0));
        let message = match mode {
            "ExactCount" if count <= 0 => "must be greater than zero",
            "All" if count != 0 => "must not be specified when allocationMode is 'All'",
            _ => return,
        };
        causes.push(invalid_value(format!("{field}.count"), count, message));
    }),
    FieldRule::items(
        "tolerations",
        &[
            FieldRule::text("key", names::validate_qualified_name).if_not_empty(),
            FieldRule::one_of("operator", &["Equal", "Exists"]),
            FieldRule::text("value", names::validate_label_value),
            FieldRule::supported("effect", &TAINT_EFFECTS).if_not_empty(),
        ],
    ),
];

const CLAIM_STATUS_RULES: &[FieldRule] = &[
    FieldRule::unique("reservedFor", "uid"),
    FieldRule::items(
        "reservedFor",
        &[FieldRule::required("resource"), FieldRule::required("name"), FieldRule::required("uid")],
    ),
    FieldRule::items("devices", CONDITIONS_RULES),
    FieldRule::value("allocation.nodeSelector", validate_node_selector).if_present(),
    FieldRule::items(
        "allocation.devices.results",
        &[
            FieldRule::required("request"),
            FieldRule::required_text("driver", names::validate_driver_name),
            FieldRule::required_text("pool", validate_pool_name),
            FieldRule::required_text("device", names::validate_dns_label),
        ],
    ),
    FieldRule::items(
        "allocation.devices.config",
        &[FieldRule::one_of("source", &["FromClaim", "FromClass"]), FieldRule::fields("", CONFIG_RULES)],
    ),
];

/// Validates one or more DNS subdomains that are separated by slashes.
fn validate_pool_name(name: &str) -> Vec<String> {
    name.split('/').flat_map(names::validate_dns_subdomain).collect()
}

/// Validates an identifier that may follow a driver's name and a slash, such as `example.com/model`.
fn validate_attribute_name(name: &str) -> Vec<String> {
    match name.split_once('/') {
        Some((domain, name)) => {
            [names::validate_driver_name(domain), names::validate_identifier(name)].concat()
        }
        None => names::validate_identifier(name),
    }
}

fn validate_selector_expression(expression: &str) -> Vec<String> {
    let error = CelProgram::compile(expression, &[("device", None)]).err();
    error.map(|message| format!("compilation failed: {message}")).into_iter().collect()
}

fn require_one_of(object: &Value, names: &[&str], field: &str, causes: &mut StatusCauses) {
    if names.iter().filter(|name| !object[name].is_null()).count() != 1 {
        causes.push(required_value(field, &format!("exactly one of `{}` is required", names.join("`, `"))));
    }
}

fn validate_constraint(constraint: &Value, field: &str, causes: &mut StatusCauses) {
    let name = if constraint["matchAttribute"].is_null() { "distinctAttribute" } else { "matchAttribute" };
    let (attribute, field) = (constraint[name].as_str().unwrap_or_default(), format!("{field}.{name}"));
    if attribute.contains('/') {
        validate_text(attribute, &field, validate_attribute_name, causes);
    } else {
        causes.push(invalid_value(field, attribute, "must include a domain"));
    }
}

/// The `request` or `requests` of each item must name a request of the claim, or one of its alternatives as
/// `request/alternative`.
fn validate_request_references(items: &Value, devices: &Value, field: &str, causes: &mut StatusCauses) {
    let mut known_names = HashSet::new();
    for request in array_at(devices, "/requests") {
        let name = str_at(request, "/name");
        let alternatives = array_at(request, "/firstAvailable").iter();
        known_names
            .extend(alternatives.map(|alternative| format!("{name}/{}", str_at(alternative, "/name"))));
        known_names.insert(name.to_owned());
    }
    for (i, item) in array_at(items, "").iter().enumerate() {
        let names = array_at(item, "/requests").iter().chain(item.get("request")).filter_map(Value::as_str);
        for name in names.filter(|name| !known_names.contains(*name)) {
            causes.push(invalid_value(
                format!("{field}[{i}]"),
                name,
                "must be the name of a request in the claim",
            ));
        }
    }
}

/// An allocation can only be added or removed, and the rest of the status refers to it.
fn validate_allocation(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let allocation = &new["status"]["allocation"];
    if allocation.is_null() && !array_at(new, "/status/reservedFor").is_empty() {
        causes
            .push(forbidden_field("status.reservedFor", "may not be specified when `allocation` is not set"));
    }
    if allocation.is_object() && old.is_some_and(|old| old["status"]["allocation"].is_object()) {
        metadata::validate_immutable_field(new, old, "/status/allocation", "status.allocation", causes);
    }
    for list in ["results", "config"] {
        let field = format!("status.allocation.devices.{list}");
        validate_request_references(&allocation["devices"][list], &new["spec"]["devices"], &field, causes);
    }
    let device_id = |device| ["/driver", "/pool", "/device", "/shareID"].map(|name| str_at(device, name));
    let allocated_ids: HashSet<_> = array_at(allocation, "/devices/results").iter().map(device_id).collect();
    for (i, device) in array_at(new, "/status/devices").iter().enumerate() {
        if !allocated_ids.contains(&device_id(device)) {
            let message = "must be an allocated device in the claim";
            causes.push(invalid_value(format!("status.devices[{i}]"), str_at(device, "/device"), message));
        }
    }
}

/// Either the slice or each of its devices selects the nodes that can use the devices.
fn validate_slice_spec(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const SELECTIONS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
    require_one_of(spec, &SELECTIONS, field, causes);
    validate_node_selection(spec, field, causes);
    for (i, device) in array_at(spec, "/devices").iter().enumerate() {
        let field = format!("{field}.devices[{i}]");
        if bool_at(spec, "/perDeviceNodeSelection") {
            require_one_of(device, &SELECTIONS[..3], &field, causes);
            validate_node_selection(device, &field, causes);
        } else if SELECTIONS.iter().any(|name| !device[name].is_null()) {
            causes.push(forbidden_field(field, "may only select nodes if `perDeviceNodeSelection` is true"));
        }
    }
    if ["/devices", "/sharedCounters"].iter().all(|list| !array_at(spec, list).is_empty()) {
        causes.push(forbidden_field(field, "only one of `sharedCounters` or `devices` is allowed"));
    }
}

fn validate_node_selection(object: &Value, field: &str, causes: &mut StatusCauses) {
    const RULES: &[FieldRule] = &[
        FieldRule::text("nodeName", names::validate_dns_subdomain).if_present(),
        FieldRule::value("nodeSelector", validate_node_selector).if_present(),
        FieldRule::max_items("nodeSelector.nodeSelectorTerms", 1),
    ];
    validate_fields(RULES, object, field, causes);
    for name in ["allNodes", "perDeviceNodeSelection"].into_iter().filter(|name| object[name] == false) {
        causes.push(invalid_value(format!("{field}.{name}"), false, "must be either unset or set to true"));
    }
}
