//! Sends the last changes of a move without looking at the files that have not changed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::change_log::ChangeLog;
use super::known_inodes::KnownInodes;
use super::pass::{PassKind, TreeSender};
use super::versions::append_versions;
use super::{CopyStatistics, VolumeWriters, commit_copy, send_whole_tree};
use crate::error::{CopyError, Result, file_error};
use crate::protocol::{CopyChannel, CopyOrigin};

/// A copy that the receiver has, with the changes of its directory since then.
pub struct WatchedCopy {
    history: Vec<u8>,
    root: u64,
    inodes: KnownInodes,
    versions_file: File,
    versions_path: PathBuf,
}

#[cfg(test)]
impl WatchedCopy {
    /// Reads no events during `run`.
    pub(crate) fn stall_log(&self, run: impl FnOnce()) {
        self.inodes.change_log.as_ref().expect("the copy is watched").stall(run);
    }
}

/// Sends a copy like [`super::send_copies`], and begins to watch the directory for [`send_last_changes`] if the node can do
/// that. Writes 16 bytes for each file to `versions_path`. `origin` has to be final, and have a new history.
pub fn send_watched_copy(
    directory: &Path,
    origin: CopyOrigin,
    verifies_first: bool,
    mut channel: CopyChannel,
    writers: &dyn VolumeWriters,
    versions_path: &Path,
) -> Result<(CopyStatistics, Option<WatchedCopy>)> {
    let warn = |error: &io::Error| {
        tracing::warn!(path = %directory.display(), %error, "cannot watch volume, its move looks at each file");
    };
    let change_log = File::open(directory).and_then(|root| ChangeLog::start(&root)).inspect_err(warn).ok();
    let is_watched = change_log.is_some();
    channel.queue_begin(origin.clone(), verifies_first, None);
    let mut sender = TreeSender::open(directory, channel, KnownInodes::new(change_log))?;
    sender.read_versions()?;
    let statistics = send_whole_tree(&mut sender, writers)?;
    if !is_watched {
        return Ok((statistics, None));
    }
    let versions_file = write_sent_versions(&mut sender, versions_path).inspect_err(warn);
    let (root, inodes) = (sender.root, sender.inodes);
    let versions_path = versions_path.to_owned();
    let copy = versions_file.map(|versions_file| WatchedCopy {
        history: origin.history,
        root,
        inodes,
        versions_file,
        versions_path,
    });
    Ok((statistics, copy.ok()))
}

/// Creates a file with the version of each file in the copy that the receiver has committed.
fn write_sent_versions(sender: &mut TreeSender, path: &Path) -> io::Result<File> {
    let committed_ids = sender.list_sent_tree();
    sender.inodes.versions.retain(|id| committed_ids.contains(id));
    sys::create_private_directory(path.parent().unwrap_or(path))?;
    let file = File::create(path)?;
    append_versions(&file, sender.inodes.versions.iter()).map(|()| file)
}

/// Sends a copy after all writers have ended. Looks at each file only if changes are unknown, or if the receiver cannot
/// continue from `copy`. Leaves the sent versions in `versions_path`, with which [`crate::send_comparison`] finds each
/// later change, and each change that the kernel has not reported.
pub fn send_last_changes(
    directory: &Path,
    origin: CopyOrigin,
    copy: Option<WatchedCopy>,
    mut channel: CopyChannel,
    writers: &dyn VolumeWriters,
    versions_path: &Path,
) -> Result<CopyStatistics> {
    let send_all_files = |mut sender: TreeSender| {
        let statistics = send_whole_tree(&mut sender, writers)?;
        let result = write_sent_versions(&mut sender, versions_path)
            .and_then(|_| sys::sync_parent_directory(versions_path));
        // The versions only guard the deletion of the directory, which a failed disk refuses too.
        sys::ignore_disk_failure(result).map_err(file_error("write", versions_path))?;
        Ok(statistics)
    };
    let Some(mut copy) = copy else {
        channel.queue_begin(origin, false, None);
        let mut sender = TreeSender::open(directory, channel, KnownInodes::default())?;
        sender.read_versions()?;
        return send_all_files(sender);
    };
    let has_all_changes = copy.inodes.activate_logged_changes();
    let mut sender = TreeSender::open(directory, channel, copy.inodes)?;
    let base = (has_all_changes && sender.root == copy.root).then_some(copy.history);
    sender.content.channel.queue_begin(origin, false, base);
    if !sender.read_versions()? {
        tracing::info!(path = %directory.display(), has_all_changes, "looking at each file of moved volume");
        return send_all_files(sender);
    }
    let pass = sender.run_pass(PassKind::Active)?;
    if pass.has_missed_files {
        return Err(CopyError::TooManyChanges);
    }
    let versions = pass.changed.ids().filter_map(|id| Some((id, sender.inodes.versions.get(id)?)));
    append_versions(&copy.versions_file, versions)
        .and_then(|()| fs::rename(&copy.versions_path, versions_path))
        .and_then(|()| sys::sync_parent_directory(versions_path))
        .map_err(file_error("write", versions_path))?;
    commit_copy(&mut sender)
}
