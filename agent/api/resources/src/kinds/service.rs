//! Service: defaults and table columns.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::service_exposure::is_spec_externally_accessible;
use super::service_validation::SERVICE_RULES;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, labels_cell, string_column, text_or_none, wide_column};
use crate::encoding::json::{
    array_at, array_objects_mut, ensure_object, ensure_spec, int_at, set_default, set_default_if_absent,
    str_at,
};
use crate::{BuiltinKind, CellContext, Subresource};

pub const SERVICE: BuiltinKind = BuiltinKind {
    kind: "Service",
    plural: "services",
    singular: "service",
    short_names: &["svc"],
    categories: &["all"],
    subresources: &[Subresource::Status, Subresource::Proxy],
    columns: &[
        NAME_COLUMN,
        string_column("Type", |service, _| str_at(service, "/spec/type").into()),
        string_column("Cluster-IP", |service, _| text_or_none(str_at(service, "/spec/clusterIP"))),
        string_column("External-IP", |service, _| external_ip_text(service).into()),
        string_column("Port(s)", service_ports_cell),
        AGE_COLUMN,
        wide_column("Selector", |service, _| labels_cell(service, "/spec/selector")),
    ],
    selectable_fields: &[("spec.clusterIP", "/spec/clusterIP"), ("spec.type", "/spec/type")],
    defaults: set_service_defaults,
    rules: SERVICE_RULES,
    allows_create_on_update: true,
    returns_deleted_object: true,
    ..BASE_KIND
};

/// The API server sets the cluster IPs and IP families, because they depend on the cluster's address ranges.
fn set_service_defaults(service: &mut Value) {
    set_status_defaults(service);
    let Some(spec) = ensure_spec(service) else { return };
    set_default(spec, "type", "ClusterIP");
    set_default(spec, "sessionAffinity", "None");
    if spec.get("sessionAffinity") == Some(&json!("ClientIP")) {
        let config = ensure_object(spec, "sessionAffinityConfig").and_then(|c| ensure_object(c, "clientIP"));
        if let Some(config) = config {
            set_default(config, "timeoutSeconds", 10_800);
        }
    } else if spec.get("sessionAffinity") == Some(&json!("None")) {
        spec.remove("sessionAffinityConfig");
    }
    for port in array_objects_mut(spec, "ports") {
        set_default(port, "protocol", "TCP");
        let port_number = port.get("port").cloned().unwrap_or_default();
        if !port_number.is_null()
            && matches!(port.get("targetPort"), Some(Value::Number(n)) if n.as_i64() == Some(0))
        {
            port.remove("targetPort");
        }
        if !port_number.is_null() {
            set_default(port, "targetPort", port_number);
        }
    }
    match spec.get("type").and_then(Value::as_str).unwrap_or_default() {
        // The policy has no effect on a DNS alias. Another value than the default stays, and gets a warning.
        "ExternalName" => {
            return spec.retain(|name, value| name != "internalTrafficPolicy" || value != "Cluster");
        }
        "LoadBalancer" => set_default(spec, "allocateLoadBalancerNodePorts", true),
        _ => {}
    }
    if is_spec_externally_accessible(spec) {
        set_default(spec, "externalTrafficPolicy", "Cluster");
    }
    set_default_if_absent(spec, "internalTrafficPolicy", "Cluster");
}

fn set_status_defaults(service: &mut Value) {
    let is_load_balancer = str_at(service, "/spec/type") == "LoadBalancer";
    let status = service.as_object_mut().and_then(|service| ensure_object(service, "status"));
    let Some(load_balancer) = status.and_then(|status| ensure_object(status, "loadBalancer")) else { return };
    for ingress in array_objects_mut(load_balancer, "ingress") {
        if is_load_balancer && ingress.get("ip").and_then(Value::as_str).is_some_and(|ip| !ip.is_empty()) {
            set_default_if_absent(ingress, "ipMode", "VIP");
        }
    }
}

