//! `kube-config auto-backup restore`. The agent starts a cluster from the state of a [`ClusterBackup`], and the backup
//! service of that cluster then restores the volumes.

use agent_socket::{AutoRestoreRequest, BackupSnapshot, HistoryRelation, ProgressReporter};
use anyhow::{Result, bail, ensure};
use store::KeyspaceSnapshot;
use volume_commands::{ClaimedVolume, VolumeCommand, is_owned_by_pod, list_volumes};
use volume_rules::VolumeSurvey;

use super::choices::{report_companion, select_backup, select_continued_backup};
use super::nodes::{NodeRestore, install_manifests, select_node_snapshot};
use super::report::RestoreReport;
use crate::node_data::restored_state::annotate_state;
use crate::node_data::sources::NodeDataSources;
use crate::repository::session::ResticHost;
use crate::rules::download::RestoreScope;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::selection::select_companion;
use crate::rules::snapshots::format_local_time;
use crate::service::BackupService;
use crate::service::node_data::read_restore_notes;

/// The backup of the state that the user has selected, with the other backups in its repository.
pub struct ClusterBackup {
    key: RecoveryKey,
    state: BackupSnapshot,
    snapshots: Vec<BackupSnapshot>,
    has_chosen_day: bool,
}

impl ClusterBackup {
    pub async fn select(
        host: &ResticHost,
        request: &AutoRestoreRequest,
        running: Option<&BackupService>,
        progress: &ProgressReporter,
    ) -> Result<Self> {
        let (key, at) = (RecoveryKey::parse(&request.key)?, request.at.as_deref());
        let mut snapshots = match (host.list_snapshots(&key, progress).await, running) {
            // Another node of the cluster has the disk.
            (Err(_), Some(service))
                if service
                    .request_target()
                    .await
                    .is_ok_and(|target| target.key.local_path().is_some() && target.key == key) =>
            {
                service.list_for_restore(progress).await?
            }
            (result, _) => result?,
        };
        if let Some(service) = running {
            service.mark_relations(&mut snapshots);
        }
        let state = match snapshots.iter().all(|snapshot| snapshot.relation == HistoryRelation::Unknown) {
            true => select_backup(&snapshots, at, None, progress)?.clone(),
            false => select_continued_backup(&snapshots, at, progress)?.clone(),
        };
        Ok(Self { key, state, snapshots, has_chosen_day: at.is_some() })
    }

    pub fn cluster_id(&self) -> &str {
        &self.state.cluster_id
    }

    /// Returns the state in the format of `kube-config backup`.
    pub async fn download_state(&self, host: &ResticHost, progress: &ProgressReporter) -> Result<Vec<u8>> {
        progress.report(format!("Restoring the cluster's state of {}", format_local_time(self.state.time)));
        Ok(host.read_state(&self.key, &self.state).await?)
    }

    /// Returns the keyspace with which the node starts, and installs the manifests that belong to that keyspace.
    pub async fn prepare_node(
        &self,
        keyspace: Vec<u8>,
        own_name: String,
        host: &ResticHost,
        sources: NodeDataSources,
        progress: &ProgressReporter,
    ) -> Result<Vec<u8>> {
        let (state, records_dir) = (self.state.clone(), sources.records_dir());
        let annotate = move || {
            sys::remove_tree(&records_dir)?;
            let mut keyspace = KeyspaceSnapshot::decode(&keyspace)?;
            anyhow::Ok((annotate_state(&mut keyspace.records, &state, &own_name).master, keyspace.encode()))
        };
        let (master, keyspace) = sys::run_blocking(annotate).await?;
        // Older manifests would undo changes of the state. The final list names the files that are not installed.
        let snapshot = select_node_snapshot(&self.snapshots, &self.state, &master);
        if let Some(snapshot) = snapshot.filter(|snapshot| snapshot.serial() == self.state.serial()).cloned()
        {
            let install = host.run_session(&self.key, "bramble", host, move |restic| {
                install_manifests(restic, &snapshot, &sources)
            });
            if let Err(error) = install.await {
                progress.report(format!("warning: cannot restore the manifests: {}", error.to_failure()));
            }
        }
        Ok(keyspace)
    }
}

