//! Reads and writes the boot state, `config.txt` and `tryboot.txt` of a card.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::boot_decision::{TRYBOOT_PROBE_MARKER, TrybootTarget};
use crate::boot_state::{BOOT_STATE_OFFSETS, BOOT_STATE_SIZE, BootState, Slot, newest_state};
use crate::config_block::{ConfigTxtParts, SECTOR_SIZE, SLOT_SETTINGS_FILE, SlotSettings};
use crate::os_prefix::{ConfigTxtChange, plan_slot_change};

/// A real `config.txt` has a few KiB. A longer file is refused, so that it cannot fill the memory.
const MAX_CONFIG_TXT_SIZE: u64 = 1 << 20;
const CONFIG_FILE: &str = "config.txt";
/// A copy of `config.txt` from before the last change that moved the user's lines.
const CONFIG_BACKUP_FILE: &str = "config.bak";
const TRYBOOT_FILE: &str = "tryboot.txt";
/// In the directory of a slot without [`SLOT_SETTINGS_FILE`]: its lines from before `config.txt` had a block.
const SAVED_SETTINGS_FILE: &str = "config-saved.txt";
/// In the directory of the good slot: the kernel command line of a probe.
const PROBE_CMDLINE_FILE: &str = "probe.txt";
/// With these lines, firmware from July 2025 on resets a board whose kernel hangs. Older firmware ignores the
/// setting. A probe has the lines too: if they stop every kernel, the update gets a trial without them.
const TRYBOOT_LINES: &str = "\n[all]\nkernel_watchdog_timeout=180\n";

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

/// Whether the system in a slot can run a trial with `tryboot`. The agent of an older system would commit the
/// trial without selecting its slot in `config.txt`.
#[must_use]
pub fn supports_tryboot(boot: &Path, slot: Slot) -> bool {
    read_settings(boot, slot, SLOT_SETTINGS_FILE).is_some()
}

/// Writes and syncs `tryboot.txt`: the user's lines of `config.txt`, with the settings of the target's slot.
///
/// # Errors
/// If the slot does not support `tryboot`, or a file cannot be read or written.
pub fn write_tryboot_txt(boot: &Path, target: TrybootTarget) -> io::Result<()> {
    let (TrybootTarget::Trial(slot) | TrybootTarget::Probe(slot)) = target;
    let settings = read_settings(boot, slot, SLOT_SETTINGS_FILE)
        .ok_or_else(|| io::Error::other(format!("slot {slot} has no valid {SLOT_SETTINGS_FILE}")))?;
    let mut text = parse_config(boot, &read_config(boot)?).with_block(slot, &settings);
    text.extend(TRYBOOT_LINES.bytes());
    if target == TrybootTarget::Probe(slot) {
        let directory = boot.join(slot.boot_directory());
        let cmdline = fs::read(directory.join("cmdline.txt"))?;
        write_synced(
            &directory,
            PROBE_CMDLINE_FILE,
            &[TRYBOOT_PROBE_MARKER.as_bytes(), b" ", &cmdline].concat(),
        )?;
        text.extend(format!("cmdline={PROBE_CMDLINE_FILE}\n").bytes());
    }
    write_synced(boot, TRYBOOT_FILE, &text)
}

/// Selects `slot` and its settings in `config.txt` for all following boots, syncs the file, and removes
/// `tryboot.txt`. `boot` is the mount point of the boot partition.
///
/// # Errors
/// If the file cannot be read or written.
pub fn set_configured_slot(boot: &Path, slot: Slot) -> io::Result<()> {
    let config = read_config(boot)?;
    let parts = parse_config(boot, &config);
    let has_block = parts.settings_without_block().is_none();
    let settings = read_settings(boot, slot, SLOT_SETTINGS_FILE)
        .or_else(|| read_settings(boot, slot, SAVED_SETTINGS_FILE).filter(|_| has_block));
    if let Some(settings) = settings {
        let other_directory = boot.join(slot.other().boot_directory());
        if let Some(old_settings) = parts.settings_without_block().filter(|_| other_directory.exists()) {
            write_synced(&other_directory, SAVED_SETTINGS_FILE, old_settings.as_bytes())?;
        }
        replace_config(boot, &config, &parts.with_block(slot, &settings))?;
    } else {
        set_os_prefix(boot, &config, slot)?;
    }
    // The firmware reads these files only after `/init` has written them again, so errors do not matter.
    let _ = fs::remove_file(boot.join(TRYBOOT_FILE));
    for slot in [Slot::A, Slot::B] {
        let _ = fs::remove_file(boot.join(slot.boot_directory()).join(PROBE_CMDLINE_FILE));
    }
    Ok(())
}

