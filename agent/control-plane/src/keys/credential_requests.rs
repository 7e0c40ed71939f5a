//! `kube-config token` and `kube-config kubeconfig`, on any node that may vote.
//!
//! The leader requires the certificate of a member instead of an administrator's certificate. The thief of a revoked node
//! can sign administrators' certificates until the old CA is dropped, and must not exchange them for lasting credentials.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use axum::body::Body;
use cluster::node_files::NodeFiles;
use cluster::pki::CLUSTER_LOCAL_NAME;
use http::Request;
use serde::{Deserialize, Serialize};

use crate::keys::administrator_access::AdministratorAccess;
use crate::keys::administrator_kubeconfig::{KubeconfigUser, create_remote_kubeconfig, write_kubeconfig};
use crate::keys::ca_rotation::ClusterCas;
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::sync::read_response;
use crate::peers::node_client::MEMBERSHIP_API_PREFIX;
use crate::state::join_tokens::create_join_token;

/// This is kubeadm's default.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const MDNS_ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum CredentialRequest {
    JoinToken,
    /// Only agents of older versions send this request, during an upgrade. They create no binding.
    Kubeconfig {
        node_server: SocketAddr,
        has_own_local_name: bool,
    },
    /// This is not a field of `Kubeconfig`, because an older leader would ignore it and sign an administrator's certificate.
    UserKubeconfig {
        node_server: SocketAddr,
        has_own_local_name: bool,
        user: KubeconfigUser,
    },
}

impl CredentialRequest {
    pub(crate) async fn issue(self, keys: &ClusterKeys) -> Result<String> {
        let (node_server, has_own_local_name, user) = match self {
            Self::JoinToken => {
                return Ok(create_join_token(&keys.kv, JOIN_TOKEN_LIFETIME).await?.to_string());
            }
            Self::Kubeconfig { node_server, has_own_local_name } => (node_server, has_own_local_name, None),
            Self::UserKubeconfig { node_server, has_own_local_name, user } => {
                (node_server, has_own_local_name, Some(user))
            }
        };
        let port = node_server.port();
        let cluster_server = match keys.cluster_address() {
            Some(address) => Some(SocketAddr::new(address, port).to_string()),
            None => has_own_local_name.then(|| format!("{CLUSTER_LOCAL_NAME}:{port}")),
        };
        let cas = ClusterCas::load(&keys.kv)?;
        Ok(create_remote_kubeconfig(user.as_ref(), &cas, node_server, cluster_server)?.trim_end().to_owned())
    }
}

impl AdministratorAccess {
    pub async fn create_join_token(&self) -> Result<String> {
        match self.client.is_leading() {
            true => CredentialRequest::JoinToken.issue(&self.cluster_keys).await,
            false => self.ask_leader(&CredentialRequest::JoinToken).await,
        }
    }

    /// Returns a kubeconfig for other machines. A node with a replica needs no leader for it.
    pub async fn create_kubeconfig(&self, node_server: SocketAddr, user: KubeconfigUser) -> Result<String> {
        let has_own_local_name =
            self.cluster_keys.cluster_address().is_none() && self.has_own_local_name(node_server).await;
        let request = CredentialRequest::UserKubeconfig { node_server, has_own_local_name, user };
        match self.load_current_cas() {
            Some(_) => request.issue(&self.cluster_keys).await,
            None => self.ask_leader(&request).await,
        }
    }

    /// Writes the kubeconfig for `kubectl` on this node.
    pub async fn write_kubeconfig(&self, files: &NodeFiles, api_port: u16) -> Result<()> {
        let (trusted_cas, administrator) = self.sign_or_request_certificate().await?;
        write_kubeconfig(files, SocketAddr::from(([127, 0, 0, 1], api_port)), &trusted_cas, &administrator)
    }

    async fn ask_leader(&self, request: &CredentialRequest) -> Result<String> {
        let request = Request::post(format!("{MEMBERSHIP_API_PREFIX}credentials"))
            .body(Body::from(serde_json::to_vec(request)?))?;
        let response = self.client.send_request(request).await.map_err(|error| anyhow!(error));
        let response = response.context("the leader does not answer (see `kube-config info`)")?;
        read_response(response).await
    }

    /// Whether multicast DNS works between the members, and no node of another cluster answers for `bramble.local`.
    async fn has_own_local_name(&self, node_server: SocketAddr) -> bool {
        let IpAddr::V4(own_address) = node_server.ip() else { return false };
        let responders =
            dns::mdns::discover_nodes(own_address, MDNS_ANSWER_TIMEOUT).await.unwrap_or_default();
        let members = self.cluster_keys.roster.get();
        let is_member =
            |address| members.iter().any(|member| member.addresses.contains(&IpAddr::V4(address)));
        responders.len() >= members.iter().filter(|member| member.vote).count().min(2)
            && responders.into_iter().all(is_member)
    }
}
