//! The listener of the API port. The leader serves a client's TLS connection; other nodes forward it to the
//! leader without decrypting it (see [`crate::peers::node_stream`]). Raft connections are always served by the node
//! that they reach.
//!
//! The listener runs on Raft's own runtime, so that Raft connections are accepted quickly on a busy node. As soon
//! as it knows that a connection is for the API, it moves it to the shared runtime.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use apiserver::{ApiServer, ClientAddress, ClientCertificateExpiry, ForwardedScrape, User};
use axum::body::Body;
use cluster::join::{CHANNEL_BINDING_LENGTH, TLS_EXPORTER_LABEL};
use cluster::pki::{self, CertificateSubject};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Request, Response, Version, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use rustls::ServerConfig;
use store::{RaftRole, Store};
use tcp_connections::{
    ConnectionLimiter, ConnectionOwner, ConnectionPermit, ConnectionShare, MonitoredStream,
    accept_connections, enable_tcp_keepalive, limit_unsent_bytes, record_connection_purpose,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, Level};

use crate::keys::node_tls::NodeCredentials;
use crate::keys::serving_certificate::ServingCertificate;
use crate::membership::api::{MembershipApi, is_certificate_renewal};
use crate::peers::client_identity::{ClientCertificate, accept_tls, identify_client};
use crate::peers::forwarded_scrape::is_forwarded_scrape;
use crate::peers::http_port::TLS_HANDSHAKE_RECORD;
use crate::peers::leader_relay::relay_to_leader;
use crate::peers::member_stream::MemberStreamHandlers;
use crate::peers::node_stream::{self, LeaderDialer, NodeStreamKind};
use crate::peers::raft_transport;
use crate::state::member_roster::MemberRoster;

/// Maximum number of client connections that are served or forwarded at the same time. Further ones wait in
/// the kernel's queue.
pub const MAX_CLIENT_CONNECTIONS: usize = 1024;
/// Maximum number of concurrent requests and watches on an HTTP/2 connection.
const MAX_CLIENT_STREAMS: u32 = 256;
/// A node has only one connection, with a watch for each ConfigMap and Secret that its pods mount. Its heartbeats wait if
/// no stream is left.
const MAX_NODE_STREAMS: u32 = 4096;
/// The connections that a node forwards for one address. They exceed those that the leader allows an authenticated client,
/// and are fewer than those that it allows this node before their authentication.
const FORWARDED_CONNECTIONS: ConnectionShare =
    ConnectionShare { max_connections: 384, reserved_for_others: 0 };
/// The connections that a node forwards for a node. They include those of all its pods to the cluster IP.
const FORWARDED_NODE_CONNECTIONS: ConnectionShare =
    ConnectionShare { max_connections: 896, reserved_for_others: 0 };
/// Limits the buffers for a response that the client does not read, and the header of an HTTP/1 request.
const MAX_BUFFER_BYTES: usize = 128 << 10;
/// How long an HTTP/1 connection stays open between two requests, as upstream's does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Longest wait for the first byte, a TLS handshake or the first HTTP request.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client's connection waits until there is a leader.
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection waits for a new leader that does not answer requests yet.
const LEADER_START_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval and timeout of HTTP/2 pings, which detect clients that vanished.
const HTTP2_KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A client whose kernel does not respond for this long is considered gone.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// The response on a refused connection waits this long. A client that ignores `Retry-After` would otherwise keep the
/// processor busy with TLS handshakes.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);
/// Further refusals are sent at once, so that refused connections do not take the permits of other clients.
static DELAYED_REFUSALS: Semaphore = Semaphore::const_new(128);

