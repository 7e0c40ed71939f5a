//! Clients that send too many requests or stall, and those that only look similar.

use std::convert::Infallible;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use h2::client::{ResponseFuture, SendRequest};
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use ingress_server::IngressPorts;
use ingress_server::limits::memory_budget::{ClientLimits, MemoryBudget};
use ingress_server::limits::message_limits::CONNECTION_BYTES;
use ingress_server::serving::endpoint_connections::{IDLE_CONNECTIONS_PER_ENDPOINT, SHARED_IDLE_CONNECTIONS};
use ingress_server::serving::port_listeners::MAX_CONNECTIONS;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Barrier, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::fixture::{TestProxy, free_port, ingress, service, start_server};

const NEVER: Duration = Duration::from_secs(3600);
const SOON: Duration = Duration::from_millis(300);
const LIMITS: ClientLimits = ClientLimits {
    total_bytes: 3500 << 10,
    stall_timeout: NEVER,
    shortage_stall_timeout: NEVER,
    queue_timeout: NEVER,
};
const SHORT_TIMEOUTS: ClientLimits =
    ClientLimits { total_bytes: 40 << 20, stall_timeout: SOON, shortage_stall_timeout: SOON, ..LIMITS };
static PART: [u8; 16 << 10] = [7; 16 << 10];

/// A proxy that trusts 127.0.0.1. The hosts `web.test` and `grpc.test` have the same application, with HTTP/1 and HTTP/2.
/// It reads the request, and sends as many parts as the path says. `/poll` waits for `answer_polls`. `echo.test` upgrades
/// the connection and returns all data. `single.test` is like `web.test`, but allows each client one request at a time.
struct LimitedProxy {
    proxy: TestProxy,
    /// Has a receiver for each request that the application still works on.
    open_requests: watch::Sender<()>,
    answer_polls: CancellationToken,
}

impl LimitedProxy {
    async fn start(limits: ClientLimits) -> Self {
        let (open_requests, answer_polls) = (watch::Sender::new(()), CancellationToken::new());
        let (requests, polls) = (open_requests.clone(), answer_polls.clone());
        let port = start_server(move |request: Request<Incoming>| {
            let (is_open, polls) = (requests.subscribe(), polls.clone());
            async move {
                let path = request.uri().path().to_owned();
                let _ = request.into_body().collect().await;
                if path == "/poll" {
                    polls.cancelled().await;
                }
                let parts = stream::iter(0..path[1..].parse::<u32>().unwrap_or(0)).map(move |_| {
                    let _ = &is_open;
                    Ok::<_, Infallible>(Frame::data(Bytes::from_static(&PART)))
                });
                Response::new(StreamBody::new(parts))
            }
        })
        .await;
        let ingresses = vec![
            ingress("web", &[], &[("web.test", "Prefix", "/", "web"), ("echo.test", "Prefix", "/", "echo")]),
            ingress("grpc", &[("backend-protocol", "GRPC")], &[("grpc.test", "Prefix", "/", "web")]),
            ingress("single", &[("limit-connections", "1")], &[("single.test", "Prefix", "/", "web")]),
        ];
        let objects = [ingresses, service("web", &[port]), service("echo", &[start_echo().await])].concat();
        let ports = IngressPorts { http: free_port(), https: free_port() };
        let trusted = vec!["127.0.0.1/32".parse().unwrap()];
        let mut proxy = TestProxy::prepare_with_trusted_proxies(objects, ports, trusted);
        proxy.listeners.budget = MemoryBudget::new(limits, proxy.handler.trusted_proxies.clone());
        proxy.open_ports();
        Self { proxy, open_requests, answer_polls }
    }

