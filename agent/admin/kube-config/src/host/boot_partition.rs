//! Changes files on the boot partition of a card, which is mounted read-only.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountFlags, mount_remount};

/// Writes `text` to a file on the boot partition, or removes that file if there is no text. An identical file
/// is left alone: a worker that cannot reach its master has the same error every few seconds, and each
/// remount of the partition writes to its first sector.
pub(crate) fn write_report(boot: &Path, name: &str, text: Option<&str>) -> Result<()> {
    let path = boot.join(name);
    // Some editors only recognize CRLF line endings.
    let text = text.map(|text| text.replace('\n', "\r\n"));
    if fs::read_to_string(&path).ok() == text {
        return Ok(());
    }
    with_writable_boot(boot, || match &text {
        Some(text) => {
            let mut file = File::create(&path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        }
        None => fs::remove_file(&path),
    })
    .with_context(|| format!("changing {}", path.display()))
}

/// Runs `work` with a writable boot partition. If the partition was read-only, it is read-only again
/// afterwards. Calls must not be nested.
pub(crate) fn with_writable_boot(boot: &Path, work: impl FnOnce() -> io::Result<()>) -> Result<()> {
    // Upgrades and `bramble-boot-report.service` also remount the partition, and take the same lock.
    let _lock = File::open(boot)
        .and_then(|directory| directory.lock().map(|()| directory))
        .with_context(|| format!("locking {}", boot.display()))?;
    let state = rustix::fs::statvfs(boot).with_context(|| boot.display().to_string())?;
    if !state.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Ok(work()?);
    }
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    mount_remount(boot, flags, c"").context("making the boot partition writable")?;
    let result = work();
    // If this fails, the partition stays writable until the next boot.
    if let Err(error) = mount_remount(boot, flags | MountFlags::RDONLY, c"") {
        eprintln!("warning: {} stays writable: {error}", boot.display());
    }
    Ok(result?)
}
