//! Answers questions about local names. It does no I/O.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use hickory_proto::{
    op::ResponseCode,
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT},
    },
};

use crate::{
    local_names::LocalNames,
    zone::{ClusterZone, NamedPort, ServiceEntry, ServiceTarget, parse_dashed_ip},
};

/// The TTL of all local records in seconds. It is short, because pods change often.
pub(crate) const LOCAL_RECORD_TTL: u32 = 5;
/// Maximum number of CNAME records that are followed locally.
const MAX_CNAME_CHAIN: usize = 8;
/// The version of the Kubernetes DNS specification, which the name `dns-version` returns.
const DNS_SPECIFICATION_VERSION: &str = "1.1.0";

/// The response to a question about a local name.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LocalAnswer {
    pub(crate) code: ResponseCode,
    pub(crate) records: Vec<Record>,
    pub(crate) authority: Vec<Record>,
    pub(crate) additional: Vec<Record>,
    /// An upstream server completes the response, because a CNAME record or a rewrite rule leads to a name that is not
    /// local.
    pub(crate) upstream_question: Option<Box<UpstreamQuestion>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct UpstreamQuestion {
    pub(crate) name: Name,
    /// The name that the records of `name` get in the response.
    pub(crate) owner: Name,
    /// `None` for the default servers.
    pub(crate) servers: Option<Arc<[SocketAddr]>>,
}

/// Who answers a question.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Resolution {
    Local(LocalAnswer),
    AskUpstream,
    /// The name may exist, but the Services are not known yet.
    Unavailable,
}

/// The data of a name.
enum NameLookup<'a> {
    /// Only an upstream server knows the name.
    NotLocal,
    Unavailable,
    NoSuchName,
    /// The name exists, but has no records of its own.
    NoRecords,
    Addresses(Vec<IpAddr>),
    Cname(&'a Name),
    ServicePorts(Vec<ServicePort>),
    /// The names of an address.
    Pointers(Vec<Name>),
    Txt(&'static str),
    ZoneApex,
}

struct ServicePort {
    number: u16,
    target: Name,
    ip: IpAddr,
}

/// Resolves a question of class IN.
pub(crate) fn resolve_question(names: &LocalNames, name: &Name, kind: RecordType) -> Resolution {
    let mut answer = LocalAnswer::default();
    let mut owner = name.clone();
    for _ in 0..MAX_CNAME_CHAIN {
        let outcome = names.apply_rules(&owner, kind);
        let source = outcome.rewritten_name.as_ref().unwrap_or(&owner);
        if let Some(mut response) = outcome.response {
            rename_records(&mut response.answer, source, &owner);
            let target = find_cname_target(&response.answer, kind);
            answer.code = response.code;
            answer.records.extend(response.answer);
            answer.authority.extend(response.authority);
            answer.additional.extend(response.additional);
            let Some(target) = target else { break };
            owner = target;
            continue;
        }
        match look_up_name(names, source, kind) {
            NameLookup::NotLocal if outcome.has_only_other_types => break,
            NameLookup::NotLocal if answer.records.is_empty() && source == name => {
                return Resolution::AskUpstream;
            }
            NameLookup::NotLocal => {
                let servers = names.find_stub_servers(if outcome.keeps_servers { &owner } else { source });
                answer.upstream_question =
                    Some(Box::new(UpstreamQuestion { name: source.clone(), owner, servers }));
                break;
            }
            NameLookup::Unavailable => return Resolution::Unavailable,
            NameLookup::Cname(target) => {
                answer.records.push(new_record(&owner, RData::CNAME(CNAME(target.clone()))));
                if kind == RecordType::CNAME {
                    return Resolution::Local(answer);
                }
                owner = target.clone();
            }
            lookup => {
                let record_count = answer.records.len();
                add_records(&mut answer, names, &owner, kind, lookup);
                if answer.records.len() == record_count {
                    answer.authority.extend(soa_record(&names.zone, &owner));
                }
                break;
            }
        }
    }
    Resolution::Local(answer)
}

/// Gives the records of a rewritten name the name that the client asked about.
pub(crate) fn rename_records(records: &mut [Record], source: &Name, owner: &Name) {
    for record in records.iter_mut().filter(|record| record.name == *source) {
        record.name = owner.clone();
    }
}

/// Returns the name whose addresses complete the records of a template. CoreDNS follows no CNAME for other types.
fn find_cname_target(records: &[Record], kind: RecordType) -> Option<Name> {
    let RData::CNAME(CNAME(target)) = &records.last()?.data else { return None };
    let mut target = target.clone();
    target.set_fqdn(true);
    kind.is_ip_addr().then_some(target)
}

pub(crate) fn new_record(owner: &Name, data: RData) -> Record {
    Record::from_rdata(owner.clone(), LOCAL_RECORD_TTL, data)
}

fn address_record(owner: &Name, ip: IpAddr) -> Record {
    let data = match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    };
    new_record(owner, data)
}

