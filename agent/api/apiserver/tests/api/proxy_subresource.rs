//! Tests of the `proxy` subresource of pods, services and nodes.

use super::admission_webhooks::{CertificateKind, server_tls_config};
use super::*;
use hyper::service::service_fn;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;

const SERVICES_PATH: &str = "/api/v1/namespaces/default/services";

/// An address of this host that is not a loopback address, because the proxy refuses loopback addresses.
/// Connecting a UDP socket sends nothing.
pub(super) fn non_loopback_address() -> IpAddr {
    let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect("203.0.113.1:9").expect("this host has a route");
    socket.local_addr().unwrap().ip()
}

/// Returns an HTML page for `/page`, echoes upgraded streams, and otherwise describes the request.
async fn handle_backend_request(
    mut request: Request<hyper::body::Incoming>,
) -> Result<http::Response<Body>, Infallible> {
    if request.uri().path() == "/page" {
        let page = r#"<a href="/x">x</a><a href="y">y</a>"#;
        let accepted_encodings = request.headers().get(header::ACCEPT_ENCODING).cloned();
        let response = http::Response::builder()
            .header(header::CONTENT_TYPE, "text/html; charset=utf-8")
            .header("x-accepted", accepted_encodings.unwrap_or(http::HeaderValue::from_static("-")));
        return Ok(response.body(Body::from(page)).unwrap());
    }
    if let Some(protocol) = request.headers().get(header::UPGRADE).cloned() {
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            let mut word = [0; 4];
            stream.read_exact(&mut word).await.unwrap();
            stream.write_all(&word).await.unwrap();
        });
        let response = http::Response::builder().status(101).header(header::UPGRADE, protocol);
        return Ok(response.header(header::CONNECTION, "Upgrade").body(Body::empty()).unwrap());
    }
    let headers = request.headers();
    let header = |name: &str| headers.get(name).map_or("-", |value| value.to_str().unwrap()).to_owned();
    let description = format!(
        "{} {} {} {} {} ",
        request.method(),
        request.uri(),
        header("authorization"),
        header("impersonate-user"),
        header("x-forwarded-uri")
    );
    let location = format!("http://{}/elsewhere", header("host"));
    let request_body = request.into_body().collect().await.unwrap().to_bytes();
    let body = format!("{description}{}", String::from_utf8_lossy(&request_body));
    Ok(http::Response::builder()
        .status(202)
        .header(header::LOCATION, location)
        .body(Body::from(body))
        .unwrap())
}

async fn serve_connection(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
    let connection = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service_fn(handle_backend_request));
    let _ = connection.with_upgrades().await;
}

/// Starts an HTTP or HTTPS server on this host, and returns its address.
async fn start_backend(uses_tls: bool) -> SocketAddr {
    let listener = TcpListener::bind((non_loopback_address(), 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (config, _) = server_tls_config(CertificateKind::SelfSigned, "other.example");
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                if !uses_tls {
                    serve_connection(stream).await;
                } else if let Ok(stream) = acceptor.accept(stream).await {
                    serve_connection(stream).await;
                }
            });
        }
    });
    address
}

/// Creates a running pod with this IP address and container port.
async fn create_pod_at_address(server: &TestApiServer, name: &str, address: SocketAddr) {
    let mut pod = pod_manifest(name);
    pod["spec"]["nodeName"] = "n1".into();
    pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": address.port()}]);
    server.create_object(PODS_PATH, pod).await;
    let status = json!({"status": {"phase": "Running", "podIP": address.ip().to_string()}});
    server.patch(&format!("{PODS_PATH}/{name}/status"), "merge", status).await.expect_code(200);
}

#[tokio::test]
async fn pod_proxy_forwards_requests_without_credentials() {
    let server = TestApiServer::new().await;
    let address = start_backend(false).await;
    create_pod_at_address(&server, "web", address).await;
    let prefix = format!("{PODS_PATH}/web/proxy");
    for (method, verb) in
        [(Method::GET, "GET"), (Method::PUT, "PUT"), (Method::DELETE, "DELETE"), (Method::OPTIONS, "OPTIONS")]
    {
        let path = format!("{prefix}/a//b%2F?c=d%20e");
        let mut request = admin_request(method, &path, Body::from("body"));
        request.headers_mut().insert(header::HOST, "api".parse().unwrap());
        request.headers_mut().insert("authorization", "Basic c2VjcmV0".parse().unwrap());
        request.headers_mut().insert("impersonate-user", "system:admin".parse().unwrap());
        request.headers_mut().insert("impersonate-group", "system:masters".parse().unwrap());
        let response = server.send_request(request).await;
        assert_eq!(response.headers[header::LOCATION], format!("{prefix}/elsewhere"));
        let expected = format!("{verb} /a//b%2F?c=d%20e - - {prefix}/a//b%2F body");
        assert_eq!(response.expect_code(202), expected);
    }
    let redirect = server.get(&format!("{prefix}?a=b")).await;
    assert_eq!(
        (redirect.code, redirect.headers[header::LOCATION].to_str().unwrap()),
        (301, format!("{prefix}/?a=b").as_str())
    );
    let description =
        server.get(&format!("{PODS_PATH}/web:{}/proxy/x", address.port())).await.expect_code(202);
    assert!(json_string(&description).starts_with("GET /x "));
    let https_address = start_backend(true).await;
    let path = format!("{PODS_PATH}/https:web:{}/proxy/s", https_address.port());
    assert!(json_string(&server.get(&path).await.expect_code(202)).starts_with("GET /s "));
}

