//! Reads the files in the store's directory, and finds out whether they are damaged.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::io::Errno;

use crate::disk::log_format::{self, LOG_MAGIC, LogEnd, ParsedLog};
use crate::disk::open_error::{FileDamage, StoreOpenError};
use crate::disk::snapshot_file::{SNAPSHOT_MAGIC, find_snapshot_damage, read_snapshot_file};
use crate::replication::in_memory_log::{LogPosition, PersistedState};
use crate::wire::StoreSnapshot;

pub(crate) const LOG: &str = "log";
pub(crate) const PREVIOUS_LOG: &str = "log.prev";
pub(crate) const SNAPSHOT: &str = "snapshot";
pub(crate) const PREVIOUS_SNAPSHOT: &str = "snapshot.prev";

/// The store writes no larger logs. Only this much of a log is read, so a larger one counts as damaged.
const MAX_FILE_BYTES: u64 = 1 << 30;
const READ_BYTES: usize = 1 << 20;
/// The disk reads at least this much at once, so one unreadable sector affects a whole block.
const BLOCK_BYTES: usize = 4096;

/// What can be read of a replica: the newest valid snapshot, and the log up to the first damage.
#[derive(Default)]
pub(crate) struct LoadedReplica {
    pub state: PersistedState,
    pub log: Option<LogEnd>,
    /// The log does not fit the snapshot and has to be replaced: power failed after a leader's snapshot was
    /// written and before the new log was written.
    pub is_log_outdated: bool,
    pub uses_previous_snapshot: bool,
    pub damage: Option<ReplicaDamage>,
    /// When the last readable part of the log was written.
    pub written_at: Option<SystemTime>,
}

#[derive(Debug)]
pub(crate) struct ReplicaDamage {
    pub path: PathBuf,
    pub offset: u64,
    pub reason: FileDamage,
    /// The last log entry that can be read after the damage.
    pub last_index: Option<u64>,
}

impl From<ReplicaDamage> for StoreOpenError {
    fn from(damage: ReplicaDamage) -> Self {
        let ReplicaDamage { path, offset, reason, last_index: _ } = damage;
        Self::Damaged { path, offset, reason }
    }
}

pub(crate) fn load_replica(dir: &Path) -> Result<LoadedReplica, StoreOpenError> {
    let log_path = dir.join(LOG);
    let log = load_log(&log_path)?;
    let SnapshotFiles { snapshot, uses_previous_snapshot, damage: snapshot_damage } = load_snapshots(dir)?;
    if log.is_none() && snapshot.is_none() && snapshot_damage.is_none() {
        return Ok(LoadedReplica::default());
    }
    let log_error = |reason| ReplicaDamage { path: log_path.clone(), offset: 0, reason, last_index: None };
    let is_log_missing = log.is_none();
    let mut log = log.unwrap_or_default();
    let mut damage = if is_log_missing { Some(log_error(FileDamage::Missing)) } else { None };
    if let Some(found) = log.damage.take() {
        let (offset, reason, last_index) = (found.offset, found.reason, found.last_index);
        damage = Some(ReplicaDamage { path: log_path.clone(), offset, reason, last_index });
    }
    if snapshot.is_none() {
        damage = damage.or(snapshot_damage);
    }
    let log_end = LogEnd { salt: log.salt, next_sequence: log.next_sequence, next_offset: log.next_offset };

    let snapshot_end = snapshot.as_ref().map_or(LogPosition::default(), |snapshot| snapshot.position);
    let missing_snapshot =
        |log_base| log_error(FileDamage::MissingSnapshot { log_base, snapshot_end: snapshot_end.index });
    // The previous log is only needed for a damaged snapshot, and for followers that lag behind. So it does
    // not matter if it is damaged itself.
    if let Some(previous) = load_log(&dir.join(PREVIOUS_LOG)).ok().flatten() {
        if previous.base.index < log.base.index && previous.term_at(log.base.index) == Some(log.base.term) {
            prepend_entries(&mut log, previous);
        } else if log.salt == 0 || log.base.index > snapshot_end.index {
            damage = damage.or_else(|| Some(missing_snapshot(log.base.index)));
            log = previous;
        }
    }
    if log.base.index > snapshot_end.index {
        damage = damage.or_else(|| Some(missing_snapshot(log.base.index)));
    }
    let is_log_outdated = log.term_at(snapshot_end.index) != Some(snapshot_end.term);
    if is_log_outdated {
        log.base = snapshot_end;
        log.entries.clear();
    }
    let mut hard_state = log.hard_state;
    let last_index = log.base.index + log.entries.len() as u64;
    hard_state.term = hard_state.term.max(snapshot_end.term);
    hard_state.commit = hard_state.commit.max(snapshot_end.index).min(last_index);
    Ok(LoadedReplica {
        state: PersistedState { hard_state, base: log.base, entries: log.entries, snapshot },
        log: Some(log_end),
        is_log_outdated,
        uses_previous_snapshot,
        damage,
        written_at: log.written_at,
    })
}