/// Replaces the content of a file without a rename, which needs several writes on FAT. The change is atomic
/// if only the first sector differs. The size is stored in another sector than the content, so the file first
/// grows by empty lines, and shrinks only after the new content is on the card. The caller syncs the new size.
///
/// # Errors
/// If the file cannot be written.
pub fn overwrite_in_place(file: &File, content: &[u8]) -> io::Result<()> {
    let old_length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let length = old_length.max(content.len());
    file.write_all_at(&vec![b'\n'; length - old_length], old_length as u64)?;
    file.sync_all()?;
    let mut bytes = content.to_vec();
    bytes.resize(length, b'\n');
    file.write_all_at(&bytes, 0)?;
    file.sync_all()?;
    file.set_len(content.len() as u64)
}

fn read_config(boot: &Path) -> io::Result<Vec<u8>> {
    let path = boot.join(CONFIG_FILE);
    if fs::metadata(&path)?.len() > MAX_CONFIG_TXT_SIZE {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "config.txt is longer than 1 MiB"));
    }
    fs::read(path)
}

/// Returns `None` if the file is missing or damaged, because that must not prevent a fallback to the slot.
fn read_settings(boot: &Path, slot: Slot, name: &str) -> Option<SlotSettings> {
    SlotSettings::parse(&fs::read_to_string(boot.join(slot.boot_directory()).join(name)).ok()?)
}

fn parse_config(boot: &Path, config: &[u8]) -> ConfigTxtParts {
    let files = [Slot::A, Slot::B].map(|slot| [(slot, SLOT_SETTINGS_FILE), (slot, SAVED_SETTINGS_FILE)]);
    let settings = files.into_iter().flatten().filter_map(|(slot, name)| read_settings(boot, slot, name));
    ConfigTxtParts::parse(config, &settings.collect::<Vec<_>>())
}

fn replace_config(boot: &Path, old_config: &[u8], new_config: &[u8]) -> io::Result<()> {
    if old_config == new_config {
        return Ok(());
    }
    // A power cut during a write of several sectors can damage the user's lines, so the old file is saved first. The block
    // that selects the slot is safe, because it fits into the first sector.
    if old_config.iter().skip(SECTOR_SIZE).ne(new_config.iter().skip(SECTOR_SIZE)) {
        write_synced(boot, CONFIG_BACKUP_FILE, old_config)?;
    }
    let file = OpenOptions::new().write(true).open(boot.join(CONFIG_FILE))?;
    overwrite_in_place(&file, new_config)?;
    file.sync_all()
}

fn write_synced(directory: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(directory.join(name))?;
    file.write_all(content)?;
    file.sync_all()?;
    File::open(directory)?.sync_all()
}

/// Selects a slot whose settings are unknown.
fn set_os_prefix(boot: &Path, config: &[u8], slot: Slot) -> io::Result<()> {
    match plan_slot_change(config, slot) {
        ConfigTxtChange::Unchanged => Ok(()),
        ConfigTxtChange::OverwriteLetters(offsets) => {
            let file = OpenOptions::new().write(true).open(boot.join(CONFIG_FILE))?;
            offsets.iter().try_for_each(|offset| file.write_all_at(&[slot.letter_byte()], *offset as u64))?;
            file.sync_all()
        }
        ConfigTxtChange::ReplaceFile(content) => replace_config(boot, config, &content),
    }
}
