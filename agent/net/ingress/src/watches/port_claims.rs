//! Finds the ports that a Service or Pod uses on this node. They take precedence over Ingresses and Gateways. A load
//! balancer gets a port of sites only if it had the port first, or belongs to another ingress controller.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ingress_server::routing::namespaced_name::NamespacedName;
use k8s_openapi::api::core::v1::{Pod, Service};
use resources::rules::ingress_service::is_ingress_service;

/// Returns the users of TCP ports on this node. `is_own_address` says whether an address belongs to this node.
pub(crate) fn find_port_claims(
    services: &[Arc<Service>],
    pods: &[Arc<Pod>],
    is_own_address: &dyn Fn(IpAddr) -> bool,
) -> BTreeMap<u16, String> {
    let mut claims = BTreeMap::new();
    for service in services {
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        for port in ports.filter(|port| is_tcp(port.protocol.as_deref())) {
            // The Service of the ingress leads to these ports, so the service proxy does not open them for it.
            let has_own_address =
                !is_ingress_service(service) && service_addresses(service, port.port).any(is_own_address);
            let name = NamespacedName::from_metadata(&service.metadata);
            let numbers = [port.node_port, has_own_address.then_some(port.port)];
            for number in numbers.into_iter().flatten().filter_map(|number| u16::try_from(number).ok()) {
                claims.entry(number).or_insert_with(|| format!("service {name}"));
            }
        }
    }
    for pod in pods.iter().filter(|pod| !api_client::pod::is_pod_finished(pod)) {
        let containers = pod
            .spec
            .iter()
            .flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        let ports = containers.flat_map(|container| container.ports.iter().flatten());
        for port in ports.filter(|port| is_tcp(port.protocol.as_deref())) {
            let name = NamespacedName::from_metadata(&pod.metadata);
            if let Some(number) = port.host_port.and_then(|number| u16::try_from(number).ok()) {
                claims.entry(number).or_insert_with(|| format!("pod {name}"));
            }
        }
    }
    claims
}

fn is_tcp(protocol: Option<&str>) -> bool {
    protocol.unwrap_or("TCP") == "TCP"
}

/// The external addresses at which a Service has a TCP port.
fn service_addresses(service: &Service, port: i32) -> impl Iterator<Item = IpAddr> {
    let external_ips = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
    let is_balancer = service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress =
        balancer.filter(|_| is_balancer).into_iter().flat_map(|status| status.ingress.iter().flatten());
    let ingress = ingress.filter(move |ingress| {
        let mut refused = ingress.ports.iter().flatten().filter(|status| status.error.is_some());
        !refused.any(|status| status.port == port && status.protocol == "TCP")
    });
    external_ips.chain(ingress.filter_map(|ingress| ingress.ip.as_ref())).filter_map(|text| text.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn service_of_the_ingress_does_not_claim_its_ports() {
        for (label, expected) in [("bramble-ingress", &[30080][..]), ("other", &[80, 30080])] {
            let service = json!({
                "metadata": {"namespace": "kube-system", "name": "ingress", "labels": {"app.kubernetes.io/name": label}},
                "spec": {"type": "LoadBalancer", "externalIPs": ["192.168.1.1"], "ports": [{"port": 80, "nodePort": 30080}]},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.168.1.1", "ipMode": "Proxy"}]}}});
            let claims =
                find_port_claims(&[Arc::new(serde_json::from_value(service).unwrap())], &[], &|_| true);
            assert_eq!(claims.into_keys().collect::<Vec<_>>(), expected, "{label}");
        }
    }

    #[test]
    fn services_and_host_ports_claim_ports() {
        let service = |name: &str, ip: &str, port: u16| {
            let value = json!({"metadata": {"namespace": "kube-system", "name": name},
                "spec": {"type": "LoadBalancer", "ports":
                    [{"port": port, "nodePort": 30000 + u32::from(port)}, {"port": 9, "protocol": "UDP"}]},
                "status": {"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "Proxy"}]}}});
            Arc::new(serde_json::from_value(value).unwrap())
        };
        let pod = |name: &str, port: Value, phase: &str| {
            let value = json!({"metadata": {"namespace": "default", "name": name}, "status": {"phase": phase},
                "spec": {"containers": [{"name": "c", "ports": [port]}]}});
            Arc::new(serde_json::from_value(value).unwrap())
        };
        let services = [service("traefik", "192.168.1.1", 80), service("other", "192.168.1.240", 443)];
        let pods = [
            pod("proxy", json!({"containerPort": 1, "hostPort": 8443}), "Running"),
            pod("old", json!({"containerPort": 1, "hostPort": 443}), "Succeeded"),
            pod("web", json!({"containerPort": 443}), "Running"),
        ];
        let claims = find_port_claims(&services, &pods, &|ip| ip == IpAddr::from([192, 168, 1, 1]));
        let expected = [
            (80, "service kube-system/traefik"),
            (8443, "pod default/proxy"),
            (30080, "service kube-system/traefik"),
            (30443, "service kube-system/other"),
        ];
        assert_eq!(claims, expected.map(|(port, holder)| (port, holder.to_owned())).into());
    }
}
