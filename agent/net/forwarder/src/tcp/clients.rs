//! The TCP clients of one worker, from their acceptance to the end of their connections.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{SendFlags, SocketFlags, acceptfrom_with, getsockname, send, sockopt};

use crate::frontend::client_address::is_link_local_pod;
use crate::frontend::counters::TrafficEvent;
use crate::frontend::listening_socket;
use crate::frontend::state::{Admission, FrontendState, OpenConnection};
use crate::tcp::deadline_queue::DeadlineQueue;
use crate::tcp::health_check::HealthCheckClient;
use crate::tcp::pending_connection::{ConnectAttempt, PendingConnection};
use crate::tcp::pipe_pool::PipePool;
use crate::tcp::proxy_protocol;
use crate::tcp::transfer::{CLIENT, ConnectionProgress, ENDPOINT, ForwardedConnection, TransferResources};
use crate::worker::event_source::{EventSource, watch_socket};
use crate::worker::forwarder_shared::{ForwarderShared, TcpListener};
use crate::worker::slot_table::SlotTable;

/// After this time, another endpoint is tried. Pods need only milliseconds to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum duration of a health check.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections to endpoints that last longer than this get keepalive. Most are shorter, and need four system calls
/// less.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(30);
/// The delay after a failed accept. Without memory, an immediate retry would only consume CPU time.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(5);
/// All events of an established connection, reported once for each change.
const CONNECTION_EVENTS: EventFlags = EventFlags::IN
    .union(EventFlags::OUT)
    .union(EventFlags::RDHUP)
    .union(EventFlags::PRI)
    .union(EventFlags::ET);

#[derive(Debug)]
pub(crate) enum TcpClient {
    Pending(Box<PendingConnection>),
    Forwarded(ForwardedConnection),
    HealthCheck(Box<HealthCheckClient>),
}

#[derive(Debug)]
pub(crate) struct TcpClients {
    epoll: Arc<OwnedFd>,
    shared: Arc<ForwarderShared>,
    clients: SlotTable<TcpClient>,
    connect_deadlines: DeadlineQueue,
    health_check_deadlines: DeadlineQueue,
    /// When keepalive is enabled for connections that do not have it yet.
    keepalive_time: Option<Instant>,
    /// Connections that need another turn.
    queue: Vec<u32>,
    resources: TransferResources,
    /// An unused descriptor. Closing it makes it possible to refuse a client when all others are in use.
    reserved_descriptor: Option<OwnedFd>,
}

impl TcpClients {
    pub(crate) fn new(epoll: Arc<OwnedFd>, shared: Arc<ForwarderShared>, buffer: Box<[u8]>) -> Self {
        Self {
            reserved_descriptor: epoll.try_clone().ok(),
            epoll,
            shared,
            clients: SlotTable::default(),
            connect_deadlines: DeadlineQueue::new(CONNECT_TIMEOUT),
            health_check_deadlines: DeadlineQueue::new(HEALTH_CHECK_TIMEOUT),
            keepalive_time: None,
            queue: Vec::new(),
            resources: TransferResources { pipes: PipePool::default(), buffer, byte_count: 0 },
        }
    }

    /// The buffer that all sockets of this worker share.
    pub(crate) fn buffer(&mut self) -> &mut [u8] {
        &mut self.resources.buffer
    }

