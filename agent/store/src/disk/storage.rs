//! Writes the store's directory, which contains these files:
//!
//! * `snapshot`, the newest one, and `log` with the entries after it
//! * `snapshot.prev`, the one before, and `log.prev` with the entries between them. With these two, one
//!   corrupt snapshot loses no data. If no snapshot precedes the newest one, `snapshot.prev` is a copy of it
//! * `lock`
//!
//! A new snapshot begins a new log, and the previous files are replaced by renames. So no entry is written
//! twice. The file of the log before the previous one is used again, because writing into existing space
//! changes no metadata of the file system.
//!
//! On a full disk, the log continues in its reserve (`reserve`), and a new snapshot is written into the file
//! of the previous one.
//!
//! A crate such as `raft-log` is not used, because the log has to continue on a full disk and to write little to
//! the card.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::eraftpb::{Entry, HardState};

use crate::disk::log_format::{LogEnd, encode_frame, encode_log_header};
use crate::disk::open_error::{FileDamage, StoreOpenError};
use crate::disk::replica_files::{self, LOG, PREVIOUS_LOG, PREVIOUS_SNAPSHOT, ReplicaDamage, SNAPSHOT};
use crate::disk::reserve::{
    DiskGauge, DiskMeasurement, allocate, is_file_system_full, is_out_of_space, max_reserve_bytes,
};
use crate::disk::sector_file::SectorFile;
use crate::disk::snapshot_file::{snapshot_file_length, write_snapshot_file};
use crate::disk::space::DiskSpace;
use crate::replication::in_memory_log::{LogPosition, PersistedState, overwrite_entries};
use crate::wire::StoreSnapshot;

/// The next log until it is complete. Before that, the file contains an old log.
const NEXT_LOG: &str = "log.tmp";
const NEXT_SNAPSHOT: &str = "snapshot.tmp";
/// A larger file of an old log is deleted instead of used again, unless the disk is full.
const MAX_REUSED_LOG_BYTES: u64 = 16 << 20;

/// A disk operation that tests can make fail.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    Write,
    Sync,
    /// Checks the free space, and allocates some of it.
    Reserve,
}

/// Called before each disk operation. Its error is handled like an error of the disk.
#[doc(hidden)]
pub type DiskFaultInjector = Arc<dyn Fn(DiskOperation) -> io::Result<()> + Send + Sync>;

/// The open directory of the store.
pub(crate) struct DiskStorage {
    dir: PathBuf,
    fault_injector: Option<DiskFaultInjector>,
    log: Option<LogFile>,
    hard_state: HardState,
    /// Whether damage of the last append would be noticed, because a frame follows it.
    is_sealed: bool,
    last_append: Instant,
    /// While a snapshot is written, the entries after it.
    entries_after_snapshot: Option<Vec<Entry>>,
    /// The disk space that is allocated behind the end of the log.
    reserve_bytes: u64,
    gauge: DiskGauge,
    /// Whether the last snapshot failed for lack of space.
    lacks_room_for_snapshot: bool,
    /// Whether the log was found damaged, and has not been replaced yet.
    is_log_damaged: bool,
    /// Locked as long as the directory is open.
    _lock: File,
}

struct LogFile {
    file: SectorFile,
    /// Position and checksums of the next frame.
    end: LogEnd,
}

impl DiskStorage {
    /// Opens the directory and reads the state in it. The directory is created if it is missing, unless
    /// `has_been_opened` says that it must exist.
    pub(crate) fn open(
        dir: &Path,
        has_been_opened: bool,
        fault_injector: Option<DiskFaultInjector>,
    ) -> Result<(Self, PersistedState), StoreOpenError> {
        if has_been_opened && !dir.join("lock").exists() {
            let reason = FileDamage::Missing;
            return Err(StoreOpenError::Damaged { path: dir.to_owned(), offset: 0, reason });
        }
        let mut disk = Self::lock(dir, fault_injector)?;
        let loaded = replica_files::load_replica(dir)?;
        if let Some(damage) = loaded.damage {
            return Err(damage.into());
        }
        disk.hard_state = loaded.state.hard_state.clone();
        let prepare = || {
            if loaded.uses_previous_snapshot {
                // Otherwise the damaged snapshot would replace this valid one when the next snapshot is
                // written.
                fs::rename(dir.join(PREVIOUS_SNAPSHOT), dir.join(SNAPSHOT))?;
            }
            if loaded.is_log_outdated {
                disk.start_log(loaded.state.base, &[], false)?;
            } else if let Some(end) = loaded.log {
                disk.log =
                    Some(LogFile { file: SectorFile::open_existing(&dir.join(LOG), end.next_offset)?, end });
                disk.is_sealed = false;
            }
            Ok(())
        };
        prepare().map_err(|source| StoreOpenError::Io { path: dir.to_owned(), source })?;
        Ok((disk, loaded.state))
    }

