//! Restores hand-made volumes. Their directories are the owner's, so a restore fills only a directory without data.

use std::path::Path;
use std::time::{Duration, Instant};

use agent_socket::{BackupSnapshot, ClaimName};
use anyhow::{Context, Result, bail, ensure};
use api_client::ResourceApi;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use local_volumes::{
    LocalVolumeError, VolumeDirectories, awaited_data_annotation, format_start_empty_command, has_host_data,
};
use resources::rules::storage::bound_volume_name;
use serde_json::json;
use volume_commands::VolumeCommand;
use volume_rules::BACKUP_ANNOTATION;

use super::choices::report_companion;
use super::report::RestoreReport;
use crate::node_data::host_paths::list_allowed_nodes;
use crate::node_data::inventory::{HostPathContent, describe_path};
use crate::node_data::restored_state::{AwaitedData, RestoreNotes};
use crate::repository::lost_files::LostFiles;
use crate::rules::claims::{hand_made_path, is_included_by_annotation};
use crate::rules::selection::select_companion;
use crate::rules::snapshots::format_local_time;
use crate::service::BackupService;
use crate::service::node_data::{ensure_application_path, read_restore_notes};
use crate::service::source::BackupSource;

/// The API forgets a pod without a grace period before the node has unmounted the pod's volumes.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(15);
const UNMOUNT_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn find_hand_made_volume(
    command: &VolumeCommand<'_>,
    claim: &ClaimName,
) -> Result<Option<PersistentVolume>> {
    let claims = ResourceApi::<PersistentVolumeClaim>::namespaced(command.client.clone(), &claim.namespace);
    let claim = claims.get_opt(&claim.name).await?;
    let Some(name) = claim.as_ref().and_then(bound_volume_name) else { return Ok(None) };
    let volume = ResourceApi::<PersistentVolume>::all(command.client.clone()).get_opt(name).await?;
    Ok(volume.filter(|volume| hand_made_path(volume).is_some()))
}

pub(super) async fn record_awaited_data(command: &VolumeCommand<'_>, data: &AwaitedData) -> Result<()> {
    let patch =
        json!({"metadata": {"annotations": {awaited_data_annotation(&data.path): json!(data).to_string()}}});
    ResourceApi::<Namespace>::all(command.client.clone()).patch("kube-system", &Patch::Merge(patch)).await?;
    Ok(())
}

fn ensure_directory_is_free(directories: &VolumeDirectories, path: &Path, needs_disk: bool) -> Result<()> {
    let name = path.display();
    ensure_application_path(path)?;
    match directories.check_directory(path) {
        Err(LocalVolumeError::DirectoryMissing(_)) if needs_disk => {
            bail!(
                "{name} was on a separate disk: mount a disk, and type `{}`",
                problem_kinds::RemedyCommand::new("mkdir -p").arg(&name)
            )
        }
        Ok(()) | Err(LocalVolumeError::DirectoryMissing(_)) => {}
        Err(error) => return Err(error.into()),
    }
    ensure!(
        !has_host_data(path).with_context(|| format!("cannot read {name}"))?
            && directories.pods_using(path).next().is_none(),
        "a hand-made volume is restored only into an unused directory without files: stop its pods, and move the files out of {name}"
    );
    Ok(())
}

impl BackupSource<'_> {
    /// Fills the directory on this node. The error is [`LostFiles`] if the intact files were restored.
    pub(super) async fn restore_hand_made_volume(
        &self,
        command: &VolumeCommand<'_>,
        volume: &PersistentVolume,
        snapshot: &BackupSnapshot,
    ) -> Result<()> {
        let (claim, own_name, nodes) = (&snapshot.claim, &command.own_name, list_allowed_nodes(volume));
        let path = hand_made_path(volume).filter(|_| is_included_by_annotation(volume)).with_context(|| {
            format!("the volume of {claim} was created by hand: type `kubectl annotate pv {} {BACKUP_ANNOTATION}=on` to let a restore write to it", volume.name_any())
        })?;
        ensure!(
            nodes.is_empty() || nodes.contains(own_name),
            "the volume of {claim} was created by hand: type `kube-config volume restore {claim}{} --at {}` on {}",
            self.key_option(),
            snapshot.id,
            nodes.join(" or ")
        );
        let awaited =
            read_restore_notes(&command.client).await?.awaited.into_iter().find(|data| data.path == path);
        let needs_disk = awaited.as_ref().is_some_and(|data| data.is_on_separate_disk);
        let (directories, directory) =
            (VolumeDirectories::new(&self.service.sources.data_dir), path.to_owned());
        let wait_for_unmount = move || {
            let started_at = Instant::now();
            while directories.pods_using(&directory).next().is_some()
                && started_at.elapsed() < UNMOUNT_TIMEOUT
            {
                std::thread::sleep(UNMOUNT_POLL_INTERVAL);
            }
            (directories, directory)
        };
        let (directories, directory) = sys::run_blocking(wait_for_unmount).await;
        sys::run_file_operation(path, move || ensure_directory_is_free(&directories, &directory, needs_disk))
            .await??;
        if awaited.is_none() {
            // No pod may start during the download, or after its interruption.
            let data = AwaitedData {
                path: path.to_owned(),
                nodes: [own_name.clone()].into(),
                users: [claim.clone()].into(),
                is_on_separate_disk: false,
            };
            record_awaited_data(command, &data).await?;
        }
        command.progress.report(format!(
            "Downloading the backup of {claim} from {} to {} on {own_name}",
            format_local_time(snapshot.time),
            path.display()
        ));
        let (source, directory) = (snapshot.clone(), path.to_owned());
        let lost_list = self.service.sources.restored_dir(&format!("damaged-files-{}.txt", snapshot.id));
        let advice = format!("{} lists the damaged files. {}", lost_list.display(), self.repair_advice());
        let mut lost = self
            .run_download(command.progress, move |restic| {
                restic.download_host_volume(&source, &directory, &lost_list)
            })
            .await?;
        if !lost.is_empty() {
            command.progress.report(advice);
            self.report_damage().await?;
        }
        lost.append(snapshot.losses.clone().unwrap_or_default());
        command.progress.report(format!("Restored {claim} on {own_name}"));
        if lost.is_empty() { Ok(()) } else { Err(LostFiles(lost).into()) }
    }
}

