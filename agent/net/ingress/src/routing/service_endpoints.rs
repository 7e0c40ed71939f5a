//! Finds the endpoints of the Services to which routes lead.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api_client::endpoint_slice::service_name;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};

use crate::routing::backend_protocol::BackendProtocol;
use crate::routing::namespaced_name::NamespacedName;

/// A port of a Service as a route names it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ServicePortRef<'a> {
    Name(&'a str),
    Number(i32),
}

/// The endpoints of one port of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceEndpoints {
    pub service_uid: String,
    /// Ready endpoints. If there are none, those that still serve while they terminate.
    pub addresses: Vec<SocketAddr>,
    /// The protocol that the Service names.
    pub protocol: Option<BackendProtocol>,
}

/// Why a route cannot lead to a Service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ServiceError {
    #[error("service {0} does not exist")]
    NotFound(NamespacedName),
    #[error("service {0} has no such port")]
    PortNotFound(NamespacedName),
    #[error("service {0} has the type ExternalName, to which routes cannot lead")]
    ExternalName(NamespacedName),
}

/// All Services and EndpointSlices by name.
pub(crate) struct ServiceIndex<'a> {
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
        let is_requested = |candidate: &&ServicePort| match port {
            ServicePortRef::Name(name) => candidate.name.as_deref() == Some(name),
            ServicePortRef::Number(number) => candidate.port == number,
        };
        let mut ports = spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let port = ports.find(is_requested).ok_or_else(|| ServiceError::PortNotFound(name.clone()))?;
        let includes_unready = spec.is_some_and(|spec| spec.publish_not_ready_addresses == Some(true));
        let slices = self.slices.get(&key).map(Vec::as_slice).unwrap_or_default();
        Ok(ServiceEndpoints {
            service_uid: service.metadata.uid.clone().unwrap_or_default(),
            addresses: select_addresses(slices, port.name.as_deref().unwrap_or_default(), includes_unready),
            protocol: port.app_protocol.as_deref().and_then(BackendProtocol::from_app_protocol),
        })
    }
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

enum EndpointReadiness {
    Ready,
    /// The endpoint still answers, but will end soon.
    Terminating,
    Unready,
}

fn endpoint_readiness(endpoint: &Endpoint) -> EndpointReadiness {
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
