//! Follows an update through every sequence of boots and power cuts, on a model of the firmware.

use crate::*;

/// An update needs fewer boots, even if the power fails in two of them.
const MAX_BOOTS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Firmware {
    /// Reads `tryboot.txt` once after the flag was set. A power cut clears the flag.
    WithTryboot,
    /// Stores the flag in its EEPROM, as on the first Pi 4 boards.
    WithPersistentFlag,
    IgnoresFlag,
    RefusesFlag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Update {
    Healthy,
    NeverHealthy,
    /// The kernel crashes, hangs until a reset, or finds no disk.
    NeverReadsCard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Write {
    State(BootState),
    Config(Slot),
    TrybootTxt(TrybootTarget),
    Flag,
}

/// Slot A has the good system, and slot B has the update.
#[derive(Clone, Copy, Debug)]
struct Board {
    firmware: Firmware,
    update: Update,
    /// True if `/init` and the agent in slot A are from a version without `tryboot`.
    has_old_system: bool,
    state: BootState,
    config: Slot,
    tryboot_txt: Option<TrybootTarget>,
    flag: bool,
    trial_boots: u8,
    rollback_reason: Option<RollbackReason>,
}

impl Board {
    fn with_staged_update(firmware: Firmware, update: Update, has_old_system: bool) -> Self {
        let state = BootState::new(Slot::A).stage_update();
        Self {
            firmware,
            update,
            has_old_system,
            state: if has_old_system { state } else { state.with_tryboot() },
            config: if has_old_system { Slot::B } else { Slot::A },
            tryboot_txt: None,
            flag: false,
            trial_boots: 0,
            rollback_reason: None,
        }
    }

    fn apply(&mut self, write: Write) {
        match write {
            Write::State(state) => self.state = BootState::decode(&state.encode().1).unwrap(),
            Write::Config(slot) => (self.config, self.tryboot_txt) = (slot, None),
            Write::TrybootTxt(target) => self.tryboot_txt = Some(target),
            Write::Flag => self.flag = self.firmware != Firmware::IgnoresFlag,
        }
    }

    /// Returns the slot that the firmware boots, and whether its command line has the marker of a probe.
    fn run_firmware(&mut self) -> (Slot, bool) {
        if !std::mem::take(&mut self.flag) {
            return (self.config, false);
        }
        match self.tryboot_txt.expect("the flag is set, but tryboot.txt is missing") {
            TrybootTarget::Trial(slot) => (slot, false),
            TrybootTarget::Probe(slot) => (slot, true),
        }
    }

    /// Returns the writes of a boot, and whether the system keeps running after them.
    fn run_system(&mut self, slot: Slot, is_probe: bool) -> (Vec<Write>, bool) {
        if slot == Slot::B && self.update == Update::NeverReadsCard {
            self.trial_boots += 1;
            return (Vec::new(), false);
        }
        let is_old = slot == Slot::A && self.has_old_system;
        let state = if is_old { BootState { tryboot: TrybootPhase::Off, ..self.state } } else { self.state };
        let decision = decide_boot(Some(state), slot, is_probe);
        let mut writes: Vec<Write> = decision.new_state.map(Write::State).into_iter().collect();
        let state = decision.new_state.unwrap_or(state);
        let without_tryboot = [Write::Config(Slot::B), Write::State(state.without_tryboot())];
        let mut keeps_running = false;
        match decision.action {
            BootAction::Boot { .. } if slot == state.good => keeps_running = true,
            BootAction::Boot { watchdog } => {
                assert!(watchdog, "the update runs without a trial: {self:?}");
                self.trial_boots += 1;
                keeps_running = self.update == Update::Healthy;
                if keeps_running {
                    writes.extend([Write::Config(slot), Write::State(state.commit(slot).unwrap())]);
                }
            }
            BootAction::RebootInto(good) => writes.push(Write::Config(good)),
            BootAction::Tryboot(_) if self.firmware == Firmware::RefusesFlag => {
                writes.extend(without_tryboot)
            }
            BootAction::Tryboot(target) => writes.extend([Write::TrybootTxt(target), Write::Flag]),
            BootAction::StartTrialWithoutTryboot => writes.extend(without_tryboot),
            BootAction::ReportRollback(reason) => {
                self.rollback_reason = Some(reason);
                writes.push(Write::Config(slot));
                keeps_running = true;
            }
        }
        (writes, keeps_running)
    }

    /// Returns the board at the end of each history with at most this number of power cuts.
    fn outcomes(mut self, power_cuts: usize, boots: usize) -> Vec<Self> {
        assert!(boots < MAX_BOOTS, "the board reboots endlessly: {self:?}");
        let mut outcomes = Vec::new();
        let mut cut_power = |board: Self| {
            if power_cuts > 0 {
                let flag = board.flag && board.firmware == Firmware::WithPersistentFlag;
                outcomes.extend(Self { flag, ..board }.outcomes(power_cuts - 1, boots + 1));
            }
        };
        cut_power(self);
        let (slot, is_probe) = self.run_firmware();
        cut_power(self);
        let (writes, keeps_running) = self.run_system(slot, is_probe);
        for write in writes {
            self.apply(write);
            cut_power(self);
        }
        if keeps_running {
            assert_eq!((self.state.good, self.config), (slot, slot), "{self:?}");
            assert_eq!(self.state.tryboot, TrybootPhase::Off, "{self:?}");
            outcomes.push(self);
        } else {
            outcomes.extend(self.outcomes(power_cuts, boots + 1));
        }
        outcomes
    }
}

const FIRMWARE_WITH_TRYBOOT: [Firmware; 2] = [Firmware::WithTryboot, Firmware::WithPersistentFlag];
const FIRMWARE_WITHOUT_TRYBOOT: [Firmware; 2] = [Firmware::IgnoresFlag, Firmware::RefusesFlag];
const FAILED_TRIAL: SpareSlot = SpareSlot::Trial { tries_left: 0 };

fn outcomes(firmware: Firmware, update: Update, power_cuts: usize) -> Vec<Board> {
    Board::with_staged_update(firmware, update, false).outcomes(power_cuts, 0)
}

#[test]
fn update_that_never_reads_the_card_is_rolled_back() {
    for firmware in FIRMWARE_WITH_TRYBOOT {
        for board in outcomes(firmware, Update::NeverReadsCard, 2) {
            assert_eq!((board.state.good, board.state.spare), (Slot::A, FAILED_TRIAL), "{board:?}");
            assert_eq!(board.rollback_reason, Some(RollbackReason::CardNotReached), "{board:?}");
            assert!(board.trial_boots <= 1, "a kernel that hangs would need several resets: {board:?}");
        }
    }
}

#[test]
fn healthy_update_is_kept_and_unhealthy_update_gets_three_tries() {
    for firmware in [FIRMWARE_WITH_TRYBOOT, FIRMWARE_WITHOUT_TRYBOOT].concat() {
        for has_old_system in [false, true] {
            let outcome =
                |update| Board::with_staged_update(firmware, update, has_old_system).outcomes(0, 0)[0];
            let board = outcome(Update::Healthy);
            assert_eq!((board.state.good, board.trial_boots), (Slot::B, 1), "{board:?}");
            let board = outcome(Update::NeverHealthy);
            assert_eq!((board.state.good, board.state.spare), (Slot::A, FAILED_TRIAL), "{board:?}");
            assert_eq!(board.trial_boots, MAX_BOOT_TRIES, "{board:?}");
        }
    }
}

#[test]
fn power_cuts_end_in_a_healthy_system() {
    for firmware in [FIRMWARE_WITH_TRYBOOT, FIRMWARE_WITHOUT_TRYBOOT].concat() {
        for has_old_system in [false, true] {
            let outcomes =
                |update| Board::with_staged_update(firmware, update, has_old_system).outcomes(2, 0);
            assert!(outcomes(Update::NeverHealthy).iter().all(|board| board.state.good == Slot::A));
            // With `tryboot`, a power cut before the update has read the card looks like a crash of its kernel.
            let may_fail = FIRMWARE_WITH_TRYBOOT.contains(&firmware) && !has_old_system;
            for board in outcomes(Update::Healthy) {
                let is_reported = board.rollback_reason == Some(RollbackReason::CardNotReached);
                assert!(board.state.good == Slot::B || (may_fail && is_reported), "{board:?}");
            }
        }
    }
}

#[test]
fn good_slot_stays_if_the_user_selects_it_after_a_trial_without_tryboot() {
    for firmware in FIRMWARE_WITHOUT_TRYBOOT {
        let mut board = Board::with_staged_update(firmware, Update::NeverReadsCard, false);
        while board.trial_boots == 0 {
            let (slot, is_probe) = board.run_firmware();
            board.run_system(slot, is_probe).0.into_iter().for_each(|write| board.apply(write));
        }
        board.config = Slot::A;
        assert_eq!(board.outcomes(0, 0)[0].state.good, Slot::A);
    }
}

/// Versions without `tryboot` read the first 21 bytes and the checksum, and write zeros after these bytes.
#[test]
fn older_versions_can_read_a_state_with_tryboot() {
    let state = BootState::new(Slot::A).stage_update();
    let (old_block, new_block) = (state.encode().1, state.with_tryboot().encode().1);
    assert_eq!(new_block[..21], old_block[..21]);
    assert_eq!(new_block[16..21], [1, b'a', b'b', 3, 1]);
    assert!(old_block[21..BOOT_STATE_SIZE - 4].iter().all(|byte| *byte == 0));
}
