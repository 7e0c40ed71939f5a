//! Simulates a card whose power can fail at every write, and checks that it always boots a healthy system.

mod tryboot;

use proptest::prelude::*;

use crate::*;

/// What a slot of the simulated card holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SimulatedSystem {
    /// Not or only partly written.
    Broken,
    /// Boots and becomes healthy.
    Healthy,
    /// Its kernel and initramfs run, but it never becomes healthy.
    Hangs,
}

/// The error of a write that the power failure interrupts.
#[derive(Debug)]
struct PowerCut;

/// A card that loses power after `writes_left` writes. The next write is torn.
#[derive(Clone, Debug)]
struct SimulatedCard {
    copies: [[u8; BOOT_STATE_SIZE]; 2],
    config: Vec<u8>,
    systems: [SimulatedSystem; 2],
    writes_left: usize,
    torn_byte: u8,
}

impl SimulatedCard {
    fn new(noise: u8) -> Self {
        let mut card = Self {
            copies: [[0xff; BOOT_STATE_SIZE]; 2],
            config: b"# first\r\narm_64bit=1\nos_prefix=slot-a/\r\n[pi3]\nx=1\n".to_vec(),
            systems: [SimulatedSystem::Healthy, SimulatedSystem::Broken],
            writes_left: usize::MAX,
            torn_byte: noise,
        };
        card.write_state(BootState::new(Slot::A)).unwrap();
        card
    }

    /// Returns false if the power fails at this write.
    fn count_write(&mut self) -> bool {
        let powered = self.writes_left > 0;
        self.writes_left = self.writes_left.saturating_sub(1);
        powered
    }

    fn state(&self) -> Option<BootState> {
        newest_state(&self.copies)
    }

    fn write_state(&mut self, state: BootState) -> Result<(), PowerCut> {
        let (offset, block) = state.encode();
        let copy = &mut self.copies[usize::from(offset == BOOT_STATE_OFFSETS[1])];
        if self.writes_left == 0 {
            // A torn sector has neither the old nor the new content.
            copy[20..].fill(self.torn_byte);
            return Err(PowerCut);
        }
        *copy = block;
        self.count_write();
        Ok(())
    }

    fn set_configured_slot(&mut self, slot: Slot) -> Result<(), PowerCut> {
        match plan_slot_change(&self.config, slot) {
            ConfigTxtChange::Unchanged => {}
            ConfigTxtChange::OverwriteLetters(offsets) => {
                for offset in offsets {
                    if !self.count_write() {
                        return Err(PowerCut);
                    }
                    self.config[offset] = slot.letter() as u8;
                }
            }
            ConfigTxtChange::ReplaceFile(_) => panic!("config.txt of a new card has an os_prefix line"),
        }
        Ok(())
    }

    /// Writes a system in several steps. The slot is complete after the last one.
    fn write_system(&mut self, slot: Slot, system: SimulatedSystem) -> Result<(), PowerCut> {
        self.systems[slot as usize] = SimulatedSystem::Broken;
        for _ in 0..4 {
            if !self.count_write() {
                return Err(PowerCut);
            }
        }
        self.systems[slot as usize] = system;
        Ok(())
    }

    /// Installs an update in the order that the crate's documentation describes. Returns false if it is
    /// refused.
    fn install_update(&mut self, running: Slot, system: SimulatedSystem) -> Result<bool, PowerCut> {
        let state = self.state().unwrap();
        let Ok(updating) = state.begin_update(running) else { return Ok(false) };
        self.set_configured_slot(running)?;
        self.write_state(updating)?;
        self.write_system(running.other(), system)?;
        self.write_state(updating.stage_update())?;
        self.set_configured_slot(running.other())?;
        Ok(true)
    }

    fn fall_back(&mut self, running: Slot) -> Result<(), PowerCut> {
        let state = self.state().unwrap();
        let Ok((slot, next)) = state.fall_back(running) else { return Ok(()) };
        if slot == state.good {
            self.set_configured_slot(slot)?;
            self.write_state(next)
        } else {
            self.write_state(next)?;
            self.set_configured_slot(slot)
        }
    }

