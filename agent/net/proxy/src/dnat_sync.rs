//! Selects the ports whose TCP connections from outside the cluster the kernel passes on with DNAT. These are the ports with
//! a single endpoint, which is a pod of this node: there is no endpoint to select, and no other to try after a failure.
//!
//! The forwarder also listens on them. It serves this node and its pods, and all clients while the kernel has no rule.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use forwarder::{BindFailure, ForwarderStatistics};
use ipnet::Ipv4Net;

use crate::ProxyConfig;
use crate::frontends::forwarding_table::{Backends, ForwardingTable, Frontend, Protocol};

/// An error of [`DnatRules`].
pub type DnatError = Box<dyn std::error::Error + Send + Sync>;

/// The number of connections that each rule has translated, by the address to which the clients connected.
pub type DnatRuleCounters = Vec<(SocketAddrV4, u64)>;

/// What the kernel knows about translated connections.
#[derive(Clone, Debug, Default)]
pub struct DnatStatistics {
    pub counters: DnatRuleCounters,
    /// The address to which the client has connected, and the endpoint.
    pub open_connections: Vec<(SocketAddrV4, SocketAddrV4)>,
}

/// The packet-filter rules that replace the destination of connections from outside. They stay while no agent runs.
#[async_trait::async_trait]
pub trait DnatRules: std::fmt::Debug + Send + Sync {
    /// The network of the pods to which connections may be passed. `None` if all have to be forwarded.
    fn local_pod_network(&self) -> Option<Ipv4Net>;

    /// Sets the endpoint for each address, and returns the counters of the rules that this replaces. Is fast if nothing
    /// changes.
    async fn set_ports(
        &self,
        ports: BTreeMap<SocketAddrV4, SocketAddrV4>,
    ) -> Result<DnatRuleCounters, DnatError>;

    async fn read_statistics(&self) -> Result<DnatStatistics, DnatError>;
}

/// Keeps the [`DnatRules`] of the configuration up to date, and counts their connections.
#[derive(Debug)]
pub(crate) struct DnatSync {
    rules: Option<Arc<dyn DnatRules>>,
    /// The frontend of each address that has a rule.
    frontends: BTreeMap<SocketAddrV4, Frontend>,
    /// The connections of rules that were replaced, as long as the forwarder has statistics of their frontend.
    earlier_connections: BTreeMap<Frontend, u64>,
    /// The same for all frontends that ever existed.
    all_earlier_connections: u64,
}

impl DnatSync {
    pub(crate) fn new(config: &ProxyConfig) -> Self {
        let rules = config.dnat_rules.clone();
        Self {
            rules,
            frontends: BTreeMap::new(),
            earlier_connections: BTreeMap::new(),
            all_earlier_connections: 0,
        }
    }

    /// `failures` is `None` if it is unknown which ports the forwarder has. Then none is translated, because it may belong to
    /// another program.
    pub(crate) async fn update(
        &mut self,
        table: &ForwardingTable,
        failures: Option<&[BindFailure]>,
        node_addresses: &BTreeSet<IpAddr>,
    ) {
        let Some(rules) = &self.rules else { return };
        let ports = match (failures, rules.local_pod_network()) {
            (Some(failures), Some(pods)) => select_ports(table, failures, node_addresses, pods),
            _ => BTreeMap::new(),
        };
        let frontends = ports.keys().map(|address| (*address, find_frontend(table, *address))).collect();
        let previous_frontends = std::mem::replace(&mut self.frontends, frontends);
        let counters = rules.set_ports(ports).await.unwrap_or_else(|error| {
            let error = &*error as &dyn std::error::Error;
            tracing::warn!(error, "forwarding all connections from outside in userspace");
            DnatRuleCounters::new()
        });
        for (address, count) in counters {
            if let Some(frontend) = previous_frontends.get(&address) {
                *self.earlier_connections.entry(*frontend).or_default() += count;
            }
            self.all_earlier_connections += count;
        }
        let is_served = |backends: &Arc<Backends>| backends.to_rule(Protocol::Tcp).is_some();
        self.earlier_connections.retain(|frontend, _| table.get(frontend).is_some_and(is_served));
    }