/// Serves and forwards all connections to the API port.
pub struct ApiListener {
    /// Serves all connections except those of Raft.
    pub api_runtime: Handle,
    pub api_server: ApiServer,
    pub membership_api: MembershipApi,
    /// Whether this node answers clients. It does so while it leads, except during a leadership transfer.
    pub accepts_requests: watch::Receiver<bool>,
    pub connection_limiter: ConnectionLimiter,
    pub leader_dialer: LeaderDialer,
    /// Receives Raft messages.
    pub store: Store,
    pub roster: MemberRoster,
    pub serving_certificate: Arc<ServingCertificate>,
    /// TLS configuration for clients, which may have no certificate.
    pub client_tls: watch::Receiver<Arc<ServerConfig>>,
    /// TLS configuration for Raft connections, which require the certificate of a node.
    pub raft_tls: watch::Receiver<Arc<ServerConfig>>,
    /// The CAs that this node trusts.
    pub credentials: watch::Receiver<Arc<NodeCredentials>>,
    pub stream_handlers: MemberStreamHandlers,
    /// Gets the cause when a connection is not forwarded because of a limit.
    pub refusals: watch::Sender<String>,
}

impl ApiListener {
    /// Accepts connections until `stop_accepting`, and serves the accepted ones until `shutdown`.
    pub async fn run(
        self: Arc<Self>,
        listener: TcpListener,
        stop_accepting: CancellationToken,
        shutdown: CancellationToken,
    ) {
        let serve = |stream, permit| {
            let listener = self.clone();
            async move { listener.handle_connection(stream, permit).await }
        };
        accept_connections(listener, self.connection_limiter.clone(), stop_accepting, shutdown, None, serve)
            .await;
    }