    /// Boots once: firmware, initramfs, then the system until it is healthy, hangs or loses power. Returns
    /// the healthy slot.
    fn boot(&mut self) -> Result<Option<Slot>, PowerCut> {
        let slot = configured_slot(&self.config).expect("config.txt always names a slot");
        assert_ne!(
            self.systems[slot as usize],
            SimulatedSystem::Broken,
            "config.txt selects a slot without a complete system"
        );
        let decision = decide_boot(self.state(), slot, false);
        if let Some(state) = decision.new_state {
            self.write_state(state)?;
        }
        match decision.action {
            BootAction::RebootInto(good) => self.set_configured_slot(good).map(|()| None),
            BootAction::Boot { .. } if self.systems[slot as usize] == SimulatedSystem::Hangs => Ok(None),
            BootAction::Boot { .. } => {
                if let Some(state) = self.state().and_then(|state| state.commit(slot)) {
                    self.write_state(state)?;
                }
                Ok(Some(slot))
            }
            action => panic!("{action:?} in a trial without tryboot"),
        }
    }

    /// Boots until a system is healthy. The power can fail once more meanwhile.
    fn boot_until_healthy(&mut self) -> Slot {
        for _ in 0..2 * usize::from(MAX_BOOT_TRIES) + 4 {
            match self.boot() {
                Ok(Some(slot)) => return slot,
                Ok(None) => {}
                Err(PowerCut) => self.writes_left = usize::MAX,
            }
        }
        panic!("never healthy: {self:?}");
    }
}

#[derive(Clone, Debug)]
enum CardEvent {
    Update(SimulatedSystem, usize),
    /// An update with `--no-reboot`: the next event happens before the staged system was booted.
    StageOnly(SimulatedSystem, usize),
    FallBack(usize),
    Reboot(usize),
}