    /// Adds the connections that the kernel has passed on to those of the forwarder.
    pub(crate) async fn add_statistics(&self, table: &ForwardingTable, statistics: &mut ForwarderStatistics) {
        let Some(rules) = self.rules.as_ref().filter(|rules| rules.local_pod_network().is_some()) else {
            return;
        };
        let current = rules.read_statistics().await.unwrap_or_else(|error| {
            tracing::debug!(error = &*error as &dyn std::error::Error, "cannot read statistics of DNAT");
            DnatStatistics::default()
        });
        let mut connections = self.earlier_connections.clone();
        statistics.tcp.connections += self.all_earlier_connections;
        for (address, count) in current.counters {
            *connections.entry(find_frontend(table, address)).or_default() += count;
            statistics.tcp.connections += count;
        }
        let mut open_connections: BTreeMap<Frontend, Vec<SocketAddr>> = BTreeMap::new();
        statistics.tcp.open_connections += current.open_connections.len() as u64;
        for (address, endpoint) in current.open_connections {
            open_connections.entry(find_frontend(table, address)).or_default().push(endpoint.into());
        }
        for frontend in &mut statistics.frontends {
            frontend.traffic.connections += connections.get(&frontend.frontend).unwrap_or(&0);
            let Some(endpoints) = open_connections.get(&frontend.frontend) else { continue };
            frontend.traffic.open_connections += endpoints.len() as u64;
            for endpoint in &mut frontend.endpoints {
                endpoint.open_connections +=
                    endpoints.iter().filter(|e| **e == endpoint.address).count() as u64;
            }
        }
    }
}

/// The frontend with this address, or else the one for all addresses of the node.
fn find_frontend(table: &ForwardingTable, address: SocketAddrV4) -> Frontend {
    let frontend = Frontend { protocol: Protocol::Tcp, address: address.into() };
    let on_all_addresses = Frontend { address: (Ipv4Addr::UNSPECIFIED, address.port()).into(), ..frontend };
    if table.contains_key(&frontend) { frontend } else { on_all_addresses }
}

fn select_ports(
    table: &ForwardingTable,
    failures: &[BindFailure],
    node_addresses: &BTreeSet<IpAddr>,
    local_pods: Ipv4Net,
) -> BTreeMap<SocketAddrV4, SocketAddrV4> {
    let mut ports = BTreeMap::new();
    for (frontend, backends) in table.iter().filter(|(frontend, _)| frontend.protocol == Protocol::Tcp) {
        let SocketAddr::V4(address) = frontend.address else { continue };
        let Some(endpoint) = only_endpoint(backends).filter(|e| local_pods.contains(e.ip())) else {
            continue;
        };
        if failures.iter().any(|failure| failure.frontend == *frontend) {
            continue;
        }
        let is_served = |ip: &IpAddr| address.ip().is_unspecified() || *ip == frontend.address.ip();
        let external_ip = backends.is_external.then_some(frontend.address.ip());
        for ip in node_addresses.iter().copied().filter(is_served).chain(external_ip) {
            let IpAddr::V4(ip) = ip else { continue };
            let destination = SocketAddrV4::new(ip, address.port());
            if !ip.is_loopback() && !ip.is_unspecified() && find_frontend(table, destination) == *frontend {
                ports.insert(destination, endpoint);
            }
        }
    }
    ports
}

