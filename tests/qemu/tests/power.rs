//! Simulates power cuts while a card is upgraded.
//!
//! One upgrade runs without interruption, and its writes to the card are recorded (see `qemu::WriteLog`). The
//! test then creates the cards that power cuts at random moments would have left. It checks each card as the
//! firmware and `/init` do, and boots it. `PROPTEST_RNG_SEED` decides the random choices.

use std::ops::Range;

use anyhow::{Context, Result, bail, ensure};
use boot_slots::{BootAction, Slot, SpareSlot, TrybootTarget};
use qemu::guest_checks::{MINUTE, wait_for_network};
use qemu::{FileServer, Guest, GuestNetwork, MachineType, SdCard, WriteLog};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Number of power cuts while the new system is written and selected, and while it is on trial.
const CUTS_DURING_UPGRADE: usize = 16;
const CUTS_DURING_TRIAL: usize = 4;
/// Every seventh card is booted up to the shell. For the others, it is enough if systemd starts from the
/// right root file system.
const FULL_BOOT_INTERVAL: usize = 7;

/// A recorded part of the upgrade.
struct RecordedRun {
    initial_card: SdCard,
    write_log: WriteLog,
    entries: Range<usize>,
}

/// Installs an update, and shuts down for the reboot.
fn record_upgrade(guest: &mut Guest) -> Result<RecordedRun> {
    let server = FileServer::start(guest.card.update_bundle()?)?;
    let initial_card = guest.card.copy_card()?;
    let log = initial_card.directory().join("writes");
    guest.record_writes(Some(log.clone()))?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    wait_for_network(guest)?;
    let initial_log_size = log.metadata()?.len();
    let command = format!("kube-config upgrade {} --no-reboot", server.url("10.0.2.2"));
    guest.run_successfully(&command, 15 * MINUTE)?;
    guest.shut_down()?;
    let writes = WriteLog::read(&log)?;
    let entries = writes.first_entry_after(initial_log_size)..writes.len();
    Ok(RecordedRun { initial_card, write_log: writes, entries })
}

/// Boots the new system, and waits until it is committed.
fn record_trial(guest: &mut Guest) -> Result<RecordedRun> {
    // The good slot starts the trial with `tryboot`.
    guest.record_writes(None)?;
    guest.power_on()?;
    guest.wait_until_off()?;
    let initial_card = guest.card.copy_card()?;
    let log = initial_card.directory().join("writes");
    guest.record_writes(Some(log.clone()))?;
    guest.power_on()?;
    guest.wait_for_shell()?;
    guest.wait_for_output("kube-config upgrade --status", "slot b (running): good", 15 * MINUTE)?;
    guest.power_off();
    let writes = WriteLog::read(&log)?;
    let entries = 0..writes.len();
    Ok(RecordedRun { initial_card, write_log: writes, entries })
}

/// Selects `count` log entries as power cuts. Half of them are random. The others are next to a write to the
/// boot state or to the boot partition.
fn choose_power_cuts(run: &RecordedRun, count: usize, rng: &mut StdRng) -> Result<Vec<usize>> {
    let boot_state_range = boot_slots::BOOT_STATE_OFFSETS[0]
        ..boot_slots::BOOT_STATE_OFFSETS[1] + boot_slots::BOOT_STATE_SIZE as u64;
    let mut critical_entries = run.write_log.entries_that_write_to(run.entries.clone(), &boot_state_range);
    critical_entries.extend(
        run.write_log.entries_that_write_to(run.entries.clone(), &run.initial_card.partition_range(1)?),
    );
    ensure!(!critical_entries.is_empty(), "the upgrade wrote neither the boot state nor the boot partition");
    let mut cuts: Vec<usize> = (0..count)
        .map(|i| match i % 2 {
            0 => rng.random_range(run.entries.clone()),
            _ => critical_entries[rng.random_range(0..critical_entries.len())] + rng.random_range(0..2),
        })
        .collect();
    cuts.sort_unstable();
    Ok(cuts)
}

