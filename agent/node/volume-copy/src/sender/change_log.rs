//! Learns from fanotify(7) which inodes of a file system change, so that a pass need not look at the others.
//!
//! A write through a memory mapping is reported only when the file is closed. So the log is complete only after the
//! writers have ended. The crate `nix` cannot read events that have file handles.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd};
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, FsType, TMPFS_MAGIC, XFS_SUPER_MAGIC, fstatfs};
use parking_lot::Mutex;

use crate::inode_map::InodeSet;

/// The events for names report the directory. `FAN_DELETE_SELF` reports a number before a new file gets it.
const EVENTS: u64 = libc::FAN_MODIFY
    | libc::FAN_ATTRIB
    | libc::FAN_CLOSE_WRITE
    | libc::FAN_CREATE
    | libc::FAN_DELETE
    | libc::FAN_MOVE
    | libc::FAN_DELETE_SELF
    | libc::FAN_MOVE_SELF
    | libc::FAN_ONDIR;
/// The kernel merges the events of a file meanwhile, and has room for those of 16384 files.
const READ_INTERVAL: Duration = Duration::from_millis(50);
const BUFFER_BYTES: usize = 64 << 10;
/// A file handle has at most 128 bytes.
const MAX_EVENT_BYTES: usize = 256;
/// About 10 MiB. The log also has the files outside of the volume.
const MAX_LOGGED_INODES: usize = 1 << 22;

struct EventQueue {
    file: File,
    file_system: FsType,
    /// `None` after an event was lost.
    changed_ids: Option<InodeSet>,
}

pub(super) struct ChangeLog(Arc<Mutex<EventQueue>>);

fn read_bytes<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Returns the length of the first event and its inode number, or `None` for an overflow of the kernel's queue.
///
/// An event is a `fanotify_event_metadata`, a `fanotify_event_info_fid` and a `file_handle`. The handle of a deleted file
/// cannot be opened, so it is decoded. Its layout does not change, because NFS clients keep handles.
fn parse_event(bytes: &[u8], file_system: FsType) -> Option<(usize, u64)> {
    let read_u32 = |bytes, offset| read_bytes(bytes, offset).map(u32::from_ne_bytes);
    let event = bytes.get(..read_u32(bytes, 0)? as usize)?;
    let info = event.get(u16::from_ne_bytes(read_bytes(event, 6)?).into()..)?;
    let handle = info.get(12..).filter(|_| info[0] == libc::FAN_EVENT_INFO_TYPE_FID)?;
    let (handle_bytes, handle_type) = (read_u32(handle, 0)?, read_u32(handle, 4)?);
    let id = match (file_system, handle_type, handle_bytes) {
        (EXT4_SUPER_MAGIC | XFS_SUPER_MAGIC, 1, 8) => read_u32(handle, 8)?.into(),
        (XFS_SUPER_MAGIC, 0x81, 12) => u64::from_ne_bytes(read_bytes(handle, 8)?),
        (TMPFS_MAGIC, 1, 12) => u64::from(read_u32(handle, 12)?) | u64::from(read_u32(handle, 16)?) << 32,
        _ => return None,
    };
    Some((event.len(), id))
}

#[allow(unsafe_code)]
fn watch_file_system(directory: &File) -> io::Result<File> {
    let check = |result| if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) };
    let flags = libc::FAN_CLASS_NOTIF | libc::FAN_REPORT_FID | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
    // SAFETY: the call takes no pointers, and returns a new file descriptor that nothing else owns.
    let file = unsafe { File::from_raw_fd(check(libc::fanotify_init(flags, 0))?) };
    let (flags, path) = (libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM, std::ptr::null());
    // SAFETY: both file descriptors are open, and the path may be null.
    check(unsafe { libc::fanotify_mark(file.as_raw_fd(), flags, EVENTS, directory.as_raw_fd(), path) })?;
    Ok(file)
}

impl EventQueue {
    fn read_events(&mut self) {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let length = match self.file.read(&mut buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(_) => return self.changed_ids = None,
            };
            self.changed_ids =
                self.changed_ids.take().and_then(|ids| self.add_events(ids, &buffer[..length]));
            if length + MAX_EVENT_BYTES < BUFFER_BYTES {
                return;
            }
        }
    }

    fn add_events(&self, mut ids: InodeSet, mut events: &[u8]) -> Option<InodeSet> {
        while !events.is_empty() {
            let (length, id) = parse_event(events, self.file_system)?;
            ids.add(id);
            events = &events[length..];
        }
        (ids.len() <= MAX_LOGGED_INODES).then_some(ids)
    }
}

