//! Hands everything over from one forwarder process to the next: settings, rules, listeners, connections and flows. The
//! bytes under way stay in sockets and pipes, so nothing is lost.
//!
//! 1. The new process requests to take over. The old one stops its workers, and sends records with their descriptors.
//! 2. The new process confirms that it has all of them. Until then, the old one can continue.
//! 3. The old process closes its copies and ends. Then the new one starts to forward.
//!
//! The processes can have different versions. Records that the new process does not know are ignored, with their
//! descriptors, because each message has records of one kind.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::control::kept_sockets::KeptSocketKey;
use crate::control::service_forwarder::ServiceForwarder;
use crate::frontend::counters::TrafficStatistics;
use crate::frontend::listeners::ListenerId;
use crate::frontend::namespaces::SocketNamespaces;
use crate::frontend::socket_binding::SocketBinding;
use crate::frontend::state::{FrontendState, OpenConnection, SelectedEndpoint};
use crate::protocol::message_stream::{MAX_MESSAGE_FDS, MessageStream};
use crate::protocol::rules::{ForwardingRule, Frontend, Protocol};
use crate::protocol::settings::ForwarderSettings;
use crate::protocol::{ForwarderRequest, ForwarderResponse};
use crate::tcp::clients::TcpClient;
use crate::tcp::pipe_pool::Pipe;
use crate::tcp::transfer::{Direction, ForwardedConnection, PendingBytes};
use crate::udp::flows::AdoptedUdpFlow;
use crate::worker::Worker;
use crate::worker::forwarder_shared::ForwarderShared;
use crate::worker::pool::create_workers;

/// Maximum number of records of one message.
const MAX_RECORDS: usize = 240;

