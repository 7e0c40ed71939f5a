//! Replaces the `:authority` of requests before `h2` reads them.
//!
//! Go programs that dial a socket by its path send that path as the authority, plain or percent-encoded. `h2` resets
//! such streams, and has no setting for it. Header compression has state, so all header blocks are encoded again.

use std::io;

use loona_hpack::{Decoder, Encoder};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

// From RFC 9113.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const DEFAULT_MAX_FRAME_BYTES: usize = 16 << 10;
const DEFAULT_HEADER_TABLE_BYTES: usize = 4096;
const PRIORITY_BYTES: usize = 5;
const HEADERS_FRAME: u8 = 1;
const CONTINUATION_FRAME: u8 = 9;
const END_STREAM_FLAG: u8 = 1;
const END_HEADERS_FLAG: u8 = 4;
const PADDED_FLAG: u8 = 8;
const PRIORITY_FLAG: u8 = 0x20;

#[derive(Debug)]
struct Frame {
    kind: u8,
    flags: u8,
    stream_id: [u8; 4],
    payload: Vec<u8>,
}

fn protocol_error(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

impl Frame {
    async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut header = [0; FRAME_HEADER_BYTES];
        input.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, stream_id @ ..] = header;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > DEFAULT_MAX_FRAME_BYTES {
            return Err(protocol_error("the frame is too large"));
        }
        let mut payload = vec![0; length];
        input.read_exact(&mut payload).await?;
        Ok(Self { kind, flags, stream_id, payload })
    }

    fn to_bytes(&self) -> Vec<u8> {
        let length = (self.payload.len() as u32).to_be_bytes();
        [&length[1..], &[self.kind, self.flags], &self.stream_id, &self.payload].concat()
    }

    /// Returns the payload of a HEADERS frame without padding and priority.
    fn header_fragment(&self) -> Option<&[u8]> {
        let mut fragment = self.payload.as_slice();
        if self.flags & PADDED_FLAG != 0 {
            let (padding, rest) = fragment.split_first()?;
            fragment = &rest[..rest.len().checked_sub(usize::from(*padding))?];
        }
        fragment.get(if self.flags & PRIORITY_FLAG != 0 { PRIORITY_BYTES } else { 0 }..)
    }
}

/// Copies what a client sends, until the connection ends or is invalid.
pub(crate) async fn copy_with_valid_authority(
    mut input: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<std::convert::Infallible> {
    let mut preface = [0; PREFACE_BYTES];
    input.read_exact(&mut preface).await?;
    output.write_all(&preface).await?;
    let (mut decoder, mut encoder) = (Decoder::new(), Encoder::new());
    decoder.set_max_allowed_table_size(DEFAULT_HEADER_TABLE_BYTES);
    loop {
        let mut frame = Frame::read(&mut input).await?;
        if frame.kind == HEADERS_FRAME {
            let block = read_header_block(&frame, &mut input).await?;
            frame.payload = replace_authority(&block, &mut decoder, &mut encoder)?;
            frame.flags = frame.flags & END_STREAM_FLAG | END_HEADERS_FLAG;
        }
        output.write_all(&frame.to_bytes()).await?;
    }
}

/// Returns the compressed headers of a HEADERS frame and of its CONTINUATION frames.
async fn read_header_block(first: &Frame, input: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut block = first.header_fragment().ok_or_else(|| protocol_error("the frame is too short"))?.to_vec();
    let mut flags = first.flags;
    while flags & END_HEADERS_FLAG == 0 {
        let next = Frame::read(input).await?;
        block.extend(&next.payload);
        if next.kind != CONTINUATION_FRAME || block.len() > DEFAULT_MAX_FRAME_BYTES {
            return Err(protocol_error("the headers are incomplete or too large"));
        }
        flags = next.flags;
    }
    Ok(block)
}

fn replace_authority(
    block: &[u8],
    decoder: &mut Decoder<'_>,
    encoder: &mut Encoder<'_>,
) -> io::Result<Vec<u8>> {
    let mut new_block = Vec::new();
    let result = decoder.decode_with_cb(block, |name, value| {
        let value: &[u8] = if *name == *b":authority" { b"localhost" } else { &value };
        // The size is checked during decoding, because one byte of HPACK can stand for a long header.
        if new_block.len() <= DEFAULT_MAX_FRAME_BYTES {
            new_block.extend(encoder.encode([(&*name, value)]));
        }
    });
    result.map_err(protocol_error)?;
    if new_block.len() > DEFAULT_MAX_FRAME_BYTES {
        return Err(protocol_error("the headers are too large"));
    }
    Ok(new_block)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        Frame { kind, flags, stream_id: [0, 0, 0, 1], payload: payload.to_vec() }.to_bytes()
    }

    fn copy_frames(frames: &[u8]) -> Vec<Frame> {
        let (input, mut output) = ([&[0; PREFACE_BYTES], frames].concat(), Vec::new());
        copy_with_valid_authority(input.as_slice(), &mut output).now_or_never().unwrap().unwrap_err();
        let mut rest = &output[PREFACE_BYTES..];
        std::iter::from_fn(|| Frame::read(&mut rest).now_or_never().unwrap().ok()).collect()
    }

    #[test]
    fn authority_is_replaced_in_every_form_of_header_block() {
        let headers = |authority: &'static [u8]| {
            [(&b":authority"[..], authority), (b"te", b"trailers"), (b"x-a", b"b")]
        };
        let mut encoder = Encoder::new();
        let first = encoder.encode(headers(b"var%2Flib%2Fkubelet.sock"));
        let second = encoder.encode(headers(b"/var/lib/kubelet.sock"));
        let padded = [&[2], &[0; PRIORITY_BYTES][..], &second[..3], &[0, 0]].concat();
        let frames = copy_frames(
            &[
                frame(HEADERS_FRAME, END_HEADERS_FLAG, &first),
                frame(0, END_STREAM_FLAG, b"data"),
                frame(HEADERS_FRAME, PADDED_FLAG | PRIORITY_FLAG | END_STREAM_FLAG, &padded),
                frame(CONTINUATION_FRAME, END_HEADERS_FLAG, &second[3..]),
            ]
            .concat(),
        );
        let [first, data, second] = &frames[..] else { panic!("{frames:?}") };
        assert_eq!(data.to_bytes(), frame(0, END_STREAM_FLAG, b"data"));
        assert_eq!((first.flags, second.flags), (END_HEADERS_FLAG, END_HEADERS_FLAG | END_STREAM_FLAG));
        let mut decoder = Decoder::new();
        for frame in [first, second] {
            let expected = headers(b"localhost").map(|(name, value)| (name.to_vec(), value.to_vec()));
            assert_eq!(decoder.decode(&frame.payload).unwrap(), expected);
        }
    }

    proptest! {
        #[test]
        fn any_header_block_is_refused_or_stays_valid(flags: u8, payload: Vec<u8>) {
            for frame in copy_frames(&frame(HEADERS_FRAME, flags, &payload)) {
                prop_assert!(Decoder::new().decode(&frame.payload).is_ok());
            }
        }
    }
}