    /// Locks the directory without reading it, and creates it if it is missing.
    pub(crate) fn lock(
        dir: &Path,
        fault_injector: Option<DiskFaultInjector>,
    ) -> Result<Self, StoreOpenError> {
        fs::create_dir_all(dir).map_err(|source| StoreOpenError::Io { path: dir.to_owned(), source })?;
        Ok(Self {
            dir: dir.to_owned(),
            fault_injector,
            log: None,
            hard_state: HardState::default(),
            is_sealed: true,
            last_append: Instant::now(),
            entries_after_snapshot: None,
            reserve_bytes: 0,
            gauge: DiskGauge::default(),
            lacks_room_for_snapshot: false,
            is_log_damaged: false,
            _lock: lock_directory(dir)?,
        })
    }

    fn inject_fault(&self, operation: DiskOperation) -> io::Result<()> {
        inject_fault(&self.fault_injector, operation)
    }

    /// Keeps this much disk space allocated for the log, or less on a small file system.
    pub(crate) fn keep_reserve(&mut self, bytes: u64) {
        self.reserve_bytes = bytes.min(max_reserve_bytes(&self.dir));
        self.check_space();
    }

    pub(crate) fn gauge(&self) -> DiskGauge {
        self.gauge.clone()
    }

    /// Refills the reserve of the log if possible, and measures the disk.
    pub(crate) fn check_space(&mut self) {
        if self.reserve_bytes == 0 {
            return;
        }
        let is_full = self.inject_fault(DiskOperation::Reserve).is_err_and(|error| is_out_of_space(&error))
            || is_file_system_full(&self.dir, self.is_full());
        let Some(log) = &mut self.log else { return };
        // Only a lack of space matters here. The next append reports other errors.
        let is_full =
            is_full || log.file.reserve(self.reserve_bytes).is_err_and(|error| is_out_of_space(&error));
        let measurement = if is_full || self.lacks_room_for_snapshot {
            DiskMeasurement::of_full_disk(log.file.remaining_bytes(), self.reserve_bytes)
        } else {
            DiskMeasurement::default()
        };
        self.gauge.set(measurement);
    }

    fn is_full(&self) -> bool {
        self.gauge.get().space != DiskSpace::Available
    }