    /// Runs on Raft's runtime.
    async fn handle_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        permit: ConnectionPermit,
    ) -> Result<()> {
        enable_tcp_keepalive(&stream, PEER_TIMEOUT)?;
        let mut first_byte = [0];
        let byte_count = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first_byte))
            .await
            .context("the client sent nothing")??;
        if byte_count == 0 {
            return Ok(());
        }
        let first_byte = first_byte[0];
        let node_stream_kind = if first_byte == node_stream::NODE_STREAM_PREFACE[0] {
            let (kind, incarnation) = read_node_stream_preface(&mut stream).await?;
            if incarnation > self.roster.incarnation() {
                self.roster.suggest_successor(stream.peer_addr()?.ip());
                return Ok(stream.write_all(&[node_stream::STREAM_REJECTED]).await?);
            }
            Some(kind)
        } else {
            None
        };
        if node_stream_kind == Some(NodeStreamKind::Raft) {
            stream.write_all(&[node_stream::STREAM_ACCEPTED]).await?;
            // The future is boxed because other connections would otherwise reserve memory for it.
            return Box::pin(self.handle_raft(stream)).await;
        }
        let stream = stream.into_std()?;
        let api_runtime = self.api_runtime.clone();
        let serve = async move {
            let stream = TcpStream::from_std(stream)?;
            match node_stream_kind {
                Some(kind @ (NodeStreamKind::Images | NodeStreamKind::Volumes)) => {
                    Box::pin(self.handle_member_stream(kind, stream, permit)).await
                }
                Some(kind) => {
                    let may_relay = kind == NodeStreamKind::ViaRelay;
                    self.handle_forwarded_client(may_relay, stream, permit).await
                }
                None => self.handle_direct_connection(first_byte, stream, permit).await,
            }
        };
        // If this task is dropped at the shutdown, the other one ends as well.
        AbortOnDropHandle::new(api_runtime.spawn(serve.in_current_span())).await?
    }

    async fn handle_member_stream(
        &self,
        kind: NodeStreamKind,
        mut stream: TcpStream,
        permit: ConnectionPermit,
    ) -> Result<()> {
        stream.write_all(&[node_stream::STREAM_ACCEPTED]).await?;
        let tls = self.raft_tls.borrow().clone();
        self.stream_handlers.serve(kind, stream, Some(permit), tls, &self.roster).await
    }

    /// Serves a connection that no other node forwards.
    async fn handle_direct_connection(
        &self,
        first_byte: u8,
        mut stream: TcpStream,
        permit: ConnectionPermit,
    ) -> Result<()> {
        match first_byte {
            TLS_HANDSHAKE_RECORD => self.handle_client(monitor_client(stream, permit)?).await,
            byte if byte.is_ascii_uppercase() => {
                let response = b"HTTP/1.0 400 Bad Request\r\nConnection: close\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
                Ok(stream.write_all(response).await?)
            }
            _ => bail!("the connection is neither TLS nor from a node"),
        }
    }

    /// Serves a client's connection, or forwards it to the leader.
    async fn handle_client(&self, stream: MonitoredStream) -> Result<()> {
        let deadline = Instant::now() + LEADER_ELECTION_TIMEOUT;
        let mut status = self.leader_dialer.raft_status.clone();
        loop {
            if self.accepts_requests_soon().await {
                return self.serve_client(stream).await;
            }
            status.mark_unchanged();
            if let Ok(leader) = self.leader_dialer.connect_to_leader(true).await {
                return self.relay_client(stream, leader).await;
            }
            if Instant::now() >= deadline {
                break;
            }
            // Try again when Raft's status changes, or after a moment: the leader may be known but not answer
            // yet.
            let _ = timeout(Duration::from_millis(100), status.changed()).await;
        }
        // There is no leader. With a serving certificate, the client gets HTTP 503 with `Retry-After` instead
        // of a broken connection.
        if self.serving_certificate.is_available() {
            self.serve_client(stream).await
        } else {
            bail!("no leader was elected in time")
        }
    }

    /// Serves a client's connection that another node forwards. With `may_relay`, this node forwards it to the
    /// leader if it does not lead itself.
    async fn handle_forwarded_client(
        &self,
        may_relay: bool,
        mut stream: TcpStream,
        permit: ConnectionPermit,
    ) -> Result<()> {
        if self.accepts_requests_soon().await {
            stream.write_all(&[node_stream::STREAM_ACCEPTED]).await?;
            return self.serve_client(monitor_client(stream, permit)?).await;
        }
        let leader = if may_relay { self.leader_dialer.connect_to_leader(false).await.ok() } else { None };
        let Some(leader) = leader else {
            return Ok(stream.write_all(&[node_stream::STREAM_REJECTED]).await?);
        };
        stream.write_all(&[node_stream::STREAM_ACCEPTED]).await?;
        self.relay_client(monitor_client(stream, permit)?, leader).await
    }

    async fn relay_client(&self, client_stream: MonitoredStream, leader_stream: TcpStream) -> Result<()> {
        let address = client_stream.peer_ip()?.to_canonical();
        let is_node = address.is_loopback()
            || self.roster.get().iter().any(|member| member.addresses.contains(&address));
        let share = if is_node { FORWARDED_NODE_CONNECTIONS } else { FORWARDED_CONNECTIONS };
        if let Some(owner) = client_stream.owner() {
            owner.assign(|| format!("the address {address}"), share).inspect_err(|error| {
                self.refusals.send_replace(error.to_string());
            })?;
        }
        // The kernel would otherwise keep megabytes for each client that stops reading.
        rustix::net::sockopt::set_socket_recv_buffer_size(&leader_stream, MAX_BUFFER_BYTES)?;
        limit_unsent_bytes(&leader_stream, u16::MAX)?;
        let leader = self.leader_dialer.member_at(leader_stream.peer_addr()?);
        let leader_stream = MonitoredStream::new(leader_stream, node_stream::PEER_TIMEOUT, None)?;
        relay_to_leader(client_stream, leader_stream, leader, &self.leader_dialer).await;
        Ok(())
    }

    /// Whether this node answers clients. A new leader can do so a moment after its election, and this waits
    /// for it.
    async fn accepts_requests_soon(&self) -> bool {
        let mut accepts_requests = self.accepts_requests.clone();
        let mut raft_status = self.leader_dialer.raft_status.clone();
        tokio::select! {
            biased;
            result = accepts_requests.wait_for(|accepts| *accepts) => result.is_ok(),
            _ = raft_status.wait_for(|status| status.role != RaftRole::Leader) => false,
            () = tokio::time::sleep(LEADER_START_TIMEOUT) => false,
        }
    }

    async fn handle_raft(&self, stream: TcpStream) -> Result<()> {
        record_connection_purpose("raft");
        let peer_ip = stream.peer_addr()?.ip();
        let tls = self.raft_tls.borrow().clone();
        let (stream, certificate) = accept_tls(stream, tls, HANDSHAKE_TIMEOUT).await?;
        // `receive_messages` checks for each message that the node is a member and belongs to the Raft group.
        let subject = certificate.context("the node has no certificate")?.subject;
        self.roster.record_source_address(&subject.key_fingerprint, peer_ip);
        raft_transport::receive_messages(stream, subject, &self.roster, &self.store).await
    }

    /// Serves HTTP requests of a client until the connection ends or this node stops leading.
    async fn serve_client(&self, stream: MonitoredStream) -> Result<()> {
        record_connection_purpose("api");
        let address = stream.peer_ip()?;
        let owner = stream.owner().context("the connection has no permit")?.clone();
        let refusal = owner.refusal().clone();
        let config = self.client_tls.borrow().clone();
        let (stream, certificate) = accept_tls(stream, config, HANDSHAKE_TIMEOUT).await?;
        let tls = stream.get_ref().1;
        // The derived value authenticates a join only with TLS 1.3, where it depends on the whole handshake.
        let is_tls_1_3 = tls.protocol_version() == Some(rustls::ProtocolVersion::TLSv1_3);
        let binding = is_tls_1_3
            .then(|| tls.export_keying_material([0; CHANNEL_BINDING_LENGTH], TLS_EXPORTER_LABEL, None))
            .transpose()?;
        let connection = Arc::new(ClientConnection {
            api_server: self.api_server.clone(),
            membership_api: self.membership_api.clone(),
            roster: self.roster.clone(),
            store: self.store.clone(),
            certificate: certificate.clone(),
            channel_binding: binding,
            address,
            owner,
            is_joining: AtomicBool::new(false),
        });
        let _anonymous_timeout = certificate.is_none().then(|| {
            AbortOnDropHandle::new(tokio::spawn(Arc::clone(&connection).end_unless_authenticated()))
        });
        let respond = move |request| {
            let connection = Arc::clone(&connection);
            async move { connection.respond(request).await }
        };
        let is_node = certificate.as_ref().is_some_and(|client| client.subject.node_name().is_some());
        let max_streams = if is_node { MAX_NODE_STREAMS } else { MAX_CLIENT_STREAMS };
        tokio::select! {
            result = serve_http(stream, respond, max_streams, self.accepts_requests.clone(), refusal) => result,
            () = poll_when_woken(self.wait_until_rejected(certificate)) => {
                bail!("the client's certificate was revoked")
            }
        }
    }

    /// Waits until a client's certificate is no longer accepted, because its node was revoked or its CA was
    /// replaced.
    async fn wait_until_rejected(&self, certificate: Option<ClientCertificate>) {
        let Some(ClientCertificate { der, subject, .. }) = certificate else {
            return std::future::pending().await;
        };
        let mut credentials = self.credentials.clone();
        let ca_dropped = async {
            while credentials.changed().await.is_ok() {
                if pki::find_issuer(&der, &credentials.borrow_and_update().trusted_cas).is_none() {
                    return;
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            () = ca_dropped => {}
            () = self.roster.wait_until_revoked(&subject.key_fingerprint) => {}
        }
    }
}

fn monitor_client(stream: TcpStream, permit: ConnectionPermit) -> std::io::Result<MonitoredStream> {
    limit_unsent_bytes(&stream, u16::MAX)?;
    MonitoredStream::new(stream, PEER_TIMEOUT, Some(permit))
}

/// Runs the requests of an HTTP/2 connection in tasks of their own, with the connection's span.
#[derive(Clone)]
struct ConnectionExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for ConnectionExecutor {
    fn execute(&self, future: F) {
        sys::spawn_boxed(future.in_current_span());
    }
}

/// Reads the preface with which connections from other nodes begin: their kind, and the incarnation of the
/// cluster to which the other node belongs.
async fn read_node_stream_preface(stream: &mut TcpStream) -> Result<(NodeStreamKind, u64)> {
    let mut preface = [0; 8];
    timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut preface))
        .await
        .context("the node did not send the whole preface")??;
    if &preface[..7] != node_stream::NODE_STREAM_PREFACE {
        bail!("the connection is neither TLS nor from a node");
    }
    let kind =
        NodeStreamKind::from_byte(preface[7]).context("the node requested an unknown kind of connection")?;
    let incarnation = timeout(HANDSHAKE_TIMEOUT, node_stream::read_incarnation(preface[7], stream)).await??;
    Ok((kind, incarnation))
}

