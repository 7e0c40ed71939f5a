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
    kernel_log: Option<&str>,
) -> CheckResult {
    let disk = disk_of_directory(root, state_directory);
    let io_errors = disk.as_ref().zip(kernel_log).map(|(disk, log)| count_io_errors(log, disk));
    describe_card(state_directory, disk.as_deref(), health, io_errors)
}

/// Returns the name of the disk with this directory. `None` if its file system is not on one disk.
pub(super) fn disk_of_directory(root: &Path, directory: &Path) -> Option<String> {
    let device = fs::metadata(directory).ok()?.dev();
    find_disk(root, &format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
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

/// `io_errors` is `None` if they could not be counted.
fn describe_card(
    directory: &Path,
    disk: Option<&str>,
    health: &StorageHealth,
    io_errors: Option<usize>,
) -> CheckResult {
    const NAME: &str = "card";
    let replace =
        "save what you need with `kube-config backup --volumes FILE`, and replace this card or disk";
    let faulty_disks = &health.faulty_disks;
    let repair = "follow the steps that `kube-config info` lists for this disk";
    if let Some(disk) = faulty_disks.iter().find(|disk| disk.is_read_only) {
        return CheckResult::problem(NAME, format!("the {disk} is read-only"), repair);
    }
    if let (Some(disk), Some(io_errors @ 1..)) = (disk, io_errors) {
        let found = format!("{disk} could not be read or written {io_errors} times since the last boot");
        return CheckResult::problem(NAME, found, replace);
    }
    if health.is_worn_out() {
        let found = "the eMMC chip has nearly reached the end of its life time";
        return CheckResult::warning(NAME, found, replace);
    }
    if let Some(disk) = faulty_disks.first() {
        return CheckResult::warning(
            NAME,
            format!("the kernel has found {} errors on the {disk}", disk.errors),
            repair,
        );
    }
    match (disk, io_errors) {
        (None, _) => CheckResult::unknown(NAME, format!("the disk of {} was not found", directory.display())),
        (Some(disk), None) => CheckResult::unknown(
            NAME,
            format!("the kernel's log, which has the errors of {disk}, cannot be read"),
        ),
        (Some(disk), Some(_)) => CheckResult::ok(NAME, format!("{disk} has no errors")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::commands::machine::check::CheckStatus;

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
            describe_card(Path::new("/var/lib/bramble"), Some("mmcblk0"), &health, Some(io_errors)).status
        };
        let healthy = StorageHealth::default();
        assert_eq!(check(healthy.clone(), 0), CheckStatus::Ok);
        assert_eq!(check(healthy.clone(), 1), CheckStatus::Problem);
        let emmc = |percent| StorageHealth { used_life_percent: Some(percent), ..StorageHealth::default() };
        assert_eq!(check(emmc(10), 0), CheckStatus::Ok);
        assert_eq!(check(emmc(110), 0), CheckStatus::Warning);
        let with_disk = |disk| StorageHealth { faulty_disks: vec![disk], ..StorageHealth::default() };
        let disk = machine_monitor::MountedDisk::default;
        assert_eq!(
            check(with_disk(machine_monitor::MountedDisk { errors: 1, ..disk() }), 0),
            CheckStatus::Warning
        );
        assert_eq!(
            check(with_disk(machine_monitor::MountedDisk { is_read_only: true, ..disk() }), 0),
            CheckStatus::Problem
        );
    }

    #[test]
    fn errors_are_unknown_without_the_disk_or_the_log() {
        for disk in [None, Some("mmcblk0")] {
            let check = describe_card(Path::new("/var"), disk, &StorageHealth::default(), None);
            assert_eq!(check.status, CheckStatus::Unknown);
        }
    }
}
