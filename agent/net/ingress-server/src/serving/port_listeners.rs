//! Accepts connections on the ports of Ingresses and Gateways, and serves HTTP on them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, ready};
use http::header::{CONNECTION, HeaderValue};
use http::{Request, StatusCode, Version};
use hyper::body::Incoming;
use hyper::rt::Executor;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use ipnet::IpNet;
use rustls::server::{NoClientAuth, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, ServerConfig};
use tcp_connections::{
    ConnectionLimiter, ConnectionPermit, MonitoredStream, accept_connections, limit_unsent_bytes,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tower::BoxError;

use crate::auth::client_certificates::{CertificateRequest, PresentedCertificates};
use crate::limits::client_body::ClientBody;
use crate::limits::client_stream::ClientStream;
use crate::limits::connection_usage::ConnectionUsage;
use crate::limits::memory_budget::{ClientLimits, MemoryBudget};
use crate::limits::message_limits::{
    HTTP2_UPLOAD_WINDOW, MAX_HEADER_BYTES, MAX_HTTP2_STREAMS, MAX_REQUEST_FIELDS, TLS_SEND_BUFFER_BYTES,
};
use crate::limits::paced_body::PacedBody;
use crate::limits::transfer::Transfer;
use crate::routing::table::{HandshakeRules, PortRoutes};
use crate::routing::tls_certificates::tls_server_config;
use crate::serving::forwarded_headers::{ClientConnection, client_address};
use crate::serving::pod_network::is_link_local_pod;
use crate::serving::proxy_protocol::read_proxy_header;
use crate::serving::request_handler::{RequestHandler, too_many_requests};
use crate::serving::server_name::peek_server_name;

/// The number of connections that are open at the same time, with those of WebSockets. Further ones wait in the
/// kernel's queue. The [`MemoryBudget`] allows fewer if they are busy.
pub const MAX_CONNECTIONS: usize = 2048;
/// The same for a client address, which may be that of a router with many devices behind it.
pub const MAX_CONNECTIONS_PER_ADDRESS: usize = MAX_CONNECTIONS / 2;
/// How much data waits in the kernel until a client can receive it. With the default of several megabytes, slow clients
/// would use the node's memory, and their progress would show too rarely to tell them from stalled ones.
const MAX_KERNEL_UNSENT_BYTES: u16 = 48 << 10;
/// How many connections can wait in the kernel's queue.
const LISTEN_BACKLOG: u32 = 1024;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a client can take for the header of a request, or wait between two requests.
const REQUEST_HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// When the process ends, clients can send requests on open connections for this long. The responses tell them to
/// connect again. A connection that is closed at once could have a request on its way.
const CLOSE_DELAY: Duration = Duration::from_secs(5);
/// A client whose kernel does not respond for this long is considered gone. HTTP/2 pings cannot replace this: a player
/// that has paused does not read them.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The open ports.
pub struct PortListeners {
    handler: Arc<RequestHandler>,
    default_certificate: Arc<CertifiedKey>,
    pub connection_limiter: ConnectionLimiter,
    pub budget: Arc<MemoryBudget>,
    ports: BTreeMap<u16, OpenPort>,
    /// Sockets of the process that this one replaces.
    inherited_sockets: BTreeMap<u16, OwnedFd>,
    connections: TaskTracker,
    /// Cancelled when open connections should end after their current requests.
    is_ending: CancellationToken,
}

struct OpenPort {
    uses_tls: bool,
    socket: OwnedFd,
    _accept_task: AbortOnDropHandle<()>,
}

impl PortListeners {
    pub fn new(
        handler: Arc<RequestHandler>,
        default_certificate: Arc<CertifiedKey>,
        connection_limiter: ConnectionLimiter,
    ) -> Self {
        Self {
            budget: MemoryBudget::new(ClientLimits::default(), handler.trusted_proxies.clone()),
            handler,
            default_certificate,
            connection_limiter,
            ports: BTreeMap::new(),
            inherited_sockets: BTreeMap::new(),
            connections: TaskTracker::new(),
            is_ending: CancellationToken::new(),
        }
    }

    /// Also applies to the next requests on open connections.
    pub fn set_trusted_proxies(&self, networks: Vec<IpNet>) {
        self.connection_limiter.set_unlimited_networks(&networks);
        self.handler.trusted_proxies.replace(networks);
    }

    /// Uses these sockets when their ports are opened.
    pub fn inherit_sockets(&mut self, sockets: BTreeMap<u16, OwnedFd>) {
        self.inherited_sockets = sockets;
    }

    /// Opens and closes ports, so that exactly these are open. The value says whether a port uses TLS. Returns the
    /// ports that cannot be opened. Connections to closed ports continue.
    pub fn set_ports(&mut self, ports: &BTreeMap<u16, bool>) -> Vec<(u16, io::Error)> {
        self.ports.retain(|port, _| ports.contains_key(port));
        let mut failures = Vec::new();
        for (port, uses_tls) in ports {
            if self.ports.get(port).is_none_or(|open_port| open_port.uses_tls != *uses_tls)
                && let Err(error) = self.open_port(*port, *uses_tls)
            {
                failures.push((*port, error));
            }
        }
        self.inherited_sockets.clear();
        failures
    }

    fn open_port(&mut self, port: u16, uses_tls: bool) -> io::Result<()> {
        // A port that changes between HTTP and HTTPS keeps its socket. The former task closes its copy later, and the
        // kernel refuses another socket until then.
        let former_socket = self.ports.remove(&port).map(|open_port| open_port.socket);
        let socket = match former_socket.or_else(|| self.inherited_sockets.remove(&port)) {
            Some(socket) => socket,
            None => listen_on_port(port)?.into_std()?.into(),
        };
        let listener = TcpListener::from_std(socket.try_clone()?.into())?;
        let tls = if uses_tls {
            let config = tls_server_config(
                port,
                self.handler.table.clone(),
                self.default_certificate.clone(),
                Arc::new(NoClientAuth),
            );
            Some(config.map_err(io::Error::other)?)
        } else {
            None
        };
        let server = PortServer {
            port,
            tls,
            default_certificate: self.default_certificate.clone(),
            handler: self.handler.clone(),
            budget: self.budget.clone(),
            is_ending: self.is_ending.clone(),
        };
        let connections = self.connections.clone();
        let serve = move |stream, permit| connections.track_future(server.clone().serve(stream, permit));
        // Accepting ends with the task, and `is_ending` ends the connections.
        let never = CancellationToken::new();
        let limiter = self.connection_limiter.clone();
        let accept = accept_connections(listener, limiter, never.clone(), never, Some("ingress"), serve);
        let accept_task = AbortOnDropHandle::new(tokio::spawn(accept));
        self.ports.insert(port, OpenPort { uses_tls, socket, _accept_task: accept_task });
        Ok(())
    }

    /// Returns copies of the listening sockets, for the process that replaces this one.
    pub fn copy_sockets(&self) -> io::Result<Vec<(u16, OwnedFd)>> {
        self.ports.iter().map(|(port, open)| Ok((*port, open.socket.try_clone()?))).collect()
    }

    /// Closes all ports, and waits until the open connections have ended.
    pub async fn finish(mut self) {
        self.ports.clear();
        self.is_ending.cancel();
        self.connections.close();
        self.connections.wait().await;
        self.handler.upgraded_connections.close();
        self.handler.upgraded_connections.wait().await;
    }
}

/// Serves the connections to one port.
#[derive(Clone)]
struct PortServer {
    port: u16,
    tls: Option<Arc<ServerConfig>>,
    default_certificate: Arc<CertifiedKey>,
    handler: Arc<RequestHandler>,
    budget: Arc<MemoryBudget>,
    is_ending: CancellationToken,
}

impl PortServer {
    async fn serve(self, mut stream: TcpStream, permit: ConnectionPermit) -> Result<(), BoxError> {
        let peer = stream.peer_addr()?;
        if is_link_local_pod(&stream, peer) {
            return Err("pods cannot connect from their link-local address".into());
        }
        let mut address = peer.ip().to_canonical();
        if self.handler.trusted_proxies.contains(address) {
            let proxied_client = timeout(REQUEST_HEADER_TIMEOUT, read_proxy_header(&mut stream)).await??;
            address = proxied_client.unwrap_or(address);
        }
        let connection = ClientConnection { address, port: self.port, uses_tls: self.tls.is_some() };
        let usage = ConnectionUsage::open(self.budget.clone(), connection)
            .ok_or("the client has used up its memory")?;
        let _end_guard = usage.end.clone().drop_guard();
        limit_unsent_bytes(&stream, MAX_KERNEL_UNSENT_BYTES)?;
        let stream =
            ClientStream::new(MonitoredStream::new(stream, CLIENT_TIMEOUT, Some(permit))?, usage.clone());
        tokio::select! {
            result = self.serve_client(stream, usage.clone()) => result,
            () = usage.watch_for_stalls() => Err("the client has stalled or used up its memory".into()),
        }
    }

    /// The futures are boxed, so that a connection only has the memory of its own protocol and phase.
    async fn serve_client(
        self,
        mut stream: ClientStream,
        usage: Arc<ConnectionUsage>,
    ) -> Result<(), BoxError> {
        let Some(mut tls) = self.tls.clone() else {
            return Box::pin(serve_http(stream, usage, None, None, self.handler, self.is_ending)).await;
        };
        let mut asks_for_certificate = false;
        if self.read_routes(|routes| routes.needs_server_name().then_some(())).is_some() {
            let name = Box::pin(timeout(TLS_HANDSHAKE_TIMEOUT, peek_server_name(&mut stream))).await??;
            if let Some(route) = self.read_routes(|routes| routes.passthrough_routes.get(&name).cloned()) {
                return Box::pin(self.handler.pass_connection_through(&name, &route, stream, &usage)).await;
            }
            if let Some(authorities) = self.read_routes(|routes| routes.find_client_authorities(&name)) {
                (tls, asks_for_certificate) = (self.config_with_certificate_request(authorities)?, true);
            }
        }
        let mut stream =
            Box::pin(timeout(TLS_HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream))).await??;
        let session = stream.get_ref().1;
        let name = session.server_name().unwrap_or_default();
        let rules = self.read_routes(|routes| Some(routes.find_handshake_rules(name))).unwrap_or_default();
        let has_tls13 = session.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_3);
        if rules.requires_tls13 && !has_tls13 {
            return Err("the TLSOption of the host requires TLS 1.3".into());
        }
        let met_rules = HandshakeRules { requires_tls13: has_tls13, ..rules };
        stream.get_mut().1.set_buffer_limit(Some(TLS_SEND_BUFFER_BYTES));
        let certificates = asks_for_certificate.then(|| {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            // rustls keeps its own copy.
            usage.lock().charge.add(chain.iter().map(|certificate| 2 * certificate.len()).sum());
            Arc::new(PresentedCertificates::new(chain))
        });
        Box::pin(serve_http(
            Box::new(stream),
            usage,
            certificates,
            Some(met_rules),
            self.handler,
            self.is_ending,
        ))
        .await
    }

    fn read_routes<T>(&self, read: impl FnOnce(&PortRoutes) -> Option<T>) -> Option<T> {
        self.handler.table.borrow().ports.get(&self.port).and_then(read)
    }

    /// The configuration is for one connection, so it offers no sessions to resume.
    fn config_with_certificate_request(
        &self,
        authorities: Vec<DistinguishedName>,
    ) -> Result<Arc<ServerConfig>, rustls::Error> {
        let (table, request) = (self.handler.table.clone(), Arc::new(CertificateRequest::new(authorities)));
        let mut config = Arc::unwrap_or_clone(tls_server_config(
            self.port,
            table,
            self.default_certificate.clone(),
            request,
        )?);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Arc::new(config))
    }
}

