//! The state that all clients of a frontend share. It can change while the frontend is open.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::frontend::counters::{TrafficCounters, TrafficEvent};
use crate::frontend::endpoint_balancer::EndpointBalancer;
use crate::protocol::rules::{ForwardingRule, Frontend};
use crate::protocol::settings::ForwarderSettings;

/// Selects the endpoint for each client of a frontend, and decides which clients may connect.
#[derive(Debug)]
pub(crate) struct FrontendState {
    pub(crate) frontend: Frontend,
    clients: Mutex<ClientRules>,
    /// Increases with each change of the rule.
    revision: AtomicU32,
    pub(crate) traffic: TrafficCounters,
    /// The counters of all frontends with this protocol.
    protocol_traffic: Arc<TrafficCounters>,
}

#[derive(Debug)]
struct ClientRules {
    rule: ForwardingRule,
    health_response: Option<Arc<str>>,
    balancer: EndpointBalancer,
    /// Used for clients inside the cluster if their endpoints differ from those of clients outside.
    cluster_balancer: EndpointBalancer,
}

impl ClientRules {
    fn uses_cluster_endpoints(&self, client: IpAddr, settings: &ForwarderSettings) -> bool {
        self.rule.cluster_endpoints.is_some() && settings.is_in_cluster(client)
    }

    fn balancer(&mut self, uses_cluster_endpoints: bool) -> &mut EndpointBalancer {
        if uses_cluster_endpoints { &mut self.cluster_balancer } else { &mut self.balancer }
    }
}

/// What to do with a new TCP client.
#[derive(Debug)]
pub(crate) enum Admission {
    Rejected,
    HealthCheck(Arc<str>),
    Forward,
}

/// An endpoint that was selected for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SelectedEndpoint {
    pub(crate) address: SocketAddr,
    /// Whether the balancer for clients inside the cluster selected it.
    pub(crate) is_cluster_endpoint: bool,
}

impl FrontendState {
    pub(crate) fn new(
        frontend: Frontend,
        rule: ForwardingRule,
        protocol_traffic: Arc<TrafficCounters>,
    ) -> Self {
        let clients = ClientRules {
            rule: ForwardingRule::default(),
            health_response: None,
            balancer: EndpointBalancer::default(),
            cluster_balancer: EndpointBalancer::default(),
        };
        let (revision, traffic) = (AtomicU32::new(0), TrafficCounters::default());
        let state = Self { frontend, clients: Mutex::new(clients), revision, traffic, protocol_traffic };
        state.set_rule(rule);
        state
    }

    pub(crate) fn rule(&self) -> ForwardingRule {
        self.clients.lock().rule.clone()
    }

