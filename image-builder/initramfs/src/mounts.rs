//! Mounts the root file system: the slot's squashfs, and the writable directories in it.
//!
//! `/etc` is an overlay, so that an update brings new defaults and keeps local changes. `/var` and the home
//! directories are bind mounts of the data partition, because the agent creates overlays in `/var`, and an
//! overlay cannot contain the upper layer of another one. Systemd-tmpfiles creates the content of `/var`.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use rustix::mount::{MountFlags, mount, mount_bind, mount_move};
use rustix::time::{ClockId, Timespec, clock_gettime, clock_settime};

use crate::kernel_log;
use crate::watchdog::Watchdog;

/// Where the new root is mounted before [`switch_root`].
pub const NEW_ROOT: &str = "/sysroot";
/// A file on the data partition. Its modification time is the last known time, set by
/// `bramble-clock.service`.
const CLOCK_FILE: &str = "clock";
/// A file system check that takes longer is considered hung.
const FSCK_TIMEOUT: Duration = Duration::from_secs(900);
/// Directories for users' files and mount points. Unlike in `DATA_DIRECTORIES`, an image can have files in them.
const USER_DIRECTORIES: [&str; 3] = ["mnt", "media", "opt"];

const NOSUID_NODEV_NOEXEC: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

/// Mounts `/proc`, `/sys`, `/dev` and `/run`.
pub fn mount_kernel_file_systems() -> Result<()> {
    let all = [
        ("devtmpfs", "/dev", MountFlags::NOSUID, c"mode=755"),
        ("proc", "/proc", NOSUID_NODEV_NOEXEC, c""),
        ("sysfs", "/sys", NOSUID_NODEV_NOEXEC, c""),
        ("tmpfs", "/run", MountFlags::NOSUID.union(MountFlags::NODEV), c"mode=755"),
    ];
    for (kind, mount_point, flags, options) in all {
        create_directory(Path::new(mount_point), 0o755)?;
        match mount(kind, mount_point, kind, flags, options) {
            // Some kernels mount /dev automatically (CONFIG_DEVTMPFS_MOUNT).
            Ok(()) | Err(rustix::io::Errno::BUSY) => {}
            Err(error) => bail!("mounting {mount_point}: {error}"),
        }
    }
    Ok(())
}

/// Mounts the root partition of the slot read-only at [`NEW_ROOT`].
pub fn mount_root(device: &Path) -> Result<()> {
    create_directory(Path::new(NEW_ROOT), 0o755)?;
    mount(device, NEW_ROOT, "squashfs", MountFlags::RDONLY, None)
        .with_context(|| format!("mounting the root file system {}", device.display()))
}

/// Checks and repairs the boot and the data partition. The check programs are in the new root.
pub fn check_file_systems(boot: &Path, data: &Path, watchdog: &Watchdog) -> Result<()> {
    let dev = Path::new(NEW_ROOT).join("dev");
    mount_bind("/dev", &dev).context("/dev in the root")?;
    if let Err(error) = repair_boot_partition(boot, watchdog) {
        kernel_log::log_error(&format!("cannot repair the boot partition: {error:#}"));
    }
    let result = repair_data_partition(data, watchdog);
    rustix::mount::unmount(&dev, rustix::mount::UnmountFlags::empty()).context("/dev in the root")?;
    result
}

/// FAT has no journal. A power cut during an update can leave lost clusters, which fill the partition over
/// time, or a damaged directory.
fn repair_boot_partition(device: &Path, watchdog: &Watchdog) -> Result<()> {
    // Exit code 1 means "repaired". Some repairs are only complete after another run.
    for _ in 0..3 {
        match run_in_new_root(&["/usr/sbin/fsck.fat", "-a", &device.to_string_lossy()], watchdog)? {
            0 => return Ok(()),
            1 => {}
            code => bail!("fsck.fat failed with exit code {code}"),
        }
    }
    bail!("fsck.fat finds new errors in each run")
}

