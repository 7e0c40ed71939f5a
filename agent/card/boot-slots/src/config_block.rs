//! The block at the start of `config.txt` that belongs to Bramble: `os_prefix`, and the settings of the slot
//! that it selects. The user's lines follow the block, so they override its settings.
//!
//! The block fits into the first sector of the file, which a card writes completely or not at all. It is padded,
//! so that another block replaces it without moving the user's lines. An included file would not work, because
//! the firmware reads `gpu_mem` and some other settings only from `config.txt`.

use crate::boot_state::Slot;

/// The file in a slot's directory with the lines of its block. A system that has this file supports `tryboot`.
pub const SLOT_SETTINGS_FILE: &str = "config-block.txt";

pub(crate) const SECTOR_SIZE: usize = 512;
/// The checksum of the settings follows. It identifies the lines that the user has not changed.
const HEADER: &str = "# Updates replace this block: ";
const FOOTER: &str = "# End of the block. Add your lines below.";
/// Ends the effect of a filter such as `[pi4]`.
const ALL_FILTER: &str = "[all]";
/// The firmware reads at most 78 characters of a line.
const PADDING_LINE_LENGTH: usize = 72;
/// Bramble's comment in a `config.txt` without a block.
const HEADER_WITHOUT_BLOCK: &str =
    "# Read by the Pi's firmware. The next line selects the slot to boot; updates change it.";
/// Bramble's settings on cards whose `config.txt` was written without a block.
const SETTINGS_WITHOUT_BLOCK: [&str; 8] = [
    "kernel=kernel",
    "initramfs initramfs",
    "dtoverlay=bcm2712-thermal",
    "arm_64bit=1",
    "enable_uart=1",
    "upstream_kernel=1",
    "os_check=0",
    "disable_splash=1",
];

/// The lines of `config.txt` that belong to a system. They fit into the block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSettings(Vec<String>);

impl SlotSettings {
    /// Parses [`SLOT_SETTINGS_FILE`]. Returns `None` if the text names no kernel or does not fit into the block.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let settings = Self(text.lines().map(|line| line.trim().to_owned()).collect());
        let has_kernel = settings.0.iter().any(|line| line.starts_with("kernel="));
        (has_kernel && settings.format_block(Slot::A, 0).len() <= SECTOR_SIZE).then_some(settings)
    }

    /// Takes as many of the first lines as fit into the block, and also returns the other lines. Lines below
    /// a filter stay together. Returns `None` if the first lines name no kernel.
    #[must_use]
    pub fn take_fitting(lines: &[String]) -> Option<(Self, &[String])> {
        let first_filter = lines.iter().position(|line| is_filter(line.as_bytes())).unwrap_or(lines.len());
        let mut counts = std::iter::once(lines.len()).chain((0..=first_filter).rev());
        counts.find_map(|count| Some((Self::parse(&lines[..count].join("\n"))?, &lines[count..])))
    }

    /// Returns the content of [`SLOT_SETTINGS_FILE`].
    #[must_use]
    pub fn to_text(&self) -> String {
        self.0.iter().flat_map(|line| [line, "\n"]).collect()
    }

    /// Returns the block of a new card.
    #[must_use]
    pub fn to_block(&self, slot: Slot) -> String {
        self.format_block(slot, SECTOR_SIZE)
    }

    fn header(&self) -> String {
        format!("{HEADER}{:08x}", crc32fast::hash(self.to_text().as_bytes()))
    }

    /// Returns the block, padded to `length` bytes if it is shorter.
    fn format_block(&self, slot: Slot, length: usize) -> String {
        let mut block =
            format!("{}\nos_prefix={}/\n{}", self.header(), slot.boot_directory(), self.to_text());
        if self.0.iter().rfind(|line| is_filter(line.as_bytes())).is_some_and(|line| line != ALL_FILTER) {
            block.extend([ALL_FILTER, "\n"]);
        }
        let padded_length = length.saturating_sub(FOOTER.len() + 1);
        while block.len() < padded_length {
            let width = (padded_length - block.len()).min(PADDING_LINE_LENGTH) - 1;
            block += &format!("{:width$.width$}\n", "#");
        }
        block + FOOTER + "\n"
    }
}

