//! A client for which an endpoint is being selected. Several endpoints are tried, one after the other.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{SocketType, sockopt};

use crate::frontend::client_address;
use crate::frontend::state::{FrontendState, SelectedEndpoint};
use crate::protocol::settings::ForwarderSettings;

/// Maximum number of endpoints that are tried for one client before it is refused.
const MAX_CONNECT_ATTEMPTS: usize = 4;
/// How long a client waits for an endpoint that does not respond if there is no other. An overloaded server ignores new
/// connections, and the kernel repeats the request.
const MAX_CONNECT_TIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct PendingConnection {
    pub(crate) client: OwnedFd,
    pub(crate) client_address: SocketAddr,
    pub(crate) frontend: Arc<FrontendState>,
    pub(crate) attempt: Option<ConnectAttempt>,
    tried_endpoints: Vec<SocketAddr>,
    accepted_at: Instant,
}

/// A connection to an endpoint that the kernel is establishing.
#[derive(Debug)]
pub(crate) struct ConnectAttempt {
    pub(crate) socket: OwnedFd,
    pub(crate) endpoint: SelectedEndpoint,
    /// When the endpoint counts as unreachable. Set by the caller.
    pub(crate) deadline: Instant,
}

impl PendingConnection {
    pub(crate) fn new(
        client: OwnedFd,
        client_address: SocketAddr,
        frontend: Arc<FrontendState>,
        now: Instant,
    ) -> Self {
        let tried_endpoints = Vec::new();
        Self { client, client_address, frontend, attempt: None, tried_endpoints, accepted_at: now }
    }

    /// Gives up the current attempt after an error, and does not select its endpoint again.
    pub(crate) fn record_failure(&mut self, settings: &ForwarderSettings, now: Instant) {
        if let Some(ConnectAttempt { endpoint, .. }) = self.attempt.take() {
            let client = self.client_address.ip();
            let is_only_client = settings.may_refuse_only(client, endpoint.address.ip());
            self.reject_endpoint(endpoint, is_only_client.then_some(client), now);
        }
    }

    /// Records that the endpoint has not responded in time. Returns whether the attempt continues, because there is no
    /// other endpoint.
    pub(crate) fn continues_after_timeout(&mut self, settings: &ForwarderSettings, now: Instant) -> bool {
        let Some(endpoint) = self.attempt.as_ref().map(|attempt| attempt.endpoint) else { return false };
        self.reject_endpoint(endpoint, None, now);
        let has_next_attempt = self.tried_endpoints.len() < MAX_CONNECT_ATTEMPTS
            && self.frontend.has_untried_endpoint(self.client_address.ip(), &self.tried_endpoints, settings);
        !has_next_attempt && now < self.accepted_at + MAX_CONNECT_TIME
    }

    fn reject_endpoint(&mut self, endpoint: SelectedEndpoint, only_client: Option<IpAddr>, now: Instant) {
        if !self.tried_endpoints.contains(&endpoint.address) {
            self.frontend.record_failure(&endpoint, only_client, now);
            self.tried_endpoints.push(endpoint.address);
        }
    }

    /// Starts to connect to the next endpoint. Each attempt selects from the endpoints that are current at that
    /// moment. Returns whether there was one left.
    pub(crate) fn start_next_attempt(
        &mut self,
        settings: &ForwarderSettings,
        now: Instant,
        deadline: Instant,
    ) -> bool {
        while self.tried_endpoints.len() < MAX_CONNECT_ATTEMPTS {
            let client = self.client_address.ip();
            let selection = self.frontend.choose_endpoint(client, &self.tried_endpoints, settings, now);
            let Some(endpoint) = selection else { return false };
            match start_connecting(self.client_address, endpoint.address, settings) {
                Ok(socket) => {
                    self.attempt = Some(ConnectAttempt { socket, endpoint, deadline });
                    return true;
                }
                Err(error) => {
                    tracing::debug!(endpoint = %endpoint.address, %error, "cannot connect to endpoint");
                    // This node may lack a free port or descriptor, which is not the endpoint's fault.
                    self.reject_endpoint(endpoint, Some(client), now);
                }
            }
        }
        false
    }
}

fn start_connecting(
    client: SocketAddr,
    endpoint: SocketAddr,
    settings: &ForwarderSettings,
) -> io::Result<OwnedFd> {
    let socket = client_address::open_endpoint_socket(client.ip(), endpoint, SocketType::STREAM, settings)?;
    // The client has already delayed small packets.
    sockopt::set_tcp_nodelay(&socket, true)?;
    // The kernel delays the last packet of the handshake, so that it can contain the client's first bytes.
    // `TcpClients::start_forwarding` sends it if there are none.
    sockopt::set_tcp_quickack(&socket, false)?;
    match rustix::net::connect(&socket, &endpoint) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(errno) => Err(errno.into()),
    }
}
