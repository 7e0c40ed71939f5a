//! Computes the frontends of a Service and their endpoints. It does no I/O.

use crate::frontends::forwarding_table::{Backends, Frontend, Protocol};
use crate::frontends::node_context::NodeContext;
use crate::frontends::service_info::{
    EndpointInfo, EndpointSliceInfo, IngressInfo, ServiceInfo, ServicePortInfo,
};
use crate::frontends::topology::Topology;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const MAX_ENDPOINTS_PER_PORT: usize = 1000;

/// Computes the frontends of one Service.
pub(crate) struct ServiceFrontends<'a> {
    node: &'a NodeContext,
    service: &'a ServiceInfo,
    slices: &'a [&'a EndpointSliceInfo],
    topology: Topology<'a>,
}

impl<'a> ServiceFrontends<'a> {
    pub(crate) fn new(
        node: &'a NodeContext,
        service: &'a ServiceInfo,
        slices: &'a [&'a EndpointSliceInfo],
    ) -> Self {
        let endpoints = slices.iter().flat_map(|slice| &slice.endpoints);
        // If no preferred endpoint is reachable, the hints must not hide the other endpoints.
        let ready_endpoints =
            endpoints.filter(|endpoint| service.uses_as_ready(endpoint) && node.is_reachable(endpoint.ip));
        let topology = Topology::from_hints(
            ready_endpoints.map(|endpoint| endpoint.hints.as_deref()),
            &node.node_name,
            node.zone.as_deref(),
        );
        Self { node, service, slices, topology }
    }

    /// The frontends whose address and port belong to this Service alone: cluster IPs, external IPs,
    /// addresses that another load balancer assigned, node ports and the health check port.
    pub(crate) fn dedicated_frontends(&self) -> Vec<(Frontend, Backends)> {
        let mut frontends = Vec::new();
        let service = self.service;
        for port in &service.ports {
            let (protocol, number) = (port.protocol, port.number);
            let frontend_at =
                |ip: IpAddr, number: u16| Frontend { protocol, address: SocketAddr::new(ip, number) };
            let cluster_ip_backends = self.port_backends(port, service.is_internal_policy_local);
            frontends.extend(
                service.cluster_ips.iter().map(|ip| (frontend_at(*ip, number), cluster_ip_backends.clone())),
            );
            let external_ips = service
                .external_ips
                .iter()
                .copied()
                .filter(|ip| self.node.may_serve_external_ip(*ip, protocol, number));
            let ingress = service.load_balancer_ingress.iter().filter(|ingress| !ingress.has_proxy_ip_mode);
            let ingress_ips = ingress.map(|ingress| ingress.ip);
            let endpoints = self.select_endpoints_among(port, EndpointScope::Cluster, |_| true);
            // If a pod in the host's network namespace has this address, the pod itself listens on the port.
            let is_served = |ip: IpAddr| {
                !endpoints.contains(&SocketAddr::new(ip, number)) && !self.is_left_to_ingress(ip)
            };
            for ip in external_ips.chain(ingress_ips).filter(|ip| is_served(*ip)) {
                let backends = Backends { is_external: true, ..self.external_policy_backends(port) };
                frontends.push((frontend_at(ip, number), backends));
            }
            if let Some(node_port) = port.node_port {
                let backends = self.external_policy_backends(port);
                let all_addresses = self.unspecified_addresses();
                frontends.extend(all_addresses.map(|ip| (frontend_at(ip, node_port), backends.clone())));
            }
        }
        if let Some(number) = service.health_check_node_port {
            let health_check_endpoints = Some(self.count_ready_local_endpoints());
            let backends =
                Backends { owner: service.owner.clone(), health_check_endpoints, ..Backends::default() };
            frontends.extend(self.unspecified_addresses().map(|ip| {
                let address = SocketAddr::new(ip, number);
                (Frontend { protocol: Protocol::Tcp, address }, backends.clone())
            }));
        }
        frontends
    }

    /// The ports of a load balancer whose address is this node's own. As with host ports, all addresses of
    /// the node serve them.
    pub(crate) fn node_ip_frontends(&self) -> Vec<(Frontend, Backends)> {
        let service = self.service;
        let is_on_node =
            |ingress: &&IngressInfo| ingress.has_proxy_ip_mode && self.node.node_ips.contains(&ingress.ip);
        let ingress = service.load_balancer_ingress.iter().find(is_on_node);
        let Some(ingress) = ingress.filter(|ingress| !self.is_left_to_ingress(ingress.ip)) else {
            return Vec::new();
        };
        let is_served =
            |port: &&ServicePortInfo| !ingress.failed_ports.contains(&(port.protocol, port.number));
        let ports = service.ports.iter().filter(is_served);
        ports
            .flat_map(|port| {
                let backends = self.external_policy_backends(port);
                self.unspecified_addresses().map(move |ip| {
                    let address = SocketAddr::new(ip, port.number);
                    (Frontend { protocol: port.protocol, address }, backends.clone())
                })
            })
            .collect()
    }

    /// The ingress listens on the addresses of the node, which include the cluster address while the node holds it. A
    /// frontend for the Service of the ingress would take its port there, and forward to itself.
    fn is_left_to_ingress(&self, ip: IpAddr) -> bool {
        self.service.is_ingress_service && self.node.node_ips.contains(&ip)
    }

    /// The addresses that stand for all addresses of the node, one for each IP version of the Service.
    fn unspecified_addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        let has_version = |is_ipv4: bool| self.service.cluster_ips.iter().any(|ip| ip.is_ipv4() == is_ipv4);
        let ipv4_address = has_version(true).then_some(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        ipv4_address.into_iter().chain(has_version(false).then_some(IpAddr::V6(Ipv6Addr::UNSPECIFIED)))
    }

    /// The endpoints for a node port, an external IP or a load balancer. As in kube-proxy, the external traffic
    /// policy applies neither to pods nor to this node, which would find no endpoint on most nodes. Unlike in
    /// kube-proxy, the source ranges apply to all these frontends, so that a client cannot avoid them at the node port.
    fn external_policy_backends(&self, port: &ServicePortInfo) -> Backends {
        let is_local = self.service.is_external_policy_local;
        let cluster_endpoints = is_local.then(|| self.select_endpoints(port, EndpointScope::Nearest));
        let source_ranges = self.service.source_ranges.to_vec();
        Backends { cluster_endpoints, source_ranges, ..self.port_backends(port, is_local) }
    }

    fn port_backends(&self, port: &ServicePortInfo, is_local: bool) -> Backends {
        let scope = if is_local { EndpointScope::Node } else { EndpointScope::Nearest };
        let endpoints = self.select_endpoints(port, scope);
        Backends {
            owner: self.service.owner.clone(),
            has_unready_endpoints: self.has_unready_endpoint(&endpoints),
            endpoints,
            session_affinity_timeout: self.service.session_affinity_timeout,
            uses_least_connections: self.service.uses_least_connections,
            sends_proxy_protocol: port.protocol == Protocol::Tcp && self.service.sends_proxy_protocol,
            ..Backends::default()
        }
    }

    fn endpoints(&self) -> impl Iterator<Item = &EndpointInfo> {
        self.slices.iter().flat_map(|slice| &slice.endpoints)
    }

    /// Whether one of these endpoints is not ready or terminates.
    fn has_unready_endpoint(&self, selected_endpoints: &[SocketAddr]) -> bool {
        let is_unready =
            |endpoint: &&EndpointInfo| !endpoint.is_ready || !endpoint.is_serving || endpoint.is_terminating;
        let mut unready_endpoints = self.endpoints().filter(is_unready);
        unready_endpoints.any(|unready| selected_endpoints.iter().any(|endpoint| endpoint.ip() == unready.ip))
    }

    /// Counts the ready endpoints on this node. Terminating endpoints do not count: new clients should use other
    /// nodes.
    fn count_ready_local_endpoints(&self) -> usize {
        let ready_endpoints =
            self.endpoints().filter(|endpoint| endpoint.is_on_node && self.service.uses_as_ready(endpoint));
        // A pod with several IP versions is in several slices.
        let pods = ready_endpoints.map(|endpoint| {
            let pod_name = endpoint.pod_name.as_deref();
            (pod_name, pod_name.is_none().then_some(endpoint.ip))
        });
        pods.collect::<BTreeSet<_>>().len()
    }

    /// Selects the endpoints of one port on nodes that answer. If there are none, the other nodes are tried, because they
    /// may only seem unreachable.
    fn select_endpoints(&self, port: &ServicePortInfo, scope: EndpointScope) -> Vec<SocketAddr> {
        let endpoints = self.select_endpoints_among(port, scope, |ip| self.node.is_reachable(ip));
        if endpoints.is_empty() { self.select_endpoints_among(port, scope, |_| true) } else { endpoints }
    }

    /// Selects the ready candidates of one port. If there are none, selects those that still serve while they
    /// terminate.
    fn select_endpoints_among(
        &self,
        port: &ServicePortInfo,
        scope: EndpointScope,
        is_candidate: impl Fn(IpAddr) -> bool,
    ) -> Vec<SocketAddr> {
        let (mut ready_endpoints, mut terminating_endpoints) = (BTreeSet::new(), BTreeSet::new());
        for slice in self.slices {
            let numbers: Vec<u16> = slice.port_numbers(port).collect();
            for endpoint in slice.endpoints.iter().filter(|endpoint| is_candidate(endpoint.ip)) {
                if scope == EndpointScope::Node && !endpoint.is_on_node {
                    continue;
                }
                let endpoint_set = if self.service.uses_as_ready(endpoint) {
                    if scope == EndpointScope::Nearest && !self.topology.includes(endpoint.hints.as_deref()) {
                        continue;
                    }
                    &mut ready_endpoints
                } else if endpoint.is_serving && endpoint.is_terminating {
                    &mut terminating_endpoints
                } else {
                    continue;
                };
                endpoint_set.extend(numbers.iter().map(|number| SocketAddr::new(endpoint.ip, *number)));
            }
        }
        let selected_endpoints =
            if ready_endpoints.is_empty() { terminating_endpoints } else { ready_endpoints };
        selected_endpoints.into_iter().take(MAX_ENDPOINTS_PER_PORT).collect()
    }
}

/// Which endpoints of a Service are used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndpointScope {
    Cluster,
    /// Those that topology hints recommend for this node.
    Nearest,
    /// Those on this node.
    Node,
}
