//! Chooses and checks other IPv4 ranges for the pods and services of an existing cluster.

use agent_socket::RangeChange;
use ipnet::Ipv4Net;

use crate::join::{ClusterNetworks, NetworkOverlap, POD_AND_SERVICE_RANGES};

/// Each node gets a network of this size for its pods.
pub const NODE_IPV4_PREFIX_LENGTH: u8 = 24;
/// The smallest range that has a tenth address, which belongs to cluster DNS.
const MAX_SERVICE_PREFIX_LENGTH: u8 = 28;
/// The addresses of the network, the API, DNS and broadcasts.
const RESERVED_SERVICE_ADDRESSES: usize = 4;
/// The alternatives to the default ranges are networks of this size.
const ALTERNATIVE_PREFIX_LENGTH: u8 = 16;
/// Larger networks are not completely private.
const MIN_PREFIX_LENGTH: u8 = 8;

/// What has to fit into the ranges.
#[derive(Clone, Copy, Debug)]
pub struct RangeUsage {
    pub nodes: usize,
    pub cluster_ips: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RangeChangeError {
    #[error("{} overlaps the network {} of a node: choose another range", .0.range, .0.network)]
    OverlapsNetwork(NetworkOverlap),
    #[error("{0} overlaps the cluster's range {1}: choose another range")]
    OverlapsRange(Ipv4Net, Ipv4Net),
    #[error("{0} is not a private network: choose a part of 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16")]
    NotPrivate(Ipv4Net),
    #[error("{0} is too small for the pods of {1} nodes, each of which needs a /{NODE_IPV4_PREFIX_LENGTH}")]
    TooFewPodAddresses(Ipv4Net, usize),
    #[error("{0} is too small for the API, DNS and {1} cluster IPs")]
    TooFewServiceAddresses(Ipv4Net, usize),
    #[error(
        "the usual ranges overlap the networks of the nodes: name ranges with --cluster-cidr and --service-cidr"
    )]
    NoAlternative,
}

fn is_overlapping(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// Returns the settings after the change. IPv6 ranges stay.
pub fn apply_range_change(
    change: &RangeChange,
    current: &ClusterNetworks,
    usage: RangeUsage,
) -> Result<ClusterNetworks, RangeChangeError> {
    // A new range must not overlap a current range, so that an address shows whether it was already replaced.
    let mut taken = vec![current.cluster_cidr, current.service_cidr];
    let alternatives = POD_AND_SERVICE_RANGES.map(|(pods, _)| pods);
    let cluster_cidr =
        choose_range(change, change.cluster_cidr, current.cluster_cidr, &alternatives, &taken)?;
    taken.push(cluster_cidr);
    let alternatives = POD_AND_SERVICE_RANGES.map(|(_, services)| services);
    let service_cidr =
        choose_range(change, change.service_cidr, current.service_cidr, &alternatives, &taken)?;
    let node_capacity = cluster_cidr.subnets(NODE_IPV4_PREFIX_LENGTH).map_or(0, Iterator::count);
    if cluster_cidr != current.cluster_cidr && node_capacity < usage.nodes.max(1) {
        return Err(RangeChangeError::TooFewPodAddresses(cluster_cidr, usage.nodes));
    }
    let is_too_small = service_cidr.prefix_len() > MAX_SERVICE_PREFIX_LENGTH
        || (service_cidr.hostmask().to_bits() as usize) < usage.cluster_ips + RESERVED_SERVICE_ADDRESSES;
    if service_cidr.prefix_len() > current.service_cidr.prefix_len() && is_too_small {
        return Err(RangeChangeError::TooFewServiceAddresses(service_cidr, usage.cluster_ips));
    }
    Ok(ClusterNetworks { cluster_cidr, service_cidr, ..current.clone() })
}

fn choose_range(
    change: &RangeChange,
    requested: Option<Ipv4Net>,
    current: Ipv4Net,
    alternatives: &[[u8; 2]],
    taken: &[Ipv4Net],
) -> Result<Ipv4Net, RangeChangeError> {
    let check = |range: Ipv4Net| {
        let find_overlap = |others: &[Ipv4Net]| {
            others.iter().map(Ipv4Net::trunc).find(|other| is_overlapping(*other, range))
        };
        if let Some(network) = find_overlap(&change.networks) {
            return Err(RangeChangeError::OverlapsNetwork(NetworkOverlap { network, range }));
        }
        if range.trunc() == current.trunc() {
            return Ok(current);
        }
        if range.prefix_len() < MIN_PREFIX_LENGTH
            || !range.network().is_private()
            || !range.broadcast().is_private()
        {
            return Err(RangeChangeError::NotPrivate(range));
        }
        find_overlap(taken)
            .map_or(Ok(range.trunc()), |other| Err(RangeChangeError::OverlapsRange(range, other)))
    };
    if let Some(range) = requested {
        return check(range);
    }
    let prefix_length = current.prefix_len().max(ALTERNATIVE_PREFIX_LENGTH);
    // The defaults are left out, because routers use them.
    let alternatives =
        alternatives.iter().skip(1).map(|[a, b]| Ipv4Net::new_assert([*a, *b, 0, 0].into(), prefix_length));
    [current]
        .into_iter()
        .chain(alternatives)
        .find_map(|range| check(range).ok())
        .ok_or(RangeChangeError::NoAlternative)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(pods: &str, services: &str, network: &str) -> Result<String, RangeChangeError> {
        let change = RangeChange {
            cluster_cidr: pods.parse().ok(),
            service_cidr: services.parse().ok(),
            networks: vec![network.parse().unwrap()],
        };
        let settings = apply_range_change(
            &change,
            &ClusterNetworks::default(),
            RangeUsage { nodes: 3, cluster_ips: 20 },
        )?;
        Ok(format!("{} {}", settings.cluster_cidr, settings.service_cidr))
    }

    #[test]
    fn only_named_and_overlapping_ranges_change() {
        assert_eq!(change("", "", "192.168.1.7/24").unwrap(), "10.1.0.0/16 10.0.0.0/24");
        assert_eq!(change("", "", "10.0.0.7/24").unwrap(), "10.1.0.0/16 10.96.0.0/24");
        assert_eq!(change("", "", "10.1.10.7/24").unwrap(), "10.97.0.0/16 10.0.0.0/24");
        assert_eq!(change("", "", "10.0.0.7/8").unwrap(), "172.31.0.0/16 172.30.0.0/24");
        assert_eq!(change("10.96.3.0/16", "", "10.0.0.7/24").unwrap(), "10.96.0.0/16 172.30.0.0/24");
        assert_eq!(change("", "", "10.0.0.7/0"), Err(RangeChangeError::NoAlternative));
    }

    #[test]
    fn unsuitable_ranges_are_refused() {
        for (pods, services, expected) in [
            ("192.168.0.0/16", "", "overlaps the network 192.168.1.0/24"),
            ("", "10.0.0.0/20", "overlaps the cluster's range 10.0.0.0/24"),
            ("10.42.0.0/16", "10.42.9.0/24", "overlaps the cluster's range 10.42.0.0/16"),
            ("127.0.0.0/16", "", "not a private network"),
            ("10.42.0.0/23", "", "too small for the pods of 3 nodes"),
            ("10.42.0.0/25", "", "too small for the pods"),
            ("", "10.43.0.0/28", "too small for the API"),
        ] {
            let error = change(pods, services, "192.168.1.7/24").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
