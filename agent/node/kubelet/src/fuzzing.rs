//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use bytes::BytesMut;

use crate::server::spdy::{SpdyCodec, SpdyFrame};

/// What a client sends is decoded in the same way, however it is split into segments.
pub fn check_spdy(input: &[u8]) {
    assert_eq!(decode_segments(input, input.len().max(1)), decode_segments(input, 3));
}

/// Returns the control frames and the data before the first error.
fn decode_segments(input: &[u8], segment_length: usize) -> (Vec<SpdyFrame>, Vec<u8>) {
    let mut codec = SpdyCodec::new().expect("a codec");
    let (mut buffer, mut control_frames, mut data) = (BytesMut::new(), Vec::new(), Vec::new());
    for segment in input.chunks(segment_length) {
        buffer.extend_from_slice(segment);
        while let Some(result) = codec.decode(&mut buffer).transpose() {
            match result {
                Ok(SpdyFrame::Data { bytes, .. }) => data.extend_from_slice(&bytes),
                Ok(frame) => control_frames.push(frame),
                Err(_) => return (control_frames, data),
            }
        }
    }
    (control_frames, data)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn segments_do_not_change_damaged_frames(index: prop::sample::Index, flipped_bits: u8) {
            let (mut codec, mut input) = (SpdyCodec::new().unwrap(), BytesMut::new());
            for frame in [
                SpdyFrame::SynStream { id: 1, headers: vec![("streamtype".into(), "stdin".into())], fin: false },
                SpdyFrame::Data { id: 1, bytes: "input".into(), fin: true },
                SpdyFrame::Ping(1),
            ] {
                codec.encode(&frame, &mut input).unwrap();
            }
            *index.get_mut(&mut input[..]) ^= flipped_bits;
            check_spdy(&input);
        }
    }
}
