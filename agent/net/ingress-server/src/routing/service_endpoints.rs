//! Finds the endpoints of the Services to which routes lead.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api_client::endpoint_slice::service_name;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube_core::ResourceExt;

use crate::routing::backend::{BackendHost, WeightedBackend, is_allowed_backend_address};
use crate::routing::backend_protocol::BackendProtocol;
use crate::routing::namespaced_name::NamespacedName;

/// How many Services of the type ExternalName can lead to each other.
const MAX_EXTERNAL_NAMES: usize = 4;
/// The labels that usually have the name of a program.
const NAME_LABELS: [&str; 4] = ["app.kubernetes.io/name", "app", "k8s-app", "name"];

/// A port of a Service as a route names it.
#[derive(Clone, Copy, Debug)]
pub enum ServicePortRef<'a> {
    Name(&'a str),
    Number(i32),
}

impl ServicePortRef<'_> {
    pub fn find_in(self, service: &Service) -> Option<&ServicePort> {
        service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()).find(|port| match self {
            Self::Name(name) => port.name.as_deref() == Some(name),
            Self::Number(number) => port.port == number,
        })
    }
}

/// The endpoints of one port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceEndpoints {
    pub service_uid: String,
    /// Ready endpoints. If there are none, those that still serve while they terminate.
    pub addresses: Vec<SocketAddr>,
    /// The protocol that the Service names.
    pub protocol: Option<BackendProtocol>,
}

/// Why a route cannot lead to a Service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    #[error("service {0} does not exist")]
    NotFound(NamespacedName),
    #[error("service {0} has no such port")]
    PortNotFound(NamespacedName),
    #[error("service {0} has the type ExternalName, to which routes cannot lead")]
    ExternalName(NamespacedName),
    #[error("the externalName of service {0} leads in a circle: set it to the name of the application")]
    ExternalNameLoop(NamespacedName),
    #[error("{0} is a loopback or link-local address: use a Service, or an address in your network")]
    ForbiddenAddress(String),
}

/// All Services and EndpointSlices by name.
pub struct ServiceIndex<'a> {
    services: HashMap<(&'a str, &'a str), &'a Service>,
    slices: HashMap<(&'a str, &'a str), Vec<&'a EndpointSlice>>,
}

impl<'a> ServiceIndex<'a> {
    pub fn new(services: &'a [Arc<Service>], slices: &'a [Arc<EndpointSlice>]) -> Self {
        let mut slices_by_service: HashMap<_, Vec<&EndpointSlice>> = HashMap::new();
        for slice in slices {
            if let (Some(namespace), Some(service)) = (&slice.metadata.namespace, service_name(slice)) {
                slices_by_service.entry((namespace.as_str(), service)).or_default().push(slice);
            }
        }
        let services = services.iter().filter_map(|service| {
            let meta = &service.metadata;
            Some(((meta.namespace.as_deref()?, meta.name.as_deref()?), &**service))
        });
        Self { services: services.collect(), slices: slices_by_service }
    }