/// A `config.txt`, divided into Bramble's part and the user's part.
#[derive(Debug)]
pub struct ConfigTxtParts {
    /// The user's lines, including those that the user has changed or added in the block.
    user_lines: Vec<u8>,
    length: usize,
    /// Bramble's lines in a file that has no block.
    settings_without_block: Option<String>,
}

impl ConfigTxtParts {
    /// `known_settings` are the settings of the slots on the card.
    #[must_use]
    pub fn parse(config: &[u8], known_settings: &[SlotSettings]) -> Self {
        let text = config.strip_prefix("\u{feff}".as_bytes()).unwrap_or(config);
        let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
        lines.retain(|line| !line.trim_ascii().starts_with(b"os_prefix="));
        let is_header = |line: &[u8]| line.trim_ascii().starts_with(HEADER.as_bytes());
        let header = lines.iter().position(|line| is_header(line));
        let footer = lines.iter().position(|line| is_line(line, FOOTER));
        let mut settings_without_block = None;
        if let Some((header, footer)) = header.zip(footer).filter(|(header, footer)| header < footer) {
            let original = known_settings.iter().find(|settings| is_line(lines[header], &settings.header()));
            // Without the original, a user's change cannot be distinguished from the block of another version.
            let changes = original.map(|settings| changed_lines(&lines[header + 1..footer], settings));
            lines.splice(header..=footer, changes.unwrap_or_default());
        } else {
            lines.retain(|line| {
                !is_header(line) && !is_line(line, FOOTER) && !is_line(line, HEADER_WITHOUT_BLOCK)
            });
            settings_without_block = Some(remove_bramble_lines(&mut lines, known_settings));
        }
        Self { user_lines: lines.concat(), length: config.len(), settings_without_block }
    }

    /// Returns Bramble's lines if the file has no block.
    #[must_use]
    pub fn settings_without_block(&self) -> Option<&str> {
        self.settings_without_block.as_deref()
    }

    /// Returns the `config.txt` that boots `slot` with `settings`. If possible, only its first sector differs
    /// from the parsed file.
    #[must_use]
    pub fn with_block(&self, slot: Slot, settings: &SlotSettings) -> Vec<u8> {
        let room = self.length.max(SECTOR_SIZE).saturating_sub(self.user_lines.len());
        let mut block = settings.format_block(slot, room);
        if block.len() > room || room > SECTOR_SIZE {
            block = settings.to_block(slot);
        }
        [block.as_bytes(), &self.user_lines].concat()
    }
}

fn is_line(line: &[u8], text: &str) -> bool {
    line.trim_ascii() == text.as_bytes()
}

fn is_filter(line: &[u8]) -> bool {
    line.trim_ascii().starts_with(b"[")
}

/// Returns the lines of a block that are not in the settings from which the block was written.
fn changed_lines<'a>(block: &[&'a [u8]], settings: &SlotSettings) -> Vec<&'a [u8]> {
    let original_lines = || settings.0.iter().map(String::as_str).chain(["", "#", ALL_FILTER]);
    let mut lines = Vec::new();
    let mut is_below_user_filter = false;
    for &line in block {
        let is_changed = !original_lines().any(|original| is_line(line, original));
        // A filter of the user ends at the next filter, even if the settings have the same line.
        if is_changed || (is_below_user_filter && is_filter(line)) {
            lines.push(line);
            if is_filter(line) {
                is_below_user_filter = !is_line(line, ALL_FILTER);
            }
        }
    }
    if is_below_user_filter {
        lines.push(b"[all]\n");
    }
    lines
}

/// Removes the first occurrence of each of Bramble's lines above the first filter. Returns the removed lines.
fn remove_bramble_lines(lines: &mut Vec<&[u8]>, known_settings: &[SlotSettings]) -> String {
    let slot_lines = known_settings
        .iter()
        .flat_map(|settings| settings.0.iter().map(String::as_str).take_while(|l| !is_filter(l.as_bytes())));
    let mut candidates: Vec<&str> = slot_lines.chain(SETTINGS_WITHOUT_BLOCK).collect();
    let mut removed_lines = String::new();
    lines.retain(|line| {
        if is_filter(line) {
            candidates.clear();
        }
        let Some(text) = candidates.iter().copied().find(|text| is_line(line, text)) else { return true };
        candidates.retain(|candidate| *candidate != text);
        removed_lines.extend([text, "\n"]);
        false
    });
    removed_lines
}

#[cfg(test)]
mod tests;
