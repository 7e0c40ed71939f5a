//! Finds out which blocks of large files are written, so that a pause need not last until the whole file is read.
//!
//! Linux has no interface for this, but its tracepoint `writeback_dirty_folio` reports each page of the page cache that
//! becomes dirty, and `iomap_dio_complete` reports direct I/O before the program learns of its end. The other ways to
//! change a file are known for ext4, and end the tracking of that file. Without the tracker, files are read completely.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use rustix::fs::{Mode, OFlags, Statx};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};

use crate::block::{BLOCK_BYTES, block_count};

const DIRTY_FOLIO_EVENT: &str = "writeback/writeback_dirty_folio";
/// It exists since Linux 6.4, and does not tell reads from writes. A read only causes a needless comparison.
const DIRECT_IO_EVENT: &str = "iomap/iomap_dio_complete";
/// The other changes that bypass the page cache.
const BYPASS_EVENTS: [&str; 5] = [
    "ext4/ext4_truncate_enter",
    "ext4/ext4_punch_hole",
    "ext4/ext4_zero_range",
    "ext4/ext4_collapse_range",
    "ext4/ext4_insert_range",
];
/// A filter has to fit into one page.
const MAX_TRACKED_FILES: usize = 150;
/// For each processor. An event needs about 64 bytes.
const BUFFER_KIB: &str = "512";

#[derive(Debug, PartialEq, Eq)]
enum WriteEvent {
    DirtyFolio {
        inode: u64,
        page: u64,
    },
    DirectIo {
        inode: u64,
        bytes: Range<u64>,
    },
    Bypass {
        inode: u64,
    },
    /// The filter selects inode numbers, which the files of other file systems have too.
    OtherFileSystem,
}

/// Returns `None` for other lines, such as the one that reports lost events.
fn parse_event(line: &str, device_number: &str) -> Option<WriteEvent> {
    let (name, fields) = line.split_once(": ")?;
    let number_after = |key: &str| {
        let text = fields.split_once(key)?.1.split_whitespace().next()?;
        text.strip_prefix("0x").map_or_else(|| text.parse().ok(), |hex| u64::from_str_radix(hex, 16).ok())
    };
    // This event names the disk, not the partition. A page of another file system only causes a needless comparison.
    if DIRTY_FOLIO_EVENT.split_once('/')?.1 == name {
        return Some(WriteEvent::DirtyFolio {
            inode: number_after(" ino=")?,
            page: number_after(" index=")?,
        });
    }
    let (major, minor) = fields.strip_prefix("dev ")?.split_once(" ino ")?.0.split_once([',', ':'])?;
    if (major, minor) != device_number.split_once(':')? {
        return Some(WriteEvent::OtherFileSystem);
    }
    let inode = number_after(" ino ")?;
    // The offset is the end of the transferred bytes. A failed request has a negative result, and an unknown effect.
    Some(match number_after(" offset ").zip(number_after(" ret ")) {
        Some((end, length)) if DIRECT_IO_EVENT.ends_with(name) => {
            WriteEvent::DirectIo { inode, bytes: end.checked_sub(length)?..end }
        }
        _ => WriteEvent::Bypass { inode },
    })
}

/// The event lacks the size of the folio. But a folio is aligned to its size, and at most as large as a huge page.
fn blocks_of_folio(first_page: u64, page_bytes: u64) -> Range<u64> {
    let huge_page_order = (page_bytes / 8).ilog2();
    let pages = 1 << first_page.trailing_zeros().min(huge_page_order);
    first_page * page_bytes / BLOCK_BYTES as u64..block_count((first_page + pages) * page_bytes)
}

/// A ring buffer in tracefs, which is mounted for this process only.
struct TraceInstance {
    directory: PathBuf,
    pipe: Option<File>,
    _mount: OwnedFd,
}

impl TraceInstance {
    fn create(name: &str) -> io::Result<Self> {
        let context = rustix::mount::fsopen("tracefs", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_create(&context)?;
        let mount = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let directory = PathBuf::from(format!("/proc/self/fd/{}/instances/{name}", mount.as_raw_fd()));
        // An agent that was killed has left its instance.
        let _ = fs::remove_dir(&directory);
        fs::create_dir(&directory)?;
        let mut instance = Self { directory, pipe: None, _mount: mount };
        // Without its context, a line has no text that a program can choose.
        for (file, value) in
            [("buffer_size_kb", BUFFER_KIB), ("options/context-info", "0"), ("tracing_on", "1")]
        {
            fs::write(instance.directory.join(file), value)?;
        }
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        instance.pipe =
            Some(rustix::fs::open(instance.directory.join("trace_pipe"), flags, Mode::empty())?.into());
        Ok(instance)
    }

    fn select_inodes<'a>(&self, inodes: impl Iterator<Item = &'a u64>) -> io::Result<()> {
        let filter = inodes.map(|inode| format!("ino=={inode}")).collect::<Vec<_>>().join("||");
        for event in BYPASS_EVENTS.into_iter().chain([DIRECT_IO_EVENT, DIRTY_FOLIO_EVENT]) {
            let directory = self.directory.join("events").join(event);
            fs::write(directory.join("filter"), &filter)?;
            fs::write(directory.join("enable"), "1")?;
        }
        Ok(())
    }

