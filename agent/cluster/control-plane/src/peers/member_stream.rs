//! TLS connections between members for images and volumes, in which both nodes authenticate.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster::members::ClusterMember;
use cluster::pki::CertificateSubject;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use tcp_connections::{ConnectionPermit, MonitoredStream};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::peers::node_stream::{self, NodeStreamKind};
use crate::peers::raft_transport::verify_member_certificate;
use crate::state::member_roster::MemberRoster;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node whose kernel does not respond for this long is considered gone.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

pub type AcceptedMemberStream = server::TlsStream<MonitoredStream>;
/// Takes the connection of a node that sends a volume. It is set when the node's services start, after the listener.
pub type VolumeStreamHandler = Arc<OnceLock<Box<dyn Fn(String, AcceptedMemberStream) + Send + Sync>>>;

/// Returns the name of the other node with its stream.
pub async fn accept_member_stream(
    stream: TcpStream,
    permit: Option<ConnectionPermit>,
    tls: Arc<ServerConfig>,
    roster: &MemberRoster,
) -> Result<(String, AcceptedMemberStream)> {
    let stream = MonitoredStream::new(stream, PEER_TIMEOUT, permit)?;
    let stream = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls).accept(stream))
        .await
        .context("the TLS handshake took too long")??;
    let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let subject = CertificateSubject::from_certificate(certificate.context("the node has no certificate")?)?;
    let name = subject.node_name().context("the certificate does not belong to a node")?.to_owned();
    ensure!(roster.is_current(&subject), "{name} is no member of the cluster");
    Ok((name, stream))
}

pub async fn open_member_stream(
    member: &ClusterMember,
    kind: NodeStreamKind,
    roster: &MemberRoster,
    tls: Arc<ClientConfig>,
) -> Result<client::TlsStream<MonitoredStream>> {
    let stream = node_stream::connect_to_member(member, kind, roster.incarnation()).await?;
    let stream = MonitoredStream::new(stream, PEER_TIMEOUT, None)?;
    let handshake = TlsConnector::from(tls).connect(ServerName::try_from(member.name.clone())?, stream);
    let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await.context("the TLS handshake took too long")??;
    verify_member_certificate(member, stream.get_ref().1.peer_certificates())?;
    Ok(stream)
}