fn add_records(
    answer: &mut LocalAnswer,
    names: &LocalNames,
    owner: &Name,
    kind: RecordType,
    lookup: NameLookup<'_>,
) {
    let is_requested = |record_type: RecordType| kind == record_type || kind == RecordType::ANY;
    match lookup {
        NameLookup::NoSuchName => answer.code = ResponseCode::NXDomain,
        NameLookup::Addresses(ips) => {
            let record_type = |ip: &IpAddr| if ip.is_ipv4() { RecordType::A } else { RecordType::AAAA };
            let requested_ips = ips.into_iter().filter(|ip| is_requested(record_type(ip)));
            answer.records.extend(requested_ips.map(|ip| address_record(owner, ip)));
        }
        NameLookup::ServicePorts(ports) if is_requested(RecordType::SRV) => {
            let weight = u16::try_from(100 / ports.len().max(1)).unwrap_or(0).max(1);
            for ServicePort { number, target, ip } in ports {
                // A target with addresses of both families has one SRV record.
                let record = new_record(owner, RData::SRV(SRV::new(0, weight, number, target.clone())));
                if !answer.records.contains(&record) {
                    answer.records.push(record);
                }
                let address = address_record(&target, ip);
                if !answer.additional.contains(&address) {
                    answer.additional.push(address);
                }
            }
        }
        NameLookup::Pointers(targets) if is_requested(RecordType::PTR) => {
            answer
                .records
                .extend(targets.into_iter().map(|target| new_record(owner, RData::PTR(PTR(target)))));
        }
        NameLookup::Txt(text) if is_requested(RecordType::TXT) => {
            answer
                .records
                .extend(TXT::try_from(text.to_owned()).map(|text| new_record(owner, RData::TXT(text))));
        }
        NameLookup::ZoneApex => {
            if is_requested(RecordType::SOA) {
                answer.records.extend(soa_record(&names.zone, owner));
            }
            if is_requested(RecordType::NS) {
                let server = name_server_name(&names.zone);
                answer.records.push(new_record(owner, RData::NS(NS(server.clone()))));
                let addresses = names.zone.server_addresses.iter();
                answer.additional.extend(addresses.map(|ip| address_record(&server, *ip)));
            }
        }
        _ => {}
    }
}

fn look_up_name<'a>(names: &'a LocalNames, name: &Name, kind: RecordType) -> NameLookup<'a> {
    let zone = &names.zone;
    if let Some(ips) = names.find_custom_name(name) {
        return NameLookup::Addresses(ips.to_vec());
    }
    if zone.domain.zone_of(name) {
        return look_up_in_zone(names, name, name.iter().len() - zone.domain.iter().len(), kind);
    }
    let has_own_servers = || names.find_stub_domain(name).is_some_and(|(domain, _)| !domain.is_root());
    if is_short_service_name(name) && !has_own_servers() {
        return look_up_in_zone(names, name, name.iter().len(), kind);
    }
    if let Some(ips) = names.announced_names.find(name).filter(|_| !has_own_servers()) {
        return NameLookup::Addresses(ips.to_vec());
    }
    match parse_reverse_name(name) {
        Some(ip) => look_up_address(names, ip),
        None => NameLookup::NotLocal,
    }
}

/// Whether this is a name such as `web.default.svc`. Programs on nodes use it without the search domains that pods
/// have. The domain `svc` does not exist elsewhere.
fn is_short_service_name(name: &Name) -> bool {
    name.iter().len() >= 2 && name.iter().next_back().is_some_and(|label| label.eq_ignore_ascii_case(b"svc"))
}

