//! `kube-config volume restore`. A backup of a volume is downloaded as a copy, and an ordinary recovery continues with
//! that copy. So the present data is put aside, and each step survives a power cut.

use std::path::Path;

use agent_socket::{BackupLosses, BackupSnapshot, ClaimName, VolumeRestoreRequest};
use anyhow::{Context, Result, bail, ensure};
use api_client::ResourceApi;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube_core::params::Patch;
use namespace_restore::RESTORED_ANNOTATION;
use serde_json::json;
use volume_commands::VolumeCommand;

use super::choices::select_backup;
use super::host_volumes::find_hand_made_volume;
use crate::repository::lost_files::LostFiles;
use crate::rules::download::{DownloadRequest, RestoreScope, normalize_path};
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::snapshots::format_local_time;
use crate::service::BackupService;
use crate::service::source::BackupSource;

impl BackupService {
    pub async fn restore_volume(
        &self,
        command: &VolumeCommand<'_>,
        request: &VolumeRestoreRequest,
    ) -> Result<()> {
        self.own_source().restore_volume(command, request).await
    }
}

/// Keeps a later `auto-backup restore --claims` from replacing the files that the claim has got since.
async fn mark_as_restored(command: &VolumeCommand<'_>, claim: &ClaimName) -> Result<()> {
    let claims = ResourceApi::<PersistentVolumeClaim>::namespaced(command.client.clone(), &claim.namespace);
    let patch = json!({"metadata": {"annotations": {RESTORED_ANNOTATION: "volume restore"}}});
    claims
        .patch(&claim.name, &Patch::Merge(patch))
        .await
        .with_context(|| format!("cannot mark {claim} as restored"))?;
    Ok(())
}

