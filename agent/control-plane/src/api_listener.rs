//! The listener of the API port. The leader serves a client's TLS connection; other nodes forward it to the
//! leader without decrypting it (see [`crate::peers::node_stream`]). Raft connections are always served by the node
//! that they reach.
//!
//! The listener runs on Raft's own runtime, so that Raft connections are accepted quickly on a busy node. As soon
//! as it knows that a connection is for the API, it moves it to the shared runtime.

mod client_connection;
mod http_server;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use apiserver::ApiServer;
use cluster::join::{CHANNEL_BINDING_LENGTH, TLS_EXPORTER_LABEL};
use cluster::member_roster::MemberRoster;
use cluster::pki;
use rustls::ServerConfig;
use store::{RaftRole, Store};
use tcp_connections::{
    ConnectionClient, ConnectionLimiter, ConnectionPermit, ConnectionShare, MonitoredStream,
    accept_connections, enable_tcp_keepalive, limit_unsent_bytes, record_connection_purpose,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;

use crate::keys::node_tls::NodeCredentials;
use crate::keys::serving_certificate::ServingCertificate;
use crate::membership::api::MembershipApi;
use crate::peers::client_identity::{ClientCertificate, accept_tls};
use crate::peers::http_port::TLS_HANDSHAKE_RECORD;
use crate::peers::leader_relay::relay_to_leader;
use crate::peers::member_stream::MemberStreamHandlers;
use crate::peers::node_stream::{self, LeaderDialer, NodeStreamKind};
use crate::peers::raft_transport;
use client_connection::ClientConnection;
use http_server::{HANDSHAKE_TIMEOUT, HttpConnectionSettings, MAX_BUFFER_BYTES, poll_when_woken, serve_http};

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
/// How long a client's connection waits until there is a leader.
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection waits for a new leader that does not answer requests yet.
const LEADER_START_TIMEOUT: Duration = Duration::from_secs(1);
/// A client whose kernel does not respond for this long is considered gone.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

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
                Some(kind @ (NodeStreamKind::Images | NodeStreamKind::Volumes | NodeStreamKind::Backups)) => {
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
        mut permit: ConnectionPermit,
    ) -> Result<()> {
        if self.accepts_requests_soon().await {
            stream.write_all(&[node_stream::STREAM_ACCEPTED]).await?;
            return self.serve_client(monitor_client(stream, permit)?).await;
        }
        let leader = if may_relay { self.leader_dialer.connect_to_leader(false).await.ok() } else { None };
        let Some(leader) = leader else {
            return Ok(stream.write_all(&[node_stream::STREAM_REJECTED]).await?);
        };
        // After this answer, the other node tries no other way. A shutdown must therefore wait before the client's data arrives.
        permit.record_request();
        stream.write_all(&[node_stream::STREAM_ACCEPTED]).await?;
        self.relay_client(monitor_client(stream, permit)?, leader).await
    }

    async fn relay_client(&self, client_stream: MonitoredStream, leader_stream: TcpStream) -> Result<()> {
        let address = client_stream.peer_ip()?.to_canonical();
        let is_node = address.is_loopback()
            || self.roster.get().iter().any(|member| member.addresses.contains(&address));
        let share = if is_node { FORWARDED_NODE_CONNECTIONS } else { FORWARDED_CONNECTIONS };
        if let Some(owner) = client_stream.owner() {
            owner.assign(|| ConnectionClient::new(&format!("the address {address}")), share).inspect_err(
                |error| {
                    self.refusals.send_replace(error.to_string());
                },
            )?;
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
        let close = CancellationToken::new();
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
            owner: owner.clone(),
            is_joining: AtomicBool::new(false),
        });
        let _anonymous_timeout = certificate.is_none().then(|| {
            AbortOnDropHandle::new(tokio::spawn(
                Arc::clone(&connection).close_unless_authenticated(close.clone()),
            ))
        });
        let respond = move |request| {
            let connection = Arc::clone(&connection);
            async move { connection.respond(request).await }
        };
        let is_node = certificate.as_ref().is_some_and(|client| client.subject.node_name().is_some());
        let max_streams = if is_node { MAX_NODE_STREAMS } else { MAX_CLIENT_STREAMS };
        let settings =
            HttpConnectionSettings { max_streams, is_leading: self.accepts_requests.clone(), owner, close };
        tokio::select! {
            result = serve_http(stream, respond, settings) => result,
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
