//! Decides who the client of a TLS connection is. All ports of a node use this decision, because TLS alone also accepts the
//! certificate of a node that was revoked or has left.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use cluster::pki::{self, CertificateSubject};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use sys::unix_now;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use cluster::member_roster::MemberRoster;

/// A client's certificate that the cluster's CA has signed.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    pub(crate) der: CertificateDer<'static>,
    /// Other crates get the subject from [`identify_client`].
    pub(crate) subject: CertificateSubject,
    /// In seconds since the epoch.
    pub(crate) expiry: i64,
    /// Whether the certificate had expired when the client connected. TLS accepts expired certificates only from nodes.
    pub has_expired: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsClientIdentity<'a> {
    /// The client has no certificate.
    Anonymous,
    /// The certificate belongs to a person or a program, not to a node.
    User(&'a CertificateSubject),
    /// A node whose name and key are in a member record.
    Member(&'a CertificateSubject),
    /// A node that was revoked, has left, or has joined so recently that this node does not know it yet.
    UnknownNode,
}

impl<'a> TlsClientIdentity<'a> {
    /// The user and the groups with which the client is authenticated.
    pub fn subject(self) -> Option<&'a CertificateSubject> {
        match self {
            Self::User(subject) | Self::Member(subject) => Some(subject),
            Self::Anonymous | Self::UnknownNode => None,
        }
    }
}

/// Runs the server's side of the TLS handshake.
pub async fn accept_tls<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    tls: Arc<ServerConfig>,
    handshake_timeout: Duration,
) -> Result<(TlsStream<S>, Option<ClientCertificate>)> {
    let stream = timeout(handshake_timeout, TlsAcceptor::from(tls).accept(stream))
        .await
        .context("the TLS handshake took too long")??;
    let Some(der) = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()) else {
        return Ok((stream, None));
    };
    let (subject, expiry) = (CertificateSubject::from_certificate(der)?, pki::certificate_expiry(der)?);
    let has_expired = expiry <= unix_now();
    let certificate = ClientCertificate { der: der.clone().into_owned(), subject, expiry, has_expired };
    Ok((stream, Some(certificate)))
}

/// Call this for each request, because a node can be revoked while its connection is open.
pub fn identify_client<'a>(
    certificate: Option<&'a ClientCertificate>,
    roster: &MemberRoster,
) -> TlsClientIdentity<'a> {
    let Some(ClientCertificate { subject, .. }) = certificate else { return TlsClientIdentity::Anonymous };
    let Some(name) = subject.node_name() else { return TlsClientIdentity::User(subject) };
    if roster.get().iter().any(|member| member.name == name && member.key == subject.key_fingerprint) {
        TlsClientIdentity::Member(subject)
    } else {
        TlsClientIdentity::UnknownNode
    }
}

#[cfg(test)]
mod tests {
    use cluster::members::ClusterMember;

    use super::*;

    fn certificate(user: &str, group: &str, key: &str) -> ClientCertificate {
        let subject =
            CertificateSubject { user: user.into(), groups: vec![group.into()], key_fingerprint: key.into() };
        ClientCertificate { der: Vec::new().into(), subject, expiry: 0, has_expired: false }
    }

    #[test]
    fn node_needs_its_name_and_its_key_in_a_member_record() {
        let member = ClusterMember {
            name: "node1".into(),
            id: 1,
            addresses: Vec::new(),
            port: 6443,
            vote: true,
            key: "key".into(),
            format: 0,
        };
        let roster = MemberRoster::new(vec![member], 0);
        assert_eq!(identify_client(None, &roster), TlsClientIdentity::Anonymous);
        let admin = certificate("admin", pki::MASTERS_GROUP, "any");
        assert_eq!(identify_client(Some(&admin), &roster), TlsClientIdentity::User(&admin.subject));
        let node = certificate("system:node:node1", pki::NODES_GROUP, "key");
        assert_eq!(identify_client(Some(&node), &roster), TlsClientIdentity::Member(&node.subject));
        for (user, key) in [("system:node:node1", "old key"), ("system:node:node2", "key")] {
            let former_node = certificate(user, pki::NODES_GROUP, key);
            assert_eq!(identify_client(Some(&former_node), &roster), TlsClientIdentity::UnknownNode);
        }
    }
}