/// Looks up the first labels of a name, which are relative to the cluster domain.
fn look_up_in_zone<'a>(
    names: &'a LocalNames,
    name: &Name,
    label_count: usize,
    kind: RecordType,
) -> NameLookup<'a> {
    if !names.is_zone_complete {
        return NameLookup::Unavailable;
    }
    let zone = &names.zone;
    let lowercase_name = name.to_lowercase();
    let labels: Option<Vec<&str>> =
        lowercase_name.iter().take(label_count).map(|label| std::str::from_utf8(label).ok()).collect();
    let Some(labels) = labels else { return NameLookup::NoSuchName };
    match labels.as_slice() {
        [] => NameLookup::ZoneApex,
        ["dns-version"] => NameLookup::Txt(DNS_SPECIFICATION_VERSION),
        ["dns" | "svc" | "pod"] | [_, "pod"] => NameLookup::NoRecords,
        ["ns", "dns"] => NameLookup::Addresses(zone.server_addresses.clone()),
        [namespace, "svc"] if zone.has_namespace(namespace) => NameLookup::NoRecords,
        [address, _, "pod"] => {
            parse_dashed_ip(address).map_or(NameLookup::NoSuchName, |ip| NameLookup::Addresses(vec![ip]))
        }
        [.., service, namespace, "svc"] => match zone.find_service(namespace, service) {
            Some((target, entry)) => {
                let service = ServiceLookup { zone, namespace, name: service, target, entry };
                service.look_up(&labels[..labels.len() - 3], kind)
            }
            None => NameLookup::NoSuchName,
        },
        _ => NameLookup::NoSuchName,
    }
}

/// A Service about which a question is.
struct ServiceLookup<'a, 'n> {
    zone: &'a ClusterZone,
    namespace: &'n str,
    name: &'n str,
    target: &'a ServiceTarget,
    entry: &'a ServiceEntry,
}

impl<'a> ServiceLookup<'a, '_> {
    /// Looks up the labels before the name of the Service.
    fn look_up(&self, labels: &[&str], kind: RecordType) -> NameLookup<'a> {
        match labels {
            [] => self.replace_addresses_for_srv(None, kind, self.look_up_own_name()),
            ["_tcp" | "_udp" | "_sctp"] => match self.target {
                ServiceTarget::ExternalName(_) => NameLookup::NoSuchName,
                _ => NameLookup::NoRecords,
            },
            [host] => {
                let endpoints = self.entry.endpoints().filter(|endpoint| endpoint.has_label(host));
                let addresses = collect_addresses(endpoints.map(|endpoint| endpoint.ip));
                self.replace_addresses_for_srv(Some(host), kind, addresses)
            }
            [port, protocol] => match (port.strip_prefix('_'), protocol.strip_prefix('_')) {
                (Some(port), Some(protocol)) if !port.is_empty() => {
                    self.collect_ports(None, |p| p.name == port && p.protocol == protocol)
                }
                _ => NameLookup::NoSuchName,
            },
            _ => NameLookup::NoSuchName,
        }
    }

    fn look_up_own_name(&self) -> NameLookup<'a> {
        match self.target {
            ServiceTarget::ClusterIps { ips, .. } => NameLookup::Addresses(ips.to_vec()),
            ServiceTarget::ExternalName(name) => NameLookup::Cname(name),
            // According to the DNS specification of Kubernetes, the name does not exist without ready endpoints.
            ServiceTarget::Headless => collect_addresses(self.entry.endpoints().map(|endpoint| endpoint.ip)),
        }
    }

    /// For an SRV question about a name with addresses, returns the ports behind the name instead. Clustered
    /// programs find their peers with such questions.
    fn replace_addresses_for_srv(
        &self,
        host: Option<&str>,
        kind: RecordType,
        lookup: NameLookup<'a>,
    ) -> NameLookup<'a> {
        if kind != RecordType::SRV || !matches!(lookup, NameLookup::Addresses(_)) {
            return lookup;
        }
        match self.collect_ports(host, |_| true) {
            NameLookup::NoSuchName => lookup,
            ports => ports,
        }
    }

    /// Returns the ports that `port_filter` accepts, of one endpoint of the Service or of all.
    fn collect_ports(&self, host: Option<&str>, port_filter: impl Fn(&NamedPort) -> bool) -> NameLookup<'a> {
        let matches_filter = |port: &&NamedPort| port_filter(port);
        let ports: Vec<ServicePort> = match (self.target, host) {
            (ServiceTarget::ExternalName(_), _) => Vec::new(),
            (ServiceTarget::ClusterIps { ips, ports }, None) => {
                let Some(target) = self.zone.service_name(self.namespace, self.name) else {
                    return NameLookup::NoSuchName;
                };
                let ports = ports.iter().filter(matches_filter);
                let with_ips = ports.flat_map(|port| ips.iter().map(move |ip| (port.number, *ip)));
                with_ips.map(|(number, ip)| ServicePort { number, target: target.clone(), ip }).collect()
            }
            _ => {
                let endpoints = self.entry.endpoints().filter(|e| host.is_none_or(|host| e.has_label(host)));
                let endpoints = endpoints.filter_map(|endpoint| {
                    let target = self.zone.endpoint_name(self.namespace, self.name, &endpoint.label())?;
                    Some((endpoint, target))
                });
                let ports = endpoints.flat_map(|(endpoint, target)| {
                    let ports = endpoint.ports.iter().filter(matches_filter);
                    ports
                        .map(|port| ServicePort {
                            number: port.number,
                            target: target.clone(),
                            ip: endpoint.ip,
                        })
                        .collect::<Vec<_>>()
                });
                ports.collect()
            }
        };
        if ports.is_empty() { NameLookup::NoSuchName } else { NameLookup::ServicePorts(ports) }
    }
}