    /// Accepts one client. If more are waiting, epoll reports the listener again, possibly to another worker.
    pub(crate) fn accept_client(&mut self, listener: &TcpListener, now: Instant) {
        match acceptfrom_with(&listener.socket, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK) {
            Ok((socket, address)) => {
                if let Some(mut address) = address.and_then(|address| SocketAddr::try_from(address).ok()) {
                    // This keeps the interface of a link-local address.
                    address.set_ip(address.ip().to_canonical());
                    self.add_client(socket, address, &listener.frontend, now);
                }
            }
            // Another worker was faster, or the client has disconnected.
            Err(Errno::AGAIN | Errno::INTR | Errno::CONNABORTED | Errno::INVAL) => {}
            Err(errno @ (Errno::MFILE | Errno::NFILE)) => {
                tracing::debug!(error = %errno, "refused a client, because all descriptors are in use");
                drop(self.reserved_descriptor.take());
                if let Ok((socket, _)) = acceptfrom_with(&listener.socket, SocketFlags::CLOEXEC) {
                    listener.frontend.count(TrafficEvent::Rejected);
                    reset_connection(&socket);
                }
                self.reserved_descriptor = self.epoll.try_clone().ok();
            }
            Err(errno) => {
                tracing::debug!(error = %errno, "cannot accept a client");
                std::thread::sleep(ACCEPT_RETRY_DELAY);
            }
        }
    }

    /// Serves a client that was just accepted.
    pub(crate) fn add_client(
        &mut self,
        socket: OwnedFd,
        address: SocketAddr,
        frontend: &Arc<FrontendState>,
        now: Instant,
    ) {
        let settings = self.shared.settings();
        let client_count = self.shared.tcp_clients.fetch_add(1, Ordering::Relaxed);
        let admission =
            if client_count < settings.max_connections && !is_link_local_pod(&socket, address, &settings) {
                frontend.admit_client(address.ip(), &settings)
            } else {
                Admission::Rejected
            };
        let slot = self.clients.reserve();
        let client = match admission {
            Admission::Rejected => {
                frontend.count(TrafficEvent::Rejected);
                reset_connection(&socket);
                None
            }
            Admission::HealthCheck(response) => {
                let deadline = self.health_check_deadlines.add(slot, now);
                let events = EventFlags::IN | EventFlags::RDHUP | EventFlags::ET;
                let is_watched = watch_socket(&self.epoll, &socket, EventSource::TcpClient(slot), events);
                let client = HealthCheckClient::new(socket, response, deadline);
                is_watched.then(|| TcpClient::HealthCheck(Box::new(client)))
            }
            Admission::Forward => {
                let pending = Box::new(PendingConnection::new(socket, address, frontend.clone(), now));
                self.connect_to_next_endpoint(slot, pending, now)
            }
        };
        self.put_back(slot, client);
    }

    /// Continues with an established connection of an earlier process.
    pub(crate) fn adopt_connection(&mut self, connection: ForwardedConnection, now: Instant) {
        self.shared.tcp_clients.fetch_add(1, Ordering::Relaxed);
        let slot = self.clients.reserve();
        let is_watched = watch_socket(
            &self.epoll,
            &connection.sockets[CLIENT],
            EventSource::TcpClient(slot),
            CONNECTION_EVENTS,
        ) && watch_socket(
            &self.epoll,
            &connection.sockets[ENDPOINT],
            EventSource::TcpEndpoint(slot),
            CONNECTION_EVENTS,
        );
        self.keepalive_time.get_or_insert(now + KEEPALIVE_DELAY);
        self.put_back(slot, is_watched.then_some(TcpClient::Forwarded(connection)));
    }

    fn put_back(&mut self, slot: u32, client: Option<TcpClient>) {
        match client {
            Some(client) => self.clients.restore(slot, client),
            None => {
                self.clients.release(slot);
                self.shared.tcp_clients.fetch_sub(1, Ordering::Relaxed);
            }
        }
    }