/// Starts the task of an HTTP/2 stream so that it can be ended. hyper calls it directly after the service has received
/// the stream's request. A body cannot end its stream, because it is not polled while the client reads nothing.
#[derive(Clone)]
struct StreamExecutor(Arc<ConnectionUsage>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        let end = self.0.lock().new_stream_end.take().unwrap_or_else(|| self.0.end.clone());
        if !end.is_cancelled() {
            tokio::spawn(end.run_until_cancelled_owned(Box::pin(stream)));
        }
    }
}

fn http_server(usage: Arc<ConnectionUsage>) -> auto::Builder<StreamExecutor> {
    let mut server = auto::Builder::new(StreamExecutor(usage)).title_case_headers(true);
    server
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_HEADER_TIMEOUT)
        .max_headers(MAX_REQUEST_FIELDS)
        .max_buf_size(MAX_HEADER_BYTES);
    server
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_HTTP2_STREAMS)
        .max_header_list_size(MAX_HEADER_BYTES as u32)
        .initial_connection_window_size(HTTP2_UPLOAD_WINDOW);
    server
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    usage: Arc<ConnectionUsage>,
    certificates: Option<Arc<PresentedCertificates>>,
    met_rules: Option<HandshakeRules>,
    handler: Arc<RequestHandler>,
    is_ending: CancellationToken,
) -> Result<(), BoxError> {
    let (server, connection) = (http_server(usage.clone()), usage.connection);
    let end = is_ending.clone();
    let idle_usage = usage.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let mut request = ClientBody::wrap_request(request);
        if let Some(certificates) = &certificates {
            request.extensions_mut().insert(certificates.clone());
        }
        if let Some(rules) = met_rules {
            request.extensions_mut().insert(rules);
        }
        let client = client_address(&connection, request.headers(), &handler.trusted_proxies);
        let Some(transfer) = Transfer::begin(&usage, client, &request) else {
            return Either::Left(ready(Ok(PacedBody::wrap_response(too_many_requests(), None))));
        };
        let (handler, end) = (handler.clone(), end.clone());
        // Without the box, the task of a refused request would be as large as this future.
        Either::Right(Box::pin(async move {
            let is_http1 = request.version() < Version::HTTP_2;
            let mut response = handler.handle_request(connection, client, request, &transfer).await;
            if is_http1 && end.is_cancelled() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(PacedBody::wrap_response(response, Some(transfer)))
        }))
    });
    let mut exchange = pin!(server.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let close_time = async {
        is_ending.cancelled().await;
        tokio::time::sleep(CLOSE_DELAY).await;
    };
    tokio::select! {
        result = exchange.as_mut() => return result,
        () = close_time => {}
        () = idle_usage.wait_until_idle(REQUEST_HEADER_TIMEOUT) => {}
    }
    exchange.as_mut().graceful_shutdown();
    exchange.await
}

/// Listens on all addresses of the machine.
fn listen_on_port(port: u16) -> io::Result<TcpListener> {
    let listen = |socket: TcpSocket, address: SocketAddr| {
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        socket.listen(LISTEN_BACKLOG)
    };
    match TcpSocket::new_v6() {
        Ok(socket) => listen(socket, SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))),
        // The kernel does not support IPv6.
        Err(_) => listen(TcpSocket::new_v4()?, SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
    }
}