fn external_ip_text(service: &Value) -> String {
    let external_ips = || array_at(service, "/spec/externalIPs").iter().filter_map(Value::as_str);
    match str_at(service, "/spec/type") {
        "ExternalName" => str_at(service, "/spec/externalName").to_owned(),
        "LoadBalancer" => {
            let ingress = array_at(service, "/status/loadBalancer/ingress").iter();
            let ingress: BTreeSet<&str> = ingress
                .map(|i| if str_at(i, "/ip").is_empty() { str_at(i, "/hostname") } else { str_at(i, "/ip") })
                .filter(|i| !i.is_empty())
                .collect();
            let all: Vec<&str> = ingress.into_iter().chain(external_ips()).collect();
            if all.is_empty() { "<pending>".to_owned() } else { all.join(",") }
        }
        _ => {
            let all: Vec<&str> = external_ips().collect();
            if all.is_empty() { "<none>".to_owned() } else { all.join(",") }
        }
    }
}

/// The ports of a service as `port:nodePort/protocol`, for example `80:30080/TCP,443/TCP`.
fn service_ports_cell(service: &Value, _: &CellContext) -> Value {
    let ports = array_at(service, "/spec/ports").iter().map(|port| {
        let number = int_at(port, "/port").unwrap_or(0);
        let protocol = str_at(port, "/protocol");
        match int_at(port, "/nodePort").filter(|n| *n > 0) {
            Some(node_port) => format!("{number}:{node_port}/{protocol}"),
            None => format!("{number}/{protocol}"),
        }
    });
    text_or_none(&ports.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service_with_defaults(spec: Value) -> Value {
        let mut service = json!({"metadata": {"name": "web"}, "spec": spec});
        set_service_defaults(&mut service);
        service
    }

    #[test]
    fn service_gets_defaults() {
        let service = service_with_defaults(json!({"ports": [{"port": 80}], "clusterIP": "10.0.0.7"}));
        let expected = json!({
            "type": "ClusterIP", "sessionAffinity": "None", "internalTrafficPolicy": "Cluster",
            "clusterIP": "10.0.0.7",
            "ports": [{"port": 80, "targetPort": 80, "protocol": "TCP"}],
        });
        assert_eq!(service["spec"], expected);
        assert_eq!(service["status"], json!({"loadBalancer": {}}));
        assert_eq!(SERVICE.validate(&service, None), []);
    }

    #[test]
    fn ip_mode_of_load_balancer_addresses_defaults_to_vip() {
        let mut ingress =
            json!([{"ip": "192.0.2.1"}, {"ip": "192.0.2.2", "ipMode": "Proxy"}, {"hostname": "web"}]);
        let mut service =
            json!({"spec": {"type": "LoadBalancer"}, "status": {"loadBalancer": {"ingress": ingress}}});
        set_service_defaults(&mut service);
        ingress[0]["ipMode"] = "VIP".into();
        assert_eq!(service["status"]["loadBalancer"]["ingress"], ingress);
    }

    #[test]
    fn service_columns_show_addresses_and_ports() {
        let ports_of = |s: &Value| service_ports_cell(s, &CellContext { now: 0 });
        let balancer =
            service_with_defaults(json!({"type": "LoadBalancer", "externalIPs": ["192.168.1.102"],
            "ports": [{"port": 80, "nodePort": 30080}, {"port": 53, "protocol": "UDP"}]}));
        assert_eq!(external_ip_text(&balancer), "192.168.1.102");
        assert_eq!(ports_of(&balancer), "80:30080/TCP,53/UDP");
        assert_eq!(external_ip_text(&service_with_defaults(json!({"type": "LoadBalancer"}))), "<pending>");
        assert_eq!(external_ip_text(&service_with_defaults(json!({}))), "<none>");
        assert_eq!(ports_of(&service_with_defaults(json!({}))), "<none>");
    }
}
