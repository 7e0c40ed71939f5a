use std::sync::atomic::{AtomicUsize, Ordering};

use raft::eraftpb::ConfState;
use tempfile::TempDir;

use super::*;

fn build_entry(index: u64, term: u64) -> Entry {
    Entry { index, term, data: vec![index as u8; 40], ..Entry::default() }
}

fn hard_state(term: u64, commit: u64) -> HardState {
    HardState { term, vote: 1, commit }
}

fn empty_snapshot(index: u64, term: u64) -> StoreSnapshot {
    let conf_state = ConfState { voters: vec![1], ..ConfState::default() };
    StoreSnapshot { position: LogPosition { index, term }, conf_state, ..StoreSnapshot::default() }
}

fn open_disk(dir: &TempDir) -> (DiskStorage, PersistedState) {
    DiskStorage::open(dir.path(), false, None).unwrap()
}

/// Writes a log with the entries 1 to 5, each in its own frame. Returns the offset of the last frame, and the
/// offset where it ends.
fn write_five_entries(dir: &TempDir) -> (u64, u64) {
    let (mut disk, state) = open_disk(dir);
    assert!(state.snapshot.is_none() && state.entries.is_empty());
    let mut last_frame_offset = 0;
    for index in 1..=5 {
        last_frame_offset = disk.log.as_ref().map_or(0, |log| log.end.next_offset);
        disk.append(&hard_state(1, index - 1), &[build_entry(index, 1)]).unwrap();
    }
    (last_frame_offset, disk.log.unwrap().end.next_offset)
}

fn save_snapshot(disk: &mut DiskStorage, snapshot: &StoreSnapshot, later_entries: &[Entry]) {
    let file = disk.begin_snapshot(later_entries.to_vec());
    let write_result = file.write(snapshot);
    disk.finish_snapshot(snapshot.position, write_result).unwrap();
}

fn entry_positions(state: &PersistedState) -> Vec<(u64, u64)> {
    state.entries.iter().map(|e| (e.index, e.term)).collect()
}

#[test]
fn appended_entries_are_read_after_reopening() {
    let dir = TempDir::new().unwrap();
    write_five_entries(&dir);
    let (mut disk, state) = open_disk(&dir);
    assert_eq!(entry_positions(&state), [(1, 1), (2, 1), (3, 1), (4, 1), (5, 1)]);
    assert_eq!(state.hard_state, hard_state(1, 4));
    // The entries of a new leader replace those with the same index.
    disk.append(&hard_state(2, 4), &[build_entry(4, 2), build_entry(5, 2)]).unwrap();
    disk.append(&hard_state(3, 5), &[build_entry(5, 3)]).unwrap();
    drop(disk);
    let (_, state) = open_disk(&dir);
    assert_eq!(entry_positions(&state), [(1, 1), (2, 1), (3, 1), (4, 2), (5, 3)]);
    assert_eq!(state.hard_state, hard_state(3, 5));
}

#[test]
fn a_directory_cannot_be_opened_twice() {
    let dir = TempDir::new().unwrap();
    let (disk, _) = open_disk(&dir);
    assert!(matches!(DiskStorage::open(dir.path(), false, None), Err(StoreOpenError::Locked(_))));
    drop(disk);
    open_disk(&dir);
}

#[test]
fn an_incomplete_last_frame_is_removed_whatever_its_length() {
    let dir = TempDir::new().unwrap();
    let (last_frame_offset, log_end) = write_five_entries(&dir);
    let bytes = fs::read(dir.path().join("log")).unwrap();
    // In a power failure, the file may end within the frame, or the frame may be partly written into reserved
    // space.
    for (length, reserved_bytes) in
        (last_frame_offset..log_end).flat_map(|length| [(length, 0), (length, 4096)])
    {
        let mut torn_log = bytes[..length as usize].to_vec();
        torn_log.resize(torn_log.len() + reserved_bytes, 0);
        fs::write(dir.path().join("log"), torn_log).unwrap();
        let (mut disk, state) = open_disk(&dir);
        assert_eq!(state.entries.len(), 4, "cut to {length}");
        disk.append(&hard_state(1, 4), &[build_entry(5, 9)]).unwrap();
        drop(disk);
        assert_eq!(entry_positions(&open_disk(&dir).1)[4], (5, 9));
    }
}

