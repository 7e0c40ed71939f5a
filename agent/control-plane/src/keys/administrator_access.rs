//! API clients with the rights of an administrator, for what the administrator of this node has asked for: the manifests
//! directory and add-ons.

use std::sync::Arc;

use anyhow::{Context, Result};
use api_client::ApiClient;
use axum::body::Body;
use cluster::key_sync::{KeySyncRequest, KeySyncResponse};
use cluster::pki::{self, CertificateAndKey};
use http::Request;
use sys::unix_now;

use crate::keys::administrator_kubeconfig::{DEFAULT_CONTEXT, create_administrator, render_kubeconfig};
use crate::keys::ca_rotation::ClusterCas;
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::node_tls::{NodeCredentials, NodeTls};
use crate::keys::sync::{key_report, read_response};
use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};

/// Creates administrators' clients on any node that may vote.
#[derive(Clone)]
pub struct AdministratorAccess {
    pub client: NodeClient,
    pub cluster_keys: ClusterKeys,
    pub tls: Arc<NodeTls>,
}

impl AdministratorAccess {
    /// Creates a client for requests of the next hours. Its certificate is not renewed.
    pub async fn create_client(&self) -> Result<ApiClient> {
        let credentials = self.tls.credentials.borrow().clone();
        // The leader also needs a certificate, for requests after it has lost its leadership.
        let administrator = match self.client.is_leading() {
            true => sign_certificate(&ClusterCas::load(&self.cluster_keys.kv)?)?,
            false => self.request_certificate(&credentials).await?,
        };
        let tls = pki::tls_client_config(&credentials.trusted_cas, &administrator, &[b"h2"])?;
        Ok(ApiClient::new(self.client.for_administrator(tls)))
    }

    /// Creates a kubeconfig for a command on this node. It names the node's own port, which stays open while other nodes reboot.
    pub async fn create_local_kubeconfig(&self, api_port: u16) -> Result<String> {
        let (trusted_cas, administrator) = self.sign_or_request_certificate().await?;
        Ok(render_kubeconfig(
            &[(DEFAULT_CONTEXT, &format!("https://127.0.0.1:{api_port}"))],
            &trusted_cas,
            &administrator,
        ))
    }

    /// Returns `None` if this node has no replica, or if the CA was replaced since this node last voted.
    pub(crate) fn load_current_cas(&self) -> Option<ClusterCas> {
        let cas = ClusterCas::load(&self.cluster_keys.kv).ok()?;
        let trusted_cas = pki::ca_ids(&self.tls.credentials.borrow().trusted_cas);
        trusted_cas.contains(&cas.signing_authority().ok()?.id()).then_some(cas)
    }

    /// Returns the trusted CAs and an administrator's certificate. A node with a replica needs no leader for them.
    pub(crate) async fn sign_or_request_certificate(&self) -> Result<(String, CertificateAndKey)> {
        if let Some(cas) = self.load_current_cas() {
            return Ok((cas.trusted_certificates(), sign_certificate(&cas)?));
        }
        let credentials = self.tls.credentials.borrow().clone();
        Ok((credentials.trusted_cas.clone(), self.request_certificate(&credentials).await?))
    }

    async fn request_certificate(&self, credentials: &NodeCredentials) -> Result<CertificateAndKey> {
        let body = KeySyncRequest {
            report: key_report(&self.cluster_keys, credentials),
            csr: None,
            needs_administrator_certificate: true,
        };
        let request = Request::post(format!("{MEMBERSHIP_API_PREFIX}keys"))
            .body(Body::from(serde_json::to_vec(&body)?))?;
        let response = self.client.send_request(request).await.map_err(|error| anyhow::anyhow!(error))?;
        let response: KeySyncResponse = read_response(response).await?;
        response.administrator.context(
            "this node was added with --no-vote, so it cannot get an administrator's certificate: run this on another node",
        )
    }
}

fn sign_certificate(cas: &ClusterCas) -> Result<CertificateAndKey> {
    create_administrator(&cas.signing_authority()?.with_limited_lifetime(unix_now()))
}