    /// Appends a frame to the log. After an error, the log is unchanged and the caller can try again.
    pub(crate) fn append(&mut self, hard_state: &HardState, entries: &[Entry]) -> io::Result<()> {
        if self.log.is_none() {
            self.start_log(LogPosition::default(), &[], false)?;
        }
        self.inject_fault(DiskOperation::Write)?;
        let sync = self.inject_fault(DiskOperation::Sync);
        let Some(log) = &mut self.log else { return Err(io::Error::other("no log")) };
        let frame = encode_frame(&log.end, hard_state, entries)?;
        log.file.write(&frame).and(sync)?;
        log.file.advance(&frame);
        log.end.next_offset += frame.len() as u64;
        log.end.next_sequence += 1;
        self.hard_state = hard_state.clone();
        self.is_sealed = false;
        self.last_append = Instant::now();
        if let Some(later_entries) = &mut self.entries_after_snapshot {
            overwrite_entries(later_entries, entries.iter().cloned());
        }
        self.check_space();
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn log_length(&self) -> u64 {
        self.log.as_ref().map_or(0, |log| log.end.next_offset)
    }

    /// Appends an empty frame. An invalid frame at the end of the log counts as an append that a power
    /// failure interrupted. If another one follows, it counts as damage.
    pub(crate) fn seal(&mut self) -> io::Result<()> {
        if !self.is_sealed {
            let hard_state = self.hard_state.clone();
            self.append(&hard_state, &[])?;
            self.is_sealed = true;
        }
        Ok(())
    }

    /// Seals the log if nothing was appended for this long.
    pub(crate) fn seal_if_idle(&mut self, idle_time: Duration) -> io::Result<()> {
        if self.last_append.elapsed() < idle_time { Ok(()) } else { self.seal() }
    }

    /// Reads the files from the disk and returns their damage, if there is any.
    pub(crate) fn find_damage(&mut self) -> Result<Option<ReplicaDamage>, StoreOpenError> {
        let Some(log) = &self.log else { return Ok(None) };
        let damage = replica_files::find_damage(&self.dir, &log.end)?;
        self.is_log_damaged = damage.as_ref().is_some_and(|damage| damage.path.ends_with(LOG));
        Ok(damage)
    }

    /// Begins a snapshot of this node's state. `later_entries` are the log entries after it. More entries can
    /// be appended until [`Self::finish_snapshot`] is called.
    pub(crate) fn begin_snapshot(&mut self, later_entries: Vec<Entry>) -> SnapshotFile {
        self.entries_after_snapshot = Some(later_entries);
        self.next_snapshot()
    }

    /// Replaces the previous snapshot if the new one was written, and starts a new log after it.
    pub(crate) fn finish_snapshot(
        &mut self,
        position: LogPosition,
        write_result: io::Result<()>,
    ) -> io::Result<()> {
        let later_entries = self.entries_after_snapshot.take().unwrap_or_default();
        let result = write_result.and_then(|()| self.activate_snapshot(position, &later_entries));
        self.lacks_room_for_snapshot = result.as_ref().is_err_and(is_out_of_space);
        self.check_space();
        result
    }

    fn activate_snapshot(&mut self, position: LogPosition, later_entries: &[Entry]) -> io::Result<()> {
        let current = self.dir.join(SNAPSHOT);
        if current.exists() {
            fs::rename(&current, self.dir.join(PREVIOUS_SNAPSHOT))?;
        }
        self.rename_next_snapshot(SNAPSHOT)?;
        match self.start_log(position, later_entries, true) {
            // Without space for a new log, the current log stays in use: it continues both snapshots, and has its reserve.
            Err(error) if is_out_of_space(&error) && !self.is_log_damaged => Ok(()),
            result => result,
        }
    }

    /// Replaces all state by the leader's snapshot.
    pub(crate) fn install_snapshot(
        &mut self,
        snapshot: &StoreSnapshot,
        hard_state: &HardState,
    ) -> io::Result<()> {
        if self.log.is_none() {
            // A snapshot without a log counts as damaged.
            self.start_log(LogPosition::default(), &[], false)?;
        }
        self.replace_state(snapshot, hard_state)
    }

    /// Replaces all files. If power fails before the end, the old log is still there, also if it is damaged.
    pub(crate) fn replace_state(
        &mut self,
        snapshot: &StoreSnapshot,
        hard_state: &HardState,
    ) -> io::Result<()> {
        // The copy comes first, so that the new state never exists only once.
        for name in [PREVIOUS_SNAPSHOT, SNAPSHOT] {
            self.next_snapshot().write(snapshot)?;
            self.rename_next_snapshot(name)?;
        }
        let old_hard_state = std::mem::replace(&mut self.hard_state, hard_state.clone());
        self.start_log(snapshot.position, &[], false).inspect_err(|_| self.hard_state = old_hard_state)
    }

    fn next_snapshot(&self) -> SnapshotFile {
        SnapshotFile { dir: self.dir.clone(), fault_injector: self.fault_injector.clone() }
    }

    fn rename_next_snapshot(&self, name: &str) -> io::Result<()> {
        fs::rename(self.dir.join(NEXT_SNAPSHOT), self.dir.join(name))?;
        self.sync_directory()
    }

    /// Starts a new log after `base`. If `keep_previous` is false, the new log has no connection to the
    /// current one.
    fn start_log(&mut self, base: LogPosition, entries: &[Entry], keep_previous: bool) -> io::Result<()> {
        let [current, previous, next] = [LOG, PREVIOUS_LOG, NEXT_LOG].map(|name| self.dir.join(name));
        // The snapshot of this log was replaced.
        if previous.exists() {
            fs::rename(&previous, &next)?;
        }
        let salt = RandomState::new().hash_one(base.index).max(1);
        let mut bytes = encode_log_header(salt, base);
        let mut end = LogEnd { salt, next_sequence: 0, next_offset: bytes.len() as u64 };
        bytes.extend(encode_frame(&end, &self.hard_state, entries)?);
        (end.next_sequence, end.next_offset) = (1, bytes.len() as u64);
        let write = || {
            self.inject_fault(DiskOperation::Write)?;
            remove_unless_reusable(&next, if self.is_full() { u64::MAX } else { MAX_REUSED_LOG_BYTES })?;
            let mut file = SectorFile::open(&next, 0)?;
            if keep_previous
                && !self.is_log_damaged
                && let Some(log) = &self.log
            {
                // The new log must not have less reserve than the current one.
                file.reserve(bytes.len() as u64 + log.file.remaining_bytes().min(self.reserve_bytes))?;
            }
            file.write(&bytes)?;
            file.advance(&bytes);
            self.inject_fault(DiskOperation::Sync)?;
            file.sync_all()?;
            Ok(file)
        };
        let file = write().inspect_err(|_: &io::Error| drop(fs::remove_file(&next)))?;
        remove_file_if_exists(&previous)?;
        if keep_previous && let Err(error) = fs::hard_link(&current, &previous) {
            tracing::debug!(%error, "cannot keep previous log");
        }
        fs::rename(&next, &current)?;
        // The new file is now the log, even if syncing the directory fails.
        self.log = Some(LogFile { file, end });
        self.is_sealed = false;
        self.is_log_damaged = false;
        self.sync_directory()
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.inject_fault(DiskOperation::Sync)?;
        File::open(&self.dir)?.sync_all()
    }
}

/// The next snapshot until it is complete. It can be written while entries are appended to the log.
pub(crate) struct SnapshotFile {
    dir: PathBuf,
    fault_injector: Option<DiskFaultInjector>,
}

impl SnapshotFile {
    pub(crate) fn write(&self, snapshot: &StoreSnapshot) -> io::Result<()> {
        let path = self.dir.join(NEXT_SNAPSHOT);
        let write = || {
            inject_fault(&self.fault_injector, DiskOperation::Write)?;
            // After a power failure, the file can exist and have another name in the directory of a damaged replica.
            remove_file_if_exists(&path)?;
            let file = self.create_file(&path, snapshot_file_length(snapshot))?;
            write_snapshot_file(&file, snapshot)?;
            inject_fault(&self.fault_injector, DiskOperation::Sync)?;
            file.sync_all()
        };
        // Frees the space after an error, because the log may need it.
        write().inspect_err(|_| drop(fs::remove_file(&path)))
    }

