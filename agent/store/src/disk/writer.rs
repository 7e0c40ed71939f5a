//! The thread that writes to disk for the Raft thread, so that an SD card that hangs for seconds does not stop
//! Raft. Waiting appends are written together with one sync. Failed writes are repeated until they succeed.
//! Snapshots have a thread of their own, so that the log continues meanwhile.
//!
//! Once a day, the thread reads the files and compares their checksums. A card can lose data that nobody reads,
//! and a voter reads its files only when it starts. This finds the damage while the state in memory is complete
//! and can be written again. It reads some megabytes, which does not wear out the card.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::eraftpb::{Entry, HardState};

use crate::disk::storage::DiskStorage;
use crate::metrics::StoreMetrics;
use crate::raft_core::DiskJob;
use crate::replication::in_memory_log::{LogPosition, overwrite_entries};
use crate::replication::thread_messages::{RaftCommand, WriterReport, WriterTask};
use crate::replication::thread_priority::{
    prioritize_current_thread, prioritize_io_of_current_thread, reset_priority_of_current_thread,
};
use crate::status::DiskWriteFailure;
use crate::wire::StoreSnapshot;

/// Pause between attempts to write to a failing disk.
const WRITE_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The last append is sealed when nothing was appended for this long, see [`DiskStorage::seal`]. Each append changes
/// the file's modification time, which ext4 commits after 5 s. A later seal would need a second commit of 16 KiB.
const SEAL_DELAY: Duration = Duration::from_secs(1);
/// Pause between two measurements of the free space while nothing is appended.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause between two checks of the files.
const CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Maximum total size of the entries that are written with one sync.
const MAX_APPEND_GROUP_BYTES: usize = 8 << 20;

pub(crate) struct DiskWriter {
    /// The Raft thread uses it too, see [`crate::replication::raft_thread`].
    pub disk: Arc<Mutex<DiskStorage>>,
    pub tasks: Receiver<WriterTask>,
    pub raft_thread: Sender<RaftCommand>,
    /// Set when the store closes, so that failing writes are not repeated. The thread must then be unparked.
    pub is_closing: Arc<AtomicBool>,
    pub is_disk_failing: bool,
    /// The thread that writes a snapshot.
    pub snapshot_thread: Option<JoinHandle<()>>,
    /// When the files were read last.
    pub last_check: Instant,
    pub metrics: Arc<StoreMetrics>,
}

/// Appends that are written together.
#[derive(Default)]
struct AppendGroup {
    number: u64,
    hard_state: HardState,
    entries: Vec<Entry>,
    bytes: usize,
}

impl AppendGroup {
    fn add_append(&mut self, number: u64, hard_state: HardState, entries: Vec<Entry>) {
        self.number = number;
        self.hard_state = hard_state;
        self.bytes += entries.iter().map(|e| e.data.len()).sum::<usize>();
        overwrite_entries(&mut self.entries, entries);
    }
}

impl DiskWriter {
    /// Runs until the Raft thread ends or the store closes.
    pub(crate) fn run(mut self) {
        let mut next = self.next_task();
        while let Some(task) = next {
            next = match task {
                WriterTask::Job(DiskJob::Append { number, hard_state, entries }) => {
                    let mut group = AppendGroup::default();
                    group.add_append(number, hard_state, entries);
                    let next_task = self.add_waiting_appends(&mut group);
                    if !self.write_until_persisted(group.number, |disk| {
                        disk.append(&group.hard_state, &group.entries)
                    }) {
                        return;
                    }
                    next_task.or_else(|| self.next_task())
                }
                other => {
                    if !self.execute_task(other) {
                        return;
                    }
                    self.next_task()
                }
            };
        }
        self.wait_for_snapshot();
        if !self.is_disk_failing {
            let _ = self.disk.lock().seal();
        }
    }

