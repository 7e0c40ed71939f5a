//! The data of the cluster's DNS zone, which comes from Services and EndpointSlices.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use api_client::endpoint_slice::service_name;
use hickory_proto::rr::Name;
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{Service, ServiceSpec},
    discovery::v1::{Endpoint, EndpointSlice},
};

/// Maximum number of endpoints of one Service that get DNS records.
const MAX_ENDPOINTS_PER_SERVICE: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamedPort {
    pub(crate) name: String,
    /// `tcp`, `udp` or `sctp`.
    pub(crate) protocol: &'static str,
    pub(crate) number: u16,
}

/// A ready endpoint of a Service, which has its own DNS name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceEndpoint {
    /// The pod's hostname. An endpoint without one is named after its address, such as `10-1-0-2`.
    hostname: Option<String>,
    pub(crate) ip: IpAddr,
    pub(crate) ports: Arc<[NamedPort]>,
}

impl ServiceEndpoint {
    /// The first label of the endpoint's DNS name.
    pub(crate) fn label(&self) -> String {
        self.hostname.clone().unwrap_or_else(|| format_dashed_ip(self.ip))
    }

    pub(crate) fn has_label(&self, label: &str) -> bool {
        match &self.hostname {
            Some(hostname) => hostname.eq_ignore_ascii_case(label),
            None => parse_dashed_ip(label) == Some(self.ip),
        }
    }
}

/// What the DNS name of a Service resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ServiceTarget {
    /// The addresses of both families, if the Service has two.
    ClusterIps {
        ips: Box<[IpAddr]>,
        ports: Box<[NamedPort]>,
    },
    /// The addresses of the ready endpoints.
    Headless,
    ExternalName(Box<Name>),
}

/// The data of one Service, from which its DNS records are created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceEntry {
    /// `None` if only EndpointSlices are known.
    target: Option<ServiceTarget>,
    /// The ready endpoints with the name of their EndpointSlice, sorted by it.
    endpoint_slices: Vec<(Box<str>, Box<[ServiceEndpoint]>)>,
}

impl ServiceEntry {
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = &ServiceEndpoint> {
        self.endpoint_slices.iter().flat_map(|(_, endpoints)| endpoints).take(MAX_ENDPOINTS_PER_SERVICE)
    }

    fn set_endpoints(&mut self, slice: String, endpoints: Vec<ServiceEndpoint>) {
        match self.endpoint_slices.binary_search_by(|(name, _)| (**name).cmp(&slice)) {
            Ok(index) if endpoints.is_empty() => drop(self.endpoint_slices.remove(index)),
            Ok(index) => self.endpoint_slices[index].1 = endpoints.into(),
            Err(_) if endpoints.is_empty() => {}
            Err(index) => {
                // Nearly all Services have a single slice.
                self.endpoint_slices.reserve_exact(1);
                self.endpoint_slices.insert(index, (slice.into(), endpoints.into()));
            }
        }
    }
}

/// A change of the data of one Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ZoneChange {
    pub(crate) namespace: String,
    pub(crate) service: String,
    pub(crate) part: ServicePart,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ServicePart {
    /// `None` if the Service has no DNS name or was deleted.
    Target(Option<ServiceTarget>),
    /// The ready endpoints in an EndpointSlice. There are none if it was deleted.
    Endpoints { slice: String, endpoints: Vec<ServiceEndpoint> },
}

/// The data of the cluster domain, and of reverse lookups for pods and Services.
#[derive(Clone, Debug)]
pub(crate) struct ClusterZone {
    pub(crate) domain: Name,
    pub(crate) reverse_networks: Vec<IpNet>,
    /// The addresses of this server.
    pub(crate) server_addresses: Vec<IpAddr>,
    /// The Services by namespace and name.
    services: BTreeMap<String, BTreeMap<String, ServiceEntry>>,
    /// The serial number in the SOA record, which increases with every change.
    pub(crate) serial: u32,
}

/// Parses a domain into a fully qualified name in lower case.
pub(crate) fn parse_domain(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok().filter(|name| !name.is_root())?.to_lowercase();
    name.set_fqdn(true);
    Some(name)
}

impl ClusterZone {
    pub(crate) fn new(domain: Name, reverse_networks: Vec<IpNet>, server_addresses: Vec<IpAddr>) -> Self {
        Self { domain, reverse_networks, server_addresses, services: BTreeMap::new(), serial: 1 }
    }

    pub(crate) fn apply(&mut self, change: ZoneChange) {
        self.serial = self.serial.wrapping_add(1);
        let services = self.services.entry(change.namespace.clone()).or_default();
        let entry = services.entry(change.service.clone()).or_default();
        match change.part {
            ServicePart::Target(target) => entry.target = target,
            ServicePart::Endpoints { slice, endpoints } => entry.set_endpoints(slice, endpoints),
        }
        if *entry == ServiceEntry::default() {
            services.remove(&change.service);
        }
        if services.is_empty() {
            self.services.remove(&change.namespace);
        }
    }

    pub(crate) fn has_namespace(&self, namespace: &str) -> bool {
        self.services.contains_key(namespace)
    }

    pub(crate) fn find_service(
        &self,
        namespace: &str,
        name: &str,
    ) -> Option<(&ServiceTarget, &ServiceEntry)> {
        let entry = self.services.get(namespace)?.get(name)?;
        Some((entry.target.as_ref()?, entry))
    }

