//! Notices changes in a directory with inotify(7), and which of its files are being written.
//!
//! This is a small part of what the crate `notify` does, so it is not used.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;
use tokio::time::timeout;

/// Size of the buffer for events. An event has up to 272 bytes.
const EVENT_BUFFER_BYTES: usize = 4096;
/// Changes that follow each other this closely count as one, up to `MAX_COMBINED_CHANGES`. Some editors delete a file
/// before they write it again.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
const MAX_COMBINED_CHANGES: usize = 25;

/// Watches a directory, which may be created or replaced later. Directories in it can be added.
pub struct DirectoryWatch {
    inotify: AsyncFd<OwnedFd>,
    root: PathBuf,
    /// The watched directories by their watch descriptors. Other descriptors belong to the parent of the root.
    directories: HashMap<i32, PathBuf>,
    open_files: OpenFiles,
}

/// The files that a program has changed and not closed yet.
#[derive(Debug, Default)]
struct OpenFiles(HashSet<PathBuf>);

impl OpenFiles {
    fn record_event(&mut self, path: PathBuf, events: ReadFlags) {
        if events.contains(ReadFlags::MODIFY) {
            self.0.insert(path);
        } else if events.intersects(ReadFlags::CLOSE_WRITE | ReadFlags::DELETE | ReadFlags::MOVED_FROM) {
            self.0.remove(&path);
        }
    }
}

impl DirectoryWatch {
    pub fn new(root: &Path) -> io::Result<Self> {
        let descriptor = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        // SAFETY: The `AsyncFd` owns the descriptor, and `OwnedFd` neither replaces nor closes it while it
        // exists.
        #[allow(unsafe_code)]
        let inotify = unsafe { AsyncFd::register(descriptor) }?;
        let mut watch = Self {
            inotify,
            root: root.to_owned(),
            directories: HashMap::new(),
            open_files: OpenFiles::default(),
        };
        watch.watch_root()?;
        Ok(watch)
    }

