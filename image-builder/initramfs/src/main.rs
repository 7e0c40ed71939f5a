//! `/init` of the initramfs: finds the card, selects the slot, mounts its root, and starts systemd.
//!
//! The boot state (crate `slots`) determines whether the slot that the firmware booted continues. Systemd
//! then finds the slot's squashfs at `/`, the data partition at `/data` (checked, and grown to the size of
//! the card), an overlay at `/etc`, the data partition's directories at `/var`, `/root`, `/home`, `/srv`,
//! `/mnt`, `/media` and `/opt`, and the boot partition read-only at `/boot`.
//!
//! After an error, `/init` writes a message to all consoles and to the boot partition, waits, and reboots.
//! During a trial, the error counts as a failed attempt, and after three of them the previous system boots.
//! Otherwise `/init` only writes the boot state, one letter of `config.txt`, the size of the last partition,
//! and file system repairs. A power cut during any of these writes does no harm.

mod boot_disk;
mod boot_source;
mod cmdline;
mod disk_layout;
mod ioctl;
mod kernel_log;
mod kernel_modules;
mod mounts;
mod problem_report;
mod watchdog;

use std::convert::Infallible;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, Result};
use boot_slots::{BootAction, Slot};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::system::{RebootCommand, reboot};

use boot_disk::BootDisk;
use cmdline::KernelCmdline;
use problem_report::ExistingReport;
use watchdog::Watchdog;

const SYSTEMD_PATH: &str = "/usr/lib/systemd/systemd";
/// This file exists while the system is on trial. Without it, `bramble-commit.service` does not run.
const TRIAL_MARKER: &str = "/run/bramble-trial";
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
    let (slot, watchdog) = apply_boot_decision(&disk, cmdline.slot)?;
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

/// Reads the boot state and does what [`boot_slots::decide_boot`] decides. Returns the slot to boot, and a running
/// watchdog if it is on trial.
fn apply_boot_decision(disk: &BootDisk, booted_slot: Option<Slot>) -> Result<(Slot, Watchdog)> {
    let state = boot_slots::card::read_boot_state(&disk.file).context("reading the boot state")?;
    // The user may have removed `bramble.slot=` from the command line.
    let running_slot = booted_slot.or(state.map(|state| state.good)).unwrap_or(Slot::A);
    let decision = boot_slots::decide_boot(state, running_slot);
    if let Some(state) = decision.new_state {
        boot_slots::card::write_boot_state(&disk.file, &state).context("writing the boot state")?;
    }
    match decision.action {
        BootAction::Boot { watchdog: false } => Ok((running_slot, Watchdog::default())),
        BootAction::Boot { watchdog: true } => {
            kernel_log::log_notice(&format!("slot {running_slot} is on trial"));
            // bramble-commit.service makes this slot the good one after the agent is healthy.
            fs::write(TRIAL_MARKER, "").context(TRIAL_MARKER)?;
            Ok((running_slot, Watchdog::start()))
        }
        BootAction::RebootInto(good) => {
            kernel_log::log_error(&format!("slot {running_slot} must not boot: returning to slot {good}"));
            match select_slot_in_config(disk, good) {
                Ok(()) => {
                    // A report from the trial has the more exact reason.
                    let reason =
                        format!("the update in slot {running_slot} failed; returning to slot {good}");
                    problem_report::write_report(&reason, ExistingReport::Keep);
                    reboot_now()
                }
                Err(error) => {
                    kernel_log::log_error(&format!(
                        "cannot change config.txt: {error:#}; booting slot {running_slot}"
                    ));
                    Ok((running_slot, Watchdog::default()))
                }
            }
        }
    }
}

/// Selects `good` in `config.txt`, so that the firmware boots this slot next time.
fn select_slot_in_config(disk: &BootDisk, good: Slot) -> Result<()> {
    let directory = Path::new("/run/bramble-boot");
    mounts::create_directory(directory, 0o700)?;
    mount(
        disk.partition_device(disk_layout::BOOT_PARTITION),
        directory,
        "vfat",
        MountFlags::NOEXEC | MountFlags::NODEV,
        None,
    )
    .context("mounting the boot partition")?;
    let result = boot_slots::card::set_configured_slot(directory, good).context("config.txt");
    unmount(directory, UnmountFlags::empty()).context("unmounting the boot partition")?;
    result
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
    reboot_now()
}

fn reboot_now() -> ! {
    rustix::fs::sync();
    // `reboot` only returns if it failed. Then this process exits, which makes the kernel panic and reboot.
    let result = reboot(RebootCommand::Restart);
    kernel_log::log_error(&format!("cannot reboot: {result:?}"));
    std::process::exit(1)
}
