//! Reads a log of everything that a guest has written to its card, and creates the cards that power cuts at
//! different moments would leave.
//!
//! QEMU's `blklogwrites` driver records every write and every flush in the format of Linux's dm-log-writes.
//! After a power cut, everything that was written before the last flush is on the card. Of later writes, a
//! real card may have stored any part. One recorded run therefore allows any number of simulated power cuts.
//! They are harsher than killing QEMU, because the host's page cache would keep all writes.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rand::RngExt;

const LOG_MAGIC: u64 = 0x006a_7366_7773_6872;
const FLUSH_FLAG: u64 = 1;
const FUA_FLAG: u64 = 2;
const DISCARD_FLAG: u64 = 4;
/// QEMU's virtio disks never write more than this at once.
const MAX_WRITE_SIZE: u64 = 1 << 30;

/// A write, flush or discard that the guest has requested.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WriteLogEntry {
    /// Position on the card, in bytes.
    card_range: Range<u64>,
    flags: u64,
    /// Position of the written data in the log, in bytes.
    data_offset: u64,
}

/// All writes of a guest to its card during one run.
#[derive(Debug)]
pub struct WriteLog {
    log: File,
    entries: Vec<WriteLogEntry>,
}

/// Describes a simulated power cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimulatedPowerCut {
    /// Index of the first entry after the power cut.
    pub entry_index: usize,
    /// Number of writes since the last flush.
    pub unflushed: usize,
    /// Number of unflushed writes that are on the card after the power cut.
    pub stored: usize,
}

