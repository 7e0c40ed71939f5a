//! Connections to the endpoints of applications. They are kept open for further requests.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tcp_connections::MonitoredStream;
use tls_trust::{AcceptAnyServerCertificate, TrustError, TrustedCertificates, client_config_builder};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;

use crate::limits::message_limits::{
    HTTP2_DOWNLOAD_WINDOW, MAX_HEADER_BYTES, MAX_RESPONSE_FIELDS, SMALL_READ_BYTES,
};
use crate::routing::backend::BackendHost;
use crate::routing::backend_protocol::BackendProtocol;
use crate::serving::endpoint_stream::{EndpointStream, ReadLimit};
use crate::serving::message_body::RequestBody;
use crate::serving::pod_network::PodConnector;

/// An idle connection is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// A request that cannot be repeated only uses connections that were idle for less than this. Many servers close them
/// after a few seconds, possibly while the request is on its way.
const SAFE_IDLE_TIME: Duration = Duration::from_secs(1);
/// Each endpoint can have this many idle connections.
pub const IDLE_CONNECTIONS_PER_ENDPOINT: usize = 32;
/// All endpoints together can have this many more, so that a busy one does not get new connections all the time.
pub const SHARED_IDLE_CONNECTIONS: usize = 128;
/// An endpoint whose kernel does not respond for this long is gone. The API reports a lost node after the same time.
/// This also applies to HTTP/2, since gRPC servers disconnect clients that send pings every few seconds.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(10);
/// How much an endpoint with HTTP/2 sends before the clients have received it. They share its connection, so some slow
/// ones must not use it up.
const HTTP2_CONNECTION_WINDOW: u32 = 64 << 20;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct EndpointKey {
    pub address: SocketAddr,
    pub protocol: BackendProtocol,
    pub host: Option<Arc<BackendHost>>,
}

/// Dropping it closes the connection, even if the endpoint does not read the rest of an upload.
struct Http1Connection {
    sender: http1::SendRequest<RequestBody>,
    read_limit: ReadLimit,
    task: AbortOnDropHandle<hyper::Result<()>>,
}

struct IdleConnection {
    connection: Http1Connection,
    since: Instant,
    /// Set if the connection is one of the [`SHARED_IDLE_CONNECTIONS`].
    _shared_permit: Option<OwnedSemaphorePermit>,
}

type Http2Sender = http2::SendRequest<RequestBody>;

pub struct EndpointConnections {
    pub connector: PodConnector,
    /// Connections that no request uses. The last one was used most recently.
    idle: Mutex<HashMap<EndpointKey, Vec<IdleConnection>>>,
    shared_idle_permits: Arc<Semaphore>,
    /// All requests to an endpoint share one connection.
    http2: Mutex<HashMap<EndpointKey, Http2Sender>>,
    tls: Arc<ClientConfig>,
    http2_tls: Arc<ClientConfig>,
    /// Only created when it is needed, because the CAs of the node take time to read, and memory.
    verified_tls: OnceCell<Arc<ClientConfig>>,
}

/// Why a request got no response.
pub struct SendFailure {
    /// The request, if nothing of it was sent.
    pub unsent_request: Option<Request<RequestBody>>,
    /// Whether no connection could be established, or the endpoint's machine no longer responds.
    pub is_unreachable: bool,
    pub error: BoxError,
}

impl Default for EndpointConnections {
    fn default() -> Self {
        Self {
            connector: PodConnector::default(),
            idle: Mutex::default(),
            shared_idle_permits: Arc::new(Semaphore::new(SHARED_IDLE_CONNECTIONS)),
            http2: Mutex::default(),
            tls: unverified_tls_config(b"http/1.1"),
            http2_tls: unverified_tls_config(b"h2"),
            verified_tls: OnceCell::new(),
        }
    }
}

impl EndpointConnections {
    /// Sends a request. `is_repeatable` says whether the caller can repeat it after a failure. `upload_end` ends an
    /// upload that continues after the response has begun.
    pub async fn send_request(
        self: &Arc<Self>,
        endpoint: &EndpointKey,
        request: Request<RequestBody>,
        is_repeatable: bool,
        connect_timeout: Duration,
        upload_end: Option<&CancellationToken>,
    ) -> Result<Response<Incoming>, Box<SendFailure>> {
        if endpoint.protocol.is_http2() {
            return self.send_http2_request(endpoint, request, connect_timeout).await;
        }
        let max_idle_time = if is_repeatable { IDLE_TIMEOUT } else { SAFE_IDLE_TIME };
        let result =
            self.send_http1_request(endpoint, request, max_idle_time, connect_timeout, upload_end).await;
        if result.as_ref().is_err_and(|failure| failure.is_unreachable) {
            // The other connections to this endpoint would fail as late.
            self.idle.lock().remove(endpoint);
        }
        result
    }