    /// Connects for a client with the PROXY protocol, or without a client as an HTTP proxy.
    async fn connect(&self, client: Option<&str>, first_bytes: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.proxy.http_address()).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let header = client.map(|client| format!("PROXY TCP6 {client} ::1 5000 80\r\n")).unwrap_or_default();
        stream.write_all((header + first_bytes).as_bytes()).await.unwrap();
        stream
    }

    /// A stream that is not read does not block the others.
    async fn connect_http2(&self, client: Option<&str>) -> SendRequest<Bytes> {
        let mut builder = h2::client::Builder::new();
        let handshake =
            builder.initial_connection_window_size(1 << 30).handshake(self.connect(client, "").await);
        let (sender, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        sender
    }

    async fn upgrade(&self) -> TcpStream {
        let request =
            "GET / HTTP/1.1\r\nhost: echo.test\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
        let mut stream = self.connect(Some("192.0.2.1"), request).await;
        read_header(&mut stream).await;
        stream
    }

    /// Returns when the proxy has ended a new upload that pauses. So earlier transfers have passed the same timeout.
    async fn wait_for_stall_timeout(&self) {
        let request = "POST /0 HTTP/1.1\r\nhost: web.test\r\ncontent-length: 9\r\n\r\nx";
        assert_eq!(self.connect(Some("192.0.2.9"), request).await.read(&mut [0]).await.unwrap_or(0), 0);
    }

    async fn wait_for_used_bytes(&self, is_expected: impl Fn(usize) -> bool) {
        while !is_expected(self.proxy.listeners.budget.used_bytes()) {
            sleep(Duration::from_millis(5)).await;
        }
    }
}

async fn start_echo() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                read_header(&mut stream).await;
                stream
                    .write_all(b"HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
                    .await?;
                let (mut reader, mut writer) = stream.split();
                tokio::io::copy(&mut reader, &mut writer).await
            });
        }
    });
    port
}

