//! Boot slots of a card: the boot state, the decisions that depend on it, and Bramble's part of `config.txt`.
//!
//! A card has two slots, each with a root partition and a directory of boot files. The firmware boots the
//! slot that `config.txt` names. It neither counts attempts nor checks health, so the initramfs calls
//! [`decide_boot`] to find out how to continue. An update changes the state with [`BootState::begin_update`],
//! [`BootState::stage_update`] and [`BootState::commit`].
//!
//! The state is stored twice, in two sectors before the first partition. They are written alternately, so a
//! torn write loses the last change and never the whole state ([`newest_state`], [`BootState::encode`]).
//! `config.txt` is changed by overwriting its first sector in place ([`ConfigTxtParts`]), since a rename on FAT
//! needs several writes. An update has these steps, in this order, so that the card boots after a power cut
//! at any write:
//!
//! 1. `config.txt` names the good slot. After an update that was staged and never booted, it names the other
//!    one.
//! 2. The state of [`BootState::begin_update`] is written: the spare slot counts as empty until step 4.
//! 3. The root and the boot files of the spare slot are written and synced.
//! 4. The state of [`BootState::stage_update`] is written.
//! 5. The node reboots. The initramfs of the good slot writes `tryboot.txt`, and reboots with the firmware's
//!    one-shot flag `tryboot` ([`TrybootPhase`]). Any reset of the new system leads to the good slot again.
//! 6. When the new system is healthy, `config.txt` names its slot. Then the state of [`BootState::commit`] is
//!    written.
//!
//! If the firmware ignores the flag, or one of the two systems does not support it, `config.txt` names the spare
//! slot in step 5. Then a kernel that fails before it reads the card is not rolled back.
//!
//! Everything except [`card`] is free of I/O. The initramfs and `kube-config` share this crate.

mod boot_decision;
mod boot_state;
pub mod card;
mod config_block;
mod kernel_arguments;
mod os_prefix;
mod partition_table;
#[cfg(test)]
mod tests;

pub use boot_decision::{
    BootAction, BootDecision, RollbackReason, SlotChangeError, TRYBOOT_PROBE_MARKER, TrybootTarget,
    decide_boot,
};
pub use boot_state::{
    BOOT_STATE_OFFSETS, BOOT_STATE_SIZE, BootState, MAX_BOOT_TRIES, Slot, SpareSlot, TrybootPhase,
    newest_state,
};
pub use config_block::{ConfigTxtParts, SLOT_SETTINGS_FILE, SlotSettings};
pub use kernel_arguments::{ADDED_ARGUMENTS_MARKER, added_kernel_arguments, with_kernel_arguments};
pub use os_prefix::{ConfigTxtChange, configured_slot, plan_slot_change};
pub use partition_table::{ByteRange, DATA_DIRECTORIES, DATA_PARTITION_LABEL, PartitionTable};
