//! Reads the files of this node's replica, for a backup or to continue the cluster without its voters.

use std::time::SystemTime;

use anyhow::{Context, Result};
use cluster::backup::StateBackup;
use cluster::node_files::{NodeFiles, NodeMembershipState};
use store::ReplicaContent;

use crate::recovery::backup_verification::verify_state;
use crate::recovery::cluster_restore::REVISIONS_PER_INCARNATION;
use crate::recovery::state_backup::assemble_backup;
use crate::recovery::state_copies::storage_keys_in_copies;

/// The state in the files of a replica.
pub struct ExportedReplica {
    pub backup: StateBackup,
    /// Whether damage may hide later changes.
    pub is_damaged: bool,
    /// When the last change was written, if this is known.
    pub written_at: Option<SystemTime>,
}

/// `state` is `None` if `node.json` is lost.
pub async fn export_offline_replica(
    files: &NodeFiles,
    state: Option<&NodeMembershipState>,
) -> Result<ExportedReplica> {
    let pending_directory = state.map(|state| files.pending_raft_directory(state.member.id));
    let (files, incarnation) = (files.clone(), state.map(|state| state.incarnation));
    sys::run_blocking(move || {
        // While a pending directory exists, the current one belongs to an earlier incarnation.
        let directory =
            pending_directory.filter(|path| path.exists()).unwrap_or_else(|| files.raft_directory());
        let ReplicaContent { keyspace, is_damaged, written_at } =
            store::read_replica(&directory)?.context("the replica is empty")?;
        // The result is never less than the real incarnation, so that the next one is greater.
        let incarnation = incarnation.unwrap_or(keyspace.revision / REVISIONS_PER_INCARNATION);
        let mut keys = files.load_storage_keys().unwrap_or_default();
        if let Err(error) = verify_state(&keyspace, &keys) {
            let keys_in_copies = storage_keys_in_copies(&files.state_copies_directory());
            let mut other_keys = keys_in_copies.into_iter().chain(files.unverified_storage_keys());
            keys = other_keys.find(|keys| verify_state(&keyspace, keys).is_ok()).ok_or(error)?;
        }
        Ok(ExportedReplica { backup: assemble_backup(keyspace, &keys, incarnation)?, is_damaged, written_at })
    })
    .await
}
