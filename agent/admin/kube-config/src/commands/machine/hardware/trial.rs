//! Decides which overlays and kernel arguments the next boot gets. It does no I/O.

use boot_slots::{MAX_BOOT_TRIES, Slot};
use serde::{Deserialize, Serialize};

/// What `[hardware]` adds to a boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootOptions {
    pub overlays: Vec<String>,
    pub kernel_arguments: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardwareState {
    /// The options with which the agent was healthy last.
    good: BootOptions,
    trial: Option<OptionsTrial>,
    /// Options whose trial failed. They are not tried again until the user asks for it.
    failed: Option<BootOptions>,
}

/// Options that replace the good ones if the agent becomes healthy with them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct OptionsTrial {
    options: BootOptions,
    tries_left: u8,
    /// The letter of the slot for which the options are completely on the card.
    written_slot: Option<char>,
}

impl HardwareState {
    /// Counts a boot of `slot` with these options, and ends a trial that has failed.
    pub fn count_boot(&mut self, booted: &BootOptions, slot: Slot) {
        let Some(trial) = &mut self.trial else { return };
        let has_failed = if trial.options == *booted {
            let has_failed = trial.tries_left == 0;
            trial.tries_left = trial.tries_left.saturating_sub(1);
            has_failed
        } else {
            // The user has removed the options from the card, because the node did not boot with them.
            trial.written_slot == Some(slot.letter())
        };
        if has_failed {
            self.failed = self.trial.take().map(|trial| trial.options);
        }
    }

    /// Starts a trial of the options, unless they are known to be good or to fail.
    pub fn request(&mut self, options: BootOptions) {
        if self.has_failed(&options) || self.is_on_trial(&options) {
            return;
        }
        (self.trial, self.failed) = (None, None);
        // The image boots without options, so that they can always be removed.
        if options == self.good || options == BootOptions::default() {
            self.good = options;
        } else {
            self.trial = Some(OptionsTrial { options, tries_left: MAX_BOOT_TRIES, written_slot: None });
        }
    }

    /// Allows another trial of options that have failed.
    pub fn forget_failure(&mut self) {
        self.failed = None;
    }

    pub fn next_options(&self) -> &BootOptions {
        self.trial.as_ref().map_or(&self.good, |trial| &trial.options)
    }

    /// Records that the card has the options of [`Self::next_options`].
    pub fn record_written(&mut self, slot: Slot) {
        if let Some(trial) = &mut self.trial {
            trial.written_slot = Some(slot.letter());
        }
    }

    /// Keeps the options of the running system, unless the user has asked for others in the meantime.
    pub fn commit(&mut self, booted: &BootOptions) {
        if let Some(trial) = self.trial.take_if(|trial| trial.options == *booted) {
            self.good = trial.options;
        }
    }

    pub fn has_trial(&self) -> bool {
        self.trial.is_some()
    }

    pub fn is_on_trial(&self, options: &BootOptions) -> bool {
        self.trial.as_ref().is_some_and(|trial| trial.options == *options)
    }

    pub fn has_failed(&self, options: &BootOptions) -> bool {
        self.failed.as_ref() == Some(options)
    }
}