#[test]
fn most_appends_do_not_change_the_file_size() {
    let dir = TempDir::new().unwrap();
    let (_, log_end) = write_five_entries(&dir);
    let length = || fs::metadata(dir.path().join("log")).unwrap().len();
    let (mut disk, initial_length) = (open_disk(&dir).0, length());
    assert!(initial_length > log_end);
    let mut sizes = std::collections::BTreeSet::new();
    for index in 6..3000 {
        disk.append(&hard_state(1, 4), &[build_entry(index, 1)]).unwrap();
        sizes.insert(length());
    }
    assert!(sizes.len() < 20 && sizes.contains(&initial_length), "{sizes:?}");
    drop(disk);
    assert_eq!(open_disk(&dir).1.entries.len(), 2999);
}

#[test]
fn a_flipped_bit_before_the_last_frame_is_detected() {
    let dir = TempDir::new().unwrap();
    let (last_frame_offset, log_end) = write_five_entries(&dir);
    let path = dir.path().join("log");
    let bytes = fs::read(&path).unwrap()[..log_end as usize].to_vec();
    for offset in (0..last_frame_offset as usize).step_by(7) {
        let mut damaged_bytes = bytes.clone();
        damaged_bytes[offset] ^= 1 << (offset % 8);
        fs::write(&path, &damaged_bytes).unwrap();
        match DiskStorage::open(dir.path(), false, None) {
            Err(StoreOpenError::Damaged { path: damaged_path, .. }) => assert_eq!(damaged_path, path),
            Err(error) => panic!("byte {offset}: {error}"),
            Ok((_, state)) => panic!("byte {offset}: opened with {:?}", entry_positions(&state)),
        }
    }
}

/// Writes the entries 1 to 5 and snapshots at 3 and 5.
fn write_two_snapshots(dir: &TempDir) -> DiskStorage {
    write_five_entries(dir);
    let (mut disk, _) = open_disk(dir);
    save_snapshot(&mut disk, &empty_snapshot(3, 1), &[build_entry(4, 1), build_entry(5, 1)]);
    save_snapshot(&mut disk, &empty_snapshot(5, 1), &[]);
    disk
}

/// Changes one bit of a file.
fn flip_bit(dir: &TempDir, name: &str, offset: u64) {
    let path = dir.path().join(name);
    let mut bytes = fs::read(&path).unwrap();
    bytes[offset as usize] ^= 4;
    fs::write(path, bytes).unwrap();
}