/// Adds the entries of the previous log, up to the beginning of this one.
fn prepend_entries(log: &mut ParsedLog, previous: ParsedLog) {
    let mut entries = previous.entries;
    entries.truncate((log.base.index - previous.base.index) as usize);
    entries.append(&mut log.entries);
    log.entries = entries;
    log.base = previous.base;
    log.written_at = log.written_at.or(previous.written_at);
}

/// Returns the damage of the files that are needed after a restart, if there is any. `log_end` is the end of
/// the log as this process has written it.
pub(crate) fn find_damage(dir: &Path, log_end: &LogEnd) -> Result<Option<ReplicaDamage>, StoreOpenError> {
    let path = dir.join(LOG);
    let log = load_log(&path)?.unwrap_or_default();
    if log.salt != log_end.salt || log.next_sequence != log_end.next_sequence || log.damage.is_some() {
        let (offset, reason) =
            log.damage.map_or((log.next_offset, FileDamage::WrongChecksum), |d| (d.offset, d.reason));
        return Ok(Some(ReplicaDamage { path, offset, reason, last_index: None }));
    }
    drop(log);
    let path = dir.join(SNAPSHOT);
    let damage = verify_snapshot(&path)?.and_then(Result::err);
    Ok(damage.map(|reason| ReplicaDamage { path, offset: 0, reason, last_index: None }))
}

fn load_log(path: &Path) -> Result<Option<ParsedLog>, StoreOpenError> {
    let Some(content) = read_file(path)? else { return Ok(None) };
    if has_newer_format(&content.bytes, LOG_MAGIC) {
        return Err(StoreOpenError::NewerFormat(path.to_owned()));
    }
    let mut log = log_format::parse_log(&content.bytes);
    // An unreadable block at the end can contain the last frame.
    if let Some(offset) = content.unreadable_offset {
        let last_index = log.damage.and_then(|damage| damage.last_index);
        log.damage = Some(log_format::LogDamage { offset, reason: FileDamage::Unreadable, last_index });
    }
    Ok(Some(log))
}

struct SnapshotFiles {
    snapshot: Option<StoreSnapshot>,
    uses_previous_snapshot: bool,
    damage: Option<ReplicaDamage>,
}

/// Loads the newest valid snapshot.
fn load_snapshots(dir: &Path) -> Result<SnapshotFiles, StoreOpenError> {
    let mut damage = None;
    for name in [SNAPSHOT, PREVIOUS_SNAPSHOT] {
        let path = dir.join(name);
        match load_snapshot(&path)? {
            Some(Ok(snapshot)) => {
                let uses_previous_snapshot = name == PREVIOUS_SNAPSHOT;
                return Ok(SnapshotFiles { snapshot: Some(snapshot), uses_previous_snapshot, damage });
            }
            Some(Err(reason)) => {
                tracing::error!(path = %path.display(), error = %reason, "found damaged snapshot");
                damage.get_or_insert(ReplicaDamage { path, offset: 0, reason, last_index: None });
            }
            None => {}
        }
    }
    Ok(SnapshotFiles { snapshot: None, uses_previous_snapshot: false, damage })
}

/// `None` if the file does not exist.
type SnapshotContent<T> = Option<Result<T, FileDamage>>;

fn load_snapshot(path: &Path) -> Result<SnapshotContent<StoreSnapshot>, StoreOpenError> {
    match verify_snapshot(path)? {
        Some(Ok(file)) => classify_read_error(path, read_snapshot_file(&file).map(Ok)),
        Some(Err(damage)) => Ok(Some(Err(damage))),
        None => Ok(None),
    }
}