    pub(crate) fn set_rule(&self, rule: ForwardingRule) {
        let mut clients = self.clients.lock();
        if clients.rule == rule {
            return;
        }
        let (timeout, least_connections) = (rule.session_affinity_timeout, rule.uses_least_connections);
        clients.balancer.update_endpoints(rule.endpoints.clone(), timeout, least_connections);
        let cluster_endpoints = rule.cluster_endpoints.clone().unwrap_or_default();
        clients.cluster_balancer.update_endpoints(cluster_endpoints, timeout, least_connections);
        clients.health_response = rule.health_response.as_deref().map(Arc::from);
        clients.rule = rule;
        self.revision.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn revision(&self) -> u32 {
        self.revision.load(Ordering::Acquire)
    }

    pub(crate) fn count(&self, event: TrafficEvent) {
        self.traffic.count(event);
        self.protocol_traffic.count(event);
    }

    /// Decides whether a client may connect.
    pub(crate) fn admit_client(&self, client: IpAddr, settings: &ForwarderSettings) -> Admission {
        let clients = self.clients.lock();
        let source_ranges = &clients.rule.source_ranges;
        if !source_ranges.is_empty() && !settings.matches_networks(client, source_ranges) {
            return Admission::Rejected;
        }
        clients.health_response.clone().map_or(Admission::Forward, Admission::HealthCheck)
    }

    /// Whether datagrams of a client are forwarded.
    pub(crate) fn allows_datagrams(&self, client: IpAddr, settings: &ForwarderSettings) -> bool {
        matches!(self.admit_client(client, settings), Admission::Forward)
    }

    pub(crate) fn sends_proxy_protocol(&self) -> bool {
        self.clients.lock().rule.sends_proxy_protocol
    }

    /// Selects the endpoint for a client's next connection, except those in `tried_endpoints`.
    pub(crate) fn choose_endpoint(
        &self,
        client: IpAddr,
        tried_endpoints: &[SocketAddr],
        settings: &ForwarderSettings,
        now: Instant,
    ) -> Option<SelectedEndpoint> {
        let mut clients = self.clients.lock();
        let is_cluster_endpoint = clients.uses_cluster_endpoints(client, settings);
        let address = clients.balancer(is_cluster_endpoint).choose_endpoint(client, tried_endpoints, now)?;
        Some(SelectedEndpoint { address, is_cluster_endpoint })
    }

    /// Whether [`FrontendState::choose_endpoint`] would select one.
    pub(crate) fn has_untried_endpoint(
        &self,
        client: IpAddr,
        tried_endpoints: &[SocketAddr],
        settings: &ForwarderSettings,
    ) -> bool {
        let mut clients = self.clients.lock();
        let is_cluster_endpoint = clients.uses_cluster_endpoints(client, settings);
        clients.balancer(is_cluster_endpoint).has_untried_endpoint(tried_endpoints)
    }

    pub(crate) fn has_endpoint(&self, endpoint: &SelectedEndpoint) -> bool {
        self.clients.lock().balancer(endpoint.is_cluster_endpoint).has_endpoint(&endpoint.address)
    }

    /// Avoids the endpoint for some time, because a connection to it failed. See
    /// [`EndpointBalancer::connection_failed`].
    pub(crate) fn record_failure(
        &self,
        endpoint: &SelectedEndpoint,
        only_client: Option<IpAddr>,
        now: Instant,
    ) {
        self.count(TrafficEvent::EndpointFailure);
        let mut clients = self.clients.lock();
        clients.balancer(endpoint.is_cluster_endpoint).connection_failed(endpoint.address, only_client, now);
    }

    /// Lets a client keep the endpoint that it had in an earlier process.
    pub(crate) fn restore_affinity(
        &self,
        client: IpAddr,
        endpoint: &SelectedEndpoint,
        age: Duration,
        now: Instant,
    ) {
        let mut clients = self.clients.lock();
        clients.balancer(endpoint.is_cluster_endpoint).restore_affinity(client, endpoint.address, age, now);
    }

    /// Calls `read` with the balancer for clients outside and, if there is one, with that for clients inside the
    /// cluster.
    pub(crate) fn read_balancers(&self, mut read: impl FnMut(&mut EndpointBalancer, bool)) {
        let mut clients = self.clients.lock();
        read(&mut clients.balancer, false);
        if clients.rule.cluster_endpoints.is_some() {
            read(&mut clients.cluster_balancer, true);
        }
    }
}

/// An open connection or flow, which is counted until this value is dropped.
#[derive(Debug)]
pub(crate) struct OpenConnection {
    pub(crate) frontend: Arc<FrontendState>,
    pub(crate) endpoint: SelectedEndpoint,
}

impl OpenConnection {
    pub(crate) fn new(frontend: Arc<FrontendState>, endpoint: SelectedEndpoint) -> Self {
        frontend.count(TrafficEvent::Opened);
        frontend.clients.lock().balancer(endpoint.is_cluster_endpoint).connection_opened(endpoint.address);
        Self { frontend, endpoint }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        let Self { frontend, endpoint } = self;
        frontend.clients.lock().balancer(endpoint.is_cluster_endpoint).connection_closed(endpoint.address);
        frontend.count(TrafficEvent::Closed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::rules::Protocol;
    use std::collections::BTreeSet;

    fn parse_ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn test_settings() -> ForwarderSettings {
        ForwarderSettings {
            node_addresses: ["192.168.1.7", "169.254.98.1"].map(parse_ip).into(),
            cluster_cidrs: vec!["10.1.0.0/16".parse().unwrap()],
            ..ForwarderSettings::default()
        }
    }

    fn new_state(rule: ForwardingRule) -> Arc<FrontendState> {
        let frontend = Frontend { protocol: Protocol::Tcp, address: "10.0.0.5:80".parse().unwrap() };
        Arc::new(FrontendState::new(frontend, rule, Arc::default()))
    }

    fn choose(state: &FrontendState, client: &str) -> Option<SelectedEndpoint> {
        state.choose_endpoint(parse_ip(client), &[], &test_settings(), Instant::now())
    }

    #[test]
    fn clients_in_cluster_reach_all_endpoints() {
        let [local_endpoint, remote_endpoint]: [SocketAddr; 2] =
            ["10.1.0.2:80", "10.1.1.2:80"].map(|text| text.parse().unwrap());
        let mut rule = ForwardingRule { endpoints: vec![local_endpoint], ..ForwardingRule::default() };
        let endpoints_for_client = |state: &FrontendState, client: &str| -> BTreeSet<SocketAddr> {
            (0..2).filter_map(|_| Some(choose(state, client)?.address)).collect()
        };
        let state = new_state(rule.clone());
        assert_eq!(endpoints_for_client(&state, "10.1.0.9"), [local_endpoint].into());
        rule.cluster_endpoints = Some(vec![local_endpoint, remote_endpoint]);
        state.set_rule(rule);
        for (client, expected) in [
            ("192.168.1.50", vec![local_endpoint]),
            ("10.1.0.9", vec![local_endpoint, remote_endpoint]),
            ("192.168.1.7", vec![local_endpoint, remote_endpoint]),
            ("127.0.0.1", vec![local_endpoint, remote_endpoint]),
        ] {
            assert_eq!(endpoints_for_client(&state, client), expected.into_iter().collect(), "{client}");
        }
    }

    #[test]
    fn closed_connection_is_subtracted_where_it_was_counted() {
        let endpoints: Vec<SocketAddr> =
            ["10.1.0.2:80", "10.1.0.3:80"].map(|text| text.parse().unwrap()).into();
        let mut rule = ForwardingRule { endpoints: endpoints.clone(), ..ForwardingRule::default() };
        let state = new_state(rule.clone());
        let connection = OpenConnection::new(state.clone(), choose(&state, "10.1.0.9").unwrap());
        assert_eq!(state.traffic.statistics().open_connections, 1);
        // Clients inside the cluster now have their own balancer.
        rule.cluster_endpoints = Some(endpoints);
        state.set_rule(rule);
        drop(connection);
        assert_eq!(state.traffic.statistics().open_connections, 0);
        state.read_balancers(|balancer, _| {
            assert!(balancer.endpoint_states(Instant::now()).all(|(_, connections, _)| connections == 0));
        });
    }

    #[test]
    fn only_clients_in_source_ranges_are_admitted() {
        let rule = ForwardingRule {
            source_ranges: vec!["192.168.1.0/24".parse().unwrap()],
            health_response: Some("HTTP/1.1 200 OK".to_owned()),
            ..ForwardingRule::default()
        };
        let state = new_state(rule);
        let admit = |client: &str| state.admit_client(parse_ip(client), &test_settings());
        assert!(matches!(admit("192.168.1.50"), Admission::HealthCheck(_)));
        assert!(matches!(admit("192.168.2.50"), Admission::Rejected));
        state.set_rule(ForwardingRule::default());
        assert!(matches!(admit("192.168.2.50"), Admission::Forward));
    }
}
