//! The layout of a Bramble card, and how far its last partition can grow. Free of I/O.

use boot_slots::DATA_PARTITION_LABEL;

pub const SECTOR_SIZE: u64 = 512;
/// The data partition ends at a multiple of this many sectors (1 MiB).
const ALIGNMENT_SECTORS: u32 = 2048;
/// Offset of the ext4 superblock in its partition.
pub const SUPERBLOCK_OFFSET: u64 = 1024;

const BOOT_PARTITION_LABEL: &[u8; 11] = b"BRAMBLE    ";

/// Number of the boot partition. `Slot` has the numbers of the root partitions.
pub const BOOT_PARTITION: u8 = 1;
/// Number of the data partition.
pub const DATA_PARTITION: u8 = 4;

/// Start and length of a partition, in sectors.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionEntry {
    pub start: u32,
    pub sectors: u32,
}

impl PartitionEntry {
    /// Returns the first sector after the partition.
    pub fn end(self) -> u64 {
        u64::from(self.start) + u64::from(self.sectors)
    }
}

/// The first sector of a disk with four partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MasterBootRecord {
    raw: [u8; 512],
    entries: [PartitionEntry; 4],
}

impl MasterBootRecord {
    /// Parses the first sector of a disk. Returns `None` if it has no table with four partitions in ascending
    /// order.
    pub fn parse(raw: &[u8; 512]) -> Option<Self> {
        if raw[510..] != [0x55, 0xaa] {
            return None;
        }
        let mut entries = [PartitionEntry::default(); 4];
        let mut previous_end = 1;
        for (index, entry) in entries.iter_mut().enumerate() {
            let offset = entry_offset(index);
            *entry =
                PartitionEntry { start: read_u32(raw, offset + 8)?, sectors: read_u32(raw, offset + 12)? };
            if raw[offset + 4] == 0 || entry.sectors == 0 || u64::from(entry.start) < previous_end {
                return None;
            }
            previous_end = entry.end();
        }
        Some(Self { raw: *raw, entries })
    }

    /// Returns a partition by its number from 1 to 4.
    pub fn partition(&self, number: u8) -> PartitionEntry {
        self.entries[usize::from(number.clamp(1, 4)) - 1]
    }

    /// Returns a table whose data partition extends to the end of a disk of `sectors`. `None` if it cannot
    /// grow.
    pub fn with_grown_data_partition(&self, sectors: u64) -> Option<Self> {
        let data_partition = self.partition(DATA_PARTITION);
        let available_sectors = sectors.saturating_sub(u64::from(data_partition.start));
        let size =
            u32::try_from(available_sectors).unwrap_or(u32::MAX) / ALIGNMENT_SECTORS * ALIGNMENT_SECTORS;
        if size <= data_partition.sectors {
            return None;
        }
        let mut grown_mbr = self.clone();
        let offset = entry_offset(usize::from(DATA_PARTITION) - 1);
        grown_mbr.raw[offset + 12..offset + 16].copy_from_slice(&size.to_le_bytes());
        grown_mbr.entries[usize::from(DATA_PARTITION) - 1].sectors = size;
        Some(grown_mbr)
    }

    pub fn as_bytes(&self) -> &[u8; 512] {
        &self.raw
    }
}

fn entry_offset(index: usize) -> usize {
    446 + 16 * index
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

/// Checks whether a disk is a Bramble card, by the label of its data partition. If the superblock of that
/// partition is damaged, the label of the boot partition counts, so that the card is still found and
/// repaired. Users can change that label.
pub fn is_bramble_card(boot_sector: &[u8; 512], data: Option<&Ext4Superblock>) -> bool {
    data.map_or(has_boot_label(boot_sector), |data| data.label == *DATA_PARTITION_LABEL)
}

/// Checks whether the first sector of a FAT32 file system has the label of Bramble's boot partition.
pub fn has_boot_label(boot_sector: &[u8; 512]) -> bool {
    boot_sector[71..82] == *BOOT_PARTITION_LABEL
}

/// The fields of an ext4 superblock that are needed to identify and grow a data partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ext4Superblock {
    /// Size of a block in bytes.
    pub block_size: u64,
    pub block_count: u64,
    label: [u8; 16],
}

impl Ext4Superblock {
    /// Returns `None` if it is not the superblock of an ext4 file system.
    pub fn parse(raw: &[u8; 1024]) -> Option<Self> {
        const INCOMPAT_64BIT: u32 = 0x80;
        let log_block_size = read_u32(raw, 24)?;
        if raw[56..58] != [0x53, 0xef] || log_block_size > 6 {
            return None;
        }
        let high =
            if read_u32(raw, 96)? & INCOMPAT_64BIT == 0 { 0 } else { u64::from(read_u32(raw, 0x150)?) };
        Some(Self {
            block_size: 1024 << log_block_size,
            block_count: high << 32 | u64::from(read_u32(raw, 4)?),
            label: raw[120..136].try_into().ok()?,
        })
    }

    /// Returns how many blocks fit in a partition of this size in bytes, if the file system can grow.
    pub fn grown_block_count(&self, partition_size: u64) -> Option<u64> {
        let max_block_count = partition_size / self.block_size;
        (max_block_count > self.block_count).then_some(max_block_count)
    }
}

