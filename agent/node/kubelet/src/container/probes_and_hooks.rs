//! Runs probes and lifecycle hooks: commands in the container, and HTTP, gRPC and TCP requests to the pod.

mod http_get;
mod schedule;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use grpc::{GrpcConnection, GrpcError};
use k8s_openapi::api::core::v1::{
    Container, ExecAction, GRPCAction, HTTPGetAction, LifecycleHandler, Pod, Probe as ProbeSpec,
    TCPSocketAction,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use resources::rules::failure_texts::HTTP_PROBE_STATUS;
use runtime::{ExecSpec, RuntimeError};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::state_machine::types::{KubernetesEvent, ProbeType};
use http_get::HttpGetResponse;
use schedule::repeat_probe;

pub const POST_START_HOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// The output of a probe or hook command beyond this size is discarded.
const MAX_COMMAND_OUTPUT_BYTES: u64 = 10 << 10;
const PROBE_USER_AGENT: &str = "kube-probe/1.36";

/// The container that a probe or lifecycle hook is run for.
pub struct ProbeTarget {
    pub node: Arc<LocalNode>,
    pub pod: Arc<Pod>,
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
    let has_warned = AtomicBool::new(false);
    let report = |kind: ProbeType, result: Result<Option<String>, ProbeError>| {
        // Upstream warns in every period, which would write to the disk for as long as a healthy pod runs.
        if let Ok(Some(warning)) = &result
            && !has_warned.swap(true, Ordering::Relaxed)
        {
            let event = KubernetesEvent {
                is_warning: true,
                reason: "ProbeWarning".into(),
                message: format!("{kind:?} probe warning: {warning}"),
                container: Some(target.container.name.clone()),
            };
            target.node.record_pod_event(&target.pod, event);
        }
        report(&target.container.name, kind, result.map(drop).map_err(|error| ErrorMessage::new(&error)));
    };
    let start = Instant::now();
    let age = || initial_age + start.elapsed();
    let run_periodically = async |kind: ProbeType, spec: Option<ProbeSpec>| {
        let Some(spec) = spec else { return };
        let count_and_report = |result: Result<_, _>, duration| {
            let uid = target.pod.metadata.uid.as_deref().unwrap_or_default();
            if let Some(counters) = target.node.probe_counters(uid, &target.container.name, kind) {
                counters.observe(result.is_ok(), duration);
            }
            report(kind, result);
        };
        repeat_probe(kind, &spec, age, || run_probe_once(&target, &spec), count_and_report).await;
    };
    run_periodically(ProbeType::Startup, target.container.startup_probe.clone().filter(|_| !has_started))
        .await;
    tokio::join!(
        run_periodically(ProbeType::Liveness, target.container.liveness_probe.clone()),
        run_periodically(ProbeType::Readiness, target.container.readiness_probe.clone()),
    );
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
    #[error("TLS handshake failed")]
    TlsHandshake(#[source] io::Error),
    #[error("{HTTP_PROBE_STATUS} {0}")]
    HttpStatus(u16),
    #[error("{0:?} is not a valid HTTP or HTTPS URL")]
    InvalidUrl(String),
    #[error("stopped after {0} redirects")]
    TooManyRedirects(usize),
    #[error("service unhealthy: its status is not SERVING")]
    NotServing,
    #[error("service unhealthy: rpc failed")]
    Rpc(#[from] GrpcError),
}

/// Runs a probe. A probe that succeeds can return a warning.
async fn run_probe_once(target: &ProbeTarget, spec: &ProbeSpec) -> Result<Option<String>, ProbeError> {
    let timeout = positive_seconds(spec.timeout_seconds).unwrap_or(Duration::from_secs(1));
    let action_result = async {
        if let Some(action) = &spec.exec {
            exec_command(target, action).await.map(|()| None)
        } else if let Some(action) = &spec.http_get {
            run_http_get(target, action).await?.into_probe_result()
        } else if let Some(action) = &spec.tcp_socket {
            check_tcp_socket(target, action).await.map(|()| None)
        } else if let Some(action) = &spec.grpc {
            check_grpc_health(target.pod_ip, action).await.map(|()| None)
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
            // As upstream, a hook succeeds with any status.
            run_http_get(target, action).await.map(drop)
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

async fn run_http_get(target: &ProbeTarget, action: &HTTPGetAction) -> Result<HttpGetResponse, ProbeError> {
    let port = resolve_container_port(&target.container, &action.port)?;
    http_get::send_http_get(&host_or_pod_ip(action.host.as_deref(), target.pod_ip), port, action).await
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
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;

    /// Returns the text of an error as users see it.
    pub(super) fn format_error(error: ProbeError) -> String {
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
}
