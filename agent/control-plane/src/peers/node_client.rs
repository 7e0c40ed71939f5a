//! The Kubernetes API client of a node's own components. On the leader it calls the API server in the same
//! process; elsewhere it connects to the leader with the node's certificate.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use apiserver::{ApiServer, User};
use axum::body::Body;
use bytes::Bytes;
use cluster::pki::{self, MASTERS_GROUP, NODE_USER_PREFIX, NODES_GROUP};
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::connect::{Connect, Connected, Connection};
use hyper_util::client::legacy::{Client, Error as ClientError};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;
use tower::{BoxError, Service};

use crate::peers::node_stream::LeaderDialer;

/// The path prefix of the membership API, which the leader serves beside the Kubernetes API. No Kubernetes
/// path begins like this.
pub const MEMBERSHIP_API_PREFIX: &str = "/bramble/v1/";
/// Interval and timeout of HTTP/2 pings. A vanished leader is thus detected after twice this time.
const HTTP2_KEEP_ALIVE: Duration = Duration::from_secs(3);
/// Timeout of the TLS handshake. All requests share one connection, so a leader that vanishes during the
/// handshake must not block them.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this time, a request no longer replaces a cancelled attempt to connect with one of its own.
const CONNECT_RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The user as which components of the leader access the API.
pub fn system_user() -> User {
    let name = apiserver::CONTROLLER_USER.into();
    User { name, groups: vec![MASTERS_GROUP.into()], ..User::default() }
}

/// The user as which components of a node access the API.
pub fn node_user(name: &str) -> User {
    User { name: format!("{NODE_USER_PREFIX}{name}"), groups: vec![NODES_GROUP.into()], ..User::default() }
}

/// Sends requests to the API on the current leader. It is the transport of a node's
/// [`ApiClient`](api_client::ApiClient).
#[derive(Clone)]
pub struct NodeClient {
    api: ApiServer,
    /// `None` if each request has the token of a user.
    user: Option<User>,
    is_leading: watch::Receiver<bool>,
    remote_client: RemoteApiClient,
}

impl NodeClient {
    /// Authenticates as `user` if this node leads, and otherwise with the certificate in `tls`.
    pub fn new(
        api: ApiServer,
        user: User,
        is_leading: watch::Receiver<bool>,
        dialer: LeaderDialer,
        tls: watch::Receiver<Arc<ClientConfig>>,
    ) -> Self {
        let remote_client = RemoteApiClient::new(dialer, tls);
        Self { api, user: Some(user), is_leading, remote_client }
    }

    /// Returns a client without an identity: each request has to contain the token of a user. `tls` must have no
    /// client certificate.
    pub fn without_identity(&self, tls: watch::Receiver<Arc<ClientConfig>>) -> Self {
        let dialer = self.remote_client.dialer.clone();
        let remote_client = RemoteApiClient::new(dialer, tls);
        Self { user: None, remote_client, ..self.clone() }
    }

    /// Returns a client with the rights of an administrator, whose certificate is in `tls`.
    pub fn for_administrator(&self, tls: Arc<ClientConfig>) -> Self {
        let remote_client = RemoteApiClient::new(self.remote_client.dialer.clone(), watch::channel(tls).1);
        Self { user: Some(system_user()), remote_client, ..self.clone() }
    }

    pub fn is_leading(&self) -> bool {
        *self.is_leading.borrow()
    }

    /// Sends a request, whose body must fit into memory. Cancelling the call does not affect other requests.
    pub async fn send_request(&self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        if *self.is_leading.borrow() {
            if let Some(user) = &self.user {
                request.extensions_mut().insert(user.clone());
            }
            return Ok(self.api.handle_in_process(request).await);
        }
        self.remote_client.send_request(request).await
    }
}

impl Service<Request<Full<Bytes>>> for NodeClient {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Full<Bytes>>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move { this.send_request(request.map(Body::new)).await })
    }
}

/// The HTTP client with the Raft id of the leader and the TLS configuration when it was created.
type ConnectionToLeader = (Option<u64>, Arc<ClientConfig>, Http2Client<LeaderConnector>);