/// Opens a snapshot and compares its checksum.
pub(crate) fn verify_snapshot(path: &Path) -> Result<SnapshotContent<File>, StoreOpenError> {
    let mut magic = Vec::new();
    let mut verify = || {
        File::open(path)?.take(SNAPSHOT_MAGIC.len() as u64).read_to_end(&mut magic)?;
        let file = File::open(path)?;
        Ok(find_snapshot_damage(&file)?.map_or(Ok(file), Err))
    };
    let result = verify();
    if has_newer_format(&magic, SNAPSHOT_MAGIC) {
        return Err(StoreOpenError::NewerFormat(path.to_owned()));
    }
    classify_read_error(path, result)
}

fn classify_read_error<T>(
    path: &Path,
    result: io::Result<Result<T, FileDamage>>,
) -> Result<SnapshotContent<T>, StoreOpenError> {
    match result {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_media_error(&error) => Ok(Some(Err(FileDamage::Unreadable))),
        Err(source) => Err(StoreOpenError::Io { path: path.to_owned(), source }),
    }
}

/// Whether the file has the magic bytes of a later format version.
fn has_newer_format(bytes: &[u8], magic: &[u8; 8]) -> bool {
    bytes.len() >= 8 && bytes[..7] == magic[..7] && bytes[7].is_ascii_digit() && bytes[7] > magic[7]
}

struct FileContent {
    /// Blocks that the disk cannot read are zeros.
    bytes: Vec<u8>,
    /// Offset of the first block that the disk cannot read.
    unreadable_offset: Option<u64>,
}

/// Reads a file from the disk, not from the page cache. Returns `None` if it does not exist.
fn read_file(path: &Path) -> Result<Option<FileContent>, StoreOpenError> {
    let open_and_read = || {
        let file = File::open(path)?;
        let length = file.metadata()?.len().min(MAX_FILE_BYTES);
        // The cache would hide damage on the disk.
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        read_readable_blocks(length as usize, |buffer, offset| file.read_exact_at(buffer, offset))
    };
    match open_and_read() {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if is_media_error(&error) => {
            Ok(Some(FileContent { bytes: Vec::new(), unreadable_offset: Some(0) }))
        }
        Err(source) => Err(StoreOpenError::Io { path: path.to_owned(), source }),
    }
}

fn read_readable_blocks(
    length: usize,
    read_exact_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<FileContent> {
    let mut content = FileContent { bytes: vec![0; length], unreadable_offset: None };
    for (chunk_number, chunk) in content.bytes.chunks_mut(READ_BYTES).enumerate() {
        let chunk_offset = chunk_number * READ_BYTES;
        match read_exact_at(chunk, chunk_offset as u64) {
            Err(error) if is_media_error(&error) => {}
            result => {
                result?;
                continue;
            }
        }
        for (block_number, block) in chunk.chunks_mut(BLOCK_BYTES).enumerate() {
            let offset = (chunk_offset + block_number * BLOCK_BYTES) as u64;
            match read_exact_at(block, offset) {
                Err(error) if is_media_error(&error) => {
                    block.fill(0);
                    content.unreadable_offset.get_or_insert(offset);
                }
                result => result?,
            }
        }
    }
    Ok(content)
}

/// Whether an error means that the disk or the file system is damaged.
fn is_media_error(error: &io::Error) -> bool {
    let media_errors = [Errno::IO, Errno::UCLEAN, Errno::BADMSG, Errno::NODATA, Errno::ILSEQ];
    media_errors.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_blocks_become_zeros() {
        let disk: Vec<u8> = (0..3 * READ_BYTES / 2).map(|i| (i % 251) as u8 + 1).collect();
        let bad_block = READ_BYTES + 5 * BLOCK_BYTES..READ_BYTES + 6 * BLOCK_BYTES;
        let read = |buffer: &mut [u8], offset: u64| {
            let range = offset as usize..offset as usize + buffer.len();
            if range.start < bad_block.end && bad_block.start < range.end {
                return Err(Errno::IO.into());
            }
            buffer.copy_from_slice(&disk[range]);
            Ok(())
        };
        let content = read_readable_blocks(disk.len(), read).unwrap();
        assert_eq!(content.unreadable_offset, Some(bad_block.start as u64));
        let mut expected = disk.clone();
        expected[bad_block.clone()].fill(0);
        assert!(content.bytes == expected);
        let forbidden = |_: &mut [u8], _| Err(io::ErrorKind::PermissionDenied.into());
        assert!(read_readable_blocks(1, forbidden).is_err());
    }
}
