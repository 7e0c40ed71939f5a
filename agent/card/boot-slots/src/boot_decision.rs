//! Decisions that depend on the boot state: how a boot continues, and whether an update can start.

use crate::boot_state::{BootState, MAX_BOOT_TRIES, MAX_TRYBOOT_PROBES, Slot, SpareSlot, TrybootPhase};

/// How the initramfs continues a boot: it writes the new state, then does the action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootDecision {
    /// Written to the card before anything else is done.
    pub new_state: Option<BootState>,
    pub action: BootAction,
}

/// What the initramfs does after it has written the boot state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootAction {
    /// Boot the slot that the firmware selected.
    Boot {
        /// True if the slot is on trial. The watchdog has to run before the root is mounted, so that a hang
        /// counts as a failed attempt.
        watchdog: bool,
    },
    /// Select this slot in `config.txt` and reboot. If the file cannot be written, boot the running slot,
    /// since the node would otherwise reboot forever.
    RebootInto(Slot),
    /// Write `tryboot.txt`, and reboot with the firmware's flag. After an error, continue with
    /// [`Self::StartTrialWithoutTryboot`].
    Tryboot(TrybootTarget),
    /// Select the spare slot in `config.txt`, then write [`BootState::without_tryboot`], and reboot.
    StartTrialWithoutTryboot,
    /// Report that the trial with `tryboot` has failed, and boot the running slot, which is the good one.
    ReportRollback(RollbackReason),
}

/// What the firmware boots from `tryboot.txt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrybootTarget {
    /// The slot that is on trial.
    Trial(Slot),
    /// The good slot, with [`TRYBOOT_PROBE_MARKER`] on its kernel command line.
    Probe(Slot),
}

/// A kernel that has this parameter was booted from `tryboot.txt`, so the firmware supports the flag.
pub const TRYBOOT_PROBE_MARKER: &str = "bramble.probe";

/// Why a trial with `tryboot` has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RollbackReason {
    #[error("its kernel did not start or did not find the disk, or the power failed during its start")]
    CardNotReached,
    #[error("it did not become healthy in {MAX_BOOT_TRIES} attempts")]
    NeverHealthy,
}

/// Decides how to continue a boot of the slot `running`. `state` is `None` if neither copy can be read.
/// `is_probe` is true if the kernel's command line has [`TRYBOOT_PROBE_MARKER`].
#[must_use]
pub fn decide_boot(state: Option<BootState>, running: Slot, is_probe: bool) -> BootDecision {
    let Some(state) = state else {
        // Both copies are lost: trust the firmware's selection.
        return BootDecision {
            new_state: Some(BootState::new(running)),
            action: BootAction::Boot { watchdog: false },
        };
    };
    let boot_running_slot = BootDecision { new_state: None, action: BootAction::Boot { watchdog: false } };
    if running == state.good {
        return continue_tryboot(state, is_probe).unwrap_or(boot_running_slot);
    }
    match state.spare {
        // The user selected the older system in config.txt.
        SpareSlot::Complete => boot_running_slot,
        SpareSlot::Empty | SpareSlot::Trial { tries_left: 0 } => {
            BootDecision { new_state: None, action: BootAction::RebootInto(state.good) }
        }
        SpareSlot::Trial { tries_left } => {
            let next = state.next(state.good, SpareSlot::Trial { tries_left: tries_left - 1 });
            BootDecision {
                new_state: Some(if state.tryboot == TrybootPhase::Off { next } else { next.with_tryboot() }),
                action: BootAction::Boot { watchdog: true },
            }
        }
    }
}

