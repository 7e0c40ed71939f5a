//! The connections of the API server to the kubelets. The leader signs an administrator's certificate for each.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apiserver::KubeletConnector;
use cluster::pki::{self, MASTERS_GROUP};
use rustls::pki_types::ServerName;
use serde_json::Value;
use store::Kv;
use tcp_connections::MonitoredStream;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::keys::ca_rotation::ClusterCas;

/// Timeout for a TCP connection, a TLS handshake and the header of a request.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer whose kernel does not respond for this long is considered gone.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects the API server on the leader to the kubelets of all nodes.
pub struct KubeletDialer {
    /// The store, which contains the CA.
    pub kv: Arc<dyn Kv>,
    pub kubelet_port: u16,
}

#[async_trait::async_trait]
impl KubeletConnector for KubeletDialer {
    async fn connect(&self, node: &Value) -> io::Result<Box<dyn apiserver::BidirectionalStream>> {
        let name = node["metadata"]["name"].as_str().unwrap_or_default().to_owned();
        let addresses = node["status"]["addresses"].as_array().map_or(&[][..], Vec::as_slice);
        let internal = addresses.iter().find(|a| a["type"] == "InternalIP");
        let address: Option<IpAddr> = internal.and_then(|a| a["address"].as_str()?.parse().ok());
        let address =
            address.ok_or_else(|| io::Error::other(format!("node {name} has no InternalIP address")))?;
        let tls = self.client_tls_config().map_err(|e| io::Error::other(format!("{e:#}")))?;
        let connect = TcpStream::connect(SocketAddr::new(address, self.kubelet_port));
        let stream = timeout(HANDSHAKE_TIMEOUT, connect)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let stream = MonitoredStream::new(stream, PEER_TIMEOUT, None)?;
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let result = timeout(HANDSHAKE_TIMEOUT, TlsConnector::from(tls).connect(name, stream)).await;
        Ok(Box::new(result.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??))
    }
}

impl KubeletDialer {
    fn client_tls_config(&self) -> Result<Arc<rustls::ClientConfig>> {
        let cas = ClusterCas::load(&*self.kv)?;
        let ca = cas.signing_authority()?;
        let pair = ca.create_client_certificate("kube-apiserver-kubelet-client", &[MASTERS_GROUP])?;
        Ok(pki::tls_client_config(&cas.trusted_certificates(), &pair, &[])?)
    }
}
