//! The parts of Services and EndpointSlices from which frontends are computed. Each node keeps them for all Services of
//! the cluster, and the whole objects would take ten times as much memory.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use api_client::endpoint_slice::service_name;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, EndpointPort, EndpointSlice};
use kube_core::ResourceExt;
use resources::rules::ingress_service::is_ingress_service;

use crate::frontends::forwarding_table::{FrontendOwner, Protocol};
use crate::frontends::node_context::NodeContext;

/// The default of Kubernetes for `sessionAffinityConfig.clientIP.timeoutSeconds`: three hours.
const DEFAULT_SESSION_AFFINITY_SECONDS: i32 = 10_800;
/// Annotations of a Service that select the endpoint with the fewest connections: the own one, and that of kube-router.
const LEAST_CONNECTIONS_ANNOTATIONS: [(&str, &str); 2] =
    [("bramble.io/load-balancing", "least-connections"), ("kube-router.io/service.scheduler", "lc")];
/// Annotations of a Service whose endpoints expect the PROXY protocol, version 2: the own one, and that of HAProxy's
/// ingress controller.
const PROXY_PROTOCOL_ANNOTATIONS: [(&str, &str); 2] =
    [("bramble.io/proxy-protocol", "v2"), ("haproxy.org/send-proxy-protocol", "proxy-v2")];
/// The earlier form of `spec.loadBalancerSourceRanges`, with commas. The API server does not validate it.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
/// Services with this label belong to another service proxy.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// Service proxies ignore EndpointSlices with this label.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";

#[derive(Debug, PartialEq)]
pub(crate) struct ServiceInfo {
    pub(crate) owner: Arc<FrontendOwner>,
    pub(crate) cluster_ips: Box<[IpAddr]>,
    pub(crate) external_ips: Box<[IpAddr]>,
    pub(crate) load_balancer_ingress: Box<[IngressInfo]>,
    pub(crate) ports: Box<[ServicePortInfo]>,
    pub(crate) health_check_node_port: Option<u16>,
    pub(crate) source_ranges: Box<[IpNet]>,
    pub(crate) session_affinity_timeout: Option<Duration>,
    pub(crate) is_ingress_service: bool,
    pub(crate) is_internal_policy_local: bool,
    pub(crate) is_external_policy_local: bool,
    pub(crate) publishes_unready_endpoints: bool,
    pub(crate) uses_least_connections: bool,
    pub(crate) sends_proxy_protocol: bool,
    pub(crate) warnings: Box<[ServiceWarning]>,
}

/// A part of a Service that is not served as it is written. It becomes an event.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ServiceWarning {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

#[derive(Debug, PartialEq)]
pub(crate) struct ServicePortInfo {
    pub(crate) name: Box<str>,
    pub(crate) protocol: Protocol,
    pub(crate) number: u16,
    pub(crate) node_port: Option<u16>,
}

/// An address that a load balancer has assigned.
#[derive(Debug, PartialEq)]
pub(crate) struct IngressInfo {
    pub(crate) ip: IpAddr,
    /// Whether packets for the load balancer arrive with a node's address as their destination (`ipMode: Proxy`). The
    /// load balancer controller of Bramble sets this mode.
    pub(crate) has_proxy_ip_mode: bool,
    /// The ports that the load balancer cannot serve.
    pub(crate) failed_ports: Box<[(Protocol, u16)]>,
}