/// Polls a future only after it was woken. `select!` alone would poll it for each request of the connection.
async fn poll_when_woken(future: impl Future<Output = ()>) {
    let mut futures: FuturesUnordered<_> = std::iter::once(future).collect();
    futures.next().await;
}

/// Serves HTTP on a connection until it ends or is refused, or this node stops leading. If this node does not lead, the
/// client still gets one response: HTTP 503 with `Retry-After`.
async fn serve_http<A, F>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    respond: A,
    max_streams: u32,
    mut is_leading: watch::Receiver<bool>,
    refusal: CancellationToken,
) -> Result<()>
where
    A: Fn(Request<Incoming>) -> F + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let (request_received, mut first_request) = watch::channel(false);
    let mut any_request = first_request.clone();
    let idle_timeout = async move {
        let has_request =
            timeout(HANDSHAKE_TIMEOUT, any_request.wait_for(|is_received| *is_received)).await.is_ok();
        if has_request {
            std::future::pending().await
        }
    };
    let request_refusal = refusal.clone();
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let is_http1 = request.version() < Version::HTTP_2;
        request_received.send_if_modified(|is_received| !std::mem::replace(is_received, true));
        // The future is boxed because each idle connection would otherwise reserve memory for the largest
        // one.
        let (response, refusal) = (Box::pin(respond(request)), request_refusal.clone());
        async move {
            let mut response = response.await;
            if refusal.is_cancelled() {
                if is_http1 {
                    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                if let Ok(_permit) = DELAYED_REFUSALS.try_acquire() {
                    tokio::time::sleep(REFUSAL_DELAY).await;
                }
            }
            Ok::<_, std::convert::Infallible>(response)
        }
    });
    let mut builder = auto::Builder::new(ConnectionExecutor);
    // hyper's timeout for a header begins at the end of the previous response.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(HTTP2_KEEP_ALIVE)
        .keep_alive_timeout(HTTP2_KEEP_ALIVE)
        .max_send_buf_size(MAX_BUFFER_BYTES)
        .max_concurrent_streams(max_streams);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let leadership_lost = async {
        let _ = is_leading.wait_for(|leading| !leading).await;
        // A shutdown before the first request would close the connection without a response.
        let _ = timeout(HANDSHAKE_TIMEOUT, first_request.wait_for(|is_received| *is_received)).await;
    };
    tokio::select! {
        result = connection.as_mut() => return result.map_err(|e| anyhow::anyhow!(e)),
        () = poll_when_woken(leadership_lost) => connection.as_mut().graceful_shutdown(),
        () = poll_when_woken(refusal.cancelled()) => connection.as_mut().graceful_shutdown(),
        () = poll_when_woken(idle_timeout) => bail!("the client sent no request"),
    }
    timeout(HANDSHAKE_TIMEOUT, connection)
        .await
        .context("the client keeps a connection that this node has ended")?
        .map_err(|e| anyhow::anyhow!(e))
}

