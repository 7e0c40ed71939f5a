//! Reads card images, also compressed ones.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};

use super::bmap::{BlockMap, ImageExtent};
use super::progress::{FlashPhase, ProgressCallback};
use crate::host::hash::Sha256Hasher;

/// Bytes that are read and written at once. Cards are fastest with large writes.
pub(crate) const CHUNK_SIZE: usize = 1 << 20;
/// Maximum size of an image in bytes. Without a limit, a manipulated compressed file could be endless.
const MAX_IMAGE_SIZE: u64 = 64 << 30;

/// An open image file, `.img` or `.img.zst`.
#[derive(Debug)]
pub(crate) struct ImageReader {
    path: PathBuf,
    file: File,
    is_compressed: bool,
}

impl ImageReader {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let is_compressed = path.extension().is_some_and(|extension| extension == "zst");
        Ok(Self { path: path.to_owned(), file: File::open(path)?, is_compressed })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Checks whether the path refers to the image itself, for example through a link.
    pub(crate) fn is_same_file(&self, path: &Path) -> bool {
        let file_id = |metadata: std::fs::Metadata| (metadata.dev(), metadata.ino());
        match (self.file.metadata(), std::fs::metadata(path)) {
            (Ok(mine), Ok(other)) => file_id(mine) == file_id(other),
            _ => false,
        }
    }

    /// Returns the size that the partition table requires, to detect an incomplete image. Fails if the file
    /// has no partition table: it can be an update bundle, or have an unsupported compression.
    pub(crate) fn required_size(&mut self) -> Result<u64> {
        let mut head = [0; 512];
        let read_count = read_until_full(&mut self.open_stream()?, &mut head)?;
        if read_count < head.len() || head[510..] != [0x55, 0xaa] {
            bail!("not a card image: it has no partition table (supported are .img and .img.zst)");
        }
        let read_u32 = |entry: &[u8], offset| {
            entry[offset..offset + 4].iter().rev().fold(0, |n, byte| n << 8 | u64::from(*byte))
        };
        let ends = head[446..510]
            .as_chunks::<16>()
            .0
            .iter()
            .map(|entry| (read_u32(entry, 8) + read_u32(entry, 12)) * 512);
        Ok(ends.max().unwrap_or(0))
    }

    /// Returns a stream of the uncompressed image from its start.
    fn open_stream(&mut self) -> io::Result<Box<dyn Read + '_>> {
        self.file.seek(SeekFrom::Start(0))?;
        if self.is_compressed {
            return Ok(Box::new(zstd::stream::read::Decoder::new(&self.file)?));
        }
        Ok(Box::new(BufReader::with_capacity(CHUNK_SIZE, &self.file)))
    }

    /// Reads the extents in chunks. Calls `process_chunk` with the extent, the offset of the chunk in the
    /// image, and the chunk.
    pub(crate) fn for_each_chunk(
        &mut self,
        extents: &[ImageExtent],
        mut process_chunk: impl FnMut(&ImageExtent, u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let uncompressed_file = (!self.is_compressed).then(|| self.file.try_clone()).transpose()?;
        let mut bytes = self.open_stream()?;
        let mut position = 0;
        let mut buffer = vec![0; CHUNK_SIZE];
        for extent in extents {
            match &uncompressed_file {
                Some(file) => {
                    use std::os::unix::fs::FileExt;
                    split_into_chunks(extent.len, |offset, count| {
                        file.read_exact_at(&mut buffer[..count], extent.start + offset)?;
                        process_chunk(extent, extent.start + offset, &buffer[..count])
                    })?;
                }
                None => {
                    let hole = extent.start - position;
                    if io::copy(&mut (&mut bytes).take(hole), &mut io::sink())? != hole {
                        bail!("the image ends before its block map does");
                    }
                    split_into_chunks(extent.len, |offset, count| {
                        bytes.read_exact(&mut buffer[..count])?;
                        process_chunk(extent, extent.start + offset, &buffer[..count])
                    })?;
                    position = extent.start + extent.len;
                }
            }
        }
        Ok(())
    }

    /// Verifies the checksums of the block map. Without a map, reads the whole image and creates one.
    pub(crate) fn verify(
        &mut self,
        map: Option<BlockMap>,
        progress: ProgressCallback<'_>,
    ) -> Result<BlockMap> {
        let Some(map) = map else { return self.map_whole_image(progress) };
        if !self.is_compressed && self.file.metadata()?.len() != map.image_size {
            bail!("its size differs from that in its block map: download both again");
        }
        let (mut sum, mut done_bytes, total) = (Sha256Hasher::default(), 0, map.mapped_size());
        self.for_each_chunk(&map.extents, |extent, offset, piece| {
            sum.update(piece);
            done_bytes += piece.len() as u64;
            progress(FlashPhase::Checking, done_bytes, total);
            let is_extent_complete = offset + piece.len() as u64 == extent.start + extent.len;
            if is_extent_complete && std::mem::take(&mut sum).finish() != extent.sha256 {
                bail!(
                    "damaged: its content starting at byte {} does not match its block map: download it again",
                    extent.start
                );
            }
            Ok(())
        })?;
        Ok(map)
    }

    /// Creates a block map with the whole image, including blocks of zeros: they overwrite old data on a used
    /// card, which would otherwise be taken for a newer boot state or for content of the file systems.
    fn map_whole_image(&mut self, progress: ProgressCallback<'_>) -> Result<BlockMap> {
        let is_compressed = self.is_compressed;
        let size = self.file.metadata()?.len();
        let mut bytes = self.open_stream()?;
        let mut buffer = vec![0; CHUNK_SIZE];
        let (mut sum, mut read_bytes) = (Sha256Hasher::default(), 0_u64);
        loop {
            let read_count = read_until_full(&mut bytes, &mut buffer)?;
            if read_count == 0 {
                break;
            }
            sum.update(&buffer[..read_count]);
            read_bytes += read_count as u64;
            if read_bytes > MAX_IMAGE_SIZE {
                bail!("too large for a card");
            }
            progress(FlashPhase::Checking, read_bytes, if is_compressed { read_bytes + 1 } else { size });
        }
        progress(FlashPhase::Checking, read_bytes, read_bytes);
        let extent = ImageExtent { start: 0, len: read_bytes, sha256: sum.finish() };
        Ok(BlockMap { image_size: read_bytes, extents: vec![extent] })
    }
}

fn split_into_chunks(len: u64, mut process_chunk: impl FnMut(u64, usize) -> Result<()>) -> Result<()> {
    let mut offset = 0;
    while offset < len {
        let count = usize::try_from(len - offset).unwrap_or(usize::MAX).min(CHUNK_SIZE);
        process_chunk(offset, count)?;
        offset += count as u64;
    }
    Ok(())
}

/// Reads until the buffer is full or the stream ends. Returns the number of bytes.
fn read_until_full(reader: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut read_count = 0;
    while read_count < buffer.len() {
        match reader.read(&mut buffer[read_count..])? {
            0 => break,
            count => read_count += count,
        }
    }
    Ok(read_count)
}
