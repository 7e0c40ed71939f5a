//! Collects the records of a container's log on tmpfs while no process reads the log file.
//!
//! ext4 commits its journal within five seconds of each append, so a line of 100 bytes costs an SD card 12 KiB or more.
//!
//! The shim holds a lease (`F_SETLEASE`) on the log file while records are buffered. The kernel grants the lease only if no
//! other process has the file open. When a process opens the file, the kernel signals the shim and delays the `open` until
//! the shim has appended the records and released the lease. So readers need not know about the buffer.
//!
//! The buffer is a file, so that the agent can append the records of a shim that was killed. The file begins with the size
//! that the log had before the first record, as 8 bytes in little-endian order.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::libc;
use nix::sys::signal::Signal;
use rustix::time::{ClockId, clock_gettime};

/// Buffers are flushed when the monotonic clock reaches a multiple of this time, so that all containers of a node share
/// one commit of the journal. A power cut loses the buffered records.
const FLUSH_INTERVAL: Duration = Duration::from_secs(600);
/// After a process has opened the log, nothing is buffered for this time. A process that opens files with `O_NONBLOCK`
/// gets `EWOULDBLOCK` instead of a delay, and its next attempt has to succeed.
const UNBUFFERED_TIME_AFTER_OPEN: Duration = Duration::from_secs(60);
/// Limits the memory that the log of one container takes.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(5);
const HEADER_BYTES: usize = size_of::<u64>();
/// Announces that a process waits to open the log. Unlike the default, `SIGIO`, this signal cannot end the shim.
pub(crate) const LEASE_BREAK_SIGNAL: Signal = Signal::SIGURG;
/// From `<asm-generic/fcntl.h>`.
const F_SETSIG: libc::c_int = 10;

pub(crate) fn monotonic_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}

/// The records since the last flush.
#[derive(Debug)]
struct RecordBatch {
    file: File,
    record_bytes: usize,
    flush_time: Duration,
}

/// All times are readings of [`monotonic_time`].
#[derive(Debug)]
pub(crate) struct LogBuffer {
    path: PathBuf,
    batch: Option<RecordBatch>,
    unbuffered_until: Duration,
}

impl LogBuffer {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, batch: None, unbuffered_until: Duration::ZERO }
    }

    /// Adds records to the buffer if that is possible, and otherwise appends them to `log` after the buffered ones.
    pub(crate) fn write(&mut self, mut log: &File, records: &[u8], now: Duration) -> io::Result<()> {
        if self.batch.is_none() && now >= self.unbuffered_until && records.len() <= MAX_BUFFERED_BYTES {
            self.batch = self.start_batch(log, now);
        }
        if let Some(batch) = &mut self.batch
            && batch.record_bytes + records.len() <= MAX_BUFFERED_BYTES
            && batch.file.write_all(records).is_ok()
        {
            batch.record_bytes += records.len();
            return Ok(());
        }
        self.flush(log);
        log.write_all(records)
    }

    /// Returns `None` if another process has the log open, if its file system has no leases, or if the tmpfs is full.
    fn start_batch(&self, log: &File, now: Duration) -> Option<RecordBatch> {
        // The release of a lease resets the signal.
        fcntl(log, F_SETSIG, LEASE_BREAK_SIGNAL as libc::c_int).ok()?;
        fcntl(log, libc::F_SETLEASE, libc::F_WRLCK).ok()?;
        let create_file = || -> io::Result<File> {
            let mut options = OpenOptions::new();
            let mut file =
                options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&self.path)?;
            file.write_all(&log.metadata()?.len().to_le_bytes())?;
            Ok(file)
        };
        let file = create_file().inspect_err(|_| release_lease(log)).ok()?;
        let interval = FLUSH_INTERVAL.as_secs();
        let flush_time = Duration::from_secs((now.as_secs() / interval + 1) * interval);
        Some(RecordBatch { file, record_bytes: 0, flush_time })
    }

    /// When [`Self::flush`] is due. `None` if nothing is buffered.
    pub(crate) fn flush_time(&self) -> Option<Duration> {
        self.batch.as_ref().map(|batch| batch.flush_time)
    }

    /// Appends the buffered records to `log`. Errors are ignored, because a full disk must not stop the container.
    pub(crate) fn flush(&mut self, mut log: &File) {
        let Some(batch) = self.batch.take() else { return };
        let mut records = vec![0; batch.record_bytes];
        let _ = batch
            .file
            .read_exact_at(&mut records, HEADER_BYTES as u64)
            .and_then(|()| log.write_all(&records));
        let _ = fs::remove_file(&self.path);
        release_lease(log);
    }

    /// Call this after [`LEASE_BREAK_SIGNAL`].
    pub(crate) fn flush_for_reader(&mut self, log: &File, now: Duration) {
        self.flush(log);
        self.unbuffered_until = now + UNBUFFERED_TIME_AFTER_OPEN;
    }
}

