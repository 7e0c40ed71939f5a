//! The address or host name of another node on the command line.
//!
//! A name is resolved once and not stored. Members know each other by their addresses and keys, so a name that later
//! leads to another machine has no effect on the cluster.

use std::io;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::str::FromStr;

use resources::validation::names::validate_dns_subdomain;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeHost {
    Address(IpAddr),
    Name(String),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeHostError {
    #[error("this is neither an IP address nor a host name")]
    Invalid,
    #[error("this node cannot resolve {name} ({cause}): give the address that enable-master printed")]
    Unresolved { name: String, cause: io::Error },
}

impl FromStr for NodeHost {
    type Err = NodeHostError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }
        let name = text.trim_end_matches('.').to_lowercase();
        // The C library would read the incomplete address 192.168.1 as 192.168.0.1.
        let is_numeric = name.chars().all(|c| c.is_ascii_digit() || c == '.');
        if is_numeric || !validate_dns_subdomain(&name).is_empty() {
            return Err(NodeHostError::Invalid);
        }
        Ok(Self::Name(text.to_owned()))
    }
}

impl NodeHost {
    /// Asks this node's resolver, which may also know names in `.local`.
    pub(crate) fn resolve(&self) -> Result<IpAddr, NodeHostError> {
        let name = match self {
            Self::Address(address) => return Ok(*address),
            Self::Name(name) => name,
        };
        let unresolved = |cause| NodeHostError::Unresolved { name: name.clone(), cause };
        let addresses = (name.as_str(), 0).to_socket_addrs().map_err(unresolved)?.map(|address| address.ip());
        choose_address(addresses, |address| UdpSocket::bind((address, 0)).is_ok())
            .ok_or_else(|| unresolved(io::Error::other("it has only link-local addresses")))
    }
}

/// Prefers IPv4, because the node's own address gets the same version, and a home network's IPv6 prefix can change. An
/// address of this node is the last choice, and the agent then explains the mistake.
fn choose_address(
    addresses: impl Iterator<Item = IpAddr>,
    is_own: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    addresses
        .filter(|address| !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()))
        .min_by_key(|address| (is_own(*address), address.is_ipv6()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_addresses_are_not_names() {
        for text in ["node1", "Node1.local.", "3b.example"] {
            assert_eq!(text.parse::<NodeHost>().unwrap(), NodeHost::Name(text.to_owned()));
        }
        for text in ["192.168.1", "300.1.2.3", "node1:6443", "https://node1", ""] {
            assert!(text.parse::<NodeHost>().is_err(), "{text}");
        }
    }

    #[test]
    fn ipv4_address_of_another_machine_is_preferred() {
        for (addresses, expected) in [
            ("fd00::1 127.0.1.1 192.168.1.7 192.168.1.8", Some("192.168.1.7")),
            ("fe80::1 127.0.1.1 fd00::1", Some("fd00::1")),
            ("127.0.1.1", Some("127.0.1.1")),
            ("fe80::1", None),
        ] {
            let addresses = addresses.split(' ').map(|address| address.parse().unwrap());
            let address = choose_address(addresses, |address| address.is_loopback());
            assert_eq!(address.map(|address| address.to_string()).as_deref(), expected);
        }
    }
}
