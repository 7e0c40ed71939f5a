//! NetworkPolicy: defaults, validation and table columns.

use ipnet::IpNet;
use serde_json::{Value, json};

use super::BASE_KIND;
use super::pod_spec::validate_port_number_or_name;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, label_selector_cell, string_column};
use crate::BuiltinKind;
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{
    array_at, array_objects_mut, ensure_object, int_at, set_default_if_absent, str_at,
};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, validate_enum, validate_port,
    validate_required_text, validate_text,
};
use crate::validation::{metadata, names};

pub const NETWORK_POLICY: BuiltinKind = BuiltinKind {
    group: "networking.k8s.io",
    kind: "NetworkPolicy",
    plural: "networkpolicies",
    singular: "networkpolicy",
    short_names: &["netpol"],
    columns: &[
        NAME_COLUMN,
        string_column("Pod-Selector", |policy, _| label_selector_cell(policy, "/spec/podSelector")),
        AGE_COLUMN,
    ],
    defaults: set_network_policy_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec.podSelector", metadata::validate_label_selector),
        FieldRule::items("spec.ingress", &[PORTS_RULE, FieldRule::items("from", PEER_RULES)]),
        FieldRule::items("spec.egress", &[PORTS_RULE, FieldRule::items("to", PEER_RULES)]),
        FieldRule::value("spec.policyTypes", |types, field, causes| {
            let types = array_at(types, "");
            if types.len() > 2 {
                let message = "may not specify more than two policyTypes";
                return causes.push(invalid_value(field, json!(types), message));
            }
            for (i, kind) in types.iter().filter_map(Value::as_str).enumerate() {
                validate_enum(kind, format!("{field}[{i}]"), &["Ingress", "Egress"], causes);
            }
        }),
    ],
    generation_field: "spec",
    ..BASE_KIND
};

fn set_network_policy_defaults(object: &mut Value) {
    let has_egress = !array_at(object, "/spec/egress").is_empty();
    let Some(spec) = crate::encoding::json::ensure_spec(object) else { return };
    ensure_object(spec, "podSelector");
    if array_at(&json!({"types": spec.get("policyTypes")}), "/types").is_empty() {
        let types = if has_egress { json!(["Ingress", "Egress"]) } else { json!(["Ingress"]) };
        spec.insert("policyTypes".to_owned(), types);
    }
    for side in ["ingress", "egress"] {
        for rule in array_objects_mut(spec, side) {
            for port in array_objects_mut(rule, "ports") {
                set_default_if_absent(port, "protocol", "TCP");
            }
        }
    }
}

const PORTS_RULE: FieldRule = FieldRule::items("ports", &[FieldRule::value("", validate_policy_port)]);
const PEER_RULES: &[FieldRule] = &[FieldRule::value("", validate_policy_peer)];

fn validate_policy_port(port: &Value, field: &str, causes: &mut StatusCauses) {
    validate_enum(str_at(port, "/protocol"), format!("{field}.protocol"), &["TCP", "UDP", "SCTP"], causes);
    if !port["port"].is_null() {
        validate_port_number_or_name(&port["port"], &format!("{field}.port"), causes);
    }
    let (Some(end), field_path) = (int_at(port, "/endPort"), format!("{field}.endPort")) else { return };
    let message = match &port["port"] {
        Value::Number(number) => {
            validate_port(end, &field_path, causes);
            if number.as_i64().is_none_or(|number| end >= number) {
                return;
            }
            "must be greater than or equal to `port`"
        }
        Value::String(_) => "may not be specified when `port` is non-numeric",
        _ => "may not be specified when `port` is not specified",
    };
    causes.push(invalid_value(field_path, end, message));
}

fn validate_policy_peer(peer: &Value, field: &str, causes: &mut StatusCauses) {
    let peer_fields =
        ["podSelector", "namespaceSelector", "ipBlock"].into_iter().filter(|n| peer[*n].is_object());
    let peer_fields: Vec<&str> = peer_fields.collect();
    for name in &peer_fields {
        let field_path = format!("{field}.{name}");
        match *name {
            "ipBlock" => validate_ip_block(&peer[name], &field_path, causes),
            _ => metadata::validate_label_selector(&peer[name], &field_path, causes),
        }
    }
    if peer_fields.is_empty() {
        causes.push(required_value(field, "must specify a peer"));
    } else if peer_fields.len() > 1 && peer_fields.contains(&"ipBlock") {
        causes.push(forbidden_field(field, "may not specify both ipBlock and another peer"));
    }
}

