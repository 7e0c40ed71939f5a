//! `kube-config auto-backup restore --namespace`. The crate `namespace-restore` plans and writes the objects.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::{
    AutoBackupRequest, BackupSnapshot, ClaimName, HistoryRelation, NamespacePlanStep, NamespacePlanSummary,
    NamespaceRestoreRequest, ProgressReporter, VolumeRestoreRequest,
};
use anyhow::{Context, Result, bail, ensure};
use api_client::convert_json;
use bytes::Bytes;
use futures::future::BoxFuture;
use namespace_restore::{
    ClusterObjects, MARKER_NAME, NamespacePlan, NamespaceRestoreError, NamespaceWriter, PlannedHostVolume,
    PlannedVolume, RestorableVolumes, RestoreMarker, SavedNamespace,
};
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand};
use sys::{format_error_chain, format_size, unix_now};
use volume_commands::VolumeCommand;

use super::choices::{report_companion, select_backup};
use super::host_volumes::record_awaited_data;
use super::objects::{StateDecoder, decode_objects};
use crate::node_data::host_paths::list_allowed_nodes;
use crate::node_data::restored_state::AwaitedData;
use crate::repository::lost_files::LostFiles;
use crate::rules::claims::hand_made_path;
use crate::rules::selection::{SnapshotSelector, leads_to, list_versions, select_companion};
use crate::rules::snapshots::format_local_time;
use crate::service::node_data::read_restore_notes;
use crate::service::{BackupService, StoreLister};

/// `helm uninstall` returns while the pods are still ending, and their claims are deleted after them.
const DELETION_TIMEOUT: Duration = Duration::from_secs(90);
const DELETION_POLL_INTERVAL: Duration = Duration::from_secs(3);

pub struct NamespaceRestore<'a> {
    pub service: Arc<BackupService>,
    pub command: VolumeCommand<'a>,
    pub request: NamespaceRestoreRequest,
    pub decode: StateDecoder,
    /// Returns the leader's present state in the format of a backup, so that the plan compares equal forms of objects.
    pub fetch_state: Box<dyn Fn() -> BoxFuture<'static, Result<Bytes>> + Send + Sync>,
}

