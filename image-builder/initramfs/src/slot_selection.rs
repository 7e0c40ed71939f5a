//! Does what [`boot_slots::decide_boot`] decides: continues the boot of the running slot, or reboots into
//! another one.

use std::fs;
use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use boot_slots::card::{read_boot_state, set_configured_slot, write_boot_state, write_tryboot_txt};
use boot_slots::{BootAction, BootState, Slot, SpareSlot, TrybootTarget};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::system::{RebootCommand, reboot};

use crate::boot_disk::BootDisk;
use crate::cmdline::KernelCmdline;
use crate::kernel_log::{log_error, log_notice};
use crate::problem_report::{self, ExistingReport};
use crate::watchdog::Watchdog;
use crate::{disk_layout, mounts, tryboot};

/// This file exists while the system is on trial. Without it, `bramble-commit.service` does not run.
const TRIAL_MARKER: &str = "/run/bramble-trial";

/// Returns the slot to boot, and a running watchdog if it is on trial.
pub fn apply_boot_decision(disk: &BootDisk, cmdline: &KernelCmdline) -> Result<(Slot, Watchdog)> {
    let state = read_boot_state(&disk.file).context("reading the boot state")?;
    // The user may have removed `bramble.slot=` from the command line.
    let running_slot = cmdline.slot.or(state.map(|state| state.good)).unwrap_or(Slot::A);
    let decision = boot_slots::decide_boot(state, running_slot, cmdline.is_tryboot_probe);
    if let Some(state) = decision.new_state {
        write_boot_state(&disk.file, &state).context("writing the boot state")?;
    }
    let state = decision.new_state.or(state).unwrap_or(BootState::new(running_slot));
    match decision.action {
        BootAction::Boot { watchdog: false } => {}
        BootAction::Boot { watchdog: true } => {
            log_notice(&format!("slot {running_slot} is on trial"));
            // bramble-commit.service makes this slot the good one after the agent is healthy.
            fs::write(TRIAL_MARKER, "").context(TRIAL_MARKER)?;
            return Ok((running_slot, Watchdog::start()));
        }
        BootAction::RebootInto(good) => {
            log_error(&format!("slot {running_slot} must not boot: returning to slot {good}"));
            if try_select_slot(disk, good) {
                report_rollback(&format!(
                    "the update in slot {running_slot} failed; returning to slot {good}"
                ));
                reboot_now();
            }
        }
        BootAction::Tryboot(target) => start_tryboot(disk, state, target)?,
        BootAction::StartTrialWithoutTryboot => {
            log_notice("the firmware ignores tryboot");
            start_trial_without_tryboot(disk, state)?;
        }
        BootAction::ReportRollback(reason) => end_failed_trial(disk, running_slot, &reason.to_string()),
    }
    Ok((running_slot, Watchdog::default()))
}

fn report_rollback(message: &str) {
    // A report from the trial has the more exact reason.
    problem_report::write_report(message, ExistingReport::Keep);
}

/// Reports in the good slot why the update in the other slot has failed.
fn end_failed_trial(disk: &BootDisk, good: Slot, reason: &str) {
    let message = format!("the update in slot {} failed: {reason}; returning to slot {good}", good.other());
    log_error(&message);
    report_rollback(&message);
    // Selecting the good slot also removes `tryboot.txt`.
    try_select_slot(disk, good);
}

/// Writes `tryboot.txt` and reboots. Returns if the boot partition cannot be written.
fn start_tryboot(disk: &BootDisk, state: BootState, target: TrybootTarget) -> Result<()> {
    if let Err(error) = change_boot_partition(disk, |boot| write_tryboot_txt(boot, target)) {
        // A power cut may have damaged the partition, which this boot repairs. That is no reason for a trial
        // without the protection of `tryboot`.
        let failed = BootState { spare: SpareSlot::Trial { tries_left: 0 }, ..state.without_tryboot() };
        write_boot_state(&disk.file, &failed).context("writing the boot state")?;
        end_failed_trial(disk, state.good, &format!("cannot write tryboot.txt: {error:#}"));
        return Ok(());
    }
    match target {
        TrybootTarget::Trial(slot) => log_notice(&format!("rebooting into slot {slot} with tryboot")),
        TrybootTarget::Probe(_) => log_notice("rebooting to test whether the firmware supports tryboot"),
    }
    let Err(error) = tryboot::reboot_with_tryboot();
    log_error(&format!("cannot use tryboot: {error:#}"));
    start_trial_without_tryboot(disk, state)
}

/// Selects the spare slot in `config.txt` and reboots. Returns if the file cannot be written.
fn start_trial_without_tryboot(disk: &BootDisk, state: BootState) -> Result<()> {
    let spare = state.good.other();
    let is_selected = try_select_slot(disk, spare);
    // Otherwise the good slot would start the trial again after the user has selected it in `config.txt`.
    write_boot_state(&disk.file, &state.without_tryboot()).context("writing the boot state")?;
    if is_selected {
        log_notice(&format!("rebooting into slot {spare} without tryboot"));
        reboot_now();
    }
    Ok(())
}

/// Selects `slot` in `config.txt`. Logs an error and returns false if that fails.
fn try_select_slot(disk: &BootDisk, slot: Slot) -> bool {
    change_boot_partition(disk, |boot| set_configured_slot(boot, slot))
        .inspect_err(|error| log_error(&format!("cannot select slot {slot} in config.txt: {error:#}")))
        .is_ok()
}

/// Calls `change` with the directory at which the boot partition is mounted for writing.
fn change_boot_partition(disk: &BootDisk, change: impl FnOnce(&Path) -> io::Result<()>) -> Result<()> {
    let directory = Path::new("/run/bramble-boot");
    mounts::create_directory(directory, 0o700)?;
    let device = disk.partition_device(disk_layout::BOOT_PARTITION);
    mount(device, directory, "vfat", MountFlags::NOEXEC | MountFlags::NODEV, None)
        .context("mounting the boot partition")?;
    let result = change(directory);
    unmount(directory, UnmountFlags::empty()).context("unmounting the boot partition")?;
    Ok(result?)
}

pub fn reboot_now() -> ! {
    rustix::fs::sync();
    // `reboot` only returns if it failed. Then this process exits, which makes the kernel panic and reboot.
    let result = reboot(RebootCommand::Restart);
    log_error(&format!("cannot reboot: {result:?}"));
    std::process::exit(1)
}