/// An HTTP/2 client with one connection to the current leader. After a change of leader or of this node's
/// certificate it connects again, while requests on the old connection continue.
#[derive(Clone)]
struct RemoteApiClient {
    dialer: LeaderDialer,
    tls: watch::Receiver<Arc<ClientConfig>>,
    current_connection: Arc<Mutex<Option<ConnectionToLeader>>>,
    /// Counts the attempts to connect that ended with an error. Cancelled attempts do not count.
    failed_connects: Arc<AtomicUsize>,
}

impl RemoteApiClient {
    fn new(dialer: LeaderDialer, tls: watch::Receiver<Arc<ClientConfig>>) -> Self {
        Self { dialer, tls, current_connection: Arc::default(), failed_connects: Arc::default() }
    }

    fn client_for_current_leader(&self) -> Http2Client<LeaderConnector> {
        let (leader, tls) = (self.dialer.raft_status.borrow().leader, self.tls.borrow().clone());
        let mut current = self.current_connection.lock();
        match &*current {
            Some((id, used_tls, client)) if *id == leader && Arc::ptr_eq(used_tls, &tls) => client.clone(),
            _ => {
                let connector = LeaderConnector {
                    dialer: self.dialer.clone(),
                    tls: tls.clone(),
                    failed_connects: self.failed_connects.clone(),
                };
                let client = Http2Client::new(connector);
                *current = Some((leader, tls, client.clone()));
                client
            }
        }
    }

    /// The first request opens the connection, and the others wait for it. If the first is cancelled, hyper fails the
    /// others with a connect error. They have not been sent, so they are retried. If the leader is unreachable,
    /// they fail at once.
    async fn send_request(&self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        request.headers_mut().remove(http::header::HOST);
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let deadline = Instant::now() + CONNECT_RETRY_TIMEOUT;
        let earlier_failures = self.failed_connects.load(Ordering::SeqCst);
        let may_retry =
            || self.failed_connects.load(Ordering::SeqCst) == earlier_failures && Instant::now() < deadline;
        loop {
            let request = Request::from_parts(head.clone(), Body::from(body.clone()));
            match self.client_for_current_leader().send_request(request).await {
                Err(error) if error.downcast_ref().is_some_and(ClientError::is_connect) && may_retry() => {}
                result => return result,
            }
        }
    }
}

/// An HTTP/2 client of the API that detects with pings when the server has vanished. All clients have the same type of
/// body, so the program contains hyper's generic code only once.
#[derive(Clone)]
pub struct Http2Client<C>(Client<C, Body>);

impl<C: Connect + Clone + Send + Sync + 'static> Http2Client<C> {
    pub fn new(connector: C) -> Self {
        let client = Client::builder(TokioExecutor::new())
            .http2_only(true)
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .http2_keep_alive_interval(HTTP2_KEEP_ALIVE)
            .http2_keep_alive_timeout(HTTP2_KEEP_ALIVE)
            .http2_keep_alive_while_idle(false)
            .build(connector);
        Self(client)
    }

    /// Sends a request in its own task, because hyper opens the shared connection inside the first request. A caller that
    /// stops polling its watch to send another request would otherwise block all requests forever. Dropping the future
    /// cancels the request.
    pub async fn send_request(&self, mut request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
        *request.uri_mut() = format!("https://{}{path}", pki::API_SERVER_DNS_NAME).parse()?;
        *request.version_mut() = http::Version::HTTP_2;
        let response = AbortOnDropHandle::new(tokio::spawn(self.0.request(request))).await??;
        Ok(response.map(Body::new))
    }
}

/// Opens TLS connections to the leader for hyper.
#[derive(Clone)]
struct LeaderConnector {
    dialer: LeaderDialer,
    tls: Arc<ClientConfig>,
    failed_connects: Arc<AtomicUsize>,
}