    pub fn find_service(&self, name: &NamespacedName) -> Option<&'a Service> {
        let services: &HashMap<(&str, &str), &'a Service> = &self.services;
        services.get(&(name.namespace.as_str(), name.name.as_str())).copied()
    }

    /// The Services that are named or labelled as Traefik, or that select pods with such a label. Manifests without
    /// Traefik's chart often label only the pods.
    pub fn traefik_services(&self) -> impl Iterator<Item = &'a Service> {
        let is_traefik = |service: &&Service| {
            let selector = service.spec.iter().flat_map(|spec| spec.selector.iter().flatten());
            let labels =
                selector.chain(service.labels()).filter(|(key, _)| NAME_LABELS.contains(&key.as_str()));
            let mut names = labels.map(|(_, name)| name).chain(&service.metadata.name);
            // Other names, such as traefik-forward-auth, belong to other programs.
            names.any(|name| name == "traefik" || name.starts_with("traefik-ingress"))
        };
        self.services.values().copied().filter(is_traefik)
    }

    /// Returns the backend for a port of a Service, which can have the type ExternalName.
    pub fn find_backend(
        &self,
        name: &NamespacedName,
        port: ServicePortRef<'_>,
    ) -> Result<WeightedBackend, ServiceError> {
        self.follow_service(name, port, MAX_EXTERNAL_NAMES)
    }

    /// Returns the backend for a host as a pod in `namespace` would reach it: a Service, or a host outside of the cluster.
    pub fn find_host(&self, host: &str, port: u16, namespace: &str) -> Result<WeightedBackend, ServiceError> {
        self.follow_host(host, port, namespace, MAX_EXTERNAL_NAMES)
    }

    fn follow_service(
        &self,
        name: &NamespacedName,
        port: ServicePortRef<'_>,
        remaining_names: usize,
    ) -> Result<WeightedBackend, ServiceError> {
        let service = self.services.get(&(name.namespace.as_str(), name.name.as_str()));
        let Some((service, host)) = service.and_then(|service| Some((*service, external_name(service)?)))
        else {
            let found = self.find_endpoints(name, port)?;
            return Ok(WeightedBackend {
                weight: 1,
                protocol: found.protocol.unwrap_or_default(),
                service_uid: found.service_uid,
                endpoints: found.addresses,
                ..WeightedBackend::default()
            });
        };
        let remaining_names =
            remaining_names.checked_sub(1).ok_or_else(|| ServiceError::ExternalNameLoop(name.clone()))?;
        // An ExternalName Service needs no list of ports.
        let listed_port = port.find_in(service);
        let number = match (listed_port, port) {
            (Some(ServicePort { target_port: Some(IntOrString::Int(number @ 1..)), .. }), _) => *number,
            (Some(listed_port), _) => listed_port.port,
            (None, ServicePortRef::Number(number)) => number,
            (None, ServicePortRef::Name(_)) => return Err(ServiceError::PortNotFound(name.clone())),
        };
        let number = u16::try_from(number).map_err(|_| ServiceError::PortNotFound(name.clone()))?;
        let backend = self.follow_host(host, number, &name.namespace, remaining_names)?;
        let protocol =
            listed_port.and_then(|port| BackendProtocol::from_app_protocol(port.app_protocol.as_ref()?));
        Ok(WeightedBackend { protocol: protocol.unwrap_or(backend.protocol), ..backend })
    }

    fn follow_host(
        &self,
        host: &str,
        port: u16,
        namespace: &str,
        remaining_names: usize,
    ) -> Result<WeightedBackend, ServiceError> {
        let name = host.trim_end_matches('.').to_lowercase();
        if let Some(service) = self.service_of_host(&name, namespace) {
            return self.follow_service(&service, ServicePortRef::Number(port.into()), remaining_names);
        }
        if name == "localhost" || name.parse().is_ok_and(|address| !is_allowed_backend_address(address)) {
            return Err(ServiceError::ForbiddenAddress(name));
        }
        let host = BackendHost { name, external_port: Some(port), verifies_certificate: false };
        Ok(WeightedBackend { weight: 1, host: Some(Arc::new(host)), ..WeightedBackend::default() })
    }

    /// Short names, and those in another domain than the default one, count only if their Service exists.
    fn service_of_host(&self, host: &str, own_namespace: &str) -> Option<NamespacedName> {
        let labels: Vec<&str> = host.split('.').collect();
        let (name, namespace, is_certain) = match labels[..] {
            [name, namespace, "svc"] | [name, namespace, "svc", "cluster", "local"] => {
                (name, namespace, true)
            }
            [name, namespace] | [name, namespace, "svc", ..] => (name, namespace, false),
            [name] => (name, own_namespace, false),
            _ => return None,
        };
        // A Service `nas` with the externalName `nas` means the host in the LAN.
        let is_alias = |service: &Service| external_name(service) == Some(host);
        let exists = self.services.get(&(namespace, name)).is_some_and(|service| !is_alias(service));
        (is_certain || exists).then(|| NamespacedName::new(namespace, name))
    }

    pub fn find_endpoints(
        &self,
        name: &NamespacedName,
        port: ServicePortRef<'_>,
    ) -> Result<ServiceEndpoints, ServiceError> {
        let key = (name.namespace.as_str(), name.name.as_str());
        let service = self.services.get(&key).ok_or_else(|| ServiceError::NotFound(name.clone()))?;
        let spec = service.spec.as_ref();
        if spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName")) {
            return Err(ServiceError::ExternalName(name.clone()));
        }
        let port = port.find_in(service).ok_or_else(|| ServiceError::PortNotFound(name.clone()))?;
        let includes_unready = spec.is_some_and(|spec| spec.publish_not_ready_addresses == Some(true));
        let slices = self.slices.get(&key).map(Vec::as_slice).unwrap_or_default();
        Ok(ServiceEndpoints {
            service_uid: service.metadata.uid.clone().unwrap_or_default(),
            addresses: select_addresses(slices, port.name.as_deref().unwrap_or_default(), includes_unready),
            protocol: port.app_protocol.as_deref().and_then(BackendProtocol::from_app_protocol),
        })
    }
}

fn external_name(service: &Service) -> Option<&str> {
    let spec = service.spec.as_ref().filter(|spec| spec.type_.as_deref() == Some("ExternalName"))?;
    spec.external_name.as_deref()
}

/// The ports of an EndpointSlice have the names of the Service's ports.
fn select_addresses(slices: &[&EndpointSlice], port_name: &str, includes_unready: bool) -> Vec<SocketAddr> {
    let (mut ready, mut terminating) = (BTreeSet::new(), BTreeSet::new());
    for slice in slices {
        let ports = slice.ports.iter().flatten();
        let named_ports = ports.filter(|port| port.name.as_deref().unwrap_or_default() == port_name);
        let numbers: Vec<u16> = named_ports
            .filter_map(|port| u16::try_from(port.port?).ok().filter(|number| *number != 0))
            .collect();
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = endpoint.addresses.first().and_then(|text| text.parse::<IpAddr>().ok()) else {
                continue;
            };
            let addresses = match endpoint_readiness(endpoint) {
                EndpointReadiness::Ready => &mut ready,
                _ if includes_unready => &mut ready,
                EndpointReadiness::Terminating => &mut terminating,
                EndpointReadiness::Unready => continue,
            };
            addresses.extend(numbers.iter().map(|number| SocketAddr::new(ip, *number)));
        }
    }
    let mut addresses = if ready.is_empty() { terminating } else { ready };
    // With two address families, each pod is listed twice.
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    addresses.into_iter().collect()
}