fn arbitrary_event() -> impl Strategy<Value = CardEvent> {
    let writes = prop_oneof![3 => 0..14_usize, 1 => Just(usize::MAX)];
    let system = prop_oneof![Just(SimulatedSystem::Healthy), Just(SimulatedSystem::Hangs)];
    prop_oneof![
        4 => (system.clone(), writes.clone()).prop_map(|(s, w)| CardEvent::Update(s, w)),
        2 => (system, writes.clone()).prop_map(|(s, w)| CardEvent::StageOnly(s, w)),
        1 => writes.clone().prop_map(CardEvent::FallBack),
        1 => writes.prop_map(CardEvent::Reboot),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn card_boots_a_healthy_system_after_power_cuts(events in proptest::collection::vec(arbitrary_event(), 1..12), noise: u8) {
        let mut card = SimulatedCard::new(noise);
        let mut running = card.boot_until_healthy();
        for event in events {
            let (CardEvent::Update(_, writes)
            | CardEvent::StageOnly(_, writes)
            | CardEvent::FallBack(writes)
            | CardEvent::Reboot(writes)) = event;
            card.writes_left = writes;
            let power_failed = match event {
                CardEvent::Update(system, _) | CardEvent::StageOnly(system, _) => card.install_update(running, system).is_err(),
                CardEvent::FallBack(_) => card.fall_back(running).is_err(),
                CardEvent::Reboot(_) => false,
            };
            if power_failed {
                card.writes_left = usize::MAX;
            } else if matches!(event, CardEvent::StageOnly(..)) {
                continue;
            }
            // After every event the card boots. Only the writes that the event left over succeed, so the
            // power can fail during the boot too.
            running = card.boot_until_healthy();
            card.writes_left = usize::MAX;
            prop_assert_eq!(card.systems[running as usize], SimulatedSystem::Healthy);
            prop_assert_eq!(card.state().unwrap().good, running);
        }
    }

    #[test]
    fn encoded_state_can_be_decoded(generation in 0..u64::MAX, b: bool, spare in 0..3_u8, tries_left in 0..=MAX_BOOT_TRIES) {
        let good = if b { Slot::B } else { Slot::A };
        let spare = [SpareSlot::Empty, SpareSlot::Complete, SpareSlot::Trial { tries_left }][usize::from(spare)];
        let state = BootState { generation, good, spare, tryboot: TrybootPhase::Off };
        let (_, block) = state.encode();
        prop_assert_eq!(BootState::decode(&block), Some(state));
        prop_assert_ne!(state.encode().0, state.stage_update().encode().0, "the next write must not overwrite this copy");
    }

    #[test]
    fn damaged_state_is_rejected(offset in 0..BOOT_STATE_SIZE, flip in 1..=255_u8) {
        let (_, mut block) = BootState::new(Slot::B).encode();
        block[offset] ^= flip;
        prop_assert_eq!(BootState::decode(&block), None);
    }

    #[test]
    fn slot_change_selects_the_slot_and_keeps_other_lines(
        lines in proptest::collection::vec("(os_prefix=(slot-[abc]/|old/)?|\\[pi3\\]|[ #a-z=]{0,9})(\r)?", 0..8),
        b: bool,
    ) {
        let slot = if b { Slot::B } else { Slot::A };
        let config = lines.join("\n").into_bytes();
        let changed_config = apply_slot_change(&config, slot);
        prop_assert_eq!(configured_slot(&changed_config), Some(slot));
        prop_assert_eq!(plan_slot_change(&changed_config, slot), ConfigTxtChange::Unchanged);
        // Other lines are unchanged.
        let other_lines = |text: &[u8]| -> Vec<Vec<u8>> {
            text.split(|b| *b == b'\n').filter(|l| !l.trim_ascii_start().starts_with(b"os_prefix="))
                .map(|l| l.to_vec()).filter(|l| !l.is_empty()).collect()
        };
        prop_assert_eq!(other_lines(&config), other_lines(&changed_config));
    }
}

fn apply_slot_change(config: &[u8], slot: Slot) -> Vec<u8> {
    match plan_slot_change(config, slot) {
        ConfigTxtChange::Unchanged => config.to_vec(),
        ConfigTxtChange::OverwriteLetters(offsets) => {
            let mut config = config.to_vec();
            offsets.iter().for_each(|offset| config[*offset] = slot.letter() as u8);
            config
        }
        ConfigTxtChange::ReplaceFile(config) => config,
    }
}

/// Tests every write of one update exhaustively, with a healthy and a hanging system, and with two kinds of
/// torn sectors.
#[test]
fn power_cut_at_each_write_of_an_update() {
    for system in [SimulatedSystem::Healthy, SimulatedSystem::Hangs] {
        for noise in [0, 0xa5] {
            let mut finished = false;
            for writes in 0.. {
                let mut card = SimulatedCard::new(noise);
                let running = card.boot_until_healthy();
                card.writes_left = writes;
                let is_installed = card.install_update(running, system).is_ok();
                card.writes_left = usize::MAX;
                let healthy_slot = card.boot_until_healthy();
                let expected =
                    if is_installed && system == SimulatedSystem::Healthy { Slot::B } else { Slot::A };
                assert_eq!(healthy_slot, expected, "cut after {writes} writes");
                finished = is_installed;
                if is_installed {
                    break;
                }
            }
            assert!(finished);
        }
    }
}

#[test]
fn good_slot_boots_after_three_failed_tries() {
    let mut card = SimulatedCard::new(0);
    card.install_update(Slot::A, SimulatedSystem::Hangs).unwrap();
    for tries_left in [2, 1, 0] {
        assert_eq!(card.boot().unwrap(), None);
        assert_eq!(card.state().unwrap().spare, SpareSlot::Trial { tries_left });
        assert_eq!(configured_slot(&card.config), Some(Slot::B));
    }
    assert_eq!(decide_boot(card.state(), Slot::B, false).action, BootAction::RebootInto(Slot::A));
    assert_eq!(card.boot().unwrap(), None);
    assert_eq!(card.boot().unwrap(), Some(Slot::A));
}

#[test]
fn trial_runs_with_watchdog_and_refuses_updates() {
    let staged_state = BootState::new(Slot::A).begin_update(Slot::A).unwrap().stage_update();
    let decision = decide_boot(Some(staged_state), Slot::B, false);
    assert_eq!(decision.action, BootAction::Boot { watchdog: true });
    let trial_state = decision.new_state.unwrap();
    assert_eq!(trial_state.begin_update(Slot::B), Err(SlotChangeError::RunningOnTrial { running: Slot::B }));
    let committed_state = trial_state.commit(Slot::B).unwrap();
    assert_eq!((committed_state.good, committed_state.spare), (Slot::B, SpareSlot::Complete));
    assert_eq!(committed_state.commit(Slot::B), None);
    assert_eq!(
        decide_boot(Some(committed_state), Slot::B, false).action,
        BootAction::Boot { watchdog: false }
    );
}

#[test]
fn manually_selected_slot_refuses_updates_until_committed() {
    let state =
        BootState { generation: 7, good: Slot::B, spare: SpareSlot::Complete, tryboot: TrybootPhase::Off };
    assert_eq!(
        decide_boot(Some(state), Slot::A, false),
        BootDecision { new_state: None, action: BootAction::Boot { watchdog: false } }
    );
    assert_eq!(state.begin_update(Slot::A), Err(SlotChangeError::SelectedManually { running: Slot::A }));
    assert!(state.commit(Slot::A).unwrap().begin_update(Slot::A).is_ok());
}

#[test]
fn fallback_to_empty_slot_is_refused() {
    assert_eq!(BootState::new(Slot::A).fall_back(Slot::A), Err(SlotChangeError::NoFallback(Slot::B)));
}

#[test]
fn lost_state_is_recreated_from_the_booted_slot() {
    let decision = decide_boot(None, Slot::B, false);
    assert_eq!(decision.action, BootAction::Boot { watchdog: false });
    assert_eq!(decision.new_state.map(|state| state.good), Some(Slot::B));
}

#[test]
fn slot_is_read_from_the_kernel_command_line() {
    assert_eq!(Slot::from_cmdline("quiet bramble.slot=b rootwait\n"), Some(Slot::B));
    assert_eq!(Slot::from_cmdline("bramble.slot=c"), None);
    assert_eq!(Slot::from_cmdline("quiet"), None);
}

#[test]
fn boot_state_and_config_are_written_to_files() {
    let directory = tempfile::tempdir().unwrap();
    let card = std::fs::File::options()
        .create_new(true)
        .read(true)
        .write(true)
        .open(directory.path().join("card.img"))
        .unwrap();
    card.set_len(64 * 1024).unwrap();
    assert_eq!(card::read_boot_state(&card).unwrap(), None);
    let first = BootState::new(Slot::A);
    card::write_boot_state(&card, &first).unwrap();
    card::write_boot_state(&card, &first.stage_update()).unwrap();
    assert_eq!(card::read_boot_state(&card).unwrap(), Some(first.stage_update()));

    let config = directory.path().join("config.txt");
    std::fs::write(&config, "os_prefix=slot-a/\nx=1\n").unwrap();
    card::set_configured_slot(directory.path(), Slot::B).unwrap();
    assert_eq!(std::fs::read_to_string(&config).unwrap(), "os_prefix=slot-b/\nx=1\n");
    std::fs::write(&config, "x=1\n").unwrap();
    card::set_configured_slot(directory.path(), Slot::A).unwrap();
    assert_eq!(std::fs::read_to_string(&config).unwrap(), "os_prefix=slot-a/\nx=1\n");
}

#[test]
fn partition_table_of_a_card_is_parsed() {
    let mut sector = [0_u8; 512];
    sector[510..].copy_from_slice(&[0x55, 0xaa]);
    for (entry, kind) in sector[446..510].chunks_mut(16).zip([0x0c_u32, 0x83, 0x83, 0x83].iter().zip(1_u32..))
    {
        let (kind, number) = kind;
        entry[4] = *kind as u8;
        entry[8..12].copy_from_slice(&(number * 4096).to_le_bytes());
        entry[12..16].copy_from_slice(&4096_u32.to_le_bytes());
    }
    let table = PartitionTable::parse(&sector).unwrap();
    assert_eq!(table.boot, ByteRange { start: 4096 * 512, len: 4096 * 512 });
    assert_eq!(table.root_partition(Slot::B), ByteRange { start: 3 * 4096 * 512, len: 4096 * 512 });
    for (offset, value) in
        [(510, 0), (446 + 4, 0x83), (446 + 16 + 4, 0x07), (446 + 8 + 1, 0x07), (446 + 48 + 13, 0)]
    {
        let mut invalid_sector = sector;
        invalid_sector[offset] = value;
        // Each change makes the table invalid: a missing signature, a wrong partition type, a start in the
        // first MiB, or an empty partition.
        if offset == 446 + 8 + 1 {
            invalid_sector[offset + 7..offset + 9].copy_from_slice(&[0, 0x40]);
        }
        assert_eq!(PartitionTable::parse(&invalid_sector), None, "{offset}");
    }
}