/// Decides the next step of a trial with `tryboot` when the good slot boots. Returns `None` if there is no such
/// trial.
fn continue_tryboot(state: BootState, is_probe: bool) -> Option<BootDecision> {
    let SpareSlot::Trial { tries_left } = state.spare else { return None };
    let reboot = |tryboot, target| BootDecision {
        new_state: Some(BootState { tryboot, ..state.next(state.good, state.spare) }),
        action: BootAction::Tryboot(target),
    };
    let probe = |count: u8| {
        reboot(TrybootPhase::Probing { probes_left: count - 1 }, TrybootTarget::Probe(state.good))
    };
    let roll_back = |reason| BootDecision {
        new_state: Some(state.next(state.good, SpareSlot::Trial { tries_left: 0 })),
        action: BootAction::ReportRollback(reason),
    };
    Some(match state.tryboot {
        TrybootPhase::Off => return None,
        TrybootPhase::Requested if tries_left == 0 => roll_back(RollbackReason::NeverHealthy),
        TrybootPhase::Requested => reboot(TrybootPhase::Started, TrybootTarget::Trial(state.good.other())),
        // Either the spare slot has failed before it could read the card, or the firmware has ignored the flag.
        TrybootPhase::Started => probe(MAX_TRYBOOT_PROBES),
        // There is no further attempt, because a kernel that hangs may need a power cycle for each.
        TrybootPhase::Probing { .. } if is_probe => roll_back(RollbackReason::CardNotReached),
        TrybootPhase::Probing { probes_left: 0 } => {
            BootDecision { new_state: None, action: BootAction::StartTrialWithoutTryboot }
        }
        TrybootPhase::Probing { probes_left } => probe(probes_left),
    })
}

/// Why an update or a fallback is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SlotChangeError {
    /// An update would overwrite the only good slot.
    #[error(
        "slot {running} is running on trial: wait until it is committed (`kube-config upgrade --status`), or leave it \
         with `kube-config upgrade --fall-back`"
    )]
    RunningOnTrial { running: Slot },
    /// The user selected the older system in `config.txt`, so an update would overwrite the good slot.
    #[error(
        "slot {running} is running because config.txt selects it, but slot {} is the good one: keep slot {running} with \
         `kube-config upgrade --commit`, or leave it with `kube-config upgrade --fall-back`",
        running.other()
    )]
    SelectedManually { running: Slot },
    #[error("slot {0} holds no complete system: there is nothing to fall back to")]
    NoFallback(Slot),
}

impl BootState {
    /// Marks the spare slot as empty. This has to be on the card before an update writes to that slot.
    ///
    /// # Errors
    /// If the running system is not the good one, because the update would overwrite the only good system.
    pub fn begin_update(self, running: Slot) -> Result<Self, SlotChangeError> {
        if running != self.good {
            let selected_manually = self.spare == SpareSlot::Complete;
            return Err(if selected_manually {
                SlotChangeError::SelectedManually { running }
            } else {
                SlotChangeError::RunningOnTrial { running }
            });
        }
        Ok(self.next(self.good, SpareSlot::Empty))
    }

    /// Starts a trial of the spare slot at the next boot. Its files have to be complete and synced.
    #[must_use]
    pub fn stage_update(self) -> Self {
        self.next(self.good, SpareSlot::Trial { tries_left: MAX_BOOT_TRIES })
    }

    /// Makes the initramfs of the good slot start the next attempt of this trial with `tryboot`. The generation
    /// stays, so call this on a state that was not written yet.
    #[must_use]
    pub fn with_tryboot(self) -> Self {
        Self { tryboot: TrybootPhase::Requested, ..self }
    }

    /// Returns the next state, in which `config.txt` alone selects the slot of the trial.
    #[must_use]
    pub fn without_tryboot(self) -> Self {
        self.next(self.good, self.spare)
    }

    /// Makes the running slot the good one, because it is healthy. Returns `None` if it already is.
    #[must_use]
    pub fn commit(self, running: Slot) -> Option<Self> {
        (running != self.good).then(|| self.next(running, SpareSlot::Complete))
    }

    /// Leaves the running system for the other slot. Returns the slot to select in `config.txt`, and the
    /// state to write.
    ///
    /// During a trial, the fallback goes to the good slot: write `config.txt` first, then the state.
    /// Otherwise it starts a trial of the older system: write the state first, then `config.txt`, so that a
    /// failed trial ends in the good slot again.
    ///
    /// # Errors
    /// If the other slot has no complete system.
    pub fn fall_back(self, running: Slot) -> Result<(Slot, Self), SlotChangeError> {
        if running != self.good {
            return Ok((self.good, self.next(self.good, SpareSlot::Complete)));
        }
        match self.spare {
            SpareSlot::Empty => Err(SlotChangeError::NoFallback(running.other())),
            SpareSlot::Complete | SpareSlot::Trial { .. } => Ok((running.other(), self.stage_update())),
        }
    }
}
