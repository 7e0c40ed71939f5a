//! Validation of Services.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::pod_spec::validate_port_number_or_name;
use super::service_addresses::{validate_address_update, validate_cluster_ips};
use super::service_exposure::{is_externally_accessible, needs_health_check};
use super::status_rules::LOAD_BALANCER_ADDRESS_RULES;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, int_at, str_at};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, unsupported_value,
    validate_required_text, validate_text,
};
use crate::validation::{metadata, names};

const TRAFFIC_POLICIES: [&str; 2] = ["Cluster", "Local"];
const LOAD_BALANCER_ONLY_ERROR: &str = "may only be used when `type` is 'LoadBalancer'";

pub const SERVICE_RULES: &[FieldRule] = &[
    FieldRule::metadata(names::validate_dns_label),
    FieldRule::object(validate_address_update),
    FieldRule::object(validate_service_update),
    FieldRule::object(validate_service_without_ports),
    FieldRule::value("spec.ports", validate_service_ports),
    FieldRule::value("spec.selector", metadata::validate_labels),
    FieldRule::value("spec", validate_session_affinity),
    FieldRule::value("spec", validate_cluster_ips),
    FieldRule::items("spec.externalIPs", &[FieldRule::text("", names::validate_non_special_ip)]),
    FieldRule::supported("spec.type", &["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"]),
    FieldRule::object(validate_port_conflicts),
    FieldRule::value("spec", validate_load_balancer_fields),
    FieldRule::object(validate_traffic_policies),
    FieldRule::supported("spec.internalTrafficPolicy", &TRAFFIC_POLICIES).if_present(),
    FieldRule::supported("spec.trafficDistribution", &["PreferClose", "PreferSameNode", "PreferSameZone"])
        .if_present(),
    FieldRule::object(validate_source_ranges_annotation),
    FieldRule::object(validate_load_balancer_status),
];

/// Only ExternalName services, which are DNS aliases, and headless ones need no ports.
fn validate_service_without_ports(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let kind = str_at(new, "/spec/type");
    let is_headless = str_at(new, "/spec/clusterIP") == "None";
    if array_at(new, "/spec/ports").is_empty() && !is_headless && kind != "ExternalName" {
        causes.push(required_value("spec.ports", ""));
    }
    match kind {
        "NodePort" | "LoadBalancer" if is_headless => {
            let message = format!("may not be set to 'None' for {kind} services");
            causes.push(invalid_value("spec.clusterIPs[0]", "None", &message));
        }
        "ExternalName" => validate_external_name_service(new, causes),
        _ => {}
    }
}

/// An ExternalName service is only a DNS alias, so it has no cluster IPs.
fn validate_external_name_service(service: &Value, causes: &mut StatusCauses) {
    for (field, is_set) in [
        ("clusterIPs", !str_at(service, "/spec/clusterIP").is_empty()),
        ("ipFamilies", !array_at(service, "/spec/ipFamilies").is_empty()),
        ("ipFamilyPolicy", !service["spec"]["ipFamilyPolicy"].is_null()),
    ] {
        if is_set {
            causes.push(forbidden_field(format!("spec.{field}"), "may not be set for ExternalName services"));
        }
    }
    let name = str_at(service, "/spec/externalName");
    let name = name.strip_suffix('.').unwrap_or(name);
    validate_required_text(name, "spec.externalName", names::validate_dns_subdomain, causes);
}

fn validate_service_ports(ports: &Value, field: &str, causes: &mut StatusCauses) {
    const PORT_RULES: &[FieldRule] = &[
        FieldRule::port("port"),
        FieldRule::one_of("protocol", &["SCTP", "TCP", "UDP"]),
        FieldRule::value("targetPort", validate_port_number_or_name),
        FieldRule::text("appProtocol", names::validate_qualified_name).if_present(),
    ];
    let ports = array_at(ports, "");
    let mut names = HashSet::new();
    for (i, port) in ports.iter().enumerate() {
        let (name, field) = (str_at(port, "/name"), format!("{field}[{i}]"));
        let name_field = format!("{field}.name");
        if !name.is_empty() {
            validate_text(name, &name_field, names::validate_dns_label, causes);
            if !names.insert(name) {
                causes.push(duplicate_value(name_field, name));
            }
        } else if ports.len() > 1 {
            causes.push(required_value(name_field, ""));
        }
        validate_fields(PORT_RULES, port, &field, causes);
    }
}