/// The user that a certificate identifies.
fn certificate_user(subject: CertificateSubject) -> User {
    User { name: subject.user, groups: subject.groups, ..User::default() }.with_authenticated_group()
}

/// What the requests of a client's TLS connection share.
struct ClientConnection {
    api_server: ApiServer,
    membership_api: MembershipApi,
    roster: MemberRoster,
    store: Store,
    certificate: Option<ClientCertificate>,
    channel_binding: Option<[u8; CHANNEL_BINDING_LENGTH]>,
    /// The address of the forwarding node if the connection was forwarded.
    address: IpAddr,
    owner: ConnectionOwner,
    /// The membership API has received a request. It authenticates its clients itself.
    is_joining: AtomicBool,
}

impl ClientConnection {
    /// A connection without a user counts for its address, which is often that of a node. A pod with an expired token could
    /// otherwise leak all connections of its node.
    async fn end_unless_authenticated(self: Arc<Self>) {
        tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
        if !self.owner.is_assigned() && !self.is_joining.load(Ordering::Relaxed) {
            self.owner.refusal().cancel();
        }
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let logged_request = tracing::enabled!(Level::DEBUG)
            .then(|| (request.method().clone(), request.uri().clone(), Instant::now()));
        let response = self.route_request(request.map(Body::new)).await;
        if let Some((method, uri, started_at)) = logged_request {
            tracing::debug!(
                %method,
                path = %uri.path(),
                status = response.status().as_u16(),
                took = format_args!("{:.1?}", started_at.elapsed()),
                "answered request"
            );
        }
        response
    }

