//! `kube-config volume restore`. A backup of a volume is downloaded as a copy, and an ordinary recovery continues with
//! that copy. So the present data is put aside, and each step survives a power cut.

use agent_socket::{BackupSnapshot, ClaimName, VolumeRestoreRequest};
use anyhow::{Context, Result, bail, ensure};
use volume_commands::VolumeCommand;

use super::choices::{ensure_snapshot_is_newest, select_snapshot};
use crate::rules::snapshots::{SnapshotSelector, format_local_time};
use crate::service::BackupService;

impl BackupService {
    /// Without `node`, the volume stays on its node. It comes to this node if its node is lost.
    pub async fn restore_volume(
        &self,
        command: &VolumeCommand<'_>,
        request: &VolumeRestoreRequest,
    ) -> Result<()> {
        let VolumeRestoreRequest::Restore { claim, at, node } = request;
        let (at, node, own_name) = (at.as_deref(), node.as_deref(), command.own_name.as_str());
        let (selector, name) = (SnapshotSelector::parse(at)?, claim.to_string());
        if let Some(node) = node {
            command.find_ready_node(node).await?;
        }
        let snapshots = self.list_for_restore(command.progress).await?;
        let snapshot = select_snapshot(&snapshots, &selector, Some(&name))?;
        if at.is_none() {
            ensure_snapshot_is_newest(snapshot, &snapshots)?;
        }
        command.bind_claim(claim, node.unwrap_or(own_name)).await?;
        let (owner, survey) = command.survey_for_recovery(claim).await?;
        let present_node = owner.volume.placement.node.as_str();
        let has_directory = survey.find_directory(&owner.volume).is_some();
        // A move also takes along the other volumes of the pods.
        ensure!(
            !has_directory || node.is_none_or(|node| node == present_node),
            "{present_node} still has {claim}: leave out --node, or use `kube-config volume move` first"
        );
        let default_node =
            if command.find_ready_node(present_node).await.is_ok() { present_node } else { own_name };
        self.restore_snapshot(command, claim, snapshot, node.unwrap_or(default_node)).await?;
        if has_directory {
            command.progress.report(
                "The replaced data stays until you delete it. `kube-config volume ls` shows where it is",
            );
        }
        Ok(())
    }

    pub(super) async fn restore_snapshot(
        &self,
        command: &VolumeCommand<'_>,
        claim: &ClaimName,
        snapshot: &BackupSnapshot,
        node: &str,
    ) -> Result<()> {
        command.progress.report(format!(
            "Downloading the backup of {claim} from {} to {node}",
            format_local_time(snapshot.time)
        ));
        let volume = command.find_volume(claim).await?.volume;
        // A user who has pressed Ctrl+C does not expect that the data is replaced hours later.
        let former_volume = tokio::select! {
            result = self.download_volume(snapshot, &volume.name, node, command.progress) => result?,
            () = command.progress.client_disconnected() => bail!("the command was interrupted"),
        };
        let (survey, owner) = (command.survey_with_node(node).await?, command.find_volume(claim).await?);
        owner.ensure_no_transfer()?;
        let copy = survey.data.iter().find(|data| data.node == node && data.stored.volume == former_volume);
        command.run_recovery(&owner, &survey, copy.context("the downloaded files have been deleted")?).await
    }
}
