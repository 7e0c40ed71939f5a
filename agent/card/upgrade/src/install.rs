//! Installs a bundle in the slot that is not running. The order of the writes makes a power cut harmless; the
//! crate `boot-slots` explains it.

use std::io::Read;

use boot_slots::{BootState, Slot, SlotChangeError};
use update_bundle::{
    BundleFile, BundleManifest, BundleReadError, BundleSink, SystemVersion, TrustedKeys, UpdateKeyError,
};

use crate::card::{CardError, CardStorage, card_io_error, require_boot_state};
use crate::releases::ReleaseLookupError;
use crate::source::BundleSourceError;

/// The running system. An update has to be for the same board and architecture.
#[derive(Clone, Debug)]
pub(crate) struct RunningSystem {
    pub(crate) slot: Slot,
    pub(crate) board: String,
    pub(crate) arch: String,
    pub(crate) version: String,
    /// Accept an update that is older than `version`.
    pub(crate) allow_older: bool,
}

/// Why the slots of a card were not changed.
#[derive(Debug, thiserror::Error)]
pub enum UpgradeError {
    #[error(transparent)]
    Card(#[from] CardError),
    #[error(transparent)]
    SlotChange(#[from] SlotChangeError),
    #[error(transparent)]
    Keys(#[from] UpdateKeyError),
    #[error(transparent)]
    Source(#[from] BundleSourceError),
    #[error(transparent)]
    Bundle(#[from] BundleReadError),
    #[error(transparent)]
    Lookup(#[from] ReleaseLookupError),
    #[error(transparent)]
    Mismatch(#[from] UpdateMismatch),
    #[error("the update's kernel command line {0}")]
    InvalidCmdline(&'static str),
    #[error(
        "the card does not hold what was written to it ({file}): it is wearing out or not genuine; replace it. The \
         running system was not touched"
    )]
    DefectiveCard { file: String },
    #[error("the update was stopped")]
    Stopped(#[from] tokio::task::JoinError),
    #[error("the thread that installs the update failed")]
    InstallationThread(#[source] std::io::Error),
}

/// Why an update cannot be installed on this system.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateMismatch {
    #[error("this update is for {theirs}, this is {ours}: get the bundle made for {ours}")]
    WrongTarget { theirs: String, ours: String },
    #[error(
        "this update is version {theirs}, older than {ours} which runs; \
         `kube-config upgrade --allow-older` takes it all the same"
    )]
    OlderVersion { theirs: String, ours: String },
    #[error("this update does not fit: its {what} is {need} MiB and the card has room for {room} MiB")]
    TooLarge { what: &'static str, need: u64, room: u64 },
}

impl RunningSystem {
    pub(crate) fn validate_update(&self, update: &BundleManifest) -> Result<(), UpdateMismatch> {
        if update.board != self.board {
            return Err(UpdateMismatch::WrongTarget {
                theirs: update.board.clone(),
                ours: self.board.clone(),
            });
        }
        if update.arch != self.arch {
            return Err(UpdateMismatch::WrongTarget { theirs: update.arch.clone(), ours: self.arch.clone() });
        }
        let is_older =
            SystemVersion::parse(&update.version).is_older_than(&SystemVersion::parse(&self.version));
        if is_older && !self.allow_older {
            return Err(UpdateMismatch::OlderVersion {
                theirs: update.version.clone(),
                ours: self.version.clone(),
            });
        }
        Ok(())
    }
}

/// Writes an update to the slot that is not running, verifies it on the card, and selects it for the next
/// boot. `progress` is called with the number of written bytes and of all bytes. After an error, the running
/// system stays selected.
pub(crate) fn install_bundle(
    input: impl Read,
    keys: &TrustedKeys,
    system: &RunningSystem,
    card: &mut impl CardStorage,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BundleManifest, UpgradeError> {
    let state = card.read_state().map_err(card_io_error("read the boot state"))?;
    let state = state.unwrap_or(BootState::new(system.slot));
    let mut installer = SlotInstaller {
        card,
        system,
        state,
        cmdline: Vec::new(),
        written_bytes: 0,
        total_bytes: 0,
        progress,
    };
    let update = update_bundle::read_bundle(input, keys, &mut installer)?;
    installer.verify_and_activate(&update)?;
    Ok(update)
}

/// Reads only the manifest of a bundle. Fails if the update is not for this system.
pub(crate) fn read_manifest(
    input: impl Read,
    keys: &TrustedKeys,
    system: &RunningSystem,
) -> Result<BundleManifest, UpgradeError> {
    let manifest = update_bundle::read_signed_manifest(input, keys)?;
    system.validate_update(&manifest)?;
    Ok(manifest)
}

struct SlotInstaller<'a, C> {
    card: &'a mut C,
    system: &'a RunningSystem,
    state: BootState,
    cmdline: Vec<u8>,
    written_bytes: u64,
    total_bytes: u64,
    progress: &'a mut dyn FnMut(u64, u64),
}

/// The kernel does not accept a longer command line.
const MAX_CMDLINE_LENGTH: u64 = 2048;

impl<C: CardStorage> SlotInstaller<'_, C> {
    fn target_slot(&self) -> Slot {
        self.system.slot.other()
    }

    fn check_capacity(&mut self, update: &BundleManifest) -> Result<(), UpgradeError> {
        let room = self
            .card
            .slot_capacity(self.target_slot())
            .map_err(card_io_error("determine the card's free space"))?;
        let root = update.root_file().map_or(0, |file| file.size);
        let mib = |bytes: u64| bytes.div_ceil(1 << 20);
        for (content_name, need, room) in
            [("root filesystem", root, room.root), ("boot files", update.boot_files_size(), room.boot)]
        {
            if need > room {
                return Err(UpdateMismatch::TooLarge {
                    what: content_name,
                    need: mib(need),
                    room: room >> 20,
                }
                .into());
            }
        }
        Ok(())
    }

    fn verify_and_activate(&mut self, update: &BundleManifest) -> Result<(), UpgradeError> {
        let spare = self.target_slot();
        self.card.sync_slot(spare).map_err(card_io_error("write the update to the card"))?;
        for file in update.files.iter().filter(|file| !is_cmdline_file(file)) {
            let card_file = self
                .card
                .measure_on_card(spare, file)
                .map_err(card_io_error("read the update back from the card"))?;
            if card_file != *file {
                return Err(UpgradeError::DefectiveCard { file: file.name.clone() });
            }
        }
        Ok(start_trial(self.card, self.state.stage_update())?)
    }
}

/// Writes the state of a staged trial, and makes the next boot start the trial.
fn start_trial(card: &mut impl CardStorage, staged: BootState) -> Result<(), CardError> {
    let spare = staged.good.other();
    if card.supports_tryboot(staged.good) && card.supports_tryboot(spare) {
        return card.write_state(&staged.with_tryboot()).map_err(card_io_error("write the boot state"));
    }
    // The boot state is changed first, so that the firmware never boots a slot whose trial is not recorded.
    card.write_state(&staged).map_err(card_io_error("write the boot state"))?;
    card.select_slot(spare).map_err(card_io_error("select the new system in config.txt"))
}

/// Makes `config.txt` select the good slot of `next`, and writes that state. After a power cut between the two
/// writes, the trial is still pending.
fn end_trial(card: &mut impl CardStorage, next: BootState) -> Result<(), CardError> {
    card.select_slot(next.good).map_err(card_io_error("write config.txt"))?;
    card.write_state(&next).map_err(card_io_error("write the boot state"))
}

fn is_cmdline_file(file: &BundleFile) -> bool {
    file.boot_path() == Some("cmdline.txt")
}

impl<C: CardStorage> BundleSink for SlotInstaller<'_, C> {
    type Error = UpgradeError;

    fn accept_manifest(&mut self, update: &BundleManifest) -> Result<(), UpgradeError> {
        self.system.validate_update(update)?;
        self.check_capacity(update)?;
        self.total_bytes = update.total_size();
        let new_state = self.state.begin_update(self.system.slot)?;
        self.card.select_slot(self.system.slot).map_err(card_io_error("write config.txt"))?;
        self.card.write_state(&new_state).map_err(card_io_error("write the boot state"))?;
        self.state = new_state;
        self.card
            .clear_boot_files(self.target_slot())
            .map_err(card_io_error("delete the boot files of the other slot"))?;
        Ok(())
    }

    fn write_chunk(&mut self, file: &BundleFile, offset: u64, bytes: &[u8]) -> Result<(), UpgradeError> {
        let spare = self.target_slot();
        match file.boot_path() {
            Some(_) if is_cmdline_file(file) => {
                if file.size > MAX_CMDLINE_LENGTH {
                    return Err(UpgradeError::InvalidCmdline("is too long"));
                }
                self.cmdline.extend_from_slice(bytes);
            }
            Some(path) => {
                self.card
                    .write_boot_file(spare, path, offset, bytes)
                    .map_err(card_io_error(format!("write {path} to the card")))?;
            }
            None => {
                if offset == 0 {
                    // The boot files are complete, and the root takes minutes. Linux writes the directory
                    // entries of new files only after half a minute. A power cut before that would leave lost
                    // clusters on the FAT partition.
                    self.card.sync_slot(spare).map_err(card_io_error("write the boot files to the card"))?;
                }
                self.card
                    .write_root_partition(spare, offset, bytes)
                    .map_err(card_io_error("write the root filesystem to the card"))?;
            }
        }
        self.written_bytes += bytes.len() as u64;
        (self.progress)(self.written_bytes, self.total_bytes);
        Ok(())
    }

    fn finish_file(&mut self, file: &BundleFile) -> Result<(), UpgradeError> {
        if !is_cmdline_file(file) {
            return Ok(());
        }
        let cmdline = set_cmdline_slot(&self.cmdline, self.target_slot())
            .ok_or(UpgradeError::InvalidCmdline("has no bramble.slot="))?;
        let running_cmdline = self
            .card
            .read_cmdline(self.system.slot)
            .map_err(card_io_error("read cmdline.txt of the running system"))?;
        let added_arguments = boot_slots::added_kernel_arguments(&running_cmdline);
        let cmdline = boot_slots::with_kernel_arguments(&cmdline, &added_arguments);
        self.card
            .write_boot_file(self.target_slot(), "cmdline.txt", 0, cmdline.as_bytes())
            .map_err(card_io_error("write cmdline.txt to the card"))?;
        Ok(())
    }
}

/// Sets `bramble.slot=` in a kernel command line. A bundle cannot know into which slot it will be installed.
fn set_cmdline_slot(cmdline: &[u8], slot: Slot) -> Option<String> {
    let text = std::str::from_utf8(cmdline).ok()?;
    let mut has_slot = false;
    let words = text.split_ascii_whitespace().map(|word| {
        if word.starts_with("bramble.slot=") {
            has_slot = true;
            return format!("bramble.slot={slot}");
        }
        word.to_owned()
    });
    let line = words.collect::<Vec<_>>().join(" ") + "\n";
    has_slot.then_some(line)
}

/// Selects the other system for the next boot, and returns its slot.
pub(crate) fn select_other_slot(card: &mut impl CardStorage, running: Slot) -> Result<Slot, UpgradeError> {
    let state = read_boot_state(card)?;
    let (slot, next) = state.fall_back(running)?;
    if running == state.good {
        start_trial(card, next)?;
    } else {
        end_trial(card, next)?;
    }
    Ok(slot)
}

/// Makes the running system the one to keep. Returns false if it already is.
pub(crate) fn commit_running_slot(card: &mut impl CardStorage, running: Slot) -> Result<bool, UpgradeError> {
    let Some(next) = read_boot_state(card)?.commit(running) else { return Ok(false) };
    end_trial(card, next)?;
    Ok(true)
}

fn read_boot_state(card: &mut impl CardStorage) -> Result<BootState, CardError> {
    require_boot_state(card.read_state().map_err(card_io_error("read the boot state"))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slot_is_set_in_the_kernel_command_line() {
        let line = set_cmdline_slot(b"console=tty0 bramble.slot=a rootwait", Slot::B).unwrap();
        assert_eq!(line, "console=tty0 bramble.slot=b rootwait\n");
        assert_eq!(set_cmdline_slot(b"quiet", Slot::B), None);
    }
}
