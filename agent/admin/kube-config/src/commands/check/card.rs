//! Checks the card or disk with the node's state. Worn out cards become read-only, or return errors.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use machine_monitor::StorageHealth;

use super::CheckResult;

pub(super) fn check_card(
    root: &Path,
    state_directory: &Path,
    health: &StorageHealth,
    kernel_log: &str,
) -> CheckResult {
    let device = fs::metadata(state_directory).map(|metadata| metadata.dev()).unwrap_or_default();
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let disk = find_disk(root, &device);
    let io_errors = disk.as_ref().map_or(0, |disk| count_io_errors(kernel_log, disk));
    describe_card(state_directory, disk.as_deref().unwrap_or("the disk"), health, io_errors)
}

/// Returns the name of a disk, such as `mmcblk0`. `device` is `major:minor` of the disk or a partition.
fn find_disk(root: &Path, device: &str) -> Option<String> {
    let device_directory = fs::canonicalize(root.join("sys/dev/block").join(device)).ok()?;
    let is_partition = device_directory.join("partition").exists();
    let disk_directory = if is_partition { device_directory.parent()? } else { &device_directory };
    Some(disk_directory.file_name()?.to_string_lossy().into_owned())
}

/// Counts failed reads and writes since the boot.
fn count_io_errors(kernel_log: &str, disk: &str) -> usize {
    let io_error = format!("I/O error, dev {disk}");
    kernel_log.lines().filter(|line| line.contains(&io_error)).count()
}

fn describe_card(directory: &Path, disk: &str, health: &StorageHealth, io_errors: usize) -> CheckResult {
    const NAME: &str = "card";
    let replace = "save what you need with `kube-config backup --volumes FILE`, and replace the card";
    if health.is_read_only {
        return CheckResult::problem(
            NAME,
            format!("the file system of {} is read-only", directory.display()),
            "reboot; if it happens again, the card is worn out: replace it",
        );
    }
    if io_errors > 0 {
        let found = format!("{disk} could not be read or written {io_errors} times since the last boot");
        return CheckResult::problem(NAME, found, replace);
    }
    if health.is_worn_out() {
        let found = "the eMMC chip has nearly reached the end of its life time";
        return CheckResult::warning(NAME, found, replace);
    }
    if health.file_system_errors > 0 {
        let found = format!("the kernel has found {} errors in file systems", health.file_system_errors);
        return CheckResult::warning(NAME, found, "save what you need, and repair them with `fsck`");
    }
    CheckResult::ok(NAME, format!("{disk} has no errors"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::commands::check::CheckStatus;

    #[test]
    fn errors_of_the_disk_are_counted() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let partition = root.join("sys/devices/mmc0/block/mmcblk0/mmcblk0p2");
        fs::create_dir_all(&partition).unwrap();
        fs::write(partition.join("partition"), "2\n").unwrap();
        fs::create_dir_all(root.join("sys/dev/block")).unwrap();
        symlink(&partition, root.join("sys/dev/block/179:2")).unwrap();
        symlink(partition.parent().unwrap(), root.join("sys/dev/block/179:0")).unwrap();
        assert_eq!(find_disk(root, "179:2").as_deref(), Some("mmcblk0"));
        assert_eq!(find_disk(root, "179:0").as_deref(), Some("mmcblk0"));
        assert_eq!(find_disk(root, "0:31"), None);
        let log = "[ 9.1] blk_update_request: I/O error, dev mmcblk0, sector 12 op 0x0:(READ)\n\
                   [ 9.2] blk_update_request: I/O error, dev sda, sector 12 op 0x0:(READ)\n";
        assert_eq!(count_io_errors(log, "mmcblk0"), 1);
    }

    #[test]
    fn failing_cards_are_found() {
        let check = |health: StorageHealth, io_errors| {
            describe_card(Path::new("/var/lib/bramble"), "mmcblk0", &health, io_errors).status
        };
        let healthy = StorageHealth::default();
        assert_eq!(check(healthy.clone(), 0), CheckStatus::Ok);
        assert_eq!(check(healthy.clone(), 1), CheckStatus::Problem);
        let emmc = |percent| StorageHealth { used_life_percent: Some(percent), ..StorageHealth::default() };
        assert_eq!(check(emmc(10), 0), CheckStatus::Ok);
        assert_eq!(check(emmc(110), 0), CheckStatus::Warning);
        assert_eq!(
            check(StorageHealth { file_system_errors: 1, ..healthy.clone() }, 0),
            CheckStatus::Warning
        );
        assert_eq!(check(StorageHealth { is_read_only: true, ..healthy }, 0), CheckStatus::Problem);
    }
}