/// Checks a card as the firmware and `/init` do: every system that may be booted has to be complete. Returns
/// the slots that will be booted, one after the other.
fn check_card_after_power_cut(card: &SdCard, old: &SdCard, new: &SdCard) -> Result<Vec<Slot>> {
    let state = card.boot_state()?.context("the card has no valid boot state")?;
    let config = card.read_boot_file("config.txt")?;
    let configured_slot = boot_slots::configured_slot(&config).context("config.txt names no slot")?;
    let ensure_complete = |slot| -> Result<()> {
        let expected = if slot == Slot::A { old } else { new };
        ensure!(
            card.has_same_slot(expected, slot)?,
            "{state:?}, config.txt names {configured_slot}, but slot {slot} is not complete"
        );
        Ok(())
    };
    ensure_complete(configured_slot)?;
    ensure_complete(state.good)?;
    if state.spare != SpareSlot::Empty {
        ensure_complete(state.good.other())?;
    }
    match boot_slots::decide_boot(Some(state), configured_slot, false).action {
        BootAction::Boot { .. } | BootAction::ReportRollback(_) => Ok(vec![configured_slot]),
        BootAction::RebootInto(good) => Ok(vec![configured_slot, good]),
        // The guest follows these reboots automatically.
        BootAction::Tryboot(TrybootTarget::Trial(slot) | TrybootTarget::Probe(slot)) => Ok(vec![slot]),
        BootAction::StartTrialWithoutTryboot => {
            bail!("the firmware supports tryboot, but the state is {state:?}")
        }
    }
}

/// Boots a card after a power cut, up to systemd or up to the shell.
fn boot_after_power_cut(guest: &mut Guest, slots: &[Slot], wait_for_shell: bool) -> Result<()> {
    guest.power_on()?;
    if let [_, good] = slots {
        guest.wait_for_console_text(&format!("returning to slot {good}"), 5 * MINUTE)?;
        guest.wait_until_off()?;
        guest.power_on()?;
    }
    let slot = slots.last().context("there is no slot to boot")?;
    guest.wait_for_console_text(&format!("booting slot {slot}"), 5 * MINUTE)?;
    guest.wait_for_console_text("Welcome to", 5 * MINUTE)?;
    if wait_for_shell {
        guest.wait_for_shell()?;
        guest.run_successfully(&format!("grep bramble.slot={slot} /proc/cmdline"), MINUTE)?;
        // `/init` has repaired the boot partition after the power cut. Standard input is closed, because fsck
        // would read its answers from the console. The card locks `/boot` while it commits an update, and fsck
        // would report those unfinished writes as damage.
        guest.run_successfully("flock /boot fsck.fat -n $(findmnt -no SOURCE /boot) < /dev/null", MINUTE)?;
    }
    guest.power_off();
    Ok(())
}

#[test]
#[ignore = "slow: hack/test --release"]
fn power_cut_during_upgrade_leaves_a_bootable_system() -> Result<()> {
    let seed: u64 = std::env::var("PROPTEST_RNG_SEED")?.parse()?;
    println!("PROPTEST_RNG_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut guest = Guest::new("upgrade-plug", "rpi-3", MachineType::Virt, GuestNetwork::UserMode)?;
    let runs =
        [(record_upgrade(&mut guest)?, CUTS_DURING_UPGRADE), (record_trial(&mut guest)?, CUTS_DURING_TRIAL)];
    guest.record_writes(None)?;
    let (old, new) = (&runs[0].0.initial_card, &runs[1].0.initial_card);
    ensure!(new.boot_state()?.is_some_and(|state| state.spare != SpareSlot::Empty), "no update is staged");
    let mut number = 0;
    let mut booted_slots = Vec::new();
    let mut has_upgraded = false;
    for (run, count) in &runs {
        println!("{} writes and flushes, starting at {}", run.entries.len(), run.entries.start);
        for entry_index in choose_power_cuts(run, *count, &mut rng)? {
            let card = run.initial_card.copy_card()?;
            let cut = run.write_log.simulate_power_cut(&card.open_file()?, entry_index, &mut rng)?;
            let slots = check_card_after_power_cut(&card, old, new).with_context(|| format!("{cut:?}"))?;
            println!("cut {number}: {cut:?}: boots {slots:?}");
            guest.card = card;
            boot_after_power_cut(&mut guest, &slots, number % FULL_BOOT_INTERVAL == 0)
                .with_context(|| format!("{cut:?}"))?;
            // Files that an interrupted upgrade has left must not prevent the next one.
            if !has_upgraded && number > CUTS_DURING_UPGRADE / 2 && slots == [Slot::A] {
                record_upgrade(&mut guest).context("upgrade after a power cut")?;
                guest.record_writes(None)?;
                has_upgraded = true;
            }
            booted_slots.extend(slots.last().copied());
            number += 1;
        }
    }
    ensure!(has_upgraded, "no power cut has left the old system");
    ensure!(
        booted_slots.contains(&Slot::A) && booted_slots.contains(&Slot::B),
        "the cards have all booted the same system: {booted_slots:?}"
    );
    Ok(())
}