#[tokio::test]
async fn pod_proxy_rewrites_absolute_links_in_html() {
    let server = TestApiServer::new().await;
    create_pod_at_address(&server, "web", start_backend(false).await).await;
    let path = format!("{PODS_PATH}/web/proxy/page");
    let mut request = admin_request(Method::GET, &path, Body::empty());
    request.headers_mut().insert(header::ACCEPT_ENCODING, "gzip, deflate, br".parse().unwrap());
    let response = server.send_request(request).await;
    assert_eq!(response.headers["x-accepted"], "gzip");
    assert!(!response.headers.contains_key(header::CONTENT_LENGTH));
    let expected = format!(r#"<a href="{PODS_PATH}/web/proxy/x">x</a><a href="y">y</a>"#);
    assert_eq!(response.expect_code(200), expected);
}

#[tokio::test]
async fn service_proxy_connects_to_a_ready_endpoint() {
    let server = TestApiServer::new().await;
    let address = start_backend(false).await;
    let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [
        {"name": "http", "port": 80, "targetPort": address.port()}, {"name": "other", "port": 81}]}});
    server.create_object(SERVICES_PATH, service).await;
    let (reason, message) = server.get(&format!("{SERVICES_PATH}/web:80/proxy/")).await.expect_failure(503);
    assert_eq!(
        (reason.as_str(), message.as_str()),
        ("ServiceUnavailable", "no endpoints available for service \"web\"")
    );
    let slice = json!({"metadata": {"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
        "endpoints": [{"addresses": [address.ip().to_string()]}], "ports": [{"name": "http", "port": address.port(), "protocol": "TCP"}]});
    server.create_object("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await;
    for name in ["web:80", "web:http", "http:web:http"] {
        let description =
            json_string(&server.get(&format!("{SERVICES_PATH}/{name}/proxy/a")).await.expect_code(202));
        assert!(description.starts_with("GET /a "), "{description}");
    }
    let (_, message) = server.get(&format!("{SERVICES_PATH}/web:82/proxy/")).await.expect_failure(503);
    assert_eq!(message, "no service port 82 found for service \"web\"");
    server.get(&format!("{SERVICES_PATH}/none/proxy/")).await.expect_failure(404);
}

#[tokio::test]
async fn pod_proxy_relays_upgraded_streams() {
    let server = TestApiServer::new().await;
    create_pod_at_address(&server, "web", start_backend(false).await).await;
    let mut sender = server.open_connection().await;
    let request = Request::builder()
        .uri(format!("{PODS_PATH}/web/proxy/socket"))
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .body(Body::empty())
        .unwrap();
    let mut response = sender.send_request(request).await.unwrap();
    assert_eq!(response.status(), 101);
    let mut stream = TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap());
    stream.write_all(b"ping").await.unwrap();
    let mut word = [0; 4];
    stream.read_exact(&mut word).await.unwrap();
    assert_eq!(&word, b"ping");
}

#[tokio::test]
async fn proxy_errors_explain_what_failed() {
    let server = TestApiServer::new().await;
    let closed_address = TcpListener::bind((non_loopback_address(), 0)).await.unwrap().local_addr().unwrap();
    create_pod_at_address(&server, "down", closed_address).await;
    let (reason, message) = server.get(&format!("{PODS_PATH}/down/proxy/")).await.expect_failure(503);
    assert_eq!(reason, "ServiceUnavailable");
    assert!(
        message.starts_with(&format!(
            "error trying to reach service: dial tcp {closed_address}: Connection refused"
        )),
        "{message}"
    );
    // The proxy must not give access to the loopback addresses of this host.
    create_pod_at_address(&server, "sly", "127.0.0.1:6443".parse().unwrap()).await;
    assert_eq!(
        server.get(&format!("{PODS_PATH}/sly/proxy/")).await.expect_failure(400).1,
        "address not allowed"
    );
    server.create_object(PODS_PATH, pod_manifest("young")).await;
    assert_eq!(
        server.get(&format!("{PODS_PATH}/young:80/proxy/")).await.expect_failure(400).1,
        "address not allowed"
    );
    assert_eq!(
        server.get(&format!("{PODS_PATH}/ftp:x:1/proxy/")).await.expect_failure(400).1,
        "invalid pod request \"ftp:x:1\""
    );
    // A user without permission for `pods/proxy` is refused.
    let mut request = admin_request(Method::GET, &format!("{PODS_PATH}/down/proxy/"), Body::empty());
    request.extensions_mut().insert(User { name: "eve".into(), ..User::default() });
    let (_, message) = server.send_request(request).await.expect_failure(403);
    assert!(message.contains("cannot get resource \"pods/proxy\" in API group \"\""), "{message}");
    server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let (_, message) = server.get("/api/v1/nodes/n1/proxy/healthz").await.expect_failure(503);
    assert_eq!(message, "error trying to reach service: no route to host");
}

#[tokio::test]
async fn node_proxy_forwards_the_path_to_the_kubelet() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(RequestEchoKubelets), 64).await;
    server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    for name in ["n1", "n1:10250", "https:n1:10250"] {
        let description = json_string(
            &server.get(&format!("/api/v1/nodes/{name}/proxy/stats/summary?a=b")).await.expect_code(202),
        );
        assert!(description.starts_with("GET /stats/summary?a=b "), "{description}");
    }
}

/// Connects to kubelets that answer with a description of each request.
struct RequestEchoKubelets;

#[async_trait::async_trait]
impl KubeletConnector for RequestEchoKubelets {
    async fn connect(&self, node: &Value) -> std::io::Result<Box<dyn BidirectionalStream>> {
        assert_eq!(node["metadata"]["name"], "n1");
        let (client_stream, server_stream) = tokio::io::duplex(4096);
        tokio::spawn(serve_connection(server_stream));
        Ok(Box::new(client_stream))
    }
}
