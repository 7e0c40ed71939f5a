//! Writes the reason for a failed boot to the boot partition, which any computer can read.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::{Context, Result};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};

use crate::{kernel_log, mounts};

/// `bramble-boot-report.service` writes the same file, and removes it when the node works.
const REPORT_FILE: &str = "bramble-problem.txt";
const MAX_REPORT_BYTES: usize = 16 << 10;
const MOUNT_POINT: &str = "/run/bramble-report";

/// The device of the partition for reports. It is global because the panic hook writes a report, too.
static PARTITION: OnceLock<PathBuf> = OnceLock::new();

/// What happens to the report of an earlier boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExistingReport {
    Keep,
    /// A report with the same reason is kept, so that a reboot loop does not wear the card.
    ReplaceIfDifferent,
}

/// Selects the FAT partition that gets the reports.
pub fn set_partition(device: PathBuf) {
    PARTITION.get_or_init(|| device);
}

/// Writes a report if the boot partition is known. An error is only logged.
pub fn write_report(reason: &str, existing: ExistingReport) {
    let Some(device) = PARTITION.get() else { return };
    let report = format_report(reason, &kernel_log::read_messages());
    match write_to_partition(device, &report, existing) {
        Ok(()) => kernel_log::log_notice(&format!("see {REPORT_FILE} on {}", device.display())),
        Err(error) => kernel_log::log_error(&format!("cannot write {REPORT_FILE}: {error:#}")),
    }
}

fn write_to_partition(device: &Path, report: &str, existing: ExistingReport) -> Result<()> {
    let flags = MountFlags::NOEXEC | MountFlags::NODEV;
    let path = Path::new(MOUNT_POINT).join(REPORT_FILE);
    mounts::create_directory(Path::new(MOUNT_POINT), 0o700)?;
    // The partition may already be mounted read-only at /boot. The kernel then refuses a new writable mount.
    mount(device, MOUNT_POINT, "vfat", flags | MountFlags::RDONLY, None)
        .context("mounting the boot partition")?;
    let write = || -> Result<()> {
        if !should_write(fs::read(&path).ok().as_deref(), report, existing) {
            return Ok(());
        }
        mount_remount(MOUNT_POINT, flags, "").context("making the boot partition writable")?;
        let mut file = File::create(&path)?;
        file.write_all(report.as_bytes())?;
        file.sync_all()?;
        drop(file);
        mount_remount(MOUNT_POINT, flags | MountFlags::RDONLY, "")
            .context("making the boot partition read-only")
    };
    let result = write();
    unmount(MOUNT_POINT, UnmountFlags::empty()).context("unmounting the boot partition")?;
    result
}

fn should_write(old_report: Option<&[u8]>, report: &str, existing: ExistingReport) -> bool {
    // A power cut can leave an empty file.
    let Some(old_report) = old_report.filter(|bytes| !bytes.is_empty()) else { return true };
    existing == ExistingReport::ReplaceIfDifferent
        && String::from_utf8_lossy(old_report).lines().next() != report.lines().next()
}

/// Returns the reason in one line, advice, and the newest kernel messages that fit. Lines end in CRLF.
fn format_report(reason: &str, kernel_messages: &[String]) -> String {
    let reason = reason.split_whitespace().collect::<Vec<_>>().join(" ");
    let head = format!(
        "Bramble could not boot: {reason}\r\n\r\n\
         If an update has failed, the node returns to the previous system automatically.\r\n\
         Otherwise check the power supply and the card, and write the image to the card again.\r\n\r\n\
         The last messages of the kernel:\r\n"
    );
    let mut size = head.len();
    let fitting_messages = kernel_messages.iter().rev().take_while(|message| {
        size += message.len() + 2;
        size <= MAX_REPORT_BYTES
    });
    let first = kernel_messages.len() - fitting_messages.count();
    kernel_messages[first..].iter().fold(head, |report, message| report + message + "\r\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_has_the_reason_and_the_newest_messages() {
        let messages: Vec<String> = (0..5000).map(|number| format!("message {number}")).collect();
        let report = format_report("this is a bug:\nno root", &messages);
        assert!(report.starts_with("Bramble could not boot: this is a bug: no root\r\n"), "{report}");
        assert!(report.ends_with("\r\nmessage 4998\r\nmessage 4999\r\n"), "{report}");
        assert!((MAX_REPORT_BYTES - 20..=MAX_REPORT_BYTES).contains(&report.len()), "{}", report.len());
    }

    #[test]
    fn only_a_new_reason_replaces_a_report() {
        let old_report = format_report("no root", &["first boot".to_owned()]);
        let old_report = Some(old_report.as_bytes());
        let (same, other) = (format_report("no root", &[]), format_report("no data", &[]));
        assert!(!should_write(old_report, &same, ExistingReport::ReplaceIfDifferent));
        assert!(should_write(old_report, &other, ExistingReport::ReplaceIfDifferent));
        assert!(!should_write(old_report, &other, ExistingReport::Keep));
        assert!(should_write(None, &other, ExistingReport::Keep));
        assert!(should_write(Some(b""), &other, ExistingReport::Keep));
    }
}