impl NamespaceRestore<'_> {
    pub async fn describe_plan(&self, is_dry_run: bool) -> Result<NamespacePlanSummary> {
        let progress = self.command.progress;
        let snapshots = match is_dry_run {
            true => self.service.list_without_interrupting(progress).await?,
            false => self.service.list_for_restore(progress).await?,
        };
        let (state, plan) = self.create_plan(&snapshots).await?;
        plan.volumes
            .iter()
            .for_each(|volume| report_companion(&snapshots, state, &volume.snapshot, progress));
        Ok(NamespacePlanSummary {
            backup_id: state.id.clone(),
            backup_time: state.time,
            has_changes: plan.has_changes(),
            steps: plan.steps.into_iter().chain(plan.volumes.iter().map(describe_volume)).collect(),
        })
    }

    pub async fn run(&self) -> Result<()> {
        let (namespace, progress) = (&self.request.namespace, self.command.progress);
        let snapshots = self.service.list_for_restore(progress).await?;
        let (state, plan) = self.create_plan(&snapshots).await?;
        let mut writer = NamespaceWriter::new(&self.command.client, &plan, progress);
        let mut marker = self.begin(&writer, &plan, state, &snapshots).await?;
        let command = format!("kube-config auto-backup restore --namespace {namespace} --at");
        if let Some(id) = &marker.undo_backup_id {
            progress.report(format!("To undo this restore within two days, type `{command} {id}`"));
        }
        if let Err(error) = self.restore_while_blocked(&mut writer, &plan, &mut marker).await {
            if matches!(error.downcast_ref(), Some(NamespaceRestoreError::TakenOver)) {
                return Err(error);
            }
            bail!(
                "{error:#}\nThe restore is unfinished, so no pod can start in {namespace}. Remove the cause. {}",
                unfinished_restore_remedy(namespace, &state.id)
            );
        }
        let errors = writer.finish().await;
        let mut losses: Vec<String> = errors.iter().map(|error| format_error_chain(error)).collect();
        if !losses.is_empty() {
            let query = format!("kube-config auto-backup objects --at {} KIND/NAME", state.id);
            losses.push(format!(
                "`{query}` prints an object, which you can correct and pass to `kubectl apply`"
            ));
        }
        losses.extend(marker.lost_files.iter().map(|(claim, files)| format!("{namespace}/{claim}: {files}")));
        ensure!(
            losses.is_empty(),
            "the pods of {namespace} can start, but not everything is back:\n{}",
            losses.join("\n")
        );
        let time = format_local_time(state.time);
        let exception = if plan.has_exceptions() { ", except for what the plan keeps or skips" } else { "" };
        progress.report(format!(
            "The namespace {namespace} has returned to {time}{exception}. Its pods start within a minute"
        ));
        Ok(())
    }

    /// Unless the user has given an ID, this goes back to the last backup that has the namespace.
    async fn read_namespace<'a>(
        &self,
        snapshots: &'a [BackupSnapshot],
    ) -> Result<(&'a BackupSnapshot, SavedNamespace)> {
        let (name, at, progress) =
            (&self.request.namespace, self.request.at.as_deref(), self.command.progress);
        let selected = select_backup(snapshots, at, None, progress)?;
        let is_exact = matches!(SnapshotSelector::parse(at)?, SnapshotSelector::Id(_));
        let mut states = list_versions(snapshots, None);
        states.retain(|state| state.id == selected.id || (!is_exact && leads_to(state, selected)));
        let mut names = BTreeSet::new();
        for state in states.into_iter().rev() {
            let backup = format!("backup {} of {}", state.id, format_local_time(state.time));
            let read =
                async { decode_objects(self.decode, self.service.download_state(state).await?.into()).await };
            let objects = read
                .await
                .with_context(|| format!("cannot read the {backup} (--at selects another backup)"))?;
            let marker =
                RestoreMarker::find(&objects, name).filter(|marker| marker.disqualifies_backup(state.time));
            if !is_exact && marker.is_some() {
                progress
                    .report(format!("Leaving out the {backup}, which was made during a restore of {name}"));
                continue;
            }
            if marker.is_some_and(|marker| marker.blocks_pods) {
                progress.report(format!("warning: {name} was only partly restored in the {backup}"));
            }
            names.extend(objects.list_namespaces().into_iter().filter(|other| other != name));
            let own_name = name.clone();
            match sys::run_blocking(move || SavedNamespace::extract(&objects, &own_name)).await {
                Some(saved) => return Ok((state, saved)),
                None => progress.report(format!("The {backup} lacks the namespace {name}")),
            }
        }
        bail!(
            "no selected backup has the namespace {name}. There are these namespaces: {}",
            Vec::from_iter(names).join(", ")
        )
    }

    async fn create_plan<'a>(
        &self,
        snapshots: &'a [BackupSnapshot],
    ) -> Result<(&'a BackupSnapshot, NamespacePlan)> {
        let (state, saved) = self.read_namespace(snapshots).await?;
        let find_snapshot =
            |volume: &str| select_companion(snapshots, state, |snapshot| snapshot.volume == volume).cloned();
        let sources = RestorableVolumes {
            find_snapshot: &find_snapshot,
            allows_empty_volumes: self.request.allows_empty_volumes,
        };
        let (started_at, mut is_reported) = (Instant::now(), false);
        loop {
            let archive = (self.fetch_state)().await.context("cannot read the cluster's present state")?;
            match NamespacePlan::new(&saved, &decode_objects(self.decode, archive).await?, &sources) {
                Err(NamespaceRestoreError::BeingDeleted(object))
                    if started_at.elapsed() < DELETION_TIMEOUT =>
                {
                    if !std::mem::replace(&mut is_reported, true) {
                        self.command.progress.report(format!("Waiting for the deletion of {object}"));
                    }
                }
                result => return Ok((state, result?)),
            }
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    /// The marker is written before the backup for undoing, so that a repeated command does not select that backup.
    async fn begin(
        &self,
        writer: &NamespaceWriter<'_>,
        plan: &NamespacePlan,
        state: &BackupSnapshot,
        snapshots: &[BackupSnapshot],
    ) -> Result<RestoreMarker> {
        let earlier = plan.marker.clone().filter(|marker| marker.blocks_pods).unwrap_or_default();
        let is_undoable = match &earlier.undo_backup_id {
            Some(id) => snapshots.iter().any(|snapshot| snapshot.id == *id),
            None => earlier.backup_id == state.id,
        };
        let mut marker = RestoreMarker { command_id: rand::random(), started_at: unix_now(), ..earlier };
        writer.begin(&marker).await?;
        marker.undo_backup_id = marker.undo_backup_id.filter(|_| is_undoable);
        if plan.is_destructive() && !is_undoable && !self.request.skips_undo_backup {
            let result = self.save_undo_backup(plan, snapshots).await;
            if result.is_err() && !marker.blocks_pods {
                writer.remove_marker(&marker).await?;
            }
            marker.undo_backup_id = Some(result?);
        }
        // An interruption can leave a claim with either snapshot.
        for volume in &plan.volumes {
            marker.restored_claims.remove(&volume.claim);
            marker.lost_files.remove(&volume.claim);
        }
        Ok(RestoreMarker { blocks_pods: true, backup_id: state.id.clone(), ..marker })
    }

    /// Returns the ID of the new backup. That backup may lack the claims that the restore does not replace.
    async fn save_undo_backup(&self, plan: &NamespacePlan, earlier: &[BackupSnapshot]) -> Result<String> {
        let (progress, silent) = (self.command.progress, ProgressReporter::silent());
        progress.report("Making a backup first, so that you can undo the restore");
        let result = tokio::select! {
            result = self.service.run_command(AutoBackupRequest::Run, &silent) => result,
            () = progress.client_disconnected() => bail!("the command was interrupted"),
        };
        let mut snapshots = self.service.list_for_restore(progress).await?;
        snapshots.retain(|new| {
            new.relation != HistoryRelation::Other && earlier.iter().all(|old| old.id != new.id)
        });
        let has_volumes = |state: &BackupSnapshot| {
            plan.volumes.iter().filter(|volume| volume.replaces_data).all(|volume| {
                select_companion(&snapshots, state, |snapshot| snapshot.claim == volume.snapshot.claim)
                    .is_some()
            })
        };
        let state = snapshots.iter().rfind(|state| state.is_state() && has_volumes(state));
        state.map(|state| state.id.clone()).with_context(|| {
            let cause = result.err().map_or("a claim has opted out of backups".to_owned(), |error| format_error_chain(&error));
            format!("cannot save the present data: {cause}\nNothing was changed. To restore without that backup, add --no-undo")
        })
    }

    async fn restore_while_blocked(
        &self,
        writer: &mut NamespaceWriter<'_>,
        plan: &NamespacePlan,
        marker: &mut RestoreMarker,
    ) -> Result<()> {
        writer.update_marker(marker).await?;
        for volume in &plan.host_volumes {
            self.await_host_data(volume).await?;
        }
        writer.create_claims().await?;
        for volume in &plan.volumes {
            if let Err(error) = self.restore_volume(volume).await {
                let lost = error
                    .downcast::<LostFiles>()
                    .with_context(|| format!("cannot restore {}", volume.snapshot.claim))?;
                marker.lost_files.insert(volume.claim.clone(), lost.to_string());
            }
            marker.restored_claims.insert(volume.claim.clone(), volume.snapshot.id.clone());
            writer.update_marker(marker).await?;
        }
        self.command.progress.report("Stopping the pods, and restoring the objects");
        writer.write_objects().await?;
        for volume in &plan.host_volumes {
            self.restore_host_volume(volume, marker).await?;
            writer.update_marker(marker).await?;
        }
        Ok(writer.remove_marker(marker).await?)
    }

    /// Lets the pods of a hand-made volume wait while its directory is empty, on any node.
    async fn await_host_data(&self, planned: &PlannedHostVolume) -> Result<()> {
        let (volume, client) = (convert_json(&planned.volume)?, &self.command.client);
        let awaited = read_restore_notes(client).await?.awaited;
        let Some(path) = hand_made_path(&volume).filter(|path| awaited.iter().all(|data| data.path != *path))
        else {
            return Ok(());
        };
        let data = AwaitedData {
            path: path.to_owned(),
            nodes: [list_allowed_nodes(&volume).pop().unwrap_or_else(|| self.command.own_name.clone())]
                .into(),
            users: [format!("{}/{}", self.request.namespace, planned.claim)].into(),
            is_on_separate_disk: false,
        };
        record_awaited_data(&self.command, &data).await
    }

    /// A failure does not hold back the other pods, because the pods of this volume wait for its data.
    async fn restore_host_volume(
        &self,
        planned: &PlannedHostVolume,
        marker: &mut RestoreMarker,
    ) -> Result<()> {
        let PlannedHostVolume { claim, volume, snapshot: Some(snapshot) } = planned else { return Ok(()) };
        let volume = convert_json(volume)?;
        let result = Box::pin(self.service.restore_hand_made_volume(&self.command, &volume, snapshot)).await;
        if result.as_ref().err().is_none_or(|error| error.is::<LostFiles>()) {
            marker.restored_claims.insert(claim.clone(), snapshot.id.clone());
        }
        let command = format!("kube-config volume restore {} --at {}", snapshot.claim, snapshot.id);
        match result {
            Ok(()) => marker.lost_files.remove(claim),
            Err(error) if error.is::<LostFiles>() => {
                marker.lost_files.insert(claim.clone(), error.to_string())
            }
            Err(error) => marker.lost_files.insert(
                claim.clone(),
                format!("{error:#}. Until `{command}` succeeds, the volume keeps its present files"),
            ),
        };
        Ok(())
    }

    async fn restore_volume(&self, volume: &PlannedVolume) -> Result<()> {
        let to_claim =
            |name: &String| ClaimName { namespace: self.request.namespace.clone(), name: name.clone() };
        let (command, claim) = (&self.command, to_claim(&volume.claim));
        if !volume.replaces_data {
            let claims: Vec<_> =
                [&volume.claim].into_iter().chain(&volume.related_claims).map(to_claim).collect();
            let node = match &volume.former_node {
                Some(node) if command.find_ready_node(node).await.is_ok() => node.clone(),
                _ => command.choose_restore_node(&claims).await?,
            };
            command.bind_claim(&claim, &node).await?;
        }
        let request =
            VolumeRestoreRequest::Restore { claim, at: Some(volume.snapshot.id.clone()), node: None };
        Box::pin(self.service.restore_volume(command, &request)).await
    }
}

fn unfinished_restore_remedy(namespace: &str, backup_id: &str) -> Remedy {
    let restore = RemedyCommand::new("kube-config auto-backup restore --namespace").arg(namespace);
    Remedy::new().run("If the restore no longer runs, continue it", restore.arg("--at").arg(backup_id)).run(
        "If you give up the restore, start the pods with the data that they have now",
        RemedyCommand::kubectl(namespace, "delete quota").arg(MARKER_NAME),
    )
}

/// An interrupted restore would otherwise stay unnoticed until a pod ends and is not replaced.
pub(crate) fn list_unfinished_restores(list_store: StoreLister) -> Vec<ObjectFault> {
    let records = list_store("/registry/core/resourcequotas/").into_iter();
    let quotas = ClusterObjects::new(records.map(|record| (record.key.to_string(), record.value)).collect());
    let describe = |(namespace, marker): (String, RestoreMarker)| {
        // Users of the namespace can change the marker, and the text is shown without a sign-in.
        let id: String = marker.backup_id.chars().filter(char::is_ascii_hexdigit).take(8).collect();
        ObjectFault::new(ProblemKind::RestoreUnfinished, "Namespace", "", &namespace)
            .with_explanation(
                "No pod can start, because a restore of the namespace is running or was interrupted.",
            )
            .with_remedy(unfinished_restore_remedy(&namespace, &id))
    };
    RestoreMarker::list_blocking(&quotas).into_iter().map(describe).collect()
}

fn describe_volume(
    PlannedVolume { claim, snapshot, replaces_data, replaces_reserved_data, .. }: &PlannedVolume,
) -> NamespacePlanStep {
    let notes = [
        snapshot.bytes.map(format_size),
        Some(format!("saved {}", format_local_time(snapshot.time))),
        snapshot.losses.as_ref().map(|losses| format!("without {losses}")),
        replaces_reserved_data.then(|| "instead of the undeleted files, which are put aside".to_owned()),
    ];
    NamespacePlanStep {
        action: if *replaces_data || *replaces_reserved_data { "replace" } else { "download" }.to_owned(),
        object: format!("the files of the claim {claim}"),
        note: Vec::from_iter(notes.into_iter().flatten()).join(", "),
    }
}
