//! Selects the endpoint for each new connection. Callers pass the current time, so that tests can control it.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// How long an endpoint is avoided after a failed connection.
const FAILED_ENDPOINT_BACKOFF: Duration = Duration::from_secs(10);
/// Maximum number of clients that session affinity remembers. Further clients are balanced without affinity.
const MAX_AFFINITY_CLIENTS: usize = 16_384;

/// Distributes the connections of one frontend over its endpoints.
///
/// Endpoints are selected round-robin. Of the next two in order, the one with fewer open connections is used. With
/// least connections, all endpoints are compared.
#[derive(Debug, Default)]
pub(crate) struct EndpointBalancer {
    endpoints: Vec<SocketAddr>,
    affinity_timeout: Option<Duration>,
    uses_least_connections: bool,
    next_index: usize,
    open_connections: HashMap<SocketAddr, usize>,
    failed_endpoints: HashMap<SocketAddr, EndpointFailure>,
    affinity_clients: HashMap<IpAddr, (SocketAddr, Instant)>,
}

/// A failed connection to an endpoint.
#[derive(Clone, Copy, Debug)]
struct EndpointFailure {
    /// Until when the endpoint is avoided.
    backoff_end: Instant,
    /// The only client that is affected. `None` for all clients.
    client: Option<IpAddr>,
}

impl EndpointBalancer {
    /// Replaces the endpoints. Those that remain keep their state.
    pub(crate) fn update_endpoints(
        &mut self,
        endpoints: Vec<SocketAddr>,
        affinity_timeout: Option<Duration>,
        uses_least_connections: bool,
    ) {
        self.failed_endpoints.retain(|endpoint, _| endpoints.contains(endpoint));
        self.affinity_clients
            .retain(|_, (endpoint, _)| affinity_timeout.is_some() && endpoints.contains(endpoint));
        self.endpoints = endpoints;
        self.affinity_timeout = affinity_timeout;
        self.uses_least_connections = uses_least_connections;
    }

    pub(crate) fn has_endpoint(&self, endpoint: &SocketAddr) -> bool {
        self.endpoints.contains(endpoint)
    }

    pub(crate) fn has_untried_endpoint(&self, tried_endpoints: &[SocketAddr]) -> bool {
        self.endpoints.iter().any(|endpoint| !tried_endpoints.contains(endpoint))
    }

    /// Each endpoint with the number of its open connections, and whether all clients avoid it because it failed.
    pub(crate) fn endpoint_states(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (SocketAddr, usize, bool)> + '_ {
        self.endpoints
            .iter()
            .map(move |endpoint| (*endpoint, self.load(endpoint), self.has_failed_for_all(endpoint, now)))
    }

    /// The clients that keep their endpoint, and how long ago each was last seen.
    pub(crate) fn affinity_clients(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (IpAddr, SocketAddr, Duration)> + '_ {
        let describe = move |(client, (endpoint, last_use)): (&IpAddr, &(SocketAddr, Instant))| {
            (*client, *endpoint, now.duration_since(*last_use))
        };
        self.affinity_clients.iter().map(describe)
    }

    /// Restores a client that [`EndpointBalancer::affinity_clients`] of an earlier process returned.
    pub(crate) fn restore_affinity(
        &mut self,
        client: IpAddr,
        endpoint: SocketAddr,
        age: Duration,
        now: Instant,
    ) {
        if let Some(last_use) = now.checked_sub(age)
            && self.has_endpoint(&endpoint)
        {
            self.remember_client(client, endpoint, last_use);
        }
    }

    /// Selects the endpoint for a client's next connection, except those in `tried_endpoints`. Endpoints that
    /// failed recently are used only if no others are left.
    pub(crate) fn choose_endpoint(
        &mut self,
        client: IpAddr,
        tried_endpoints: &[SocketAddr],
        now: Instant,
    ) -> Option<SocketAddr> {
        self.failed_endpoints.retain(|_, failure| failure.backoff_end > now);
        if let Some(endpoint) = self.affinity_endpoint(client, tried_endpoints, now) {
            return Some(endpoint);
        }
        let (endpoint, next_index) = self.find_next_endpoint(client, tried_endpoints)?;
        self.next_index = next_index;
        self.remember_client(client, endpoint, now);
        Some(endpoint)
    }