    /// Handles an event of a client's socket (`CLIENT`) or of the socket to its endpoint (`ENDPOINT`).
    pub(crate) fn handle_event(&mut self, slot: u32, socket: usize, flags: EventFlags, now: Instant) {
        let Some(client) = self.clients.take(slot) else { return };
        let client = match client {
            TcpClient::Forwarded(mut connection) => {
                connection.record_event(socket, flags);
                let failed_socket = flags.contains(EventFlags::ERR).then_some(socket);
                self.transfer(slot, connection, failed_socket)
            }
            TcpClient::Pending(mut pending) => {
                if flags.intersects(EventFlags::ERR | EventFlags::HUP) {
                    pending.record_failure(&self.shared.settings(), now);
                    self.connect_to_next_endpoint(slot, pending, now)
                } else if flags.contains(EventFlags::OUT) {
                    self.start_forwarding(slot, *pending, flags, now)
                } else {
                    Some(TcpClient::Pending(pending))
                }
            }
            TcpClient::HealthCheck(mut client) => {
                let is_served = client.read_request(&mut self.resources.buffer);
                (!is_served).then_some(TcpClient::HealthCheck(client))
            }
        };
        self.put_back(slot, client);
    }

    fn connect_to_next_endpoint(
        &mut self,
        slot: u32,
        mut pending: Box<PendingConnection>,
        now: Instant,
    ) -> Option<TcpClient> {
        let settings = self.shared.settings();
        let deadline = self.connect_deadlines.add(slot, now);
        while pending.start_next_attempt(&settings, now, deadline) {
            if let Some(attempt) = &pending.attempt
                && watch_socket(
                    &self.epoll,
                    &attempt.socket,
                    EventSource::TcpEndpoint(slot),
                    CONNECTION_EVENTS,
                )
            {
                return Some(TcpClient::Pending(pending));
            }
            pending.record_failure(&settings, now);
        }
        pending.frontend.count(TrafficEvent::WithoutEndpoint);
        reset_connection(&pending.client);
        None
    }

    /// The endpoint has accepted the connection.
    fn start_forwarding(
        &mut self,
        slot: u32,
        mut pending: PendingConnection,
        flags: EventFlags,
        now: Instant,
    ) -> Option<TcpClient> {
        let ConnectAttempt { socket: endpoint_socket, endpoint, .. } = pending.attempt.take()?;
        let PendingConnection { client, client_address, frontend, .. } = pending;
        if frontend.sends_proxy_protocol() && !send_proxy_header(&endpoint_socket, &client, client_address) {
            reset_connection(&client);
            return None;
        }
        if !watch_socket(&self.epoll, &client, EventSource::TcpClient(slot), CONNECTION_EVENTS) {
            reset_connection(&client);
            return None;
        }
        let usage = OpenConnection::new(frontend, endpoint);
        let mut connection = ForwardedConnection::new(client, endpoint_socket, usage);
        self.keepalive_time.get_or_insert(now + KEEPALIVE_DELAY);
        connection.record_event(ENDPOINT, flags);
        // Most clients have already sent a request.
        connection.record_event(CLIENT, EventFlags::IN);
        let byte_count = self.resources.byte_count;
        let client = self.transfer(slot, connection, None);
        if let Some(TcpClient::Forwarded(connection)) = &client
            && self.resources.byte_count == byte_count
        {
            // Otherwise, a server that sends first would wait for the end of the handshake.
            let _ = sockopt::set_tcp_quickack(&connection.sockets[ENDPOINT], true);
        }
        client
    }

    fn transfer(
        &mut self,
        slot: u32,
        mut connection: ForwardedConnection,
        failed_socket: Option<usize>,
    ) -> Option<TcpClient> {
        match connection.transfer(&mut self.resources, failed_socket) {
            ConnectionProgress::Open => {}
            ConnectionProgress::NeedsTurn => {
                if !std::mem::replace(&mut connection.is_queued, true) {
                    self.queue.push(slot);
                }
            }
            ConnectionProgress::Finished => return None,
            ConnectionProgress::Failed(errno) => {
                tracing::trace!(error = %errno, "connection failed");
                connection.sockets.iter().for_each(reset_connection);
                return None;
            }
        }
        Some(TcpClient::Forwarded(connection))
    }