    async fn route_request(&self, mut request: Request<Body>) -> Response<Body> {
        let path = request.uri().path();
        // A node can use an expired certificate only to renew it.
        let certificate =
            self.certificate.as_ref().filter(|client| !client.has_expired || is_certificate_renewal(path));
        if path.starts_with(crate::peers::node_client::MEMBERSHIP_API_PREFIX) {
            self.is_joining.store(true, Ordering::Relaxed);
            // The membership API checks the member records itself, and tells a former member why it is refused.
            let (subject, status) = (certificate.map(|client| client.subject.clone()), self.store.status());
            return self.membership_api.handle_request(request, subject, self.channel_binding, status).await;
        }
        if path.starts_with("/api") {
            self.store.wait_for_leader_lease().await;
        }
        if path == "/metrics"
            && is_forwarded_scrape(&request, &self.roster.get(), self.store.status().borrow().id)
        {
            request.extensions_mut().insert(ForwardedScrape);
        }
        if let Some(client) = &self.certificate
            && let Ok(seconds) = client.expiry.try_into()
            && let Some(expiry) = UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
        {
            request.extensions_mut().insert(ClientCertificateExpiry(expiry));
        }
        if let Some(subject) = identify_client(certificate, &self.roster).subject() {
            request.extensions_mut().insert(certificate_user(subject.clone()));
        }
        request.extensions_mut().insert(ClientAddress(self.address));
        request.extensions_mut().insert(self.owner.clone());
        self.api_server.handle(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;

    /// Sends one request and returns the response.
    async fn request_once(is_leading: watch::Receiver<bool>) -> String {
        let (mut client, server) = tokio::io::duplex(4096);
        let respond = |_| async {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
            response
        };
        let server_task = tokio::spawn(serve_http(
            server,
            respond,
            MAX_CLIENT_STREAMS,
            is_leading,
            CancellationToken::new(),
        ));
        client.write_all(b"GET /api HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut text = String::new();
        client.read_to_string(&mut text).await.unwrap();
        server_task.await.unwrap().unwrap();
        text
    }

    /// Sends bytes and nothing more. Returns the seconds until the server closes the connection.
    async fn seconds_until_closed(bytes: &[u8], is_refused: bool) -> u64 {
        let ((mut client, server), (_sender, is_leading)) = (tokio::io::duplex(4096), watch::channel(true));
        let (refusal, start) = (CancellationToken::new(), Instant::now());
        let request_refusal = refusal.clone();
        let respond = move |_| {
            if is_refused {
                request_refusal.cancel();
            }
            async { Response::new(Body::empty()) }
        };
        tokio::spawn(serve_http(server, respond, MAX_CLIENT_STREAMS, is_leading, refusal));
        client.write_all(bytes).await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        start.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn only_connections_with_an_accepted_request_may_be_idle() {
        let request = b"GET /api HTTP/1.1\r\nHost: x\r\n\r\n";
        assert_eq!(seconds_until_closed(request, false).await, 90);
        assert_eq!(seconds_until_closed(request, true).await, REFUSAL_DELAY.as_secs());
        assert_eq!(seconds_until_closed(&request[..25], false).await, 10);
        assert_eq!(seconds_until_closed(b"", false).await, 10);
    }

    #[tokio::test]
    async fn node_that_does_not_lead_responds_once_and_closes() {
        let (_sender, is_leading) = watch::channel(false);
        let text = request_once(is_leading).await;
        assert!(text.starts_with("HTTP/1.1 503"), "{text:?}");
        // The same applies if the node stops leading before the first request.
        let (sender, is_leading) = watch::channel(true);
        let client_task = tokio::spawn(request_once(is_leading));
        tokio::task::yield_now().await;
        sender.send_replace(false);
        let text = client_task.await.unwrap();
        assert!(text.starts_with("HTTP/1.1 503"), "{text:?}");
    }
}