    /// Returns the next endpoint, and the value of `next_index` for the one after it.
    fn find_next_endpoint(
        &self,
        client: IpAddr,
        tried_endpoints: &[SocketAddr],
    ) -> Option<(SocketAddr, usize)> {
        let has_failed = |endpoint: &SocketAddr| self.has_failed_for(endpoint, client);
        let untried_endpoints = self.endpoints.iter().filter(|endpoint| !tried_endpoints.contains(endpoint));
        let have_all_failed = untried_endpoints.clone().all(has_failed);
        let candidates = untried_endpoints.filter(|endpoint| have_all_failed || !has_failed(endpoint));
        let count = candidates.clone().count();
        let start = self.next_index.checked_rem(count)?;
        if self.uses_least_connections {
            let distance = |index: usize| (index + count - start) % count;
            let (index, endpoint) = candidates
                .enumerate()
                .min_by_key(|(index, endpoint)| (self.load(endpoint), distance(*index)))?;
            return Some((*endpoint, index + 1));
        }
        let first = candidates.clone().nth(start)?;
        let second = candidates.clone().nth((start + 1) % count)?;
        let (endpoint, step) = if self.load(second) < self.load(first) { (second, 2) } else { (first, 1) };
        Some((*endpoint, self.next_index.wrapping_add(step)))
    }

    /// Whether a client avoids the endpoint. Failures that are too old have been removed.
    fn has_failed_for(&self, endpoint: &SocketAddr, client: IpAddr) -> bool {
        let failure = self.failed_endpoints.get(endpoint);
        failure.is_some_and(|failure| failure.client.is_none_or(|affected_client| affected_client == client))
    }

    fn has_failed_for_all(&self, endpoint: &SocketAddr, now: Instant) -> bool {
        let failure = self.failed_endpoints.get(endpoint);
        failure.is_some_and(|failure| failure.client.is_none() && failure.backoff_end > now)
    }

    fn load(&self, endpoint: &SocketAddr) -> usize {
        self.open_connections.get(endpoint).copied().unwrap_or(0)
    }

    fn affinity_endpoint(
        &mut self,
        client: IpAddr,
        tried_endpoints: &[SocketAddr],
        now: Instant,
    ) -> Option<SocketAddr> {
        let timeout = self.affinity_timeout?;
        let (endpoint, last_use) = *self.affinity_clients.get(&client)?;
        let is_usable = !tried_endpoints.contains(&endpoint) && !self.has_failed_for(&endpoint, client);
        (is_usable && now.duration_since(last_use) < timeout).then(|| {
            self.affinity_clients.insert(client, (endpoint, now));
            endpoint
        })
    }

    fn remember_client(&mut self, client: IpAddr, endpoint: SocketAddr, now: Instant) {
        let Some(timeout) = self.affinity_timeout else { return };
        if self.affinity_clients.len() >= MAX_AFFINITY_CLIENTS && !self.affinity_clients.contains_key(&client)
        {
            self.affinity_clients.retain(|_, (_, last_use)| now.duration_since(*last_use) < timeout);
        }
        if self.affinity_clients.len() < MAX_AFFINITY_CLIENTS || self.affinity_clients.contains_key(&client) {
            self.affinity_clients.insert(client, (endpoint, now));
        }
    }

    /// Counts a new connection to the endpoint, which also proves that the endpoint is healthy.
    pub(crate) fn connection_opened(&mut self, endpoint: SocketAddr) {
        self.failed_endpoints.remove(&endpoint);
        *self.open_connections.entry(endpoint).or_default() += 1;
    }

    pub(crate) fn connection_closed(&mut self, endpoint: SocketAddr) {
        if let Some(count) = self.open_connections.get_mut(&endpoint) {
            *count -= 1;
            if *count == 0 {
                self.open_connections.remove(&endpoint);
            }
        }
    }

