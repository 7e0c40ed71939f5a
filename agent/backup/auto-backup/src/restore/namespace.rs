//! `kube-config auto-backup restore` for parts of a running cluster. The crate `namespace-restore` plans and writes the objects.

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
use super::home_ca::{REPLACED_CA_SECRET, StoredHomeCa};
use super::host_volumes::record_awaited_data;
use super::images::ImageRestore;
use super::objects::{StateDecoder, decode_objects};
use crate::node_data::host_paths::list_allowed_nodes;
use crate::node_data::restored_state::AwaitedData;
use crate::repository::lost_files::LostFiles;
use crate::rules::claims::hand_made_path;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::selection::{SnapshotSelector, leads_to, list_versions, select_companion};
use crate::rules::snapshots::format_local_time;
use crate::service::node_data::read_restore_notes;
use crate::service::source::BackupSource;
use crate::service::{BackupService, StoreLister};

/// `helm uninstall` returns while the pods are still ending, and their claims are deleted after them.
const DELETION_TIMEOUT: Duration = Duration::from_secs(90);
const DELETION_POLL_INTERVAL: Duration = Duration::from_secs(3);

pub struct NamespaceRestore<'a> {
    pub service: Arc<BackupService>,
    pub command: VolumeCommand<'a>,
    pub request: NamespaceRestoreRequest,
    /// The request's key, as a result of [`RecoveryKey::parse_read_only`].
    pub key: Option<RecoveryKey>,
    pub decode: StateDecoder,
    /// Returns the leader's present state in the format of a backup, so that the plan compares equal forms of objects.
    pub fetch_state: Box<dyn Fn() -> BoxFuture<'static, Result<Bytes>> + Send + Sync>,
}

struct RestorePlan<'a> {
    state: &'a BackupSnapshot,
    namespaces: Vec<NamespacePlan>,
    images: Option<ImageRestore>,
    /// `None` if the cluster already has the saved CA.
    home_ca: Option<StoredHomeCa>,
    present_ca: Option<StoredHomeCa>,
}

/// The restore of one namespace while its marker exists.
struct NamespaceWork<'a> {
    plan: &'a NamespacePlan,
    writer: NamespaceWriter<'a>,
    marker: RestoreMarker,
}