impl ServiceInfo {
    /// Returns `None` for Services without a cluster IP in the service CIDR and for those of another service proxy,
    /// which have no frontends.
    pub(crate) fn new(service: &Service, node: &NodeContext) -> Option<Self> {
        let (meta, spec) = (&service.metadata, service.spec.as_ref()?);
        let cluster_ips = spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten());
        let cluster_ips: BTreeSet<IpAddr> =
            parse_ip_addresses(cluster_ips).filter(|ip| node.is_cluster_ip(*ip)).collect();
        let has_other_proxy =
            meta.labels.as_ref().is_some_and(|labels| labels.contains_key(PROXY_NAME_LABEL));
        if cluster_ips.is_empty() || has_other_proxy || spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        let owner = FrontendOwner {
            kind: "Service",
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
        };
        let is_load_balancer = spec.type_.as_deref() == Some("LoadBalancer");
        // After a change of the type, the status can still have addresses, while the source ranges are gone.
        let status = service.status.as_ref().filter(|_| is_load_balancer);
        let balancer = status.and_then(|status| status.load_balancer.as_ref());
        let ingress = balancer.and_then(|balancer| balancer.ingress.as_ref()).into_iter().flatten();
        let mut warnings = unserved_port_warnings(spec, node);
        let source_ranges = parse_source_ranges(service, spec, &mut warnings);
        Some(Self {
            owner: Arc::new(owner),
            cluster_ips: cluster_ips.into_iter().collect(),
            external_ips: parse_ip_addresses(spec.external_ips.iter().flatten()).collect(),
            load_balancer_ingress: ingress.filter_map(IngressInfo::new).collect(),
            ports: spec.ports.iter().flatten().filter_map(ServicePortInfo::new).collect(),
            health_check_node_port: spec.health_check_node_port.and_then(parse_port_number),
            source_ranges,
            session_affinity_timeout: session_affinity_timeout(spec),
            is_ingress_service: is_ingress_service(service),
            is_internal_policy_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            is_external_policy_local: spec.external_traffic_policy.as_deref() == Some("Local"),
            publishes_unready_endpoints: spec.publish_not_ready_addresses == Some(true),
            uses_least_connections: has_annotation(service, &LEAST_CONNECTIONS_ANNOTATIONS),
            sends_proxy_protocol: has_annotation(service, &PROXY_PROTOCOL_ANNOTATIONS),
            warnings: warnings.into(),
        })
    }

    /// Whether new clients may use an endpoint.
    pub(crate) fn uses_as_ready(&self, endpoint: &EndpointInfo) -> bool {
        self.publishes_unready_endpoints || endpoint.is_ready
    }
}

impl ServicePortInfo {
    fn new(port: &ServicePort) -> Option<Self> {
        Some(Self {
            name: port.name.as_deref().unwrap_or_default().into(),
            protocol: parse_protocol(port.protocol.as_deref())?,
            number: parse_port_number(port.port)?,
            node_port: port.node_port.and_then(parse_port_number),
        })
    }
}

impl IngressInfo {
    fn new(ingress: &LoadBalancerIngress) -> Option<Self> {
        let failed_ports = ingress.ports.iter().flatten().filter(|port| port.error.is_some());
        let failed_ports = failed_ports
            .filter_map(|port| Some((parse_protocol(Some(&port.protocol))?, parse_port_number(port.port)?)));
        Some(Self {
            ip: ingress.ip.as_ref()?.parse().ok()?,
            has_proxy_ip_mode: ingress.ip_mode.as_deref() == Some("Proxy"),
            failed_ports: failed_ports.collect(),
        })
    }
}

#[derive(Debug, PartialEq)]
pub(crate) struct EndpointSliceInfo {
    /// The name of the Service, which is in the same namespace.
    pub(crate) service: Arc<str>,
    ports: Box<[EndpointPortInfo]>,
    pub(crate) endpoints: Box<[EndpointInfo]>,
}

#[derive(Debug, PartialEq)]
struct EndpointPortInfo {
    name: Box<str>,
    protocol: Protocol,
    number: u16,
}

#[derive(Debug, PartialEq)]
pub(crate) struct EndpointInfo {
    pub(crate) ip: IpAddr,
    pub(crate) is_ready: bool,
    pub(crate) is_serving: bool,
    pub(crate) is_terminating: bool,
    pub(crate) is_on_node: bool,
    /// Only of endpoints on this node.
    pub(crate) pod_name: Option<Box<str>>,
    pub(crate) hints: Option<Box<EndpointHints>>,
}

impl EndpointSliceInfo {
    /// Returns `None` if the slice belongs to no Service, or is marked as headless.
    pub(crate) fn new(slice: &EndpointSlice, node_name: &str) -> Option<Self> {
        if slice.metadata.labels.as_ref()?.contains_key(HEADLESS_LABEL) {
            return None;
        }
        let has_addresses = matches!(slice.address_type.as_str(), "IPv4" | "IPv6");
        let endpoints = slice.endpoints.iter().flatten().filter(|_| has_addresses);
        Some(Self {
            service: service_name(slice)?.into(),
            ports: slice.ports.iter().flatten().filter_map(EndpointPortInfo::new).collect(),
            endpoints: endpoints.filter_map(|endpoint| EndpointInfo::new(endpoint, node_name)).collect(),
        })
    }

    /// Returns the endpoints' port numbers for a Service port. The ports of an EndpointSlice refer to Service ports by
    /// name.
    pub(crate) fn port_numbers(&self, service_port: &ServicePortInfo) -> impl Iterator<Item = u16> {
        let is_same = move |port: &&EndpointPortInfo| {
            port.name == service_port.name && port.protocol == service_port.protocol
        };
        self.ports.iter().filter(is_same).map(|port| port.number)
    }
}