/// Returns the device name of a partition: `mmcblk0p1` and `nvme0n1p1`, but `sda1` and `vda1`.
pub fn partition_device_name(disk: &str, number: u8) -> String {
    let separator = if disk.ends_with(|c: char| c.is_ascii_digit()) { "p" } else { "" };
    format!("{disk}{separator}{number}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mbr_with_partitions(entries: [(u32, u32); 4]) -> [u8; 512] {
        let mut raw = [0; 512];
        for (index, (start, sectors)) in entries.iter().enumerate() {
            let offset = entry_offset(index);
            raw[offset + 4] = 0x83;
            raw[offset + 8..offset + 12].copy_from_slice(&start.to_le_bytes());
            raw[offset + 12..offset + 16].copy_from_slice(&sectors.to_le_bytes());
        }
        raw[510..].copy_from_slice(&[0x55, 0xaa]);
        raw
    }

    const TEST_PARTITIONS: [(u32, u32); 4] = [(8192, 1000), (10_000, 1000), (20_000, 1000), (30_720, 4096)];

    #[test]
    fn mbr_needs_four_partitions_in_ascending_order() {
        let table = MasterBootRecord::parse(&mbr_with_partitions(TEST_PARTITIONS)).unwrap();
        assert_eq!(table.partition(DATA_PARTITION), PartitionEntry { start: 30_720, sectors: 4096 });
        assert_eq!(MasterBootRecord::parse(&[0; 512]), None);
        let mut overlapping_partitions = TEST_PARTITIONS;
        overlapping_partitions[2].0 = 10_999;
        assert_eq!(MasterBootRecord::parse(&mbr_with_partitions(overlapping_partitions)), None);
        let mut incomplete_partitions = TEST_PARTITIONS;
        incomplete_partitions[3].1 = 0;
        assert_eq!(MasterBootRecord::parse(&mbr_with_partitions(incomplete_partitions)), None);
    }

    #[test]
    fn data_partition_grows_to_the_end_of_the_disk() {
        let table = MasterBootRecord::parse(&mbr_with_partitions(TEST_PARTITIONS)).unwrap();
        let grown_mbr = table.with_grown_data_partition(30_720 + 10_000).unwrap();
        assert_eq!(grown_mbr.partition(DATA_PARTITION), PartitionEntry { start: 30_720, sectors: 8192 });
        assert_eq!(MasterBootRecord::parse(grown_mbr.as_bytes()).as_ref(), Some(&grown_mbr));
        let changed_offsets: Vec<usize> =
            (0..512).filter(|offset| table.as_bytes()[*offset] != grown_mbr.as_bytes()[*offset]).collect();
        assert!(changed_offsets.iter().all(|offset| (506..510).contains(offset)), "{changed_offsets:?}");
        assert_eq!(grown_mbr.with_grown_data_partition(30_720 + 10_000), None, "it has its final size");
    }

    #[test]
    fn growth_is_limited_by_the_disk_and_by_mbr_fields() {
        let table = MasterBootRecord::parse(&mbr_with_partitions(TEST_PARTITIONS)).unwrap();
        for sectors in [0, 30_720, 30_720 + 4096, 30_720 + 4096 + 2047] {
            assert_eq!(table.with_grown_data_partition(sectors), None, "{sectors}");
        }
        let grown_mbr = table.with_grown_data_partition(u64::MAX).unwrap();
        assert_eq!(
            grown_mbr.partition(DATA_PARTITION).sectors,
            u32::MAX / ALIGNMENT_SECTORS * ALIGNMENT_SECTORS
        );
    }

    fn ext4_superblock(log_block_size: u32, low: u32, high: u32, is_64bit: bool, label: &[u8]) -> [u8; 1024] {
        let mut raw = [0; 1024];
        raw[4..8].copy_from_slice(&low.to_le_bytes());
        raw[24..28].copy_from_slice(&log_block_size.to_le_bytes());
        raw[56..58].copy_from_slice(&[0x53, 0xef]);
        raw[96..100].copy_from_slice(&(if is_64bit { 0x80_u32 } else { 0 }).to_le_bytes());
        raw[120..120 + label.len()].copy_from_slice(label);
        raw[0x150..0x154].copy_from_slice(&high.to_le_bytes());
        raw
    }

    #[test]
    fn size_is_read_from_ext4_superblock() {
        let read = |raw: [u8; 1024]| Ext4Superblock::parse(&raw);
        let superblock = read(ext4_superblock(2, 1000, 9, false, b"x")).unwrap();
        assert_eq!((superblock.block_size, superblock.block_count), (4096, 1000));
        assert_eq!(superblock.grown_block_count(4096 * 1000 + 4095), None);
        assert_eq!(superblock.grown_block_count(4096 * 1001), Some(1001));
        assert_eq!(read(ext4_superblock(0, 5, 1, true, b"x")).unwrap().block_count, (1 << 32) + 5);
        assert_eq!(read([0; 1024]), None);
        assert_eq!(read(ext4_superblock(7, 5, 0, false, b"x")), None);
    }

    #[test]
    fn bramble_card_is_identified_by_its_labels() {
        let mut fat = [0; 512];
        fat[71..82].copy_from_slice(BOOT_PARTITION_LABEL);
        let data = Ext4Superblock::parse(&ext4_superblock(2, 1, 0, false, b"bramble-data"));
        let other_partition = Ext4Superblock::parse(&ext4_superblock(2, 1, 0, false, b"bramble-data2"));
        assert!(is_bramble_card(&fat, data.as_ref()));
        assert!(is_bramble_card(&fat, None));
        assert!(!is_bramble_card(&fat, other_partition.as_ref()));
        assert!(
            is_bramble_card(&[0; 512], data.as_ref()),
            "the user changed the label of the boot partition"
        );
        assert!(!is_bramble_card(&[0; 512], None));
    }

    #[test]
    fn partitions_have_the_device_names_of_the_kernel() {
        assert_eq!(partition_device_name("mmcblk0", 2), "mmcblk0p2");
        assert_eq!(partition_device_name("vda", 4), "vda4");
    }
}
