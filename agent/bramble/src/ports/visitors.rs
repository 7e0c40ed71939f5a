//! Tells the status pages and the registry whether a request comes from home.

use std::net::IpAddr;
use std::sync::Arc;

use home_network::HomeNetwork;
use http::HeaderMap;
use ipnet::IpNet;
use tokio::sync::watch;

#[derive(Clone)]
pub struct VisitorCheck {
    pub home_network: watch::Receiver<HomeNetwork>,
    pub trusted_proxies: Arc<[IpNet]>,
}

impl VisitorCheck {
    pub fn is_from_home(&self, peer: IpAddr, headers: &HeaderMap) -> bool {
        let is_trusted_proxy =
            |address| self.trusted_proxies.iter().any(|network| network.contains(&address));
        self.home_network.borrow().is_home_request(peer, headers, is_trusted_proxy)
    }
}
