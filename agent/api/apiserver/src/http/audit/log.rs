//! Writes audit events to a file. A file that reaches its maximum size is renamed to a numbered backup, and
//! the oldest backup is deleted.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::mpsc;

/// Limits the disk space of the audit log to `max_size` for the current file and for each backup.
#[derive(Clone, Copy, Debug)]
pub struct AuditLogLimits {
    /// Bytes at which a file is rotated.
    pub max_size: u64,
    /// Rotated files to keep.
    pub max_backups: usize,
}

impl Default for AuditLogLimits {
    fn default() -> Self {
        Self { max_size: 10 << 20, max_backups: 1 }
    }
}

pub(super) struct RotatingLogFile {
    path: PathBuf,
    limits: AuditLogLimits,
    file: File,
    size: u64,
    /// The file ends within a line, because a write failed or was interrupted.
    has_partial_line: bool,
}

impl RotatingLogFile {
    pub fn open(path: &Path, limits: AuditLogLimits) -> io::Result<Self> {
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(path)?;
        let size = file.metadata()?.len();
        // A power failure may have interrupted the last write.
        let torn = size > 0 && last_byte(path)? != b'\n';
        Ok(Self { path: path.to_owned(), limits, file, size, has_partial_line: torn })
    }

    /// Appends a line, and rotates the file before that if it would get too large.
    pub fn append(&mut self, line: &[u8]) -> io::Result<()> {
        let length = line.len() as u64 + 1;
        if self.size > 0 && self.size + length > self.limits.max_size {
            self.rotate()?;
        }
        let mut bytes = Vec::with_capacity(line.len() + 2);
        if self.has_partial_line {
            bytes.push(b'\n');
        }
        bytes.extend_from_slice(line);
        bytes.push(b'\n');
        let written = self.file.write_all(&bytes);
        self.has_partial_line = written.is_err();
        self.size += bytes.len() as u64;
        written
    }

    fn rotate(&mut self) -> io::Result<()> {
        if self.limits.max_backups == 0 {
            self.file.set_len(0)?;
        } else {
            for number in (1..self.limits.max_backups).rev() {
                match std::fs::rename(self.backup_path(number), self.backup_path(number + 1)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            std::fs::rename(&self.path, self.backup_path(1))?;
        }
        *self = Self::open(&self.path, self.limits)?;
        Ok(())
    }

    fn backup_path(&self, number: usize) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(format!(".{number}"));
        path.into()
    }
}

fn last_byte(path: &Path) -> io::Result<u8> {
    let mut file = File::open(path)?;
    file.seek(io::SeekFrom::End(-1))?;
    let mut byte = [0];
    file.read_exact(&mut byte)?;
    Ok(byte[0])
}

/// Writes events until all senders are dropped. Events that cannot be written are lost and counted.
pub(super) fn write_events(
    mut log: RotatingLogFile,
    mut lines: mpsc::Receiver<Vec<u8>>,
    lost: &Arc<AtomicU64>,
) {
    let mut is_failing = false;
    while let Some(line) = lines.blocking_recv() {
        match log.append(&line) {
            Ok(()) => is_failing = false,
            Err(error) => {
                lost.fetch_add(1, Ordering::Relaxed);
                if !is_failing {
                    tracing::error!(path = %log.path.display(), %error, "failed to write audit log");
                }
                is_failing = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_log(path: &Path) -> String {
        std::fs::read_to_string(path).unwrap_or_default()
    }

    #[test]
    fn full_files_are_rotated_and_the_oldest_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        let mut log = RotatingLogFile::open(&path, AuditLogLimits { max_size: 20, max_backups: 2 }).unwrap();
        for i in 0..9 {
            log.append(format!("line-{i:03}").as_bytes()).unwrap();
        }
        assert_eq!(read_log(&path), "line-008\n");
        assert_eq!(read_log(&dir.path().join("audit.log.1")), "line-006\nline-007\n");
        assert_eq!(read_log(&dir.path().join("audit.log.2")), "line-004\nline-005\n");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn event_after_partial_line_starts_on_a_new_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit.log");
        std::fs::write(&path, "{\"half").unwrap();
        let mut log = RotatingLogFile::open(&path, AuditLogLimits::default()).unwrap();
        log.append(b"{}").unwrap();
        log.append(b"{}").unwrap();
        drop(log);
        RotatingLogFile::open(&path, AuditLogLimits::default()).unwrap().append(b"{}").unwrap();
        assert_eq!(read_log(&path), "{\"half\n{}\n{}\n{}\n");
    }
}
