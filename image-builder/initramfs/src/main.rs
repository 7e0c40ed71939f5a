//! `/init` of the initramfs: finds the card, selects the slot, mounts its root, and starts systemd.
//!
//! The boot state (crate `boot-slots`) determines whether the slot that the firmware booted continues. Systemd
//! then finds the slot's squashfs at `/`, the data partition at `/data` (checked, and grown to the size of
//! the card), an overlay at `/etc`, the data partition's directories at `/var`, `/root`, `/home`, `/srv`,
//! `/mnt`, `/media` and `/opt`, and the boot partition read-only at `/boot`.
//!
//! After an error, `/init` writes a message to all consoles and to the boot partition, waits, and reboots.
//! During a trial, the error counts as a failed attempt, and after three of them the previous system boots.
//! Otherwise `/init` only writes the boot state, `tryboot.txt`, Bramble's block of `config.txt`, the size of the
//! last partition, and file system repairs. A power cut during any of these writes does no harm.

mod boot_disk;
mod boot_source;
mod cmdline;
mod disk_layout;
mod ioctl;
mod kernel_log;
mod kernel_modules;
mod mounts;
mod problem_report;
mod slot_selection;
mod tryboot;
mod watchdog;

use std::convert::Infallible;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result};

use boot_disk::BootDisk;
use cmdline::KernelCmdline;
use problem_report::ExistingReport;
use watchdog::Watchdog;

const SYSTEMD_PATH: &str = "/usr/lib/systemd/systemd";
/// Leaves time to read the error on the screen.
const REBOOT_DELAY: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    if let [_, chroot, root, program, arguments @ ..] = args.as_slice()
        && chroot == "--chroot"
    {
        return exec_in_chroot(root, program, arguments);
    }
    if std::process::id() != 1 {
        eprintln!("bramble-init: this is /init of a Bramble card and only runs as process 1");
        return ExitCode::FAILURE;
    }
    std::panic::set_hook(Box::new(|info| reboot_after_error(&format!("this is a bug: {info}"))));
    match boot_system() {
        Ok(never) => match never {},
        Err(error) => reboot_after_error(&format!("{error:#}")),
    }
}

/// Replaces this process with a program in another root directory.
fn exec_in_chroot(root: &str, program: &str, arguments: &[String]) -> ExitCode {
    let result = rustix::process::chroot(root).and_then(|()| rustix::process::chdir("/"));
    let error = match result {
        Ok(()) => Command::new(program).args(arguments).exec(),
        Err(error) => error.into(),
    };
    eprintln!("{program} in {root}: {error}");
    ExitCode::from(127)
}

fn boot_system() -> Result<Infallible> {
    mounts::mount_kernel_file_systems()?;
    kernel_modules::load_modules();
    let cmdline = KernelCmdline::parse(&fs::read_to_string("/proc/cmdline").context("/proc/cmdline")?);
    let mut disk = BootDisk::find(cmdline.card.as_deref())?;
    let (slot, watchdog) = slot_selection::apply_boot_decision(&disk, &cmdline)?;
    kernel_log::log_notice(&format!("booting slot {slot} of {}", disk.name()));
    mounts::mount_root(&disk.partition_device(slot.root_partition_number()))?;
    watchdog.feed();
    prepare_data_partition(&mut disk, &watchdog)?;
    mounts::restore_clock();
    mounts::mount_writable_directories(Path::new(mounts::NEW_ROOT))?;
    mounts::mount_boot_partition(&disk.partition_device(disk_layout::BOOT_PARTITION));
    drop(disk);
    mounts::switch_root()?;
    watchdog.feed();
    drop(watchdog);
    let init = cmdline.init.as_deref().unwrap_or(SYSTEMD_PATH);
    Err(Command::new(init).exec()).with_context(|| format!("running {init}"))
}

fn prepare_data_partition(disk: &mut BootDisk, watchdog: &Watchdog) -> Result<()> {
    // The node also works with a small data partition, so an error does not stop the boot.
    if let Err(error) = disk.grow_data_partition() {
        kernel_log::log_error(&format!("cannot grow the data partition: {error:#}"));
    }
    let device = disk.partition_device(disk_layout::DATA_PARTITION);
    mounts::check_file_systems(&disk.partition_device(disk_layout::BOOT_PARTITION), &device, watchdog)?;
    watchdog.feed();
    mounts::mount_data_partition(&device, disk.grown_data_block_count())?;
    watchdog.feed();
    Ok(())
}

/// Ends a failed boot: reports the error, waits and reboots.
fn reboot_after_error(message: &str) -> ! {
    kernel_log::log_error(&format!("cannot boot: {message}"));
    problem_report::write_report(message, ExistingReport::ReplaceIfDifferent);
    kernel_log::log_error(&format!("rebooting in {} seconds", REBOOT_DELAY.as_secs()));
    std::thread::sleep(REBOOT_DELAY);
    slot_selection::reboot_now()
}