impl LeaderConnector {
    async fn open_stream(&self) -> Result<HyperTlsStream, BoxError> {
        let stream = self.dialer.connect_to_leader(true).await?;
        let name = ServerName::try_from(pki::API_SERVER_DNS_NAME)?;
        let handshake = TlsConnector::from(self.tls.clone()).connect(name, stream);
        Ok(HyperTlsStream(TokioIo::new(tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await??)))
    }
}

impl Service<Uri> for LeaderConnector {
    type Response = HyperTlsStream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<HyperTlsStream, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            this.open_stream().await.inspect_err(|_| {
                this.failed_connects.fetch_add(1, Ordering::SeqCst);
            })
        })
    }
}

/// Implements hyper's connection traits for a TLS stream.
pub struct HyperTlsStream(pub TokioIo<TlsStream<TcpStream>>);

impl Connection for HyperTlsStream {
    fn connected(&self) -> Connected {
        Connected::new().negotiated_h2()
    }
}

impl hyper::rt::Read for HyperTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: hyper::rt::ReadBufCursor<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl hyper::rt::Write for HyperTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::net::Ipv4Addr;

    use cluster::members::ClusterMember;
    use cluster::pki::{CertificateAndKey, CertificateAuthority};
    use futures::StreamExt;
    use hyper_util::server::conn::auto;
    use store::StoreStatus;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::sync::Notify;
    use tokio::task::JoinHandle;
    use tokio::time::timeout;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::keys::serving_certificate::ServingCertificate;
    use crate::peers::node_stream::STREAM_ACCEPTED;
    use cluster::member_roster::MemberRoster;

    /// The API port of a leader, on which a test accepts connections.
    struct FakeLeader {
        listener: TcpListener,
        tls: TlsAcceptor,
        _raft_status: watch::Sender<StoreStatus>,
    }

    impl FakeLeader {
        /// Waits until a client has sent its preface, and does not answer it.
        async fn read_preface(&self) -> TcpStream {
            let (mut stream, _) = self.listener.accept().await.unwrap();
            stream.read_exact(&mut [0; 8]).await.unwrap();
            stream
        }

        async fn accept(&self) -> tokio_rustls::server::TlsStream<TcpStream> {
            let mut stream = self.read_preface().await;
            stream.write_all(&[STREAM_ACCEPTED]).await.unwrap();
            self.tls.accept(stream).await.unwrap()
        }

        async fn serve_echo(self) {
            let stream = TokioIo::new(self.accept().await);
            let echo = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async {
                Ok::<_, Infallible>(Response::new(request.into_body()))
            });
            let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(stream, echo).await;
        }
    }

    async fn new_leader_and_client() -> (FakeLeader, RemoteApiClient) {
        let authority = CertificateAuthority::create("test").unwrap();
        let ca = &authority.certificate_and_key().certificate;
        let api =
            authority.sign_api_serving_certificate(&pki::generate_private_key().unwrap(), &[], &[]).unwrap();
        let server = pki::tls_server_config(
            ca,
            ServingCertificate::from_certificate_and_key(&api).unwrap(),
            false,
            &[b"h2"],
        )
        .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let key = pki::generate_private_key().unwrap();
        let (certificate, _) =
            authority.sign_node_certificate(&pki::create_signing_request(&key).unwrap(), "node1").unwrap();
        let tls = pki::tls_client_config(ca, &CertificateAndKey { certificate, key }, &[b"h2"]).unwrap();
        let leader = ClusterMember {
            name: "node2".into(),
            id: 2,
            addresses: vec![Ipv4Addr::LOCALHOST.into()],
            port,
            vote: true,
            key: String::new(),
            format: 0,
        };
        let (status_sender, status) =
            watch::channel(StoreStatus { id: 1, leader: Some(2), ..StoreStatus::default() });
        let dialer = LeaderDialer {
            own_raft_id: 1,
            roster: MemberRoster::new(vec![leader], 0),
            raft_status: status,
            leader_unreachable: Arc::default(),
        };
        let leader = FakeLeader { listener, tls: TlsAcceptor::from(server), _raft_status: status_sender };
        (leader, RemoteApiClient::new(dialer, watch::channel(tls).1))
    }

    /// Starts a request, which runs until it waits for the connection.
    async fn start_post(client: &RemoteApiClient) -> JoinHandle<Result<Response<Body>, BoxError>> {
        let (client, request) = (client.clone(), Request::post("/").body(Body::from("content")).unwrap());
        let task = tokio::spawn(async move { client.send_request(request).await });
        tokio::task::yield_now().await;
        task
    }

    #[tokio::test]
    async fn request_is_sent_after_the_one_that_connects_is_cancelled() {
        let (leader, client) = new_leader_and_client().await;
        let connecting_request = start_post(&client).await;
        let _unanswered_stream = leader.read_preface().await;
        let waiting_request = start_post(&client).await;
        connecting_request.abort();
        tokio::spawn(leader.serve_echo());
        let response = waiting_request.await.unwrap().unwrap();
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "content");
    }

    #[tokio::test]
    async fn request_is_sent_while_the_one_that_connects_is_not_polled() {
        let (leader, client) = new_leader_and_client().await;
        tokio::spawn(leader.serve_echo());
        let mut connecting_request = std::pin::pin!(client.send_request(Request::default()));
        assert!(futures::poll!(&mut connecting_request).is_pending());
        let response = timeout(Duration::from_secs(60), client.send_request(Request::default())).await;
        assert_eq!(response.expect("the request is not blocked").unwrap().status(), 200);
    }

    #[tokio::test]
    async fn requests_are_not_retried_if_the_leader_is_unreachable() {
        let (leader, client) = new_leader_and_client().await;
        let connecting_request = start_post(&client).await;
        let stream = leader.read_preface().await;
        let waiting_request = start_post(&client).await;
        let FakeLeader { listener, .. } = leader;
        drop((listener, stream));
        assert!(connecting_request.await.unwrap().is_err());
        assert!(waiting_request.await.unwrap().is_err());
        assert_eq!(client.failed_connects.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn leader_with_an_unknown_ca_is_recognized() {
        let (leader, mut client) = new_leader_and_client().await;
        let other = CertificateAuthority::create("other").unwrap();
        let identity = other.create_client_certificate("user", &[]).unwrap();
        let tls = pki::tls_client_config(&other.certificate_and_key().certificate, &identity, &[b"h2"]);
        client.tls = watch::channel(tls.unwrap()).1;
        let request = start_post(&client).await;
        let mut stream = leader.read_preface().await;
        stream.write_all(&[STREAM_ACCEPTED]).await.unwrap();
        assert!(leader.tls.accept(stream).await.is_err());
        let error = anyhow::anyhow!(request.await.unwrap().unwrap_err());
        assert!(crate::keys::sync::is_unknown_ca(&error), "{error:#}");
    }

    /// After a network partition, a connection can be open here and closed at the other end. Watches are
    /// mostly idle, so only the pings detect this.
    #[tokio::test]
    async fn watch_fails_when_the_leader_stops_responding() {
        let (leader, client) = new_leader_and_client().await;
        let stop_responding = Arc::new(Notify::new());
        let stopped_responding = stop_responding.clone();
        tokio::spawn(async move {
            let stream = leader.accept().await;
            let service = hyper::service::service_fn(|_| async {
                let event = futures::stream::once(async { Ok::<_, Infallible>("event") });
                Ok::<_, Infallible>(Response::new(Body::from_stream(event.chain(futures::stream::pending()))))
            });
            let builder = auto::Builder::new(TokioExecutor::new());
            let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
            tokio::select! {
                _ = &mut connection => {}
                // The connection stays open, but nothing responds.
                () = stopped_responding.notified() => std::future::pending().await,
            }
        });
        let response =
            client.send_request(Request::get("/watch").body(Body::empty()).unwrap()).await.unwrap();
        let mut body = response.into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "event");
        stop_responding.notify_one();
        let frame = timeout(HTTP2_KEEP_ALIVE * 3, body.frame()).await.expect("the watch fails");
        assert!(frame.unwrap().is_err());
    }
}