/// A pod such as BuildKit can have the upper directory of an overlay in its volume.
fn reports_writes_through_overlays(kernel_release: &str) -> bool {
    let mut numbers =
        kernel_release.split(|c: char| !c.is_ascii_digit()).map(|text| text.parse::<u32>().ok());
    (numbers.next().flatten(), numbers.next().flatten()) >= (Some(6), Some(5))
}

impl ChangeLog {
    /// Needs `CAP_SYS_ADMIN`.
    pub(super) fn start(directory: &File) -> io::Result<Self> {
        let system = rustix::system::uname();
        // The tests use no overlays, and have to pass on Debian 12.
        if !cfg!(test) && !reports_writes_through_overlays(&system.release().to_string_lossy()) {
            return Err(io::Error::other("the kernel is older than Linux 6.5"));
        }
        let file_system = fstatfs(directory)?.filesystem_type();
        // Other file systems have other handles, or can be changed by other machines.
        if ![EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, TMPFS_MAGIC].contains(&file_system) {
            return Err(io::Error::other("the file system is neither ext4 nor XFS"));
        }
        let (file, changed_ids) = (watch_file_system(directory)?, Some(InodeSet::default()));
        let queue = Arc::new(Mutex::new(EventQueue { file, file_system, changed_ids }));
        let weak_queue = Arc::downgrade(&queue);
        std::thread::Builder::new().name("volume-changes".to_owned()).spawn(move || {
            // With the low priority of a copy, the kernel's queue would overflow on a busy node.
            let _priority = sys::NormalPriority::acquire();
            while weak_queue.upgrade().map(|queue| queue.lock().read_events()).is_some() {
                std::thread::sleep(READ_INTERVAL);
            }
        })?;
        Ok(Self(queue))
    }

    /// Returns the inodes that have changed since the last call, or `None` if some of them are unknown.
    pub(super) fn take_changes(&self) -> Option<InodeSet> {
        let mut queue = self.0.lock();
        queue.read_events();
        queue.changed_ids.replace(InodeSet::default())
    }

    #[cfg(test)]
    pub(super) fn stall(&self, run: impl FnOnce()) {
        let _lock = self.0.lock();
        run();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_event(handle_type: u32, handle: &[u32]) -> Vec<u8> {
        let handle_bytes = 4 * handle.len() as u32;
        let info_type = u32::from_ne_bytes([libc::FAN_EVENT_INFO_TYPE_FID, 0, 0, 0]);
        let words = [44 + handle_bytes, 0, 0, 0, 0, 0, info_type, 0, 0, handle_bytes, handle_type];
        let mut bytes: Vec<u8> = words.iter().chain(handle).flat_map(|word| word.to_ne_bytes()).collect();
        bytes[6..8].copy_from_slice(&24u16.to_ne_bytes());
        bytes
    }

    #[test]
    fn kernels_before_6_5_miss_writes() {
        let releases = ["5.15.0", "6.1.0-rpi7-rpi-v8", "unknown", "6.5", "6.12.47+deb13-arm64", "7.0-rc1"];
        assert_eq!(releases.map(reports_writes_through_overlays), [false, false, false, true, true, true]);
    }

    #[test]
    fn overflow_and_unknown_handles_are_lost_events() {
        assert_eq!(parse_event(&encode_event(1, &[7, 9]), EXT4_SUPER_MAGIC), Some((52, 7)));
        assert_eq!(parse_event(&encode_event(0x81, &[7, 7, 9]), XFS_SUPER_MAGIC), Some((56, 7 << 32 | 7)));
        assert_eq!(parse_event(&encode_event(2, &[7, 9, 1, 1]), EXT4_SUPER_MAGIC), None);
        // An overflow has no handle, and other events follow it.
        let mut events = encode_event(1, &[7, 9]);
        events[..4].copy_from_slice(&24u32.to_ne_bytes());
        assert_eq!(parse_event(&events, EXT4_SUPER_MAGIC), None);
    }
}
