//! The boot state of a card and its format on disk.

/// Size in bytes of one copy of the boot state: one sector, which a card writes completely or not at all.
pub const BOOT_STATE_SIZE: usize = 512;
/// Byte offsets of the two copies on the card (sectors 64 and 72). They are in different 4 KiB pages, so that
/// writing one never rewrites the other.
pub const BOOT_STATE_OFFSETS: [u64; 2] = [64 * 512, 72 * 512];
/// How often a new system can fail to become healthy before the previous one boots again.
pub const MAX_BOOT_TRIES: u8 = 3;

/// How often the good slot tests `tryboot` before it concludes that the firmware ignores the flag. A power cut
/// also makes a test fail, and must not let a kernel that cannot boot into `config.txt`.
pub(crate) const MAX_TRYBOOT_PROBES: u8 = 3;

const MAGIC: &[u8; 8] = b"BRAMBLE\x1a";
const FORMAT_VERSION: u8 = 1;
/// The last four bytes are the CRC-32 of everything before them.
const CRC_OFFSET: usize = BOOT_STATE_SIZE - 4;

/// One of the two places for a system on a card. Updates write the one that is not running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Slot {
    /// Root on the second partition, boot files in `slot-a/`.
    A,
    /// Root on the third partition, boot files in `slot-b/`.
    B,
}

impl Slot {
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    /// `a` or `b`, as in `bramble.slot=a` on the kernel's command line.
    #[must_use]
    pub fn letter(self) -> char {
        char::from(self.letter_byte())
    }

    #[must_use]
    pub fn from_letter(letter: &str) -> Option<Self> {
        match letter {
            "a" => Some(Self::A),
            "b" => Some(Self::B),
            _ => None,
        }
    }

    /// Returns the slot that the kernel was booted from, which its command line names as `bramble.slot=`.
    #[must_use]
    pub fn from_cmdline(cmdline: &str) -> Option<Self> {
        cmdline
            .split_ascii_whitespace()
            .filter_map(|word| word.strip_prefix("bramble.slot="))
            .next_back()
            .and_then(Self::from_letter)
    }

    /// Name of the directory with the slot's kernel and other boot files on the boot partition.
    #[must_use]
    pub fn boot_directory(self) -> &'static str {
        match self {
            Self::A => "slot-a",
            Self::B => "slot-b",
        }
    }

    #[must_use]
    pub fn root_partition_number(self) -> u8 {
        match self {
            Self::A => 2,
            Self::B => 3,
        }
    }

    pub(crate) fn letter_byte(self) -> u8 {
        match self {
            Self::A => b'a',
            Self::B => b'b',
        }
    }

    fn from_letter_byte(byte: u8) -> Option<Self> {
        match byte {
            b'a' => Some(Self::A),
            b'b' => Some(Self::B),
            _ => None,
        }
    }
}

impl std::fmt::Display for Slot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.letter())
    }
}

/// Content of the spare slot, which is the one that is not [`BootState::good`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpareSlot {
    /// No complete system: the slot was never written, or an update was interrupted.
    Empty,
    /// A complete system that is not on trial: the version before the last update, or one that a fallback
    /// left.
    Complete,
    /// A complete system that was staged and has not become healthy yet.
    Trial {
        /// Remaining boots. 0 during the last one, and after all of them failed.
        tries_left: u8,
    },
}

/// The progress of a trial with the firmware's `tryboot`, during which `config.txt` selects the good slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrybootPhase {
    /// There is no trial, or `config.txt` selects the slot that is on trial.
    Off,
    /// The next boot of the good slot starts an attempt of the spare slot.
    Requested,
    /// The good slot has started an attempt, and the spare slot has not read the card since then.
    Started,
    /// The good slot has started itself with `tryboot`, to find out whether the firmware supports the flag.
    Probing { probes_left: u8 },
}