/// Repairs what is safe to repair (`-p`), and everything else if that was not enough (`-y`).
fn repair_data_partition(device: &Path, watchdog: &Watchdog) -> Result<()> {
    let mut code = 0;
    for mode in ["-p", "-y"] {
        code = run_in_new_root(&["/usr/sbin/e2fsck", mode, &device.to_string_lossy()], watchdog)?;
        // 1: repaired. 2: repaired, but a mounted file system would need a reboot.
        if code < 4 {
            return Ok(());
        }
        kernel_log::log_error(&format!("e2fsck {mode} of the data partition failed: exit code {code}"));
    }
    bail!("the data partition {} cannot be repaired (exit code {code} of e2fsck)", device.display())
}

/// Runs a program of the new root and returns its exit code. Feeds the watchdog meanwhile. This program
/// starts itself with `--chroot` to change the root of the child process only.
fn run_in_new_root(command: &[&str], watchdog: &Watchdog) -> Result<i32> {
    let name = command.join(" ");
    let mut child = Command::new("/proc/self/exe")
        .args(["--chroot", NEW_ROOT])
        .args(command)
        .spawn()
        .with_context(|| format!("running {name}"))?;
    let deadline = Instant::now() + FSCK_TIMEOUT;
    loop {
        watchdog.feed();
        if let Some(status) = child.try_wait().with_context(|| format!("waiting for {name}"))? {
            return status.code().with_context(|| format!("{name} was killed"));
        }
        if Instant::now() > deadline {
            bail!("{name} did not finish within 15 minutes");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Mounts the data partition at `/data` of the new root, and grows its file system to `blocks` if given.
pub fn mount_data_partition(device: &Path, blocks: Option<u64>) -> Result<()> {
    let data = Path::new(NEW_ROOT).join("data");
    mount(device, &data, "ext4", MountFlags::NOATIME.union(MountFlags::NODEV), None)
        .with_context(|| format!("mounting the data partition {}", device.display()))?;
    if let Some(blocks) = blocks {
        // The smaller file system is usable, too. The next boot tries again.
        match fs::File::open(&data).and_then(|f| Ok(rustix::fs::ext4_ioc_resize_fs(&f, blocks)?)) {
            Ok(()) => kernel_log::log_notice("grew the data file system"),
            Err(error) => kernel_log::log_error(&format!("cannot grow the data file system: {error}")),
        }
    }
    Ok(())
}

/// Mounts `/etc`, `/var` and the other writable directories from the data partition, which is mounted in `root`.
pub fn mount_writable_directories(root: &Path) -> Result<()> {
    let data = root.join("data");
    for (name, mode) in boot_slots::DATA_DIRECTORIES {
        let source = data.join(name);
        create_directory(&source, mode)?;
        mount_bind(&source, root.join(name)).with_context(|| format!("/{name} on the data partition"))?;
    }
    for name in USER_DIRECTORIES {
        // The node also works without these directories.
        if let Err(error) = mount_user_directory(root, name) {
            kernel_log::log_error(&format!("cannot make /{name} writable: {error:#}"));
        }
    }
    let (upper, work) = (data.join("etc/upper"), data.join("etc/work"));
    for directory in [&upper, &work] {
        create_directory(directory, 0o755)?;
    }
    mount_overlay(&root.join("etc"), &upper, &work).context("/etc")
}

/// Uses a bind mount if the image's directory is empty, because it can contain the upper layers of overlays.
fn mount_user_directory(root: &Path, name: &str) -> Result<()> {
    let (target, source) = (root.join(name), root.join("data").join(name));
    // An existing directory keeps the permissions that the user has set.
    if !source.exists() {
        create_directory(&source, 0o755)?;
    }
    if fs::read_dir(&target)?.next().is_none() {
        return Ok(mount_bind(&source, &target)?);
    }
    let work = root.join("data/overlay-work").join(name);
    create_directory(&work, 0o755)?;
    mount_overlay(&target, &source, &work)
}

/// Mounts an overlay on `directory`, whose content becomes the lower layer.
fn mount_overlay(directory: &Path, upper: &Path, work: &Path) -> Result<()> {
    // An update replaces the lower layer, so the upper one must not contain references to it (index,
    // redirects).
    let options = format!(
        "lowerdir={},upperdir={},workdir={},index=off,redirect_dir=off,metacopy=off",
        directory.display(),
        upper.display(),
        work.display()
    );
    let options = std::ffi::CString::new(options).context("a path with a zero byte")?;
    Ok(mount("overlay", directory, "overlay", MountFlags::empty(), options.as_c_str())?)
}

/// Mounts the boot partition read-only at `/boot` of the new root. The system also runs without it, so an
/// error is only logged.
pub fn mount_boot_partition(device: &Path) {
    let boot = Path::new(NEW_ROOT).join("boot");
    if let Err(error) = mount(device, &boot, "vfat", MountFlags::RDONLY | NOSUID_NODEV_NOEXEC, c"umask=0077")
    {
        kernel_log::log_error(&format!("cannot mount the boot partition: {error}"));
    }
}

/// Sets the clock to the last known time if it is behind. A Pi has no clock that runs without power.
pub fn restore_clock() {
    let saved_time =
        fs::metadata(Path::new(NEW_ROOT).join("data").join(CLOCK_FILE)).and_then(|file| file.modified());
    let Some(saved_time) = saved_time.ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()) else {
        return;
    };
    let Ok(seconds) = i64::try_from(saved_time.as_secs()) else { return };
    if seconds > clock_gettime(ClockId::Realtime).tv_sec {
        let time = Timespec { tv_sec: seconds, tv_nsec: 0 };
        if let Err(error) = clock_settime(ClockId::Realtime, time) {
            kernel_log::log_error(&format!("cannot set the clock: {error}"));
        }
    }
}

/// Makes [`NEW_ROOT`] the root, as switch_root(8) does: moves the mounts and deletes the initramfs to free
/// its memory.
pub fn switch_root() -> Result<()> {
    for mount_point in ["dev", "proc", "sys", "run"] {
        mount_move(Path::new("/").join(mount_point), Path::new(NEW_ROOT).join(mount_point))
            .with_context(|| format!("moving /{mount_point}"))?;
    }
    let initramfs_device = fs::metadata("/").context("/")?.dev();
    delete_contents(Path::new("/"), initramfs_device);
    std::env::set_current_dir(NEW_ROOT).context("entering the root")?;
    mount_move(".", "/").context("moving the root")?;
    rustix::process::chroot(".").context("changing the root")?;
    std::env::set_current_dir("/").context("entering the root")
}

/// Deletes the content of a directory, but not of other file systems mounted in it. Errors are ignored,
/// because they only cost memory.
fn delete_contents(directory: &Path, device: u64) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        match fs::symlink_metadata(&path) {
            Ok(metadata) if metadata.dev() != device => {}
            Ok(metadata) if metadata.is_dir() => {
                delete_contents(&path, device);
                let _ = fs::remove_dir(&path);
            }
            _ => drop(fs::remove_file(&path)),
        }
    }
}