    /// Returns the names of a cluster IP or an endpoint. This reads all Services, because reverse lookups are rare.
    pub(crate) fn names_of_address(&self, address: IpAddr) -> Vec<Name> {
        let services = || {
            let entries = self.services.iter().flat_map(|(namespace, services)| {
                services.iter().map(move |(name, entry)| (namespace, name, entry))
            });
            entries.filter(|(_, _, entry)| entry.target.is_some())
        };
        let has_cluster_ip = |entry: &ServiceEntry| matches!(&entry.target, Some(ServiceTarget::ClusterIps { ips, .. }) if ips.contains(&address));
        let owner = services().find(|(_, _, entry)| has_cluster_ip(entry));
        if let Some((namespace, name, _)) = owner {
            return self.service_name(namespace, name).into_iter().collect();
        }
        let endpoint_names = |has_hostname: bool| {
            services().flat_map(move |(namespace, name, entry)| {
                let matching_endpoints = entry
                    .endpoints()
                    .filter(move |e| e.ip == address && e.hostname.is_some() == has_hostname);
                matching_endpoints.filter_map(move |e| self.endpoint_name(namespace, name, &e.label()))
            })
        };
        // A pod's own hostname is preferred to a name that contains its address.
        let names: Vec<Name> = endpoint_names(true).collect();
        if names.is_empty() { endpoint_names(false).take(1).collect() } else { names }
    }

    /// Returns a name such as `web.default.svc.cluster.local`.
    pub(crate) fn service_name(&self, namespace: &str, name: &str) -> Option<Name> {
        Name::from_labels([name.as_bytes(), namespace.as_bytes(), b"svc"])
            .ok()?
            .append_domain(&self.domain)
            .ok()
    }

    /// Returns a name such as `db-0.db.default.svc.cluster.local`.
    pub(crate) fn endpoint_name(&self, namespace: &str, name: &str, host: &str) -> Option<Name> {
        let labels = [host.as_bytes(), name.as_bytes(), namespace.as_bytes(), b"svc"];
        Name::from_labels(labels).ok()?.append_domain(&self.domain).ok()
    }
}

/// Returns what the name of a Service resolves to. `None` if it has no DNS name, for example because it has no cluster
/// IP yet.
pub(crate) fn parse_service(service: &Service) -> Option<ServiceTarget> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        let target = spec.external_name.as_deref()?.trim_end_matches('.');
        // An address is not a name to which a CNAME record can refer.
        if target.parse::<IpAddr>().is_ok() {
            return None;
        }
        let mut name = Name::from_ascii(target).ok()?;
        name.set_fqdn(true);
        return Some(ServiceTarget::ExternalName(Box::new(name)));
    }
    let cluster_ips = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    if cluster_ips.clone().any(|ip| ip == "None") {
        return Some(ServiceTarget::Headless);
    }
    let mut ips: Vec<IpAddr> = Vec::new();
    for ip in cluster_ips.filter_map(|ip| ip.parse().ok()) {
        if !ips.contains(&ip) {
            ips.push(ip);
        }
    }
    (!ips.is_empty()).then(|| ServiceTarget::ClusterIps { ips: ips.into(), ports: parse_service_ports(spec) })
}

fn parse_service_ports(spec: &ServiceSpec) -> Box<[NamedPort]> {
    let ports = spec.ports.as_deref().unwrap_or_default();
    ports.iter().filter_map(|p| parse_port(p.name.as_deref(), p.protocol.as_deref(), Some(p.port))).collect()
}

fn parse_port(name: Option<&str>, protocol: Option<&str>, number: Option<i32>) -> Option<NamedPort> {
    Some(NamedPort {
        name: name.unwrap_or_default().to_ascii_lowercase(),
        protocol: match protocol.unwrap_or("TCP") {
            "TCP" => "tcp",
            "UDP" => "udp",
            "SCTP" => "sctp",
            _ => return None,
        },
        number: u16::try_from(number?).ok()?,
    })
}

/// Returns the name of the Service and its ready endpoints in the slice. `None` if the slice belongs to no Service.
pub(crate) fn parse_endpoint_slice(slice: &EndpointSlice) -> Option<(String, Vec<ServiceEndpoint>)> {
    let service = service_name(slice)?.to_owned();
    let ports = slice.ports.as_deref().unwrap_or_default();
    let ports: Arc<[NamedPort]> =
        ports.iter().filter_map(|p| parse_port(p.name.as_deref(), p.protocol.as_deref(), p.port)).collect();
    let endpoints = slice.endpoints.iter().flatten().filter(|endpoint| is_ready(endpoint));
    let endpoints = endpoints.flat_map(|endpoint| {
        let hostname = endpoint.hostname.clone().filter(|hostname| !hostname.is_empty());
        let ips = endpoint.addresses.iter().filter_map(|address| address.parse().ok());
        let ports = &ports;
        ips.map(move |ip| ServiceEndpoint { hostname: hostname.clone(), ip, ports: ports.clone() })
    });
    Some((service, endpoints.collect()))
}

/// According to the API, an unknown state counts as ready.
fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
}

/// Formats an address as a DNS label, such as `10-1-0-2` or `fd00--2`.
fn format_dashed_ip(ip: IpAddr) -> String {
    ip.to_string().replace(['.', ':'], "-")
}

/// Parses an address in a DNS label.
pub(crate) fn parse_dashed_ip(label: &str) -> Option<IpAddr> {
    label.replace('-', ".").parse().or_else(|_| label.replace('-', ":").parse()).ok()
}
