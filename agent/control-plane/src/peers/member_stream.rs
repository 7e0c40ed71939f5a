//! Accepts the streams of other members for images, volumes and backups, in which both nodes authenticate with TLS.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use cluster::member_roster::MemberRoster;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tcp_connections::{ConnectionPermit, MonitoredStream};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::kubelet_dialer::{HANDSHAKE_TIMEOUT, PEER_TIMEOUT};
use crate::peers::client_identity::{TlsClientIdentity, accept_tls, identify_client};
use crate::peers::node_stream::NodeStreamKind;

pub struct MemberStream {
    /// The name of the node that opened the stream.
    pub node: String,
    pub stream: TlsStream<MonitoredStream>,
}

type MemberStreamHandler = dyn Fn(MemberStream) -> BoxFuture<'static, Result<()>> + Send + Sync;

/// What serves each kind of stream. The parts of a node add their handlers when they start, after the listener.
#[derive(Clone, Default)]
pub struct MemberStreamHandlers(Arc<Mutex<HashMap<NodeStreamKind, Arc<MemberStreamHandler>>>>);

impl MemberStreamHandlers {
    pub fn set(
        &self,
        kind: NodeStreamKind,
        handler: impl Fn(MemberStream) -> BoxFuture<'static, Result<()>> + Send + Sync + 'static,
    ) {
        self.0.lock().insert(kind, Arc::new(handler));
    }

    /// Serves a stream whose preface this node has accepted.
    pub(crate) async fn serve(
        &self,
        kind: NodeStreamKind,
        stream: TcpStream,
        permit: Option<ConnectionPermit>,
        tls: Arc<ServerConfig>,
        roster: &MemberRoster,
    ) -> Result<()> {
        let stream = MonitoredStream::new(stream, PEER_TIMEOUT, permit)?;
        let (stream, certificate) = accept_tls(stream, tls, HANDSHAKE_TIMEOUT).await?;
        let TlsClientIdentity::Member(subject) = identify_client(certificate.as_ref(), roster) else {
            bail!("the client is no member of the cluster");
        };
        let node = subject.node_name().unwrap_or_default().to_owned();
        let handler = self.0.lock().get(&kind).cloned();
        handler.context("the node is still starting")?(MemberStream { node, stream }).await
    }
}