#[derive(PartialEq, Eq)]
pub enum EndpointReadiness {
    Ready,
    /// The endpoint still answers, but will end soon.
    Terminating,
    Unready,
}

pub fn endpoint_readiness(endpoint: &Endpoint) -> EndpointReadiness {
    let conditions = endpoint.conditions.clone().unwrap_or_default();
    let is_ready = conditions.ready.unwrap_or(true);
    match (is_ready, conditions.serving.unwrap_or(is_ready) && conditions.terminating == Some(true)) {
        (true, _) => EndpointReadiness::Ready,
        (false, true) => EndpointReadiness::Terminating,
        (false, false) => EndpointReadiness::Unready,
    }
}

#[cfg(test)]
mod tests {
    use api_client::endpoint_slice::SERVICE_NAME_LABEL;
    use serde_json::{Value, json};

    use super::*;

    fn find(port: ServicePortRef<'_>, endpoints: Value) -> Result<ServiceEndpoints, ServiceError> {
        let service = json!({"metadata": {"namespace": "shop", "name": "web", "uid": "u"}, "spec": {"ports": [
            {"name": "http", "port": 80, "targetPort": 8080},
            {"name": "grpc", "port": 81, "appProtocol": "kubernetes.io/h2c"}]}});
        let slice = json!({"metadata": {"namespace": "shop", "name": "web-x", "labels": {SERVICE_NAME_LABEL: "web"}},
            "addressType": "IPv4", "endpoints": endpoints,
            "ports": [{"name": "http", "port": 8080}, {"name": "grpc", "port": 9000}]});
        let services = [Arc::new(serde_json::from_value(service).unwrap())];
        let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
        ServiceIndex::new(&services, &slices).find_endpoints(&NamespacedName::new("shop", "web"), port)
    }

    fn addresses(endpoints: Value) -> Vec<String> {
        let found = find(ServicePortRef::Number(80), endpoints).unwrap();
        found.addresses.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn service_of_traefik_is_found_without_the_labels_of_its_chart() {
        for (name, labels, selector, expected) in [
            ("proxy", json!({"app.kubernetes.io/name": "traefik"}), json!({}), 1),
            ("proxy", json!({}), json!({"app": "traefik"}), 1),
            ("proxy", json!({}), json!({"k8s-app": "traefik-ingress-lb"}), 1),
            ("traefik", json!({}), json!({"role": "edge"}), 1),
            ("traefik-valkey", json!({"app.kubernetes.io/instance": "traefik"}), json!({"app": "valkey"}), 0),
            ("auth", json!({}), json!({"app": "traefik-forward-auth"}), 0),
        ] {
            let metadata = json!({"namespace": "edge", "name": name, "labels": labels});
            let service = json!({"metadata": metadata, "spec": {"selector": selector}});
            let services = [Arc::new(serde_json::from_value(service.clone()).unwrap())];
            assert_eq!(ServiceIndex::new(&services, &[]).traefik_services().count(), expected, "{service}");
        }
    }

    #[test]
    fn ports_are_found_by_name_and_number() {
        let endpoints = json!([{"addresses": ["10.1.0.5"]}]);
        let grpc = find(ServicePortRef::Name("grpc"), endpoints.clone()).unwrap();
        assert_eq!(grpc.addresses, ["10.1.0.5:9000".parse().unwrap()]);
        assert_eq!(grpc.protocol, Some(BackendProtocol::Http2));
        assert_eq!(addresses(endpoints.clone()), ["10.1.0.5:8080"]);
        let error = find(ServicePortRef::Number(8080), endpoints).unwrap_err();
        assert_eq!(error.to_string(), "service shop/web has no such port");
    }

    #[test]
    fn terminating_endpoints_are_the_last_resort() {
        let endpoint = |ip: &str, ready: bool, terminating: bool| json!({"addresses": [ip], "conditions": {"ready": ready, "serving": true, "terminating": terminating}});
        let (ready, terminating) = (endpoint("10.1.0.1", true, false), endpoint("10.1.0.2", false, true));
        let unready = json!({"addresses": ["10.1.0.3"], "conditions": {"ready": false}});
        assert_eq!(addresses(json!([ready, terminating, unready])), ["10.1.0.1:8080"]);
        assert_eq!(addresses(json!([terminating, unready])), ["10.1.0.2:8080"]);
        assert_eq!(addresses(json!([unready])), [""; 0]);
    }
}
