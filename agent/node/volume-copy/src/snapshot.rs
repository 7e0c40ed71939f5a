//! Shows a directory as it was at one instant to a program on the same machine, without needing its size a second time.
//!
//! Only the files that have changed recently are copied. The other parts are bind mounts of the directory itself, so the
//! reader has to ask afterwards whether those parts have stayed the same.

mod resting_parts;

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use rustix::mount::MountFlags;

use self::resting_parts::{RestingPart, TreeSurvey, find_resting_parts};
use crate::error::{CopyError, Result, file_error};
use crate::protocol::{CopyChannel, CopyOrigin};
use crate::receiver::receive_copy;
use crate::restore::{RestoreCheck, restore_copy};
use crate::sender::{VolumeWriters, send_copy_without};
use crate::store::CopyStore;
use crate::tree::{SourceTree, file_type};

pub struct DirectorySnapshot {
    source: PathBuf,
    /// `None` if the whole directory is one resting part.
    copied_tree: Option<PathBuf>,
    resting_parts: Vec<RestingPart>,
    /// The sum of the lengths of all regular files when the snapshot began.
    pub content_bytes: u64,
}

impl DirectorySnapshot {
    /// Copies the files that have changed since `changed_since` to `scratch`. That time is in seconds since 1970, and at
    /// least two seconds ago, because a file can change twice with the same ctime.
    pub fn take(
        source: &Path,
        scratch: &Path,
        changed_since: i64,
        make_room: impl FnOnce(sys::DiskUsage) -> bool,
        writers: &dyn VolumeWriters,
    ) -> Result<Self> {
        let survey = || {
            // A write through a memory mapping changes the ctime only if the page is clean.
            rustix::fs::syncfs(File::open(source)?)?;
            find_resting_parts(&SourceTree::open(source)?, changed_since)
        };
        let TreeSurvey { resting_parts, other_files, content_bytes } =
            survey().map_err(file_error("read", source))?;
        if resting_parts.iter().any(|part| part.path == Path::new(".")) {
            return Ok(Self { source: source.to_owned(), copied_tree: None, resting_parts, content_bytes });
        }
        sys::create_private_directory(scratch).map_err(file_error("create", scratch))?;
        if other_files.bytes > 0 && !make_room(other_files) {
            return Err(CopyError::DiskFull(source.to_owned()));
        }
        let (store, tree) = (CopyStore::new(scratch.join("copy")), scratch.join("files"));
        let left_out = resting_parts.iter().map(|part| part.path.clone()).collect();
        copy_locally(source, &store, CopyOrigin::default(), left_out, writers)?;
        if !restore_copy(&store, &tree, &scratch.join("damaged"), RestoreCheck::AllContent, || Ok(()))?
            .is_empty()
        {
            return Err(store.damaged());
        }
        // The tree shares its files with the store. If the store stayed, the reader would take each file for a hard link.
        store.delete()?;
        for part in &resting_parts {
            if !create_mount_point(&tree, part).map_err(file_error("prepare", &tree))? {
                return Err(CopyError::Changed(source.to_owned()));
            }
        }
        Ok(Self { source: source.to_owned(), copied_tree: Some(tree), resting_parts, content_bytes })
    }

    /// The calling thread needs a mount namespace of its own.
    pub fn mount(&self, target: &Path) -> Result<()> {
        let source = SourceTree::open(&self.source).map_err(file_error("open", &self.source))?;
        self.copied_tree.iter().try_for_each(|tree| mount_read_only(tree, target))?;
        for part in &self.resting_parts {
            let entry =
                source.open_entry(&part.path, part.inode).map_err(file_error("read", &self.source))?;
            let entry = entry.ok_or_else(|| CopyError::Changed(self.source.clone()))?;
            mount_read_only(Path::new(&entry.handle_path()), &target.join(&part.path))?;
        }
        Ok(())
    }

