//! The TLS configurations of a node. They are replaced when the node gets new certificates or has to trust
//! another CA. Each new connection uses the current ones, and existing connections continue.

use std::sync::Arc;

use anyhow::Result;
use cluster::key_sync::NodeCertificates;
use cluster::pki::{self, CertificateAndKey, RAFT_ALPN_PROTOCOL};
use rustls::server::ResolvesServerCert;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

use crate::keys::serving_certificate::ServingCertificate;

/// The key and certificates of a node, and the CAs that it trusts, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct NodeCredentials {
    pub key: String,
    pub certificates: NodeCertificates,
    pub trusted_cas: String,
}

/// The current TLS configurations.
pub struct NodeTls {
    pub credentials: watch::Sender<Arc<NodeCredentials>>,
    /// For Raft connections to other members.
    pub raft_client: watch::Sender<Arc<ClientConfig>>,
    /// For connections to the API on the leader.
    pub api_client: watch::Sender<Arc<ClientConfig>>,
    /// For connections to the API on the leader that transport requests with the tokens of users.
    pub anonymous_api_client: watch::Sender<Arc<ClientConfig>>,
    /// For requests to the kubelet's port of other members. The configuration stores their sessions, so that a later
    /// connection needs no signatures.
    pub kubelet_client: watch::Sender<Arc<ClientConfig>>,
    /// For clients of the API, which may have no certificate.
    pub api_server: watch::Sender<Arc<ServerConfig>>,
    /// For Raft connections from other members, which require the certificate of a node.
    pub raft_server: watch::Sender<Arc<ServerConfig>>,
    /// For clients of the kubelet.
    pub kubelet_server: watch::Sender<Arc<ServerConfig>>,
    api_certificate: Arc<ServingCertificate>,
}

impl NodeTls {
    pub fn new(credentials: NodeCredentials, api_certificate: Arc<ServingCertificate>) -> Result<Self> {
        Ok(Self {
            raft_client: watch::Sender::new(credentials.client_config(RAFT_ALPN_PROTOCOL)?),
            api_client: watch::Sender::new(credentials.client_config(b"h2")?),
            anonymous_api_client: watch::Sender::new(pki::anonymous_tls_client_config(
                &credentials.trusted_cas,
                &[b"h2"],
            )?),
            kubelet_client: watch::Sender::new(credentials.client_config(b"http/1.1")?),
            api_server: watch::Sender::new(credentials.api_server_config(api_certificate.clone())?),
            raft_server: watch::Sender::new(credentials.raft_server_config()?),
            kubelet_server: watch::Sender::new(credentials.kubelet_server_config()?),
            credentials: watch::Sender::new(Arc::new(credentials)),
            api_certificate,
        })
    }

    /// Uses these credentials for all further connections.
    pub fn replace(&self, credentials: NodeCredentials) -> Result<()> {
        let new = Self::new(credentials, self.api_certificate.clone())?;
        self.raft_client.send_replace(new.raft_client.borrow().clone());
        self.api_client.send_replace(new.api_client.borrow().clone());
        self.anonymous_api_client.send_replace(new.anonymous_api_client.borrow().clone());
        self.kubelet_client.send_replace(new.kubelet_client.borrow().clone());
        self.api_server.send_replace(new.api_server.borrow().clone());
        self.raft_server.send_replace(new.raft_server.borrow().clone());
        self.kubelet_server.send_replace(new.kubelet_server.borrow().clone());
        self.credentials.send_replace(new.credentials.borrow().clone());
        Ok(())
    }
}

impl NodeCredentials {
    fn with_key(&self, certificate: &str) -> CertificateAndKey {
        CertificateAndKey { certificate: certificate.to_owned(), key: self.key.clone() }
    }

    pub fn client_config(&self, alpn: &[u8]) -> Result<Arc<ClientConfig>> {
        Ok(pki::tls_client_config(&self.trusted_cas, &self.with_key(&self.certificates.node), &[alpn])?)
    }

    fn api_server_config(&self, certificate: Arc<dyn ResolvesServerCert>) -> Result<Arc<ServerConfig>> {
        Ok(pki::tls_server_config(&self.trusted_cas, certificate, false, &[b"h2", b"http/1.1"])?)
    }

    fn raft_server_config(&self) -> Result<Arc<ServerConfig>> {
        let certificate =
            ServingCertificate::from_certificate_and_key(&self.with_key(&self.certificates.node))?;
        Ok(pki::tls_server_config(&self.trusted_cas, certificate, true, &[RAFT_ALPN_PROTOCOL])?)
    }

    fn kubelet_server_config(&self) -> Result<Arc<ServerConfig>> {
        let certificate =
            ServingCertificate::from_certificate_and_key(&self.with_key(&self.certificates.kubelet))?;
        Ok(pki::tls_server_config(&self.trusted_cas, certificate, false, &[b"http/1.1"])?)
    }
}
