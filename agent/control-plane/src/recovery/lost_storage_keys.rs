//! Recovers a node whose storage keys do not decrypt the cluster's state. Such a node cannot serve the API. It looks
//! for the keys in its own files, passes leadership on, and gets them from the next leader ([`crate::keys::sync`]).

use std::time::Duration;

use anyhow::Result;
use cluster::node_files::{NodeFiles, STORAGE_KEYS_FILE};
use cluster::storage_keys::{StorageKeyError, StorageKeys};
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, OwnerInput, ProblemKind, Remedy, RemedyCommand};
use store::Store;
use sys::Backoff;
use tokio::time::{Instant, sleep, timeout};

use crate::keys::cluster_keys::ClusterKeys;
use crate::peers::raft_status::choose_next_leader;
use crate::recovery::state_copies::storage_keys_in_copies;

/// Pause between two checks of keys that work.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A node that has just joined may get the state before the keys.
const FOLLOWER_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The first and the longest pause between leadership transfers. It grows, because no voter may have the keys.
const TRANSFER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

pub struct StorageKeyRecovery {
    pub keys: ClusterKeys,
    pub store: Store,
    pub files: NodeFiles,
    pub faults: FaultRegistry,
}

impl StorageKeyRecovery {
    pub async fn run(self) {
        let mut status = self.store.status();
        loop {
            let was_leading = status.borrow().leading;
            if self.keys.check_storage_keys().is_err() {
                self.recover().await;
                self.faults.clear(ProblemKind::StorageKeysLost);
            }
            let role_change = status.wait_for(|status| status.leading != was_leading);
            if timeout(CHECK_INTERVAL, role_change).await.is_ok_and(|result| result.is_err()) {
                return;
            }
        }
    }

    /// Returns when the keys work again.
    async fn recover(&self) {
        let started_at = Instant::now();
        let (mut next_transfer, mut transfer_backoff) = (started_at, TRANSFER_BACKOFF);
        let mut has_read_copies = false;
        self.keys.sync_now.notify_one();
        while let Err(error) = self.keys.check_storage_keys() {
            let status = self.store.status().borrow().clone();
            let next_leader = choose_next_leader(&status).filter(|_| status.leading);
            if let Some(next_leader) = next_leader.filter(|_| Instant::now() >= next_transfer) {
                tracing::warn!(%error, "transferring leadership, because this node cannot decrypt the cluster's state");
                self.store.transfer_leader(next_leader).await;
                self.keys.sync_now.notify_one();
                next_transfer = Instant::now() + transfer_backoff.next_delay();
            }
            if !std::mem::replace(&mut has_read_copies, true) {
                let directory = self.files.state_copies_directory();
                self.try_keys(sys::run_blocking(move || storage_keys_in_copies(&directory)).await).await;
            }
            let files = self.files.clone();
            self.try_keys(sys::run_blocking(move || files.unverified_storage_keys()).await).await;
            if self.keys.check_storage_keys().is_ok() {
                return;
            }
            if status.leading || started_at.elapsed() >= FOLLOWER_GRACE_PERIOD {
                self.faults.record(self.describe_fault(&error));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Stores the first of these sets of keys with which the state can be decrypted.
    async fn try_keys(&self, candidates: Vec<StorageKeys>) {
        let keys = self.keys.clone();
        let install = move || -> Result<()> {
            let is_needed = keys.check_storage_keys().is_err();
            match candidates.iter().find(|candidate| is_needed && keys.can_decrypt_with(candidate.to_vec())) {
                Some(candidate) => keys.install_storage_keys(candidate.to_vec()),
                None => Ok(()),
            }
        };
        if let Err(error) = sys::run_blocking(install).await {
            tracing::debug!(error = format_args!("{error:#}"), "cannot store recovered storage keys yet");
        }
    }

    fn describe_fault(&self, error: &StorageKeyError) -> NodeFault {
        let path = self.files.storage_keys_path().display();
        let extract = RemedyCommand::new("tar -xzf")
            .input(OwnerInput::BackupFile)
            .words("--strip-components=1 -C")
            .arg(self.files.data_directory().display())
            .arg(format!("files/{STORAGE_KEYS_FILE}"));
        NodeFault::new(
            ProblemKind::StorageKeysLost,
            FaultImpact::Api,
            format!("this node cannot serve the API, because {path} is damaged or incomplete ({error})"),
            Remedy::new()
                .advise("Start the other voters, which send the keys.")
                .correct_file("Without them, copy this file from another node", path)
                .run("Or copy a backup file to this node, and take the keys from it", extract),
        )
    }
}