    /// Avoids the endpoint for some time, because a connection to it failed. If the failure says nothing about other
    /// clients, `only_client` is the one that is affected. Of several such clients, only the last is remembered.
    pub(crate) fn connection_failed(
        &mut self,
        endpoint: SocketAddr,
        only_client: Option<IpAddr>,
        now: Instant,
    ) {
        let is_known = only_client.is_some() && self.has_failed_for_all(&endpoint, now);
        if self.has_endpoint(&endpoint) && !is_known {
            let failure = EndpointFailure { backoff_end: now + FAILED_ENDPOINT_BACKOFF, client: only_client };
            self.failed_endpoints.insert(endpoint, failure);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn nth_endpoint(n: u8) -> SocketAddr {
        SocketAddr::from(([10, 1, 0, n], 80))
    }

    fn nth_client(n: u8) -> IpAddr {
        IpAddr::from([192, 168, 1, n])
    }

    fn balancer_with_endpoints(n: u8, affinity: Option<u64>) -> EndpointBalancer {
        let mut balancer = EndpointBalancer::default();
        let affinity_timeout = affinity.map(Duration::from_secs);
        balancer.update_endpoints((1..=n).map(nth_endpoint).collect(), affinity_timeout, false);
        balancer
    }

    #[test]
    fn endpoints_are_selected_round_robin() {
        let (mut balancer, now) = (balancer_with_endpoints(3, None), Instant::now());
        let endpoints: Vec<_> =
            (0..6).filter_map(|_| balancer.choose_endpoint(nth_client(1), &[], now)).collect();
        assert_eq!(endpoints, [1, 2, 3, 1, 2, 3].map(nth_endpoint));
        assert_eq!(EndpointBalancer::default().choose_endpoint(nth_client(1), &[], now), None);
    }

    #[test]
    fn busy_endpoint_is_skipped() {
        let (mut balancer, now) = (balancer_with_endpoints(3, None), Instant::now());
        (0..10).for_each(|_| balancer.connection_opened(nth_endpoint(1)));
        let endpoints: Vec<_> =
            (0..4).filter_map(|_| balancer.choose_endpoint(nth_client(1), &[], now)).collect();
        assert_eq!(endpoints, [2, 3, 2, 3].map(nth_endpoint));
        (0..10).for_each(|_| balancer.connection_closed(nth_endpoint(1)));
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[], now), Some(nth_endpoint(1)));
    }

    #[test]
    fn least_connections_compares_all_endpoints() {
        let (mut balancer, now) = (EndpointBalancer::default(), Instant::now());
        balancer.update_endpoints((1..=4).map(nth_endpoint).collect(), None, true);
        for (n, count) in [(1, 3), (2, 3), (3, 1), (4, 2)] {
            (0..count).for_each(|_| balancer.connection_opened(nth_endpoint(n)));
        }
        let mut open_next_connection = || {
            let endpoint = balancer.choose_endpoint(nth_client(1), &[], now).unwrap();
            balancer.connection_opened(endpoint);
            endpoint
        };
        let endpoints: Vec<_> = (0..7).map(|_| open_next_connection()).collect();
        assert_eq!(endpoints, [3, 4, 3, 4, 1, 2, 3].map(nth_endpoint));
    }

    #[test]
    fn affinity_continues_in_another_process() {
        let (mut old_balancer, now) = (balancer_with_endpoints(3, Some(60)), Instant::now());
        old_balancer.choose_endpoint(nth_client(9), &[], now);
        let endpoint = old_balancer.choose_endpoint(nth_client(1), &[], now).unwrap();
        let later = now + Duration::from_secs(40);
        let mut new_balancer = balancer_with_endpoints(3, Some(60));
        for (client, endpoint, age) in old_balancer.affinity_clients(later) {
            new_balancer.restore_affinity(client, endpoint, age, later);
        }
        let after_seconds = |seconds| now + Duration::from_secs(seconds);
        assert_eq!(new_balancer.choose_endpoint(nth_client(1), &[], after_seconds(59)), Some(endpoint));
        assert_ne!(new_balancer.choose_endpoint(nth_client(9), &[], after_seconds(61)), None);
        assert_eq!(new_balancer.affinity_clients(later).count(), 2);
    }

