//! Runs probes and lifecycle hooks: commands in the container, and HTTP, gRPC and TCP requests to the pod.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use grpc::{GrpcConnection, GrpcError};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Body;
use k8s_openapi::api::core::v1::{
    Container, ExecAction, GRPCAction, HTTPGetAction, LifecycleHandler, Probe as ProbeSpec, TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use runtime::{ExecSpec, RuntimeError};
use tcp_connections::send_http_request;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::state_machine::types::ProbeType;

pub const POST_START_HOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// The output of a probe or hook command beyond this size is discarded.
const MAX_COMMAND_OUTPUT_BYTES: u64 = 10 << 10;
const DEFAULT_PROBE_PERIOD: Duration = Duration::from_secs(10);
const PROBE_USER_AGENT: &str = "kube-probe/1.36";

/// The container that a probe or lifecycle hook is run for.
pub struct ProbeTarget {
    pub node: Arc<LocalNode>,
    pub container_id: String,
    pub pod_ip: IpAddr,
    pub container: Container,
}

/// Runs the probes of a container until the task is aborted, and passes each result to `report`. The startup
/// probe runs until it succeeds, then the other two run periodically.
///
/// Initial delays count from the start of the container. A container from before a restart of the agent may
/// have run for a while and have passed its startup probe.
pub async fn run_probes(
    target: ProbeTarget,
    (has_started, initial_age): (bool, Duration),
    report: impl Fn(&str, ProbeType, Result<(), ErrorMessage>) + Send,
) {
    let report = |kind: ProbeType, result: Result<(), ProbeError>| {
        report(&target.container.name, kind, result.map_err(|error| ErrorMessage::new(&error)));
    };
    let start = Instant::now();
    let age = || initial_age + start.elapsed();
    if let Some(spec) = target.container.startup_probe.clone().filter(|_| !has_started) {
        let mut ticker = ProbeTicker::new(&spec, age()).await;
        loop {
            let result = run_probe_once(&target, &spec).await;
            let has_succeeded = result.is_ok();
            report(ProbeType::Startup, result);
            if has_succeeded {
                break;
            }
            ticker.wait_for_next_period().await;
        }
    }
    let run_periodically = async |kind: ProbeType, spec: Option<ProbeSpec>| {
        let Some(spec) = spec else { return };
        let mut ticker = ProbeTicker::new(&spec, age()).await;
        loop {
            report(kind, run_probe_once(&target, &spec).await);
            ticker.wait_for_next_period().await;
        }
    };
    tokio::join!(
        run_periodically(ProbeType::Liveness, target.container.liveness_probe.clone()),
        run_periodically(ProbeType::Readiness, target.container.readiness_probe.clone()),
    );
}

struct ProbeTicker(tokio::time::Interval);

impl ProbeTicker {
    /// Waits for the initial delay, minus the time that the container has already run (`age`).
    async fn new(spec: &ProbeSpec, age: Duration) -> ProbeTicker {
        let initial_delay = positive_seconds(spec.initial_delay_seconds).unwrap_or_default();
        tokio::time::sleep(initial_delay.saturating_sub(age)).await;
        let mut interval =
            tokio::time::interval(positive_seconds(spec.period_seconds).unwrap_or(DEFAULT_PROBE_PERIOD));
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        interval.tick().await;
        ProbeTicker(interval)
    }

    async fn wait_for_next_period(&mut self) {
        self.0.tick().await;
    }
}

fn positive_seconds(value: Option<i32>) -> Option<Duration> {
    value.and_then(|value| u64::try_from(value).ok()).filter(|value| *value > 0).map(Duration::from_secs)
}

/// Why a probe or hook failed. The text is part of an event.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("missing probe handler: set exec, httpGet, tcpSocket or grpc")]
    NoHandler,
    #[error("timed out after {0}s")]
    ProbeTimeout(u64),
    #[error("the hook timed out")]
    HookTimeout,
    #[error(transparent)]
    Exec(#[from] RuntimeError),
    #[error("the exit code of the command is unknown")]
    UnknownExitCode,
    #[error("command exited with {0}")]
    ExitCode(i32),
    /// A command has failed with this output.
    #[error("{0}")]
    CommandOutput(String),
    #[error("invalid or unknown container port {0:?}")]
    UnknownPort(IntOrString),
    #[error("invalid port {0}")]
    InvalidPort(i32),
    #[error("dial tcp {host}:{port}")]
    Connect { host: String, port: u16, source: io::Error },
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error("{0}")]
    Http(#[from] hyper::Error),
    #[error("{0}")]
    InvalidHttpsRequest(#[source] reqwest::Error),
    /// The field is not a source, because its text would only add the URL to the cause.
    #[error("ServiceError: {}", find_cause(.0))]
    Https(reqwest::Error),
    #[error("HTTP probe failed with statuscode: {0}")]
    HttpStatus(u16),
    #[error("service unhealthy: its status is not SERVING")]
    NotServing,
    #[error("service unhealthy: rpc failed")]
    Rpc(#[from] GrpcError),
}

/// Returns the error that made a request fail, below those of `reqwest` itself.
fn find_cause(error: &reqwest::Error) -> &dyn Error {
    let mut causes = successors(Some(error as &dyn Error), |&error| error.source());
    causes.find(|error| !error.is::<reqwest::Error>()).unwrap_or(error)
}

async fn run_probe_once(target: &ProbeTarget, spec: &ProbeSpec) -> Result<(), ProbeError> {
    let timeout = positive_seconds(spec.timeout_seconds).unwrap_or(Duration::from_secs(1));
    let action_result = async {
        if let Some(action) = &spec.exec {
            exec_command(target, action).await
        } else if let Some(action) = &spec.http_get {
            check_http_get(target, action).await
        } else if let Some(action) = &spec.tcp_socket {
            check_tcp_socket(target, action).await
        } else if let Some(action) = &spec.grpc {
            check_grpc_health(target.pod_ip, action).await
        } else {
            Err(ProbeError::NoHandler)
        }
    };
    match tokio::time::timeout(timeout, action_result).await {
        Ok(result) => result,
        Err(_) => Err(ProbeError::ProbeTimeout(timeout.as_secs())),
    }
}

/// Runs a postStart or preStop hook.
pub async fn run_lifecycle_hook(
    target: &ProbeTarget,
    hook: &LifecycleHandler,
    timeout: Duration,
) -> Result<(), ProbeError> {
    let action_result = async {
        if let Some(action) = &hook.exec {
            exec_command(target, action).await
        } else if let Some(action) = &hook.http_get {
            check_http_get(target, action).await
        } else if let Some(action) = &hook.tcp_socket {
            check_tcp_socket(target, action).await
        } else if let Some(action) = &hook.sleep {
            tokio::time::sleep(crate::state_machine::pod_settings::duration_from_seconds(action.seconds))
                .await;
            Ok(())
        } else {
            Ok(())
        }
    };
    tokio::time::timeout(timeout, action_result).await.unwrap_or(Err(ProbeError::HookTimeout))
}

async fn exec_command(target: &ProbeTarget, action: &ExecAction) -> Result<(), ProbeError> {
    let command = action.command.clone().unwrap_or_default();
    let spec = ExecSpec { command, tty: false, stdin: false };
    let mut streams = target.node.runtime.exec_in_container(&target.container_id, spec).await?;
    let (stdout, stderr) =
        tokio::join!(read_command_output(streams.stdout.take()), read_command_output(streams.stderr.take()));
    let code = streams.exit.await.map_err(|_| ProbeError::UnknownExitCode)??;
    let text = format!("{stdout}{stderr}");
    match (code, text.trim()) {
        (0, _) => Ok(()),
        (code, "") => Err(ProbeError::ExitCode(code)),
        (_, text) => Err(ProbeError::CommandOutput(text.to_owned())),
    }
}

/// Returns the beginning of a command's output. The rest is read and discarded, so that a full pipe does not
/// block the command.
async fn read_command_output(stream: Option<Box<dyn AsyncRead + Send + Unpin>>) -> String {
    let mut bytes = Vec::new();
    if let Some(mut stream) = stream {
        // A read error counts as the end of the output.
        let _ = (&mut stream).take(MAX_COMMAND_OUTPUT_BYTES).read_to_end(&mut bytes).await;
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn resolve_container_port(container: &Container, port: &IntOrString) -> Result<u16, ProbeError> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => name.parse().ok().or_else(|| {
            let mut ports = container.ports.iter().flatten();
            ports.find(|port| port.name.as_deref() == Some(name)).map(|port| port.container_port)
        }),
    };
    number.and_then(|number| u16::try_from(number).ok()).ok_or_else(|| ProbeError::UnknownPort(port.clone()))
}

fn host_or_pod_ip(configured_host: Option<&str>, ip: IpAddr) -> String {
    configured_host.filter(|host| !host.is_empty()).map_or_else(|| ip.to_string(), str::to_owned)
}

async fn connect_tcp(host: &str, port: u16) -> Result<TcpStream, ProbeError> {
    let address = host.parse::<IpAddr>();
    let result = match address {
        Ok(ip) => TcpStream::connect(SocketAddr::new(ip, port)).await,
        Err(_) => TcpStream::connect((host, port)).await,
    };
    result.map_err(|source| ProbeError::Connect { host: host.to_owned(), port, source })
}

async fn check_tcp_socket(target: &ProbeTarget, action: &TCPSocketAction) -> Result<(), ProbeError> {
    let port = resolve_container_port(&target.container, &action.port)?;
    connect_tcp(&host_or_pod_ip(action.host.as_deref(), target.pod_ip), port).await.map(drop)
}

async fn check_http_get(target: &ProbeTarget, action: &HTTPGetAction) -> Result<(), ProbeError> {
    let port = resolve_container_port(&target.container, &action.port)?;
    send_http_get(host_or_pod_ip(action.host.as_deref(), target.pod_ip), port, action).await
}

async fn send_http_get(host: String, port: u16, action: &HTTPGetAction) -> Result<(), ProbeError> {
    let path = action.path.as_deref().unwrap_or_default();
    // Upstream accepts a path without its leading slash, too.
    let path = format!("/{}", path.strip_prefix('/').unwrap_or(path));
    let mut headers: Vec<_> = action.http_headers.iter().flatten().collect();
    headers.retain(|header| !header.name.eq_ignore_ascii_case("host"));
    let host_header =
        action.http_headers.iter().flatten().find(|header| header.name.eq_ignore_ascii_case("host"));
    let authority = host_header.map_or(format!("{host}:{port}"), |header| header.value.clone());
    let is_https = action.scheme.as_deref() == Some("HTTPS");
    let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    let url = if is_https { format!("https://{address}{path}") } else { path };
    let mut request = http::Request::get(url)
        .header("user-agent", PROBE_USER_AGENT)
        .header("accept", "*/*")
        .header("host", authority);
    for header in headers {
        request = request.header(&header.name, &header.value);
    }
    let status = if is_https {
        let request = request.body("")?;
        drain_response(send_without_tls_verification(request).await?).await
    } else {
        let request = request.body(Empty::<Bytes>::new())?;
        drain_response(send_http_request(connect_tcp(&host, port).await?, request).await?).await
    };
    if (200..400).contains(&status.as_u16()) { Ok(()) } else { Err(ProbeError::HttpStatus(status.as_u16())) }
}

/// Reads a response to its end and returns its status. The server would see a connection reset otherwise.
/// Read errors are ignored.
async fn drain_response<B: Body<Error: Into<Box<dyn Error + Send + Sync>>>>(
    response: http::Response<B>,
) -> http::StatusCode {
    let status = response.status();
    let _ = Limited::new(response.into_body(), 64 << 10).collect().await;
    status
}

/// Sends a request without verifying the server's certificate: a probe checks whether a server responds, not
/// its identity.
async fn send_without_tls_verification(
    request: http::Request<&'static str>,
) -> Result<http::Response<reqwest::Body>, ProbeError> {
    let client = reqwest::Client::builder()
        .tls_danger_accept_invalid_certs(true)
        .http1_only()
        .redirect(reqwest::redirect::Policy::none())
        .no_proxy()
        .build();
    let request = reqwest::Request::try_from(request).map_err(ProbeError::InvalidHttpsRequest)?;
    let client = client.map_err(ProbeError::InvalidHttpsRequest)?;
    Ok(client.execute(request).await.map_err(ProbeError::Https)?.into())
}

/// Checks with the grpc.health.v1 protocol whether a service is serving.
async fn check_grpc_health(ip: IpAddr, action: &GRPCAction) -> Result<(), ProbeError> {
    const SERVING: i32 = 1;
    let port = u16::try_from(action.port).map_err(|_| ProbeError::InvalidPort(action.port))?;
    let host = host_or_pod_ip(None, ip);
    let origin = format!("http://{host}:{port}").parse().map_err(http::Error::from)?;
    let mut connection = GrpcConnection::over_stream(connect_tcp(&host, port).await?, origin).await?;
    // Both messages have one field: the service's name, and its status. `prost` encodes single values in this way.
    let service = action.service.clone().unwrap_or_default();
    let status: i32 = connection.call("/grpc.health.v1.Health/Check", &service, PROBE_USER_AGENT).await?;
    if status == SERVING { Ok(()) } else { Err(ProbeError::NotServing) }
}

#[cfg(test)]
mod tests {
    use http_body_util::Full;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// Returns the text of an error as users see it.
    fn format_error(error: ProbeError) -> String {
        ErrorMessage::new(&error).to_string()
    }

    /// Starts a server that gives one response to a health check, and returns its port.
    async fn serve_health_response(response: &'static [u8]) -> i32 {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service =
                hyper::service::service_fn(async |request: http::Request<hyper::body::Incoming>| {
                    assert_eq!(request.uri().path(), "/grpc.health.v1.Health/Check");
                    assert_eq!(request.headers()["user-agent"], PROBE_USER_AGENT);
                    let message = request.into_body().collect().await.unwrap().to_bytes();
                    assert_eq!(*message, *b"\0\0\0\0\x05\x0a\x03web");
                    let trailers = http::HeaderMap::from_iter([(grpc::Status::GRPC_STATUS, 0.into())]);
                    let body = Full::new(Bytes::from_static(response));
                    http::Response::builder().body(body.with_trailers(async { Some(Ok(trailers)) }))
                });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server.serve_connection(TokioIo::new(stream), service).await
        });
        port.into()
    }

    #[tokio::test]
    async fn grpc_probe_succeeds_only_if_service_is_serving() {
        let check_health = async |response| {
            let action =
                GRPCAction { port: serve_health_response(response).await, service: Some("web".into()) };
            check_grpc_health(IpAddr::from([127, 0, 0, 1]), &action).await.map_err(format_error)
        };
        assert_eq!(check_health(&[0, 0, 0, 0, 2, 8, 1]).await, Ok(()));
        assert!(check_health(&[0, 0, 0, 0, 2, 8, 2]).await.unwrap_err().starts_with("service unhealthy"));
    }

    /// `python3 -m http.server` and the httpd of busybox close the connection like this.
    #[tokio::test]
    async fn http_probe_accepts_server_that_closes_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await.unwrap();
                stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello").await.unwrap();
            }
        });
        for _ in 0..20 {
            send_http_get("127.0.0.1".to_owned(), port, &HTTPGetAction::default()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn http_probe_path_may_lack_its_leading_slash() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for (path, expected) in
            [(None, "/"), (Some("/healthz?full"), "/healthz?full"), (Some("ready"), "/ready")]
        {
            let action = HTTPGetAction { path: path.map(str::to_owned), ..HTTPGetAction::default() };
            let serve_request = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap();
                stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
                String::from_utf8_lossy(&request[..length]).into_owned()
            };
            let (result, request) =
                tokio::join!(send_http_get("127.0.0.1".to_owned(), port, &action), serve_request);
            result.unwrap();
            assert!(request.starts_with(&format!("GET {expected} HTTP/1.1\r\n")), "{request}");
        }
    }

    #[tokio::test]
    async fn https_probe_accepts_any_certificate() {
        // In the agent, the container runtime installs this provider.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let pair = rcgen::generate_simple_self_signed(vec!["elsewhere.example".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(pair.signing_key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder().with_no_client_auth();
        let config = config.with_single_cert(vec![pair.cert.der().clone()], key).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tokio::spawn(async move {
            for code in ["200 OK", "302 Found\r\nLocation: /away", "503 Service Unavailable"] {
                let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request[..length]).to_lowercase();
                assert!(request.starts_with("get /healthz?full http/1.1\r\n"), "{request}");
                assert!(
                    request.contains("\r\nhost: web\r\n") && request.contains("\r\nuser-agent: kube-probe/")
                );
                let response = format!("HTTP/1.1 {code}\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let action: HTTPGetAction =
            serde_json::from_value(serde_json::json!({"port": port, "scheme": "HTTPS",
            "path": "/healthz?full", "httpHeaders": [{"name": "Host", "value": "web"}]}))
            .unwrap();
        let probe = async || send_http_get("127.0.0.1".to_owned(), port, &action).await.map_err(format_error);
        assert_eq!(probe().await, Ok(()));
        assert_eq!(probe().await, Ok(()), "a redirect is not followed");
        assert_eq!(probe().await.unwrap_err(), "HTTP probe failed with statuscode: 503");
        server.await.unwrap();
        assert_eq!(probe().await.unwrap_err(), "ServiceError: client error (Connect)");
    }
}
