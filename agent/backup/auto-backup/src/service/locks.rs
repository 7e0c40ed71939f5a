//! Removes the locks that nodes have left in the repository.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use agent_socket::ProgressReporter;
use jiff::Timestamp;

use super::BackupService;
use super::connections::NodeRequest;
use crate::error::Result;
use crate::repository::process::ResticSession;
use crate::rules::locks::{MAX_LOCK_SILENCE, RepositoryLock};
use crate::rules::recovery_key::DISK_VARIABLE;
use crate::rules::settings::BackupTarget;

const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How long a backup waits for a running backup of a rehearsal.
const MAX_LOCK_WAIT: Duration = Duration::from_secs(30 * 60);

impl BackupService {
    /// Removes the locks that are known to be stale. The other locks have to expire.
    pub(super) async fn remove_stale_locks(&self, target: &BackupTarget) -> Result<()> {
        self.remove_locks(target, |_| false).await.map(drop)
    }

    /// Waits until the nodes that cannot be asked have released their locks, or have failed to renew them.
    pub(super) async fn wait_for_locks(
        &self,
        target: &BackupTarget,
        progress: &ProgressReporter,
    ) -> Result<()> {
        let (started_at, mut first_seen) = (Instant::now(), HashMap::new());
        while started_at.elapsed() < MAX_LOCK_WAIT {
            let is_first_round = first_seen.is_empty();
            let is_abandoned = |lock: &RepositoryLock| {
                let seen_at = first_seen.entry(lock.id.clone()).or_insert_with(Instant::now);
                lock.is_abandoned(Timestamp::now(), seen_at.elapsed())
            };
            if !self.remove_locks(target, is_abandoned).await?.iter().any(RepositoryLock::is_from_node) {
                break;
            }
            if is_first_round {
                progress.report(format!(
                    "Waiting for another node's lock on the repository. If that node is lost, this takes about {} minutes",
                    MAX_LOCK_SILENCE.as_secs() / 60
                ));
            }
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the locks that may be in use. restic can only remove all locks, or the expired locks.
    async fn remove_locks(
        &self,
        target: &BackupTarget,
        mut is_abandoned: impl FnMut(&RepositoryLock) -> bool,
    ) -> Result<Vec<RepositoryLock>> {
        let (locks, mut used_locks) = (self.run_restic(target, ResticSession::list_locks).await?, Vec::new());
        if locks.is_empty() {
            return Ok(used_locks);
        }
        for lock in locks {
            if !lock.is_damaged && !self.has_owner_ended(target, &lock).await && !is_abandoned(&lock) {
                used_locks.push(lock);
            }
        }
        let are_all_stale = used_locks.is_empty();
        self.run_restic(target, move |restic| restic.remove_locks(are_all_stale)).await?;
        Ok(used_locks)
    }

    async fn has_owner_ended(&self, target: &BackupTarget, lock: &RepositoryLock) -> bool {
        let nodes = self.cluster.trusted_nodes();
        match nodes.iter().find(|node| lock.hostname.starts_with(&self.lock_owner(node))) {
            Some(node) => self
                .ask_node::<()>(node, NodeRequest::WaitForRestic, &ProgressReporter::silent())
                .await
                .is_ok(),
            // Only the members of this cluster reach a disk that is connected to one of them.
            None => lock.is_from_node() && target.key.get(DISK_VARIABLE).is_some(),
        }
    }
}
