//! The addresses of pods and services. Every cluster has an IPv4 network for each, and a dual-stack cluster also has
//! an IPv6 network for each.

use std::fmt;
use std::str::FromStr;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

/// The prefix length of the IPv6 network that each node gets for its pods. It is that of a normal IPv6 subnet.
pub const NODE_IPV6_PREFIX_LENGTH: u8 = 64;
/// The smallest IPv6 network for services: 256 addresses, as many as the default IPv4 network has.
const MAX_SERVICE_PREFIX_LENGTH: u8 = 120;

/// An IPv4 network and, in a dual-stack cluster, an IPv6 network. Written with a comma: `10.1.0.0/16,fd01::/48`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DualStackCidr {
    pub ipv4: Ipv4Net,
    pub ipv6: Option<Ipv6Net>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not an IPv4 network such as 10.1.0.0/16, with an optional IPv6 network after a comma, such as 10.1.0.0/16,fd01::/48"
)]
pub struct InvalidDualStackCidr(String);

impl FromStr for DualStackCidr {
    type Err = InvalidDualStackCidr;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || InvalidDualStackCidr(text.to_owned());
        let (ipv4, ipv6) = match text.split_once(',') {
            Some((ipv4, ipv6)) => (ipv4, Some(ipv6.trim().parse().map_err(|_| invalid())?)),
            None => (text, None),
        };
        Ok(Self { ipv4: ipv4.trim().parse().map_err(|_| invalid())?, ipv6 })
    }
}

impl TryFrom<String> for DualStackCidr {
    type Error = InvalidDualStackCidr;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<DualStackCidr> for String {
    fn from(cidr: DualStackCidr) -> Self {
        cidr.to_string()
    }
}

impl From<Ipv4Net> for DualStackCidr {
    fn from(ipv4: Ipv4Net) -> Self {
        Self { ipv4, ipv6: None }
    }
}

impl fmt::Display for DualStackCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ipv6 {
            Some(ipv6) => write!(f, "{},{ipv6}", self.ipv4),
            None => self.ipv4.fmt(f),
        }
    }
}

/// The IPv6 networks of a dual-stack cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ipv6Ranges {
    /// The range of pod addresses.
    pub cluster_cidr: Ipv6Net,
    /// The range of service addresses.
    pub service_cidr: Ipv6Net,
}

/// Why two ranges cannot be the IPv6 networks of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ipv6RangesError {
    #[error("only one of cluster_cidr and service_cidr has an IPv6 network: pods and services need one each")]
    OnlyOneRange,
    #[error(
        "the IPv6 network {0} in cluster_cidr is too small: each node needs a /{NODE_IPV6_PREFIX_LENGTH}, so use for example a /56"
    )]
    ClusterCidrTooSmall(Ipv6Net),
    #[error("the IPv6 network {0} in service_cidr is too small: use for example a /112")]
    ServiceCidrTooSmall(Ipv6Net),
    #[error("the IPv6 networks {0} in cluster_cidr and {1} in service_cidr overlap")]
    Overlap(Ipv6Net, Ipv6Net),
}

impl Ipv6Ranges {
    /// Returns the IPv6 networks of these settings, or `None` if neither has one.
    pub fn from_settings(
        cluster_cidr: &DualStackCidr,
        service_cidr: &DualStackCidr,
    ) -> Result<Option<Self>, Ipv6RangesError> {
        let (cluster_cidr, service_cidr) = match (cluster_cidr.ipv6, service_cidr.ipv6) {
            (Some(pods), Some(services)) => (pods.trunc(), services.trunc()),
            (None, None) => return Ok(None),
            _ => return Err(Ipv6RangesError::OnlyOneRange),
        };
        if cluster_cidr.prefix_len() > NODE_IPV6_PREFIX_LENGTH {
            return Err(Ipv6RangesError::ClusterCidrTooSmall(cluster_cidr));
        }
        if service_cidr.prefix_len() > MAX_SERVICE_PREFIX_LENGTH {
            return Err(Ipv6RangesError::ServiceCidrTooSmall(service_cidr));
        }
        if cluster_cidr.contains(&service_cidr) || service_cidr.contains(&cluster_cidr) {
            return Err(Ipv6RangesError::Overlap(cluster_cidr, service_cidr));
        }
        Ok(Some(Self { cluster_cidr, service_cidr }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_parsed_with_and_without_ipv6() {
        for text in ["10.1.0.0/16", "10.1.0.0/16,fd01::/48"] {
            assert_eq!(text.parse::<DualStackCidr>().unwrap().to_string(), text);
        }
        let with_space: DualStackCidr = "10.1.0.0/16, fd01::/48".parse().unwrap();
        assert_eq!(with_space.ipv6, Some("fd01::/48".parse().unwrap()));
        for invalid in
            ["", "fd01::/48", "fd01::/48,10.1.0.0/16", "10.1.0.0/16,", "10.1.0.0/16,10.2.0.0/16", "x"]
        {
            let error = invalid.parse::<DualStackCidr>().unwrap_err().to_string();
            assert!(error.contains("10.1.0.0/16,fd01::/48"), "{error}");
        }
    }

    #[test]
    fn unsuitable_ipv6_ranges_are_rejected() {
        let ranges = |pods: &str, services: &str| {
            Ipv6Ranges::from_settings(&pods.parse().unwrap(), &services.parse().unwrap())
        };
        assert_eq!(ranges("10.1.0.0/16", "10.0.0.0/24"), Ok(None));
        let valid = ranges("10.1.0.0/16,fd01:0:0:7::1/56", "10.0.0.0/24,fd02::/112").unwrap().unwrap();
        assert_eq!(valid.cluster_cidr.to_string(), "fd01::/56");
        assert_eq!(ranges("10.1.0.0/16,fd01::/56", "10.0.0.0/24"), Err(Ipv6RangesError::OnlyOneRange));
        for (pods, services, expected) in [
            ("fd01::/80", "fd02::/112", "fd01::/80 in cluster_cidr is too small"),
            ("fd01::/56", "fd02::/126", "fd02::/126 in service_cidr is too small"),
            ("fd01::/56", "fd01::7:0/112", "overlap"),
        ] {
            let result = ranges(&format!("10.1.0.0/16,{pods}"), &format!("10.0.0.0/24,{services}"));
            let error = result.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
