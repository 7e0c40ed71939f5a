//! The addresses that move between the nodes: the cluster address, and the pool for load balancers. The leader publishes
//! them as annotations of the Namespace `kube-system`, which each node may read.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Namespace;

/// The addresses in the status of load balancers. The value is false if a Service at this address has the traffic policy
/// `Local` and no ready endpoint on this node.
pub type LoadBalancerAddresses = std::collections::BTreeMap<IpAddr, bool>;

/// The Namespace that has the annotations.
pub const SETTINGS_NAMESPACE: &str = "kube-system";
pub const CLUSTER_ADDRESS_ANNOTATION: &str = "bramble.io/cluster-address";
/// An [`AddressPool`] as text.
pub const ADDRESS_POOL_ANNOTATION: &str = "bramble.io/address-pool";

const MAX_POOL_ADDRESSES: u64 = 1024;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FloatingAddressError {
    #[error("{0:?} is not an IP address")]
    InvalidAddress(String),
    #[error("{0} cannot be the address of a machine in a network")]
    NotUnicast(IpAddr),
    #[error("{0:?} is not an IPv4 address, a range such as 192.168.1.240-192.168.1.250, or a network")]
    InvalidRange(String),
    #[error("a pool has 1 to {MAX_POOL_ADDRESSES} addresses, not {0}")]
    InvalidPoolSize(u64),
    #[error("the cluster address {0} must not be in the address pool")]
    ClusterAddressInPool(IpAddr),
}

/// The IPv4 addresses from which each load balancer gets its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressPool(Vec<RangeInclusive<Ipv4Addr>>);

impl AddressPool {
    pub fn contains(&self, address: IpAddr) -> bool {
        matches!(address, IpAddr::V4(address) if self.0.iter().any(|range| range.contains(&address)))
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.0.iter().flat_map(|range| range.clone().map(IpAddr::V4))
    }
}

impl FromStr for AddressPool {
    type Err = FloatingAddressError;

    /// Parses addresses, ranges and networks that are separated by commas.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let ranges = parts
            .map(|part| parse_range(part).ok_or_else(|| FloatingAddressError::InvalidRange(part.to_owned())));
        let pool = Self(ranges.collect::<Result<_, _>>()?);
        let sizes = pool.0.iter().map(|range| u64::from(range.end().to_bits() - range.start().to_bits()) + 1);
        let size = sizes.sum();
        if !(1..=MAX_POOL_ADDRESSES).contains(&size) {
            return Err(FloatingAddressError::InvalidPoolSize(size));
        }
        pool.addresses().try_for_each(ensure_unicast)?;
        Ok(pool)
    }
}

impl fmt::Display for AddressPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |range: &RangeInclusive<Ipv4Addr>| match (range.start(), range.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        f.write_str(&self.0.iter().map(describe).collect::<Vec<_>>().join(","))
    }
}

/// As in MetalLB, a network includes its first and last address.
fn parse_range(text: &str) -> Option<RangeInclusive<Ipv4Addr>> {
    if let Ok(network) = text.parse::<Ipv4Net>() {
        return Some(network.network()..=network.broadcast());
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.trim().parse().ok()?..=last.trim().parse().ok()?;
    (!range.is_empty()).then_some(range)
}

fn ensure_unicast(address: IpAddr) -> Result<(), FloatingAddressError> {
    let is_special = match address {
        IpAddr::V4(address) => address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address.to_ipv4_mapped().is_some(),
    };
    if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        return Err(FloatingAddressError::NotUnicast(address));
    }
    Ok(())
}

/// The floating addresses of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingAddressSettings {
    pub cluster_address: Option<IpAddr>,
    pub pool: Option<AddressPool>,
}

impl FloatingAddressSettings {
    /// Reads the annotations of [`SETTINGS_NAMESPACE`]. An invalid value counts as missing.
    pub fn from_namespace(namespace: &Namespace) -> Self {
        let annotation = |name| namespace.metadata.annotations.as_ref()?.get(name);
        Self {
            cluster_address: annotation(CLUSTER_ADDRESS_ANNOTATION)
                .and_then(|text| parse_cluster_address(text).ok()),
            pool: annotation(ADDRESS_POOL_ANNOTATION).and_then(|text| text.parse().ok()),
        }
    }

    pub fn validate(&self) -> Result<(), FloatingAddressError> {
        match (self.cluster_address, &self.pool) {
            (Some(address), Some(pool)) if pool.contains(address) => {
                Err(FloatingAddressError::ClusterAddressInPool(address))
            }
            (address, _) => address.map_or(Ok(()), ensure_unicast),
        }
    }
}

fn parse_cluster_address(text: &str) -> Result<IpAddr, FloatingAddressError> {
    let address = text.trim().parse().map_err(|_| FloatingAddressError::InvalidAddress(text.to_owned()))?;
    ensure_unicast(address).map(|()| address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_has_addresses_ranges_and_networks() {
        let pool: AddressPool =
            " 192.168.1.7, 192.168.1.10 - 192.168.1.11,192.168.1.240/31,".parse().unwrap();
        assert_eq!(pool.to_string(), "192.168.1.7,192.168.1.10-192.168.1.11,192.168.1.240-192.168.1.241");
        assert_eq!(pool.addresses().count(), 5);
        assert!(pool.contains([192, 168, 1, 241].into()) && !pool.contains([192, 168, 1, 8].into()));
    }

    #[test]
    fn invalid_addresses_are_refused() {
        let validate = |address: &str, pool: &str| {
            let cluster_address = Some(parse_cluster_address(address)?);
            FloatingAddressSettings { cluster_address, pool: Some(pool.parse()?) }.validate()
        };
        assert_eq!(validate("fd00::5", "10.9.0.0/24"), Ok(()));
        for (address, pool, expected) in [
            ("10.9.1.1/24", "10.9.0.1", "is not an IP address"),
            ("fe80::1", "10.9.0.1", "cannot be the address"),
            ("10.9.0.1", "10.9.0.0/24", "must not be in the address pool"),
            ("10.9.1.1", "10.9.0.9-10.9.0.1", "is not an IPv4 address"),
            ("10.9.1.1", "fd00::/120", "is not an IPv4 address"),
            ("10.9.1.1", "0.0.0.0/0", "not 4294967296"),
            ("10.9.1.1", "", "not 0"),
            ("10.9.1.1", "224.0.0.1", "cannot be the address"),
        ] {
            let messages = validate(address, pool).unwrap_err().to_string();
            assert!(messages.contains(expected), "{address} {pool}: {messages}");
        }
    }
}
