//! Writes the card image: an MBR, the boot state, and the partitions. Also creates the block map, which lists
//! the blocks that have to be written to a card.

use crate::disk::{ext4, fat};
use crate::host::hash;
use crate::schema::{CardLayout, PartitionConfig, PartitionRole};
use anyhow::{Context, Result, bail};
use boot_slots::{BootState, Slot};
use indicatif::ProgressBar;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR_SIZE: u64 = 512;
/// Block size of the block map, as in bmaptool.
const BLOCK_SIZE: u64 = 4096;
const MIB: u64 = 1024 * 1024;
const COPY_BUFFER_SIZE: usize = 1024 * 1024;

/// The files with the file systems of the partitions.
#[derive(Debug)]
pub struct PartitionFiles<'a> {
    pub boot: &'a Path,
    /// The squashfs of slot A.
    pub root: &'a Path,
    pub data: &'a Path,
}

impl PartitionFiles<'_> {
    fn for_role(&self, role: PartitionRole) -> Option<&Path> {
        match role {
            PartitionRole::Boot => Some(self.boot),
            PartitionRole::RootA => Some(self.root),
            PartitionRole::RootB => None,
            PartitionRole::Data => Some(self.data),
        }
    }
}

/// Writes the image. Returns the ranges that have content, as offset and length in bytes.
pub fn write_card_image(
    layout: &CardLayout,
    disk_id: u32,
    parts: &PartitionFiles<'_>,
    path: &Path,
) -> Result<Vec<(u64, u64)>> {
    let card = File::create(path).with_context(|| path.display().to_string())?;
    card.set_len(card_size(layout))?;
    card.write_all_at(&build_mbr(layout, disk_id), 0)?;
    // Only one copy of the boot state is valid. The ranges contain the other one, too, so that zeros replace
    // an old copy on a used card, which could otherwise count as the newer one.
    let (offset, block) = BootState::new(Slot::A).encode();
    card.write_all_at(&block, offset)?;
    let first_partition_start = layout.partitions.iter().map(partition_start).min().unwrap_or(MIB);
    let mut ranges = vec![(0, first_partition_start.min(MIB))];
    for partition in &layout.partitions {
        let role = *partition.role.get_ref();
        let Some(source) = parts.for_role(role) else { continue };
        let room = u64::from(*partition.size_mib.get_ref()) * MIB;
        let length = std::fs::metadata(source)?.len();
        if length > room {
            bail!("the {role:?} file system has {length} bytes, its partition in the layout only {room}");
        }
        copy_sparse(source, &card, partition_start(partition))
            .with_context(|| source.display().to_string())?;
        let used_ranges = match role {
            PartitionRole::Boot => fat::used_fat_ranges(&std::fs::read(source)?)?,
            PartitionRole::Data => ext4::used_ext4_ranges(&std::fs::read(source)?)?,
            PartitionRole::RootA | PartitionRole::RootB => vec![(0, length)],
        };
        ranges.extend(
            used_ranges.into_iter().map(|(offset, length)| (partition_start(partition) + offset, length)),
        );
    }
    card.sync_all()?;
    Ok(ranges)
}

fn partition_start(partition: &PartitionConfig) -> u64 {
    u64::from(*partition.start_mib.get_ref()) * MIB
}

/// Returns the size of the image in bytes.
pub fn card_size(layout: &CardLayout) -> u64 {
    layout
        .partitions
        .iter()
        .map(|p| partition_start(p) + u64::from(*p.size_mib.get_ref()) * MIB)
        .max()
        .unwrap_or(0)
}

/// Copies a file into the image. Skips buffers of zeros, so that the image stays sparse.
fn copy_sparse(source: &Path, card: &File, start: u64) -> Result<()> {
    let mut source = File::open(source)?;
    let mut buffer = vec![0; COPY_BUFFER_SIZE];
    let mut offset = start;
    loop {
        let count = source.read(&mut buffer)?;
        if count == 0 {
            return Ok(());
        }
        if buffer[..count].iter().any(|b| *b != 0) {
            card.write_all_at(&buffer[..count], offset)?;
        }
        offset += count as u64;
    }
}