    #[test]
    fn failed_endpoint_is_avoided_during_backoff_unless_it_is_the_last() {
        let (mut balancer, now) = (balancer_with_endpoints(2, None), Instant::now());
        balancer.connection_failed(nth_endpoint(1), None, now);
        assert!((0..4).all(|_| balancer.choose_endpoint(nth_client(1), &[], now) == Some(nth_endpoint(2))));
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[nth_endpoint(2)], now), Some(nth_endpoint(1)));
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[nth_endpoint(1), nth_endpoint(2)], now), None);
        let later = now + FAILED_ENDPOINT_BACKOFF;
        assert!((0..2).any(|_| balancer.choose_endpoint(nth_client(1), &[], later) == Some(nth_endpoint(1))));
    }

    #[test]
    fn endpoint_that_refuses_one_client_serves_others() {
        let (mut balancer, now) = (balancer_with_endpoints(2, None), Instant::now());
        let choose = |balancer: &mut EndpointBalancer, client: u8| -> BTreeSet<SocketAddr> {
            (0..4).filter_map(|_| balancer.choose_endpoint(nth_client(client), &[], now)).collect()
        };
        balancer.connection_failed(nth_endpoint(1), Some(nth_client(1)), now);
        assert_eq!(choose(&mut balancer, 1), [nth_endpoint(2)].into());
        assert_eq!(choose(&mut balancer, 2), [1, 2].map(nth_endpoint).into());
        assert!(balancer.endpoint_states(now).all(|(_, _, has_failed)| !has_failed));
        // An endpoint that is unreachable for all clients stays so when it refuses one of them.
        balancer.connection_failed(nth_endpoint(1), None, now);
        balancer.connection_failed(nth_endpoint(1), Some(nth_client(1)), now);
        assert_eq!(choose(&mut balancer, 2), [nth_endpoint(2)].into());
    }

    #[test]
    fn client_keeps_its_endpoint() {
        let (mut balancer, start) = (balancer_with_endpoints(3, Some(60)), Instant::now());
        let first_endpoint = balancer.choose_endpoint(nth_client(1), &[], start).unwrap();
        let other_endpoint = balancer.choose_endpoint(nth_client(2), &[], start).unwrap();
        assert_ne!(first_endpoint, other_endpoint);
        let after_seconds = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[], after_seconds(50)), Some(first_endpoint));
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[], after_seconds(100)), Some(first_endpoint));
        // The endpoint fails: the client moves to another one and stays there.
        balancer.connection_failed(first_endpoint, None, after_seconds(101));
        let new_endpoint =
            balancer.choose_endpoint(nth_client(1), &[first_endpoint], after_seconds(101)).unwrap();
        assert_ne!(new_endpoint, first_endpoint);
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[], after_seconds(150)), Some(new_endpoint));
        balancer.update_endpoints(vec![first_endpoint], Some(Duration::from_secs(60)), false);
        assert_eq!(balancer.choose_endpoint(nth_client(1), &[], after_seconds(151)), Some(first_endpoint));
    }

    #[test]
    fn number_of_remembered_clients_is_limited() {
        let (mut balancer, now) = (balancer_with_endpoints(2, Some(60)), Instant::now());
        for n in 0..MAX_AFFINITY_CLIENTS as u32 + 100 {
            balancer.choose_endpoint(IpAddr::from(n.to_be_bytes()), &[], now);
        }
        assert_eq!(balancer.affinity_clients.len(), MAX_AFFINITY_CLIENTS);
    }

    proptest! {
        /// After any sequence of events, the selected endpoint is current and untried. One is selected as
        /// long as any endpoint is untried.
        #[test]
        fn chosen_endpoint_is_current_and_untried(
            events in proptest::collection::vec((0_u8..5, 1_u8..8, 0_u64..40), 0..60),
            tried_numbers in proptest::collection::vec(1_u8..8, 0..6),
            has_affinity in any::<bool>(),
            has_least_connections in any::<bool>(),
        ) {
            let mut balancer = balancer_with_endpoints(4, has_affinity.then_some(20));
            let mut now = Instant::now();
            for (event_kind, n, seconds) in events {
                now += Duration::from_secs(seconds);
                match event_kind {
                    0 => balancer.connection_opened(nth_endpoint(n)),
                    1 => balancer.connection_closed(nth_endpoint(n)),
                    2 => balancer.connection_failed(nth_endpoint(n), n.is_multiple_of(2).then(|| nth_client(1)), now),
                    3 => {
                        let endpoints = (1..n).map(nth_endpoint).collect();
                        balancer.update_endpoints(endpoints, balancer.affinity_timeout, has_least_connections);
                    }
                    _ => { balancer.choose_endpoint(nth_client(n), &[], now); }
                }
            }
            let tried_endpoints: Vec<_> = tried_numbers.into_iter().map(nth_endpoint).collect();
            let choice = balancer.choose_endpoint(nth_client(1), &tried_endpoints, now);
            let usable_endpoints: Vec<_> = balancer.endpoints.iter().filter(|e| !tried_endpoints.contains(e)).copied().collect();
            match choice {
                Some(endpoint) => prop_assert!(usable_endpoints.contains(&endpoint)),
                None => prop_assert!(usable_endpoints.is_empty()),
            }
        }
    }
}
