//! Decides whether a visitor is at home. The ingress, the forwarder, the status pages and the registry share this rule.
//!
//! The crate does no I/O. The agent collects a [`HomeNetwork`] from the addresses of the nodes and the cluster's settings.

mod forwarding;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::HeaderMap;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

pub use crate::forwarding::{FORWARDED_FOR, client_address, is_forwarding_header};

/// The shared address space of RFC 6598, which Tailscale uses.
const SHARED_ADDRESSES: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);

/// The default contains only the addresses that the internet cannot have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HomeNetwork {
    /// The prefixes of the nodes, and the networks of the setting `homeNetworks`.
    pub networks: BTreeSet<IpNet>,
    /// The ranges of pods and services.
    pub cluster_ranges: Vec<IpNet>,
    pub node_addresses: BTreeSet<IpAddr>,
    /// The TCP ports at which nodes treat visitors from home differently: those of sites, status pages and the registry.
    pub checking_ports: BTreeSet<u16>,
}

impl HomeNetwork {
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        is_local_address(address)
            || self.is_in_cluster(address)
            || self.networks.iter().any(|network| network.contains(&address))
    }

    pub fn is_in_cluster(&self, address: IpAddr) -> bool {
        self.cluster_ranges.iter().any(|range| range.contains(&address.to_canonical()))
    }

    /// Whether a request comes from home. `peer` is the other end of its connection. A request that has passed a proxy
    /// counts only if trusted proxies name its visitor.
    pub fn is_home_request(
        &self,
        peer: IpAddr,
        headers: &HeaderMap,
        is_trusted_proxy: impl Fn(IpAddr) -> bool,
    ) -> bool {
        let (address, is_visitor) = forwarding::follow_proxies(peer, headers, is_trusted_proxy);
        is_visitor && self.contains(address)
    }

    /// Whether an endpoint is a part of Bramble that checks the addresses of its visitors.
    pub fn checks_visitors_at(&self, endpoint: SocketAddr) -> bool {
        self.checking_ports.contains(&endpoint.port()) && self.node_addresses.contains(&endpoint.ip())
    }

    /// Whether a node may connect to an endpoint from its own address on behalf of a client. The endpoint would otherwise
    /// take a visitor from the internet for that node.
    pub fn may_hide_client(&self, client: IpAddr, endpoint: SocketAddr) -> bool {
        !self.checks_visitors_at(endpoint) || self.contains(client)
    }
}

/// Whether no machine on the internet can have this address.
pub fn is_local_address(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            ip.is_private() || ip.is_link_local() || ip.is_loopback() || SHARED_ADDRESSES.contains(&ip)
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local() || ip.is_loopback(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visitors_whose_address_is_known_are_at_home() {
        let networks = ["2001:db8:1::/64".parse().unwrap()].into();
        let home = HomeNetwork { networks, ..HomeNetwork::default() };
        const PROXY: &str = "192.168.1.2";
        const POD: &str = "10.1.0.7";
        for (peer, header, is_home) in [
            ("192.168.1.9", "", true),
            ("::ffff:172.16.0.1", "", true),
            ("100.127.0.1", "", true),
            ("169.254.3.3", "", true),
            ("fe80::1", "", true),
            ("fd00::1", "", true),
            ("2001:db8:1::9", "", true),
            ("2001:db8:2::9", "", false),
            ("100.128.0.1", "", false),
            ("::ffff:203.0.113.9", "", false),
            ("203.0.113.9", "x-forwarded-for: 192.168.1.9", false),
            (POD, "x-forwarded-for: 192.168.1.9", false),
            (POD, "forwarded: for=192.168.1.9", false),
            (POD, "cf-connecting-ip: 203.0.113.9", false),
            (POD, "x-forwarded-proto: https", false),
            (PROXY, "", true),
            (PROXY, "x-forwarded-for: 192.168.1.9", true),
            ("::ffff:192.168.1.2", "x-forwarded-for: 192.168.1.9, 192.168.1.2", true),
            (PROXY, "x-forwarded-for: 203.0.113.9", false),
            (PROXY, "x-forwarded-for: 192.168.1.9, 203.0.113.9", false),
            (PROXY, "x-forwarded-for: 203.0.113.9, 10.1.0.7", false),
            (PROXY, "x-forwarded-for: unknown", false),
            (PROXY, "x-forwarded-for: 192.168.1.9\nx-forwarded-for: \u{e4}, 203.0.113.9", false),
            (PROXY, "x-real-ip: 203.0.113.9", false),
        ] {
            let lines = header.lines().filter_map(|line| line.split_once(": "));
            let headers = lines
                .map(|(name, value)| (name.parse().unwrap(), value.as_bytes().try_into().unwrap()))
                .collect();
            let is_trusted = |address: IpAddr| address.to_string() == PROXY;
            let result = home.is_home_request(peer.parse().unwrap(), &headers, is_trusted);
            assert_eq!(result, is_home, "{peer} with {header:?}");
        }
    }
}
