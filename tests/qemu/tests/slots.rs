//! After an update, the new system boots on trial. It is kept if it is healthy. Otherwise the old system
//! boots again.

use anyhow::{Result, ensure};
use boot_slots::{BootState, Slot, SpareSlot};
use qemu::guest_checks::{MINUTE, check_system_is_healthy};
use qemu::{Guest, GuestNetwork, MachineType, X86_BOARD};

/// Creates a guest whose slot B contains an update that has not been booted yet.
fn guest_with_staged_update(name: &str) -> Result<Guest> {
    let guest = Guest::new(name, "rpi-3", MachineType::Virt, GuestNetwork::UserMode)?;
    guest.card.copy_slot_a_to_b()?;
    guest.card.set_boot_state(&BootState::new(Slot::A).stage_update())?;
    let config = String::from_utf8(guest.card.read_boot_file("config.txt")?)?;
    ensure!(config.contains("os_prefix=slot-a/"), "{config}");
    guest
        .card
        .write_boot_file("config.txt", config.replace("os_prefix=slot-a/", "os_prefix=slot-b/").as_bytes())?;
    Ok(guest)
}

/// Checks that the guest tries slot B three times, and then repairs the boot configuration and boots slot A.
fn check_fallback_to_slot_a(mut guest: Guest) -> Result<()> {
    for tries_left in [2, 1, 0] {
        guest.power_on()?;
        guest.wait_until_off()?;
        let state = guest.card.boot_state()?;
        let spare = state.map(|state| state.spare);
        ensure!(
            spare == Some(SpareSlot::Trial { tries_left }),
            "unexpected boot state after a try: {state:?}"
        );
    }
    guest.power_on()?;
    guest.wait_for_console_text("returning to slot a", 2 * MINUTE)?;
    guest.wait_until_off()?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.run_successfully("grep bramble.slot=a /proc/cmdline", MINUTE)?;
    check_system_is_healthy(&mut guest)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn damaged_system_falls_back_after_three_tries() -> Result<()> {
    let guest = guest_with_staged_update("trial-broken")?;
    guest.card.damage_root(Slot::B)?;
    check_fallback_to_slot_a(guest)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn hanging_system_falls_back_after_three_tries() -> Result<()> {
    let guest = guest_with_staged_update("trial-hang")?;
    let cmdline = String::from_utf8(guest.card.read_boot_file("slot-b/cmdline.txt")?)?;
    // With `cat` as its init process, the system waits for input forever, and the watchdog resets it.
    guest.card.write_boot_file(
        "slot-b/cmdline.txt",
        format!("{} init=/usr/bin/cat\n", cmdline.trim()).as_bytes(),
    )?;
    check_fallback_to_slot_a(guest)
}

/// Creates a guest whose good slot starts the trial of slot B with `tryboot`.
fn guest_with_tryboot_update(name: &str, board: &str, machine: MachineType) -> Result<Guest> {
    let guest = Guest::new(name, board, machine, GuestNetwork::UserMode)?;
    guest.card.copy_slot_a_to_b()?;
    guest.card.set_boot_state(&BootState::new(Slot::A).stage_update().with_tryboot())?;
    Ok(guest)
}

fn read_boot_text(guest: &Guest, name: &str) -> Result<String> {
    Ok(String::from_utf8(guest.card.read_boot_file(name)?)?)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_update_that_finds_no_disk_is_rolled_back() -> Result<()> {
    let mut guest = guest_with_tryboot_update("tryboot-no-disk", X86_BOARD, MachineType::Virt)?;
    let config = read_boot_text(&guest, "config.txt")?;
    // Without this driver, the kernel does not see the card.
    let cmdline = read_boot_text(&guest, "slot-b/cmdline.txt")?;
    guest
        .card
        .write_boot_file("slot-b/cmdline.txt", format!("module_blacklist=virtio_blk {cmdline}").as_bytes())?;
    guest.power_on()?;
    guest.wait_until_off()?;
    guest.power_on()?;
    guest.wait_for_failed_boot()?;
    guest.wait_until_off()?;
    guest.power_on()?;
    guest.wait_for_console_text("booting slot a", 5 * MINUTE)?;
    assert_eq!(read_boot_text(&guest, "config.txt")?, config);
    assert!(!guest.card.has_boot_file("tryboot.txt"));
    let state = guest.card.boot_state()?.map(|state| (state.good, state.spare));
    assert_eq!(state, Some((Slot::A, SpareSlot::Trial { tries_left: 0 })));
    guest.wait_for_shell()?;
    let report = "rollback: the update in slot b failed: its kernel did not start or did not find the disk";
    guest.wait_for_output("kube-config upgrade --status", report, 3 * MINUTE).map(drop)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_update_gets_its_trial_if_the_firmware_ignores_tryboot() -> Result<()> {
    let mut guest = guest_with_tryboot_update("tryboot-ignored", X86_BOARD, MachineType::Virt)?;
    guest.ignore_tryboot();
    guest.power_on()?;
    guest.wait_for_console_text("rebooting into slot b without tryboot", 5 * MINUTE)?;
    guest.wait_until_off()?;
    guest.power_on()?;
    guest.wait_for_console_text("slot b is on trial", 5 * MINUTE)
}

/// The module has to be in the initramfs, and has to reach QEMU's model of the firmware's mailbox.
#[test]
#[ignore = "slow: hack/test --release"]
fn pi_3_passes_the_tryboot_flag_to_its_firmware() -> Result<()> {
    let mut guest = guest_with_tryboot_update("tryboot-pi-3", "rpi-3", MachineType::RaspberryPi)?;
    guest.power_on()?;
    guest.wait_for_console_text("set the firmware's flag tryboot", 10 * MINUTE)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_healthy_update_brings_its_settings_to_config_txt() -> Result<()> {
    let mut guest = guest_with_tryboot_update("tryboot-healthy", X86_BOARD, MachineType::Virt)?;
    let settings = read_boot_text(&guest, "slot-b/config-block.txt")? + "gpu_mem=48\n";
    guest.card.write_boot_file("slot-b/config-block.txt", settings.as_bytes())?;
    let config = read_boot_text(&guest, "config.txt")? + "gpu_mem=128\n";
    guest.card.write_boot_file("config.txt", config.as_bytes())?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output("kube-config upgrade --status", "slot b (running): good", 10 * MINUTE)?;
    let config = read_boot_text(&guest, "config.txt")?;
    assert!(config.contains(&format!("os_prefix=slot-b/\n{settings}")), "{config}");
    assert!(config.ends_with("\ngpu_mem=128\n"), "{config}");
    Ok(())
}