/// One message of the old process. All fields except one are empty.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct HandoverMessage {
    /// With the control socket and, if there is one, the namespace of the cluster IPs.
    general: Option<GeneralRecord>,
    frontends: Vec<FrontendRecord>,
    /// Each with its socket.
    listeners: Vec<ListenerRecord>,
    kept_sockets: Vec<KeptSocketKey>,
    connections: Vec<ConnectionRecord>,
    clients: Vec<ClientRecord>,
    udp_flows: Vec<UdpFlowRecord>,
    is_last: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct GeneralRecord {
    settings: ForwarderSettings,
    tcp: TrafficStatistics,
    udp: TrafficStatistics,
    tcp_bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct FrontendRecord {
    frontend: Frontend,
    rule: ForwardingRule,
    #[serde(default)]
    traffic: TrafficStatistics,
    /// Clients that keep their endpoint.
    #[serde(default)]
    affinity_clients: Vec<AffinityRecord>,
}

#[derive(Debug, Serialize, Deserialize)]
struct AffinityRecord {
    client: IpAddr,
    endpoint: SelectedEndpoint,
    /// The time since the client's last connection.
    age: Duration,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ListenerRecord {
    frontend: Frontend,
    binding: SocketBinding,
}

/// Comes with the sockets of client and endpoint, and the two ends of the pipe of each direction with pending bytes.
#[derive(Debug, Serialize, Deserialize)]
struct ConnectionRecord {
    frontend: Frontend,
    endpoint: SelectedEndpoint,
    /// From the client and from the endpoint.
    directions: [DirectionRecord; 2],
}

#[derive(Debug, Serialize, Deserialize)]
struct DirectionRecord {
    pending_bytes: usize,
    has_ended: bool,
    is_shut_down: bool,
}

/// A TCP client without an endpoint yet. Comes with its socket.
#[derive(Debug, Serialize, Deserialize)]
struct ClientRecord {
    frontend: Frontend,
    address: SocketAddr,
}

/// Comes with the socket to the endpoint.
#[derive(Debug, Serialize, Deserialize)]
struct UdpFlowRecord {
    listener: ListenerRecord,
    client: SocketAddr,
    endpoint: SelectedEndpoint,
}

/// Hands over to the process that requested it. After an error, the forwarder continues.
pub(crate) fn send_to(
    forwarder: &mut ServiceForwarder,
    control_listener: &UnixListener,
    stream: &mut MessageStream,
) -> io::Result<()> {
    let workers = forwarder.pool.stop();
    let sent = send_everything(forwarder, &workers, control_listener, stream);
    let confirmation = sent.and_then(|()| stream.receive::<ForwarderResponse>());
    match confirmation {
        Ok(Some((ForwarderResponse::Done, _))) => Ok(()),
        other => {
            forwarder.pool.resume(workers)?;
            other?;
            Err(io::Error::other("the other forwarder has not confirmed"))
        }
    }
}

fn send_everything(
    forwarder: &ServiceForwarder,
    workers: &[Worker],
    control_listener: &UnixListener,
    stream: &mut MessageStream,
) -> io::Result<()> {
    let general = GeneralRecord {
        settings: (*forwarder.shared.settings()).clone(),
        tcp: forwarder.shared.traffic(Protocol::Tcp).statistics(),
        udp: forwarder.shared.traffic(Protocol::Udp).statistics(),
        tcp_bytes: forwarder.shared.tcp_bytes.load(Ordering::Relaxed),
    };
    let service_namespace = forwarder.namespaces.service().map(AsFd::as_fd);
    let fds: Vec<BorrowedFd<'_>> =
        std::iter::once(control_listener.as_fd()).chain(service_namespace).collect();
    stream.send(&HandoverMessage { general: Some(general), ..HandoverMessage::default() }, &fds)?;

    let frontends = forwarder.listeners.frontends.values();
    let frontend_records = frontends.clone().map(|listener| (describe_frontend(&listener.state), Vec::new()));
    send_records(stream, frontend_records, |frontends| HandoverMessage {
        frontends,
        ..HandoverMessage::default()
    })?;

    let mut udp_listeners = HashMap::new();
    let mut tcp_listeners = Vec::new();
    for listener in frontends {
        for (binding, id) in &listener.sockets {
            match id {
                ListenerId::Tcp(id) => tcp_listeners.extend(
                    forwarder
                        .shared
                        .tcp_listener(*id)
                        .map(|socket| (listener.state.frontend, *binding, socket)),
                ),
                ListenerId::Udp(id) => {
                    udp_listeners.insert((id.worker, id.slot), (listener.state.frontend, *binding));
                }
            }
        }
    }
    let new_listener_record = |(frontend, binding)| ListenerRecord { frontend, binding };
    let tcp_records = tcp_listeners.iter().map(|(frontend, binding, listener)| {
        (new_listener_record((*frontend, *binding)), vec![listener.socket.as_fd()])
    });
    let indexed_workers = || workers.iter().enumerate();
    let udp_records = indexed_workers().flat_map(|(index, worker)| {
        let udp_listeners = &udp_listeners;
        worker.udp.listeners().filter_map(move |(slot, listener)| {
            let record = new_listener_record(*udp_listeners.get(&(index, slot))?);
            Some((record, vec![listener.socket.as_fd()]))
        })
    });
    send_records(stream, tcp_records.chain(udp_records), |listeners| HandoverMessage {
        listeners,
        ..HandoverMessage::default()
    })?;

    let kept_sockets = forwarder.kept_sockets.iter().map(|(key, socket)| (*key, vec![socket.as_fd()]));
    send_records(stream, kept_sockets, |kept_sockets| HandoverMessage {
        kept_sockets,
        ..HandoverMessage::default()
    })?;

    let tcp_clients = || workers.iter().flat_map(|worker| worker.tcp.clients());
    let connections = tcp_clients().filter_map(describe_connection);
    send_records(stream, connections, |connections| HandoverMessage {
        connections,
        ..HandoverMessage::default()
    })?;
    let pending_clients = tcp_clients().filter_map(|client| match client {
        TcpClient::Pending(pending) => {
            let record =
                ClientRecord { frontend: pending.frontend.frontend, address: pending.client_address };
            Some((record, vec![pending.client.as_fd()]))
        }
        TcpClient::HealthCheck(client) => {
            client.respond();
            None
        }
        TcpClient::Forwarded(_) => None,
    });
    send_records(stream, pending_clients, |clients| HandoverMessage {
        clients,
        ..HandoverMessage::default()
    })?;

    let udp_flows = indexed_workers().flat_map(|(index, worker)| {
        let udp_listeners = &udp_listeners;
        worker.udp.flows().filter_map(move |flow| {
            let listener = new_listener_record(*udp_listeners.get(&(index, flow.listener))?);
            let record = UdpFlowRecord { listener, client: flow.client, endpoint: flow.usage.endpoint };
            Some((record, vec![flow.socket.as_fd()]))
        })
    });
    send_records(stream, udp_flows, |udp_flows| HandoverMessage { udp_flows, ..HandoverMessage::default() })?;
    stream.send(&HandoverMessage { is_last: true, ..HandoverMessage::default() }, &[])
}

/// Sends records of one kind in as few messages as possible.
fn send_records<'a, R>(
    stream: &mut MessageStream,
    records: impl Iterator<Item = (R, Vec<BorrowedFd<'a>>)>,
    new_message: fn(Vec<R>) -> HandoverMessage,
) -> io::Result<()> {
    let (mut batch, mut batch_fds) = (Vec::new(), Vec::new());
    for (record, fds) in records {
        if batch.len() == MAX_RECORDS || batch_fds.len() + fds.len() > MAX_MESSAGE_FDS {
            stream.send(&new_message(std::mem::take(&mut batch)), &batch_fds)?;
            batch_fds.clear();
        }
        batch.push(record);
        batch_fds.extend(fds);
    }
    if batch.is_empty() { Ok(()) } else { stream.send(&new_message(batch), &batch_fds) }
}

fn describe_frontend(state: &FrontendState) -> FrontendRecord {
    let now = Instant::now();
    let mut affinity_clients = Vec::new();
    state.read_balancers(|balancer, is_cluster_endpoint| {
        affinity_clients.extend(balancer.affinity_clients(now).map(|(client, address, age)| {
            let endpoint = SelectedEndpoint { address, is_cluster_endpoint };
            AffinityRecord { client, endpoint, age }
        }));
    });
    let traffic = state.traffic.statistics();
    FrontendRecord { frontend: state.frontend, rule: state.rule(), traffic, affinity_clients }
}

fn describe_connection(client: &TcpClient) -> Option<(ConnectionRecord, Vec<BorrowedFd<'_>>)> {
    let TcpClient::Forwarded(connection) = client else { return None };
    let pending = connection.directions.iter().filter_map(|direction| direction.pending.as_ref());
    let pipe_ends = pending.flat_map(|pending| [&pending.pipe.read_end, &pending.pipe.write_end]);
    let fds = connection.sockets.iter().chain(pipe_ends).map(AsFd::as_fd).collect();
    let describe_direction = |direction: &Direction| DirectionRecord {
        pending_bytes: direction.pending.as_ref().map_or(0, |pending| pending.count),
        has_ended: direction.has_ended,
        is_shut_down: direction.is_shut_down,
    };
    let record = ConnectionRecord {
        frontend: connection.usage.frontend.frontend,
        endpoint: connection.usage.endpoint,
        directions: connection.directions.each_ref().map(describe_direction),
    };
    Some((record, fds))
}

/// Everything that the old process has sent.
#[derive(Debug, Default)]
pub(crate) struct ReceivedState {
    general: GeneralRecord,
    control_listener: Option<OwnedFd>,
    service_namespace: Option<OwnedFd>,
    frontends: Vec<FrontendRecord>,
    listeners: Vec<(ListenerRecord, OwnedFd)>,
    kept_sockets: Vec<(KeptSocketKey, OwnedFd)>,
    connections: Vec<(ConnectionRecord, Vec<OwnedFd>)>,
    clients: Vec<(ClientRecord, OwnedFd)>,
    udp_flows: Vec<(UdpFlowRecord, OwnedFd)>,
}

/// Takes over from a running forwarder. Returns the socket for requests, and the state for [`ReceivedState::start_forwarder`].
pub(crate) fn receive_from(stream: &mut MessageStream) -> io::Result<(UnixListener, ReceivedState)> {
    stream.send(&ForwarderRequest::TakeOver, &[])?;
    let mut state = ReceivedState::default();
    loop {
        let message = stream.receive::<HandoverMessage>()?;
        let (message, fds) = message.ok_or_else(|| io::Error::other("the other forwarder has ended"))?;
        if message.is_last {
            break;
        }
        state.add(message, fds)?;
    }
    let control_listener = state.control_listener.take();
    let control_listener =
        control_listener.ok_or_else(|| io::Error::other("the other forwarder has sent no control socket"))?;
    // From now on, the kernel names this process as the owner of the socket.
    rustix::net::listen(&control_listener, 128)?;
    stream.send(&ForwarderResponse::Done, &[])?;
    // The old process closes its copies. If it ends earlier, the kernel does.
    let _ = stream.receive::<ForwarderResponse>();
    Ok((control_listener.into(), state))
}

impl ReceivedState {
    fn add(&mut self, message: HandoverMessage, fds: Vec<OwnedFd>) -> io::Result<()> {
        let mut fds = fds.into_iter();
        if let Some(general) = message.general {
            self.general = general;
            self.control_listener = fds.next();
            self.service_namespace = fds.next();
        }
        self.frontends.extend(message.frontends);
        let mut next_fd = || fds.next().ok_or_else(|| io::Error::other("a record has no file descriptor"));
        for record in message.listeners {
            self.listeners.push((record, next_fd()?));
        }
        for record in message.kept_sockets {
            self.kept_sockets.push((record, next_fd()?));
        }
        for record in message.connections {
            let pipes = record.directions.iter().filter(|direction| direction.pending_bytes > 0).count();
            let connection_fds = (0..2 + 2 * pipes).map(|_| next_fd()).collect::<io::Result<_>>()?;
            self.connections.push((record, connection_fds));
        }
        for record in message.clients {
            self.clients.push((record, next_fd()?));
        }
        for record in message.udp_flows {
            self.udp_flows.push((record, next_fd()?));
        }
        Ok(())
    }

    pub(crate) fn start_forwarder(self, namespaces: SocketNamespaces) -> io::Result<ServiceForwarder> {
        let now = Instant::now();
        let shared = Arc::new(ForwarderShared::default());
        shared.traffic(Protocol::Tcp).add(&self.general.tcp);
        shared.traffic(Protocol::Udp).add(&self.general.udp);
        shared.tcp_bytes.store(self.general.tcp_bytes, Ordering::Relaxed);
        let mut forwarder = ServiceForwarder::with_workers(shared.clone(), Vec::new(), namespaces)?;
        let (settings, namespace) = (self.general.settings, self.service_namespace);
        forwarder.configure(settings.clone(), namespace)?;
        for record in self.frontends {
            forwarder.listeners.set_rule(record.frontend, record.rule, &shared);
            if let Some(listener) = forwarder.listeners.frontends.get(&record.frontend) {
                listener.state.traffic.add(&record.traffic);
                for AffinityRecord { client, endpoint, age } in record.affinity_clients {
                    listener.state.restore_affinity(client, &endpoint, age, now);
                }
            }
        }
        // Open connections can belong to frontends that were removed.
        let mut states: BTreeMap<Frontend, Arc<FrontendState>> =
            forwarder.listeners.frontends.iter().map(|(f, listener)| (*f, listener.state.clone())).collect();
        let mut find_state = |frontend: Frontend| {
            let new_state = || {
                let traffic = shared.traffic(frontend.protocol).clone();
                Arc::new(FrontendState::new(frontend, ForwardingRule::default(), traffic))
            };
            states.entry(frontend).or_insert_with(new_state).clone()
        };
        let mut workers = create_workers(&shared)?;
        let worker_count = workers.len().max(1);
        for (index, (record, fds)) in self.connections.into_iter().enumerate() {
            let usage = OpenConnection::new(find_state(record.frontend), record.endpoint);
            if let Some(connection) = restore_connection(record.directions, fds, usage)
                && let Some(worker) = workers.get_mut(index % worker_count)
            {
                worker.tcp.adopt_connection(connection, now);
            }
        }
        for (index, (record, socket)) in self.clients.into_iter().enumerate() {
            if let Some(worker) = workers.get_mut(index % worker_count) {
                worker.tcp.add_client(socket, record.address, &find_state(record.frontend), now);
            }
        }
        forwarder.pool.resume(workers)?;
        let mut flows_by_listener: BTreeMap<ListenerRecord, Vec<AdoptedUdpFlow>> = BTreeMap::new();
        for (UdpFlowRecord { listener, client, endpoint }, socket) in self.udp_flows {
            let usage = OpenConnection::new(find_state(listener.frontend), endpoint);
            flows_by_listener.entry(listener).or_default().push(AdoptedUdpFlow { socket, client, usage });
        }
        for (record, socket) in self.listeners {
            let flows = flows_by_listener.remove(&record).unwrap_or_default();
            forwarder.listeners.adopt_socket(
                &record.frontend,
                record.binding,
                socket,
                flows,
                &mut forwarder.pool,
            );
        }
        for (key, socket) in self.kept_sockets {
            forwarder.kept_sockets.add(key, socket);
        }
        forwarder.listeners.apply_settings(&settings, &mut forwarder.pool, &forwarder.namespaces);
        Ok(forwarder)
    }
}

fn restore_connection(
    records: [DirectionRecord; 2],
    fds: Vec<OwnedFd>,
    usage: OpenConnection,
) -> Option<ForwardedConnection> {
    let mut fds = fds.into_iter();
    let mut connection = ForwardedConnection::new(fds.next()?, fds.next()?, usage);
    for (direction, record) in connection.directions.iter_mut().zip(records) {
        direction.has_ended = record.has_ended;
        direction.is_shut_down = record.is_shut_down;
        if record.pending_bytes > 0 {
            let pipe = Pipe { read_end: fds.next()?, write_end: fds.next()? };
            direction.pending = Some(Box::new(PendingBytes { pipe, count: record.pending_bytes }));
        }
    }
    Some(connection)
}
