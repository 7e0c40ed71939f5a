//! Selects the endpoints for a request, and avoids those that failed or whose nodes do not answer.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::RwLock;
use tokio::time::Instant;

/// The number of endpoints that a request tries.
const MAX_ATTEMPTS: usize = 3;
/// How long an unreachable endpoint gets no requests if there are others.
const FAILURE_PENALTY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct EndpointSelector {
    next_index: AtomicUsize,
    /// When endpoints were unreachable.
    failures: RwLock<HashMap<SocketAddr, Instant>>,
    /// The addresses and pod networks of nodes that do not answer the agent.
    unreachable_networks: RwLock<BTreeSet<IpNet>>,
}

impl EndpointSelector {
    /// Returns the endpoints that a request should try, in this order. Without a preferred one, requests take turns.
    pub fn select_candidates(
        &self,
        endpoints: &[SocketAddr],
        preferred: Option<SocketAddr>,
    ) -> Vec<SocketAddr> {
        let start = self.next_index.fetch_add(1, Ordering::Relaxed) % endpoints.len().max(1);
        let rotated = endpoints[start..].iter().chain(&endpoints[..start]).copied();
        let ordered = preferred.into_iter().chain(rotated.filter(|endpoint| Some(*endpoint) != preferred));
        let failures = self.failures.read();
        let has_failed = |endpoint: &SocketAddr| {
            failures.get(endpoint).is_some_and(|failed_at| failed_at.elapsed() < FAILURE_PENALTY)
        };
        let networks = self.unreachable_networks.read();
        let is_unreachable =
            |endpoint: &SocketAddr| networks.iter().any(|network| network.contains(&endpoint.ip()));
        let reachable = ordered.clone().filter(|endpoint| !is_unreachable(endpoint));
        let working = reachable.clone().filter(|endpoint| !has_failed(endpoint));
        let last_resorts = reachable.filter(has_failed).chain(ordered.filter(is_unreachable));
        working.chain(last_resorts).take(MAX_ATTEMPTS).collect()
    }

    pub fn set_unreachable_networks(&self, networks: BTreeSet<IpNet>) {
        *self.unreachable_networks.write() = networks;
    }

    pub fn record_failure(&self, endpoint: SocketAddr) {
        let mut failures = self.failures.write();
        failures.retain(|_, failed_at| failed_at.elapsed() < FAILURE_PENALTY);
        failures.insert(endpoint, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_take_turns_and_avoid_failed_endpoints() {
        let endpoints: Vec<SocketAddr> =
            (1..=3).map(|port| SocketAddr::from(([10, 0, 0, 1], port))).collect();
        let selector = EndpointSelector::default();
        let first = |preferred: Option<SocketAddr>| selector.select_candidates(&endpoints, preferred)[0];
        assert_eq!([first(None), first(None), first(None), first(None)].map(|a| a.port()), [1, 2, 3, 1]);
        assert_eq!(first(Some(endpoints[2])).port(), 3);
        selector.record_failure(endpoints[2]);
        for _ in 0..3 {
            let candidates = selector.select_candidates(&endpoints, Some(endpoints[2]));
            assert_eq!(
                (candidates.len(), candidates[2]),
                (3, endpoints[2]),
                "a failed endpoint is the last resort"
            );
        }
        tokio::time::advance(FAILURE_PENALTY).await;
        assert_eq!(first(Some(endpoints[2])).port(), 3);
        assert!(selector.select_candidates(&[], None).is_empty());
    }

    #[test]
    fn endpoints_of_unreachable_nodes_are_tried_last() {
        let endpoints = [1, 2, 3].map(|node| SocketAddr::from(([10, 1, node, 2], 80)));
        let [lost, failed, working] = endpoints;
        let selector = EndpointSelector::default();
        selector.set_unreachable_networks(["10.1.1.0/24".parse().unwrap()].into());
        selector.record_failure(failed);
        assert_eq!(selector.select_candidates(&endpoints, Some(lost)), [working, failed, lost]);
        selector.set_unreachable_networks(BTreeSet::new());
        assert_eq!(selector.select_candidates(&endpoints, Some(lost))[0], lost);
    }
}
