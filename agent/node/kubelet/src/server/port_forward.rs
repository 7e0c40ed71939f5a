//! Serves port-forward over SPDY. For each forwarded connection, the client opens two streams: one for data
//! and one for errors.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::ws::WebSocket;
use axum::extract::{Path as UrlPath, Query, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use futures::FutureExt;
use kube_core::ResourceExt;
use runtime::RuntimeError;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadHalf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::websocket::relay_websocket;
use super::{MAX_CHUNK_BYTES, MESSAGE_QUEUE_CAPACITY, error_response, remote_command, stream_upgrade};
use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::server::spdy::session::{SpdySession, SpdyStream, SpdyStreamSender};

mod websocket;

const PORT_FORWARD_PROTOCOL: &str = "portforward.k8s.io";
/// SPDY inside WebSocket messages, as newer versions of kubectl use it.
const TUNNEL_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// Maximum number of streams that wait for the second stream of their connection.
const MAX_UNPAIRED_STREAMS: usize = 64;
/// Size of the buffer between a WebSocket and the SPDY session inside it.
const TUNNEL_BUFFER_BYTES: usize = 64 << 10;

/// Why a port cannot be forwarded. The client gets the text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum PortForwardError {
    #[error("error forwarding port {port} to pod")]
    Connect { port: u16, source: RuntimeError },
    #[error("no valid port")]
    NoValidPort,
    #[error("invalid port {0:?}")]
    InvalidPort(String),
    #[error("query parameter \"ports\" is required")]
    NoPorts,
    #[error("{0} ports are too many")]
    TooManyPorts(usize),
}

#[derive(Clone)]
struct PortForwardTarget {
    node: Arc<LocalNode>,
    /// The pod's network namespace, or `None` for a pod with `hostNetwork`.
    netns: Option<PathBuf>,
}

impl PortForwardTarget {
    /// Some programs listen only on the IPv6 loopback address.
    async fn connect_to_port(&self, port: u16) -> Result<TcpStream, PortForwardError> {
        let connect = |address| self.node.runtime.connect_in_netns(self.netns.clone(), address, port);
        match connect(Ipv4Addr::LOCALHOST.into()).await {
            Ok(connection) => Ok(connection),
            Err(source) => connect(Ipv6Addr::LOCALHOST.into())
                .await
                .map_err(|_| PortForwardError::Connect { port, source }),
        }
    }
}

pub(super) async fn serve_port_forward(
    State(node): State<Arc<LocalNode>>,
    UrlPath((namespace, pod)): UrlPath<(String, String)>,
    Query(pairs): Query<Vec<(String, String)>>,
    request: Request,
) -> Response {
    let pod_object = match super::find_pod(&node, &namespace, &pod) {
        Ok(pod_object) => pod_object,
        Err(response) => return response,
    };
    let uid = pod_object.uid().unwrap_or_default();
    let host_network = pod_object.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true));
    let netns = node.pod_netns(&uid);
    if netns.is_none() && !host_network {
        return error_response(StatusCode::BAD_REQUEST, format!("pod {pod} has no network yet"));
    }
    let target = PortForwardTarget { node, netns };
    if !stream_upgrade::requests_upgrade_to(request.headers(), "websocket") {
        return stream_upgrade::upgrade_to_spdy(request, &[PORT_FORWARD_PROTOCOL], move |session, _| {
            forward_spdy_session(session, target)
        });
    }
    if stream_upgrade::offers_websocket_protocol(request.headers(), TUNNEL_PROTOCOL) {
        return stream_upgrade::upgrade_to_websocket(request, &[TUNNEL_PROTOCOL], move |socket| {
            forward_spdy_in_websocket(socket, target)
        })
        .await;
    }
    match websocket::parse_ports(&pairs) {
        Ok(ports) => {
            let serve_socket = move |socket| websocket::forward_over_websocket(socket, ports, target);
            stream_upgrade::upgrade_to_websocket(
                request,
                &remote_command::websocket::WEBSOCKET_PROTOCOLS,
                serve_socket,
            )
            .await
        }
        Err(error) => error_response(StatusCode::BAD_REQUEST, error.to_string()),
    }
}

/// Forwards connections until the client disconnects.
async fn forward_spdy_session(mut session: SpdySession, target: PortForwardTarget) {
    // When this function returns, the set is dropped, which closes its connections.
    let mut connections = JoinSet::new();
    let mut unpaired_streams: HashMap<String, SpdyStream> = HashMap::new();
    while let Some(stream) = session.accept().await {
        while connections.try_join_next().is_some() {}
        let Some((data, error)) = pair_streams(&mut unpaired_streams, stream).await else { continue };
        let target = target.clone();
        let forward = async move {
            if let Err(cause) = forward_connection(data, &error, &target).await {
                error.send(Bytes::from(ErrorMessage::new(&cause).to_string())).await;
                error.finish().await;
            }
        };
        connections.spawn(forward.boxed());
    }
}

