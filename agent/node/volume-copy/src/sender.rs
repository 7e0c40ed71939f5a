//! Sends a directory as it was at one instant.
//!
//! Every change of a file changes its version, which is derived from its ctime. So a pass over the tree that finds no
//! change proves that the receiver has the tree as it was when the pass began. If the files do not come to rest, a pass
//! while the writers are paused captures them. In a large tree, that pass visits only the files that have changed
//! before, and a later pass confirms that the others were the same before and after the pause.

mod change_log;
mod content;
mod handover;
mod known_inodes;
mod pass;
mod versions;
mod write_tracker;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub use self::handover::{WatchedCopy, send_last_changes, send_watched_copy};
use self::known_inodes::KnownInodes;
#[cfg(test)]
pub(crate) use self::pass::CLOCK_TICK;
use self::pass::{PassKind, PassResult, TreeSender};
pub(crate) use self::versions::{SentVersions, version_of};
use crate::error::{CopyError, Result};
use crate::protocol::{CopyChannel, CopyOrigin, SenderRequest};

/// The sum of all pauses for one copy. The rest of a second is for resuming the writers.
const PAUSE_BUDGET: Duration = Duration::from_millis(900);
/// Leaves time for another attempt, in which a file that has unexpectedly changed is read before the pause.
const FIRST_PAUSE_LIMIT: Duration = Duration::from_millis(400);
const MIN_PAUSE_LIMIT: Duration = Duration::from_millis(50);
const MAX_ATTEMPTS: usize = 8;
const MAX_CATCH_UP_PASSES: usize = 5;
/// After a pass this short, few changes are left for the pause.
const SHORT_PASS: Duration = Duration::from_millis(200);
/// A Pi 3 has time to check all files of such a tree during a pause.
const SMALL_TREE_INODES: usize = 3000;

/// The programs that write to a volume.
pub trait VolumeWriters {
    /// Pauses the writers, calls `capture`, and resumes them, at the latest at `deadline`. Returns whether they were
    /// paused during the whole call of `capture`.
    fn run_paused(&self, deadline: Instant, capture: &mut dyn FnMut()) -> std::io::Result<bool>;
}

#[derive(Clone, Copy, Debug)]
pub struct CopyStatistics {
    /// In both directions.
    pub transferred_bytes: u64,
    pub pause: Duration,
    /// How often the status of a file was read.
    pub visited_files: u64,
}

/// Returns when the receiver has the new copy on its disk. With `verifies_first`, the receiver first verifies its
/// previous copy, so that this transfer repairs all damage.
pub fn send_copy(
    directory: &Path,
    origin: CopyOrigin,
    verifies_first: bool,
    mut channel: CopyChannel,
    writers: &dyn VolumeWriters,
) -> Result<CopyStatistics> {
    let seed = origin.stable_seed();
    channel.queue_begin(origin, verifies_first, None);
    let mut sender = TreeSender::open(directory, channel, KnownInodes::default())?;
    sender.content.seed = seed;
    sender.read_versions()?;
    send_whole_tree(&mut sender, writers)
}

/// Sends a copy that is never updated, without the files and directories at these paths, which begin with `./`.
pub(crate) fn send_copy_without(
    directory: &Path,
    origin: CopyOrigin,
    verifies_first: bool,
    left_out: HashSet<PathBuf>,
    mut channel: CopyChannel,
    writers: &dyn VolumeWriters,
) -> Result<CopyStatistics> {
    channel.queue_begin(origin, verifies_first, None);
    let mut sender = TreeSender::open(directory, channel, KnownInodes::default())?;
    sender.left_out = left_out;
    sender.read_versions()?;
    send_whole_tree(&mut sender, writers)
}

fn send_whole_tree(sender: &mut TreeSender, writers: &dyn VolumeWriters) -> Result<CopyStatistics> {
    let mut pause = Duration::ZERO;
    let mut is_consistent = sender.run_pass(PassKind::All)?.is_unchanged();
    for attempt in 0..MAX_ATTEMPTS {
        is_consistent = is_consistent || sender.run_pass(PassKind::All)?.is_unchanged();
        let limit = if attempt == 0 { FIRST_PAUSE_LIMIT } else { PAUSE_BUDGET.saturating_sub(pause) };
        if is_consistent || limit < MIN_PAUSE_LIMIT {
            break;
        }
        catch_up(sender)?;
        let started_at = Instant::now();
        let captured = capture_while_paused(sender, writers, started_at + limit)?;
        pause += started_at.elapsed();
        sender.content.channel.flush()?;
        if let Some(captured) = captured {
            is_consistent = confirm_other_files(sender, &captured)?;
        }
    }
    if !is_consistent {
        return Err(CopyError::TooManyChanges);
    }
    Ok(CopyStatistics { pause, ..commit_copy(sender)? })
}

fn commit_copy(sender: &mut TreeSender) -> Result<CopyStatistics> {
    let (channel, visited_files) = (&mut sender.content.channel, sender.visited_files);
    channel.call(SenderRequest::Commit(sender.root))?;
    Ok(CopyStatistics { transferred_bytes: channel.transferred_bytes, pause: Duration::ZERO, visited_files })
}

fn catch_up(sender: &mut TreeSender) -> Result<()> {
    for _ in 0..MAX_CATCH_UP_PASSES {
        let started_at = Instant::now();
        sender.run_pass(PassKind::Active)?;
        sender.content.channel.flush()?;
        if started_at.elapsed() < SHORT_PASS {
            break;
        }
    }
    Ok(())
}

/// Returns `None` if the time or the memory did not suffice.
fn capture_while_paused(
    sender: &mut TreeSender,
    writers: &dyn VolumeWriters,
    deadline: Instant,
) -> Result<Option<PassResult>> {
    let kind =
        if sender.inodes.versions.len() <= SMALL_TREE_INODES { PassKind::All } else { PassKind::Active };
    let mut result = None;
    sender.content.pause_deadline = Some(deadline);
    let was_paused = writers.run_paused(deadline, &mut || result = Some(sender.run_pass(kind)));
    sender.content.pause_deadline = None;
    let was_paused = was_paused.map_err(CopyError::Pause)?;
    match result.transpose() {
        Err(CopyError::TooManyChanges) => Ok(None),
        result => Ok(result?.filter(|pass| was_paused && !pass.has_missed_files)),
    }
}

/// Checks that the files which were not visited during the pause are still as the receiver has them.
fn confirm_other_files(sender: &mut TreeSender, captured: &PassResult) -> Result<bool> {
    let mut other_files = sender.list_sent_tree();
    other_files.retain(|id| !captured.visited.contains(id));
    if other_files.is_empty() {
        return Ok(true);
    }
    let check = sender.run_pass(PassKind::CheckOnly)?;
    Ok(other_files.ids().all(|id| check.visited.contains(id) && !check.changed.contains(id)))
}