/// Creates a directory and its parents. If it exists, removes the permissions that are not in `mode`.
pub fn create_directory(path: &Path, mode: u32) -> Result<()> {
    let result = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    result.with_context(|| format!("making {}", path.display()))?;
    let current_mode =
        fs::metadata(path).with_context(|| path.display().to_string())?.permissions().mode() & 0o7777;
    if current_mode & !mode != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(current_mode & mode))
            .with_context(|| path.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_directory_loses_additional_permissions() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path().join("a/b");
        create_directory(&directory, 0o755).unwrap();
        create_directory(&directory, 0o700).unwrap();
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o7777, 0o700);
        create_directory(&directory, 0o755).unwrap();
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o7777, 0o700);
    }

    #[test]
    fn delete_contents_ignores_other_file_systems() {
        let temp = tempfile::tempdir().unwrap();
        let (inner_directory, other_directory) = (temp.path().join("x/y"), temp.path().join("keep"));
        fs::create_dir_all(&inner_directory).unwrap();
        fs::write(inner_directory.join("file"), "x").unwrap();
        std::os::unix::fs::symlink("/etc", temp.path().join("link")).unwrap();
        fs::create_dir(&other_directory).unwrap();
        let device = fs::metadata(temp.path()).unwrap().dev();
        delete_contents(temp.path(), device + 1);
        assert!(inner_directory.join("file").exists(), "another file system is left alone");
        delete_contents(temp.path(), device);
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
        assert!(Path::new("/etc").exists());
    }
}
