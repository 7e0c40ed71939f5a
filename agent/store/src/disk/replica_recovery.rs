//! What a node does with a damaged replica. If other members have the cluster's state, the node sets the
//! replica aside and joins Raft again with a new id. If it is the only voter, it continues with what it can
//! read. After the loss of the voters, the cluster continues with what can be read of any replica.

use std::fs;
use std::io;
use std::path::Path;
use std::time::SystemTime;

use raft::eraftpb::{ConfState, HardState};

use crate::disk::open_error::StoreOpenError;
use crate::disk::replica_files::{LoadedReplica, PREVIOUS_SNAPSHOT, SNAPSHOT, load_replica};
use crate::disk::storage::DiskStorage;
use crate::keyspace::{Keyspace, WatchLimits};
use crate::kv::Revision;
use crate::raft_core::{DiskJob, RaftCore, RaftCoreConfig};
use crate::replication::in_memory_log::{LogPosition, PersistedState};
use crate::status::StoreStatus;
use crate::wire::{self, KeyspaceSnapshot, StoreSnapshot};

/// Added to the revision after a loss, so that no client sees a lower revision than before, or another state
/// at the same one. The documentation of etcd recommends this number for restored snapshots.
const REVISION_GAP: Revision = 1_000_000_000;
/// Added to the index of the log, which has at most some thousand entries after a snapshot.
const LOG_INDEX_GAP: u64 = 1_000_000_000;
/// The ids of members are at most half of this number.
const NON_MEMBER_ID: u64 = u64::MAX;

/// What was lost when the only voter of a cluster recovered its damaged replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataLoss {
    /// All changes up to this revision were kept.
    pub kept_revision: Revision,
    /// When the last change that was kept was written, if this is known.
    pub kept_until: Option<SystemTime>,
    /// When the damaged log was written last.
    pub last_write: Option<SystemTime>,
    /// How many log entries were lost, if later ones can be read.
    pub lost_entries: Option<u64>,
    /// The revision with which the store continues.
    pub new_revision: Revision,
}

/// Recovers a damaged replica, if the node with the Raft id `id` is its only voter. Keeps the damaged files in
/// `damaged_dir`. Returns `None` and changes nothing if there are other voters, or if no snapshot is valid.
pub fn recover_only_voter(
    dir: &Path,
    damaged_dir: &Path,
    id: u64,
) -> Result<Option<DataLoss>, StoreOpenError> {
    // Locking would create a lost directory, and the next start would take it for an empty replica.
    if ![SNAPSHOT, PREVIOUS_SNAPSHOT].iter().any(|name| dir.join(name).exists()) {
        return Ok(None);
    }
    let io_error = |source| StoreOpenError::Io { path: dir.to_owned(), source };
    let mut disk = DiskStorage::lock(dir, None)?;
    let replica = load_replica(dir)?;
    if replica.state.snapshot.is_none() {
        return Ok(None);
    }
    let last_kept_index = replica.state.last_entry_index();
    let last_index = replica.damage.and_then(|damage| damage.last_index);
    let last_write =
        fs::metadata(dir.join(crate::disk::replica_files::LOG)).and_then(|file| file.modified()).ok();
    let Some((keyspace, status)) = replay_as_only_voter(id, replica.state)? else { return Ok(None) };

    link_files(dir, damaged_dir).map_err(io_error)?;
    let kept_revision = keyspace.revision;
    let new_revision = kept_revision + REVISION_GAP;
    let position = LogPosition { index: status.last_index + LOG_INDEX_GAP, term: status.term + 1 };
    let conf_state = ConfState { voters: vec![id], ..ConfState::default() };
    let keyspace = KeyspaceSnapshot { revision: new_revision, ..keyspace };
    let snapshot = StoreSnapshot { position, conf_state, keyspace };
    let hard_state = HardState { term: position.term, vote: 0, commit: position.index };
    disk.replace_state(&snapshot, &hard_state).map_err(io_error)?;
    Ok(Some(DataLoss {
        kept_revision,
        kept_until: replica.written_at,
        last_write,
        lost_entries: last_index.and_then(|last_index| last_index.checked_sub(last_kept_index)),
        new_revision,
    }))
}

