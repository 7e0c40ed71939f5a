//! SPDY/3.1, as far as Kubernetes clients use it. This module encodes frames, [`session`] manages streams.
//!
//! The crate `spdy-mux` cannot be used, because its licence is GPL-3.0.
//!
//! kubectl up to 1.29 uses SPDY for exec and attach. Every version uses it for port-forward, newer ones
//! inside WebSocket messages. kubectl's SPDY library has no flow control, so a slow reader of one stream
//! blocks the whole connection.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

pub mod session;

/// Longer control frames are rejected.
const MAX_CONTROL_FRAME_BYTES: usize = 64 << 10;
/// Maximum size of a header block after decompression.
const MAX_HEADER_BLOCK_BYTES: usize = 64 << 10;
const MAX_HEADER_COUNT: u32 = 256;
/// Longer data frames are decoded as several frames.
const MAX_DATA_BYTES: usize = 32 << 10;
const SPDY_VERSION: u16 = 3;
const FLAG_FIN: u8 = 1;

/// Names and values of a SPDY stream's headers.
pub type SpdyHeaders = Vec<(String, String)>;

/// A SPDY frame, or a part of a long data frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SpdyFrame {
    /// Opens a stream.
    SynStream {
        id: u32,
        headers: SpdyHeaders,
        /// The sender of the frame sends no data on this stream.
        fin: bool,
    },
    /// Accepts a stream.
    SynReply { id: u32, headers: SpdyHeaders },
    Data {
        id: u32,
        bytes: Bytes,
        /// The sender of the frame sends no more data on this stream.
        fin: bool,
    },
    /// Ends a stream in both directions at once.
    RstStream { id: u32, status: u32 },
    /// The receiver answers with the same frame.
    Ping(u32),
    /// The sender accepts no new streams.
    GoAway {
        /// ID of the last stream that was accepted.
        last: u32,
    },
    /// Frames that this implementation ignores, such as settings, window updates and late headers.
    Ignored(u16),
}

/// Encodes and decodes the frames of one connection. All header blocks in one direction share a compression
/// state.
pub struct SpdyCodec {
    compressor: Compress,
    decompressor: Decompress,
    /// Data frame of which only a part has been decoded: stream ID, remaining bytes and FIN flag.
    unfinished_data_frame: Option<(u32, usize, bool)>,
}

impl SpdyCodec {
    pub fn new() -> io::Result<SpdyCodec> {
        let mut compressor = Compress::new(Compression::fast(), true);
        compressor.set_dictionary(&compression_dictionary()).map_err(io::Error::other)?;
        Ok(SpdyCodec { compressor, decompressor: Decompress::new(true), unfinished_data_frame: None })
    }

    /// Removes the next frame from the front of the buffer. Returns `None` if more bytes are needed.
    pub fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<SpdyFrame>> {
        if let Some(unfinished_frame) = self.unfinished_data_frame {
            return Ok(self.decode_data(unfinished_frame, buffer));
        }
        if buffer.len() < 8 {
            return Ok(None);
        }
        let (word, flags, length) = parse_frame_header(buffer);
        if word & 0x8000_0000 == 0 {
            buffer.advance(8);
            return Ok(self.decode_data((word, length, flags & FLAG_FIN != 0), buffer));
        }
        if length > MAX_CONTROL_FRAME_BYTES {
            return Err(invalid_data("control frame too long"));
        }
        if buffer.len() < 8 + length {
            return Ok(None);
        }
        buffer.advance(8);
        let body = buffer.split_to(length).freeze();
        if (word >> 16) & 0x7fff != u32::from(SPDY_VERSION) {
            return Err(invalid_data("not SPDY/3"));
        }
        self.decode_control_frame((word & 0xffff) as u16, flags, body).map(Some)
    }

