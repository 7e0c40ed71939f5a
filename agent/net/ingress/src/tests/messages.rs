//! Unusual requests, responses and certificates.

use std::convert::Infallible;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::stream;
use http::{Request, Response, StatusCode};
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SingleCertAndKey;
use serde_json::json;
use tls_trust::{AcceptAnyServerCertificate, client_config_builder, load_certified_key};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::fixture::{TestProxy, ingress, service, start_application, start_server};
use super::protocols::{connect_with_tls, ingress_with_tls};

const VERSION_1_CERTIFICATE: &[u8] = include_bytes!("../../../../support/tls-trust/testdata/version-1.crt");
const VERSION_1_KEY: &[u8] = include_bytes!("../../../../support/tls-trust/testdata/version-1.key");

/// Forwards the requests for all hosts to this port.
fn start_proxy(protocol: &str, port: u16) -> TestProxy {
    let ingress = ingress("web", &[("backend-protocol", protocol)], &[("", "Prefix", "/", "web")]);
    TestProxy::start([vec![ingress], service("web", &[port])].concat())
}

async fn connect_http2<B>(proxy: &TestProxy) -> hyper::client::conn::http2::SendRequest<B>
where
    B: hyper::body::Body<Data = Bytes, Error = Infallible> + Send + Unpin + 'static,
{
    let stream = TokioIo::new(TcpStream::connect(proxy.http_address()).await.unwrap());
    let mut builder = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    let (sender, connection) = builder.max_header_list_size(1 << 20).handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

#[tokio::test]
async fn requests_without_exactly_one_host_are_refused() {
    let proxy = start_proxy("HTTP", start_application("web").await);
    for (request, status) in [
        ("GET / HTTP/1.1\r\nhost: a\r\n\r\n", "200"),
        ("GET / HTTP/1.0\r\n\r\n", "200"),
        ("GET / HTTP/1.1\r\n\r\n", "400"),
        ("GET / HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n", "400"),
    ] {
        let mut stream = TcpStream::connect(proxy.http_address()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut start = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut start).await.unwrap();
        assert!(start.ends_with(status.as_bytes()), "{request}: {}", String::from_utf8_lossy(&start));
    }
}

#[tokio::test]
async fn large_headers_pass_in_both_directions() {
    const FIELDS: usize = 200;
    let port = start_server(|request: Request<Incoming>| async move {
        let mut response = Response::new(Full::<Bytes>::default());
        for value in request.headers().get_all("x-echo") {
            response.headers_mut().append("set-cookie", value.clone());
        }
        response
    })
    .await;
    let request = || {
        let request = Request::get("http://a/").header("host", "a");
        let request =
            (0..FIELDS).fold(request, |request, index| request.header("x-echo", format!("{index:0200}")));
        request.body(Full::<Bytes>::default()).unwrap()
    };
    for protocol in ["HTTP", "GRPC"] {
        let proxy = start_proxy(protocol, port);
        let stream = TokioIo::new(TcpStream::connect(proxy.http_address()).await.unwrap());
        let mut builder = hyper::client::conn::http1::Builder::new();
        let (mut http1, connection) = builder.max_headers(2 * FIELDS).handshake(stream).await.unwrap();
        tokio::spawn(connection);
        for response in
            [http1.send_request(request()).await, connect_http2(&proxy).await.send_request(request()).await]
        {
            let response = response.unwrap();
            assert_eq!(response.status(), StatusCode::OK, "{protocol}");
            assert_eq!(response.headers().get_all("set-cookie").iter().count(), FIELDS, "{protocol}");
        }
    }
}

/// The application closes the connection with unread data, so its kernel resets it.
async fn start_refusing_application() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            stream.read_exact(&mut [0; 1024]).await.unwrap();
            stream.write_all(b"HTTP/1.1 401 Unauthorized\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        }
    });
    port
}

/// The order of the failed write and the response varies, so each combination is repeated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_responses_to_uploads_arrive() {
    static PART: [u8; 16 << 10] = [7; 16 << 10];
    let refuse = |_| async { Response::builder().status(401).body(Full::<Bytes>::default()).unwrap() };
    let upload = || {
        let parts = (0..1000).map(|_| Ok::<_, Infallible>(Frame::data(Bytes::from_static(&PART))));
        Request::put("http://a/").header("host", "a").body(StreamBody::new(stream::iter(parts))).unwrap()
    };
    for (protocol, port) in
        [("HTTP", start_refusing_application().await), ("GRPC", start_server(refuse).await)]
    {
        let proxy = start_proxy(protocol, port);
        for _ in 0..20 {
            assert_eq!(proxy.send(upload()).await.status, StatusCode::UNAUTHORIZED, "{protocol}");
            let response = connect_http2(&proxy).await.send_request(upload()).await.unwrap();
            assert_eq!(response.status(), StatusCode::UNAUTHORIZED, "{protocol}");
        }
    }
}

#[tokio::test]
async fn streams_are_not_reset_together_with_an_early_response() {
    let proxy = TestProxy::start(vec![ingress("web", &[], &[("a", "Prefix", "/", "web")])]);
    let stream = TcpStream::connect(proxy.http_address()).await.unwrap();
    let (mut sender, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let start = std::time::Instant::now();
    let (response, mut upload) =
        sender.send_request(Request::put("http://b/").body(()).unwrap(), false).unwrap();
    assert_eq!(response.await.unwrap().status(), StatusCode::NOT_FOUND);
    let reason = std::future::poll_fn(|cx| upload.poll_reset(cx)).await.unwrap();
    assert_eq!(reason, h2::Reason::NO_ERROR);
    assert!(start.elapsed().as_secs() >= 1, "the client has time to read the response");
}

#[tokio::test]
async fn secrets_can_have_certificates_of_version_1() {
    let secret = json!({"kind": "Secret", "metadata": {"namespace": "shop", "name": "old"}, "data": {
        "tls.crt": BASE64_STANDARD.encode(VERSION_1_CERTIFICATE), "tls.key": BASE64_STANDARD.encode(VERSION_1_KEY)}});
    let proxy = TestProxy::start(vec![ingress_with_tls("old", "old.test", "old"), secret]);
    let config = client_config_builder(AcceptAnyServerCertificate::default()).with_no_client_auth();
    let stream = connect_with_tls(&proxy, &Arc::new(config), "old.test").await.unwrap();
    let certificate = CertificateDer::from_pem_slice(VERSION_1_CERTIFICATE).unwrap();
    assert_eq!(stream.get_ref().1.peer_certificates().unwrap(), [certificate]);
}

#[tokio::test]
async fn applications_can_have_certificates_of_version_1() {
    let chain = vec![CertificateDer::from_pem_slice(VERSION_1_CERTIFICATE).unwrap()];
    let key = load_certified_key(chain, PrivateKeyDer::from_pem_slice(VERSION_1_KEY).unwrap()).unwrap();
    let config = ServerConfig::builder_with_provider(tls_trust::crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = start_proxy("HTTPS", listener.local_addr().unwrap().port());
    tokio::spawn(async move {
        let mut stream = TlsAcceptor::from(Arc::new(config)).accept(listener.accept().await?.0).await?;
        stream.read_u8().await?;
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        stream.shutdown().await
    });
    assert_eq!(proxy.get("a", "/").await.status, StatusCode::NO_CONTENT);
}
