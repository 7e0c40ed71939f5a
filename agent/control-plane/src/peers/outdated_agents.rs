//! Keeps this agent from running beside agents that are older than the oldest release for a rolling upgrade.
//!
//! All those agents call themselves 0.1.0, like that release, so only their routes tell them apart.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use cluster::members::ClusterMember;
use cluster::node_files::{NodeFiles, NodeMembershipState};
use cluster::pki;
use futures::future::join_all;
use http::StatusCode;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::peers::member_client::get_from_node;

const OLDEST_SUPPORTED_RELEASE: &str = "25db34d3";
/// Outdated agents also serve this report.
const OLD_REPORT_PATH: &str = "/machine";
/// Outdated agents lack this report. They ask for a token at paths that they do not serve to nodes.
const NEW_REPORT_PATH: &str = "/machine/leaderless-time";
const MAX_REPORT_BYTES: usize = 256 << 10;
/// A member that is off delays the first start after an upgrade by this time.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum OutdatedAgentError {
    #[error(
        "this node does not start, because the version of {0} is too old for a rolling upgrade. Return to the previous \
         version, and upgrade all nodes to the release {OLDEST_SUPPORTED_RELEASE} first"
    )]
    Members(String),
    #[error(
        "the version of the cluster at {0} is too old for this node: upgrade all its nodes to the release \
         {OLDEST_SUPPORTED_RELEASE} first"
    )]
    Cluster(SocketAddr),
}

/// Fails while another member runs an outdated agent. A member that does not answer passes, so the data of any version opens
/// if all nodes are upgraded at once.
///
/// The check ends with its first success. Otherwise one forgotten card could keep all other nodes from starting.
pub async fn ensure_members_are_supported(
    files: &NodeFiles,
    state: &NodeMembershipState,
    kubelet_port: u16,
) -> Result<()> {
    if state.has_checked_member_versions {
        return Ok(());
    }
    let (certificate, cas) = files.load_pki()?;
    let tls = pki::tls_client_config(&cas, &certificate, &[b"http/1.1"])?;
    let members = state.other_members();
    let checks = members.iter().map(|member| async {
        let result = timeout(MEMBER_TIMEOUT, is_outdated(member, kubelet_port, &tls)).await;
        matches!(result, Ok(Ok(true))).then_some(member.name.as_str())
    });
    let outdated_names: Vec<&str> = join_all(checks).await.into_iter().flatten().collect();
    if !outdated_names.is_empty() {
        return Err(OutdatedAgentError::Members(outdated_names.join(", ")).into());
    }
    // A node with a full disk has to start too.
    if let Err(error) = files.update_state(|state| state.has_checked_member_versions = true) {
        tracing::warn!(error = format_args!("{error:#}"), "cannot record check of member versions");
    }
    Ok(())
}

/// A member that does not accept this node's certificate refuses both reports, which says nothing about its version.
async fn is_outdated(member: &ClusterMember, port: u16, tls: &Arc<ClientConfig>) -> Result<bool> {
    let addresses: Vec<_> = member.addresses.iter().map(|address| SocketAddr::new(*address, port)).collect();
    let addresses = addresses.as_slice();
    let read_status = |path| async move {
        let stream = TcpStream::connect(addresses).await?;
        anyhow::Ok(get_from_node(stream, tls.clone(), &member.name, path, MAX_REPORT_BYTES).await?.status())
    };
    Ok(read_status(NEW_REPORT_PATH).await? == StatusCode::UNAUTHORIZED
        && read_status(OLD_REPORT_PATH).await?.is_success())
}