    fn decode_data(
        &mut self,
        (id, remaining_bytes, fin): (u32, usize, bool),
        buffer: &mut BytesMut,
    ) -> Option<SpdyFrame> {
        let bytes = buffer.split_to(remaining_bytes.min(buffer.len()).min(MAX_DATA_BYTES)).freeze();
        let remaining_bytes = remaining_bytes - bytes.len();
        self.unfinished_data_frame = (remaining_bytes > 0).then_some((id, remaining_bytes, fin));
        if bytes.is_empty() && remaining_bytes > 0 {
            return None;
        }
        Some(SpdyFrame::Data { id, bytes, fin: fin && remaining_bytes == 0 })
    }

    fn decode_control_frame(&mut self, kind: u16, flags: u8, mut body: Bytes) -> io::Result<SpdyFrame> {
        let min_length = match kind {
            1 => 10,
            2 | 6 => 4,
            3 | 7 => 8,
            _ => 0,
        };
        if body.len() < min_length {
            return Err(invalid_data("control frame too short"));
        }
        Ok(match kind {
            1 => {
                let id = body.get_u32() & 0x7fff_ffff;
                body.advance(6);
                SpdyFrame::SynStream {
                    id,
                    headers: self.decompress_headers(&body)?,
                    fin: flags & FLAG_FIN != 0,
                }
            }
            2 => {
                let id = body.get_u32() & 0x7fff_ffff;
                SpdyFrame::SynReply { id, headers: self.decompress_headers(&body)? }
            }
            3 => SpdyFrame::RstStream { id: body.get_u32() & 0x7fff_ffff, status: body.get_u32() },
            6 => SpdyFrame::Ping(body.get_u32()),
            7 => SpdyFrame::GoAway { last: body.get_u32() & 0x7fff_ffff },
            8 if body.len() >= 4 => {
                // These headers are not used, but later blocks can only be decompressed after them.
                body.advance(4);
                self.decompress_headers(&body)?;
                SpdyFrame::Ignored(kind)
            }
            unknown_kind => SpdyFrame::Ignored(unknown_kind),
        })
    }

    fn decompress_headers(&mut self, compressed_block: &[u8]) -> io::Result<SpdyHeaders> {
        let mut block = Vec::with_capacity(1024);
        let mut offset = 0;
        loop {
            let (old_total_in, old_total_out) = (self.decompressor.total_in(), self.decompressor.total_out());
            let status = self.decompressor.decompress_vec(
                &compressed_block[offset..],
                &mut block,
                FlushDecompress::Sync,
            );
            offset += usize::try_from(self.decompressor.total_in() - old_total_in).unwrap_or(0);
            let is_idle = self.decompressor.total_in() == old_total_in
                && self.decompressor.total_out() == old_total_out;
            match status {
                Err(error) if error.needs_dictionary().is_some() => {
                    self.decompressor.set_dictionary(&compression_dictionary()).map_err(io::Error::other)?;
                    continue;
                }
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
                Ok(Status::StreamEnd) => return Err(invalid_data("header compression ended")),
                Ok(_) => {}
            }
            if block.len() > MAX_HEADER_BLOCK_BYTES {
                return Err(invalid_data("header block too long"));
            }
            if block.len() < block.capacity() && (offset == compressed_block.len() || is_idle) {
                break;
            }
            block.reserve(1024);
        }
        parse_headers(&block)
    }