async fn read_header(stream: &mut TcpStream) -> String {
    let mut header = Vec::new();
    while !header.ends_with(b"\r\n\r\n") {
        header.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(header).unwrap()
}

/// `client` only counts on the connection of an HTTP proxy.
async fn get(sender: &SendRequest<Bytes>, client: &str, url: &str) -> ResponseFuture {
    let request = Request::get(url).header("x-forwarded-for", client).body(()).unwrap();
    sender.clone().ready().await.unwrap().send_request(request, true).unwrap().0
}

/// Returns the length of a successful response.
async fn download(response: ResponseFuture) -> Result<usize, h2::Error> {
    let (head, mut body) = response.await?.into_parts();
    assert_eq!(head.status, StatusCode::OK);
    let mut length = 0;
    while let Some(data) = body.data().await.transpose()? {
        length += data.len();
        body.flow_control().release_capacity(data.len())?;
    }
    Ok(length)
}

async fn within_a_minute(test: impl Future<Output = ()>) {
    timeout(Duration::from_secs(60), test).await.expect("the test ends");
}

#[tokio::test]
async fn unread_downloads_are_limited_for_each_client() {
    for (host, uses_proxy_protocol) in [("web", true), ("grpc", true), ("web", false)] {
        let proxy = LimitedProxy::start(ClientLimits { queue_timeout: SOON, ..LIMITS }).await;
        let mut responses = Vec::new();
        for client in ["2001:db8::1", "2001:db8::2", "2001:db8::3"] {
            let sender = proxy.connect_http2(uses_proxy_protocol.then_some(client)).await;
            let mut requests = Vec::new();
            for _ in 0..50 {
                requests.push(get(&sender, client, &format!("http://{host}.test/100000")).await);
            }
            responses.extend(join_all(requests).await.into_iter().map(Result::unwrap));
        }
        let count = |status| responses.iter().filter(|response| response.status() == status).count();
        let (served, refused) = (count(StatusCode::OK), count(StatusCode::TOO_MANY_REQUESTS));
        assert!((10..50).contains(&served) && served + refused == 150, "{host}: {served} and {refused}");
        let other = "2001:db8:0:1::1";
        let sender = proxy.connect_http2(uses_proxy_protocol.then_some(other)).await;
        let requests = join_all((0..5).map(|_| get(&sender, other, "http://web.test/2"))).await;
        for length in join_all(requests.into_iter().map(download)).await {
            assert_eq!(length.unwrap(), 2 * PART.len());
        }
    }
}

/// Browsers behind one router request more images than fit into their share.
#[tokio::test]
async fn requests_wait_until_their_client_has_room() {
    let proxy = LimitedProxy::start(LIMITS).await;
    let mut downloads = Vec::new();
    for _ in 0..2 {
        let sender = proxy.connect_http2(Some("192.0.2.1")).await;
        for _ in 0..25 {
            downloads.push(download(get(&sender, "", "http://web.test/8").await));
        }
    }
    within_a_minute(async {
        for length in join_all(downloads).await {
            assert_eq!(length.unwrap(), 8 * PART.len());
        }
        proxy.wait_for_used_bytes(|bytes| bytes == 0).await;
    })
    .await;
}

#[tokio::test]
async fn paused_downloads_continue() {
    let proxy = LimitedProxy::start(SHORT_TIMEOUTS).await;
    let client = Some("192.0.2.1");
    within_a_minute(async {
        let sender = proxy.connect_http2(client).await;
        let streams =
            [get(&sender, "", "http://web.test/500").await, get(&sender, "", "http://grpc.test/500").await];
        let mut http1 = proxy.connect(client, "GET /500 HTTP/1.0\r\nhost: single.test\r\n\r\n").await;
        read_header(&mut http1).await;
        for _ in 0..3 {
            proxy.wait_for_stall_timeout().await;
        }
        assert_eq!(http1.read_to_end(&mut Vec::new()).await.unwrap(), 500 * PART.len());
        for stream in streams {
            assert_eq!(download(stream).await.unwrap(), 500 * PART.len());
        }
    })
    .await;
}

#[tokio::test]
async fn paused_download_ends_when_the_limit_of_its_route_refuses_a_request() {
    let proxy = LimitedProxy::start(SHORT_TIMEOUTS).await;
    within_a_minute(async {
        let mut paused =
            proxy.connect(Some("192.0.2.1"), "GET /100000 HTTP/1.1\r\nhost: single.test\r\n\r\n").await;
        assert!(read_header(&mut paused).await.starts_with("HTTP/1.1 200"));
        let sender = proxy.connect_http2(Some("192.0.2.1")).await;
        while get(&sender, "", "http://single.test/0").await.await.unwrap().status() != StatusCode::OK {
            sleep(Duration::from_millis(20)).await;
        }
        paused.ready(Interest::ERROR).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn paused_downloads_leave_streams_of_an_endpoint_to_others() {
    let proxy = LimitedProxy::start(SHORT_TIMEOUTS).await;
    within_a_minute(async {
        let sender = proxy.connect_http2(Some("192.0.2.1")).await;
        let _paused = get(&sender, "", "http://grpc.test/100000").await.await.unwrap();
        let _other_requests = vec![proxy.proxy.listeners.budget.endpoint_stream.clone(); 99];
        proxy.open_requests.closed().await;
    })
    .await;
}

/// Paused downloads only react to a lack of memory.
#[test]
fn memory_runs_out_before_connections() {
    assert!(ClientLimits::default().total_bytes <= MAX_CONNECTIONS * CONNECTION_BYTES);
}

#[tokio::test]
async fn stalled_transfers_end_and_silent_ones_continue_while_memory_is_scarce() {
    let proxy = LimitedProxy::start(SHORT_TIMEOUTS).await;
    let client = Some("192.0.2.1");
    within_a_minute(async {
        let mut idle_websocket = proxy.upgrade().await;
        let mut long_poll = proxy.connect(client, "GET /poll HTTP/1.1\r\nhost: web.test\r\n\r\n").await;
        let mut sender = proxy.connect_http2(client).await;
        let call = Request::post("http://grpc.test/0").body(()).unwrap();
        let (grpc_response, mut grpc_stream) = sender.send_request(call, false).unwrap();

        let unread_stream = get(&sender, "", "http://web.test/100000").await;
        let unread = proxy.connect(client, "GET /100000 HTTP/1.1\r\nhost: web.test\r\n\r\n").await;
        let mut upload =
            proxy.connect(client, "POST /0 HTTP/1.1\r\nhost: web.test\r\ncontent-length: 9\r\n\r\nx").await;
        let mut unread_websocket = proxy.upgrade().await;
        let budget = &proxy.proxy.listeners.budget;
        let mut other_clients = budget.empty_charge(budget.client_key([192, 0, 2, 2].into()));
        other_clients.resize(SHORT_TIMEOUTS.total_bytes / 4 * 3);
        while unread_websocket.write_all(&PART).await.is_ok() {}
        assert_eq!(upload.read(&mut [0]).await.unwrap_or(0), 0);
        while proxy.open_requests.receiver_count() != 2 {
            sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(download(unread_stream).await.unwrap_err().reason(), Some(h2::Reason::CANCEL));
        // The client learns of the end without reading what the kernel has kept for it.
        unread.ready(Interest::ERROR).await.unwrap();
        assert_eq!(unread.take_error().unwrap().unwrap().kind(), ErrorKind::ConnectionReset);

        idle_websocket.write_u8(7).await.unwrap();
        assert_eq!(idle_websocket.read_u8().await.unwrap(), 7);
        proxy.answer_polls.cancel();
        assert!(read_header(&mut long_poll).await.starts_with("HTTP/1.1 200"));
        grpc_stream.send_data(Bytes::new(), true).unwrap();
        download(grpc_response).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn stalled_connections_make_room_in_a_shortage() {
    let proxy = LimitedProxy::start(ClientLimits { shortage_stall_timeout: SOON, ..LIMITS }).await;
    within_a_minute(async {
        let mut long_poll =
            proxy.connect(Some("192.0.2.1"), "GET /poll HTTP/1.1\r\nhost: web.test\r\n\r\n").await;
        let sender = proxy.connect_http2(Some("192.0.2.1")).await;
        let requests = join_all((0..60).map(|_| get(&sender, "", "http://web.test/100000"))).await;
        assert!(join_all(requests).await.iter().any(Result::is_err), "the connection is closed");
        proxy.wait_for_used_bytes(|bytes| bytes < 100 << 10).await;
        proxy.answer_polls.cancel();
        assert!(read_header(&mut long_poll).await.starts_with("HTTP/1.1 200"));
    })
    .await;
}

#[tokio::test]
async fn incomplete_headers_are_charged() {
    let proxy = LimitedProxy::start(LIMITS).await;
    let header = format!("GET / HTTP/1.1\r\ncookie: {}", "x".repeat(60 << 10));
    let connections = join_all((0..10).map(|_| proxy.connect(Some("192.0.2.1"), &header))).await;
    within_a_minute(async {
        proxy.wait_for_used_bytes(|bytes| bytes >= 10 * header.len()).await;
        drop(connections);
        proxy.wait_for_used_bytes(|bytes| bytes == 0).await;
    })
    .await;
}

#[tokio::test]
async fn downloads_stay_complete_when_their_buffers_grow() {
    let proxy = LimitedProxy::start(LIMITS).await;
    let sender = proxy.connect_http2(Some("192.0.2.1")).await;
    for url in ["http://web.test/300", "http://grpc.test/300"] {
        assert_eq!(download(get(&sender, "", url).await).await.unwrap(), 300 * PART.len());
    }
    assert_eq!(proxy.proxy.get("web.test", "/300").await.body.len(), 300 * PART.len());
}

/// Starts an application that answers when it has `parallel` requests. Returns its port and its number of connections.
async fn start_counting_application(parallel: usize) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (port, count) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)));
    let (connections, barrier) = (count.clone(), Arc::new(Barrier::new(parallel)));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            connections.fetch_add(1, Ordering::Relaxed);
            let barrier = barrier.clone();
            tokio::spawn(async move {
                while stream.peek(&mut [0]).await.is_ok_and(|length| length > 0) {
                    read_header(&mut stream).await;
                    barrier.wait().await;
                    stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
                }
            });
        }
    });
    (port, count)
}

#[tokio::test]
async fn busy_endpoints_share_further_idle_connections() {
    let parallel = IDLE_CONNECTIONS_PER_ENDPOINT + SHARED_IDLE_CONNECTIONS * 3 / 4;
    let (port_a, connections_a) = start_counting_application(parallel).await;
    let (port_b, connections_b) = start_counting_application(parallel).await;
    let routes = vec![ingress("web", &[], &[("a", "Prefix", "/", "a"), ("b", "Prefix", "/", "b")])];
    let proxy = TestProxy::start([routes, service("a", &[port_a]), service("b", &[port_b])].concat());
    within_a_minute(async {
        for host in ["a", "a", "b", "b"] {
            for response in join_all((0..parallel).map(|_| proxy.get(host, "/"))).await {
                assert_eq!(response.body, "ok");
            }
        }
    })
    .await;
    assert_eq!(connections_a.load(Ordering::Relaxed), parallel);
    assert_eq!(connections_b.load(Ordering::Relaxed), parallel + SHARED_IDLE_CONNECTIONS / 2);
}