    /// Fails with [`CopyError::Changed`] if a reader may have seen files from after the instant of the snapshot.
    pub fn verify(&self) -> Result<()> {
        let source = SourceTree::open(&self.source).map_err(file_error("open", &self.source))?;
        for part in &self.resting_parts {
            if !part.is_unchanged(&source).map_err(file_error("read", &self.source))? {
                return Err(CopyError::Changed(self.source.clone()));
            }
        }
        Ok(())
    }
}

fn mount_read_only(source: &Path, target: &Path) -> Result<()> {
    // A container can replace a file by a link or a device while the reader, which is root, opens the file.
    let flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NODEV | MountFlags::NOSYMFOLLOW;
    rustix::mount::mount_bind(source, target)
        .and_then(|()| rustix::mount::mount_remount(target, flags, ""))
        .map_err(file_error("mount", target))
}

/// Returns false if the part's directory was renamed before the copy.
fn create_mount_point(tree: &Path, part: &RestingPart) -> io::Result<bool> {
    let parent = SourceTree::open(tree)?.open_path(part.path.parent().unwrap_or(&part.path))?;
    let Some(parent) = parent.filter(|entry| file_type(&entry.status) == FileType::Directory) else {
        return Ok(false);
    };
    let (parent, path) = (File::open(parent.handle_path())?, tree.join(&part.path));
    let modified_at = parent.metadata()?.modified()?;
    if part.is_directory { fs::create_dir(path) } else { File::create_new(path).map(drop) }?;
    parent.set_modified(modified_at).map(|()| true)
}

fn copy_locally(
    source: &Path,
    store: &CopyStore,
    origin: CopyOrigin,
    left_out: HashSet<PathBuf>,
    writers: &dyn VolumeWriters,
) -> Result<()> {
    let (sending_end, receiving_end) = UnixStream::pair().map_err(CopyError::Connection)?;
    let receive = || {
        let mut channel = CopyChannel::new(receiving_end);
        channel.read_peer_request()?;
        receive_copy(store, origin.clone(), false, &mut channel)
    };
    std::thread::scope(|scope| {
        let receiver =
            std::thread::Builder::new().spawn_scoped(scope, receive).map_err(CopyError::Connection)?;
        let sent = send_copy_without(
            source,
            origin.clone(),
            false,
            left_out,
            CopyChannel::new(sending_end),
            writers,
        );
        match (sent, receiver.join()) {
            // The sender has only the text of the receiver's error.
            (Err(CopyError::Refused(_) | CopyError::Connection(_)), Ok(Err(error))) => Err(error),
            (sent, _) => sent.map(drop),
        }
    })
}

/// Turns a directory that no program uses into a new copy on the same file system. The copy shares the directory's files,
/// so no content is written, and the caller deletes the directory afterwards.
pub fn convert_to_copy(directory: &Path, store: &CopyStore, origin: CopyOrigin) -> Result<()> {
    struct NoWriters;
    impl VolumeWriters for NoWriters {
        fn run_paused(&self, _: std::time::Instant, capture: &mut dyn FnMut()) -> io::Result<bool> {
            capture();
            Ok(true)
        }
    }
    // The receiver takes these objects for the result of an interrupted transfer, and finds that they are complete.
    let link_files = SourceTree::open(directory).and_then(|tree| {
        tree.walk(|entry| {
            let object = store.object_path(entry.status.stx_ino);
            if file_type(&entry.status) != FileType::RegularFile || object.exists() {
                return Ok(());
            }
            sys::create_private_directory(object.parent().unwrap_or(&object))?;
            let (directory, flags) = (rustix::fs::CWD, rustix::fs::AtFlags::SYMLINK_FOLLOW);
            Ok(rustix::fs::linkat(directory, entry.handle_path(), directory, object, flags)?)
        })
    });
    link_files.map_err(file_error("link the files of", directory))?;
    copy_locally(directory, store, origin, HashSet::new(), &NoWriters)
}
