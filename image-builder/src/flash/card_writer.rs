//! Writes an image to a card, and verifies it by reading the card.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use anyhow::{Result, anyhow, bail};
use indicatif::HumanBytes;
use rustix::io::Errno;

use super::bmap::{BlockMap, ImageExtent};
use super::image_reader::{CHUNK_SIZE, ImageReader};
use super::progress::{FlashPhase, ProgressCallback};
use crate::host::hash::Sha256Hasher;

/// The device or file that an image is written to. Tests simulate faulty cards.
pub(crate) trait FlashDevice {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()>;
    /// Reads from the device and not from the page cache.
    fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()>;
    /// Returns after all written data is on the device.
    fn sync(&mut self) -> io::Result<()>;
}

impl FlashDevice for File {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let len = std::num::NonZeroU64::new(bytes.len() as u64);
        rustix::fs::fadvise(&*self, offset, len, rustix::fs::Advice::DontNeed)?;
        self.read_exact_at(bytes, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_all()
    }
}

/// Number of bytes between two syncs. Without regular syncs, the progress would show the speed of the page
/// cache instead of the card.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;
/// Size of the first block of a card, which contains the partition table.
const FIRST_BLOCK_SIZE: usize = 4096;

/// Writes the blocks of the map to the card, then verifies them. The image itself must have been verified.
pub(crate) fn write_and_verify(
    image: &mut ImageReader,
    map: &BlockMap,
    card: &mut impl FlashDevice,
    progress: ProgressCallback<'_>,
) -> Result<()> {
    let total = map.mapped_size();
    let mut done_bytes = 0;
    // Until the last write, the card has no partition table.
    card.write_at(0, &[0; FIRST_BLOCK_SIZE])
        .and_then(|()| card.sync())
        .map_err(|e| card_error(e, FlashPhase::Writing, 0, total))?;
    let mut first_block = Vec::new();
    let mut unsynced_bytes = 0;
    image.for_each_chunk(&map.extents, |_, offset, piece| {
        let body = if offset < FIRST_BLOCK_SIZE as u64 {
            let split = piece.len().min(FIRST_BLOCK_SIZE - offset as usize);
            first_block.push((offset, piece[..split].to_vec()));
            &piece[split..]
        } else {
            piece
        };
        let start = offset + (piece.len() - body.len()) as u64;
        unsynced_bytes += body.len() as u64;
        let result = card.write_at(start, body).and_then(|()| {
            if unsynced_bytes < SYNC_INTERVAL_BYTES {
                return Ok(());
            }
            unsynced_bytes = 0;
            card.sync()
        });
        result.map_err(|e| card_error(e, FlashPhase::Writing, done_bytes, total))?;
        done_bytes += piece.len() as u64;
        progress(FlashPhase::Writing, done_bytes, total);
        Ok(())
    })?;
    card.sync().map_err(|e| card_error(e, FlashPhase::Writing, done_bytes, total))?;
    for (offset, bytes) in first_block {
        card.write_at(offset, &bytes).map_err(|e| card_error(e, FlashPhase::Writing, done_bytes, total))?;
    }
    card.sync().map_err(|e| card_error(e, FlashPhase::Writing, done_bytes, total))?;
    verify_card(map, card, progress).inspect_err(|_| {
        // A damaged card must not boot. If this write fails as well, the user still sees the error.
        let _ = card.write_at(0, &[0; FIRST_BLOCK_SIZE]).and_then(|()| card.sync());
    })
}

/// Reads the written blocks from the card and compares their checksums.
fn verify_card(map: &BlockMap, card: &mut impl FlashDevice, progress: ProgressCallback<'_>) -> Result<()> {
    let total = map.mapped_size();
    let mut done_bytes = 0;
    let mut buffer = vec![0; CHUNK_SIZE];
    for ImageExtent { start, len, sha256 } in &map.extents {
        let mut sum = Sha256Hasher::default();
        let mut offset = *start;
        while offset < start + len {
            let count = usize::try_from(start + len - offset).unwrap_or(usize::MAX).min(CHUNK_SIZE);
            card.read_at(offset, &mut buffer[..count])
                .map_err(|e| card_error(e, FlashPhase::Verifying, done_bytes, total))?;
            sum.update(&buffer[..count]);
            offset += count as u64;
            done_bytes += count as u64;
            progress(FlashPhase::Verifying, done_bytes, total);
        }
        if sum.finish() != *sha256 {
            bail!(
                "the card returns different data from what was written (in the {} starting at byte {start}): it is worn out, or smaller \
                 than it reports; use another",
                HumanBytes(*len)
            );
        }
    }
    Ok(())
}

/// Creates the error message after a failed read or write of the card.
fn card_error(error: io::Error, phase: FlashPhase, done_bytes: u64, total: u64) -> anyhow::Error {
    let progress = format!("{phase} stopped after {} of {}", HumanBytes(done_bytes), HumanBytes(total));
    let code = error.raw_os_error().map(Errno::from_raw_os_error);
    match code {
        Some(Errno::IO | Errno::NODEV | Errno::NXIO | Errno::NOMEDIUM) => anyhow!(
            "the card was pulled out, or failed: {progress} ({error}). Do not use it as it is: put it back in and \
             flash it again; if that stops too, the card or the reader is broken"
        ),
        _ => anyhow::Error::from(error)
            .context(format!("{progress}; do not use the card as it is, flash it again")),
    }
}