fn validate_port_conflicts(service: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let ports = || array_at(service, "/spec/ports").iter().enumerate();
    let node_ports =
        || ports().filter_map(|(i, p)| Some((i, p, int_at(p, "/nodePort").filter(|n| *n != 0)?)));
    if str_at(service, "/spec/type") == "ClusterIP" {
        let message = "may not be used when `type` is 'ClusterIP'";
        causes.extend(
            node_ports().map(|(i, ..)| forbidden_field(format!("spec.ports[{i}].nodePort"), message)),
        );
    }
    let mut used_node_ports = HashSet::new();
    for (i, port, number) in node_ports() {
        if !used_node_ports.insert((number, str_at(port, "/protocol"))) {
            causes.push(duplicate_value(format!("spec.ports[{i}].nodePort"), number));
        }
    }
    let mut used_ports = HashSet::new();
    for (i, port) in ports() {
        let (number, protocol) = (int_at(port, "/port").unwrap_or(0), str_at(port, "/protocol"));
        if !used_ports.insert((number, protocol)) {
            causes.push(duplicate_value(
                format!("spec.ports[{i}]"),
                json!({"port": number, "protocol": protocol}),
            ));
        }
    }
}

fn validate_session_affinity(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const CLIENT_IP_RULES: &[FieldRule] = &[FieldRule::in_range(
        "sessionAffinityConfig.clientIP.timeoutSeconds",
        1,
        86_400,
        "must be greater than 0 and less than 86400",
    )
    .if_present()];
    match str_at(spec, "/sessionAffinity") {
        "None" if spec["sessionAffinityConfig"].is_object() => {
            let message = "must not be set when session affinity is None";
            causes.push(forbidden_field(format!("{field}.sessionAffinityConfig"), message));
        }
        "None" => {}
        "ClientIP" => validate_fields(CLIENT_IP_RULES, spec, field, causes),
        other => {
            let field = format!("{field}.sessionAffinity");
            causes.push(unsupported_value(field, other, &["ClientIP", "None"]));
        }
    }
}

/// Validates the fields that only services of type `LoadBalancer` can have.
fn validate_load_balancer_fields(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let is_balancer = spec["type"] == "LoadBalancer";
    // Upstream capitalizes `LoadBalancerSourceRanges` in its error path.
    let ranges_field = format!("{field}.LoadBalancerSourceRanges");
    let ranges = array_at(spec, "/loadBalancerSourceRanges");
    if !ranges.is_empty() && !is_balancer {
        causes.push(forbidden_field(&ranges_field, LOAD_BALANCER_ONLY_ERROR));
    }
    for (i, range) in ranges.iter().enumerate() {
        let range = range.as_str().unwrap_or_default().trim();
        validate_text(range, &format!("{ranges_field}[{i}]"), names::validate_cidr, causes);
    }
    for name in ["allocateLoadBalancerNodePorts", "loadBalancerClass"] {
        if !is_balancer && !spec[name].is_null() {
            causes.push(forbidden_field(format!("{field}.{name}"), LOAD_BALANCER_ONLY_ERROR));
        }
    }
    if let Some(class) = spec["loadBalancerClass"].as_str().filter(|_| is_balancer) {
        let field = format!("{field}.loadBalancerClass");
        validate_text(class, &field, names::validate_qualified_name, causes);
    }
}

/// The annotation is the older form of `loadBalancerSourceRanges`, and counts only without that field. Upstream allows it
/// only on load balancers, but here it also restricts node ports.
fn validate_source_ranges_annotation(service: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
    let ranges = service["metadata"]["annotations"][ANNOTATION].as_str();
    let Some(ranges) = ranges.filter(|_| array_at(service, "/spec/loadBalancerSourceRanges").is_empty())
    else {
        return;
    };
    let field = format!("metadata.annotations[{ANNOTATION}]");
    for range in ranges.split(',').filter(|_| !ranges.trim().is_empty()) {
        validate_text(range.trim(), &field, names::validate_cidr, causes);
    }
}

fn validate_load_balancer_status(service: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    const ADDRESS_RULES: &[FieldRule] = &[
        FieldRule::fields("", LOAD_BALANCER_ADDRESS_RULES),
        FieldRule::supported("ipMode", &["Proxy", "VIP"]).if_present(),
        FieldRule::value("", |address, field, causes| {
            if str_at(address, "/ip").is_empty() && !address["ipMode"].is_null() {
                causes.push(forbidden_field(
                    format!("{field}.ipMode"),
                    "may not be specified when `ip` is not set",
                ));
            }
        }),
    ];
    const FIELD: &str = "status.loadBalancer.ingress";
    let rule = match str_at(service, "/spec/type") {
        "LoadBalancer" => FieldRule::items(FIELD, ADDRESS_RULES),
        _ => {
            FieldRule::forbidden(FIELD, "may only be used when `spec.type` is 'LoadBalancer'").if_not_empty()
        }
    };
    validate_fields(&[rule], service, "", causes);
}