/// Finds the other stream of a connection by request ID and port. Returns the data stream and the error
/// stream once both are open.
async fn pair_streams(
    unpaired_streams: &mut HashMap<String, SpdyStream>,
    stream: SpdyStream,
) -> Option<(SpdyStream, SpdyStreamSender)> {
    let is_data = |stream: &SpdyStream| match stream.header("streamtype") {
        Some("data") => Some(true),
        Some("error") => Some(false),
        _ => None,
    };
    let key = format!("{:?} {:?}", stream.header("requestid"), stream.header("port"));
    match (is_data(&stream), unpaired_streams.remove(&key)) {
        (Some(carries_data), Some(other_stream)) if is_data(&other_stream) == Some(!carries_data) => {
            let (data, error) = if carries_data { (stream, other_stream) } else { (other_stream, stream) };
            return Some((data, error.outgoing));
        }
        (Some(_), None) if unpaired_streams.len() < MAX_UNPAIRED_STREAMS => {
            unpaired_streams.insert(key, stream);
        }
        (_, other_stream) => {
            stream.outgoing.send_reset().await;
            unpaired_streams.extend(other_stream.map(|other_stream| (key, other_stream)));
        }
    }
    None
}

async fn forward_connection(
    data: SpdyStream,
    error: &SpdyStreamSender,
    target: &PortForwardTarget,
) -> Result<(), PortForwardError> {
    let outgoing = data.outgoing.clone();
    let connection = match data.header("port").map(str::parse) {
        Some(Ok(port)) => target.connect_to_port(port).await,
        _ => Err(PortForwardError::NoValidPort),
    };
    let (read_half, write_half) = match connection {
        Ok(connection) => connection.into_split(),
        Err(error) => {
            outgoing.finish().await;
            return Err(error);
        }
    };
    let output_relay = async {
        copy_from_pod(read_half, &outgoing).await;
        // Clients close their user's connection only after the error stream has ended, so do not wait for the
        // other direction.
        error.finish().await;
    };
    tokio::select! {
        // A client that resets a stream no longer needs either direction.
        () = outgoing.wait_until_reset() => {}
        _ = async { tokio::join!(copy_to_pod(data, write_half), output_relay) } => {}
    }
    Ok(())
}

async fn copy_to_pod(mut data: SpdyStream, mut connection: impl AsyncWrite + Unpin) {
    while let Some(bytes) = data.incoming.recv().await {
        if connection.write_all(&bytes).await.is_err() {
            return;
        }
    }
    // The pod may have closed the connection first.
    let _ = connection.shutdown().await;
}

async fn copy_from_pod(mut connection: impl AsyncRead + Unpin, outgoing: &SpdyStreamSender) {
    let mut buffer = vec![0; MAX_CHUNK_BYTES];
    while let Ok(length @ 1..) = connection.read(&mut buffer).await {
        if !outgoing.send(Bytes::copy_from_slice(&buffer[..length])).await {
            return;
        }
    }
    outgoing.finish().await;
}

/// Forwards a SPDY session whose bytes arrive in WebSocket messages of any size.
async fn forward_spdy_in_websocket(socket: WebSocket, target: PortForwardTarget) {
    let (relay_end, session_end) = tokio::io::duplex(TUNNEL_BUFFER_BYTES);
    let session = match SpdySession::new(session_end) {
        Ok(session) => session,
        Err(error) => return tracing::debug!(%error, "failed to create SPDY session"),
    };
    let (read_half, mut write_half) = tokio::io::split(relay_end);
    let (to_client, queue) = mpsc::channel(MESSAGE_QUEUE_CAPACITY);
    let on_message = async move |bytes: Bytes| {
        // Writing fails if the SPDY session has ended after a protocol error.
        let _ = write_half.write_all(&bytes).await;
    };
    let relay = relay_websocket(socket, on_message, queue, std::convert::identity);
    let session = async {
        tokio::join!(forward_spdy_session(session, target), copy_to_websocket(read_half, to_client))
    };
    let (mut relay, mut session) = (std::pin::pin!(relay), std::pin::pin!(session));
    tokio::select! {
        // The client has disconnected. Returning drops the SPDY session.
        () = &mut relay => return,
        _ = &mut session => {}
    }
    relay.await;
}

async fn copy_to_websocket(mut pipe: ReadHalf<DuplexStream>, to_client: mpsc::Sender<Bytes>) {
    let mut buffer = vec![0; MAX_CHUNK_BYTES];
    while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
        if to_client.send(Bytes::copy_from_slice(&buffer[..length])).await.is_err() {
            return;
        }
    }
}