    /// Waits for the next task, and maintains the files while there is none. Returns `None` when the Raft
    /// thread ends.
    fn next_task(&mut self) -> Option<WriterTask> {
        loop {
            let until_check = CHECK_INTERVAL.saturating_sub(self.last_check.elapsed());
            // The store refuses writes while the disk fails, so only the seal can show that it works again.
            let (delay, idle_time) = if self.is_disk_failing {
                (WRITE_RETRY_INTERVAL, Duration::ZERO)
            } else {
                (SPACE_CHECK_INTERVAL, SEAL_DELAY)
            };
            match self.tasks.recv_timeout(delay.min(until_check)) {
                Ok(task) => return Some(task),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) if self.last_check.elapsed() >= CHECK_INTERVAL => {
                    self.check_files();
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.disk.lock().check_space();
                    // The Raft thread of an only member appends without this thread.
                    let result = self.disk.lock().seal_if_idle(idle_time);
                    self.report_disk_health(result.as_ref().err());
                }
            }
        }
    }

    fn check_files(&mut self) {
        self.last_check = Instant::now();
        let result = self.disk.lock().find_damage();
        match result {
            Ok(None) => tracing::debug!("checked files of the cluster's state"),
            Ok(Some(damage)) => {
                let path = damage.path.display();
                tracing::warn!(%path, offset = damage.offset, error = %damage.reason, "found damaged file, writing it again");
                self.send_report(WriterReport::FilesDamaged);
            }
            Err(error) => tracing::warn!(%error, "cannot check files of the cluster's state"),
        }
    }

    /// Adds the waiting appends to the group. Returns the first waiting task that is not an append.
    fn add_waiting_appends(&self, group: &mut AppendGroup) -> Option<WriterTask> {
        while group.bytes < MAX_APPEND_GROUP_BYTES {
            match self.tasks.try_recv() {
                Ok(WriterTask::Job(DiskJob::Append { number, hard_state, entries })) => {
                    group.add_append(number, hard_state, entries);
                }
                Ok(other) => return Some(other),
                Err(TryRecvError::Empty | TryRecvError::Disconnected) => return None,
            }
        }
        None
    }

    fn execute_task(&mut self, task: WriterTask) -> bool {
        self.wait_for_snapshot();
        match task {
            WriterTask::Job(DiskJob::Append { number, hard_state, entries }) => {
                self.write_until_persisted(number, |disk| disk.append(&hard_state, &entries))
            }
            WriterTask::Job(DiskJob::InstallSnapshot { number, hard_state, snapshot }) => {
                self.write_until_persisted(number, |disk| disk.install_snapshot(&snapshot, &hard_state))
            }
            WriterTask::Job(DiskJob::WriteSnapshot { snapshot, later_entries }) => {
                self.start_snapshot(snapshot, later_entries);
                self.send_report(WriterReport::SnapshotStarted)
            }
            WriterTask::Bootstrap(snapshot) => {
                let hard_state = HardState { term: 1, vote: 0, commit: 1 };
                let result = self.disk.lock().install_snapshot(&snapshot, &hard_state);
                self.send_report(WriterReport::Bootstrapped(result))
            }
        }
    }

    fn start_snapshot(&mut self, snapshot: StoreSnapshot, later_entries: Vec<Entry>) {
        let at = snapshot.position;
        let file = self.disk.lock().begin_snapshot(later_entries);
        let (disk, raft_thread) = (Arc::clone(&self.disk), self.raft_thread.clone());
        let write = move || {
            // This thread inherits the priority of the writer, but must not delay the log.
            let _ = reset_priority_of_current_thread();
            let result = file.write(&snapshot);
            // The log waits while this thread locks the disk.
            let _ = prioritize_current_thread();
            let _ = prioritize_io_of_current_thread();
            finish_snapshot(&disk, &raft_thread, at, result);
        };
        match std::thread::Builder::new().name("store-snapshot".into()).spawn(write) {
            Ok(thread) => self.snapshot_thread = Some(thread),
            Err(error) => finish_snapshot(&self.disk, &self.raft_thread, at, Err(error)),
        }
    }

    /// The other tasks change the same files as a snapshot.
    fn wait_for_snapshot(&mut self) {
        if let Some(thread) = self.snapshot_thread.take() {
            let _ = thread.join();
        }
    }

    /// Repeats a write until it succeeds. Returns false if the store closes first.
    fn write_until_persisted(
        &mut self,
        number: u64,
        mut write: impl FnMut(&mut DiskStorage) -> io::Result<()>,
    ) -> bool {
        loop {
            let started_at = Instant::now();
            let result = write(&mut self.disk.lock());
            self.metrics.record_log_sync(started_at.elapsed());
            self.report_disk_health(result.as_ref().err());
            if result.is_ok() {
                return self.send_report(WriterReport::Persisted(number));
            }
            if self.is_closing.load(Ordering::Acquire) {
                return false;
            }
            std::thread::park_timeout(WRITE_RETRY_INTERVAL);
        }
    }

    fn report_disk_health(&mut self, error: Option<&io::Error>) {
        if let Some(error) = error {
            // A full disk fails until someone frees space.
            if !std::mem::replace(&mut self.is_disk_failing, true) {
                tracing::warn!(%error, "cannot write to disk, trying again");
            }
            self.send_report(WriterReport::DiskError(Some(DiskWriteFailure {
                kind: error.kind(),
                message: error.to_string(),
            })));
        } else if self.is_disk_failing {
            tracing::info!("disk is writable again");
            self.is_disk_failing = false;
            self.send_report(WriterReport::DiskError(None));
        }
    }

    fn send_report(&self, report: WriterReport) -> bool {
        self.raft_thread.send(RaftCommand::WriterReport(report)).is_ok()
    }
}

