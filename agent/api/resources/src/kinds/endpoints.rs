//! Endpoints: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, join_at_most, string_column};
use crate::BuiltinKind;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, array_objects_mut, int_at, set_default, str_at};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, required_value};

pub const ENDPOINTS: BuiltinKind = BuiltinKind {
    kind: "Endpoints",
    plural: "endpoints",
    singular: "endpoints",
    short_names: &["ep"],
    columns: &[
        NAME_COLUMN,
        string_column("Endpoints", |object, _| join_at_most(&addresses_with_ports(object), 3).into()),
        AGE_COLUMN,
    ],
    defaults: set_endpoints_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::items(
            "subsets",
            &[
                FieldRule::value("", |subset, field, causes| {
                    if ["/addresses", "/notReadyAddresses"]
                        .iter()
                        .all(|list| array_at(subset, list).is_empty())
                    {
                        let message = "must specify `addresses` or `notReadyAddresses`";
                        causes.push(required_value(field, message));
                    }
                }),
                FieldRule::items("addresses", ADDRESS_RULES),
                FieldRule::items("notReadyAddresses", ADDRESS_RULES),
                FieldRule::value("ports", validate_subset_ports),
            ],
        ),
    ],
    allows_create_on_update: true,
    deprecation_warning: "v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
    ..BASE_KIND
};

fn set_endpoints_defaults(object: &mut Value) {
    let Some(fields) = object.as_object_mut() else { return };
    for subset in array_objects_mut(fields, "subsets") {
        for port in array_objects_mut(subset, "ports") {
            set_default(port, "protocol", "TCP");
        }
    }
}

/// All ready addresses with each port, for example `10.1.0.2:80`.
fn addresses_with_ports(object: &Value) -> Vec<String> {
    let mut all = Vec::new();
    for subset in array_at(object, "/subsets") {
        let ips = || array_at(subset, "/addresses").iter().map(|a| str_at(a, "/ip"));
        let ports = array_at(subset, "/ports");
        if ports.is_empty() {
            all.extend(ips().map(str::to_owned));
        }
        for port in ports {
            let number = int_at(port, "/port").unwrap_or(0);
            all.extend(ips().map(|ip| match ip.contains(':') {
                true => format!("[{ip}]:{number}"),
                false => format!("{ip}:{number}"),
            }));
        }
    }
    all
}

const ADDRESS_RULES: &[FieldRule] =
    &[FieldRule::text("ip", names::validate_endpoint_ip), FieldRule::fields("", ENDPOINT_NAME_RULES)];

/// The rules for the hostname and the node name of an endpoint.
pub const ENDPOINT_NAME_RULES: &[FieldRule] = &[
    FieldRule::text("hostname", names::validate_dns_label).if_present(),
    FieldRule::text("nodeName", names::validate_dns_subdomain).if_present(),
];

/// The rules for a port except for its number, which is optional in an EndpointSlice.
pub const ENDPOINT_PORT_RULES: &[FieldRule] = &[
    FieldRule::text("name", names::validate_dns_label).if_not_empty(),
    FieldRule::one_of("protocol", &["SCTP", "TCP", "UDP"]),
    FieldRule::text("appProtocol", names::validate_qualified_name).if_present(),
];

fn validate_subset_ports(ports: &Value, field: &str, causes: &mut StatusCauses) {
    const PORT_RULES: &[FieldRule] = &[FieldRule::port("port"), FieldRule::fields("", ENDPOINT_PORT_RULES)];
    let ports = array_at(ports, "");
    for (i, port) in ports.iter().enumerate() {
        let field = format!("{field}[{i}]");
        if ports.len() > 1 && str_at(port, "/name").is_empty() {
            causes.push(required_value(format!("{field}.name"), ""));
        }
        validate_fields(PORT_RULES, port, &field, causes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn endpoints_column_shows_three_addresses() {
        let ips: Vec<Value> = (2..7).map(|n| json!({"ip": format!("10.1.0.{n}")})).collect();
        let endpoints = json!({"subsets": [{"addresses": ips, "ports": [{"port": 80}]}]});
        assert_eq!(
            join_at_most(&addresses_with_ports(&endpoints), 3),
            "10.1.0.2:80,10.1.0.3:80,10.1.0.4:80 + 2 more..."
        );
        assert_eq!(join_at_most(&addresses_with_ports(&json!({})), 3), "<none>");
    }

    #[test]
    fn endpoint_addresses_and_ports_are_validated() {
        let mut endpoints = json!({"metadata": {"name": "e"}, "subsets": [{}, {
            "addresses": [{"ip": "127.0.0.1", "hostname": "a.b"}, {"ip": "x", "nodeName": "pi"}],
            "ports": [{"name": "a", "port": 70000}, {"protocol": "ICMP", "appProtocol": "/"}]}]});
        set_endpoints_defaults(&mut endpoints);
        let fields: Vec<String> = ENDPOINTS.validate(&endpoints, None).into_iter().map(|c| c.field).collect();
        assert_eq!(
            fields,
            [
                "subsets[0]",
                "subsets[1].addresses[0].ip",
                "subsets[1].addresses[0].hostname",
                "subsets[1].addresses[1].ip",
                "subsets[1].ports[0].port",
                "subsets[1].ports[1].name",
                "subsets[1].ports[1].port",
                "subsets[1].ports[1].protocol",
                "subsets[1].ports[1].appProtocol",
                "subsets[1].ports[1].appProtocol",
                "subsets[1].ports[1].appProtocol",
            ]
        );
    }
}
