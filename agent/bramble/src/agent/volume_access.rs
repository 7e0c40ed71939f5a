//! Gives the commands for volumes their access to the cluster.

use std::time::Duration;

use agent_socket::{ProgressReporter, no_leader_fault};
use anyhow::{Context, Result, bail};
use api_client::ApiClient;
use volume_commands::{VolumeCommand, ensure_no_copy_is_needed, list_own_volumes, list_volumes};

use super::NodeAgent;
use crate::node::running_node::RunningNode;

const EXPORT_ADVICE: &str = "`kube-config volume export` reads the copies on this node without a cluster";
/// A node that does not vote notices the loss of the leader only when its requests fail.
const API_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeAgent {
    pub async fn create_volume_command<'a>(
        &self,
        progress: &'a ProgressReporter,
    ) -> Result<VolumeCommand<'a>> {
        let node = self
            .require_running_node()
            .map_err(|error| error.code.with_message(format!("{error}. {EXPORT_ADVICE}")))?;
        let (own_name, own_client) =
            (node.state.member.name.clone(), ApiClient::new(node.control_plane.client.clone()));
        let probe = || tokio::time::timeout(API_PROBE_TIMEOUT, list_volumes(&own_client));
        let client = match node.control_plane.administrator_access().create_client().await {
            Ok(client) => client,
            Err(error) if matches!(probe().await, Ok(Ok(_))) => return Err(error),
            Err(_) => {
                bail!("{}. {EXPORT_ADVICE}", no_leader_fault(&own_name, &node.raft_status.borrow().voters))
            }
        };
        let members = node.roster.get();
        let nodes_without_vote =
            members.iter().filter(|member| !member.vote).map(|member| member.name.clone()).collect();
        Ok(VolumeCommand { client, own_name, nodes_without_vote, progress })
    }

    /// Moves the volumes of a leaving node to another node. The last node and a removed node have no other node.
    pub(super) async fn move_own_volumes(
        &self,
        node: &RunningNode,
        progress: &ProgressReporter,
    ) -> Result<()> {
        if self.is_last_node(&node.state) || node.health_check.own_faults.membership.get().is_some() {
            return Ok(());
        }
        // A node that joined with `--no-vote` cannot act as an administrator, but may read volumes.
        let client = ApiClient::new(node.control_plane.client.clone());
        let list = || list_own_volumes(&client, &node.state.member.name);
        // A new claim can get its volume on this node during a long move.
        while !list().await.context("cannot ask the cluster which volumes to move")?.is_empty() {
            let result = async { self.create_volume_command(progress).await?.move_own_volumes().await }.await;
            result.context("cannot move its volumes (`kube-config volume move CLAIM NODE` moves one)")?;
        }
        ensure_no_copy_is_needed(&client, &node.state.member.name).await
    }
}