impl Drop for DiskWriter {
    /// The snapshot thread uses the directory, which may be opened again or replaced when the writer has ended.
    fn drop(&mut self) {
        self.wait_for_snapshot();
    }
}

fn finish_snapshot(
    disk: &Mutex<DiskStorage>,
    raft_thread: &Sender<RaftCommand>,
    at: LogPosition,
    write_result: io::Result<()>,
) {
    let mut disk = disk.lock();
    let result = disk.finish_snapshot(at, write_result);
    let _ = raft_thread.send(RaftCommand::WriterReport(WriterReport::SnapshotWritten(result.map(|()| at))));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tempfile::TempDir;

    use super::*;
    use crate::disk::storage::DiskFaultInjector;

    struct RunningWriter {
        tasks: Sender<WriterTask>,
        reports: Receiver<RaftCommand>,
        thread: JoinHandle<()>,
    }

    /// Starts a writer whose last append is not sealed.
    fn start_writer(dir: &TempDir, is_disk_failing: bool, fault: Option<DiskFaultInjector>) -> RunningWriter {
        let (mut disk, _) = DiskStorage::open(dir.path(), false, fault).unwrap();
        disk.append(&HardState { term: 1, vote: 1, commit: 0 }, &[]).unwrap();
        let (task_sender, task_queue) = mpsc::channel();
        let (raft_thread, reports) = mpsc::channel();
        let writer = DiskWriter {
            disk: Arc::new(Mutex::new(disk)),
            tasks: task_queue,
            raft_thread,
            is_closing: Arc::default(),
            is_disk_failing,
            snapshot_thread: None,
            last_check: Instant::now(),
            metrics: Arc::default(),
        };
        RunningWriter { tasks: task_sender, reports, thread: std::thread::spawn(|| writer.run()) }
    }

    fn snapshot_task() -> WriterTask {
        WriterTask::Job(DiskJob::WriteSnapshot {
            snapshot: StoreSnapshot::default(),
            later_entries: Vec::new(),
        })
    }

    fn next_report(reports: &Receiver<RaftCommand>) -> WriterReport {
        match reports.recv_timeout(Duration::from_secs(60)) {
            Ok(RaftCommand::WriterReport(report)) => report,
            _ => panic!("the writer reports nothing"),
        }
    }

    #[test]
    fn a_failed_seal_is_soon_repeated() {
        let dir = TempDir::new().unwrap();
        let writer = start_writer(&dir, true, None);
        assert!(matches!(next_report(&writer.reports), WriterReport::DiskError(None)));
    }

    #[test]
    fn the_writer_ends_after_its_snapshot_if_the_raft_thread_has_ended() {
        let dir = TempDir::new().unwrap();
        let slow_snapshots: DiskFaultInjector = Arc::new(|_| {
            if std::thread::current().name() == Some("store-snapshot") {
                std::thread::sleep(Duration::from_millis(100));
            }
            Ok(())
        });
        let writer = start_writer(&dir, false, Some(slow_snapshots));
        drop(writer.reports);
        writer.tasks.send(snapshot_task()).unwrap();
        writer.thread.join().unwrap();
        assert!(DiskStorage::lock(dir.path(), None).is_ok(), "the directory is still in use");
    }

    #[test]
    fn a_failed_snapshot_does_not_count_as_a_disk_that_refuses_writes() {
        let dir = TempDir::new().unwrap();
        let writer = start_writer(&dir, false, None);
        // The file cannot be created.
        std::fs::create_dir(dir.path().join("snapshot.tmp")).unwrap();
        writer.tasks.send(snapshot_task()).unwrap();
        let mut reports = [next_report(&writer.reports), next_report(&writer.reports)];
        reports.sort_by_key(|report| matches!(report, WriterReport::SnapshotWritten(_)));
        assert!(matches!(reports, [WriterReport::SnapshotStarted, WriterReport::SnapshotWritten(Err(_))]));
    }
}
