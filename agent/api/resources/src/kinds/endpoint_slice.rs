//! EndpointSlice: defaults, validation and table columns.

use std::collections::HashSet;
use std::net::IpAddr;

use serde_json::Value;

use super::BASE_KIND;
use super::endpoints::{ENDPOINT_NAME_RULES, ENDPOINT_PORT_RULES};
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, join_at_most, string_column};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, array_objects_mut, int_at, set_default_if_absent, str_at};
use crate::validation::names;
use crate::validation::names::NameValidator;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, invalid_value, required_value, too_many_items, validate_text,
};
use crate::{BuiltinKind, CellContext};

const MAX_ENDPOINTS_PER_SLICE: usize = 1000;
const MAX_PORTS_PER_SLICE: usize = 20_000;
const MAX_ADDRESSES_PER_ENDPOINT: usize = 100;
/// Lists of zones and nodes that should prefer an endpoint, and the rules for their names.
const TOPOLOGY_HINTS: [(&str, NameValidator); 2] =
    [("forZones", names::validate_label_value), ("forNodes", names::validate_dns_subdomain)];
const MAX_TOPOLOGY_HINTS: usize = 8;

pub const ENDPOINT_SLICE: BuiltinKind = BuiltinKind {
    group: "discovery.k8s.io",
    kind: "EndpointSlice",
    plural: "endpointslices",
    singular: "endpointslice",
    columns: &[
        NAME_COLUMN,
        string_column("AddressType", |slice, _| str_at(slice, "/addressType").into()),
        string_column("Ports", slice_ports_cell),
        string_column("Endpoints", slice_endpoints_cell),
        AGE_COLUMN,
    ],
    defaults: set_endpoint_slice_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::one_of("addressType", &["FQDN", "IPv4", "IPv6"]),
        FieldRule::value("ports", validate_slice_ports),
        FieldRule::object(validate_slice_endpoints),
        FieldRule::immutable("addressType"),
    ],
    generation_field: "endpoints ports metadata.labels",
    ..BASE_KIND
};

fn set_endpoint_slice_defaults(object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    for port in array_objects_mut(fields, "ports") {
        port.entry("name").or_insert_with(|| "".into());
        set_default_if_absent(port, "protocol", "TCP");
    }
}

fn list_or_unset(all: &[String]) -> Value {
    if all.is_empty() { "<unset>".into() } else { join_at_most(all, 3).into() }
}

fn slice_ports_cell(slice: &Value, _: &CellContext) -> Value {
    let ports = array_at(slice, "/ports").iter();
    list_or_unset(
        &ports.map(|p| int_at(p, "/port").map_or("*".to_owned(), |n| n.to_string())).collect::<Vec<_>>(),
    )
}

fn slice_endpoints_cell(slice: &Value, _: &CellContext) -> Value {
    let addresses = array_at(slice, "/endpoints").iter().flat_map(|e| array_at(e, "/addresses"));
    list_or_unset(&addresses.filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>())
}

fn validate_slice_ports(ports: &Value, field: &str, causes: &mut StatusCauses) {
    let ports = array_at(ports, "");
    if ports.len() > MAX_PORTS_PER_SLICE {
        causes.push(too_many_items(field, ports.len(), MAX_PORTS_PER_SLICE));
    }
    let mut names = HashSet::new();
    for (i, port) in ports.iter().take(MAX_PORTS_PER_SLICE).enumerate() {
        let field = format!("{field}[{i}]");
        validate_fields(ENDPOINT_PORT_RULES, port, &field, causes);
        let name = str_at(port, "/name");
        if !names.insert(name) {
            causes.push(duplicate_value(format!("{field}.name"), name));
        }
    }
}

fn validate_slice_endpoints(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let endpoints = array_at(new, "/endpoints");
    if endpoints.len() > MAX_ENDPOINTS_PER_SLICE {
        causes.push(too_many_items("endpoints", endpoints.len(), MAX_ENDPOINTS_PER_SLICE));
    }
    for (i, endpoint) in endpoints.iter().take(MAX_ENDPOINTS_PER_SLICE).enumerate() {
        validate_endpoint(endpoint, str_at(new, "/addressType"), &format!("endpoints[{i}]"), causes);
    }
}