fn validate_traffic_policies(service: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let policy = str_at(service, "/spec/externalTrafficPolicy");
    if !policy.is_empty() && !is_externally_accessible(service) {
        let message = "may only be set for externally-accessible services";
        causes.push(invalid_value("spec.externalTrafficPolicy", policy, message));
    } else if !policy.is_empty() && !TRAFFIC_POLICIES.contains(&policy) {
        causes.push(unsupported_value("spec.externalTrafficPolicy", policy, &TRAFFIC_POLICIES));
    }
    let (health_check_port, field) =
        (int_at(service, "/spec/healthCheckNodePort").unwrap_or(0), "spec.healthCheckNodePort");
    if !needs_health_check(service) && health_check_port != 0 {
        let message = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        causes.push(invalid_value(field, health_check_port, message));
    } else if needs_health_check(service) && health_check_port == 0 {
        causes.push(required_value(field, ""));
    }
}

/// Load balancers rely on their class and the health check port, so these cannot change.
fn validate_service_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    let has_type = |service, kind| str_at(service, "/spec/type") == kind;
    let class = &new["spec"]["loadBalancerClass"];
    if has_type(old, "LoadBalancer")
        && has_type(new, "LoadBalancer")
        && *class != old["spec"]["loadBalancerClass"]
    {
        causes.push(invalid_value("spec.loadBalancerClass", class.clone(), "may not change once set"));
    }
    let health_check_port = |service| int_at(service, "/spec/healthCheckNodePort");
    if needs_health_check(old) && needs_health_check(new) && health_check_port(old) != health_check_port(new)
    {
        causes.push(forbidden_field("spec.healthCheckNodePort", "field is immutable"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_messages(spec: Value) -> Vec<String> {
        let mut service = json!({"metadata": {"name": "web"}, "spec": spec});
        (super::super::service::SERVICE.defaults)(&mut service);
        super::super::service::SERVICE
            .validate(&service, None)
            .iter()
            .map(|c| format!("{}: {}", c.field, c.message))
            .collect()
    }

    #[test]
    fn multiple_ports_need_names() {
        let errors = error_messages(
            json!({"ports": [{"port": 80}, {"port": 80, "name": "b", "protocol": "ABC"}, {"port": 0}]}),
        );
        assert_eq!(
            errors,
            [
                "spec.ports[0].name: Required value",
                "spec.ports[1].protocol: Unsupported value: \"ABC\": supported values: \"SCTP\", \"TCP\", \"UDP\"",
                "spec.ports[2].name: Required value",
                "spec.ports[2].port: Invalid value: 0: must be between 1 and 65535, inclusive",
                "spec.ports[2].targetPort: Invalid value: 0: must be between 1 and 65535, inclusive",
            ]
        );
    }

    #[test]
    fn headless_and_external_services_need_no_ports() {
        assert!(error_messages(json!({"clusterIP": "None"})).is_empty());
        assert!(error_messages(json!({"type": "ExternalName", "externalName": "a.example"})).is_empty());
        assert_eq!(error_messages(json!({})), ["spec.ports: Required value"]);
        assert_eq!(error_messages(json!({"type": "X", "ports": [{"port": 1}]})).len(), 1);
        let invalid_address = json!({"clusterIP": "x", "clusterIPs": ["x"], "ports": [{"port": 1}]});
        assert_eq!(error_messages(invalid_address).len(), 1);
    }

    #[test]
    fn cluster_ip_is_immutable() {
        let service = |ip: &str| {
            let mut service = json!({"metadata": {"name": "web"},
                "spec": {"clusterIP": ip, "clusterIPs": [ip], "ports": [{"port": 80}]}});
            (super::super::service::SERVICE.defaults)(&mut service);
            service
        };
        let causes =
            super::super::service::SERVICE.validate(&service("10.0.0.8"), Some(&service("10.0.0.7")));
        assert_eq!(causes[0].message, "Invalid value: [\"10.0.0.8\"]: may not change once set");
        assert_eq!(causes[0].field, "spec.clusterIPs[0]");
    }
}