    /// Appends an encoded frame to the buffer.
    pub fn encode(&mut self, frame: &SpdyFrame, buffer: &mut BytesMut) -> io::Result<()> {
        match frame {
            SpdyFrame::SynStream { id, headers, fin } => {
                let block = self.compress_headers(headers)?;
                write_control_frame_header(buffer, 1, u8::from(*fin), 10 + block.len());
                buffer.put_u32(*id);
                buffer.put_u32(0);
                buffer.put_u16(0);
                buffer.extend_from_slice(&block);
            }
            SpdyFrame::SynReply { id, headers } => {
                let block = self.compress_headers(headers)?;
                write_control_frame_header(buffer, 2, 0, 4 + block.len());
                buffer.put_u32(*id);
                buffer.extend_from_slice(&block);
            }
            SpdyFrame::Data { id, bytes, fin } => {
                buffer.put_u32(*id);
                buffer.put_u32(u32::from(*fin) << 24 | bytes.len() as u32 & 0xff_ffff);
                buffer.extend_from_slice(bytes);
            }
            SpdyFrame::RstStream { id, status } => {
                write_control_frame_header(buffer, 3, 0, 8);
                buffer.put_u32(*id);
                buffer.put_u32(*status);
            }
            SpdyFrame::Ping(id) => {
                write_control_frame_header(buffer, 6, 0, 4);
                buffer.put_u32(*id);
            }
            SpdyFrame::GoAway { last } => {
                write_control_frame_header(buffer, 7, 0, 8);
                buffer.put_u32(*last);
                buffer.put_u32(0);
            }
            SpdyFrame::Ignored(kind) => write_control_frame_header(buffer, *kind, 0, 0),
        }
        Ok(())
    }

    fn compress_headers(&mut self, headers: &SpdyHeaders) -> io::Result<Vec<u8>> {
        let mut block = Vec::new();
        block.put_u32(headers.len() as u32);
        for text in headers.iter().flat_map(|(name, value)| [name, value]) {
            block.put_u32(text.len() as u32);
            block.extend_from_slice(text.as_bytes());
        }
        let mut compressed_block = Vec::with_capacity(block.len() + 64);
        let mut offset = 0;
        loop {
            let old_total_in = self.compressor.total_in();
            self.compressor
                .compress_vec(&block[offset..], &mut compressed_block, FlushCompress::Sync)
                .map_err(io::Error::other)?;
            offset += usize::try_from(self.compressor.total_in() - old_total_in).unwrap_or(0);
            if offset == block.len() && compressed_block.len() < compressed_block.capacity() {
                return Ok(compressed_block);
            }
            compressed_block.reserve(1024);
        }
    }
}