fn build_mbr(layout: &CardLayout, disk_id: u32) -> [u8; 512] {
    let mut sector = [0; 512];
    sector[440..444].copy_from_slice(&disk_id.to_le_bytes());
    for (partition, entry) in layout.partitions.iter().zip(sector[446..510].as_chunks_mut::<16>().0) {
        let is_boot = *partition.role.get_ref() == PartitionRole::Boot;
        entry[0] = if is_boot { 0x80 } else { 0 };
        // This cylinder, head and sector address means that the sector numbers below are used instead.
        entry[1..4].copy_from_slice(&[0xfe, 0xff, 0xff]);
        entry[4] = if is_boot { 0x0c } else { 0x83 };
        entry[5..8].copy_from_slice(&[0xfe, 0xff, 0xff]);
        let sectors = |mib: u32| mib * u32::try_from(MIB / SECTOR_SIZE).unwrap_or(2048);
        entry[8..12].copy_from_slice(&sectors(*partition.start_mib.get_ref()).to_le_bytes());
        entry[12..16].copy_from_slice(&sectors(*partition.size_mib.get_ref()).to_le_bytes());
    }
    sector[510..512].copy_from_slice(&[0x55, 0xaa]);
    sector
}

/// Creates the block map of an image in bmaptool's format 2.0.
pub fn build_block_map(image: &Path, ranges: &[(u64, u64)]) -> Result<String> {
    let mut file = File::open(image)?;
    let size = file.metadata()?.len();
    let blocks = to_block_ranges(ranges, size.div_ceil(BLOCK_SIZE));
    let mut map = String::new();
    for (first, last) in &blocks {
        file.seek(SeekFrom::Start(first * BLOCK_SIZE))?;
        let (sum, _) = hash::hash_reader((&file).take((last - first + 1) * BLOCK_SIZE))?;
        let numbers = if first == last { first.to_string() } else { format!("{first}-{last}") };
        map += &format!("        <Range chksum=\"{sum}\"> {numbers} </Range>\n");
    }
    let mapped_blocks: u64 = blocks.iter().map(|(first, last)| last - first + 1).sum();
    let zeros = "0".repeat(64);
    let text = format!(
        "<?xml version=\"1.0\" ?>\n<bmap version=\"2.0\">\n    <ImageSize> {size} </ImageSize>\n    <BlockSize> {BLOCK_SIZE} \
         </BlockSize>\n    <BlocksCount> {} </BlocksCount>\n    <MappedBlocksCount> {mapped_blocks} </MappedBlocksCount>\n    \
         <ChecksumType> sha256 </ChecksumType>\n    <BmapFileChecksum> {zeros} </BmapFileChecksum>\n    \
         <BlockMap>\n{map}    </BlockMap>\n</bmap>\n",
        size.div_ceil(BLOCK_SIZE)
    );
    // The file contains its own checksum, which is calculated with zeros in its place.
    let sum = hash::sha256_hex(text.as_bytes());
    Ok(text.replacen(&zeros, &sum, 1))
}

/// Converts byte ranges to ranges of blocks. Adjacent ones are joined.
fn to_block_ranges(ranges: &[(u64, u64)], blocks: u64) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    let mut block_ranges: Vec<(u64, u64)> = ranges
        .iter()
        .filter(|(_, length)| *length > 0)
        .map(|(offset, length)| {
            (offset / BLOCK_SIZE, ((offset + length - 1) / BLOCK_SIZE).min(blocks.saturating_sub(1)))
        })
        .collect();
    block_ranges.sort_unstable();
    for (first, last) in block_ranges {
        match runs.last_mut() {
            Some(run) if first <= run.1 + 1 => run.1 = run.1.max(last),
            _ => runs.push((first, last)),
        }
    }
    runs
}

/// Compresses a file with zstd.
pub fn compress_file(source: &Path, target: &Path, level: i32, bar: &ProgressBar) -> Result<()> {
    let output = File::create(target).with_context(|| target.display().to_string())?;
    let mut encoder = zstd::stream::write::Encoder::new(output, level)?;
    let input = File::open(source)?;
    encoder.set_pledged_src_size(Some(input.metadata()?.len()))?;
    encoder.include_contentsize(true)?;
    encoder.include_checksum(true)?;
    // The output does not depend on the number of threads, unless it is 0.
    encoder.multithread(
        std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(1)),
    )?;
    std::io::copy(&mut bar.wrap_read(input), &mut encoder)?;
    encoder.finish()?.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn block_ranges_cover_exactly_the_byte_ranges(ranges in proptest::collection::vec((0u64..40_000, 0u64..9000), 0..12)) {
            let runs = to_block_ranges(&ranges, 100);
            let in_runs = |block| runs.iter().any(|(first, last)| (*first..=*last).contains(&block));
            for block in 0..100 {
                let (start, end) = (block * BLOCK_SIZE, (block + 1) * BLOCK_SIZE);
                let is_used = ranges.iter().any(|(offset, length)| *length > 0 && *offset < end && offset + length > start);
                prop_assert_eq!(in_runs(block), is_used, "block {}", block);
            }
            prop_assert!(runs.windows(2).all(|w| w[0].1 + 1 < w[1].0));
        }
    }
}
