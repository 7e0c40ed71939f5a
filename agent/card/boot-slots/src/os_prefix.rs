//! Reads and changes the `os_prefix` line of `config.txt`, which selects the slot that the firmware boots.
//!
//! Users edit this file on any computer. It can have any encoding and either line ending, and the line can be
//! missing or be in several sections.

use crate::boot_state::Slot;

/// How to change `config.txt` so that it selects a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigTxtChange {
    Unchanged,
    /// Overwrite the bytes at these offsets with the slot's letter.
    OverwriteLetters(Vec<usize>),
    /// Replace the file with this content, because an `os_prefix` line is missing or does not name a slot.
    ReplaceFile(Vec<u8>),
}

/// Returns the slot that `config.txt` selects. If it has several `os_prefix` lines, the last one counts, as
/// for the firmware.
#[must_use]
pub fn configured_slot(config: &[u8]) -> Option<Slot> {
    config_lines(config).filter_map(|line| OsPrefix::parse(&line)).last().and_then(|p| p.slot)
}

/// Returns the change that makes `config.txt` select `slot`.
#[must_use]
pub fn plan_slot_change(config: &[u8], slot: Slot) -> ConfigTxtChange {
    let prefixes: Vec<OsPrefix> = config_lines(config).filter_map(|line| OsPrefix::parse(&line)).collect();
    if prefixes.is_empty() || prefixes.iter().any(|p| p.slot.is_none()) {
        return ConfigTxtChange::ReplaceFile(replace_os_prefix(config, slot));
    }
    let wrong_letters: Vec<usize> =
        prefixes.iter().filter(|p| p.slot != Some(slot)).map(|p| p.value_offset + "slot-".len()).collect();
    if wrong_letters.is_empty() {
        ConfigTxtChange::Unchanged
    } else {
        ConfigTxtChange::OverwriteLetters(wrong_letters)
    }
}

/// A line of `config.txt` with its line ending.
struct ConfigLine<'a> {
    offset: usize,
    text: &'a [u8],
}

fn config_lines(config: &[u8]) -> impl Iterator<Item = ConfigLine<'_>> {
    let mut offset = 0;
    config.split_inclusive(|byte| *byte == b'\n').map(move |text| {
        let line = ConfigLine { offset, text };
        offset += text.len();
        line
    })
}

/// An `os_prefix=` line.
struct OsPrefix {
    value_offset: usize,
    /// The slot that the line selects, or `None` if its value is not the directory of a slot.
    slot: Option<Slot>,
}

impl OsPrefix {
    fn parse(line: &ConfigLine<'_>) -> Option<Self> {
        let start = line.text.iter().position(|byte| !byte.is_ascii_whitespace())?;
        let value = line.text[start..].strip_prefix(b"os_prefix=")?;
        let slot = [Slot::A, Slot::B]
            .into_iter()
            .find(|slot| value.trim_ascii_end() == format!("{}/", slot.boot_directory()).as_bytes());
        Some(Self { value_offset: line.offset + start + b"os_prefix=".len(), slot })
    }
}

/// Replaces all `os_prefix` lines. If there is none, adds one at the start, before any section.
fn replace_os_prefix(config: &[u8], slot: Slot) -> Vec<u8> {
    let new_line = format!("os_prefix={}/\n", slot.boot_directory()).into_bytes();
    let mut has_os_prefix = false;
    let mut new_config = Vec::with_capacity(config.len() + new_line.len());
    for line in config_lines(config) {
        if OsPrefix::parse(&line).is_some() {
            has_os_prefix = true;
            new_config.extend_from_slice(&new_line);
        } else {
            new_config.extend_from_slice(line.text);
        }
    }
    if has_os_prefix { new_config } else { [new_line, new_config].concat() }
}
