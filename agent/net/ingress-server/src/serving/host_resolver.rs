//! Finds the addresses of backends outside of the cluster, with the DNS settings of the node.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::time::{Instant, timeout};

use crate::routing::backend::is_allowed_backend_address;

/// The C library does not report the lifetime of a record. ingress-nginx also uses this time for `auth-url`.
const CACHE_TIME: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// Names come from objects and never from clients, so only many changes of the objects fill the cache.
const MAX_CACHED_NAMES: usize = 1024;

#[derive(Default)]
pub struct HostResolver {
    /// The requests for a name wait for one lookup.
    names: Mutex<HashMap<String, Arc<tokio::sync::Mutex<CachedAddresses>>>>,
}

#[derive(Default)]
struct CachedAddresses {
    addresses: Vec<IpAddr>,
    expiry: Option<Instant>,
}

impl HostResolver {
    /// Returns the allowed addresses of a name. While DNS fails, these are the last known ones.
    pub async fn resolve(&self, name: &str, port: u16) -> Vec<SocketAddr> {
        let entry = self.cache_entry(name);
        let mut cached = entry.lock().await;
        if cached.expiry.is_none_or(|expiry| expiry <= Instant::now()) {
            let lifetime = match look_up_addresses(name).await {
                Ok(addresses) => {
                    cached.addresses = addresses;
                    CACHE_TIME
                }
                Err(error) => {
                    tracing::debug!(name, %error, "cannot resolve backend");
                    RETRY_DELAY
                }
            };
            cached.expiry = Some(Instant::now() + lifetime);
        }
        cached.addresses.iter().map(|address| SocketAddr::new(*address, port)).collect()
    }

    fn cache_entry(&self, name: &str) -> Arc<tokio::sync::Mutex<CachedAddresses>> {
        let mut names = self.names.lock();
        if names.len() >= MAX_CACHED_NAMES {
            names.clear();
        }
        names.entry(name.to_owned()).or_default().clone()
    }

    /// Lets a name lead to a server of the test, which has a loopback address.
    #[cfg(any(test, feature = "testing"))]
    pub async fn set_address(&self, name: &str, address: IpAddr) {
        let expiry = Some(Instant::now() + Duration::from_secs(3600));
        *self.cache_entry(name).lock().await = CachedAddresses { addresses: vec![address], expiry };
    }
}

async fn look_up_addresses(name: &str) -> std::io::Result<Vec<IpAddr>> {
    let found = timeout(LOOKUP_TIMEOUT, lookup_host((name, 0))).await??;
    let mut addresses: Vec<IpAddr> =
        found.map(|address| address.ip()).filter(|address| is_allowed_backend_address(*address)).collect();
    // Many home networks have no route for IPv6.
    if addresses.iter().any(IpAddr::is_ipv4) {
        addresses.retain(IpAddr::is_ipv4);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn loopback_addresses_are_dropped() {
        let resolver = HostResolver::default();
        assert_eq!(resolver.resolve("192.0.2.1", 81).await, ["192.0.2.1:81".parse().unwrap()]);
        assert_eq!(resolver.resolve("127.0.0.1", 81).await, []);
    }
}
