//! Rows of the services table.

use std::collections::BTreeSet;

use api_client::selector::Labels;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;

use super::{SiteAddress, SiteHost, SiteScheme, TableRow, valid_port};
use crate::text::{MAX_LIST_ITEMS, ObjectTime, sanitize_name, sanitize_names, sanitize_optional_name};

/// Ports at which web applications usually listen.
const HTTP_PORTS: [i32; 10] = [80, 3000, 5000, 8000, 8080, 8081, 8096, 8123, 8888, 9090];
const HTTPS_PORTS: [i32; 2] = [443, 8443];

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceRow {
    pub namespace: String,
    pub name: String,
    #[serde(rename = "type")]
    pub type_: String,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    /// The addresses of `spec.externalIPs` and of the load balancer status.
    #[serde(rename = "externalIPs")]
    pub external_ips: Vec<String>,
    /// Such as `80/TCP`, or `80:30080/TCP` with a node port.
    pub ports: Vec<String>,
    pub creation_timestamp: ObjectTime,
    /// `None` if the endpoints do not come from pods.
    #[serde(skip)]
    pub selector: Option<Labels>,
    /// The TCP ports at one of the external addresses.
    #[serde(skip)]
    pub sites: Vec<SiteAddress>,
    #[serde(skip)]
    pub(crate) port_names: Vec<String>,
    /// The names and numbers of the ports. `None` if an Ingress can use other ports too.
    #[serde(skip)]
    backend_ports: Option<Vec<String>>,
}

impl ServiceRow {
    /// Whether an Ingress can use the port with this name or number.
    pub fn accepts_port(&self, port: &str) -> bool {
        self.backend_ports.as_ref().is_none_or(|ports| ports.iter().any(|known_port| known_port == port))
    }
}

impl TableRow for ServiceRow {
    type Object = Service;

    fn new(service: &Service) -> Self {
        let spec = service.spec.clone().unwrap_or_default();
        let ports: Vec<String> = spec.ports.iter().flatten().map(format_service_port).collect();
        let target = spec.external_name.as_deref().filter(|_| spec.type_.as_deref() == Some("ExternalName"));
        let spec_ports = spec.ports.as_deref().unwrap_or_default();
        let has_all_ports = target.is_none() && spec_ports.len() <= MAX_LIST_ITEMS;
        let external_ips = external_ips(service);
        Self {
            selector: spec.selector.clone().filter(|selector| !selector.is_empty() && target.is_none()),
            sites: site_addresses(&external_ips, spec_ports),
            port_names: sanitize_names(
                spec_ports.iter().map(|port| port.name.as_deref().unwrap_or_default()),
            ),
            backend_ports: has_all_ports.then(|| port_names_and_numbers(spec_ports)),
            namespace: sanitize_optional_name(service.metadata.namespace.as_deref()),
            name: sanitize_optional_name(service.metadata.name.as_deref()),
            type_: sanitize_name(spec.type_.as_deref().unwrap_or("ClusterIP")),
            cluster_ip: sanitize_optional_name(spec.cluster_ip.as_deref().or(target)),
            external_ips,
            ports: sanitize_names(ports.iter().map(String::as_str)),
            creation_timestamp: service.metadata.creation_timestamp.as_ref().into(),
        }
    }
}

fn port_names_and_numbers(ports: &[ServicePort]) -> Vec<String> {
    let names = ports.iter().filter_map(|port| port.name.as_deref()).map(sanitize_name);
    names.chain(ports.iter().map(|port| port.port.to_string())).collect()
}

fn site_addresses(external_ips: &[String], ports: &[ServicePort]) -> Vec<SiteAddress> {
    let Some(host) = SiteHost::choose(external_ips.iter().map(String::as_str)) else { return Vec::new() };
    let tcp_ports = ports.iter().filter(|port| port.protocol.as_deref().is_none_or(|name| name == "TCP"));
    let addresses = tcp_ports.filter_map(|port| {
        Some(SiteAddress { host: host.clone(), scheme: port_scheme(port), port: valid_port(port.port)? })
    });
    addresses.take(MAX_LIST_ITEMS).collect()
}

/// `appProtocol` decides. Without it, the scheme is guessed from the names of the port, and then from its numbers.
fn port_scheme(port: &ServicePort) -> Option<SiteScheme> {
    let scheme_of_name = |name: &str| {
        name.split('-').find_map(|word| match word {
            "https" | "websecure" => Some(SiteScheme::Https),
            "http" | "web" | "ui" => Some(SiteScheme::Http),
            _ => None,
        })
    };
    let scheme_of_number = |number: i32| {
        let https = HTTPS_PORTS.contains(&number).then_some(SiteScheme::Https);
        https.or(HTTP_PORTS.contains(&number).then_some(SiteScheme::Http))
    };
    if let Some(protocol) = &port.app_protocol {
        return scheme_of_name(protocol);
    }
    let target_scheme = || match port.target_port.as_ref()? {
        IntOrString::String(name) => scheme_of_name(name),
        IntOrString::Int(number) => scheme_of_number(*number),
    };
    port.name.as_deref().and_then(scheme_of_name).or(scheme_of_number(port.port)).or_else(target_scheme)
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
