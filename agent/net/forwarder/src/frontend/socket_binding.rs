//! Decides in which network namespace and at which addresses a frontend is bound.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::protocol::rules::{Frontend, Protocol};
use crate::protocol::settings::ForwarderSettings;

/// The address of a socket and the network namespace in which it is bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SocketBinding {
    /// `true` for the namespace of the cluster IPs, `false` for the node's own.
    pub(crate) in_service_namespace: bool,
    pub(crate) address: SocketAddr,
}

/// Addresses of the node that have their own frontend, by protocol and port. A frontend for all addresses must not
/// bind them.
#[derive(Debug, Default)]
pub(crate) struct ReservedAddresses(BTreeMap<(Protocol, u16), BTreeSet<IpAddr>>);

impl ReservedAddresses {
    /// Records whether a frontend exists. Returns whether other frontends with the same port may need other sockets
    /// now.
    pub(crate) fn set(
        &mut self,
        frontend: &Frontend,
        is_external: bool,
        exists: bool,
        settings: &ForwarderSettings,
    ) -> bool {
        let (ip, port) = (frontend.address.ip(), (frontend.protocol, frontend.address.port()));
        let is_bound_on_node = !ip.is_unspecified()
            && !settings.is_cluster_ip(ip)
            && !settings.is_routed_to_service_namespace(ip, is_external);
        if exists && is_bound_on_node {
            return self.0.entry(port).or_default().insert(ip);
        }
        let Some(addresses) = self.0.get_mut(&port) else { return false };
        let is_removed = addresses.remove(&ip);
        if addresses.is_empty() {
            self.0.remove(&port);
        }
        is_removed
    }

    fn get(&self, frontend: &Frontend) -> Option<&BTreeSet<IpAddr>> {
        self.0.get(&(frontend.protocol, frontend.address.port()))
    }
}

/// Returns the sockets that a frontend needs. With `needs_socket_per_address`, it returns one for each address of the
/// node, because a single socket for all of them cannot be bound.
pub(crate) fn socket_bindings(
    frontend: &Frontend,
    is_external: bool,
    needs_socket_per_address: bool,
    settings: &ForwarderSettings,
    reserved_addresses: &ReservedAddresses,
) -> BTreeSet<SocketBinding> {
    let (ip, port) = (frontend.address.ip(), frontend.address.port());
    if !ip.is_unspecified() {
        let in_service_namespace =
            settings.is_cluster_ip(ip) || settings.is_routed_to_service_namespace(ip, is_external);
        return BTreeSet::from([SocketBinding { in_service_namespace, address: frontend.address }]);
    }
    let reserved_ips = reserved_addresses.get(frontend);
    // A UDP reply must come from the address to which the client sent. Only a socket bound to that address ensures
    // this.
    if frontend.protocol == Protocol::Tcp && !needs_socket_per_address && reserved_ips.is_none() {
        return BTreeSet::from([SocketBinding { in_service_namespace: false, address: frontend.address }]);
    }
    let all_ips = settings.node_addresses.iter().copied().chain([Ipv4Addr::LOCALHOST.into()]);
    let free_ips = all_ips
        .filter(|address| address.is_ipv4() == ip.is_ipv4() && is_usable_for_node_port(*address))
        .filter(|address| reserved_ips.is_none_or(|ips| !ips.contains(address)));
    free_ips
        .map(|ip| SocketBinding { in_service_namespace: false, address: SocketAddr::new(ip, port) })
        .collect()
}

/// Clients that connect to a node port cannot use link-local IPv6 addresses or `::1`.
fn is_usable_for_node_port(ip: IpAddr) -> bool {
    !matches!(ip, IpAddr::V6(ip) if ip.is_loopback() || ip.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_address_is_left_out_of_node_ports() {
        let settings = ForwarderSettings {
            node_addresses: ["192.168.1.7", "fd00::7", "fe80::7"].map(|ip| ip.parse().unwrap()).into(),
            service_cidrs: vec!["10.0.0.0/24".parse().unwrap()],
            has_service_namespace: true,
            ..ForwarderSettings::default()
        };
        let frontend =
            |address: &str| Frontend { protocol: Protocol::Tcp, address: address.parse().unwrap() };
        let node_port = frontend("0.0.0.0:8080");
        let mut reserved_addresses = ReservedAddresses::default();
        let addresses = |reserved_addresses: &ReservedAddresses, needs_socket_per_address| {
            socket_bindings(&node_port, false, needs_socket_per_address, &settings, reserved_addresses)
                .iter()
                .map(|binding| binding.address.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(addresses(&reserved_addresses, false), ["0.0.0.0:8080"]);
        assert_eq!(addresses(&reserved_addresses, true), ["127.0.0.1:8080", "192.168.1.7:8080"]);
        let ipv6_bindings =
            socket_bindings(&frontend("[::]:8080"), false, true, &settings, &reserved_addresses);
        assert_eq!(
            ipv6_bindings.iter().map(|b| b.address.to_string()).collect::<Vec<_>>(),
            ["[fd00::7]:8080"]
        );
        assert!(reserved_addresses.set(&frontend("192.168.1.7:8080"), true, true, &settings));
        assert!(!reserved_addresses.set(&frontend("192.168.1.7:8080"), true, true, &settings));
        // These are bound in the namespace of the cluster IPs.
        assert!(!reserved_addresses.set(&frontend("10.0.0.5:8080"), false, true, &settings));
        assert!(!reserved_addresses.set(&frontend("192.168.1.99:8080"), true, true, &settings));
        assert_eq!(addresses(&reserved_addresses, false), ["127.0.0.1:8080"]);
        assert!(reserved_addresses.set(&frontend("192.168.1.7:8080"), true, false, &settings));
        assert_eq!(addresses(&reserved_addresses, false), ["0.0.0.0:8080"]);
    }
}