    fn read_lines(&self) -> io::Result<String> {
        let mut bytes = Vec::new();
        match self.pipe.as_ref().map(|mut pipe| pipe.read_to_end(&mut bytes)) {
            Some(Err(error)) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        }
    }
}

impl Drop for TraceInstance {
    fn drop(&mut self) {
        // An instance cannot be removed while one of its files is open.
        self.pipe = None;
        let _ = fs::remove_dir(&self.directory);
    }
}

/// What has changed in a file since it was last read.
struct FileChanges {
    blocks: BTreeSet<u64>,
    old_size: u64,
}

pub(super) struct WriteTracker {
    device_number: String,
    root_inode: u64,
    /// Created for the first large file.
    instance: Option<TraceInstance>,
    has_failed: bool,
    /// The inodes in the filter.
    traced_inodes: BTreeSet<u64>,
    /// An operation can end long after its event, so these files are not tracked again.
    bypassed_inodes: HashSet<u64>,
    changes: HashMap<u64, FileChanges>,
}

impl WriteTracker {
    pub(super) fn new(root: &Statx) -> Self {
        Self {
            device_number: format!("{}:{}", root.stx_dev_major, root.stx_dev_minor),
            root_inode: root.stx_ino,
            instance: None,
            has_failed: false,
            traced_inodes: BTreeSet::new(),
            bypassed_inodes: HashSet::new(),
            changes: HashMap::new(),
        }
    }

    /// Returns the blocks that may have changed since the last call of `take_changed_blocks`, if they are known.
    pub(super) fn peek_changed_blocks(&mut self, inode: u64, size: u64) -> Option<BTreeSet<u64>> {
        self.read_events();
        let FileChanges { blocks, old_size } = self.changes.get(&inode)?;
        let end = block_count(size);
        // A file can grow by holes, where the receiver may have data of a longer version.
        Some(blocks.range(..end).copied().chain(old_size / BLOCK_BYTES as u64..end).collect())
    }

    /// Also begins to collect the next changes. The caller has to write the file's dirty pages, and then read the blocks.
    pub(super) fn take_changed_blocks(&mut self, inode: u64, size: u64) -> Option<BTreeSet<u64>> {
        let blocks = self.peek_changed_blocks(inode, size);
        if self.trace_inode(inode) && !self.bypassed_inodes.contains(&inode) {
            self.changes.insert(inode, FileChanges { blocks: BTreeSet::new(), old_size: size });
        }
        blocks
    }

    /// Empties the ring buffer, which would otherwise lose events.
    pub(super) fn read_events(&mut self) {
        let lines = match self.instance.as_ref().map(TraceInstance::read_lines) {
            Some(Ok(lines)) => lines,
            Some(Err(error)) => return self.stop_after_failure(&error),
            None => return,
        };
        let page_bytes = rustix::param::page_size() as u64;
        for line in lines.lines() {
            match parse_event(line, &self.device_number) {
                Some(WriteEvent::DirtyFolio { inode, page }) => {
                    if let Some(changes) = self.changes.get_mut(&inode) {
                        changes.blocks.extend(blocks_of_folio(page, page_bytes));
                    }
                }
                Some(WriteEvent::DirectIo { inode, bytes }) => {
                    if let Some(changes) = self.changes.get_mut(&inode) {
                        changes.blocks.extend(bytes.start / BLOCK_BYTES as u64..block_count(bytes.end));
                    }
                }
                Some(WriteEvent::Bypass { inode }) => {
                    self.changes.remove(&inode);
                    self.bypassed_inodes.insert(inode);
                }
                Some(WriteEvent::OtherFileSystem) => {}
                None => self.changes.clear(),
            }
        }
    }

    fn trace_inode(&mut self, inode: u64) -> bool {
        if !self.has_failed
            && self.traced_inodes.len() < MAX_TRACKED_FILES
            && self.traced_inodes.insert(inode)
            && let Err(error) = self.update_filter()
        {
            self.stop_after_failure(&error);
        }
        self.traced_inodes.contains(&inode)
    }