/// Opens a container's log after its shim has flushed the buffer. Nothing is buffered while the file stays open.
///
/// If the shim is stopped, a plain `open` blocks its thread for `fs.lease-break-time`, which is 45 s by default.
pub async fn open_flushed_log(path: &Path, timeout: Duration) -> io::Result<File> {
    let open_with_retries = async {
        loop {
            let path = path.to_owned();
            let open = move || OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
            match sys::run_blocking(open).await {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    tokio::time::sleep(OPEN_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    };
    tokio::time::timeout(timeout, open_with_retries).await.unwrap_or_else(|_| {
        let message = format!(
            "the container's shim or the disk did not respond within {timeout:?}; try again in a minute"
        );
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    })
}

/// Appends the records that a killed shim has left in its buffer. Skips the part that the shim or an earlier call has
/// appended already.
pub(crate) fn recover_buffered_records(buffer_path: &Path, log_path: &Path) -> io::Result<()> {
    let Some(content) = sys::ignore_missing(fs::read(buffer_path))? else { return Ok(()) };
    if let Some((header, records)) = content.split_first_chunk::<HEADER_BYTES>() {
        let mut log = OpenOptions::new().append(true).open(log_path)?;
        let appended_bytes = log.metadata()?.len().saturating_sub(u64::from_le_bytes(*header));
        let missing_records = usize::try_from(appended_bytes).ok().and_then(|start| records.get(start..));
        log.write_all(missing_records.unwrap_or_default())?;
    }
    fs::remove_file(buffer_path)
}

fn release_lease(log: &File) {
    // This fails if the kernel has removed the lease, because the shim did not react within `fs.lease-break-time`.
    let _ = fcntl(log, libc::F_SETLEASE, libc::F_UNLCK);
}

/// Neither rustix nor nix has the commands for leases.
#[allow(unsafe_code)]
fn fcntl(file: &File, command: libc::c_int, argument: libc::c_int) -> nix::Result<()> {
    // SAFETY: the file is open, and the commands of this module take an integer, not a pointer.
    nix::errno::Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, argument) }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(700);

    struct BufferedLog {
        directory: tempfile::TempDir,
        file: File,
        buffer: LogBuffer,
    }

    impl BufferedLog {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let file =
                OpenOptions::new().create(true).append(true).open(directory.path().join("log")).unwrap();
            Self { buffer: LogBuffer::new(directory.path().join("buffer")), directory, file }
        }

        fn path(&self) -> PathBuf {
            self.directory.path().join("log")
        }

        /// Returns the size of the log file afterwards.
        fn write(&mut self, records: &[u8], now: Duration) -> usize {
            self.buffer.write(&self.file, records, now).unwrap();
            self.file.metadata().unwrap().len().try_into().unwrap()
        }
    }

    #[test]
    fn records_are_buffered_until_the_next_multiple_of_the_interval() {
        let mut log = BufferedLog::new();
        assert_eq!([log.write(b"a\n", NOW), log.write(b"b\n", NOW + Duration::from_secs(99))], [0, 0]);
        assert_eq!(log.buffer.flush_time(), Some(2 * FLUSH_INTERVAL));
        log.buffer.flush(&log.file);
        assert_eq!(fs::read_to_string(log.path()).unwrap(), "a\nb\n");
        assert!(log.buffer.flush_time().is_none() && !log.buffer.path.exists());
    }

    #[test]
    fn buffer_size_is_limited() {
        let mut log = BufferedLog::new();
        assert_eq!(log.write(&vec![b'a'; MAX_BUFFERED_BYTES], NOW), 0);
        assert_eq!(log.write(b"b", NOW), MAX_BUFFERED_BYTES + 1);
        assert!(fs::read(log.path()).unwrap().ends_with(b"ab"));
    }

    #[test]
    fn nothing_is_buffered_while_the_log_is_open_or_soon_after_it_was_opened() {
        let mut log = BufferedLog::new();
        let reader = File::open(log.path()).unwrap();
        assert_eq!(log.write(b"a", NOW), 1);
        drop(reader);
        assert_eq!(log.write(b"b", NOW), 1);
        log.buffer.flush_for_reader(&log.file, NOW);
        assert_eq!(log.write(b"c", NOW), 3);
        assert_eq!(log.write(b"d", NOW + UNBUFFERED_TIME_AFTER_OPEN), 3);
    }

    #[test]
    fn records_go_to_the_log_if_the_buffer_cannot_be_created() {
        let mut log = BufferedLog::new();
        fs::create_dir(&log.buffer.path).unwrap();
        assert_eq!(log.write(b"a", NOW), 1);
        // This would fail if the lease were still held.
        OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(log.path()).unwrap();
    }

    #[tokio::test]
    async fn reader_waits_for_the_flush_until_its_timeout() {
        let mut log = BufferedLog::new();
        assert_eq!(log.write(b"a", NOW), 0);
        let path = log.path();
        let error = open_flushed_log(&path, Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let (file, ()) = tokio::join!(open_flushed_log(&path, Duration::from_secs(30)), async {
            log.buffer.flush(&log.file)
        });
        assert_eq!(io::read_to_string(file.unwrap()).unwrap(), "a");
    }

    #[test]
    fn records_of_a_killed_shim_are_appended_once() {
        for appended_part in ["", "b\nc", "b\nc\n"] {
            let mut log = BufferedLog::new();
            log.file.write_all(b"a\n").unwrap();
            assert_eq!(log.write(b"b\nc\n", NOW), 2);
            log.file.write_all(appended_part.as_bytes()).unwrap();
            let log_path = log.path();
            drop(log.file);
            for _ in 0..2 {
                recover_buffered_records(&log.buffer.path, &log_path).unwrap();
                assert_eq!(fs::read_to_string(&log_path).unwrap(), "a\nb\nc\n");
            }
        }
    }
}