fn validate_endpoint(endpoint: &Value, kind: &str, field: &str, causes: &mut StatusCauses) {
    let (addresses, field_path) = (array_at(endpoint, "/addresses"), format!("{field}.addresses"));
    if addresses.is_empty() {
        causes.push(required_value(field_path.as_str(), "must contain at least 1 address"));
    } else if addresses.len() > MAX_ADDRESSES_PER_ENDPOINT {
        causes.push(too_many_items(field_path.as_str(), addresses.len(), MAX_ADDRESSES_PER_ENDPOINT));
    }
    for (i, address) in addresses.iter().filter_map(Value::as_str).enumerate() {
        let address_path = format!("{field_path}[{i}]");
        match (kind, address.parse::<IpAddr>()) {
            ("FQDN", _) => {
                validate_text(address, &address_path, names::validate_fully_qualified_domain, causes)
            }
            ("IPv4", Ok(ip)) if !ip.is_ipv4() => {
                causes.push(invalid_value(field_path.as_str(), address, "must be an IPv4 address"));
            }
            ("IPv6", Ok(ip)) if !ip.is_ipv6() => {
                causes.push(invalid_value(field_path.as_str(), address, "must be an IPv6 address"));
            }
            _ => validate_text(address, &address_path, names::validate_endpoint_ip, causes),
        }
    }
    const HINT_RULES: &[FieldRule] =
        &[FieldRule::unique("hints.forZones", "name"), FieldRule::unique("hints.forNodes", "name")];
    validate_fields(ENDPOINT_NAME_RULES, endpoint, field, causes);
    validate_fields(HINT_RULES, endpoint, field, causes);
    for (list, rule) in TOPOLOGY_HINTS {
        let hints = array_at(endpoint, &format!("/hints/{list}"));
        if hints.len() > MAX_TOPOLOGY_HINTS {
            causes.push(too_many_items(format!("{field}.hints.{list}"), hints.len(), MAX_TOPOLOGY_HINTS));
        }
        for (i, hint) in hints.iter().take(MAX_TOPOLOGY_HINTS).enumerate() {
            validate_text(str_at(hint, "/name"), &format!("{field}.hints.{list}[{i}].name"), rule, causes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn endpoint_slice_columns_and_address_type() {
        let mut slice = json!({"metadata": {"name": "s"}, "addressType": "IPv4", "ports": [{"port": 80}],
            "endpoints": [{"addresses": ["10.1.0.2"]}]});
        set_endpoint_slice_defaults(&mut slice);
        assert_eq!(ENDPOINT_SLICE.validate(&slice, None), []);
        let context = CellContext { now: 0 };
        assert_eq!(slice_ports_cell(&slice, &context), "80");
        assert_eq!(slice_endpoints_cell(&slice, &context), "10.1.0.2");
        assert_eq!(slice_endpoints_cell(&json!({}), &context), "<unset>");
        let mut other = slice.clone();
        other["addressType"] = "IPv6".into();
        let causes = ENDPOINT_SLICE.validate(&other, Some(&slice));
        let errors: Vec<String> = causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
        assert_eq!(
            errors,
            [
                "endpoints[0].addresses: Invalid value: \"10.1.0.2\": must be an IPv6 address",
                "addressType: Invalid value: \"IPv6\": field is immutable",
            ]
        );
    }

    #[test]
    fn endpoint_slice_limits_are_enforced() {
        let many = |count: usize, item: Value| Value::from(vec![item; count]);
        let zones: Value = (0..9).map(|i| json!({"name": i.to_string()})).collect();
        let slice = json!({"metadata": {"name": "s"}, "addressType": "IPv4",
            "ports": [{"protocol": "TCP"}, {"protocol": "TCP"}],
            "endpoints": [{}, {"addresses": many(101, json!("10.0.0.1")),
                "hints": {"forZones": zones}}]});
        let causes = ENDPOINT_SLICE.validate(&slice, None);
        let errors: Vec<String> = causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
        assert_eq!(
            errors,
            [
                "ports[1].name: Duplicate value: \"\"",
                "endpoints[0].addresses: Required value: must contain at least 1 address",
                "endpoints[1].addresses: Too many: 101: must have at most 100 items",
                "endpoints[1].hints.forZones: Too many: 9: must have at most 8 items",
            ]
        );
    }
}