fn damaged_file(dir: &TempDir) -> Option<String> {
    match DiskStorage::open(dir.path(), true, None) {
        Ok(_) => None,
        Err(StoreOpenError::Damaged { path, .. }) => Some(path.file_name().unwrap().to_str().unwrap().into()),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_snapshot_removes_the_log_up_to_the_previous_snapshot() {
    let dir = TempDir::new().unwrap();
    let mut disk = write_two_snapshots(&dir);
    disk.append(&hard_state(1, 5), &[build_entry(6, 1)]).unwrap();
    drop(disk);
    let (_, state) = open_disk(&dir);
    assert_eq!(state.base, LogPosition { index: 3, term: 1 });
    assert_eq!(entry_positions(&state), [(4, 1), (5, 1), (6, 1)]);
    assert_eq!(state.snapshot.as_ref().unwrap().position.index, 5);
}

#[test]
fn entries_that_are_appended_during_a_snapshot_are_in_the_new_log() {
    let dir = TempDir::new().unwrap();
    write_five_entries(&dir);
    let (mut disk, _) = open_disk(&dir);
    let file = disk.begin_snapshot(vec![build_entry(4, 1), build_entry(5, 1)]);
    disk.append(&hard_state(2, 3), &[build_entry(5, 2), build_entry(6, 2)]).unwrap();
    let write_result = file.write(&empty_snapshot(3, 1));
    disk.append(&hard_state(2, 5), &[build_entry(7, 2)]).unwrap();
    disk.finish_snapshot(LogPosition { index: 3, term: 1 }, write_result).unwrap();
    disk.append(&hard_state(2, 6), &[build_entry(8, 2)]).unwrap();
    drop(disk);
    // The previous log is not needed.
    fs::remove_file(dir.path().join("log.prev")).unwrap();
    let (_, state) = open_disk(&dir);
    assert_eq!(state.base.index, 3);
    assert_eq!(entry_positions(&state), [(4, 1), (5, 2), (6, 2), (7, 2), (8, 2)]);
    assert_eq!(state.hard_state, hard_state(2, 6));
}

#[test]
fn an_old_log_file_is_used_again_unless_it_has_another_name() {
    let dir = TempDir::new().unwrap();
    let mut disk = write_two_snapshots(&dir);
    let file_number = |name: &str| fs::metadata(dir.path().join(name)).unwrap().ino();
    let reused_file = file_number("log.prev");
    save_snapshot(&mut disk, &empty_snapshot(6, 1), &[]);
    assert_eq!(file_number("log"), reused_file);
    let kept_path = dir.path().join("kept");
    fs::hard_link(dir.path().join("log.prev"), &kept_path).unwrap();
    let kept_bytes = fs::read(&kept_path).unwrap();
    save_snapshot(&mut disk, &empty_snapshot(7, 1), &[build_entry(8, 1)]);
    assert_ne!(file_number("log"), file_number("kept"));
    assert!(fs::read(&kept_path).unwrap() == kept_bytes);
    disk.append(&hard_state(1, 7), &[build_entry(9, 1)]).unwrap();
    drop(disk);
    assert_eq!(entry_positions(&open_disk(&dir).1), [(8, 1), (9, 1)]);
}

#[test]
fn one_corrupt_snapshot_loses_nothing_but_two_are_an_error() {
    let dir = TempDir::new().unwrap();
    drop(write_two_snapshots(&dir));
    flip_bit(&dir, "snapshot", 25);
    let (disk, state) = open_disk(&dir);
    assert_eq!(state.snapshot.as_ref().unwrap().position.index, 3);
    assert_eq!(entry_positions(&state), [(4, 1), (5, 1)]);
    drop(disk);
    flip_bit(&dir, "snapshot", 25);
    assert_eq!(damaged_file(&dir).as_deref(), Some("snapshot"));
}

#[test]
fn a_lost_file_or_directory_is_damage() {
    let dir = TempDir::new().unwrap();
    drop(write_two_snapshots(&dir));
    assert_eq!(damaged_file(&dir), None);
    fs::remove_file(dir.path().join("log")).unwrap();
    assert_eq!(damaged_file(&dir).as_deref(), Some("log"));
    let raft_dir = dir.path().join("raft");
    let open_result = DiskStorage::open(&raft_dir, true, None);
    assert!(matches!(open_result, Err(StoreOpenError::Damaged { path, .. }) if path == raft_dir));
    assert!(!raft_dir.exists());
    DiskStorage::open(&raft_dir, false, None).unwrap();
}

#[test]
fn only_an_idle_log_is_sealed() {
    let dir = TempDir::new().unwrap();
    let (mut disk, _) = open_disk(&dir);
    disk.append(&hard_state(1, 0), &[build_entry(1, 1)]).unwrap();
    let length = disk.log_length();
    disk.seal_if_idle(Duration::from_secs(3600)).unwrap();
    assert_eq!(disk.log_length(), length);
    disk.seal_if_idle(Duration::ZERO).unwrap();
    assert!(disk.log_length() > length);
}

#[test]
fn damage_of_the_last_append_is_detected_once_it_is_sealed() {
    let dir = TempDir::new().unwrap();
    let (last_frame_offset, _) = write_five_entries(&dir);
    let (mut disk, _) = open_disk(&dir);
    assert!(!disk.is_sealed);
    disk.seal().unwrap();
    assert!(disk.is_sealed);
    assert!(disk.find_damage().unwrap().is_none());
    flip_bit(&dir, "log", last_frame_offset + 30);
    assert_eq!(disk.find_damage().unwrap().unwrap().offset, last_frame_offset);
    drop(disk);
    assert_eq!(damaged_file(&dir).as_deref(), Some("log"));
}

#[test]
fn a_new_snapshot_replaces_damaged_files() {
    let dir = TempDir::new().unwrap();
    let mut disk = write_two_snapshots(&dir);
    disk.append(&hard_state(1, 5), &[build_entry(6, 1)]).unwrap();
    disk.seal().unwrap();
    flip_bit(&dir, "log", 600);
    flip_bit(&dir, "snapshot", 25);
    assert!(disk.find_damage().unwrap().is_some());
    save_snapshot(&mut disk, &empty_snapshot(5, 1), &[build_entry(6, 1)]);
    assert!(disk.find_damage().unwrap().is_none());
    drop(disk);
    let (_, state) = open_disk(&dir);
    assert_eq!((state.base.index, entry_positions(&state)), (5, vec![(6, 1)]));
}

#[test]
fn files_of_a_newer_agent_are_not_changed() {
    let dir = TempDir::new().unwrap();
    drop(write_two_snapshots(&dir));
    for name in ["log", "snapshot"] {
        let path = dir.path().join(name);
        let old_bytes = fs::read(&path).unwrap();
        let mut newer_bytes = old_bytes.clone();
        newer_bytes[7] += 1;
        fs::write(&path, &newer_bytes).unwrap();
        assert!(
            matches!(DiskStorage::open(dir.path(), false, None), Err(StoreOpenError::NewerFormat(file)) if file == path)
        );
        assert_eq!(fs::read(&path).unwrap(), newer_bytes);
        fs::write(&path, old_bytes).unwrap();
    }
    open_disk(&dir);
}

#[test]
fn a_leaders_snapshot_replaces_everything() {
    let dir = TempDir::new().unwrap();
    write_five_entries(&dir);
    let (mut disk, _) = open_disk(&dir);
    disk.install_snapshot(&empty_snapshot(100, 7), &hard_state(7, 100)).unwrap();
    disk.append(&hard_state(7, 100), &[build_entry(101, 7)]).unwrap();
    drop(disk);
    let (_, state) = open_disk(&dir);
    assert_eq!((state.base.index, entry_positions(&state)), (100, vec![(101, 7)]));
}

#[test]
fn an_installed_snapshot_exists_twice() {
    let dir = TempDir::new().unwrap();
    let (mut disk, _) = open_disk(&dir);
    disk.install_snapshot(&empty_snapshot(100, 7), &hard_state(7, 100)).unwrap();
    disk.append(&hard_state(7, 100), &[build_entry(101, 7)]).unwrap();
    drop(disk);
    flip_bit(&dir, "snapshot", 25);
    let (_, state) = open_disk(&dir);
    assert_eq!(state.snapshot.as_ref().unwrap().position.index, 100);
    assert_eq!(entry_positions(&state), [(101, 7)]);
}

/// Lets power fail after each operation of an installation. The disk must then contain the old state or the
/// new one.
#[test]
fn a_power_failure_during_installation_leaves_the_old_or_the_new_state() {
    for successful_operations in 0..20 {
        let dir = TempDir::new().unwrap();
        write_five_entries(&dir);
        let operations = AtomicUsize::new(0);
        let fault: DiskFaultInjector = Arc::new(move |_| {
            let has_power = operations.fetch_add(1, Ordering::SeqCst) < successful_operations;
            if has_power { Ok(()) } else { Err(io::Error::other("no power")) }
        });
        let (mut disk, _) = DiskStorage::open(dir.path(), false, Some(fault)).unwrap();
        let is_installed = disk.install_snapshot(&empty_snapshot(100, 7), &hard_state(7, 100)).is_ok();
        drop(disk);
        let (_, state) = open_disk(&dir);
        match state.snapshot {
            Some(snapshot) => {
                assert_eq!(snapshot.position.index, 100);
                assert_eq!((state.base.index, state.entries.len()), (100, 0));
                assert!(state.hard_state.commit >= 100 && state.hard_state.term >= 7);
            }
            None => {
                assert!(!is_installed);
                assert_eq!(state.entries.len(), 5);
            }
        }
        if is_installed {
            return;
        }
    }
    panic!("never succeeded");
}

#[test]
fn a_failed_append_can_be_tried_again() {
    let dir = TempDir::new().unwrap();
    write_five_entries(&dir);
    let remaining_failures = Arc::new(AtomicUsize::new(3));
    let counter = Arc::clone(&remaining_failures);
    let fault: DiskFaultInjector = Arc::new(move |operation| {
        let is_failing = operation == DiskOperation::Sync && counter.load(Ordering::SeqCst) > 0;
        if is_failing {
            counter.fetch_sub(1, Ordering::SeqCst);
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    });
    let (mut disk, _) = DiskStorage::open(dir.path(), false, Some(fault)).unwrap();
    for _ in 0..3 {
        disk.append(&hard_state(1, 5), &[build_entry(6, 1)]).unwrap_err();
    }
    disk.append(&hard_state(1, 5), &[build_entry(6, 1), build_entry(7, 1)]).unwrap();
    drop(disk);
    assert_eq!(open_disk(&dir).1.entries.len(), 7);
}

#[test]
fn the_log_has_its_reserve_after_reopening_and_after_a_snapshot() {
    let dir = TempDir::new().unwrap();
    let remaining_bytes = |disk: &DiskStorage| disk.log.as_ref().unwrap().file.remaining_bytes();
    write_five_entries(&dir);
    open_disk(&dir).0.keep_reserve(2 << 20);
    let (mut disk, _) = open_disk(&dir);
    assert!(remaining_bytes(&disk) >= 2 << 20);
    disk.keep_reserve(2 << 20);
    save_snapshot(&mut disk, &empty_snapshot(5, 1), &[]);
    drop(disk);
    assert!(remaining_bytes(&open_disk(&dir).0) >= 2 << 20);
}

#[test]
fn a_full_disk_reuses_the_previous_snapshot_only_while_the_current_one_is_valid() {
    let dir = TempDir::new().unwrap();
    drop(write_two_snapshots(&dir));
    let full_disk: DiskFaultInjector = Arc::new(|operation| match operation {
        DiskOperation::Reserve => Err(io::ErrorKind::StorageFull.into()),
        _ => Ok(()),
    });
    let (mut disk, _) = DiskStorage::open(dir.path(), true, Some(full_disk)).unwrap();
    let file_number = |name: &str| fs::metadata(dir.path().join(name)).unwrap().ino();
    let previous_file = file_number("snapshot.prev");
    save_snapshot(&mut disk, &empty_snapshot(5, 1), &[]);
    assert_eq!(file_number("snapshot"), previous_file);
    flip_bit(&dir, "snapshot", 25);
    let error = disk.begin_snapshot(Vec::new()).write(&empty_snapshot(5, 1)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    drop(disk);
    assert_eq!(open_disk(&dir).1.snapshot.unwrap().position.index, 5);
}
