//! After an update, the new system boots on trial. It is kept if it is healthy. Otherwise the old system
//! boots again.

use anyhow::{Result, ensure};
use boot_slots::{BootState, Slot, SpareSlot};
use qemu::guest_checks::{MINUTE, check_system_is_healthy};
use qemu::{Guest, GuestNetwork, MachineType};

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
#[ignore = "slow: hack/test --full"]
fn healthy_system_on_trial_is_kept() -> Result<()> {
    let mut guest = guest_with_staged_update("trial-good")?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.run_successfully("grep bramble.slot=b /proc/cmdline", MINUTE)?;
    guest.wait_for_output("systemctl is-active bramble-commit.service", "active", 4 * MINUTE)?;
    check_system_is_healthy(&mut guest)?;
    guest.power_off();
    let state = guest.card.boot_state()?.unwrap_or(BootState::new(Slot::A));
    assert_eq!((state.good, state.spare), (Slot::B, SpareSlot::Complete));
    Ok(())
}

#[test]
#[ignore = "slow: hack/test --full"]
fn damaged_system_falls_back_after_three_tries() -> Result<()> {
    let guest = guest_with_staged_update("trial-broken")?;
    guest.card.damage_root(Slot::B)?;
    check_fallback_to_slot_a(guest)
}

#[test]
#[ignore = "slow: hack/test --full"]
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