    async fn send_http1_request(
        self: &Arc<Self>,
        endpoint: &EndpointKey,
        mut request: Request<RequestBody>,
        max_idle_time: Duration,
        connect_timeout: Duration,
        upload_end: Option<&CancellationToken>,
    ) -> Result<Response<Incoming>, Box<SendFailure>> {
        loop {
            let idle_connection = self.take_idle_connection(endpoint, max_idle_time);
            let is_reused = idle_connection.is_some();
            let mut connection = match idle_connection {
                Some(connection) => connection,
                None => match timeout(connect_timeout, Box::pin(self.connect_http1(endpoint))).await {
                    Ok(Ok(connection)) => connection,
                    Ok(Err(error)) => return Err(SendFailure::unreachable(request, error)),
                    Err(elapsed) => return Err(SendFailure::unreachable(request, elapsed.into())),
                },
            };
            connection.read_limit.set(SMALL_READ_BYTES);
            let mut error = match connection.sender.try_send_request(request).await {
                // A short response has been read completely, so the exchange needs no task.
                Ok(response) if connection.sender.is_ready() => {
                    self.keep_idle_connection(endpoint.clone(), connection);
                    return Ok(response);
                }
                Ok(mut response) => {
                    response.extensions_mut().insert(connection.read_limit.clone());
                    let upload_end =
                        upload_end.filter(|_| response.status() != StatusCode::SWITCHING_PROTOCOLS);
                    tokio::spawn(self.clone().finish_exchange(
                        endpoint.clone(),
                        connection,
                        upload_end.cloned(),
                    ));
                    return Ok(response);
                }
                Err(error) => error,
            };
            match error.take_message() {
                // The endpoint had closed the idle connection.
                Some(unsent_request) if is_reused => request = unsent_request,
                unsent_request => return Err(SendFailure::failed(unsent_request, error.into_error())),
            }
        }
    }

    /// Waits for the end of the request and the response, and keeps the connection for further ones.
    async fn finish_exchange(
        self: Arc<Self>,
        endpoint: EndpointKey,
        mut connection: Http1Connection,
        upload_end: Option<CancellationToken>,
    ) {
        let finish = async {
            // This fails if the connection was upgraded, or if a side closes it.
            if connection.sender.ready().await.is_ok() {
                self.keep_idle_connection(endpoint, connection);
            } else {
                let _ = connection.task.await;
            }
        };
        match upload_end {
            Some(end) => end.run_until_cancelled(finish).await.unwrap_or(()),
            None => finish.await,
        }
    }

    async fn send_http2_request(
        &self,
        endpoint: &EndpointKey,
        mut request: Request<RequestBody>,
        connect_timeout: Duration,
    ) -> Result<Response<Incoming>, Box<SendFailure>> {
        loop {
            let open_sender = self.http2.lock().get(endpoint).filter(|sender| !sender.is_closed()).cloned();
            let is_reused = open_sender.is_some();
            let mut sender = match open_sender {
                Some(sender) => sender,
                None => match timeout(connect_timeout, Box::pin(self.connect_http2(endpoint))).await {
                    Ok(Ok(sender)) => {
                        self.http2.lock().insert(endpoint.clone(), sender.clone());
                        sender
                    }
                    Ok(Err(error)) => return Err(SendFailure::unreachable(request, error)),
                    Err(elapsed) => return Err(SendFailure::unreachable(request, elapsed.into())),
                },
            };
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            match error.take_message() {
                Some(unsent_request) if is_reused => {
                    self.http2.lock().remove(endpoint);
                    request = unsent_request;
                }
                unsent_request => return Err(SendFailure::failed(unsent_request, error.into_error())),
            }
        }
    }

    pub async fn open_stream(&self, address: SocketAddr) -> io::Result<MonitoredStream> {
        MonitoredStream::new(self.connector.connect(address).await?, ENDPOINT_TIMEOUT, None)
    }

    async fn connect_http1(&self, endpoint: &EndpointKey) -> Result<Http1Connection, BoxError> {
        let stream = self.open_stream(endpoint.address).await?;
        if endpoint.protocol.uses_tls() {
            let config = match &endpoint.host {
                Some(host) if host.verifies_certificate => {
                    self.verified_tls.get_or_try_init(verified_tls_config).await?
                }
                _ => &self.tls,
            };
            start_http1(self.start_tls(config, endpoint, stream).await?).await
        } else {
            start_http1(stream).await
        }
    }

