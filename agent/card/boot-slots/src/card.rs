//! Reads and writes the boot state and `config.txt` of a card.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::boot_state::{BOOT_STATE_OFFSETS, BOOT_STATE_SIZE, BootState, Slot, newest_state};
use crate::os_prefix::{ConfigTxtChange, plan_slot_change};

/// A real `config.txt` has a few KiB. A longer file is refused, so that it cannot fill the memory.
const MAX_CONFIG_TXT_SIZE: u64 = 1 << 20;

/// Reads the boot state of a card, which is a block device or an image file. Returns `None` if neither copy
/// of the state is valid.
///
/// # Errors
/// If the card cannot be read.
pub fn read_boot_state(card: &File) -> io::Result<Option<BootState>> {
    let mut copies = [[0; BOOT_STATE_SIZE]; 2];
    for (copy, offset) in copies.iter_mut().zip(BOOT_STATE_OFFSETS) {
        card.read_exact_at(copy, offset)?;
    }
    Ok(newest_state(&copies))
}

/// Writes the boot state to a card and syncs it.
///
/// # Errors
/// If the card cannot be written.
pub fn write_boot_state(card: &File, state: &BootState) -> io::Result<()> {
    let (offset, block) = state.encode();
    card.write_all_at(&block, offset)?;
    card.sync_all()
}

/// Selects `slot` in `config.txt` for all following boots, and syncs the file. `boot` is the mount point of
/// the boot partition.
///
/// # Errors
/// If the file cannot be read or written.
pub fn set_configured_slot(boot: &Path, slot: Slot) -> io::Result<()> {
    let path = boot.join("config.txt");
    if fs::metadata(&path)?.len() > MAX_CONFIG_TXT_SIZE {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "config.txt is longer than 1 MiB"));
    }
    match plan_slot_change(&fs::read(&path)?, slot) {
        ConfigTxtChange::Unchanged => Ok(()),
        ConfigTxtChange::OverwriteLetters(offsets) => {
            let file = OpenOptions::new().write(true).open(&path)?;
            offsets.iter().try_for_each(|offset| file.write_all_at(&[slot.letter_byte()], *offset as u64))?;
            file.sync_all()
        }
        ConfigTxtChange::ReplaceFile(content) => {
            // The initramfs contains this crate, so it does not depend on `sys` and its async runtime.
            let new_path = boot.join("config.new");
            let mut file = File::create(&new_path)?;
            file.write_all(&content)?;
            file.sync_all()?;
            fs::rename(&new_path, &path)?;
            File::open(boot)?.sync_all()
        }
    }
}
