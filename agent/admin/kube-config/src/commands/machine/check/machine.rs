//! Checks the processor, the memory and the disk.

use std::path::Path;

use procfs::Current;

use super::CheckResult;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The size of pages for which most programs are built.
const COMMON_PAGE_SIZE: u64 = 4096;
/// A Raspberry Pi with 512 MB has more than this, without the part of its graphics.
const MIN_MEMORY: u64 = 380 * MIB;
/// What the agent needs to start.
const MIN_AVAILABLE_MEMORY: u64 = 48 * MIB;
const LOW_AVAILABLE_MEMORY: u64 = 100 * MIB;
/// The agent starts no pods if less is available, or less than 12 % of a smaller disk.
const MIN_FREE_DISK: u64 = 1280 * MIB;

pub(super) fn check_architecture() -> CheckResult {
    let machine = rustix::system::uname().machine().to_string_lossy().into_owned();
    describe_architecture(&machine, std::env::consts::ARCH, procfs::page_size())
}

/// `machine` is the kernel's name of the processor, `program_architecture` Rust's name of this program's.
fn describe_architecture(machine: &str, program_architecture: &str, page_size: u64) -> CheckResult {
    const NAME: &str = "processor";
    if machine == "armv6l" {
        return CheckResult::problem(NAME, "an ARMv6 is too old", "use a Raspberry Pi 2 or newer");
    }
    if page_size != COMMON_PAGE_SIZE {
        return CheckResult::warning(
            NAME,
            format!("the kernel uses pages of {} KiB, which some images do not support", page_size / 1024),
            "on a Raspberry Pi 5, add `kernel=kernel8.img` to /boot/firmware/config.txt and reboot",
        );
    }
    if machine == "aarch64" && program_architecture == "arm" {
        return CheckResult::warning(
            NAME,
            "the system has 32 bits, and many images only exist for 64",
            "this processor also runs the 64-bit system",
        );
    }
    CheckResult::ok(NAME, machine)
}

pub(super) fn check_memory() -> CheckResult {
    match procfs::Meminfo::current() {
        Ok(memory) => describe_memory(memory.mem_total, memory.mem_available.unwrap_or(memory.mem_free)),
        Err(error) => CheckResult::problem("memory", error.to_string(), "mount /proc"),
    }
}

fn describe_memory(total: u64, available: u64) -> CheckResult {
    const NAME: &str = "memory";
    let found = format!("{} of {} MiB are available", available / MIB, total / MIB);
    let remedy = "stop programs that this machine does not need, or run fewer pods here";
    // A full, healthy node keeps only a little more than a tenth of its memory available.
    if available < MIN_AVAILABLE_MEMORY.min(total / 15) {
        CheckResult::problem(NAME, found, remedy)
    } else if available < LOW_AVAILABLE_MEMORY.min(total / 10) {
        CheckResult::warning(NAME, found, remedy)
    } else if total < MIN_MEMORY {
        CheckResult::warning(NAME, found, "few pods fit on this machine; use one with 512 MB or more")
    } else {
        CheckResult::ok(NAME, found)
    }
}

/// Returns the directory itself, or its nearest parent that exists.
pub(super) fn existing_directory(path: &Path) -> &Path {
    path.ancestors().find(|directory| directory.exists()).unwrap_or(Path::new("/"))
}

pub(super) fn check_disk(directory: &Path) -> CheckResult {
    let space_result = check_disk_space(directory);
    match data_disk::probe_file_system(directory) {
        Err(error) if error.prevents_containers() => {
            CheckResult::problem("disk", error.to_string(), error.remedy())
        }
        Err(error) if space_result.status != super::CheckStatus::Problem => {
            CheckResult::warning("disk", error.to_string(), error.remedy())
        }
        _ => space_result,
    }
}

fn check_disk_space(directory: &Path) -> CheckResult {
    match rustix::fs::statvfs(directory) {
        Ok(disk) => {
            let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
            // Some file systems have no limit of inodes, and report none.
            let has_inodes = disk.f_files == 0 || disk.f_ffree > disk.f_files / 20;
            describe_disk(directory, bytes(disk.f_blocks), bytes(disk.f_bavail), has_inodes)
        }
        Err(error) => {
            let remedy = "check that the disk is connected and mounted";
            CheckResult::problem("disk", format!("{} cannot be read: {error}", directory.display()), remedy)
        }
    }
}

fn describe_disk(directory: &Path, total: u64, free: u64, has_inodes: bool) -> CheckResult {
    const NAME: &str = "disk";
    let remedy = "delete files, or use a larger card or disk";
    let tenths = |bytes: u64| bytes * 10 / GIB;
    let found = format!(
        "{}.{} GiB are free for images and volumes in {}",
        tenths(free) / 10,
        tenths(free) % 10,
        directory.display()
    );
    if !has_inodes {
        let found = format!("the file system of {} has too many files", directory.display());
        CheckResult::problem(NAME, found, remedy)
    } else if free < MIN_FREE_DISK.min(total / 100 * 12) {
        CheckResult::problem(NAME, format!("only {found}"), remedy)
    } else if free < disk_space::LOW_FREE_BYTES {
        CheckResult::warning(NAME, format!("only {found}"), remedy)
    } else {
        CheckResult::ok(NAME, found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn old_processors_and_large_pages_are_found() {
        assert_eq!(describe_architecture("aarch64", "aarch64", 4096).status, CheckStatus::Ok);
        assert_eq!(describe_architecture("armv7l", "arm", 4096).status, CheckStatus::Ok);
        assert_eq!(describe_architecture("armv6l", "arm", 4096).status, CheckStatus::Problem);
        assert_eq!(describe_architecture("aarch64", "arm", 4096).status, CheckStatus::Warning);
        let check = describe_architecture("aarch64", "aarch64", 16384);
        assert!(check.status == CheckStatus::Warning && check.to_string().contains("kernel8.img"), "{check}");
    }

    #[test]
    fn little_memory_is_found() {
        assert_eq!(describe_memory(924 * MIB, 700 * MIB).status, CheckStatus::Ok);
        assert_eq!(describe_memory(924 * MIB, 60 * MIB).status, CheckStatus::Warning);
        assert_eq!(describe_memory(924 * MIB, 20 * MIB).status, CheckStatus::Problem);
        assert_eq!(describe_memory(430 * MIB, 45 * MIB).status, CheckStatus::Ok);
        assert_eq!(describe_memory(230 * MIB, 150 * MIB).status, CheckStatus::Warning);
    }

    #[test]
    fn full_disk_is_found() {
        let check = |total: u64, free: u64| describe_disk(Path::new("/var/lib"), total, free, true);
        assert_eq!(check(16 * GIB, 10 * GIB).status, CheckStatus::Ok);
        assert_eq!(check(16 * GIB, 3 * GIB / 2).status, CheckStatus::Warning);
        assert_eq!(check(16 * GIB, GIB / 2).status, CheckStatus::Problem);
        // More than 12 % of this disk is still free.
        assert_eq!(check(2 * GIB, GIB / 2).status, CheckStatus::Warning);
        assert!(check(16 * GIB, 3 * GIB / 2).message.starts_with("only 1.5 GiB are free"));
        assert_eq!(describe_disk(Path::new("/"), GIB * 99, GIB * 50, false).status, CheckStatus::Problem);
    }

    #[test]
    fn missing_data_directory_is_on_the_disk_of_its_parent() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(existing_directory(&root.path().join("a/b")), root.path());
    }
}