impl NamespaceRestore<'_> {
    fn source(&self) -> BackupSource<'_> {
        BackupSource { service: &self.service, key: self.key.as_ref() }
    }

    pub async fn describe_plan(&self, is_dry_run: bool) -> Result<NamespacePlanSummary> {
        let progress = self.command.progress;
        let snapshots = match is_dry_run {
            true => self.source().list_without_interrupting(progress).await?,
            false => self.source().list(progress).await?,
        };
        let RestorePlan { state, namespaces, images, home_ca, .. } = self.create_plan(&snapshots).await?;
        let has_changes =
            namespaces.iter().any(NamespacePlan::has_changes) || images.is_some() || home_ca.is_some();
        let mut steps = Vec::new();
        for plan in namespaces {
            plan.volumes
                .iter()
                .for_each(|volume| report_companion(&snapshots, state, &volume.snapshot, progress));
            for mut step in plan.steps.into_iter().chain(plan.volumes.iter().map(describe_volume)) {
                if self.request.namespaces.len() != 1 {
                    step.object = format!("{}: {}", plan.namespace, step.object);
                }
                steps.push(step);
            }
        }
        let mut add_step = |action: &str, object: String, note: &str| {
            steps.push(NamespacePlanStep { action: action.to_owned(), object, note: note.to_owned() })
        };
        if let Some(images) = images {
            for repository in images.repositories {
                add_step(
                    "download",
                    format!("the images of {}", repository.spec.repository),
                    "present tags stay",
                );
            }
            add_step("download", "the images of `kube-config load`".to_owned(), "those that this node lacks");
        }
        if let Some(ca) = home_ca {
            add_step(
                "replace",
                "the home CA".to_owned(),
                &format!(
                    "devices have to trust {}. The Secret {REPLACED_CA_SECRET} keeps the present CA",
                    ca.fingerprint
                ),
            );
        }
        Ok(NamespacePlanSummary { backup_id: state.id.clone(), backup_time: state.time, has_changes, steps })
    }

    pub async fn run(&self) -> Result<()> {
        let (client, progress) = (&self.command.client, self.command.progress);
        let snapshots = self.source().list(progress).await?;
        let plan = self.create_plan(&snapshots).await?;
        let mut work = self.begin(&plan, &snapshots).await?;
        let mut losses = Vec::new();
        let restore = async {
            // An application must not run with restored files while its database in another namespace is still empty.
            for NamespaceWork { writer, marker, .. } in &work {
                writer.update_marker(marker).await?;
            }
            if let Some(ca) = &plan.home_ca {
                progress.report(ca.install(client, plan.present_ca.as_ref()).await?);
            }
            if let Some(images) = &plan.images {
                losses.extend(
                    images.run(self.source(), &self.command).await.err().map(|error| format!("{error:#}")),
                );
            }
            for namespace in &mut work {
                self.restore_while_blocked(namespace).await?;
            }
            for NamespaceWork { writer, marker, .. } in &work {
                writer.remove_marker(marker).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) = Box::pin(restore).await {
            if work.is_empty() || matches!(error.downcast_ref(), Some(NamespaceRestoreError::TakenOver)) {
                return Err(error);
            }
            let names = Vec::from_iter(work.iter().map(|work| work.plan.namespace.as_str())).join(", ");
            bail!(
                "{error:#}\nThe restore is unfinished, so no pod can start in {names}. Remove the cause, and repeat this \
                 command. If you give up the restore, `kubectl delete quota {MARKER_NAME} -n NAMESPACE` starts the pods \
                 with the data that they have now"
            );
        }
        let has_exceptions = plan.namespaces.iter().any(NamespacePlan::has_exceptions);
        let pods = if work.is_empty() { "" } else { ". The pods start within a minute" };
        for namespace in work {
            losses.extend(self.finish(namespace, plan.state).await);
        }
        ensure!(losses.is_empty(), "the pods can start, but not everything is back:\n{}", losses.join("\n"));
        let exception = if has_exceptions { ", except for what the plan keeps or skips" } else { "" };
        progress.report(format!(
            "Restored from the backup of {}{exception}{pods}",
            format_local_time(plan.state.time)
        ));
        Ok(())
    }

    /// Returns what did not come back.
    async fn finish(&self, work: NamespaceWork<'_>, state: &BackupSnapshot) -> Vec<String> {
        let NamespaceWork { plan: NamespacePlan { namespace, .. }, writer, marker } = work;
        let mut losses: Vec<String> =
            writer.finish().await.iter().map(|error| format_error_chain(error)).collect();
        if !losses.is_empty() {
            let query =
                format!("kube-config auto-backup objects{} --at {}", self.source().key_option(), state.id);
            losses.push(format!(
                "`{query} -n {namespace} KIND/NAME` prints an object, which you can correct and pass to `kubectl apply`"
            ));
        }
        losses.extend(marker.lost_files.iter().map(|(claim, files)| format!("{namespace}/{claim}: {files}")));
        losses
    }

    /// Unless the user has given an ID, this goes back to the last backup that has the named namespaces.
    async fn read_saved_objects<'a>(
        &self,
        snapshots: &'a [BackupSnapshot],
    ) -> Result<(&'a BackupSnapshot, ClusterObjects, Vec<SavedNamespace>)> {
        let (request, progress) = (&self.request, self.command.progress);
        let selected = select_backup(snapshots, request.at.as_deref(), None, progress)?;
        let is_exact = matches!(SnapshotSelector::parse(request.at.as_deref())?, SnapshotSelector::Id(_));
        let mut states = list_versions(snapshots, None);
        states.retain(|state| state.id == selected.id || (!is_exact && leads_to(state, selected)));
        let mut known_names = BTreeSet::new();
        'backups: for state in states.into_iter().rev() {
            let backup = format!("backup {} of {}", state.id, format_local_time(state.time));
            let read = async {
                decode_objects(self.decode, self.source().download_state(state).await?.into()).await
            };
            let objects = read
                .await
                .with_context(|| format!("cannot read the {backup} (--at selects another backup)"))?;
            let names = BTreeSet::from_iter(match request.fills_claims && request.namespaces.is_empty() {
                true => objects.list_namespaces(),
                false => request.namespaces.clone(),
            });
            for name in &names {
                let marker = RestoreMarker::find(&objects, name)
                    .filter(|marker| marker.disqualifies_backup(state.time));
                // One abandoned restore must not give all namespaces older data.
                if !is_exact && marker.is_some() && !request.namespaces.is_empty() {
                    progress.report(format!(
                        "Leaving out the {backup}, which was made during a restore of {name}"
                    ));
                    continue 'backups;
                }
                if marker.is_some_and(|marker| marker.blocks_pods) {
                    progress.report(format!("warning: {name} was only partly restored in the {backup}"));
                }
            }
            known_names.extend(objects.list_namespaces());
            let extract = move || {
                let saved =
                    Vec::from_iter(names.iter().filter_map(|name| SavedNamespace::extract(&objects, name)));
                (objects, saved)
            };
            let (objects, saved) = sys::run_blocking(extract).await;
            match request.namespaces.iter().find(|name| saved.iter().all(|saved| saved.name != **name)) {
                Some(name) => progress.report(format!("The {backup} lacks the namespace {name}")),
                None => return Ok((state, objects, saved)),
            }
        }
        bail!(
            "no selected backup can restore all of these namespaces. The backups have: {}",
            Vec::from_iter(known_names).join(", ")
        )
    }

    async fn create_plan<'a>(&self, snapshots: &'a [BackupSnapshot]) -> Result<RestorePlan<'a>> {
        let (state, objects, saved) = self.read_saved_objects(snapshots).await?;
        let request = &self.request;
        let find_ca =
            || StoredHomeCa::find(&objects).context("the backup has no usable home CA: leave out --home-ca");
        let home_ca = request.restores_home_ca.then(find_ca).transpose()?;
        let find_snapshot =
            |volume: &str| select_companion(snapshots, state, |snapshot| snapshot.volume == volume).cloned();
        let sources = RestorableVolumes {
            find_snapshot: &find_snapshot,
            allows_empty_volumes: request.allows_empty_volumes,
        };
        let plan_namespace =
            if request.fills_claims { NamespacePlan::fill_claims } else { NamespacePlan::new };
        let (started_at, mut is_reported) = (Instant::now(), false);
        loop {
            let archive = (self.fetch_state)().await.context("cannot read the cluster's present state")?;
            let present = decode_objects(self.decode, archive).await?;
            match saved.iter().map(|saved| plan_namespace(saved, &present, &sources)).collect() {
                Err(NamespaceRestoreError::BeingDeleted(object))
                    if started_at.elapsed() < DELETION_TIMEOUT =>
                {
                    if !std::mem::replace(&mut is_reported, true) {
                        self.command.progress.report(format!("Waiting for the deletion of {object}"));
                    }
                }
                result => {
                    let present_ca = StoredHomeCa::find(&present);
                    return Ok(RestorePlan {
                        state,
                        namespaces: result?,
                        images: request
                            .restores_images
                            .then(|| ImageRestore::plan(snapshots, state, &objects, &present)),
                        home_ca: home_ca.filter(|ca| {
                            present_ca.as_ref().is_none_or(|own| own.fingerprint != ca.fingerprint)
                        }),
                        present_ca,
                    });
                }
            }
            drop(present);
            tokio::time::sleep(DELETION_POLL_INTERVAL).await;
        }
    }

    /// The markers are written before the backup for undoing, so that a repeated command does not select that backup.
    async fn begin<'a>(
        &'a self,
        RestorePlan { state, namespaces, .. }: &'a RestorePlan<'_>,
        snapshots: &[BackupSnapshot],
    ) -> Result<Vec<NamespaceWork<'a>>> {
        let (request, progress) = (&self.request, self.command.progress);
        let own_snapshots = match self.key.is_some() && !request.skips_undo_backup {
            true => &self.service.list_for_restore(progress).await?,
            false => snapshots,
        };
        let (mut work, mut unsaved) = (Vec::new(), Vec::new());
        for plan in namespaces.iter().filter(|plan| plan.has_changes()) {
            let earlier = plan.marker.clone().filter(|marker| marker.blocks_pods).unwrap_or_default();
            let is_undoable = match &earlier.undo_backup_id {
                Some(id) => own_snapshots.iter().any(|snapshot| snapshot.id == *id),
                None => earlier.backup_id == state.id,
            };
            let mut marker = RestoreMarker { command_id: rand::random(), started_at: unix_now(), ..earlier };
            let writer = NamespaceWriter::new(&self.command.client, plan, progress);
            writer.begin(&marker).await?;
            marker.undo_backup_id = marker.undo_backup_id.filter(|_| is_undoable);
            unsaved.extend(
                (plan.is_destructive() && !is_undoable && !request.skips_undo_backup).then_some(plan),
            );
            work.push(NamespaceWork { plan, writer, marker });
        }
        let undo_id = if unsaved.is_empty() {
            Ok(None)
        } else {
            self.save_undo_backup(&unsaved, own_snapshots).await.map(Some)
        };
        for NamespaceWork { writer, marker, .. } in
            work.iter().filter(|work| undo_id.is_err() && !work.marker.blocks_pods)
        {
            writer.remove_marker(marker).await?;
        }
        let undo_id = undo_id?;
        for NamespaceWork { plan, marker, .. } in &mut work {
            if unsaved.iter().any(|other| other.namespace == plan.namespace) {
                marker.undo_backup_id.clone_from(&undo_id);
            }
            if let Some(id) = &marker.undo_backup_id {
                let command =
                    format!("kube-config auto-backup restore --namespace {} --at {id}", plan.namespace);
                progress.report(format!("To undo this restore within two days, type `{command}`"));
            }
            // An interruption can leave a claim with either snapshot.
            for volume in &plan.volumes {
                marker.restored_claims.remove(&volume.claim);
                marker.lost_files.remove(&volume.claim);
            }
            (marker.blocks_pods, marker.backup_id) = (true, state.id.clone());
            (marker.uses_key, marker.fills_claims) = (self.key.is_some(), request.fills_claims);
        }
        Ok(work)
    }

    /// Returns the ID of the new backup. That backup may lack the claims that the restore does not replace.
    async fn save_undo_backup(&self, plans: &[&NamespacePlan], earlier: &[BackupSnapshot]) -> Result<String> {
        let (progress, silent) = (self.command.progress, ProgressReporter::silent());
        progress.report("Making a backup first, so that you can undo the restore");
        let result = tokio::select! {
            result = self.service.with_progress(progress, self.service.run_command(AutoBackupRequest::Run, &silent)) => result,
            () = progress.client_disconnected() => bail!("the command was interrupted"),
        };
        let mut snapshots = self.service.list_for_restore(progress).await?;
        snapshots.retain(|new| {
            new.relation != HistoryRelation::Other && earlier.iter().all(|old| old.id != new.id)
        });
        let has_volumes = |state: &BackupSnapshot| {
            plans.iter().flat_map(|plan| &plan.volumes).filter(|volume| volume.replaces_data).all(|volume| {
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
        NamespaceWork { plan, writer, marker }: &mut NamespaceWork<'_>,
    ) -> Result<()> {
        for volume in &plan.host_volumes {
            self.await_host_data(&plan.namespace, volume).await?;
        }
        writer.create_claims().await?;
        for volume in &plan.volumes {
            if let Err(error) = self.restore_volume(&plan.namespace, volume).await {
                let lost = error
                    .downcast::<LostFiles>()
                    .with_context(|| format!("cannot restore {}", volume.snapshot.claim))?;
                marker.lost_files.insert(volume.claim.clone(), lost.to_string());
            }
            marker.restored_claims.insert(volume.claim.clone(), volume.snapshot.id.clone());
            writer.update_marker(marker).await?;
        }
        self.command
            .progress
            .report(format!("Stopping the pods of {}, and restoring its objects", plan.namespace));
        writer.write_objects().await?;
        for volume in &plan.host_volumes {
            self.restore_host_volume(volume, marker).await?;
            writer.update_marker(marker).await?;
        }
        Ok(writer.record_restored_claims(marker).await?)
    }

    /// Lets the pods of a hand-made volume wait while its directory is empty, on any node.
    async fn await_host_data(&self, namespace: &str, planned: &PlannedHostVolume) -> Result<()> {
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
            users: [format!("{namespace}/{}", planned.claim)].into(),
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
        let result = Box::pin(self.source().restore_hand_made_volume(&self.command, &volume, snapshot)).await;
        if result.as_ref().err().is_none_or(|error| error.is::<LostFiles>()) {
            marker.restored_claims.insert(claim.clone(), snapshot.id.clone());
        }
        let command = format!(
            "kube-config volume restore {}{} --at {}",
            snapshot.claim,
            self.source().key_option(),
            snapshot.id
        );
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

    async fn restore_volume(&self, namespace: &str, volume: &PlannedVolume) -> Result<()> {
        let to_claim = |name: &String| ClaimName { namespace: namespace.to_owned(), name: name.clone() };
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
        Box::pin(self.source().restore_volume(command, &request)).await
    }
}

fn unfinished_restore_remedy(namespace: &str, marker: &RestoreMarker) -> Remedy {
    // Users of the namespace can change the marker, and the text is shown without a sign-in.
    let backup_id: String = marker.backup_id.chars().filter(char::is_ascii_hexdigit).take(8).collect();
    let restore = RemedyCommand::new("kube-config auto-backup restore --namespace").arg(namespace);
    let remedy = match marker.uses_key {
        // The command may also have had images and other namespaces to restore.
        true => Remedy::new()
            .advise("If the restore no longer runs, repeat your `auto-backup restore` with all its options"),
        false => Remedy::new()
            .run("If the restore no longer runs, continue it", restore.arg("--at").arg(backup_id)),
    };
    remedy.run(
        "If you give up the restore, start the pods with the data that they have now",
        RemedyCommand::kubectl(namespace, "delete quota").arg(MARKER_NAME),
    )
}

/// An interrupted restore would otherwise stay unnoticed until a pod ends and is not replaced.
pub(crate) fn list_unfinished_restores(list_store: StoreLister) -> Vec<ObjectFault> {
    let records = list_store("/registry/core/resourcequotas/").into_iter();
    let quotas = ClusterObjects::new(records.map(|record| (record.key.to_string(), record.value)).collect());
    let describe = |(namespace, marker): (String, RestoreMarker)| {
        ObjectFault::new(ProblemKind::RestoreUnfinished, "Namespace", "", &namespace)
            .with_explanation(
                "No pod can start, because a restore of the namespace is running or was interrupted.",
            )
            .with_remedy(unfinished_restore_remedy(&namespace, &marker))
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
