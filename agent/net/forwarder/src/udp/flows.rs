//! Forwards the UDP datagrams of one worker. Each client has a flow to one endpoint, with its own socket, so that
//! replies can be assigned to the client.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, SocketType, connect, recv, recvfrom, send, sendto};

use crate::frontend::client_address;
use crate::frontend::counters::TrafficEvent;
use crate::frontend::state::{FrontendState, OpenConnection};
use crate::udp::activity::{FlowActivity, select_evictions};
use crate::worker::event_source::{EventSource, watch_socket};
use crate::worker::forwarder_shared::ForwarderShared;
use crate::worker::slot_table::SlotTable;

/// Maximum number of datagrams that one socket forwards before others have their turn.
const MAX_DATAGRAMS_PER_TURN: u8 = 64;
/// How often expired flows are searched.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct UdpListener {
    pub(crate) socket: OwnedFd,
    pub(crate) frontend: Arc<FrontendState>,
    flows_by_client: HashMap<SocketAddr, u32>,
    turn: TurnLength,
}

#[derive(Debug)]
pub(crate) struct UdpFlow {
    pub(crate) socket: OwnedFd,
    pub(crate) client: SocketAddr,
    pub(crate) listener: u32,
    pub(crate) usage: OpenConnection,
    activity: FlowActivity,
    /// The revision of the frontend's rule at which client and endpoint were valid. `None` until they are checked: the
    /// rule can change while a flow is opened or adopted.
    revision: Option<u32>,
    turn: TurnLength,
}

/// A flow that an earlier process has handed over.
#[derive(Debug)]
pub(crate) struct AdoptedUdpFlow {
    pub(crate) socket: OwnedFd,
    pub(crate) client: SocketAddr,
    pub(crate) usage: OpenConnection,
}

/// The number of datagrams that are read after an event. It grows while as many arrive, so that a single datagram
/// does not cause a second read, which would find nothing.
#[derive(Clone, Copy, Debug)]
struct TurnLength(u8);

impl TurnLength {
    fn update(&mut self, received_datagrams: u8) {
        self.0 = if received_datagrams >= self.0 {
            self.0.saturating_mul(2).min(MAX_DATAGRAMS_PER_TURN)
        } else {
            received_datagrams.max(1)
        };
    }
}

#[derive(Debug)]
pub(crate) struct UdpFlows {
    epoll: Arc<OwnedFd>,
    shared: Arc<ForwarderShared>,
    listeners: SlotTable<UdpListener>,
    flows: SlotTable<UdpFlow>,
    next_expiry: Option<Instant>,
}

impl UdpFlows {
    pub(crate) fn new(epoll: Arc<OwnedFd>, shared: Arc<ForwarderShared>) -> Self {
        Self {
            epoll,
            shared,
            listeners: SlotTable::default(),
            flows: SlotTable::default(),
            next_expiry: None,
        }
    }

    /// Returns the number of the listener, or `None` if it cannot be watched.
    pub(crate) fn add_listener(&mut self, socket: OwnedFd, frontend: Arc<FrontendState>) -> Option<u32> {
        let slot = self.listeners.reserve();
        if !watch_socket(&self.epoll, &socket, EventSource::UdpListener(slot), EventFlags::IN) {
            self.listeners.release(slot);
            return None;
        }
        let listener = UdpListener { socket, frontend, flows_by_client: HashMap::new(), turn: TurnLength(1) };
        self.listeners.restore(slot, listener);
        Some(slot)
    }

    /// Closes a listener with its flows.
    pub(crate) fn remove_listener(&mut self, slot: u32) {
        if let Some(listener) = self.listeners.remove(slot) {
            for flow in listener.flows_by_client.into_values() {
                self.drop_flow(flow);
            }
        }
    }

    fn drop_flow(&mut self, slot: u32) -> Option<UdpFlow> {
        let flow = self.flows.remove(slot)?;
        self.shared.udp_flows.fetch_sub(1, Ordering::Relaxed);
        Some(flow)
    }

    fn end_flow(&mut self, slot: u32) {
        if let Some(flow) = self.drop_flow(slot)
            && let Some(listener) = self.listeners.get_mut(flow.listener)
            && listener.flows_by_client.get(&flow.client) == Some(&slot)
        {
            listener.flows_by_client.remove(&flow.client);
        }
    }

