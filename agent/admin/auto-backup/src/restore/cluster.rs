//! `kube-config auto-backup restore`. The agent starts a cluster from the state of a [`ClusterBackup`], and the backup
//! service of that cluster then restores the volumes.

use agent_socket::{AutoRestoreRequest, BackupSnapshot, ProgressReporter};
use anyhow::{Result, bail, ensure};
use volume_commands::{ClaimedVolume, VolumeCommand, is_owned_by_pod, list_volumes};
use volume_rules::VolumeSurvey;

use super::choices::{ensure_snapshot_is_newest, select_snapshot};
use crate::repository::session::ResticHost;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::snapshots::{SnapshotSelector, format_local_time};
use crate::service::BackupService;

/// The backup of the state that the user has selected, with the other backups in its repository.
pub struct ClusterBackup {
    key: RecoveryKey,
    state: BackupSnapshot,
    snapshots: Vec<BackupSnapshot>,
}

impl ClusterBackup {
    pub async fn select(
        host: &ResticHost,
        request: &AutoRestoreRequest,
        progress: &ProgressReporter,
    ) -> Result<Self> {
        let (key, selector) =
            (RecoveryKey::parse(&request.key)?, SnapshotSelector::parse(request.at.as_deref())?);
        let snapshots = host.list_snapshots(&key, progress).await?;
        let state = select_snapshot(&snapshots, &selector, None)?.clone();
        if request.at.is_none() {
            ensure_snapshot_is_newest(&state, &snapshots)?;
        }
        Ok(Self { key, state, snapshots })
    }

    pub fn cluster_id(&self) -> &str {
        &self.state.cluster_id
    }

    /// Returns the state in the format of `kube-config backup`.
    pub async fn download_state(&self, host: &ResticHost, progress: &ProgressReporter) -> Result<Vec<u8>> {
        progress.report(format!("Restoring the cluster's state of {}", format_local_time(self.state.time)));
        Ok(host.read_state(&self.key, &self.state).await?)
    }
}

impl BackupService {
    /// Restores the volumes that have no data yet, so a second call continues an interrupted restore.
    pub async fn restore_missing_volumes(
        &self,
        command: &VolumeCommand<'_>,
        backup: ClusterBackup,
    ) -> Result<()> {
        let (ClusterBackup { key, state, snapshots }, progress) = (backup, command.progress);
        self.continue_after_restore(key, &state).await?;
        let (selector, mut failed_claims) = (SnapshotSelector::Until(state.time), Vec::new());
        let survey = command.survey_with_node(&command.own_name).await?;
        let mut volumes = list_volumes(&command.client).await?;
        let find_snapshot = |owner: &ClaimedVolume| {
            selector.select(&snapshots, |snapshot| snapshot.volume == owner.volume.name)
        };
        // Most applications then run again while a large volume is still being downloaded.
        volumes.sort_by_key(|owner| find_snapshot(owner).map(|snapshot| snapshot.bytes));
        for owner in volumes.iter().filter(|owner| !owner.is_claim_gone()) {
            if let Err(error) = self.restore_if_missing(command, owner, find_snapshot(owner), &survey).await {
                progress.report(format!("error: cannot restore {}: {error:#}", owner.claim));
                failed_claims.push(owner.claim.to_string());
            }
        }
        ensure!(
            failed_claims.is_empty(),
            "the cluster runs, but the pods of {} wait for their data. Remove the cause and repeat this command, or add \
             a node and type `kube-config volume restore CLAIM --node NODE`",
            failed_claims.join(", ")
        );
        progress.report(
            "The restore is complete. `kube-config info` shows whether the applications have problems",
        );
        Ok(())
    }

    async fn restore_if_missing(
        &self,
        command: &VolumeCommand<'_>,
        owner: &ClaimedVolume,
        snapshot: Option<&BackupSnapshot>,
        survey: &VolumeSurvey,
    ) -> Result<()> {
        let ClaimedVolume { claim, volume, .. } = owner;
        let node = &volume.placement.node;
        ensure!(!survey.silent_nodes.contains(node), "its node {node} does not respond");
        if volume.former_volume().is_some() {
            return command.follow_transfer(owner, node).await;
        }
        match (survey.data_of(volume).find(|data| data.is_usable()), snapshot) {
            (None, Some(snapshot)) => return self.restore_snapshot(command, claim, snapshot, node).await,
            (Some(_), _) if survey.find_directory(volume).is_some() => {
                command.progress.report(format!("{claim} keeps the data that it has on {node}"))
            }
            (Some(data), _) => {
                bail!("{} has data that may be newer: see `kube-config volume recover {claim}`", data.node)
            }
            (None, None) if is_owned_by_pod(&command.client, claim).await => {}
            (None, None) => command.progress.report(format!(
                "warning: {claim} has no backup, so its pods wait. To start them with an empty volume, \
                 type `mkdir -p -m 777 {}`",
                volume.path.display()
            )),
        }
        Ok(())
    }
}
