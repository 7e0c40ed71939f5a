//! What the forwarder has to know about the node and the networks of the cluster.

use home_network::HomeNetwork;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwarderSettings {
    /// The current addresses of the node.
    pub node_addresses: BTreeSet<IpAddr>,
    /// The networks of the cluster IPs.
    pub service_cidrs: Vec<IpNet>,
    /// Whether cluster IPs are bound in a network namespace of their own, which comes with these settings.
    pub has_service_namespace: bool,
    /// The networks of the pods.
    pub cluster_cidrs: Vec<IpNet>,
    /// Networks whose pods can reply to a socket of this node that is bound to a client's address. Endpoints in
    /// these networks see the client's address.
    pub client_address_networks: BTreeSet<IpNet>,
    /// The firewall mark of sockets that are bound to a client's address. 0: none. Sockets for other connections of clients
    /// have a mark that is derived from it.
    pub client_address_mark: u32,
    /// Networks whose pods reply to each other directly, past this node. If client and endpoint are both in one of
    /// them, the endpoint sees the node's address.
    pub bridged_networks: Vec<IpNet>,
    /// Clients outside of it never reach the ports of Bramble with the address of a node.
    pub home_network: HomeNetwork,
    /// Limits the TCP connections and, separately, the UDP flows.
    pub max_connections: usize,
}

impl Default for ForwarderSettings {
    fn default() -> Self {
        Self {
            node_addresses: BTreeSet::new(),
            service_cidrs: Vec::new(),
            has_service_namespace: false,
            cluster_cidrs: Vec::new(),
            client_address_networks: BTreeSet::new(),
            client_address_mark: 0,
            bridged_networks: Vec::new(),
            home_network: HomeNetwork::default(),
            max_connections: 8192,
        }
    }
}

impl ForwarderSettings {
    /// Whether an address is bound in the namespace of the cluster IPs because it is one.
    pub(crate) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.has_service_namespace && contains(&self.service_cidrs, ip)
    }

    /// Whether an address outside the service CIDRs is bound in the namespace of the cluster IPs, because no
    /// interface of the node has it. Its packets must be routed there.
    pub fn is_routed_to_service_namespace(&self, ip: IpAddr, is_external: bool) -> bool {
        let is_missing_on_node = is_external && ip.is_ipv4() && !self.node_addresses.contains(&ip);
        is_missing_on_node && self.has_service_namespace && !self.is_cluster_ip(ip)
    }

    pub(crate) fn is_node_address(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.node_addresses.contains(&ip)
    }

    /// Whether a client is a pod or this node.
    pub(crate) fn is_in_cluster(&self, client: IpAddr) -> bool {
        contains(&self.cluster_cidrs, client) || self.is_node_address(client)
    }

    /// Whether one of the networks contains the client. The node itself matches with any of its addresses, because
    /// its source address depends on the route.
    pub(crate) fn matches_networks(&self, client: IpAddr, networks: &[IpNet]) -> bool {
        contains(networks, client)
            || (self.is_node_address(client) && self.node_addresses.iter().any(|ip| contains(networks, *ip)))
    }

    /// Returns the client's address if the connection to the endpoint can have it as its source. The endpoint's
    /// replies have to return to this node.
    pub(crate) fn preserved_client_address(&self, client: IpAddr, endpoint: IpAddr) -> Option<IpAddr> {
        // A link-local address is only valid on the link of the client.
        let is_link_local = matches!(client, IpAddr::V6(client) if client.is_unicast_link_local());
        let replies_return = !is_link_local
            && client.is_ipv4() == endpoint.is_ipv4()
            && self.client_address_networks.iter().any(|network| network.contains(&endpoint))
            && !self.is_bridged(client, endpoint);
        (replies_return && client != endpoint && !self.is_node_address(client)).then_some(client)
    }

    /// Returns the firewall mark for a connection that has the node's address as its source instead of the client's. Without
    /// a mark, network policies would take the client for the node. The mark of a pod identifies it for its egress rules.
    pub(crate) fn client_mark(&self, client: IpAddr, endpoint: IpAddr) -> Option<u32> {
        let is_exempt =
            self.is_node_address(client) || client == endpoint || self.is_bridged(client, endpoint);
        if self.client_address_mark == 0 || is_exempt {
            None
        } else if contains(&self.cluster_cidrs, client) {
            Some(mark_of_pod_address(client, self.client_address_mark))
        } else {
            contains(&self.cluster_cidrs, endpoint).then(|| mark_of_hidden_clients(self.client_address_mark))
        }
    }

    /// Whether a failed connection to the endpoint says nothing about other clients. A network policy may refuse only
    /// this one.
    pub(crate) fn may_refuse_only(&self, client: IpAddr, endpoint: IpAddr) -> bool {
        self.preserved_client_address(client, endpoint).is_some()
            || self.client_mark(client, endpoint).is_some()
    }

    fn is_bridged(&self, client: IpAddr, endpoint: IpAddr) -> bool {
        self.bridged_networks.iter().any(|bridge| bridge.contains(&client) && bridge.contains(&endpoint))
    }
}

/// Returns the firewall mark of the sockets that connect to a pod from the node's address, for a client outside the cluster.
pub fn mark_of_hidden_clients(client_address_mark: u32) -> u32 {
    client_address_mark.wrapping_add(1)
}