    /// Ends a flow whose endpoint refuses datagrams.
    fn end_failed_flow(&mut self, slot: u32, now: Instant) {
        if let Some(UdpFlow { client, usage, .. }) = self.flows.get_mut(slot) {
            let is_only_client =
                self.shared.settings().may_refuse_only(client.ip(), usage.endpoint.address.ip());
            usage.frontend.record_failure(&usage.endpoint, is_only_client.then_some(client.ip()), now);
        }
        self.end_flow(slot);
    }

    /// Forwards the datagrams that have arrived at a listener.
    pub(crate) fn forward_datagrams(&mut self, slot: u32, buffer: &mut [u8], now: Instant) {
        let Some(mut listener) = self.listeners.take(slot) else { return };
        let mut received_datagrams = 0;
        while received_datagrams < listener.turn.0 {
            let (length, client) = match recvfrom(&listener.socket, &mut *buffer, RecvFlags::DONTWAIT) {
                Ok((length, _, client)) => {
                    (length, client.and_then(|client| SocketAddr::try_from(client).ok()))
                }
                Err(Errno::AGAIN) => break,
                // The client rejected an earlier reply with an ICMP message.
                Err(_) => {
                    received_datagrams += 1;
                    continue;
                }
            };
            received_datagrams += 1;
            if let Some(client) = client
                && let Err(error) = self.forward_datagram(slot, &mut listener, client, &buffer[..length], now)
            {
                tracing::debug!(%client, %error, "dropped datagram");
            }
        }
        listener.turn.update(received_datagrams);
        self.listeners.restore(slot, listener);
    }

    /// Sends a client's datagram through its flow, or through a new one. Without an endpoint the datagram is
    /// dropped, which UDP allows.
    fn forward_datagram(
        &mut self,
        listener_slot: u32,
        listener: &mut UdpListener,
        client: SocketAddr,
        datagram: &[u8],
        now: Instant,
    ) -> io::Result<()> {
        let existing_flow = listener.flows_by_client.get(&client).copied();
        let is_valid = |flow: &mut UdpFlow| flow.is_valid(&self.shared);
        let slot = match existing_flow {
            Some(slot) if self.flows.get_mut(slot).is_some_and(is_valid) => slot,
            old_flow => {
                if let Some(slot) = old_flow {
                    self.drop_flow(slot);
                    listener.flows_by_client.remove(&client);
                }
                match self.open_flow(listener_slot, listener, client, now)? {
                    Some(slot) => slot,
                    None => return Ok(()),
                }
            }
        };
        let Some(flow) = self.flows.get_mut(slot) else { return Ok(()) };
        flow.activity.record_client_datagram(now);
        // If the buffer for one endpoint is full, its datagram is dropped instead of delaying other clients.
        match send(&flow.socket, datagram, SendFlags::DONTWAIT) {
            Ok(_) | Err(Errno::AGAIN) => Ok(()),
            Err(errno) => {
                listener.flows_by_client.remove(&client);
                self.end_failed_flow(slot, now);
                Err(errno.into())
            }
        }
    }

    fn open_flow(
        &mut self,
        listener_slot: u32,
        listener: &mut UdpListener,
        client: SocketAddr,
        now: Instant,
    ) -> io::Result<Option<u32>> {
        let (frontend, settings) = (listener.frontend.clone(), self.shared.settings());
        if !frontend.allows_datagrams(client.ip(), &settings)
            || client_address::is_link_local_pod(&listener.socket, client, &settings)
        {
            return Ok(None);
        }
        let Some(endpoint) = frontend.choose_endpoint(client.ip(), &[], &settings, now) else {
            frontend.count(TrafficEvent::WithoutEndpoint);
            return Ok(None);
        };
        if self.shared.udp_flows.load(Ordering::Relaxed) >= settings.max_connections {
            let activities = self.flows.iter().map(|(slot, flow)| (flow.activity, slot));
            for slot in select_evictions(activities, settings.max_connections) {
                self.evict_flow(slot, listener_slot, listener);
            }
        }
        let socket = client_address::open_endpoint_socket(
            client.ip(),
            endpoint.address,
            SocketType::DGRAM,
            &settings,
        )?;
        connect(&socket, &endpoint.address)?;
        let usage = OpenConnection::new(frontend, endpoint);
        let slot = self.add_flow(socket, client, listener_slot, usage, now);
        if let Some(slot) = slot {
            listener.flows_by_client.insert(client, slot);
        }
        Ok(slot)
    }

