//! The protocol between the agent and a shim for attaching to a container. Each frame consists of one byte
//! for the type, four bytes for the length, and the payload.

/// A message of the attach protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttachFrame {
    /// Data for the container's standard input.
    Stdin(Vec<u8>),
    /// Closes the container's standard input.
    CloseStdin,
    /// The new size of the terminal, in columns and rows.
    Resize(u16, u16),
    /// Data from the container's standard output.
    Stdout(Vec<u8>),
    /// Data from the container's standard error.
    Stderr(Vec<u8>),
}

/// Frames with a longer payload are refused.
pub(crate) const MAX_FRAME_PAYLOAD_BYTES: usize = 64 << 10;
const FRAME_HEADER_BYTES: usize = 5;

impl AttachFrame {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let size_bytes;
        let (kind, payload): (u8, &[u8]) = match self {
            Self::Stdin(bytes) => (0, bytes),
            Self::CloseStdin => (1, &[]),
            Self::Resize(columns, rows) => {
                size_bytes = [columns.to_be_bytes(), rows.to_be_bytes()].concat();
                (2, &size_bytes)
            }
            Self::Stdout(bytes) => (3, bytes),
            Self::Stderr(bytes) => (4, bytes),
        };
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + payload.len());
        frame.push(kind);
        frame.extend_from_slice(&length.to_be_bytes());
        frame.extend_from_slice(payload);
        frame
    }
}

/// Splits received bytes into frames.
#[derive(Debug, Default)]
pub(crate) struct AttachFrameDecoder {
    buffer: Vec<u8>,
}

impl AttachFrameDecoder {
    pub(crate) fn add_bytes(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete frame, or `None` if more bytes are needed. An error means that the data is
    /// invalid.
    pub(crate) fn next_frame(&mut self) -> Result<Option<AttachFrame>, ()> {
        let [kind, a, b, c, d, ..] = self.buffer[..] else { return Ok(None) };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        if length > MAX_FRAME_PAYLOAD_BYTES {
            return Err(());
        }
        if self.buffer.len() < FRAME_HEADER_BYTES + length {
            return Ok(None);
        }
        let payload: Vec<u8> =
            self.buffer.drain(..FRAME_HEADER_BYTES + length).skip(FRAME_HEADER_BYTES).collect();
        let frame = match (kind, &payload[..]) {
            (0, _) => AttachFrame::Stdin(payload),
            (1, []) => AttachFrame::CloseStdin,
            (2, [a, b, c, d]) => {
                AttachFrame::Resize(u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d]))
            }
            (3, _) => AttachFrame::Stdout(payload),
            (4, _) => AttachFrame::Stderr(payload),
            _ => return Err(()),
        };
        Ok(Some(frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn frames_are_decoded_from_chunks_of_any_size() {
        let frames = [
            AttachFrame::Stdin(b"hello".to_vec()),
            AttachFrame::Resize(80, 24),
            AttachFrame::CloseStdin,
            AttachFrame::Stdout(vec![7; MAX_FRAME_PAYLOAD_BYTES]),
            AttachFrame::Stderr(vec![]),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(AttachFrame::encode).collect();
        for size in [1, 3, 4096, bytes.len()] {
            let (mut decoder, mut decoded_frames) = (AttachFrameDecoder::default(), Vec::new());
            for chunk in bytes.chunks(size) {
                decoder.add_bytes(chunk);
                while let Some(frame) = decoder.next_frame().unwrap() {
                    decoded_frames.push(frame);
                }
            }
            assert_eq!(decoded_frames, frames, "cut into {size}");
        }
    }

    proptest! {
        #[test]
        fn invalid_data_never_causes_a_panic_or_endless_loop(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut decoder = AttachFrameDecoder::default();
            decoder.add_bytes(&bytes);
            let mut frames = 0;
            while let Ok(Some(_)) = decoder.next_frame() {
                frames += 1;
                prop_assert!(frames <= 200);
            }
        }
    }
}
