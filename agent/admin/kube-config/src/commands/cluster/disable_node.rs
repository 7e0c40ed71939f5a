//! `kube-config disable-node`: asks the user, and lets the agent take this node out of its cluster.

use std::path::Path;

use agent_socket::{AgentInfo, AgentRole, DisableNodeRequest};
use anyhow::Result;

use crate::agent_request::{post_to_agent, request_agent_info};
use crate::output::confirmation::{Confirmation, confirm_destruction};

pub(crate) async fn run(
    request: &DisableNodeRequest,
    socket: &Path,
    confirmation: Confirmation,
) -> Result<String> {
    let info = request_agent_info(socket).await.ok();
    if let Some(loss) = describe_loss(info.as_ref()) {
        let volumes = if info.is_some_and(|info| info.is_last_node) {
            "Local volumes stay on this node's disk."
        } else if request.force {
            "With --force, local volumes stay on this node's disk. Their pods cannot run elsewhere, unless they \
             continue from a copy, without the latest changes."
        } else {
            "Local volumes move to another node first. The volumes that you have created by hand, and the copies of other \
             nodes' volumes, stay on this node's disk."
        };
        confirm_destruction(confirmation, &format!("{loss}\n{volumes}"))?;
        if confirmation == Confirmation::Given {
            println!("{volumes}");
        }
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