    /// `listener` is taken out of the table while its datagrams are forwarded.
    fn evict_flow(&mut self, slot: u32, listener_slot: u32, listener: &mut UdpListener) {
        if self.flows.get_mut(slot).is_some_and(|flow| flow.listener == listener_slot) {
            if let Some(flow) = self.drop_flow(slot) {
                listener.flows_by_client.remove(&flow.client);
            }
        } else {
            self.end_flow(slot);
        }
    }

    fn add_flow(
        &mut self,
        socket: OwnedFd,
        client: SocketAddr,
        listener: u32,
        usage: OpenConnection,
        now: Instant,
    ) -> Option<u32> {
        let slot = self.flows.reserve();
        if !watch_socket(&self.epoll, &socket, EventSource::UdpFlow(slot), EventFlags::IN) {
            self.flows.release(slot);
            return None;
        }
        let (activity, turn) = (FlowActivity::new(now), TurnLength(1));
        let flow = UdpFlow { socket, client, listener, usage, activity, revision: None, turn };
        self.flows.restore(slot, flow);
        self.shared.udp_flows.fetch_add(1, Ordering::Relaxed);
        self.next_expiry.get_or_insert(now + EXPIRY_INTERVAL);
        Some(slot)
    }

    /// Continues with a flow of an earlier process, which may have been active until now.
    pub(crate) fn adopt_flow(&mut self, flow: AdoptedUdpFlow, listener: u32, now: Instant) {
        let AdoptedUdpFlow { socket, client, usage } = flow;
        if let Some(slot) = self.add_flow(socket, client, listener, usage, now) {
            if let Some(flow) = self.flows.get_mut(slot) {
                flow.activity.record_endpoint_datagram(now);
            }
            if let Some(listener) = self.listeners.get_mut(listener) {
                listener.flows_by_client.insert(client, slot);
            }
        }
    }

    /// Sends the datagrams that have arrived from an endpoint to the client.
    pub(crate) fn forward_replies(&mut self, slot: u32, buffer: &mut [u8], now: Instant) {
        let Some(flow) = self.flows.get_mut(slot) else { return };
        let Some(listener) = self.listeners.get_mut(flow.listener) else { return };
        let mut received_datagrams = 0;
        while received_datagrams < flow.turn.0 {
            match recv(&flow.socket, &mut *buffer, RecvFlags::DONTWAIT) {
                Ok((length, _)) => {
                    received_datagrams += 1;
                    // An error means that the client is gone or its network is congested. The reply is dropped,
                    // which UDP allows.
                    let _ = sendto(&listener.socket, &buffer[..length], SendFlags::DONTWAIT, &flow.client);
                }
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                Err(errno) => {
                    tracing::debug!(endpoint = %flow.usage.endpoint.address, error = %errno, "endpoint refused a datagram");
                    return self.end_failed_flow(slot, now);
                }
            }
        }
        if received_datagrams > 0 {
            flow.activity.record_endpoint_datagram(now);
        }
        flow.turn.update(received_datagrams);
    }

    /// When [`UdpFlows::run_timers`] has to be called next.
    pub(crate) fn next_timer(&self) -> Option<Instant> {
        self.next_expiry
    }

    /// Ends expired flows. Called after the events of one call of epoll_wait(2).
    pub(crate) fn run_timers(&mut self, now: Instant) {
        if self.next_expiry.is_some_and(|time| time <= now) {
            let expired_flows: Vec<u32> = self
                .flows
                .iter()
                .filter(|(_, flow)| flow.activity.deadline() <= now)
                .map(|(slot, _)| slot)
                .collect();
            expired_flows.into_iter().for_each(|slot| self.end_flow(slot));
            self.next_expiry = (self.flows.len() > 0).then_some(now + EXPIRY_INTERVAL);
        }
        self.flows.reuse_released();
        self.listeners.reuse_released();
    }

    pub(crate) fn listeners(&self) -> impl Iterator<Item = (u32, &UdpListener)> {
        self.listeners.iter()
    }

    pub(crate) fn flows(&self) -> impl Iterator<Item = &UdpFlow> {
        self.flows.iter().map(|(_, flow)| flow)
    }
}