fn validate_ip_block(block: &Value, field: &str, causes: &mut StatusCauses) {
    let cidr = str_at(block, "/cidr");
    validate_required_text(cidr, &format!("{field}.cidr"), names::validate_cidr, causes);
    let Ok(outer) = cidr.parse::<IpNet>() else { return };
    for (i, except) in array_at(block, "/except").iter().enumerate() {
        let (except, field_path) = (except.as_str().unwrap_or_default(), format!("{field}.except[{i}]"));
        validate_text(except, &field_path, names::validate_cidr, causes);
        let is_strict_subset =
            |inner: &IpNet| outer.contains(inner) && inner.prefix_len() > outer.prefix_len();
        if except.parse::<IpNet>().is_ok_and(|inner| !is_strict_subset(&inner)) {
            causes.push(invalid_value(field_path, except, "must be a strict subset of `cidr`"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_policy_gets_defaults() {
        let mut policy = json!({"metadata": {"name": "p"}, "spec": {"egress": [{"ports": [{"port": 53}]}]}});
        set_network_policy_defaults(&mut policy);
        assert_eq!(policy["spec"]["policyTypes"], json!(["Ingress", "Egress"]));
        assert_eq!(policy["spec"]["egress"][0]["ports"][0]["protocol"], "TCP");
        assert_eq!(NETWORK_POLICY.validate(&policy, None), []);
        assert_eq!(label_selector_cell(&policy, "/spec/podSelector"), "<none>");
    }

    fn error_messages(rule: Value) -> Vec<String> {
        let mut policy = json!({"metadata": {"name": "p"}, "spec": {"ingress": [rule]}});
        set_network_policy_defaults(&mut policy);
        let causes = NETWORK_POLICY.validate(&policy, None);
        causes.iter().map(|c| format!("{}: {}", c.field, c.message).replace("spec.ingress[0].", "")).collect()
    }

    #[test]
    fn policy_peer_must_be_ip_block_or_selectors() {
        for (peer, expected) in [
            (json!({"podSelector": {}, "namespaceSelector": {}}), &[][..]),
            (json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}}), &[]),
            (json!({}), &["from[0]: Required value: must specify a peer"]),
            (
                json!({"podSelector": {}, "ipBlock": {"cidr": "10.0.0.0/8"}}),
                &["from[0]: Forbidden: may not specify both ipBlock and another peer"],
            ),
            (json!({"ipBlock": {"except": ["x"]}}), &["from[0].ipBlock.cidr: Required value"]),
            (
                json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.0.0.0/8", "11.0.0.0/16", "10.0.0.1"]}}),
                &[
                    "from[0].ipBlock.except[0]: Invalid value: \"10.0.0.0/8\": must be a strict subset of `cidr`",
                    "from[0].ipBlock.except[1]: Invalid value: \"11.0.0.0/16\": must be a strict subset of `cidr`",
                    "from[0].ipBlock.except[2]: Invalid value: \"10.0.0.1\": must be a valid CIDR value, \
                     (e.g. 10.9.8.0/24 or 2001:db8::/64)",
                ],
            ),
        ] {
            assert_eq!(error_messages(json!({"from": [peer]})), expected);
        }
    }

    #[test]
    fn policy_ports_and_port_ranges_are_validated() {
        for (port, expected) in [
            (json!({"port": 80, "endPort": 90}), &[][..]),
            (json!({}), &[]),
            (
                json!({"port": 80, "endPort": 70}),
                &["endPort: Invalid value: 70: must be greater than or equal to `port`"],
            ),
            (
                json!({"port": "http", "endPort": 90}),
                &["endPort: Invalid value: 90: may not be specified when `port` is non-numeric"],
            ),
            (
                json!({"endPort": 90}),
                &["endPort: Invalid value: 90: may not be specified when `port` is not specified"],
            ),
            (
                json!({"protocol": "ICMP"}),
                &["protocol: Unsupported value: \"ICMP\": supported values: \"TCP\", \"UDP\", \"SCTP\""],
            ),
        ] {
            let expected: Vec<String> = expected.iter().map(|e| format!("ports[0].{e}")).collect();
            assert_eq!(error_messages(json!({"ports": [port]})), expected);
        }
    }
}
