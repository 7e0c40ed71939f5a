//! The operations of an update on a card, and their implementation for a real card or an image file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use boot_slots::{BootState, ByteRange, PartitionTable, Slot};
use update_bundle::BundleFile;

/// Why a card cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CardError {
    #[error(
        "this system was not booted from a Bramble card, so it has no second slot to update; where Bramble came as a \
         Debian package, install the next version's package"
    )]
    NotBootedFromCard,
    #[error("the card that this system runs from was not found (no mounted partition of a Bramble card)")]
    NotFound,
    #[error("this system uses two Bramble cards; remove the other one")]
    TwoCards,
    #[error("os-release has no {0}, which an update has to match")]
    MissingSystemInfo(&'static str),
    #[error("the card's boot state is lost; reboot, and the running system becomes the good one")]
    BootStateLost,
    #[error("cannot {action}")]
    Io {
        action: String,
        #[source]
        source: io::Error,
    },
}

/// Adds to an I/O error what was attempted, such as `read the boot state`.
pub(crate) fn card_io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> CardError {
    move |source| CardError::Io { action: action.into(), source }
}

/// Fails if the boot state is lost. The initramfs writes a new one at the next boot.
pub(crate) fn require_boot_state(state: Option<BootState>) -> Result<BootState, CardError> {
    state.ok_or(CardError::BootStateLost)
}

/// What an update does to a card. After a method that syncs has returned, the data is on the card.
pub(crate) trait CardStorage {
    fn read_state(&mut self) -> io::Result<Option<BootState>>;
    /// Writes and syncs the boot state.
    fn write_state(&mut self, state: &BootState) -> io::Result<()>;
    /// Makes `config.txt` select a slot and its settings for the next boot, and syncs it.
    fn select_slot(&mut self, slot: Slot) -> io::Result<()>;
    /// Whether the system in a slot can run a trial with the firmware's `tryboot`.
    fn supports_tryboot(&mut self, slot: Slot) -> bool;
    /// Returns how much fits into a slot after its current content is deleted.
    fn slot_capacity(&mut self, slot: Slot) -> io::Result<SlotCapacity>;
    /// Reads the kernel command line of a slot. It is empty if the slot has no `cmdline.txt`.
    fn read_cmdline(&mut self, slot: Slot) -> io::Result<String>;
    /// Deletes the boot files of a slot.
    fn clear_boot_files(&mut self, slot: Slot) -> io::Result<()>;
    /// Writes a part of a boot file at `offset`. Offset 0 creates the file.
    fn write_boot_file(&mut self, slot: Slot, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Writes a part of the slot's root partition at `offset`.
    fn write_root_partition(&mut self, slot: Slot, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Syncs everything that was written to a slot.
    fn sync_slot(&mut self, slot: Slot) -> io::Result<()>;
    /// Returns the size and checksum of a file, read from the card and not from the page cache.
    fn measure_on_card(&mut self, slot: Slot, file: &BundleFile) -> io::Result<BundleFile>;
}

/// How much fits into a slot, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotCapacity {
    pub(crate) root: u64,
    pub(crate) boot: u64,
}

/// A card's device (or image file) with its mounted boot partition.
#[derive(Debug)]
pub(crate) struct MountedCard {
    disk: File,
    table: PartitionTable,
    boot_mount: PathBuf,
    /// Boot files and directories that were written since the last sync.
    unsynced: Vec<PathBuf>,
}

/// A card that this process has locked exclusively.
#[derive(Debug)]
pub(crate) struct LockedCard {
    disk: File,
    table: PartitionTable,
}

impl LockedCard {
    /// Opens a card and locks it against other updates and udev. Fails if another process still holds a lock
    /// after `timeout`.
    pub(crate) fn new(disk: &Path, timeout: Duration) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(disk)?;
        lock_card(&file, timeout)?;
        let mut sector = [0; 512];
        file.read_exact_at(&mut sector, 0)?;
        let table = PartitionTable::parse(&sector).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, "it has no partition table of a Bramble card")
        })?;
        Ok(Self { disk: file, table })
    }

    /// Adds the mount point of the card's boot partition, which has to be writable.
    pub(crate) fn with_boot_mount(self, boot: PathBuf) -> MountedCard {
        MountedCard { disk: self.disk, table: self.table, boot_mount: boot, unsynced: Vec::new() }
    }
}

impl MountedCard {
    fn boot_directory(&self, slot: Slot) -> PathBuf {
        self.boot_mount.join(slot.boot_directory())
    }
}

impl CardStorage for MountedCard {
    fn read_state(&mut self) -> io::Result<Option<BootState>> {
        boot_slots::card::read_boot_state(&self.disk)
    }

