//! Rows of the services table.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Service, ServicePort};
use serde::Serialize;

use super::TableRow;
use crate::pages::text::{ObjectTime, sanitize_name, sanitize_names, sanitize_optional_name};

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceRow {
    pub(crate) namespace: String,
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) type_: String,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: String,
    /// The addresses of `spec.externalIPs` and of the load balancer status.
    #[serde(rename = "externalIPs")]
    pub(crate) external_ips: Vec<String>,
    /// Such as `80/TCP`, or `80:30080/TCP` with a node port.
    pub(crate) ports: Vec<String>,
    pub(crate) creation_timestamp: ObjectTime,
}

impl TableRow for ServiceRow {
    type Object = Service;

    fn new(service: &Service) -> Self {
        let spec = service.spec.clone().unwrap_or_default();
        let ports: Vec<String> = spec.ports.iter().flatten().map(format_service_port).collect();
        let target = spec.external_name.as_deref().filter(|_| spec.type_.as_deref() == Some("ExternalName"));
        Self {
            namespace: sanitize_optional_name(service.metadata.namespace.as_deref()),
            name: sanitize_optional_name(service.metadata.name.as_deref()),
            type_: sanitize_name(spec.type_.as_deref().unwrap_or("ClusterIP")),
            cluster_ip: sanitize_optional_name(spec.cluster_ip.as_deref().or(target)),
            external_ips: external_ips(service),
            ports: sanitize_names(ports.iter().map(String::as_str)),
            creation_timestamp: service.metadata.creation_timestamp.as_ref().into(),
        }
    }
}

fn format_service_port(port: &ServicePort) -> String {
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    match port.node_port.filter(|node_port| *node_port != 0) {
        Some(node_port) => format!("{}:{node_port}/{protocol}", port.port),
        None => format!("{}/{protocol}", port.port),
    }
}

fn external_ips(service: &Service) -> Vec<String> {
    let spec_ips =
        service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten()).map(String::as_str);
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    let load_balancer_ips =
        ingress.filter_map(|ingress| ingress.ip.as_deref().or(ingress.hostname.as_deref()));
    sanitize_names(spec_ips.chain(load_balancer_ips).collect::<BTreeSet<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn service_ports_and_external_ips_are_listed_once() {
        let service = serde_json::from_value(json!({
            "metadata": { "namespace": "default", "name": "hello-kube" },
            "spec": { "type": "LoadBalancer", "clusterIP": "10.0.0.55", "externalIPs": ["192.168.1.102"],
                "ports": [{ "port": 8300, "nodePort": 30123 }, { "port": 53, "protocol": "UDP" }] },
            "status": { "loadBalancer": { "ingress": [{ "ip": "192.168.1.102" }, { "ip": "192.168.1.101" }] } },
        }));
        let row = ServiceRow::new(&service.unwrap());
        assert_eq!(row.ports, ["8300:30123/TCP", "53/UDP"]);
        assert_eq!(row.external_ips, ["192.168.1.101", "192.168.1.102"]);
        assert_eq!((row.type_.as_str(), row.cluster_ip.as_str()), ("LoadBalancer", "10.0.0.55"));
    }

    #[test]
    fn external_name_is_shown_as_cluster_ip() {
        let service = serde_json::from_value(json!({
            "metadata": { "name": "db" }, "spec": { "type": "ExternalName", "externalName": "db.example" } }));
        let row = ServiceRow::new(&service.unwrap());
        assert_eq!((row.cluster_ip.as_str(), row.ports.len()), ("db.example", 0));
    }
}
