//! `kube-config disable-node`: asks the user, and lets the agent take this node out of its cluster.

use std::path::Path;

use agent_socket::{AgentInfo, AgentRole, DisableNodeRequest};
use anyhow::Result;

use crate::agent_request::{post_to_agent, request_agent_info};
use crate::commands::cluster::volume::offer_to_move_own_volumes;
use crate::output::confirmation::{Confirmation, confirm_destruction};

pub(crate) async fn run(
    request: &DisableNodeRequest,
    move_volumes: bool,
    socket: &Path,
    as_json: bool,
    confirmation: Confirmation,
) -> Result<String> {
    let info = request_agent_info(socket).await.ok();
    if let Some(loss) = describe_loss(info.as_ref()) {
        confirm_destruction(confirmation, loss)?;
    }
    if move_volumes || !(request.force || info.is_some_and(|info| info.is_last_node)) {
        offer_to_move_own_volumes(socket, move_volumes, !as_json && confirmation == Confirmation::Ask)
            .await?;
    }
    Ok(post_to_agent(socket, request).await?)
}

/// Returns `None` if the node is known to be in no cluster.
pub(crate) fn describe_loss(info: Option<&AgentInfo>) -> Option<&'static str> {
    match info {
        Some(info) if info.is_last_node => Some(
            "This is the last node, so the cluster ends: all applications stop and lose their logs and emptyDir volumes. \
             The objects of the cluster are saved in a file on this node.",
        ),
        Some(info) if info.role == AgentRole::None && info.problem.is_none() => None,
        _ => Some(
            "This node leaves its cluster. Its keys, its replica of the cluster's state, and its pods with their logs and \
             emptyDir volumes are deleted. Pods without a controller do not come back.",
        ),
    }
}
