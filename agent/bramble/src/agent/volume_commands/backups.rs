//! `kube-config volume restore` and `kube-config auto-backup`. A backup of a volume is downloaded as a copy, and an ordinary
//! recovery continues with that copy. So the present data is put aside, and each step survives a power cut.

use agent_socket::{AutoBackupRequest, AutoRestoreRequest, BackupSnapshot, ClaimName, ProgressReporter};
use anyhow::{Context, Result, bail, ensure};
use auto_backup::{BackupService, RecoveryKey, SnapshotSelector, format_local_time, has_doubtful_time};
use jiff::Timestamp;
use serde_json::Value;
use volume_rules::VolumeSurvey;

use super::inventory::{ClaimedVolume, SurveyQuery, list_volumes, survey_nodes};
use super::recovery::NOT_READY_TIMEOUT;
use super::{POLL_INTERVAL, VolumeCommand, is_owned_by_pod};
use crate::agent::NodeAgent;
use crate::agent::backup_commands::ReplacedNodes;
use crate::maintenance::backups::restic_host;

impl NodeAgent {
    pub async fn run_auto_backup_command(
        &self,
        request: AutoBackupRequest,
        progress: &ProgressReporter,
    ) -> Result<Value> {
        let backups = self.running_node().context("this node is not running in a cluster")?.backups.clone();
        Ok(backups.run_command(request, &|line| progress.report(line)).await?)
    }

