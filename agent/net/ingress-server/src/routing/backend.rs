//! Where a route sends its requests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::routing::backend_protocol::BackendProtocol;

#[derive(Clone, Debug, Default)]
pub struct WeightedBackend {
    pub weight: u32,
    pub protocol: BackendProtocol,
    /// See [`CookieAffinity`](crate::routing::route_policy::CookieAffinity).
    pub service_uid: String,
    pub endpoints: Vec<SocketAddr>,
    /// Set if a URL or an ExternalName names the backend.
    pub host: Option<Arc<BackendHost>>,
    /// The backend's reference is invalid. Requests that it would get fail.
    pub is_invalid: bool,
}

/// The name of a backend for DNS and TLS.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BackendHost {
    pub name: String,
    /// Set for a host outside of the cluster. Its endpoints are the addresses of the name, with this port.
    pub external_port: Option<u16>,
    /// Whether the certificate has to be valid for the name, and issued by a CA that the node trusts.
    pub verifies_certificate: bool,
}

impl WeightedBackend {
    /// Returns the name and the port if the backend is outside of the cluster.
    pub fn external_host(&self) -> Option<(&str, u16)> {
        let host = self.host.as_ref()?;
        Some((&host.name, host.external_port?))
    }
}

/// Whether a name may lead to an address. The proxy runs in the network of the node, so an Ingress could otherwise
/// publish what only the node itself can reach. The API has the same rule for EndpointSlices.
pub(crate) fn is_allowed_backend_address(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_only_the_node_reaches_are_not_allowed() {
        for address in ["127.0.0.2", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "169.254.1.1", "fe80::1"] {
            assert!(!is_allowed_backend_address(address.parse().unwrap()), "{address}");
        }
        for address in ["192.168.1.5", "192.0.2.1", "fd00::1"] {
            assert!(is_allowed_backend_address(address.parse().unwrap()), "{address}");
        }
    }
}