    fn write_state(&mut self, state: &BootState) -> io::Result<()> {
        boot_slots::card::write_boot_state(&self.disk, state)
    }

    fn select_slot(&mut self, slot: Slot) -> io::Result<()> {
        boot_slots::card::set_configured_slot(&self.boot_mount, slot)
    }

    fn supports_tryboot(&mut self, slot: Slot) -> bool {
        boot_slots::card::supports_tryboot(&self.boot_mount, slot)
    }

    fn slot_capacity(&mut self, slot: Slot) -> io::Result<SlotCapacity> {
        let disk = rustix::fs::statvfs(&self.boot_mount)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let directory = self.boot_directory(slot);
        let boot = free + if directory.exists() { directory_size(&directory, 0)? } else { 0 };
        Ok(SlotCapacity { root: self.table.root_partition(slot).len, boot })
    }

    fn read_cmdline(&mut self, slot: Slot) -> io::Result<String> {
        let bytes = sys::ignore_missing(fs::read(self.boot_directory(slot).join("cmdline.txt")))?;
        Ok(String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned())
    }

    fn clear_boot_files(&mut self, slot: Slot) -> io::Result<()> {
        let directory = self.boot_directory(slot);
        sys::ignore_missing(fs::remove_dir_all(&directory))?;
        fs::create_dir(&directory)?;
        self.unsynced = vec![directory, self.boot_mount.clone()];
        Ok(())
    }

    fn write_boot_file(&mut self, slot: Slot, path: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let path = self.boot_directory(slot).join(path);
        if offset == 0 {
            if let Some(parent) = path.parent() {
                fs::create_dir_all(parent)?;
                self.unsynced.push(parent.to_owned());
            }
            File::create(&path)?.write_all_at(bytes, 0)?;
            self.unsynced.push(path);
            return Ok(());
        }
        OpenOptions::new().write(true).open(&path)?.write_all_at(bytes, offset)
    }

    fn write_root_partition(&mut self, slot: Slot, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let range = self.table.root_partition(slot);
        if offset.checked_add(bytes.len() as u64).is_none_or(|end| end > range.len) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "beyond the end of the root partition"));
        }
        self.disk.write_all_at(bytes, range.start + offset)?;
        // Syncs regularly, because a single sync at the end would block for a long time. Cached files of
        // other programs stay cached.
        if (range.start + offset) / SYNC_INTERVAL_BYTES
            != (range.start + offset + bytes.len() as u64) / SYNC_INTERVAL_BYTES
        {
            self.disk.sync_data()?;
        }
        Ok(())
    }

    fn sync_slot(&mut self, _: Slot) -> io::Result<()> {
        self.disk.sync_all()?;
        self.unsynced.sort();
        self.unsynced.dedup();
        self.unsynced.drain(..).try_for_each(|path| File::open(path)?.sync_all())
    }

    fn measure_on_card(&mut self, slot: Slot, file: &BundleFile) -> io::Result<BundleFile> {
        match file.boot_path() {
            Some(path) => {
                let boot_file = File::open(self.boot_directory(slot).join(path))?;
                drop_page_cache(&boot_file, ByteRange { start: 0, len: 0 })?;
                update_bundle::describe_file(&file.name, boot_file)
            }
            None => {
                let range = ByteRange { len: file.size, ..self.table.root_partition(slot) };
                drop_page_cache(&self.disk, range)?;
                (&self.disk).seek(SeekFrom::Start(range.start))?;
                update_bundle::describe_file(&file.name, (&self.disk).take(range.len))
            }
        }
    }
}

/// Locks a card exclusively. udev briefly locks a device whenever a program that could write closes it, so a
/// failed attempt is repeated until the timeout.
fn lock_card(disk: &File, timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    loop {
        match rustix::fs::flock(disk, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < deadline => {
                std::thread::sleep(LOCK_RETRY_INTERVAL)
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let message = "another update is running, or another program has locked the card";
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, message));
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// `flock` has no timeout, so it is repeated.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of bytes after which the root partition is synced.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// Removes a range of a file from the page cache, so that the next read is from the card. A length of 0 means
/// the rest of the file.
fn drop_page_cache(file: &File, range: ByteRange) -> io::Result<()> {
    let len = std::num::NonZeroU64::new(range.len);
    Ok(rustix::fs::fadvise(file, range.start, len, rustix::fs::Advice::DontNeed)?)
}

fn directory_size(directory: &Path, depth: usize) -> io::Result<u64> {
    let mut size = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        size += if metadata.is_dir() && depth < 8 {
            directory_size(&entry.path(), depth + 1)?
        } else {
            metadata.len()
        };
    }
    Ok(size)
}