    async fn connect_http2(&self, endpoint: &EndpointKey) -> Result<Http2Sender, BoxError> {
        let stream = self.open_stream(endpoint.address).await?;
        if endpoint.protocol.uses_tls() {
            start_http2(self.start_tls(&self.http2_tls, endpoint, stream).await?).await
        } else {
            start_http2(stream).await
        }
    }

    async fn start_tls(
        &self,
        config: &Arc<ClientConfig>,
        endpoint: &EndpointKey,
        stream: MonitoredStream,
    ) -> io::Result<TlsStream<MonitoredStream>> {
        let name = endpoint.host.as_ref().and_then(|host| ServerName::try_from(host.name.clone()).ok());
        let name = name.unwrap_or(ServerName::IpAddress(endpoint.address.ip().into()));
        TlsConnector::from(config.clone()).connect(name, stream).await
    }

    fn take_idle_connection(
        &self,
        endpoint: &EndpointKey,
        max_idle_time: Duration,
    ) -> Option<Http1Connection> {
        let mut idle = self.idle.lock();
        let connections = idle.get_mut(endpoint)?;
        // The last connection is the newest. Connections that were idle for too long stay in the pool for repeatable
        // requests.
        while let Some(last) = connections.pop_if(|last| last.since.elapsed() <= max_idle_time) {
            if last.connection.sender.is_ready() {
                return Some(last.connection);
            }
        }
        None
    }

    fn keep_idle_connection(&self, endpoint: EndpointKey, connection: Http1Connection) {
        let mut idle = self.idle.lock();
        let connections = idle.entry(endpoint).or_default();
        let mut shared_permit = None;
        if connections.len() >= IDLE_CONNECTIONS_PER_ENDPOINT {
            let Ok(permit) = self.shared_idle_permits.clone().try_acquire_owned() else { return };
            shared_permit = Some(permit);
        }
        connections.push(IdleConnection { connection, since: Instant::now(), _shared_permit: shared_permit });
    }

    /// Closes connections that were idle for too long, forever.
    pub async fn close_idle_connections(&self) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT / 2).await;
            self.idle.lock().retain(|_, connections| {
                connections
                    .retain(|idle| idle.since.elapsed() < IDLE_TIMEOUT && idle.connection.sender.is_ready());
                !connections.is_empty()
            });
            self.http2.lock().retain(|_, sender| !sender.is_closed());
        }
    }
}

impl SendFailure {
    fn unreachable(request: Request<RequestBody>, error: BoxError) -> Box<Self> {
        Box::new(Self { unsent_request: Some(request), is_unreachable: true, error })
    }

    fn failed(unsent_request: Option<Request<RequestBody>>, error: hyper::Error) -> Box<Self> {
        Box::new(Self { unsent_request, is_unreachable: has_peer_vanished(&error), error: error.into() })
    }
}

/// Whether a connection has ended because the other machine no longer responds.
fn has_peer_vanished(error: &hyper::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    let io_error = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    io_error.is_some_and(|error| matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable))
}

async fn start_http1<S>(stream: S) -> Result<Http1Connection, BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let stream = EndpointStream::new(stream);
    let read_limit = stream.read_limit.clone();
    // Some applications on small devices expect the usual case of header names.
    let (mut sender, connection) = http1::Builder::new()
        .title_case_headers(true)
        .max_buf_size(MAX_HEADER_BYTES)
        .max_headers(MAX_RESPONSE_FIELDS)
        .handshake(TokioIo::new(stream))
        .await?;
    let task = AbortOnDropHandle::new(tokio::spawn(connection.with_upgrades()));
    sender.ready().await?;
    Ok(Http1Connection { sender, read_limit, task })
}

async fn start_http2<S>(stream: S) -> Result<Http2Sender, BoxError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(HTTP2_DOWNLOAD_WINDOW)
        .max_header_list_size(MAX_HEADER_BYTES as u32)
        .max_send_buf_size(MAX_HEADER_BYTES)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(connection);
    sender.ready().await?;
    Ok(sender)
}

/// The TLS configuration for applications, whose certificates are not verified.
fn unverified_tls_config(alpn_protocol: &[u8]) -> Arc<ClientConfig> {
    let mut config = client_config_builder(AcceptAnyServerCertificate::default()).with_no_client_auth();
    config.alpn_protocols = vec![alpn_protocol.to_vec()];
    Arc::new(config)
}

async fn verified_tls_config() -> Result<Arc<ClientConfig>, TrustError> {
    let trusted = sys::run_blocking(TrustedCertificates::from_system).await?;
    Ok(Arc::new(client_config_builder(trusted).with_no_client_auth()))
}
