//! Finds the ports of this node that pods use: host ports, and ports of pods in the host's network namespace.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use api_client::pod::is_pod_finished;
use k8s_openapi::api::core::v1::{ContainerPort, Pod};

use crate::frontends::forwarding_table::{Backends, Frontend, FrontendOwner};
use crate::frontends::service_info::{parse_port_number, parse_protocol};

/// They stand for all addresses of the node, one for each IP version.
const ALL_ADDRESSES: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];

/// Returns the host ports of a pod's containers. A pod in the host's network namespace needs no forwarding,
/// because it listens on the node itself.
pub(crate) fn host_port_frontends(node: &str, pod: &Pod) -> Vec<(Frontend, Backends)> {
    let (Some(spec), Some(status)) = (&pod.spec, &pod.status) else { return Vec::new() };
    if is_pod_finished(pod) || spec.host_network == Some(true) || spec.node_name.as_deref() != Some(node) {
        return Vec::new();
    }
    let all_ips = status.pod_ips.iter().flatten().map(|ip| &ip.ip).chain(&status.pod_ip);
    let pod_ips: BTreeSet<IpAddr> = all_ips.filter_map(|ip| ip.parse().ok()).collect();
    let owner = Arc::new(FrontendOwner {
        kind: "Pod",
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        uid: pod.metadata.uid.clone().unwrap_or_default(),
    });
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let frontends = |port: &ContainerPort| {
        let (Some(protocol), Some(host_port), Some(container_port)) = (
            parse_protocol(port.protocol.as_deref()),
            port.host_port.and_then(parse_port_number),
            parse_port_number(port.container_port),
        ) else {
            return Vec::new();
        };
        let endpoints: Vec<SocketAddr> =
            pod_ips.iter().map(|ip| SocketAddr::new(*ip, container_port)).collect();
        let frontend_at = |ip: IpAddr| {
            let frontend = Frontend { protocol, address: SocketAddr::new(ip, host_port) };
            (frontend, Backends { owner: owner.clone(), endpoints: endpoints.clone(), ..Backends::default() })
        };
        match port.host_ip.as_deref() {
            // All addresses of the node, for each IP version of the pod.
            None | Some("") => {
                let is_served = |ip: &IpAddr| pod_ips.iter().any(|pod_ip| pod_ip.is_ipv4() == ip.is_ipv4());
                ALL_ADDRESSES.into_iter().filter(is_served).map(frontend_at).collect()
            }
            Some(text) => text.parse().ok().map(frontend_at).into_iter().collect(),
        }
    };
    ports.flat_map(frontends).collect()
}

/// Returns the ports that a pod in the host's network namespace declares.
pub(crate) fn host_network_frontends(node: &str, pod: &Pod) -> Vec<Frontend> {
    let Some(spec) = pod.spec.as_ref().filter(|spec| spec.host_network == Some(true)) else {
        return Vec::new();
    };
    if spec.node_name.as_deref() != Some(node) || is_pod_finished(pod) {
        return Vec::new();
    }
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let frontend = |port: &ContainerPort| {
        let number = parse_port_number(port.host_port.unwrap_or(port.container_port))?;
        let protocol = parse_protocol(port.protocol.as_deref())?;
        Some(ALL_ADDRESSES.map(|ip| Frontend { protocol, address: SocketAddr::new(ip, number) }))
    };
    ports.filter_map(frontend).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn format_host_ports(pod: &Value) -> Vec<String> {
        let frontends = host_port_frontends("n1", &serde_json::from_value(pod.clone()).unwrap());
        let format_frontend = |(frontend, backends): (Frontend, Backends)| {
            format!("{:?} {} {}", frontend.protocol, frontend.address, backends.endpoints[0])
        };
        frontends.into_iter().map(format_frontend).collect()
    }

    #[test]
    fn host_ports_lead_to_pods_of_this_node() {
        let mut pod = json!({"metadata": {"name": "p"}, "status": {"podIP": "10.1.0.2", "phase": "Running"},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [
                {"containerPort": 80, "hostPort": 8080},
                {"containerPort": 53, "hostPort": 53, "hostIP": "127.0.0.1", "protocol": "UDP"},
                {"containerPort": 9}]}]}});
        assert_eq!(format_host_ports(&pod), ["Tcp 0.0.0.0:8080 10.1.0.2:80", "Udp 127.0.0.1:53 10.1.0.2:53"]);
        pod["status"]["podIPs"] = json!([{"ip": "10.1.0.2"}, {"ip": "fd01::2"}]);
        pod["spec"]["containers"][0]["ports"][1] = json!({"containerPort": 9});
        let endpoints = "10.1.0.2:80";
        let expected = [format!("Tcp 0.0.0.0:8080 {endpoints}"), format!("Tcp [::]:8080 {endpoints}")];
        assert_eq!(format_host_ports(&pod), expected);
        pod["spec"]["hostNetwork"] = true.into();
        assert!(format_host_ports(&pod).is_empty());
        let frontends_on_node =
            |node: &str| host_network_frontends(node, &serde_json::from_value(pod.clone()).unwrap());
        let numbers: Vec<u16> =
            frontends_on_node("n1").iter().map(|frontend| frontend.address.port()).collect();
        assert_eq!(numbers, [8080, 8080, 9, 9, 9, 9]);
        assert!(frontends_on_node("n2").is_empty());
        pod["spec"] = json!({"nodeName": "n2", "containers": pod["spec"]["containers"]});
        assert!(format_host_ports(&pod).is_empty());
    }
}