impl UdpFlow {
    /// Whether the frontend's rule still allows the client and has the endpoint. Otherwise the client needs a new flow.
    /// This takes locks only for the first check, and after a change of the rule.
    fn is_valid(&mut self, shared: &ForwarderShared) -> bool {
        let frontend = &self.usage.frontend;
        let revision = Some(frontend.revision());
        if self.revision != revision {
            if !frontend.has_endpoint(&self.usage.endpoint)
                || !frontend.allows_datagrams(self.client.ip(), &shared.settings())
            {
                return false;
            }
            self.revision = revision;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::listening_socket::open_udp_socket;
    use crate::frontend::state::SelectedEndpoint;
    use crate::protocol::rules::{ForwardingRule, Frontend, Protocol};
    use rustix::event::{PollFd, PollFlags, poll};
    use std::net::UdpSocket;

    fn wait_until_readable(socket: &OwnedFd) {
        poll(&mut [PollFd::new(socket, PollFlags::IN)], None).unwrap();
    }

    fn new_flows() -> UdpFlows {
        let epoll =
            Arc::new(rustix::event::epoll::create(rustix::event::epoll::CreateFlags::CLOEXEC).unwrap());
        UdpFlows::new(epoll, Arc::default())
    }

    /// Adds a listener whose only endpoint is the server.
    fn add_listener_for(server: &UdpSocket, flows: &mut UdpFlows) -> (u32, Arc<FrontendState>) {
        let socket = open_udp_socket("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = SocketAddr::try_from(rustix::net::getsockname(&socket).unwrap()).unwrap();
        let frontend = Frontend { protocol: Protocol::Udp, address };
        let rule =
            ForwardingRule { endpoints: vec![server.local_addr().unwrap()], ..ForwardingRule::default() };
        let state = Arc::new(FrontendState::new(frontend, rule, Arc::default()));
        (flows.add_listener(socket, state.clone()).unwrap(), state)
    }

    #[test]
    fn adopted_flow_ends_if_its_endpoint_was_removed_meanwhile() {
        let mut flows = new_flows();
        let [old_server, server, client] = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let (listener, state) = add_listener_for(&server, &mut flows);
        let (address, now) = (state.frontend.address, Instant::now());
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let endpoint = old_server.local_addr().unwrap();
        socket.connect(endpoint).unwrap();
        let usage =
            OpenConnection::new(state, SelectedEndpoint { address: endpoint, is_cluster_endpoint: false });
        let flow = AdoptedUdpFlow { socket: socket.into(), client: client.local_addr().unwrap(), usage };
        flows.adopt_flow(flow, listener, now);

        client.send_to(b"hello", address).unwrap();
        wait_until_readable(&flows.listeners.get_mut(listener).unwrap().socket);
        flows.forward_datagrams(listener, &mut [0; 100], now);
        server.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        assert_eq!(server.recv(&mut [0; 100]).unwrap(), 5);
    }

    #[test]
    fn late_replies_are_forwarded_until_the_flow_expires() {
        let mut flows = new_flows();
        let (server, client) =
            (UdpSocket::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let (listener, state) = add_listener_for(&server, &mut flows);
        client.connect(state.frontend.address).unwrap();
        let start = Instant::now();
        let after_seconds = |seconds| start + Duration::from_secs(seconds);
        let mut buffer = [0; 100];

        client.send(b"hello").unwrap();
        wait_until_readable(&flows.listeners.get_mut(listener).unwrap().socket);
        flows.forward_datagrams(listener, &mut buffer, start);
        let (_, flow_address) = server.recv_from(&mut buffer).unwrap();
        for seconds in [0, 45, 145] {
            flows.run_timers(after_seconds(seconds));
            server.send_to(b"late", flow_address).unwrap();
            wait_until_readable(&flows.flows.get_mut(0).unwrap().socket);
            flows.forward_replies(0, &mut buffer, after_seconds(seconds));
            assert_eq!(client.recv(&mut buffer).unwrap(), 4);
        }
        flows.run_timers(after_seconds(264));
        assert_eq!(flows.flows.len(), 1);
        flows.run_timers(after_seconds(270));
        assert_eq!((flows.flows.len(), flows.shared.udp_flows.load(Ordering::Relaxed)), (0, 0));

        // Without a reply, a flow expires earlier.
        client.send(b"hello").unwrap();
        wait_until_readable(&flows.listeners.get_mut(listener).unwrap().socket);
        flows.forward_datagrams(listener, &mut buffer, after_seconds(300));
        flows.run_timers(after_seconds(329));
        assert_eq!(flows.flows.len(), 1);
        flows.run_timers(after_seconds(335));
        assert_eq!(flows.flows.len(), 0);
    }
}
