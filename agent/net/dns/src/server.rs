//! Serves DNS queries over UDP and TCP. A thread of its own answers them, so that they do not wait for other work of the
//! agent.

use std::{io, net::SocketAddr, os::fd::OwnedFd, rc::Rc, sync::Arc, time::Duration};

use api_client::ApiClient;
use hickory_proto::rr::Name;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{Semaphore, mpsc, oneshot, watch},
    task::{JoinSet, LocalSet, spawn_local},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::{
    CustomNames, DnsConfig, DnsError,
    corefile::parse_custom_corefile,
    local_names::{LocalNames, NameUpdate},
    metrics::QueryTransport,
    query_handler::{QueryAction, QueryHandler},
    upstream_forwarder::UpstreamForwarder,
    wire::MAX_QUERY_LEN,
    zone::{self, ClusterZone},
    zone_sync,
};

/// Maximum number of open TCP connections per listening address. Further clients wait until one is closed.
const MAX_TCP_CONNECTIONS: usize = 64;
const LISTEN_BACKLOG: i32 = 128;
/// Maximum duration of each read and write on a TCP connection.
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed accept, for example without free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The size of the buffer for queries that wait until this thread runs: on a busy node, 1,000 can arrive meanwhile.
const RECEIVE_BUFFER_LEN: usize = 1 << 20;
/// Maximum number of changes that wait until the server applies them.
const UPDATE_QUEUE_CAPACITY: usize = 256;
/// Maximum time from the start of the server until it answers without the ConfigMap with custom names. External names
/// must resolve while no API server is reachable, and clients wait for five seconds.
const CONFIG_MAP_TIMEOUT: Duration = Duration::from_secs(3);
/// How often another port is tried if the kernel selects the port.
const MAX_PORT_RETRIES: usize = 8;

/// The sockets for one address.
#[derive(Debug)]
pub struct DnsSockets {
    pub udp: std::net::UdpSocket,
    pub tcp: std::net::TcpListener,
}

impl DnsSockets {
    /// Binds an address in the network namespace of the calling thread, even if this machine does not have the address
    /// yet, because the network may start later.
    pub fn bind(address: SocketAddr) -> Result<Self, DnsError> {
        // For the port 0, the kernel selects one that is free for TCP, but not necessarily for UDP.
        if address.port() == 0 {
            for _ in 0..MAX_PORT_RETRIES {
                if let Ok(sockets) = Self::bind_once(address) {
                    return Ok(sockets);
                }
            }
        }
        Self::bind_once(address)
    }

    fn bind_once(address: SocketAddr) -> Result<Self, DnsError> {
        let listen_error = |protocol| move |source| DnsError::Listen { address, protocol, source };
        let tcp = bind_tcp_listener(address).map_err(listen_error("tcp"))?;
        let bound_address = tcp.local_addr().map_err(listen_error("tcp"))?;
        let udp = bind_socket(bound_address, SocketType::DGRAM).map_err(listen_error("udp"))?;
        Ok(Self { udp: udp.into(), tcp })
    }

    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.udp.local_addr()
    }
}

fn bind_tcp_listener(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = bind_socket(address, SocketType::STREAM)?;
    rustix::net::listen(&socket, LISTEN_BACKLOG)?;
    Ok(socket.into())
}

