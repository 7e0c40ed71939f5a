//! Connects to other members with this node's certificate. `docs/internals/membership.md` says which way a message takes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use axum::body::Body;
use bytes::Bytes;
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use http::{Request, Response, header};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;
use tcp_connections::{HttpResponseLimits, MonitoredStream, fetch_http_response};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::keys::node_tls::NodeTls;
use crate::kubelet_dialer::{HANDSHAKE_TIMEOUT, PEER_TIMEOUT};
use crate::peers::node_stream::{self, NodeStreamKind};
use crate::peers::raft_transport::verify_member_certificate;

/// A machine's report with a complete history has about 12 KB, and one with the usage of 500 pods about 60 KB.
const MAX_REPORT_BYTES: usize = 256 << 10;
/// For each address of a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Reaches the other members by their names. It is cheap to clone.
#[derive(Clone)]
pub struct MemberClient {
    pub own_name: String,
    pub roster: MemberRoster,
    pub tls: Arc<NodeTls>,
    pub kubelet_port: u16,
}

impl MemberClient {
    /// The names of all members except this node.
    pub fn other_nodes(&self) -> Vec<String> {
        let members = self.roster.get();
        members.iter().map(|member| member.name.clone()).filter(|name| *name != self.own_name).collect()
    }

    /// Opens a stream to the API port of a member, which passes it to its handler for this kind.
    pub async fn open_stream(&self, node: &str, kind: NodeStreamKind) -> Result<TlsStream<MonitoredStream>> {
        let member = self.find_member(node)?;
        let stream = node_stream::connect_to_member(&member, kind, self.roster.incarnation()).await?;
        let stream = MonitoredStream::new(stream, PEER_TIMEOUT, None)?;
        let tls = self.tls.raft_client.borrow().clone();
        let handshake = TlsConnector::from(tls).connect(ServerName::try_from(member.name.clone())?, stream);
        let stream =
            timeout(HANDSHAKE_TIMEOUT, handshake).await.context("the TLS handshake took too long")??;
        verify_member_certificate(&member, stream.get_ref().1.peer_certificates())?;
        Ok(stream)
    }

    /// Sends a GET request to the kubelet's port of a member. This works without a leader.
    pub async fn get_report<T: DeserializeOwned>(&self, node: &str, path: &str) -> Result<T> {
        let stream = self.connect_to_kubelet_port(&self.find_member(node)?).await?;
        let tls = self.tls.kubelet_client.borrow().clone();
        let response = get_from_node(stream, tls, node, path, MAX_REPORT_BYTES).await?;
        let status = response.status();
        ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(response.body()));
        Ok(serde_json::from_slice(response.body())?)
    }

    fn find_member(&self, node: &str) -> Result<ClusterMember> {
        self.roster.find_by_name(node).with_context(|| format!("{node} is no member of the cluster"))
    }

    async fn connect_to_kubelet_port(&self, member: &ClusterMember) -> Result<TcpStream> {
        let mut last_error = anyhow!("the node has no address");
        for address in member.addresses.iter().map(|ip| SocketAddr::new(*ip, self.kubelet_port)) {
            let result = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(io::Error::from);
            match result.flatten().with_context(|| format!("{address} does not answer")) {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

/// Sends a GET request on a new connection, and returns the response with its whole body. The certificate of the other
/// node has to be valid for `server_name`.
pub(crate) async fn get_from_node(
    stream: TcpStream,
    tls: Arc<ClientConfig>,
    server_name: &str,
    path: &str,
    max_body_bytes: usize,
) -> Result<Response<Bytes>> {
    let stream =
        TlsConnector::from(tls).connect(ServerName::try_from(server_name.to_owned())?, stream).await?;
    let request = Request::get(path).header(header::HOST, server_name).body(Body::empty())?;
    Ok(fetch_http_response(stream, request, HttpResponseLimits { timeout: None, max_body_bytes }).await?)
}