    /// Watches the directory that has the path of the root now, if there is one.
    fn watch_root(&mut self) -> io::Result<()> {
        if let Some(parent) = self.root.parent() {
            let flags = WatchFlags::CREATE | WatchFlags::MOVED_TO;
            match inotify::add_watch(self.inotify.get_ref(), parent, flags) {
                Ok(_) | Err(Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let descriptor = self.add_watch(&self.root)?;
        let replaced_descriptors: Vec<i32> = self
            .directories
            .iter()
            .filter(|(other, path)| **path == self.root && Some(**other) != descriptor)
            .map(|(other, _)| *other)
            .collect();
        for replaced in replaced_descriptors {
            self.directories.remove(&replaced);
            // The kernel has already removed the watch of a deleted directory.
            let _ = inotify::remove_watch(self.inotify.get_ref(), replaced);
        }
        self.directories.extend(descriptor.map(|descriptor| (descriptor, self.root.clone())));
        Ok(())
    }

    /// Returns the watch descriptor of a directory, or `None` if it does not exist.
    fn add_watch(&self, directory: &Path) -> io::Result<Option<i32>> {
        let flags = WatchFlags::CREATE
            | WatchFlags::MODIFY
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF
            | WatchFlags::ONLYDIR;
        match inotify::add_watch(self.inotify.get_ref(), directory, flags) {
            Ok(descriptor) => Ok(Some(descriptor)),
            Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Also watches these directories. Returns whether some of them were not watched before. Their files may have changed
    /// in the meantime.
    pub fn add_directories(&mut self, directories: &[PathBuf]) -> io::Result<bool> {
        let mut has_new_directory = false;
        for directory in directories {
            if let Some(descriptor) = self.add_watch(directory)? {
                let old_path = self.directories.insert(descriptor, directory.clone());
                has_new_directory |= old_path.as_ref() != Some(directory);
            }
        }
        Ok(has_new_directory)
    }

    /// The files that a program is writing.
    pub fn open_files(&self) -> &HashSet<PathBuf> {
        &self.open_files.0
    }

    /// Waits until files were created, completely written, moved or deleted, and until there are no further changes for a
    /// moment.
    pub async fn changed(&mut self) {
        self.next_change().await;
        for _ in 0..MAX_COMBINED_CHANGES {
            if timeout(QUIET_PERIOD, self.next_change()).await.is_err() {
                break;
            }
        }
        if let Err(error) = self.watch_root() {
            tracing::warn!(directory = %self.root.display(), %error, "cannot watch directory");
        }
    }

    async fn next_change(&mut self) {
        while !self.read_events().await {}
    }

    /// Waits until anything has happened, also if a file is only being written.
    pub async fn next_event(&mut self) {
        self.read_events().await;
    }

    /// Waits for events, and returns whether one of them is a change other than a write to an open file.
    async fn read_events(&mut self) -> bool {
        let Ok(mut guard) = self.inotify.readable().await else { return std::future::pending().await };
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
        let mut events = inotify::Reader::new(self.inotify.get_ref(), &mut buffer);
        let mut has_changed = false;
        // This ends with an error when all events have been read.
        while let Ok(event) = events.next() {
            let flags = event.events();
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            has_changed |= match (self.directories.get(&event.wd()), name) {
                _ if flags.contains(ReadFlags::QUEUE_OVERFLOW) => {
                    self.open_files.0.clear();
                    true
                }
                _ if flags.contains(ReadFlags::IGNORED) => self.directories.remove(&event.wd()).is_some(),
                (Some(directory), Some(name)) => {
                    self.open_files.record_event(directory.join(name), flags);
                    !flags.contains(ReadFlags::MODIFY)
                }
                // The directory itself was moved or deleted.
                (Some(_), None) => true,
                (None, name) => name.is_some() && name == self.root.file_name(),
            };
        }
        guard.clear_ready();
        has_changed
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn file_counts_as_changed_when_it_is_closed() {
        let directory = tempfile::tempdir().unwrap();
        let mut watch = DirectoryWatch::new(directory.path()).unwrap();
        let path = directory.path().join("a.yaml");
        let mut file = fs::File::create(&path).unwrap();
        watch.changed().await;
        file.write_all(b"kind: ").unwrap();
        // Nothing happens, except that the file is marked as open.
        assert!(timeout(Duration::from_millis(50), watch.changed()).await.is_err());
        assert!(watch.open_files().contains(&path));
        file.write_all(b"Pod").unwrap();
        watch.next_event().await;
        drop(file);
        watch.changed().await;
        assert!(watch.open_files().is_empty());
        fs::remove_file(&path).unwrap();
        watch.changed().await;
    }

    #[tokio::test]
    async fn directory_can_be_created_replaced_and_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let (root, other) = (parent.path().join("root"), parent.path().join("other"));
        let mut watch = DirectoryWatch::new(&root).unwrap();
        fs::create_dir(&other).unwrap();
        assert!(timeout(Duration::from_millis(50), watch.changed()).await.is_err());
        fs::create_dir(&root).unwrap();
        watch.changed().await;
        fs::write(root.join("file"), "a").unwrap();
        watch.changed().await;
        fs::remove_dir_all(&root).unwrap();
        watch.changed().await;
        fs::rename(&other, &root).unwrap();
        watch.changed().await;
        fs::write(root.join("file"), "b").unwrap();
        watch.changed().await;
        // Changes of a directory that was moved away do not matter.
        fs::rename(&root, &other).unwrap();
        watch.changed().await;
        fs::write(other.join("file"), "c").unwrap();
        assert!(timeout(Duration::from_millis(50), watch.changed()).await.is_err());
    }

    #[tokio::test]
    async fn directories_in_the_root_can_be_added() {
        let root = tempfile::tempdir().unwrap();
        let directories = [root.path().to_owned(), root.path().join("apps"), root.path().join("missing")];
        fs::create_dir(&directories[1]).unwrap();
        let mut watch = DirectoryWatch::new(root.path()).unwrap();
        assert!(watch.add_directories(&directories).unwrap());
        assert!(!watch.add_directories(&directories).unwrap());
        fs::write(directories[1].join("file"), "a").unwrap();
        watch.changed().await;
    }

    #[test]
    fn moved_and_deleted_files_are_no_longer_open() {
        let mut open_files = OpenFiles::default();
        let path = || PathBuf::from("a");
        for end in [ReadFlags::CLOSE_WRITE, ReadFlags::DELETE, ReadFlags::MOVED_FROM] {
            open_files.record_event(path(), ReadFlags::CREATE);
            assert!(open_files.0.is_empty());
            open_files.record_event(path(), ReadFlags::MODIFY);
            assert!(open_files.0.contains(&path()));
            open_files.record_event(path(), end);
            assert!(open_files.0.is_empty());
        }
    }
}