/// The records of a replica after the last log entry that can be read.
pub struct ReplicaContent {
    pub keyspace: KeyspaceSnapshot,
    /// Whether damage may hide later entries.
    pub is_damaged: bool,
    /// When the last entry was written, if this is known.
    pub written_at: Option<SystemTime>,
}

/// Reads a replica without changing it, for a cluster that continues without its voters. Returns `None` if it is empty.
///
/// Entries that are not known to be committed are applied too. A member saves the commit index only with the next
/// entry, so the last acknowledged write would otherwise be lost after a restart, however old it is.
pub fn read_replica(dir: &Path) -> Result<Option<ReplicaContent>, StoreOpenError> {
    let LoadedReplica { mut state, damage, written_at, .. } = load_replica(dir)?;
    if state.snapshot.is_none() {
        return damage.map_or(Ok(None), |damage| Err(damage.into()));
    }
    state.hard_state.commit = state.last_entry_index();
    let (keyspace, _) = replay_log(NON_MEMBER_ID, state)?;
    Ok(Some(ReplicaContent { keyspace, is_damaged: damage.is_some(), written_at }))
}

/// Applies the whole log. Returns `None` if this node is not the only voter: then some entries may not be
/// committed, and other members know which ones.
fn replay_as_only_voter(
    id: u64,
    state: PersistedState,
) -> Result<Option<(KeyspaceSnapshot, StoreStatus)>, StoreOpenError> {
    Ok(Some(replay_log(id, state)?).filter(|(_, status)| status.leading))
}

/// Applies the committed entries in memory. If this node is the only voter, it also commits and applies the rest of
/// its log.
fn replay_log(id: u64, state: PersistedState) -> Result<(KeyspaceSnapshot, StoreStatus), StoreOpenError> {
    let limits = WatchLimits { history_events: 0, max_bytes: 0, max_unread_events: 0 };
    let keyspace = Keyspace::new(0, limits);
    let config = RaftCoreConfig {
        id,
        election_ticks: 6,
        heartbeat_ticks: 2,
        snapshot_entries: u64::MAX,
        snapshot_bytes: usize::MAX,
        retained_log_bytes: usize::MAX,
        election_seed: None,
        supported_format: wire::LOG_FORMAT_VERSION,
    };
    let mut core = RaftCore::new(config, state, keyspace.clone())
        .map_err(|error| StoreOpenError::InvalidConfig(error.to_string()))?;
    let finish_jobs = |core: &mut RaftCore| {
        loop {
            let jobs = core.take_output().jobs;
            let is_append = |job: &&DiskJob| matches!(job, DiskJob::Append { .. });
            let Some(DiskJob::Append { number, .. }) = jobs.iter().rfind(is_append) else { return };
            core.on_persisted(*number);
        }
    };
    finish_jobs(&mut core);
    core.campaign_if_only_voter();
    finish_jobs(&mut core);
    let status = core.status();
    if let Some(reason) = status.halt_reason {
        return Err(StoreOpenError::InvalidConfig(reason));
    }
    Ok((keyspace.snapshot(), status))
}

/// Moves a damaged replica to `damaged_dir`, where it replaces an earlier one. A store with a new Raft id can
/// then be opened in `dir`.
pub fn set_replica_aside(dir: &Path, damaged_dir: &Path) -> Result<(), StoreOpenError> {
    let move_directory = || {
        // The directory has no files if power failed during an earlier call.
        let has_files =
            fs::read_dir(dir).is_ok_and(|mut files| files.any(|f| f.is_ok_and(|f| f.file_name() != "lock")));
        if has_files {
            remove_directory_if_exists(damaged_dir)?;
            fs::rename(dir, damaged_dir)?;
        }
        Ok(())
    };
    move_directory().map_err(|source| StoreOpenError::Io { path: damaged_dir.to_owned(), source })?;
    DiskStorage::lock(dir, None).map(drop)
}

/// Gives the files of a directory a second name in another one, which is replaced.
fn link_files(dir: &Path, new_dir: &Path) -> io::Result<()> {
    remove_directory_if_exists(new_dir)?;
    fs::create_dir(new_dir)?;
    for file in fs::read_dir(dir)? {
        let name = file?.file_name();
        if name != "lock" {
            fs::hard_link(dir.join(&name), new_dir.join(&name))?;
        }
    }
    Ok(())
}

fn remove_directory_if_exists(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests;