/// Returns the firewall mark of the sockets that connect for a pod from the node's address. No two addresses of the
/// cluster's pods have the same mark.
pub fn mark_of_pod_address(address: IpAddr, client_address_mark: u32) -> u32 {
    match address {
        // The address alone can be the mark of a node.
        IpAddr::V4(address) => u32::from_ne_bytes(address.octets()) ^ client_address_mark,
        // The end of the node's /64, and the host number. No IPv4 address of a pod or node begins or ends with 255.
        IpAddr::V6(address) => {
            let octets = address.octets();
            u32::from_be_bytes([u8::MAX, octets[6], octets[7], octets[15]])
        }
    }
}

fn contains(networks: &[IpNet], ip: IpAddr) -> bool {
    networks.iter().any(|network| network.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_settings() -> ForwarderSettings {
        ForwarderSettings {
            node_addresses: ["192.168.1.7", "169.254.98.1"].map(parse_ip).into(),
            cluster_cidrs: vec!["10.1.0.0/16".parse().unwrap(), "fd01::/48".parse().unwrap()],
            ..ForwarderSettings::default()
        }
    }

    fn parse_ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn endpoints_see_client_addresses_where_replies_return() {
        let settings = ForwarderSettings {
            client_address_networks: ["10.1.0.0/24", "10.1.1.0/24", "fd01::/64"]
                .map(|n| n.parse().unwrap())
                .into(),
            bridged_networks: vec!["10.1.0.0/24".parse().unwrap()],
            ..test_settings()
        };
        for (client, endpoint, is_preserved) in [
            ("192.168.1.50", "10.1.0.2", true),
            ("192.168.1.50", "10.1.1.2", true),
            ("10.1.1.9", "10.1.0.2", true),
            ("10.1.1.9", "10.1.1.2", true),
            ("fd00::50", "fd01::2", true),
            // The replies would not return.
            ("192.168.1.50", "10.1.2.2", false),
            ("192.168.1.50", "192.168.1.7", false),
            ("10.1.0.9", "10.1.0.2", false),
            // The node itself, the endpoint itself, and another address family.
            ("192.168.1.7", "10.1.0.2", false),
            ("127.0.0.1", "10.1.0.2", false),
            ("10.1.1.2", "10.1.1.2", false),
            ("fd00::50", "10.1.0.2", false),
            ("fe80::50", "fd01::2", false),
        ] {
            let address = settings.preserved_client_address(parse_ip(client), parse_ip(endpoint));
            assert_eq!(address, is_preserved.then(|| parse_ip(client)), "{client} {endpoint}");
        }
    }

    #[test]
    fn connections_from_the_node_have_the_mark_of_their_pod() {
        let settings = ForwarderSettings { client_address_mark: 0x6201, ..test_settings() };
        let address = |client: &str, endpoint: &str| {
            let mark = settings.client_mark(parse_ip(client), parse_ip(endpoint))? ^ 0x6201;
            Some(IpAddr::from(mark.to_ne_bytes()).to_string())
        };
        assert_eq!(address("10.1.1.9", "192.168.1.7").as_deref(), Some("10.1.1.9"));
        assert_eq!(address("10.1.1.9", "10.1.1.9"), None);
        assert_eq!(address("192.168.1.50", "192.168.1.7"), None);
        assert_eq!(settings.client_mark(parse_ip("fd01:0:0:103::9"), parse_ip("fd77::1")), Some(0xff01_0309));
        assert_eq!(settings.client_mark(parse_ip("fd77::2"), parse_ip("fd77::1")), None);
        assert_eq!(test_settings().client_mark(parse_ip("10.1.1.9"), parse_ip("192.168.1.7")), None);
    }

    #[test]
    fn only_the_node_itself_connects_to_pods_without_a_mark() {
        let mut settings = ForwarderSettings { client_address_mark: 0x6201, ..test_settings() };
        settings.node_addresses.insert(parse_ip("10.1.0.1"));
        for (client, endpoint, expected) in [
            ("fe80::50", "fd01::2", Some(0x6202)),
            ("fd00::50", "10.1.0.2", Some(0x6202)),
            ("192.168.1.7", "10.1.0.2", None),
            ("10.1.0.1", "10.1.0.2", None),
        ] {
            assert_eq!(settings.client_mark(parse_ip(client), parse_ip(endpoint)), expected, "{client}");
        }
    }

    #[test]
    fn node_matches_networks_with_any_of_its_addresses() {
        let matches = |network: &str, client: &str| {
            test_settings().matches_networks(parse_ip(client), &[network.parse().unwrap()])
        };
        assert!(matches("192.168.1.0/24", "192.168.1.50"));
        assert!(!matches("192.168.1.0/24", "192.168.2.50"));
        assert!(!matches("192.168.1.0/24", "10.1.0.2"));
        assert!(matches("192.168.1.0/24", "169.254.98.1"));
        assert!(!matches("192.168.2.0/24", "169.254.98.1"));
    }

    #[test]
    fn pods_and_node_are_in_cluster() {
        for (client, is_in_cluster) in [
            ("10.1.3.4", true),
            ("fd01::9", true),
            ("192.168.1.7", true),
            ("::1", true),
            ("192.168.1.8", false),
        ] {
            assert_eq!(test_settings().is_in_cluster(parse_ip(client)), is_in_cluster, "{client}");
        }
    }
}