impl BackupSource<'_> {
    /// The error is a [`LostFiles`] if all other files have been restored.
    pub(super) async fn restore_volume(
        &self,
        command: &VolumeCommand<'_>,
        request: &VolumeRestoreRequest,
    ) -> Result<()> {
        let (claim, at, node, scope) = match request {
            VolumeRestoreRequest::Restore { claim, at, node } => {
                (claim, at, node.as_deref(), RestoreScope::Volume)
            }
            VolumeRestoreRequest::Overwrite { claim, at } => {
                (claim, at, None, RestoreScope::OverwrittenVolume)
            }
            VolumeRestoreRequest::RestorePath { claim, at, path } => {
                let path =
                    normalize_path(path).context("--path needs a file or a directory within the volume")?;
                (claim, at, None, RestoreScope::Path(path))
            }
            VolumeRestoreRequest::WithKey { key, request } => {
                let key = RecoveryKey::parse_read_only(key)?;
                let source = BackupSource { service: self.service, key: Some(&key) };
                let result = Box::pin(source.restore_volume(command, request)).await;
                if let VolumeRestoreRequest::Restore { claim, .. }
                | VolumeRestoreRequest::Overwrite { claim, .. } = &**request
                    && result.as_ref().err().is_none_or(anyhow::Error::is::<LostFiles>)
                {
                    mark_as_restored(command, claim).await?;
                }
                return result;
            }
        };
        if let Some(node) = node {
            command.find_ready_node(node).await?;
        }
        let snapshots = self.list(command.progress).await?;
        let snapshot = select_backup(&snapshots, at.as_deref(), Some(&claim.to_string()), command.progress)?;
        if let Some(volume) = find_hand_made_volume(command, claim).await? {
            ensure!(
                scope == RestoreScope::Volume && node.is_none(),
                "the volume of {claim} was created by hand: type the command on its node, with no option but --at"
            );
            return self.restore_hand_made_volume(command, &volume, snapshot).await;
        }
        let lost = match scope {
            RestoreScope::Path(path) => self.restore_path(command, claim, snapshot, &path).await?,
            scope => self.restore_with_application(command, claim, snapshot, node, scope).await?,
        };
        if lost.is_empty() {
            return Ok(());
        }
        command.progress.report(format!(
            "Another backup may have a damaged file: `kube-config volume restore {claim}{} --at DAY --path FILE`. {}",
            self.key_option(),
            self.repair_advice()
        ));
        Err(anyhow::Error::new(LostFiles(lost)).context(format!("only the intact files of {claim} are back")))
    }

    /// Restores a whole volume where the other volumes of its pods are, unless the user names a node.
    async fn restore_with_application(
        &self,
        command: &VolumeCommand<'_>,
        claim: &ClaimName,
        snapshot: &BackupSnapshot,
        named_node: Option<&str>,
        scope: RestoreScope,
    ) -> Result<BackupLosses> {
        ensure!(
            scope != RestoreScope::OverwrittenVolume || snapshot.losses.is_none(),
            "this backup has lost files, so it must not overwrite {claim}: choose another backup with --at"
        );
        let choose_node = || async {
            match named_node {
                Some(node) => Ok(node.to_owned()),
                None => command.choose_restore_node(std::slice::from_ref(claim)).await,
            }
        };
        if command.find_volume(claim).await.is_err() {
            command.bind_claim(claim, &choose_node().await?).await?;
        }
        let (owner, survey) = command.survey_for_recovery(claim).await?;
        let (present_node, has_directory) =
            (&owner.volume.placement.node, survey.find_directory(&owner.volume).is_some());
        // A move also takes along the other volumes of the pods.
        ensure!(
            !has_directory || named_node.is_none_or(|node| node == present_node),
            "{present_node} still has {claim}: leave out --node, or use `kube-config volume move` first"
        );
        let node = if has_directory { present_node.clone() } else { choose_node().await? };
        let keeps_data = has_directory && scope == RestoreScope::Volume;
        let lost = self.replace_volume(command, claim, snapshot, &node, scope).await?;
        if keeps_data {
            command.progress.report(
                "The replaced data stays until you delete it. `kube-config volume ls` shows where it is",
            );
        }
        command.gather_application(claim, named_node).await?;
        Ok(lost)
    }

    async fn restore_path(
        &self,
        command: &VolumeCommand<'_>,
        claim: &ClaimName,
        snapshot: &BackupSnapshot,
        path: &str,
    ) -> Result<BackupLosses> {
        let (owner, survey) = command.survey_for_recovery(claim).await?;
        let placement = &owner.volume.placement;
        ensure!(
            survey.find_directory(&owner.volume).is_some(),
            "{claim} has no directory on a running node: leave out --path to restore the whole volume"
        );
        let scope = RestoreScope::Path(path.to_owned());
        let (_, lost) = self.download_for_user(command, claim, snapshot, &placement.node, scope).await?;
        let current = command.find_volume(claim).await?.volume;
        ensure!(
            current.placement == *placement && current.transfer.is_none(),
            "{claim} has begun to move meanwhile, and may lack {path:?}: repeat the command after the move"
        );
        command.progress.report(format!("Restored {path:?} in {claim}"));
        Ok(lost)
    }

    pub(super) async fn replace_volume(
        &self,
        command: &VolumeCommand<'_>,
        claim: &ClaimName,
        snapshot: &BackupSnapshot,
        node: &str,
        scope: RestoreScope,
    ) -> Result<BackupLosses> {
        let (former_volume, lost) = self.download_for_user(command, claim, snapshot, node, scope).await?;
        if !lost.is_empty() {
            // The recovery continues if this command is interrupted.
            command.progress.report(format!("warning: {lost}"));
        }
        let (survey, owner) = (command.survey_with_node(node).await?, command.find_volume(claim).await?);
        owner.ensure_no_transfer()?;
        let copy = survey.data.iter().find(|data| data.node == node && data.stored.volume == former_volume);
        command
            .run_recovery(&owner, &survey, copy.context("the downloaded files have been deleted")?)
            .await?;
        Ok(lost)
    }

    /// The lost files include those that a repair has removed from the snapshot.
    async fn download_for_user(
        &self,
        command: &VolumeCommand<'_>,
        claim: &ClaimName,
        snapshot: &BackupSnapshot,
        node: &str,
        scope: RestoreScope,
    ) -> Result<(String, BackupLosses)> {
        let (time, progress) = (format_local_time(snapshot.time), command.progress);
        progress.report(format!("Downloading the backup of {claim} from {time} to {node}"));
        let mut removed = snapshot.losses.clone().unwrap_or_default();
        if let RestoreScope::Path(path) = &scope
            && !removed.is_empty()
        {
            progress.report(format!("warning: {}", LostFiles(removed.clone())));
            removed.paths.retain(|lost| Path::new(lost).starts_with(path));
            removed.count = removed.paths.len();
        }
        let volume = command.find_volume(claim).await?.volume.name;
        let request = DownloadRequest { snapshot: snapshot.clone(), volume, node: node.to_owned(), scope };
        // A user who has pressed Ctrl+C does not expect that the data is replaced hours later.
        let (former_volume, mut lost) = tokio::select! {
            result = self.request_download(request, progress) => result?,
            () = progress.client_disconnected() => bail!("the command was interrupted"),
        };
        lost.append(removed);
        Ok((former_volume, lost))
    }
}