fn bind_socket(address: SocketAddr, socket_type: SocketType) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = rustix::net::socket_with(family, socket_type, SocketFlags::CLOEXEC, None)?;
    if address.is_ipv4() {
        sockopt::set_ip_freebind(&socket, true)?;
    } else {
        sockopt::set_ipv6_freebind(&socket, true)?;
        // The address `::` must not include IPv4, which has sockets of its own.
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    if socket_type == SocketType::STREAM {
        sockopt::set_socket_reuseaddr(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// A DNS server with bound sockets. It answers queries once [`DnsServer::run`] is called.
#[derive(Debug)]
pub struct DnsServer {
    sockets: Vec<DnsSockets>,
    added_sockets: Vec<DnsSockets>,
    domain: Name,
    config: DnsConfig,
    config_map_timeout: Duration,
}

impl DnsServer {
    /// Binds the listening addresses in the network namespace of the calling thread, except that of `config.sockets`.
    pub fn bind(mut config: DnsConfig) -> Result<Self, DnsError> {
        let domain = zone::parse_domain(&config.domain);
        let domain = domain.ok_or_else(|| DnsError::InvalidDomain(config.domain.clone()))?;
        let mut sockets: Vec<DnsSockets> = config.sockets.take().into_iter().collect();
        let given_address = sockets.first().and_then(|sockets| sockets.local_address().ok());
        for address in config.listen_addresses.iter().filter(|address| Some(**address) != given_address) {
            sockets.push(DnsSockets::bind(*address)?);
        }
        Ok(Self {
            sockets,
            added_sockets: Vec::new(),
            domain,
            config,
            config_map_timeout: CONFIG_MAP_TIMEOUT,
        })
    }

    /// The server also answers queries on these sockets, but does not publish their address as a name server.
    pub fn add_sockets(&mut self, sockets: DnsSockets) {
        self.added_sockets.push(sockets);
    }

    /// Answers queries until `shutdown`. Returns an error if a task ends earlier, because the server would
    /// then give no or outdated responses. The caller can start a new server.
    pub async fn run(self, client: ApiClient, shutdown: CancellationToken) -> Result<(), DnsError> {
        let (update_sender, updates) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
        let (watch_health, faults) = (self.config.watch_health.clone(), self.config.faults.clone());
        let (node_name, member_names) = (self.config.node_name.clone(), self.config.member_names.clone());
        let announced_names = self.config.announced_names.clone();
        let config_map_file = self.config.config_map_file.clone();
        let stop = shutdown.child_token();
        let _stop_thread = stop.clone().drop_guard();
        let mut thread_end = self.start_thread(updates, stop).map_err(DnsError::Thread)?;
        tokio::select! {
            () = shutdown.cancelled() => {
                // The sockets are closed when the thread has ended.
                let _ = thread_end.await;
                Ok(())
            }
            result = &mut thread_end => match result {
                Ok(Err(error)) => Err(DnsError::Thread(error)),
                _ => Err(DnsError::TaskEnded),
            },
            () = zone_sync::follow_cluster(client, &node_name, &watch_health, &faults, config_map_file, update_sender.clone()) => {
                Err(DnsError::TaskEnded)
            }
            () = follow_names(member_names, NameUpdate::MemberNames, &update_sender) => Err(DnsError::TaskEnded),
            () = follow_names(announced_names, NameUpdate::AnnouncedNames, &update_sender) => Err(DnsError::TaskEnded),
        }
    }

    /// Starts the thread that answers queries. The receiver gets its result.
    fn start_thread(
        self,
        updates: mpsc::Receiver<NameUpdate>,
        stop: CancellationToken,
    ) -> io::Result<oneshot::Receiver<io::Result<()>>> {
        let (result_sender, result_receiver) = oneshot::channel();
        std::thread::Builder::new().name("dns".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let result = runtime.and_then(|runtime| {
                LocalSet::new().block_on(&runtime, async {
                    tokio::select! {
                        () = stop.cancelled() => Ok(()),
                        result = self.serve(updates) => result,
                    }
                })
            });
            // This fails if the caller no longer waits.
            let _ = result_sender.send(result);
        })?;
        Ok(result_receiver)
    }

    /// Answers queries until a task ends unexpectedly.
    async fn serve(self, mut updates: mpsc::Receiver<NameUpdate>) -> io::Result<()> {
        let Self { sockets, added_sockets, domain, config, config_map_timeout, .. } = self;
        let addresses: Vec<SocketAddr> =
            sockets.iter().map(DnsSockets::local_address).collect::<io::Result<_>>()?;
        let server_ips = addresses.iter().map(SocketAddr::ip).collect();
        let zone = ClusterZone::new(domain, config.reverse_networks, server_ips);
        let names = LocalNames::new(zone, config.custom_names);
        let forwarder = UpstreamForwarder::new(
            config.upstream,
            addresses,
            config.multicast_address,
            config.metrics.clone(),
        );
        let handler =
            Rc::new(QueryHandler::new(names, forwarder, config.read_search_domains, config.metrics));
        if let Some(file) = &config.config_map_file {
            handler.apply_update(NameUpdate::ConfigMap(
                parse_custom_corefile(&zone_sync::load_config_map(file)).0,
            ));
        }
        // Queries wait in the sockets meanwhile, because the saved ConfigMap can be missing or outdated.
        if timeout(config_map_timeout, apply_updates_until_config_map(&mut updates, &handler)).await.is_err()
        {
            tracing::info!(
                "answering DNS queries before ConfigMap {} is listed",
                crate::corefile::CUSTOM_CONFIG_MAP
            );
        }
        let mut tasks = JoinSet::new();
        for sockets in sockets.into_iter().chain(added_sockets) {
            serve_sockets(sockets, &handler, &mut tasks)?;
        }
        loop {
            tokio::select! {
                Some(update) = updates.recv() => handler.apply_update(update),
                _ = tasks.join_next() => return Err(io::Error::other("a socket is no longer served")),
            }
        }
    }
}

/// Returns after the first update for the ConfigMap with custom names, which also arrives if it does not exist.
async fn apply_updates_until_config_map(updates: &mut mpsc::Receiver<NameUpdate>, handler: &QueryHandler) {
    while let Some(update) = updates.recv().await {
        let is_config_map = matches!(update, NameUpdate::ConfigMap(_));
        handler.apply_update(update);
        if is_config_map {
            return;
        }
    }
}

/// Sends the names after each change.
async fn follow_names(
    names: Option<watch::Receiver<CustomNames>>,
    build_update: fn(CustomNames) -> NameUpdate,
    updates: &mpsc::Sender<NameUpdate>,
) {
    let Some(mut names) = names else { return std::future::pending().await };
    loop {
        let update = build_update(names.borrow_and_update().clone());
        if updates.send(update).await.is_err() {
            return;
        }
        if names.changed().await.is_err() {
            // The last names stay valid.
            return std::future::pending().await;
        }
    }
}

/// Starts the tasks that answer queries on these sockets.
fn serve_sockets(
    DnsSockets { udp, tcp }: DnsSockets,
    handler: &Rc<QueryHandler>,
    tasks: &mut JoinSet<()>,
) -> io::Result<()> {
    // Only root can exceed the limit in `net.core.rmem_max`.
    if let Err(error) = sockopt::set_socket_recv_buffer_size_force(&udp, RECEIVE_BUFFER_LEN) {
        tracing::debug!(%error, "cannot increase receive buffer of DNS socket");
    }
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    tasks.spawn_local(serve_udp(Rc::new(UdpSocket::from_std(udp)?), handler.clone()));
    tasks.spawn_local(serve_tcp(TcpListener::from_std(tcp)?, handler.clone()));
    Ok(())
}

async fn serve_udp(socket: Rc<UdpSocket>, handler: Rc<QueryHandler>) {
    let mut buffer = vec![0; MAX_QUERY_LEN + 1];
    loop {
        // This error belongs to an earlier response, for example to a closed port. The socket is still usable.
        let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
        match handler.handle_packet(&buffer[..length], QueryTransport::Udp) {
            QueryAction::Ignore => {}
            QueryAction::Respond(response) => send_udp_response(&socket, client, &response).await,
            QueryAction::AnswerLater(query) => {
                let (socket, handler) = (socket.clone(), handler.clone());
                spawn_local(async move {
                    let response = handler.answer_later(&query).await;
                    send_udp_response(&socket, client, &response).await;
                });
            }
        }
    }
}

async fn send_udp_response(socket: &UdpSocket, client: SocketAddr, response: &[u8]) {
    if let Err(error) = socket.send_to(response, client).await {
        tracing::debug!(%client, %error, "cannot send DNS response");
    }
}

async fn serve_tcp(listener: TcpListener, handler: Rc<QueryHandler>) {
    let permits = Arc::new(Semaphore::new(MAX_TCP_CONNECTIONS));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let stream = loop {
            match listener.accept().await {
                Ok((stream, _)) => break stream,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        };
        let handler = handler.clone();
        spawn_local(async move {
            let _permit = permit;
            if let Err(error) = serve_tcp_connection(stream, &handler).await {
                tracing::debug!(%error, "closed DNS connection");
            }
        });
    }
}

async fn serve_tcp_connection(mut stream: TcpStream, handler: &QueryHandler) -> io::Result<()> {
    loop {
        let length = match timeout(TCP_IDLE_TIMEOUT, stream.read_u16()).await {
            Ok(Ok(length)) => usize::from(length),
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            Ok(Err(error)) => return Err(error),
            Err(_) => return Ok(()),
        };
        if length > MAX_QUERY_LEN {
            return Err(io::Error::other("query too long"));
        }
        let mut packet = vec![0; length];
        timeout(TCP_IDLE_TIMEOUT, stream.read_exact(&mut packet)).await??;
        let response = match handler.handle_packet(&packet, QueryTransport::Tcp) {
            QueryAction::Ignore => return Ok(()),
            QueryAction::Respond(response) => response,
            QueryAction::AnswerLater(query) => handler.answer_later(&query).await,
        };
        let length = u16::try_from(response.len()).map_err(io::Error::other)?;
        let frame = [&length.to_be_bytes()[..], &response].concat();
        timeout(TCP_IDLE_TIMEOUT, stream.write_all(&frame)).await??;
    }
}

#[cfg(test)]
mod tests;
