//! Reads the replica of a node whose services cannot start, for a backup or to continue the cluster with it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use cluster::backup::StateBackup;
use cluster::members::new_raft_id;
use store::{KeyspaceSnapshot, RaftTransport, Store, StoreConfig};
use tokio::time::timeout;

use crate::recovery::backup_verification::verify_state;
use crate::recovery::cluster_restore::REVISIONS_PER_INCARNATION;
use crate::recovery::state_backup::assemble_backup;
use crate::recovery::state_copies::storage_keys_in_copies;
use crate::state::node_files::{NodeFiles, NodeMembershipState};

/// Longest wait until the replica has applied its log.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);

struct DisconnectedTransport;

impl RaftTransport for DisconnectedTransport {
    fn send(&self, _: u64, _: Bytes) {}
}

/// Returns a backup of the replica. `state` is `None` if `node.json` is lost. The node must not start meanwhile.
pub async fn export_offline_replica(
    files: &NodeFiles,
    state: Option<&NodeMembershipState>,
) -> Result<StateBackup> {
    let snapshot = match state {
        Some(state) => {
            // The current directory may belong to an earlier incarnation.
            files.activate_pending_store(state.member.id)?;
            read_replica(files, state.member.id).await?.0
        }
        None => match read_replica(files, new_raft_id()).await? {
            // The last entries of an only voter are committed when it leads again.
            (_, voters) if voters.len() == 1 => read_replica(files, voters[0]).await?.0,
            (snapshot, _) => snapshot,
        },
    };
    // The result is never less than the real incarnation, so that the next one is greater.
    let incarnation = state.map_or(snapshot.revision / REVISIONS_PER_INCARNATION, |state| state.incarnation);
    let files = files.clone();
    sys::run_blocking(move || {
        let own_keys = files.load_storage_keys().unwrap_or_default();
        let Err(error) = verify_state(&snapshot, &own_keys) else {
            return assemble_backup(snapshot, &own_keys, incarnation);
        };
        let keys_in_copies = storage_keys_in_copies(&files.state_copies_directory());
        let mut other_keys = keys_in_copies.into_iter().chain(files.unverified_storage_keys());
        let keys = other_keys.find(|keys| verify_state(&snapshot, keys).is_ok()).ok_or(error)?;
        assemble_backup(snapshot, &keys, incarnation)
    })
    .await
}

/// Opens the replica as the member with this Raft id. Returns its records and the voters.
async fn read_replica(files: &NodeFiles, raft_id: u64) -> Result<(KeyspaceSnapshot, Vec<u64>)> {
    let config = StoreConfig { has_been_opened: true, ..StoreConfig::new(files.raft_directory(), raft_id) };
    let store = Store::open(config, Arc::new(DisconnectedTransport)).await?;
    let mut status = store.status();
    let replay = status.wait_for(|status| {
        status.applied >= status.committed && (status.leading || status.voters != [raft_id])
    });
    let voters =
        timeout(REPLAY_TIMEOUT, replay).await.ok().and_then(|status| Some(status.ok()?.voters.clone()));
    let snapshot = KeyspaceSnapshot::from_kv(&store);
    store.close().await;
    Ok((snapshot, voters.context("the replica does not apply its log")?))
}