impl WriteLog {
    /// Reads a log. An incomplete entry at its end is ignored, because the guest may have been switched off.
    pub fn read(path: &Path) -> Result<Self> {
        let log = File::open(path).with_context(|| path.display().to_string())?;
        let size = log.metadata()?.len();
        let read_u64 = |offset: u64| -> Result<u64> {
            let mut bytes = [0; 8];
            log.read_exact_at(&mut bytes, offset)?;
            Ok(u64::from_le_bytes(bytes))
        };
        ensure!(read_u64(0)? == LOG_MAGIC, "{} is not a dm-log-writes log", path.display());
        let sector_size = read_u64(24)? & 0xffff_ffff;
        ensure!(
            sector_size.is_power_of_two() && sector_size >= 512,
            "the log has an invalid sector size of {sector_size} bytes"
        );
        let (mut entries, mut offset) = (Vec::new(), sector_size);
        while offset + sector_size <= size {
            let (start, count, flags) = (read_u64(offset)?, read_u64(offset + 8)?, read_u64(offset + 16)?);
            let bytes = count.saturating_mul(sector_size);
            ensure!(
                bytes <= MAX_WRITE_SIZE,
                "entry {} of the log writes {bytes} bytes, which is too much",
                entries.len()
            );
            let data = offset + sector_size;
            let end = data + if flags & DISCARD_FLAG == 0 { bytes } else { 0 };
            if end > size {
                break;
            }
            let start = start * sector_size;
            entries.push(WriteLogEntry { card_range: start..start + bytes, flags, data_offset: data });
            offset = end;
        }
        Ok(Self { log, entries })
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Index of the first entry that was recorded when the log already had this size in bytes.
    pub fn first_entry_after(&self, log_size: u64) -> usize {
        self.entries.partition_point(|entry| entry.data_offset <= log_size)
    }

    /// Indexes of the entries in `entry_range` that write to these bytes of the card.
    pub fn entries_that_write_to(&self, entry_range: Range<usize>, card_range: &Range<u64>) -> Vec<usize> {
        let overlaps = |i: &usize| {
            self.entries[*i].card_range.start < card_range.end
                && card_range.start < self.entries[*i].card_range.end
        };
        entry_range.filter(|i| overlaps(i)).collect()
    }

    /// Writes to `card` what a power cut before this entry would leave. `card` must have the content that it
    /// had before the recorded run. Each write since the last flush is applied with a probability of 50 %.
    pub fn simulate_power_cut(
        &self,
        card: &File,
        entry_index: usize,
        rng: &mut impl RngExt,
    ) -> Result<SimulatedPowerCut> {
        let first_unflushed = self.entries[..entry_index]
            .iter()
            .rposition(|e| e.flags & FLUSH_FLAG != 0)
            .map_or(0, |last| last + 1);
        let mut cut = SimulatedPowerCut { entry_index, unflushed: 0, stored: 0 };
        for (i, entry) in self.entries[..entry_index].iter().enumerate() {
            if entry.card_range.is_empty() || entry.flags & DISCARD_FLAG != 0 {
                continue;
            }
            if i >= first_unflushed && entry.flags & FUA_FLAG == 0 {
                cut.unflushed += 1;
                if rng.random_bool(0.5) {
                    continue;
                }
                cut.stored += 1;
            }
            self.apply_entry(entry, card)?;
        }
        Ok(cut)
    }

    fn apply_entry(&self, entry: &WriteLogEntry, card: &File) -> Result<()> {
        let mut buffer = vec![0; 1 << 20];
        let (mut log_offset, mut card_offset) = (entry.data_offset, entry.card_range.start);
        while card_offset < entry.card_range.end {
            let length = buffer.len().min(usize::try_from(entry.card_range.end - card_offset)?);
            self.log.read_exact_at(&mut buffer[..length], log_offset)?;
            card.write_all_at(&buffer[..length], card_offset)?;
            (log_offset, card_offset) = (log_offset + length as u64, card_offset + length as u64);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn write_log_with(entries: &[(u64, u64, &[u8])]) -> WriteLog {
        let mut log = tempfile::NamedTempFile::new().unwrap();
        let mut sector = |words: &[u64]| {
            let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            bytes.resize(512, 0);
            log.write_all(&bytes).unwrap();
        };
        sector(&[LOG_MAGIC, 1, 0, 512]);
        for (start_sector, flags, data) in entries {
            sector(&[*start_sector, data.len() as u64, *flags]);
            for byte in *data {
                sector(&[u64::from_le_bytes([*byte; 8]); 64]);
            }
        }
        WriteLog::read(log.path()).unwrap()
    }

    fn sectors_after_power_cut(
        writes: &WriteLog,
        entry_index: usize,
        seed: u64,
    ) -> (Vec<u8>, SimulatedPowerCut) {
        let card = tempfile::tempfile().unwrap();
        card.set_len(4 * 512).unwrap();
        let cut = writes.simulate_power_cut(&card, entry_index, &mut StdRng::seed_from_u64(seed)).unwrap();
        let sectors = (0..4).map(|i| {
            let mut byte = [0];
            card.read_exact_at(&mut byte, i * 512 + 511).unwrap();
            byte[0]
        });
        (sectors.collect(), cut)
    }

    #[test]
    fn power_cut_keeps_flushed_writes_and_some_others() {
        let writes = write_log_with(&[
            (0, 0, b"ab"),
            (0, FLUSH_FLAG, b""),
            (1, 0, b"c"),
            (2, FUA_FLAG, b"d"),
            (3, DISCARD_FLAG, b""),
        ]);
        assert_eq!(writes.len(), 5);
        assert_eq!(writes.entries_that_write_to(0..5, &(512..513)), [0, 2]);
        let mut outcomes = std::collections::BTreeSet::new();
        for seed in 0..50 {
            let (sectors, cut) = sectors_after_power_cut(&writes, 5, seed);
            assert_eq!((cut.unflushed, sectors[0], sectors[2]), (1, b'a', b'd'));
            outcomes.insert((sectors[1], cut.stored));
        }
        assert_eq!(outcomes.into_iter().collect::<Vec<_>>(), [(b'b', 0), (b'c', 1)]);
        let card_contents: std::collections::BTreeSet<_> =
            (0..50).map(|seed| sectors_after_power_cut(&writes, 1, seed).0).collect();
        assert_eq!(card_contents.into_iter().collect::<Vec<_>>(), [vec![0; 4], b"ab\0\0".to_vec()]);
        assert_eq!(writes.first_entry_after(0), 0);
        // The log has a superblock, and then the first entry with its two sectors of data.
        assert_eq!(writes.first_entry_after(4 * 512), 1);
    }
}
