//! The disk of a simulated node, which loses unsynced writes in a crash.

use super::*;

/// A simulated disk. Its state is what `DiskStorage::open` would read after a restart.
#[derive(Default)]
pub(super) struct FakeDisk {
    /// State that survives a crash.
    pub(super) saved: PersistedState,
    /// Jobs that are not synced yet, and so are lost in a crash.
    pub(super) queue: VecDeque<DiskJob>,
}

impl FakeDisk {
    /// Executes the next job and returns its report.
    pub(super) fn run_next_job(&mut self) -> Option<FinishedJob> {
        match self.queue.pop_front()? {
            DiskJob::Append { number, hard_state, entries } => {
                self.saved.hard_state = hard_state;
                if let Some(first) = entries.first() {
                    let kept_count = first.index - self.saved.base.index - 1;
                    assert!(kept_count <= self.saved.entries.len() as u64, "a gap in the log");
                    self.saved.entries.truncate(kept_count as usize);
                    self.saved.entries.extend(entries);
                }
                Some(FinishedJob::Persisted(number))
            }
            DiskJob::InstallSnapshot { number, hard_state, snapshot } => {
                self.saved.hard_state = hard_state;
                self.saved.base = snapshot.position;
                self.saved.entries.clear();
                self.saved.snapshot = Some(snapshot);
                Some(FinishedJob::Persisted(number))
            }
            DiskJob::WriteSnapshot { snapshot, later_entries } => {
                let position = snapshot.position;
                self.saved.snapshot = Some(snapshot);
                self.saved.entries.retain(|e| e.index > position.index);
                assert_eq!(self.saved.entries, later_entries, "the new log continues the old one");
                self.saved.base = position;
                Some(FinishedJob::Snapshotted(position))
            }
        }
    }
}

pub(super) enum FinishedJob {
    Persisted(u64),
    Snapshotted(LogPosition),
}