fn collect_addresses(addresses: impl Iterator<Item = IpAddr>) -> NameLookup<'static> {
    let mut ips: Vec<IpAddr> = addresses.collect();
    ips.sort();
    ips.dedup();
    if ips.is_empty() { NameLookup::NoSuchName } else { NameLookup::Addresses(ips) }
}

/// Looks up the names of an address.
fn look_up_address(names: &LocalNames, ip: IpAddr) -> NameLookup<'_> {
    let custom_names = names.custom_names_of_address(ip);
    if !custom_names.is_empty() {
        return NameLookup::Pointers(custom_names);
    }
    if !names.zone.reverse_networks.iter().any(|network| network.contains(&ip)) {
        return NameLookup::NotLocal;
    }
    if !names.is_zone_complete {
        return NameLookup::Unavailable;
    }
    let zone_names = names.zone.names_of_address(ip);
    if zone_names.is_empty() { NameLookup::NoSuchName } else { NameLookup::Pointers(zone_names) }
}

/// Parses the address in a name for reverse lookups, such as `2.0.1.10.in-addr.arpa`.
fn parse_reverse_name(name: &Name) -> Option<IpAddr> {
    let network = name.parse_arpa_name().ok()?;
    (network.prefix_len() == network.max_prefix_len()).then(|| network.addr())
}

fn name_server_name(zone: &ClusterZone) -> Name {
    Name::from_labels(["ns", "dns"])
        .and_then(|name| name.append_domain(&zone.domain))
        .unwrap_or_else(|_| zone.domain.clone())
}

/// Returns the SOA record for a response about `name`. Its TTL limits how long clients cache negative responses. `None`
/// if the name is a custom one, whose zone is not known.
fn soa_record(zone: &ClusterZone, name: &Name) -> Option<Record> {
    let apex = if zone.domain.zone_of(name) {
        zone.domain.clone()
    } else if is_short_service_name(name) {
        name.trim_to(1)
    } else if parse_reverse_name(name).is_some() {
        name.base_name()
    } else {
        return None;
    };
    let contact = zone.domain.prepend_label("hostmaster").unwrap_or_else(|_| zone.domain.clone());
    let data = SOA::new(name_server_name(zone), contact, zone.serial, 7200, 1800, 86400, LOCAL_RECORD_TTL);
    Some(new_record(&apex, RData::SOA(data)))
}

#[cfg(test)]
pub(crate) mod tests;