fn invalid_data(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn parse_frame_header(buffer: &BytesMut) -> (u32, u8, usize) {
    let mut head = &buffer[..8];
    let word = head.get_u32();
    let flags_and_length = head.get_u32();
    (word, (flags_and_length >> 24) as u8, (flags_and_length & 0xff_ffff) as usize)
}

fn write_control_frame_header(buffer: &mut BytesMut, kind: u16, flags: u8, length: usize) {
    buffer.put_u16(0x8000 | SPDY_VERSION);
    buffer.put_u16(kind);
    buffer.put_u32(u32::from(flags) << 24 | length as u32 & 0xff_ffff);
}

fn parse_headers(mut block: &[u8]) -> io::Result<SpdyHeaders> {
    let read_number = |block: &mut &[u8]| {
        if block.len() < 4 { Err(invalid_data("header block too short")) } else { Ok(block.get_u32()) }
    };
    let count = read_number(&mut block)?;
    if count > MAX_HEADER_COUNT {
        return Err(invalid_data("too many headers"));
    }
    let mut headers = SpdyHeaders::new();
    for _ in 0..count {
        let mut text = || {
            let length = read_number(&mut block)? as usize;
            if block.len() < length {
                return Err(invalid_data("header block too short"));
            }
            let (text, rest) = block.split_at(length);
            block = rest;
            Ok(String::from_utf8_lossy(text).into_owned())
        };
        headers.push((text()?, text()?));
    }
    Ok(headers)
}

/// The compression dictionary of SPDY/3: common header names, each after its length, then common values.
fn compression_dictionary() -> Vec<u8> {
    const WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language \
        accept-ranges age allow authorization cache-control connection content-base content-encoding \
        content-language content-length content-location content-md5 content-range content-type date etag expect \
        expires from host if-match if-modified-since if-none-match if-range if-unmodified-since last-modified \
        location max-forwards pragma proxy-authenticate proxy-authorization range referer retry-after server te \
        trailer transfer-encoding upgrade user-agent vary via warning www-authenticate method get status 200_OK \
        version HTTP/1.1 url public set-cookie keep-alive origin";
    const VALUES: &str = "1001012012022052063003023033043053063074024054064074084094104114124134144154164175025\
        04505203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 \
        Unauthorized403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service \
        UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, \
        GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,\
        text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";
    let mut dictionary = Vec::with_capacity(1423);
    for word in WORDS.split(' ') {
        let word = word.replace('_', " ");
        dictionary.put_u32(word.len() as u32);
        dictionary.extend_from_slice(word.as_bytes());
    }
    dictionary.extend_from_slice(VALUES.as_bytes());
    dictionary
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn compression_dictionary_has_the_specified_checksum() {
        assert_eq!(compression_dictionary().len(), 1423);
        let mut compressor = Compress::new(Compression::fast(), true);
        assert_eq!(compressor.set_dictionary(&compression_dictionary()).unwrap(), 0xe3c6_a7c2);
    }

    fn any_frame() -> impl Strategy<Value = SpdyFrame> {
        let id = 0..0x7fff_ffffu32;
        let headers = proptest::collection::vec(("[a-z-]{1,12}", "[ -~]{0,40}"), 0..6);
        let bytes = proptest::collection::vec(any::<u8>(), 1..200);
        prop_oneof![
            (id.clone(), headers.clone(), any::<bool>())
                .prop_map(|(id, headers, fin)| SpdyFrame::SynStream { id, headers, fin }),
            (id.clone(), headers).prop_map(|(id, headers)| SpdyFrame::SynReply { id, headers }),
            (id.clone(), bytes, any::<bool>()).prop_map(|(id, bytes, fin)| SpdyFrame::Data {
                id,
                bytes: bytes.into(),
                fin
            }),
            (id.clone(), any::<u32>()).prop_map(|(id, status)| SpdyFrame::RstStream { id, status }),
            any::<u32>().prop_map(SpdyFrame::Ping),
            id.prop_map(|last| SpdyFrame::GoAway { last }),
        ]
    }

    /// Joins the parts of data frames that were decoded as several frames.
    fn join_data_frames(frames: Vec<SpdyFrame>) -> Vec<SpdyFrame> {
        let mut joined_frames: Vec<SpdyFrame> = Vec::new();
        for frame in frames {
            match (joined_frames.last_mut(), frame) {
                (
                    Some(SpdyFrame::Data { id, bytes, fin }),
                    SpdyFrame::Data { id: next_id, bytes: next_bytes, fin: next_fin },
                ) if *id == next_id && !*fin => {
                    *bytes = [&bytes[..], &next_bytes[..]].concat().into();
                    *fin = next_fin;
                }
                (_, frame) => joined_frames.push(frame),
            }
        }
        joined_frames
    }

    proptest! {
        #[test]
        fn encoded_frames_are_decoded(frames in proptest::collection::vec(any_frame(), 1..12), chunk_size in 1..50usize) {
            let (mut encoder, mut decoder) = (SpdyCodec::new().unwrap(), SpdyCodec::new().unwrap());
            let mut wire = BytesMut::new();
            for frame in &frames {
                encoder.encode(frame, &mut wire).unwrap();
            }
            let (mut buffer, mut decoded_frames) = (BytesMut::new(), Vec::new());
            for part in wire.chunks(chunk_size) {
                buffer.extend_from_slice(part);
                while let Some(frame) = decoder.decode(&mut buffer).unwrap() {
                    decoded_frames.push(frame);
                }
            }
            prop_assert!(buffer.is_empty());
            prop_assert_eq!(join_data_frames(decoded_frames), join_data_frames(frames));
        }

        #[test]
        fn invalid_bytes_never_panic(junk in proptest::collection::vec(any::<u8>(), 0..400)) {
            let mut codec = SpdyCodec::new().unwrap();
            let mut buffer = BytesMut::from(&junk[..]);
            while let Ok(Some(_)) = codec.decode(&mut buffer) {}
        }
    }
}