impl BackupService {
    /// A repeated command skips the volume, and still has to name its damaged files.
    pub(super) async fn record_lost_files(
        &self,
        snapshot: &BackupSnapshot,
        lost: &(impl std::fmt::Display + Sync),
    ) -> Result<()> {
        let (sources, id, text) =
            (self.sources.clone(), snapshot.id.clone(), format!("{}: {lost}", snapshot.claim));
        sys::run_blocking(move || sources.record_loss(&id, &text).context(text)).await
    }

    /// Restores or reports each path that had data.
    pub(super) async fn restore_awaited_data(
        &self,
        command: &VolumeCommand<'_>,
        notes: &RestoreNotes,
        snapshots: &[BackupSnapshot],
        report: &mut RestoreReport,
    ) -> Result<()> {
        let (Some(restore), own_name) = (&notes.last_restore, &command.own_name) else { return Ok(()) };
        let volumes =
            ResourceApi::<PersistentVolume>::all(command.client.clone()).list(&ListParams::default()).await?;
        let is_restoring_node = restore.restoring_node == *own_name;
        let mut awaited = Vec::from_iter(
            notes.awaited.iter().filter(|data| is_restoring_node || data.nodes.contains(own_name)),
        );
        // A directory has to be filled before a directory below it.
        awaited.sort_by_key(|data| &data.path);
        for AwaitedData { path, nodes, users, .. } in awaited {
            let is_empty = self.sources.inspect(path).await == HostPathContent::Empty;
            let mut saved_count = 0;
            let mut needs_download = is_empty;
            for volume in volumes
                .iter()
                .filter(|volume| hand_made_path(volume) == Some(path) && is_included_by_annotation(volume))
            {
                let Some(snapshot) = select_companion(snapshots, &restore.state, |snapshot| {
                    snapshot.volume == volume.name_any()
                }) else {
                    continue;
                };
                let (claim, allowed_nodes) = (&snapshot.claim, list_allowed_nodes(volume));
                saved_count += 1;
                if !(allowed_nodes.contains(own_name) || allowed_nodes.is_empty() && is_restoring_node) {
                    if is_restoring_node {
                        report.add(
                            format!("{claim} belongs to {}", allowed_nodes.join(" or ")),
                            "Join a card with that name, and repeat this command there",
                        );
                    }
                } else if std::mem::take(&mut needs_download) {
                    report_companion(snapshots, &restore.state, snapshot, command.progress);
                    report.add_if_older(&restore.state, snapshot);
                    match self.own_source().restore_hand_made_volume(command, volume, snapshot).await {
                        Ok(()) => report.has_restored = true,
                        Err(error) if error.is::<LostFiles>() => {
                            self.record_lost_files(snapshot, &error).await?
                        }
                        Err(error) => report.add_failure(
                            format!("{claim}: {error:#}"),
                            "Its pods wait. Remove the cause, and repeat this command",
                        ),
                    }
                } else {
                    command.progress.report(format!("{claim} keeps the data that it has on {own_name}"));
                }
            }
            let has_returned = !is_empty && nodes.len() == 1;
            if !has_returned && saved_count < nodes.len() {
                let remedy = format!(
                    "Its pods wait while the path is empty. Mount its disk or put the files back. To start without the data, type `{}`",
                    format_start_empty_command(path)
                );
                report.add(format!("{} has no backup", describe_path(path, nodes, users)), remedy);
            }
        }
        Ok(())
    }
}