impl EndpointPortInfo {
    fn new(port: &EndpointPort) -> Option<Self> {
        Some(Self {
            name: port.name.as_deref().unwrap_or_default().into(),
            protocol: parse_protocol(port.protocol.as_deref())?,
            number: port.port.and_then(parse_port_number)?,
        })
    }
}

impl EndpointInfo {
    fn new(endpoint: &Endpoint, node_name: &str) -> Option<Self> {
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let is_on_node = endpoint.node_name.as_deref() == Some(node_name);
        let pod = endpoint.target_ref.as_ref().filter(|_| is_on_node);
        Some(Self {
            ip: endpoint.addresses.first()?.parse().ok()?,
            is_ready: conditions.ready.unwrap_or(true),
            is_serving: conditions.serving.or(conditions.ready).unwrap_or(true),
            is_terminating: conditions.terminating == Some(true),
            is_on_node,
            pod_name: pod.and_then(|pod| pod.name.as_deref()).map(Into::into),
            hints: endpoint.hints.clone().map(Box::new),
        })
    }
}

/// An invalid source range matches no client. Ignoring it could open the Service to all clients.
fn parse_source_ranges(
    service: &Service,
    spec: &ServiceSpec,
    warnings: &mut Vec<ServiceWarning>,
) -> Box<[IpNet]> {
    let mut ranges: Vec<&str> =
        spec.load_balancer_source_ranges.iter().flatten().map(String::as_str).collect();
    let annotation = service.annotations().get(SOURCE_RANGES_ANNOTATION);
    // As in Kubernetes, the field takes precedence, and an empty annotation allows all clients.
    if let Some(annotation) = annotation.filter(|text| ranges.is_empty() && !text.trim().is_empty()) {
        ranges.extend(annotation.split(','));
    }
    if let Some(range) = ranges.iter().find(|range| range.trim().parse::<IpNet>().is_err()) {
        let message = format!("the source range {range:?} matches no client: write it like 192.168.1.0/24");
        warnings.push(ServiceWarning { reason: "InvalidSourceRange", message });
    }
    let match_no_client = IpNet::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    ranges.iter().map(|range| range.trim().parse().unwrap_or(match_no_client)).collect()
}

fn unserved_port_warnings(spec: &ServiceSpec, node: &NodeContext) -> Vec<ServiceWarning> {
    let mut warnings = Vec::new();
    for port in spec.ports.iter().flatten() {
        let Some(ServicePortInfo { protocol, number, .. }) = ServicePortInfo::new(port) else {
            let message = format!("port {} is not served: only TCP and UDP are supported", port.port);
            warnings.push(ServiceWarning { reason: "ProtocolUnsupported", message });
            continue;
        };
        let mut external_ips = parse_ip_addresses(spec.external_ips.iter().flatten());
        if let Some(ip) = external_ips.find(|ip| !node.may_serve_external_ip(*ip, protocol, number)) {
            let message = format!(
                "port {number} of the external IP {ip} is not served: nodes reach each other at this port"
            );
            warnings.push(ServiceWarning { reason: "PortUnavailable", message });
        }
    }
    warnings
}

fn session_affinity_timeout(spec: &ServiceSpec) -> Option<Duration> {
    let configured_timeout = || spec.session_affinity_config.as_ref()?.client_ip.as_ref()?.timeout_seconds;
    (spec.session_affinity.as_deref() == Some("ClientIP"))
        .then(|| configured_timeout().unwrap_or(DEFAULT_SESSION_AFFINITY_SECONDS))
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map(Duration::from_secs)
}

/// Whether a Service has one of these annotations with this value.
fn has_annotation(service: &Service, annotations: &[(&str, &str)]) -> bool {
    let service_annotations = service.metadata.annotations.as_ref();
    service_annotations
        .is_some_and(|own| annotations.iter().any(|(name, value)| own.get(*name).is_some_and(|v| v == value)))
}

pub(crate) fn parse_protocol(name: Option<&str>) -> Option<Protocol> {
    match name.unwrap_or("TCP") {
        "TCP" => Some(Protocol::Tcp),
        "UDP" => Some(Protocol::Udp),
        _ => None,
    }
}

fn parse_ip_addresses<'a>(texts: impl Iterator<Item = &'a String>) -> impl Iterator<Item = IpAddr> {
    texts.filter_map(|text| text.parse().ok())
}

pub(crate) fn parse_port_number(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|number| *number != 0)
}
