//! The partition table of a Bramble card.

use crate::boot_state::Slot;

/// Volume label of the data partition, which identifies a Bramble card. The boot partition's label does not,
/// because users can change it.
pub const DATA_PARTITION_LABEL: &[u8; 16] = b"bramble-data\0\0\0\0";

/// Directories of the data partition that `/init` mounts over those of the root, with their permissions.
/// Files of the image in these directories are hidden on a running node.
pub const DATA_DIRECTORIES: [(&str, u32); 4] =
    [("var", 0o755), ("root", 0o700), ("home", 0o755), ("srv", 0o755)];

/// A range of bytes on a card.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteRange {
    pub start: u64,
    pub len: u64,
}

/// The partitions of a card. It has four in an MBR, since the firmware of a Pi 2 or 3 reads nothing else.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionTable {
    /// FAT32 with boot files and settings.
    pub boot: ByteRange,
    /// Squashfs with the root of slot A.
    pub root_a: ByteRange,
    pub root_b: ByteRange,
    /// Ext4 with everything that a node writes.
    pub data: ByteRange,
}

/// The first partition cannot start earlier, because the boot state is before it.
const MIN_PARTITION_START: u64 = 1 << 20;

impl PartitionTable {
    /// Parses the first sector of a card. Returns `None` if it is not the partition table of a Bramble card.
    #[must_use]
    pub fn parse(sector: &[u8; 512]) -> Option<Self> {
        if sector[510..] != [0x55, 0xaa] {
            return None;
        }
        let entry = |number: usize| {
            let entry = &sector[446 + 16 * (number - 1)..446 + 16 * number];
            let read_u32 = |offset: usize| {
                entry[offset..offset + 4].try_into().map(u32::from_le_bytes).ok().map(u64::from)
            };
            let range = ByteRange { start: read_u32(8)? * 512, len: read_u32(12)? * 512 };
            (range.start >= MIN_PARTITION_START && range.len > 0).then_some((entry[4], range))
        };
        let [(fat, boot), (a, root_a), (b, root_b), (d, data)] = [entry(1)?, entry(2)?, entry(3)?, entry(4)?];
        let types_match = matches!(fat, 0x0b | 0x0c) && [a, b, d].iter().all(|kind| *kind == 0x83);
        let do_not_overlap =
            [boot, root_a, root_b, data].windows(2).all(|pair| pair[0].start + pair[0].len <= pair[1].start);
        (types_match && do_not_overlap).then_some(Self { boot, root_a, root_b, data })
    }

    #[must_use]
    pub fn root_partition(&self, slot: Slot) -> ByteRange {
        match slot {
            Slot::A => self.root_a,
            Slot::B => self.root_b,
        }
    }
}
