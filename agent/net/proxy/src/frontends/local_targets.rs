//! The ready pods of this node to which Services lead, with their TCP ports.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use crate::frontends::forwarding_table::{FrontendOwner, Protocol};
use crate::frontends::service_info::{EndpointInfo, EndpointSliceInfo, ServiceInfo};

/// One address of a pod, as the endpoint of one Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LocalTarget {
    pub(crate) service: Arc<FrontendOwner>,
    pub(crate) pod: Box<str>,
    pub(crate) ip: IpAddr,
    pub(crate) ports: Vec<TargetPort>,
    pub(crate) has_udp_ports: bool,
    /// The TCP ports in the pod's containers.
    pub(crate) declared_ports: Vec<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TargetPort {
    pub(crate) service_port: u16,
    /// `None` if the Service names a port that the pod does not declare.
    pub(crate) number: Option<u16>,
}

impl LocalTarget {
    /// Returns `None` unless the endpoint is a ready pod of this node. `find_declared_ports` gets the pod's name.
    pub(crate) fn new(
        service: &ServiceInfo,
        slice: &EndpointSliceInfo,
        endpoint: &EndpointInfo,
        find_declared_ports: impl FnOnce(&str) -> Vec<u16>,
    ) -> Option<Self> {
        // With `publishNotReadyAddresses`, only `serving` tells whether the pod is ready.
        let pod = endpoint.pod_name.clone().filter(|_| endpoint.is_ready && endpoint.is_serving)?;
        let tcp_ports = service.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        let ports = tcp_ports
            .map(|port| TargetPort { service_port: port.number, number: slice.port_numbers(port).next() });
        Some(Self {
            service: service.owner.clone(),
            declared_ports: find_declared_ports(&pod),
            pod,
            ip: endpoint.ip,
            ports: ports.collect(),
            has_udp_ports: service.ports.iter().any(|port| port.protocol == Protocol::Udp),
        })
    }
}

pub(crate) fn declared_tcp_ports(pod: &Pod) -> Vec<u16> {
    let containers =
        pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    let tcp_ports = ports.filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));
    tcp_ports.filter_map(|port| u16::try_from(port.container_port).ok()).collect()
}