/// The endpoint that gets all connections from outside, as they are.
fn only_endpoint(backends: &Backends) -> Option<SocketAddrV4> {
    // This names all fields, so that a new rule for connections cannot be forgotten here.
    let Backends {
        endpoints,
        session_affinity_timeout,
        sends_proxy_protocol,
        source_ranges,
        health_check_endpoints,
        owner: _,
        cluster_endpoints: _,
        has_unready_endpoints: _,
        uses_least_connections: _,
        is_external: _,
    } = backends;
    // With session affinity, the forwarder has to know the clients when a second endpoint appears.
    let is_plain = session_affinity_timeout.is_none()
        && !sends_proxy_protocol
        && source_ranges.is_empty()
        && health_check_endpoints.is_none();
    match endpoints[..] {
        [SocketAddr::V4(endpoint)] if is_plain => Some(endpoint),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn tcp(address: &str) -> Frontend {
        Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() }
    }

    fn to(endpoints: &[&str]) -> Backends {
        Backends { endpoints: endpoints.iter().map(|e| e.parse().unwrap()).collect(), ..Backends::default() }
    }

    fn selected_ports(frontends: Vec<(Frontend, Backends)>, failures: &[BindFailure]) -> Vec<String> {
        let table =
            frontends.into_iter().map(|(frontend, backends)| (frontend, Arc::new(backends))).collect();
        let addresses = ["127.0.0.1", "192.168.1.7", "192.168.2.7", "fd00::7"].map(|ip| ip.parse().unwrap());
        let ports = select_ports(&table, failures, &addresses.into(), "10.1.0.0/24".parse().unwrap());
        ports.iter().map(|(address, endpoint)| format!("{address} {endpoint}")).collect()
    }

    #[test]
    fn addresses_that_clients_outside_can_reach_are_translated() {
        let pod = to(&["10.1.0.2:80"]);
        let frontends = vec![
            (tcp("0.0.0.0:30080"), pod.clone()),
            (tcp("192.168.1.99:80"), Backends { is_external: true, ..pod.clone() }),
            (tcp("192.168.2.7:81"), pod.clone()),
            (tcp("127.0.0.1:82"), pod.clone()),
            (tcp("10.0.0.5:80"), pod.clone()),
            (tcp("[::]:30080"), pod),
        ];
        let expected = ["192.168.1.7:30080", "192.168.1.99:80", "192.168.2.7:81", "192.168.2.7:30080"];
        assert_eq!(selected_ports(frontends, &[]), expected.map(|address| format!("{address} 10.1.0.2:80")));
    }

    #[test]
    fn address_with_its_own_frontend_is_left_to_that() {
        let frontends =
            vec![(tcp("0.0.0.0:80"), to(&["10.1.0.2:80"])), (tcp("192.168.1.7:80"), to(&["10.1.5.2:80"]))];
        assert_eq!(selected_ports(frontends, &[]), ["192.168.2.7:80 10.1.0.2:80"]);
    }

    #[test]
    fn ports_that_need_the_forwarder_are_not_translated() {
        let (node_port, pod) = (tcp("0.0.0.0:30080"), to(&["10.1.0.2:80"]));
        for backends in [
            to(&[]),
            to(&["10.1.0.2:80", "10.1.0.3:80"]),
            to(&["10.1.1.2:80"]),
            Backends { sends_proxy_protocol: true, ..pod.clone() },
            Backends { session_affinity_timeout: Some(Duration::from_secs(60)), ..pod.clone() },
            Backends { source_ranges: vec!["192.168.1.0/24".parse().unwrap()], ..pod.clone() },
        ] {
            assert!(selected_ports(vec![(node_port, backends.clone())], &[]).is_empty(), "{backends:?}");
        }
        let udp_port = Frontend { protocol: Protocol::Udp, ..node_port };
        assert!(selected_ports(vec![(udp_port, pod.clone())], &[]).is_empty());
        let failure = BindFailure {
            frontend: node_port,
            address: node_port.address,
            error: String::new(),
            is_in_use: true,
        };
        assert!(
            selected_ports(vec![(node_port, pod)], &[failure]).is_empty(),
            "another program has the port"
        );
    }
}