impl BackupService {
    /// Restores only what is missing, so a second call continues an interrupted restore.
    pub async fn restore_missing_data(
        &self,
        command: &VolumeCommand<'_>,
        backup: ClusterBackup,
    ) -> Result<()> {
        let (ClusterBackup { key, state, snapshots, has_chosen_day }, progress) = (backup, command.progress);
        self.continue_after_restore(key, &state).await?;
        let survey = command.survey_with_node(&command.own_name).await?;
        let (notes, mut report) = (read_restore_notes(&command.client).await?, RestoreReport::default());
        // Only a node without the cluster lists backups without their relation.
        report.has_restored = state.relation == HistoryRelation::Unknown;
        NodeRestore { service: self, command, snapshots: &snapshots, report: &mut report }
            .run(notes.last_restore.as_ref())
            .await?;
        let mut volumes = list_volumes(&command.client).await?;
        let find_snapshot = |owner: &ClaimedVolume| {
            select_companion(&snapshots, &state, |snapshot| snapshot.volume == owner.volume.name)
        };
        // Most applications then run again while a large volume is still being downloaded.
        volumes.sort_by_key(|owner| find_snapshot(owner).map(|snapshot| snapshot.bytes));
        for owner in volumes.iter().filter(|owner| !owner.is_claim_gone()) {
            if let Some(snapshot) =
                find_snapshot(owner).filter(|_| survey.find_directory(&owner.volume).is_none())
            {
                report_companion(&snapshots, &state, snapshot, progress);
                report.add_if_older(&state, snapshot);
            }
            if let Err(error) =
                self.restore_if_missing(command, owner, find_snapshot(owner), &survey, &mut report).await
            {
                let claim = &owner.claim;
                let remedy = format!(
                    "Its pods wait for their data. Remove the cause and repeat this command, or add a node and type \
                     `kube-config volume restore {claim} --node NODE`"
                );
                report.add_failure(format!("{claim}: {error:#}"), remedy);
            }
        }
        self.restore_awaited_data(command, &notes, &snapshots, &mut report).await?;
        if let Some(restore) = notes.last_restore.filter(|restore| restore.restoring_node == command.own_name)
        {
            NodeRestore { service: self, command, snapshots: &snapshots, report: &mut report }
                .report_lost_nodes(&restore)
                .await?;
        }
        let sources = self.sources.clone();
        for loss in sys::run_blocking(move || sources.list_losses()).await? {
            report.add_failure(
                loss,
                "Another backup may have them: `kube-config volume restore CLAIM --at DAY --path FILE`",
            );
        }
        report.finish(has_chosen_day, progress)
    }

    async fn restore_if_missing(
        &self,
        command: &VolumeCommand<'_>,
        owner: &ClaimedVolume,
        snapshot: Option<&BackupSnapshot>,
        survey: &VolumeSurvey,
        report: &mut RestoreReport,
    ) -> Result<()> {
        let ClaimedVolume { claim, volume, .. } = owner;
        let node = &volume.placement.node;
        ensure!(!survey.silent_nodes.contains(node), "its node {node} does not respond");
        if volume.former_volume().is_some() {
            report.has_restored = true;
            return command.follow_transfer(owner, node).await;
        }
        match (survey.data_of(volume).find(|data| data.is_usable()), snapshot) {
            (None, Some(snapshot)) => {
                let lost = self
                    .own_source()
                    .replace_volume(command, claim, snapshot, node, RestoreScope::Volume)
                    .await?;
                report.has_restored = true;
                if !lost.is_empty() {
                    self.record_lost_files(snapshot, &lost).await?;
                }
            }
            (Some(_), _) if survey.find_directory(volume).is_some() => {
                command.progress.report(format!("{claim} keeps the data that it has on {node}"))
            }
            (Some(data), _) => {
                bail!("{} has data that may be newer: see `kube-config volume recover {claim}`", data.node)
            }
            (None, None) if is_owned_by_pod(&command.client, claim).await => {}
            (None, None) => report.add(
                format!("{claim} has no backup, so its pods wait"),
                format!(
                    "To start them with an empty volume, type `{}`",
                    problem_kinds::RemedyCommand::new("mkdir -p -m 777").arg(volume.path.display())
                ),
            ),
        }
        Ok(())
    }
}