    fn update_filter(&mut self) -> io::Result<()> {
        let instance = match self.instance.take() {
            Some(instance) => instance,
            None => {
                self.check_file_system()?;
                TraceInstance::create(&format!("bramble-copy-{}-{}", self.device_number, self.root_inode))?
            }
        };
        self.instance.insert(instance).select_inodes(self.traced_inodes.iter())
    }

    fn check_file_system(&self) -> io::Result<()> {
        let table = fs::read_to_string("/proc/self/mountinfo")?;
        let is_supported = sys::parse_mountinfo(&table).any(|mount| {
            let mut options = mount.superblock_options.split(',');
            mount.device_number == self.device_number
                && mount.file_system_type == "ext4"
                && !options.any(|option| option == "data=journal" || option.starts_with("dax"))
        });
        if is_supported { Ok(()) } else { Err(io::Error::other("the file system is not plain ext4")) }
    }

    fn stop_after_failure(&mut self, error: &io::Error) {
        tracing::debug!(%error, "cannot track writes, reading changed files completely");
        (self.has_failed, self.instance) = (true, None);
        self.traced_inodes.clear();
        self.changes.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_the_trace_are_parsed() {
        let dirty = parse_event("writeback_dirty_folio: bdi 179:0: ino=12 index=7", "179:4");
        assert_eq!(dirty, Some(WriteEvent::DirtyFolio { inode: 12, page: 7 }));
        let direct_io = |result| {
            format!(
                "iomap_dio_complete: dev 8:0 ino 0x1f size 0x9000 offset 0x5000 flags DIRECT aio 1 error 0 ret {result}"
            )
        };
        assert_eq!(
            parse_event(&direct_io(4096), "8:0"),
            Some(WriteEvent::DirectIo { inode: 31, bytes: 0x4000..0x5000 })
        );
        for line in [direct_io(-5).as_str(), "ext4_truncate_enter: dev 8,0 ino 31 blocks 8"] {
            assert_eq!(parse_event(line, "8:0"), Some(WriteEvent::Bypass { inode: 31 }));
            assert_eq!(parse_event(line, "8:1"), Some(WriteEvent::OtherFileSystem));
        }
        assert_eq!(parse_event("CPU:1 [LOST 7 EVENTS]", "8:0"), None);
    }

    #[test]
    fn folio_is_as_large_as_its_alignment_allows() {
        assert_eq!([7, 8, 0, 1024].map(|page| blocks_of_folio(page, 4096)), [3..4, 4..8, 0..256, 512..768]);
        assert_eq!(blocks_of_folio(1, 16384), 2..4);
    }

    mod as_root {
        use std::os::unix::fs::MetadataExt;

        use super::*;
        use crate::tests::with_ext4_fixture;
        use crate::tree::SourceTree;

        #[test]
        fn direct_write_marks_only_its_blocks() {
            #[repr(align(4096))]
            struct Page([u8; 4096]);

            with_ext4_fixture(|fixture| {
                let (path, flags) = (fixture.source.join("table"), OFlags::WRONLY | OFlags::DIRECT);
                fs::write(&path, vec![1; 1 << 20]).unwrap();
                let file = File::from(rustix::fs::open(&path, flags, Mode::empty()).unwrap());
                let (inode, root) =
                    (file.metadata().unwrap().ino(), SourceTree::open(&fixture.source).unwrap());
                let mut tracker = WriteTracker::new(&root.root_status().unwrap());
                tracker.take_changed_blocks(inode, 1 << 20);
                let page = Page([2; 4096]);
                rustix::io::pwrite(&file, &page.0, 5 * BLOCK_BYTES as u64).unwrap();
                assert_eq!(tracker.peek_changed_blocks(inode, 1 << 20), Some([5].into()));
            });
        }

        #[test]
        fn truncation_ends_the_tracking_only_on_its_own_file_system() {
            with_ext4_fixture(|own| {
                with_ext4_fixture(|other| {
                    let file = File::create(own.source.join("table")).unwrap();
                    let inode = file.metadata().unwrap().ino();
                    file.set_len(1).unwrap();
                    let trackers = [own, other].map(|fixture| {
                        let root = SourceTree::open(&fixture.source).unwrap().root_status().unwrap();
                        let mut tracker = WriteTracker::new(&root);
                        tracker.take_changed_blocks(inode, 1);
                        tracker
                    });
                    file.set_len(0).unwrap();
                    let is_tracked =
                        trackers.map(|mut tracker| tracker.peek_changed_blocks(inode, 1).is_some());
                    assert_eq!(is_tracked, [false, true]);
                });
            });
        }
    }
}