    /// When [`TcpClients::run_timers`] has to be called next.
    pub(crate) fn next_timer(&self, now: Instant) -> Option<Instant> {
        if !self.queue.is_empty() {
            return Some(now);
        }
        let deadlines = [
            self.connect_deadlines.next_deadline(),
            self.health_check_deadlines.next_deadline(),
            self.keepalive_time,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Continues connections whose turn has come, and handles deadlines. Called after the events of one call of
    /// epoll_wait(2).
    pub(crate) fn run_timers(&mut self, now: Instant) {
        for slot in std::mem::take(&mut self.queue) {
            if let Some(client) = self.clients.take(slot) {
                let client = match client {
                    TcpClient::Forwarded(mut connection) => {
                        connection.is_queued = false;
                        self.transfer(slot, connection, None)
                    }
                    other => Some(other),
                };
                self.put_back(slot, client);
            }
        }
        while let Some(slot) = self.connect_deadlines.pop_expired(now) {
            let has_timed_out = |client: &mut TcpClient| {
                matches!(client, TcpClient::Pending(pending)
                    if pending.attempt.as_ref().is_some_and(|attempt| attempt.deadline <= now))
            };
            if self.clients.get_mut(slot).is_some_and(has_timed_out)
                && let Some(TcpClient::Pending(mut pending)) = self.clients.take(slot)
            {
                let client = if pending.continues_after_timeout(&self.shared.settings(), now) {
                    let deadline = self.connect_deadlines.add(slot, now);
                    if let Some(attempt) = &mut pending.attempt {
                        attempt.deadline = deadline;
                    }
                    Some(TcpClient::Pending(pending))
                } else {
                    pending.attempt = None;
                    self.connect_to_next_endpoint(slot, pending, now)
                };
                self.put_back(slot, client);
            }
        }
        while let Some(slot) = self.health_check_deadlines.pop_expired(now) {
            if matches!(self.clients.get_mut(slot), Some(TcpClient::HealthCheck(client)) if client.deadline <= now)
            {
                self.clients.take(slot);
                self.put_back(slot, None);
            }
        }
        if self.keepalive_time.is_some_and(|time| time <= now) {
            self.enable_keepalive();
        }
        if self.resources.byte_count > 0 {
            self.shared
                .tcp_bytes
                .fetch_add(std::mem::take(&mut self.resources.byte_count), Ordering::Relaxed);
        }
        self.clients.reuse_released();
        if self.clients.len() == 0 {
            self.resources.pipes.close_idle_pipes();
        }
    }

    /// Lets the kernel detect endpoints that have vanished. Sockets of clients inherit this from their listener.
    fn enable_keepalive(&mut self) {
        self.keepalive_time = None;
        for client in self.clients.values_mut() {
            if let TcpClient::Forwarded(connection) = client
                && !std::mem::replace(&mut connection.has_keepalive, true)
                && let Err(errno) = listening_socket::set_keepalive(&connection.sockets[ENDPOINT])
            {
                tracing::debug!(error = %errno, "cannot enable keepalive");
            }
        }
    }

    pub(crate) fn client_count(&self) -> usize {
        self.clients.len()
    }

    pub(crate) fn clients(&self) -> impl Iterator<Item = &TcpClient> {
        self.clients.iter().map(|(_, client)| client)
    }
}

/// Resets the connection when it is closed, so that the other side fails at once.
fn reset_connection(socket: &OwnedFd) {
    // If this fails, the connection is closed normally, which the other side also notices at once.
    let _ = sockopt::set_socket_linger(socket, Some(Duration::ZERO));
}

fn send_proxy_header(endpoint: &OwnedFd, client: &OwnedFd, client_address: SocketAddr) -> bool {
    let destination = getsockname(client).ok().and_then(|address| SocketAddr::try_from(address).ok());
    let Some(destination) = destination else { return false };
    let header = proxy_protocol::encode_proxy_header(client_address, destination);
    // The header always fits into the buffer of a new socket.
    send(endpoint, &header, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) == Ok(header.len())
}
