//! Sends a directory as it was at one instant.
//!
//! Every change of a file changes its version, which is derived from its ctime. So a pass over the tree that finds no
//! change proves that the receiver has the tree as it was when the pass began. If the files do not come to rest, a pass
//! while the writers are paused captures them. In a large tree, that pass visits only the files that have changed
//! before, and a later pass confirms that the others were the same before and after the pause. Several trees
//! get one instant if each pass and each pause covers all of them.

mod change_log;
mod content;
mod direct_io;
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
pub(crate) use self::versions::SentVersions;
pub use self::versions::version_of;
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
    /// The blocks that the receiver has got, each with its full size.
    pub changed_bytes: u64,
    /// False if the receiver had no copy, or had lost it.
    pub had_previous_copy: bool,
    pub pause: Duration,
    /// How often the status of a file was read.
    pub visited_files: u64,
}

/// A transfer that the receiver has accepted.
pub struct StartedCopy(TreeSender);

impl StartedCopy {
    /// With `verifies_first`, the receiver first verifies its previous copy, so that this transfer repairs all damage.
    pub fn begin(
        directory: &Path,
        origin: CopyOrigin,
        verifies_first: bool,
        mut channel: CopyChannel,
    ) -> Result<Self> {
        let seed = origin.stable_seed();
        channel.queue_begin(origin, verifies_first, None);
        let mut sender = TreeSender::open(directory, channel, KnownInodes::default())?;
        sender.content.seed = seed;
        sender.read_versions()?;
        Ok(Self(sender))
    }
}

/// Sends several directories as they were at one instant. Returns when the receivers have the new copies on their disks.
pub fn send_copies(copies: Vec<StartedCopy>, writers: &dyn VolumeWriters) -> Result<Vec<CopyStatistics>> {
    let mut senders = Vec::from_iter(copies.into_iter().map(|copy| copy.0));
    let pause = send_one_instant(&mut senders, writers)?;
    if senders.len() > 1 {
        // A receiver that has run out of space would keep its previous instant while the other receivers commit.
        for sender in &mut senders {
            sender.content.channel.call(SenderRequest::CheckWrites(true))?;
        }
    }
    // No commit waits for the end of another, because this node could fail in between.
    senders.iter_mut().try_for_each(request_commit)?;
    senders.iter_mut().map(|sender| Ok(CopyStatistics { pause, ..wait_for_commit(sender)? })).collect()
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
    let pause = send_one_instant(std::slice::from_mut(sender), writers)?;
    Ok(CopyStatistics { pause, ..commit_copy(sender)? })
}

/// Returns for how long the writers were paused.
fn send_one_instant(senders: &mut [TreeSender], writers: &dyn VolumeWriters) -> Result<Duration> {
    let are_unchanged = |senders: &mut [TreeSender]| -> Result<bool> {
        senders
            .iter_mut()
            .try_fold(true, |others, sender| Ok(sender.run_pass(PassKind::All)?.is_unchanged() && others))
    };
    let mut pause = Duration::ZERO;
    let mut is_consistent = are_unchanged(senders)?;
    for attempt in 0..MAX_ATTEMPTS {
        is_consistent = is_consistent || are_unchanged(senders)?;
        let limit = if attempt == 0 { FIRST_PAUSE_LIMIT } else { PAUSE_BUDGET.saturating_sub(pause) };
        if is_consistent || limit < MIN_PAUSE_LIMIT {
            break;
        }
        catch_up(senders)?;
        let started_at = Instant::now();
        let captured = capture_while_paused(senders, writers, started_at + limit)?;
        pause += started_at.elapsed();
        senders.iter_mut().try_for_each(|sender| sender.content.channel.flush())?;
        is_consistent = captured.is_some();
        for (sender, pass) in senders.iter_mut().zip(captured.iter().flatten()) {
            is_consistent = is_consistent && confirm_other_files(sender, pass)?;
        }
    }
    if is_consistent { Ok(pause) } else { Err(CopyError::TooManyChanges) }
}

fn request_commit(sender: &mut TreeSender) -> Result<()> {
    sender.content.channel.queue_request(SenderRequest::Commit(sender.root));
    sender.content.channel.flush()
}

fn wait_for_commit(sender: &mut TreeSender) -> Result<CopyStatistics> {
    sender.content.channel.read_reply()?;
    Ok(CopyStatistics {
        transferred_bytes: sender.content.channel.transferred_bytes,
        changed_bytes: sender.content.changed_bytes,
        had_previous_copy: sender.has_previous_copy,
        pause: Duration::ZERO,
        visited_files: sender.visited_files,
    })
}

fn commit_copy(sender: &mut TreeSender) -> Result<CopyStatistics> {
    request_commit(sender)?;
    wait_for_commit(sender)
}

fn catch_up(senders: &mut [TreeSender]) -> Result<()> {
    for _ in 0..MAX_CATCH_UP_PASSES {
        let started_at = Instant::now();
        for sender in &mut *senders {
            sender.run_pass(PassKind::Active)?;
            sender.content.channel.flush()?;
        }
        if started_at.elapsed() < SHORT_PASS {
            break;
        }
    }
    Ok(())
}

/// Returns `None` if the time or the memory did not suffice.
fn capture_while_paused(
    senders: &mut [TreeSender],
    writers: &dyn VolumeWriters,
    deadline: Instant,
) -> Result<Option<Vec<PassResult>>> {
    let inodes: usize = senders.iter().map(|sender| sender.inodes.versions.len()).sum();
    let kind = if inodes <= SMALL_TREE_INODES { PassKind::All } else { PassKind::Active };
    let mut result: Option<Result<Vec<PassResult>>> = None;
    senders.iter_mut().for_each(|sender| sender.content.pause_deadline = Some(deadline));
    let mut capture = || result = Some(senders.iter_mut().map(|sender| sender.run_pass(kind)).collect());
    let was_paused = writers.run_paused(deadline, &mut capture);
    senders.iter_mut().for_each(|sender| sender.content.pause_deadline = None);
    let was_paused = was_paused.map_err(CopyError::Pause)?;
    match result.transpose() {
        Err(CopyError::TooManyChanges) => Ok(None),
        result => Ok(result?.filter(|passes| was_paused && passes.iter().all(|pass| !pass.has_missed_files))),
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
