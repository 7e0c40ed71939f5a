use bytes::Bytes;
use raft::eraftpb::Entry;
use tempfile::TempDir;

use super::*;
use crate::kv::{KvWrite, Precondition, Txn};
use crate::raft_core::bootstrap_snapshot;

fn put_entry(index: u64) -> Entry {
    let write = KvWrite {
        key: format!("/{index}"),
        precondition: Precondition::Absent,
        value: Some(Bytes::from(vec![b'x'; 100])),
    };
    Entry { index, term: 1, data: wire::encode_txn(Txn { writes: vec![write] }), ..Entry::default() }
}

/// Writes the state of a cluster with one voter and the revisions 1 to 9. Returns the offsets in the log at
/// which each revision ends.
fn write_replica(dir: &Path) -> Vec<u64> {
    let (mut disk, _) = DiskStorage::open(dir, false, None).unwrap();
    let hard_state = |commit| HardState { term: 1, vote: 1, commit };
    disk.install_snapshot(&bootstrap_snapshot(1), &hard_state(1)).unwrap();
    (2..=10)
        .map(|index| {
            disk.append(&hard_state(index - 1), &[put_entry(index)]).unwrap();
            disk.log_length()
        })
        .collect()
}

fn flip_byte(path: &Path, offset: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset as usize] ^= 0xff;
    fs::write(path, bytes).unwrap();
}

/// Opens a recovered replica as the only voter, and returns its revision and number of records.
fn open_recovered_replica(dir: &Path) -> (Revision, usize) {
    let (_, state) = DiskStorage::open(dir, true, None).unwrap();
    let (keyspace, _) = replay_as_only_voter(1, state).unwrap().unwrap();
    (keyspace.revision, keyspace.records.len())
}

#[test]
fn the_only_voter_keeps_what_precedes_the_damage() {
    let root = TempDir::new().unwrap();
    let (dir, damaged_dir) = (root.path().join("raft"), root.path().join("raft.damaged"));
    let ends = write_replica(&dir);
    // The damage is in the fifth revision.
    flip_byte(&dir.join("log"), ends[3] + 40);
    let damaged_log = fs::read(dir.join("log")).unwrap();
    assert!(matches!(DiskStorage::open(&dir, true, None), Err(StoreOpenError::Damaged { .. })));
    let loss = recover_only_voter(&dir, &damaged_dir, 1).unwrap().unwrap();
    assert_eq!((loss.kept_revision, loss.lost_entries), (4, Some(5)));
    assert!(loss.kept_until.is_some() && loss.last_write.is_some());
    assert_eq!(open_recovered_replica(&dir), (loss.new_revision, 4));
    assert!(loss.new_revision > 1_000_000);
    assert!(fs::read(damaged_dir.join("log")).unwrap() == damaged_log);
}

#[test]
fn a_replica_is_read_up_to_its_last_entry_or_its_damage() {
    let root = TempDir::new().unwrap();
    let dir = root.path().join("raft");
    let read = || read_replica(&dir).map(|content| content.map(|c| (c.keyspace.revision, c.is_damaged)));
    assert_eq!(read().unwrap(), None);
    // The log does not record that revision 9 is committed.
    let ends = write_replica(&dir);
    assert_eq!(read().unwrap(), Some((9, false)));
    flip_byte(&dir.join("log"), ends[3] + 40);
    assert_eq!(read().unwrap(), Some((4, true)));
    flip_byte(&dir.join("snapshot"), 30);
    flip_byte(&dir.join("snapshot.prev"), 30);
    assert!(matches!(read(), Err(StoreOpenError::Damaged { .. })));
}

#[test]
fn the_only_voter_survives_the_loss_of_its_log() {
    let root = TempDir::new().unwrap();
    let (dir, damaged_dir) = (root.path().join("raft"), root.path().join("raft.damaged"));
    write_replica(&dir);
    fs::remove_file(dir.join("log")).unwrap();
    let loss = recover_only_voter(&dir, &damaged_dir, 1).unwrap().unwrap();
    assert_eq!((loss.kept_revision, loss.lost_entries, loss.last_write), (0, None, None));
    assert_eq!(open_recovered_replica(&dir), (loss.new_revision, 0));
}

#[test]
fn a_lost_directory_is_still_damage_after_an_attempt_to_recover_it() {
    let root = TempDir::new().unwrap();
    let (dir, damaged_dir) = (root.path().join("raft"), root.path().join("raft.damaged"));
    assert_eq!(recover_only_voter(&dir, &damaged_dir, 1).unwrap(), None);
    assert!(matches!(DiskStorage::open(&dir, true, None), Err(StoreOpenError::Damaged { .. })));
}

#[test]
fn a_replica_without_a_snapshot_or_with_other_voters_is_not_changed() {
    let root = TempDir::new().unwrap();
    let (dir, damaged_dir) = (root.path().join("raft"), root.path().join("raft.damaged"));
    let ends = write_replica(&dir);
    flip_byte(&dir.join("log"), ends[3] + 40);
    assert_eq!(recover_only_voter(&dir, &damaged_dir, 2).unwrap(), None);
    flip_byte(&dir.join("snapshot"), 30);
    flip_byte(&dir.join("snapshot.prev"), 30);
    assert_eq!(recover_only_voter(&dir, &damaged_dir, 1).unwrap(), None);
    assert!(!damaged_dir.exists());

    set_replica_aside(&dir, &damaged_dir).unwrap();
    // A repeated call after a power failure does not delete the damaged files.
    set_replica_aside(&dir, &damaged_dir).unwrap();
    assert!(damaged_dir.join("snapshot").exists() && !dir.join("snapshot").exists());
    let (_, state) = DiskStorage::open(&dir, true, None).unwrap();
    assert!(state.snapshot.is_none() && state.entries.is_empty());
}
