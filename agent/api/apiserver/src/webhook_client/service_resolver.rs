//! Resolves a service's port to the pods behind it. Every node has a route to pods, so webhooks are reachable
//! even if this node runs no service proxy.

use std::net::{IpAddr, SocketAddr};

use rand::seq::SliceRandom;
use serde_json::Value;

use super::{OutboundError, resolve_host};
use crate::object::{array_at, str_at};

/// Reads the stored objects that lead from a service to its pods.
pub(crate) trait ServiceObjects: Sync {
    fn get_service(&self, namespace: &str, name: &str) -> Option<Value>;
    fn list_endpoint_slices(&self, namespace: &str) -> Vec<Value>;
    fn get_endpoints(&self, namespace: &str, name: &str) -> Option<Value>;
}

/// Returns the addresses behind a port of a service in random order. `port` is a number or a name.
pub(crate) async fn service_addresses(
    services: &dyn ServiceObjects,
    namespace: &str,
    name: &str,
    port: &str,
) -> Result<Vec<SocketAddr>, OutboundError> {
    let service = services
        .get_service(namespace, name)
        .ok_or_else(|| OutboundError::ServiceNotFound(name.to_owned()))?;
    let port_not_found =
        || OutboundError::ServicePortNotFound { service: name.to_owned(), port: port.to_owned() };
    let service_port = find_service_port(&service, port);
    if str_at(&service, "/spec/type") == "ExternalName" {
        let number = service_port.and_then(|port| port_number(&port["port"])).or_else(|| port.parse().ok());
        let number = number.ok_or_else(port_not_found)?;
        return resolve_host(str_at(&service, "/spec/externalName"), number).await;
    }
    let port_name = str_at(service_port.ok_or_else(port_not_found)?, "/name");
    let slices = services.list_endpoint_slices(namespace);
    let belongs_to_service =
        |slice: &&Value| str_at(slice, "/metadata/labels/kubernetes.io~1service-name") == name;
    let mut addresses = ready_addresses_in_slices(slices.iter().filter(belongs_to_service), port_name);
    if addresses.is_empty()
        && let Some(endpoints) = services.get_endpoints(namespace, name)
    {
        addresses = ready_addresses_in_endpoints(&endpoints, port_name);
    }
    if addresses.is_empty() {
        return Err(OutboundError::NoEndpoints(name.to_owned()));
    }
    addresses.shuffle(&mut rand::rng());
    Ok(addresses)
}

fn port_number(port: &Value) -> Option<u16> {
    port.as_u64().and_then(|port| u16::try_from(port).ok())
}

/// Finds a service's port by name or number. If `port` is empty, the service must have only one.
fn find_service_port<'s>(service: &'s Value, port: &str) -> Option<&'s Value> {
    let ports = array_at(service, "/spec/ports");
    match (port, ports) {
        ("", [single_port]) => Some(single_port),
        _ => ports.iter().find(|candidate| str_at(candidate, "/name") == port && !port.is_empty()).or_else(
            || {
                ports.iter().find(|candidate| {
                    candidate["port"].as_u64().map(|n| n.to_string()) == Some(port.to_owned())
                })
            },
        ),
    }
}

/// Returns the addresses of ready endpoints in EndpointSlices.
fn ready_addresses_in_slices<'s>(slices: impl Iterator<Item = &'s Value>, port: &str) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for slice in slices {
        let slice_port = array_at(slice, "/ports").iter().find(|entry| str_at(entry, "/name") == port);
        let Some(number) = slice_port.and_then(|entry| port_number(&entry["port"])) else { continue };
        for endpoint in array_at(slice, "/endpoints") {
            if endpoint["conditions"]["ready"] != false {
                addresses.extend(parse_socket_addresses(array_at(endpoint, "/addresses").iter(), number));
            }
        }
    }
    addresses
}

fn ready_addresses_in_endpoints(endpoints: &Value, port: &str) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for subset in array_at(endpoints, "/subsets") {
        let subset_port = array_at(subset, "/ports").iter().find(|entry| str_at(entry, "/name") == port);
        let Some(number) = subset_port.and_then(|entry| port_number(&entry["port"])) else { continue };
        addresses.extend(parse_socket_addresses(
            array_at(subset, "/addresses").iter().map(|address| &address["ip"]),
            number,
        ));
    }
    addresses
}

fn parse_socket_addresses<'v>(texts: impl Iterator<Item = &'v Value>, port: u16) -> Vec<SocketAddr> {
    let ip_addresses = texts.filter_map(Value::as_str).filter_map(|text| text.parse::<IpAddr>().ok());
    ip_addresses.map(|address| SocketAddr::new(address, port)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn service_port_is_found_by_name_number_or_as_only_one() {
        let service_with_two_ports =
            json!({"spec": {"ports": [{"name": "web", "port": 80}, {"name": "443", "port": 8443}]}});
        assert_eq!(find_service_port(&service_with_two_ports, "80").unwrap()["name"], "web");
        assert_eq!(find_service_port(&service_with_two_ports, "web").unwrap()["port"], 80);
        assert_eq!(find_service_port(&service_with_two_ports, "443").unwrap()["port"], 8443);
        assert!(
            find_service_port(&service_with_two_ports, "").is_none()
                && find_service_port(&service_with_two_ports, "81").is_none()
        );
        assert_eq!(find_service_port(&json!({"spec": {"ports": [{"port": 1}]}}), "").unwrap()["port"], 1);
    }

    #[test]
    fn only_ready_endpoints_are_returned() {
        let slice = json!({"ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}], "endpoints": [
            {"addresses": ["10.1.0.2"], "conditions": {"ready": true}},
            {"addresses": ["10.1.0.3"], "conditions": {"ready": false}}, {"addresses": ["10.1.0.4"]}]});
        let addresses = ready_addresses_in_slices([&slice].into_iter(), "b");
        assert_eq!(addresses, ["10.1.0.2:2".parse().unwrap(), "10.1.0.4:2".parse().unwrap()]);
        assert!(ready_addresses_in_slices([&slice].into_iter(), "c").is_empty());
        let endpoints = json!({"subsets": [{"addresses": [{"ip": "10.1.0.5"}], "ports": [{"port": 3}]}]});
        assert_eq!(ready_addresses_in_endpoints(&endpoints, ""), ["10.1.0.5:3".parse().unwrap()]);
    }
}
