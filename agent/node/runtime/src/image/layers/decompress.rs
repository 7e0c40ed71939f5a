//! Decompresses gzip and zstd streams, which are recognized by their first bytes, and limits the size of the
//! result.

use std::cell::Cell;
use std::io::{self, BufRead, BufReader, Read};
use std::rc::Rc;

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

/// Largest window that a zstd frame may request, in bytes. This is the default limit of the reference
/// decoder.
const MAX_ZSTD_WINDOW_BYTES: u64 = 128 << 20;

/// Returns the decompressed content of a stream. A stream that is not compressed is returned unchanged.
pub(crate) fn open_decompressed<'a, R: Read + 'a>(source: R) -> io::Result<Box<dyn Read + 'a>> {
    let mut source = BufReader::with_capacity(64 << 10, source);
    let start = source.fill_buf()?;
    Ok(match start {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(source)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(ZstdReader { source: Some(source), frame: None }),
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Box::new(ZstdReader { source: Some(source), frame: None }),
        _ => Box::new(source),
    })
}

/// Decompresses all frames of a zstd stream, one after another. Until the end of the stream, exactly one of
/// the fields is set.
struct ZstdReader<R: Read> {
    source: Option<BufReader<R>>,
    frame: Option<StreamingDecoder<BufReader<R>, FrameDecoder>>,
}

impl<R: Read> ZstdReader<R> {
    /// Opens the next frame. Returns false at the end of the stream.
    fn next_frame(&mut self) -> io::Result<bool> {
        let Some(mut source) = self.source.take() else { return Ok(false) };
        loop {
            let start = source.fill_buf()?;
            if start.is_empty() {
                return Ok(false);
            }
            // A skippable frame starts with one of sixteen magic numbers and the length of its content, which
            // is ignored.
            let mut header = [0; 4];
            let (magic, rest) = start.split_at(start.len().min(4));
            header[..magic.len()].copy_from_slice(magic);
            if u32::from_le_bytes(header) & 0xffff_fff0 != 0x184d_2a50 {
                break;
            }
            let _ = rest;
            let mut frame_header = [0; 8];
            source.read_exact(&mut frame_header)?;
            let length =
                u32::from_le_bytes([frame_header[4], frame_header[5], frame_header[6], frame_header[7]]);
            let byte_count = io::copy(&mut source.by_ref().take(u64::from(length)), &mut io::sink())?;
            if byte_count != u64::from(length) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let frame = StreamingDecoder::new_with_max_window_size(source, MAX_ZSTD_WINDOW_BYTES)
            .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string()))?;
        self.frame = Some(frame);
        Ok(true)
    }
}

impl<R: Read> Read for ZstdReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        loop {
            if let Some(frame) = &mut self.frame {
                let n = frame.read(buf)?;
                if n > 0 {
                    return Ok(n);
                }
                self.source = self.frame.take().map(StreamingDecoder::into_inner);
            }
            if !self.next_frame()? {
                return Ok(0);
            }
        }
    }
}

/// Fails after a number of bytes, so that a small compressed file cannot fill the disk.
pub(crate) struct ByteLimitReader<R> {
    inner: R,
    remaining_bytes: u64,
}

impl<R: Read> ByteLimitReader<R> {
    pub(crate) fn new(inner: R, limit: u64) -> Self {
        Self { inner, remaining_bytes: limit }
    }
}

impl<R: Read> Read for ByteLimitReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.remaining_bytes = self
            .remaining_bytes
            .checked_sub(n as u64)
            .ok_or_else(|| io::Error::other("the unpacked content is larger than allowed"))?;
        Ok(n)
    }
}

/// Maximum size in bytes of the headers of one tar entry. The archive declares how long its file names and
/// extended headers are, and the tar reader keeps them in memory.
const MAX_TAR_HEADER_BYTES: u64 = 1 << 20;

/// Reads a tar stream and limits the size of each entry's headers, but not that of its content.
pub(crate) struct TarHeaderLimitReader<R> {
    inner: R,
    remaining_bytes: Rc<Cell<u64>>,
}

/// Tells a [`TarHeaderLimitReader`] whether headers or content are read next.
pub(crate) struct TarHeaderLimit(Rc<Cell<u64>>);

impl TarHeaderLimit {
    /// Must be called before the headers of an entry are read, and after the previous entry was read
    /// completely.
    pub(crate) fn expect_headers(&self) {
        self.0.set(MAX_TAR_HEADER_BYTES);
    }

    /// Must be called before the content of an entry is read.
    pub(crate) fn expect_content(&self) {
        self.0.set(u64::MAX);
    }
}

impl<R: Read> TarHeaderLimitReader<R> {
    pub(crate) fn new(inner: R) -> (Self, TarHeaderLimit) {
        let remaining_bytes = Rc::new(Cell::new(MAX_TAR_HEADER_BYTES));
        (Self { inner, remaining_bytes: remaining_bytes.clone() }, TarHeaderLimit(remaining_bytes))
    }
}

impl<R: Read> Read for TarHeaderLimitReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        let remaining_bytes = self.remaining_bytes.get().checked_sub(n as u64);
        let remaining_bytes = remaining_bytes.ok_or_else(|| {
            io::Error::other(format!("a tar entry has headers of more than {MAX_TAR_HEADER_BYTES} bytes"))
        })?;
        self.remaining_bytes.set(remaining_bytes);
        Ok(n)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn decompress_all(bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        open_decompressed(bytes)?.read_to_end(&mut content).map(|_| content)
    }

    #[test]
    fn gzip_and_zstd_streams_are_decompressed() {
        let text = b"bramble ".repeat(10_000);
        assert_eq!(decompress_all(&text).unwrap(), text);
        let mut gz = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gz.write_all(&text).unwrap();
        let gz = gz.finish().unwrap();
        assert_eq!(decompress_all(&gz).unwrap(), text);
        assert_eq!(
            decompress_all(&[gz.clone(), gz].concat()).unwrap(),
            text.repeat(2),
            "several gzip members"
        );
        let zstd = ruzstd::encoding::compress_to_vec(&text[..], ruzstd::encoding::CompressionLevel::Fastest);
        assert_eq!(decompress_all(&zstd).unwrap(), text);
        let skippable = [&[0x51, 0x2a, 0x4d, 0x18, 3, 0, 0, 0][..], b"abc"].concat();
        let frames = [&skippable[..], &zstd[..], &skippable[..], &zstd[..]].concat();
        assert_eq!(decompress_all(&frames).unwrap(), text.repeat(2), "several frames");
    }

    #[test]
    fn truncated_zstd_streams_fail() {
        let zstd =
            ruzstd::encoding::compress_to_vec(&[7u8; 5000][..], ruzstd::encoding::CompressionLevel::Fastest);
        assert!(decompress_all(&zstd[..zstd.len() - 3]).is_err());
        assert!(decompress_all(&[0x51, 0x2a, 0x4d, 0x18, 255, 255, 255, 255, 0]).is_err());
    }

    #[test]
    fn decompression_bombs_are_stopped() {
        let mut reader = ByteLimitReader::new(io::repeat(0), 1 << 20);
        assert!(io::copy(&mut reader, &mut io::sink()).is_err());
        assert!(io::copy(&mut ByteLimitReader::new(&[0u8; 10][..], 10), &mut io::sink()).is_ok());
    }
}
