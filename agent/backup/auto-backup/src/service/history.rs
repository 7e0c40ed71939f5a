//! Stores the history to which this cluster's backups belong.

use agent_socket::BackupSnapshot;
use jiff::Timestamp;

use super::BackupService;
use super::runs::RECORD_STORE_KEY;
use crate::error::{Result, io_error};
use crate::repository::process::ResticSession;
use crate::rules::failure::FailureCause;
use crate::rules::history::BackupHistory;
use crate::rules::settings::BackupTarget;
use crate::rules::snapshots::SnapshotOrigin;

/// The history is not part of the record, because a leader of an earlier version would drop it from there.
const HISTORY_STORE_KEY: &str = "/bramble/backup-history";

impl BackupService {
    pub(super) fn read_history(&self) -> BackupHistory {
        let stored = self.cluster.read_store(HISTORY_STORE_KEY);
        let stored = stored.and_then(|stored| serde_json::from_slice(&stored).ok());
        BackupHistory::resume(stored, &self.read_record(), self.cluster.incarnation(), rand::random())
    }

    pub(super) async fn write_history(&self, history: &BackupHistory) -> Result<()> {
        let value = serde_json::to_vec(history)?;
        if self.cluster.read_store(HISTORY_STORE_KEY).is_some_and(|stored| stored == value) {
            return Ok(());
        }
        let write = self.cluster.write_store(HISTORY_STORE_KEY, value.into());
        write.await.map_err(io_error("store the history of the backups"))
    }

    /// The relations stay unknown for the backups of another cluster, and on a node without a replica.
    pub(crate) fn mark_relations(&self, snapshots: &mut [BackupSnapshot]) {
        if self.cluster.read_store(RECORD_STORE_KEY).is_some()
            && snapshots.iter().any(|snapshot| snapshot.cluster_id == self.cluster.cluster_id())
        {
            self.read_history().mark_relations(snapshots);
        }
    }

    pub(super) async fn ensure_not_superseded(&self) -> Result<()> {
        if self.cluster.is_superseded().await { Err(FailureCause::Superseded.into()) } else { Ok(()) }
    }

    /// The caller exports the state afterwards, so that the state contains its own lineage.
    pub(super) async fn begin_backup(&self, target: &BackupTarget) -> Result<SnapshotOrigin> {
        let snapshots = self.run_restic(target, ResticSession::list_snapshots_with_retries).await?.snapshots;
        let (mut history, time) = (self.read_history(), Timestamp::now());
        let lineage = Some(history.begin_backup(snapshots, time, rand::random()));
        self.write_history(&history).await?;
        let cluster_id = self.cluster.cluster_id().to_owned();
        Ok(SnapshotOrigin { cluster_id, time, lineage, waits_for_locks: history.may_have_other_writer() })
    }
}