    /// Allocates the file first, so that attempts on a full disk write nothing. If the disk has no room for a third
    /// snapshot, the file of the previous one is used.
    fn create_file(&self, path: &Path, length: u64) -> io::Result<File> {
        let allocate = |file: &File| {
            inject_fault(&self.fault_injector, DiskOperation::Reserve).and_then(|()| allocate(file, length))
        };
        let file = File::create(path)?;
        let error = match allocate(&file) {
            Err(error) if is_out_of_space(&error) => error,
            result => return result.map(|()| file),
        };
        // Frees the space that the failed allocation has taken.
        file.set_len(0)?;
        let previous_path = self.dir.join(PREVIOUS_SNAPSHOT);
        let Ok(previous) = File::options().write(true).open(&previous_path) else { return Err(error) };
        let metadata = previous.metadata()?;
        if metadata.len() < length {
            allocate(&previous).inspect_err(|_| drop(previous.set_len(metadata.len())))?;
        }
        // Until the new snapshot is complete, the current one is the only one.
        let is_current_valid =
            matches!(replica_files::verify_snapshot(&self.dir.join(SNAPSHOT)), Ok(Some(Ok(_))));
        if metadata.nlink() > 1 || !is_current_valid {
            return Err(error);
        }
        fs::rename(&previous_path, path)?;
        Ok(previous)
    }
}

fn inject_fault(injector: &Option<DiskFaultInjector>, operation: DiskOperation) -> io::Result<()> {
    injector.as_ref().map_or(Ok(()), |fault| fault(operation))
}

fn lock_directory(dir: &Path) -> Result<File, StoreOpenError> {
    let path = dir.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    // The lock also works on a disk that has become read-only.
    let file = file.or_else(|error| File::open(&path).map_err(|_| error));
    let file = file.map_err(|source| StoreOpenError::Io { path: path.clone(), source })?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(StoreOpenError::Locked(dir.to_owned())),
        Err(error) => Err(StoreOpenError::Io { path, source: error.into() }),
    }
}

fn remove_file_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Deletes the file of an old log if it is too large, or if it has another name: then it is still in use.
fn remove_unless_reusable(path: &Path, max_bytes: u64) -> io::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.nlink() == 1 && metadata.len() <= max_bytes => Ok(()),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