    /// On a node of the restored cluster, this continues with the volumes that have no data yet.
    pub async fn restore_auto_backup(
        &self,
        request: AutoRestoreRequest,
        progress: &ProgressReporter,
    ) -> Result<Value> {
        let (key, selector) =
            (RecoveryKey::parse(&request.key)?, SnapshotSelector::parse(request.at.as_deref())?);
        let host = restic_host(&self.config)?;
        let snapshots = host.list_snapshots(&key, |line| progress.report(line)).await?;
        let state = selector.select(&snapshots, |snapshot| snapshot.volume.is_empty());
        let state = state.with_context(|| describe_choices("the cluster's state", &snapshots, ""))?;
        if request.at.is_none() {
            ensure_snapshot_is_newest(state, &snapshots)?;
        }
        let is_continued = self.running_node().is_some_and(|node| node.state.cluster_id == state.cluster_id);
        if is_continued {
            progress.report("The cluster already runs, so only the volumes without data are restored");
        } else {
            self.ensure_not_in_cluster()?;
            progress.report(format!("Restoring the cluster's state of {}", format_local_time(state.time)));
            let archive = host.read_state(&key, state).await?;
            self.restore_state(archive, request.address, ReplacedNodes::All, false, progress).await?;
        }
        let node = self.running_node().context("the restored node has stopped")?;
        node.backups.continue_after_restore(key, state).await?;
        let (selector, mut failed_claims) = (SnapshotSelector::Until(state.time), Vec::new());
        let client = node.control_plane.administrator_access().create_client().await?;
        let command = VolumeCommand { client, progress };
        let survey = command.survey_with_node(&node.state.member.name).await?;
        let mut volumes = list_volumes(&command.client).await?;
        let find_snapshot = |owner: &ClaimedVolume| {
            selector.select(&snapshots, |snapshot| snapshot.volume == owner.volume.name)
        };
        // Most applications then run again while a large volume is still being downloaded.
        volumes.sort_by_key(|owner| find_snapshot(owner).map(|snapshot| snapshot.bytes));
        for owner in volumes.iter().filter(|owner| !owner.is_claim_gone()) {
            if let Err(error) =
                command.restore_if_missing(&node.backups, owner, find_snapshot(owner), &survey).await
            {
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
        Ok(Value::Null)
    }
}

/// The user has to choose a backup if the snapshot with the latest time may lack the latest data.
fn ensure_snapshot_is_newest(snapshot: &BackupSnapshot, snapshots: &[BackupSnapshot]) -> Result<()> {
    let (claim, now) = (&snapshot.claim, Timestamp::now());
    ensure!(
        !has_doubtful_time(snapshot, snapshots, now),
        "the backup of {} is in the future, because this node's time is {}. If this node's time is wrong, correct it \
         and repeat the command. Otherwise choose a backup, and to continue an interrupted restore choose the same \
         backup as before:{}",
        format_local_time(snapshot.time),
        format_local_time(now.as_second()),
        list_choices(snapshots, claim)
    );
    ensure!(
        !has_recent_predecessor(snapshot, snapshots),
        "{claim} was deleted and created again, so its newest backup may lack the earlier data. Choose a backup:{}",
        list_choices(snapshots, claim)
    );
    Ok(())
}

/// Whether a former claim of the same name was backed up within the week before `newest`.
fn has_recent_predecessor(newest: &BackupSnapshot, snapshots: &[BackupSnapshot]) -> bool {
    snapshots.iter().any(|other| {
        other.claim == newest.claim
            && other.volume != newest.volume
            && newest.time - other.time < 7 * 24 * 3600
    })
}

/// `claim` is empty for the cluster's state.
fn list_choices(snapshots: &[BackupSnapshot], claim: &str) -> String {
    let choices = snapshots.iter().filter(|snapshot| snapshot.claim == claim);
    let newest =
        choices.clone().next_back().filter(|newest| !has_doubtful_time(newest, snapshots, Timestamp::now()));
    let describe = |choice: &BackupSnapshot| {
        let note = if newest.is_none_or(|newest| newest.volume == choice.volume) {
            ""
        } else {
            ", of the deleted claim"
        };
        format!("\n  --at {}    # {}{note}", choice.id, format_local_time(choice.time))
    };
    choices.map(describe).collect()
}

fn describe_choices(subject: &str, snapshots: &[BackupSnapshot], claim: &str) -> String {
    let choices = list_choices(snapshots, claim);
    match choices.is_empty() {
        true => format!("there is no backup of {subject}"),
        false => format!("there is no such backup of {subject}. You can choose one of these:{choices}"),
    }
}

impl VolumeCommand<'_> {
    /// Waits until a node that has just started is ready and answers.
    async fn survey_with_node(&self, node: &str) -> Result<VolumeSurvey> {
        let deadline = tokio::time::Instant::now() + NOT_READY_TIMEOUT;
        while tokio::time::Instant::now() < deadline {
            if self.find_ready_node(node).await.is_ok() {
                let survey = survey_nodes(&self.client, SurveyQuery::History).await?;
                if survey.silent_nodes.iter().all(|silent| silent != node) {
                    return Ok(survey);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("the node {node} is not ready: `kube-config info` says why")
    }

    async fn restore_if_missing(
        &self,
        backups: &BackupService,
        owner: &ClaimedVolume,
        snapshot: Option<&BackupSnapshot>,
        survey: &VolumeSurvey,
    ) -> Result<()> {
        let ClaimedVolume { claim, volume, .. } = owner;
        let node = &volume.placement.node;
        ensure!(!survey.silent_nodes.contains(node), "its node {node} does not respond");
        if volume.former_volume().is_some() {
            return self.follow_transfer(owner, node).await;
        }
        match (survey.data_of(volume).find(|data| data.is_usable()), snapshot) {
            (None, Some(snapshot)) => return self.restore_snapshot(backups, claim, snapshot, node).await,
            (Some(_), _) if survey.find_directory(volume).is_some() => {
                self.progress.report(format!("{claim} keeps the data that it has on {node}"))
            }
            (Some(data), _) => {
                bail!("{} has data that may be newer: see `kube-config volume recover {claim}`", data.node)
            }
            (None, None) if is_owned_by_pod(&self.client, claim).await => {}
            (None, None) => self.progress.report(format!(
                "warning: {claim} has no backup, so its pods wait. To start them with an empty volume, \
                 type `mkdir -p -m 777 {}`",
                volume.path.display()
            )),
        }
        Ok(())
    }

    /// Without `node`, the volume stays on its node. It comes to `own_name` if that node is lost.
    pub(super) async fn restore_volume(
        &self,
        backups: &BackupService,
        claim: &ClaimName,
        at: Option<&str>,
        node: Option<&str>,
        own_name: &str,
    ) -> Result<()> {
        let (selector, name) = (SnapshotSelector::parse(at)?, claim.to_string());
        if let Some(node) = node {
            self.find_ready_node(node).await?;
        }
        let snapshots = backups.list_for_restore(&|line| self.progress.report(line)).await?;
        let snapshot = selector.select(&snapshots, |snapshot| snapshot.claim == name);
        let snapshot = snapshot.with_context(|| describe_choices(&name, &snapshots, &name))?;
        if at.is_none() {
            ensure_snapshot_is_newest(snapshot, &snapshots)?;
        }
        self.bind_claim(claim, node.unwrap_or(own_name)).await?;
        let (owner, survey) = self.survey_for_recovery(claim).await?;
        let present_node = owner.volume.placement.node.as_str();
        let has_directory = survey.find_directory(&owner.volume).is_some();
        // A move also takes along the other volumes of the pods.
        ensure!(
            !has_directory || node.is_none_or(|node| node == present_node),
            "{present_node} still has {claim}: leave out --node, or use `kube-config volume move` first"
        );
        let default_node =
            if self.find_ready_node(present_node).await.is_ok() { present_node } else { own_name };
        self.restore_snapshot(backups, claim, snapshot, node.unwrap_or(default_node)).await?;
        if has_directory {
            self.progress.report(
                "The replaced data stays until you delete it. `kube-config volume ls` shows where it is",
            );
        }
        Ok(())
    }

    async fn restore_snapshot(
        &self,
        backups: &BackupService,
        claim: &ClaimName,
        snapshot: &BackupSnapshot,
        node: &str,
    ) -> Result<()> {
        self.progress.report(format!(
            "Downloading the backup of {claim} from {} to {node}",
            format_local_time(snapshot.time)
        ));
        let volume = self.find_volume(claim).await?.volume;
        let report = |line| self.progress.report(line);
        // A user who has pressed Ctrl+C does not expect that the data is replaced hours later.
        let former_volume = tokio::select! {
            result = backups.download_volume(snapshot, &volume.name, node, &report) => result?,
            () = self.progress.client_disconnected() => bail!("the command was interrupted"),
        };
        let (survey, owner) = (self.survey_with_node(node).await?, self.find_volume(claim).await?);
        owner.ensure_no_transfer()?;
        let copy = survey.data.iter().find(|data| data.node == node && data.stored.volume == former_volume);
        self.run_recovery(&owner, &survey, copy.context("the downloaded files have been deleted")?).await
    }
}