impl TrybootPhase {
    /// Versions without `tryboot` ignore these bytes, and write zeros.
    fn encode(self) -> [u8; 2] {
        match self {
            Self::Off => [0, 0],
            Self::Requested => [1, 0],
            Self::Started => [2, 0],
            Self::Probing { probes_left } => [3, probes_left],
        }
    }

    fn decode(bytes: [u8; 2]) -> Self {
        match bytes {
            [1, _] => Self::Requested,
            [2, _] => Self::Started,
            [3, probes_left] => Self::Probing { probes_left },
            _ => Self::Off,
        }
    }
}

/// Which slot is good, and what the other one holds. The state survives updates, since it is stored outside
/// of all partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BootState {
    /// Increases with each write. Of the two copies, the one with the higher generation is valid.
    pub generation: u64,
    /// The slot that became healthy last.
    pub good: Slot,
    pub spare: SpareSlot,
    pub tryboot: TrybootPhase,
}

impl BootState {
    /// The state of a new card, which has a system in one slot.
    #[must_use]
    pub fn new(good: Slot) -> Self {
        Self { generation: 1, good, spare: SpareSlot::Empty, tryboot: TrybootPhase::Off }
    }

    /// Returns the state with these values and the next generation, and without `tryboot`.
    pub(crate) fn next(self, good: Slot, spare: SpareSlot) -> Self {
        Self { generation: self.generation.saturating_add(1), good, spare, tryboot: TrybootPhase::Off }
    }

    /// Returns the offset of the copy that this generation overwrites, and its bytes.
    #[must_use]
    pub fn encode(&self) -> (u64, [u8; BOOT_STATE_SIZE]) {
        let mut block = [0; BOOT_STATE_SIZE];
        let (trial, tries, complete) = match self.spare {
            SpareSlot::Empty => (b'-', 0, 0),
            SpareSlot::Complete => (b'-', 0, 1),
            SpareSlot::Trial { tries_left } => (self.good.other().letter_byte(), tries_left, 1),
        };
        block[..8].copy_from_slice(MAGIC);
        block[8..16].copy_from_slice(&self.generation.to_le_bytes());
        block[16..21].copy_from_slice(&[FORMAT_VERSION, self.good.letter_byte(), trial, tries, complete]);
        block[21..23].copy_from_slice(&self.tryboot.encode());
        let crc = crc32fast::hash(&block[..CRC_OFFSET]);
        block[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        (BOOT_STATE_OFFSETS[usize::from(self.generation % 2 == 1)], block)
    }

    /// Decodes one copy. Returns `None` if it was never written, is damaged, or has an unknown format
    /// version.
    #[must_use]
    pub fn decode(block: &[u8; BOOT_STATE_SIZE]) -> Option<Self> {
        let (body, crc) = block.split_at(CRC_OFFSET);
        if &body[..8] != MAGIC || crc32fast::hash(body).to_le_bytes() != crc {
            return None;
        }
        let generation = u64::from_le_bytes(body[8..16].try_into().ok()?);
        let &[FORMAT_VERSION, good, trial, tries_left, complete] = &body[16..21] else { return None };
        let good = Slot::from_letter_byte(good)?;
        let spare = match (Slot::from_letter_byte(trial), complete) {
            (Some(slot), 1) if slot == good.other() && tries_left <= MAX_BOOT_TRIES => {
                SpareSlot::Trial { tries_left }
            }
            (None, 1) => SpareSlot::Complete,
            (None, 0) => SpareSlot::Empty,
            _ => return None,
        };
        Some(Self { generation, good, spare, tryboot: TrybootPhase::decode([body[21], body[22]]) })
    }
}

/// Decodes both copies and returns the one with the higher generation.
#[must_use]
pub fn newest_state(copies: &[[u8; BOOT_STATE_SIZE]; 2]) -> Option<BootState> {
    copies.iter().filter_map(BootState::decode).max_by_key(|state| state.generation)
}
