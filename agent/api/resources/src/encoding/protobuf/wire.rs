//! Reads and writes the protobuf wire format: each field has a tag, a wire type and a value.

use super::ProtobufDecodeError;

/// The value of a field on the wire.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum WireValue<'b> {
    /// Integers and booleans.
    Varint(u64),
    Fixed64([u8; 8]),
    /// A 32-bit float. No message of Kubernetes has such a field, so the value is not kept.
    Fixed32,
    /// Strings, bytes and messages.
    Bytes(&'b [u8]),
}

impl<'b> WireValue<'b> {
    pub fn as_bytes(self) -> Result<&'b [u8], ProtobufDecodeError> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            _ => Err(ProtobufDecodeError::Malformed("a field has the wrong wire type")),
        }
    }

    pub fn as_str(self) -> Result<&'b str, ProtobufDecodeError> {
        std::str::from_utf8(self.as_bytes()?)
            .map_err(|_| ProtobufDecodeError::Malformed("a string is not valid UTF-8"))
    }

    pub fn as_varint(self) -> Result<u64, ProtobufDecodeError> {
        match self {
            Self::Varint(number) => Ok(number),
            _ => Err(ProtobufDecodeError::Malformed("a field has the wrong wire type")),
        }
    }
}

/// Reads the fields of a message in the order in which they were sent.
pub struct WireReader<'b> {
    rest: &'b [u8],
}

impl<'b> WireReader<'b> {
    pub fn new(message: &'b [u8]) -> Self {
        Self { rest: message }
    }

    /// Returns the tag and value of the next field, or `None` at the end of the message.
    pub fn next_field(&mut self) -> Result<Option<(u64, WireValue<'b>)>, ProtobufDecodeError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let key = self.read_varint()?;
        let wire = match key & 7 {
            0 => WireValue::Varint(self.read_varint()?),
            1 => {
                let bytes = self.take_bytes(8)?.try_into().map_err(|_| ProtobufDecodeError::Truncated)?;
                WireValue::Fixed64(bytes)
            }
            2 => {
                let length =
                    usize::try_from(self.read_varint()?).map_err(|_| ProtobufDecodeError::Truncated)?;
                WireValue::Bytes(self.take_bytes(length)?)
            }
            5 => self.take_bytes(4).map(|_| WireValue::Fixed32)?,
            _ => return Err(ProtobufDecodeError::Malformed("a field has an unknown wire type")),
        };
        match key >> 3 {
            0 => Err(ProtobufDecodeError::Malformed("a field has the tag 0")),
            tag => Ok(Some((tag, wire))),
        }
    }

    /// Returns the next number of a packed list, which has no tags between the numbers.
    pub fn next_packed_varint(&mut self) -> Result<Option<u64>, ProtobufDecodeError> {
        if self.rest.is_empty() { Ok(None) } else { self.read_varint().map(Some) }
    }

    fn take_bytes(&mut self, length: usize) -> Result<&'b [u8], ProtobufDecodeError> {
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(ProtobufDecodeError::Truncated)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn read_varint(&mut self) -> Result<u64, ProtobufDecodeError> {
        let mut number: u64 = 0;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.rest.split_first().ok_or(ProtobufDecodeError::Truncated)?;
            self.rest = rest;
            number |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(ProtobufDecodeError::Malformed("a varint has more than 10 bytes"))
    }
}

/// The wire type of integers and booleans.
pub const WIRE_TYPE_VARINT: u64 = 0;
/// The wire type of 64-bit floats.
pub const WIRE_TYPE_FIXED64: u64 = 1;
/// The wire type of strings, bytes and messages, which begin with their length.
pub const WIRE_TYPE_LENGTH_DELIMITED: u64 = 2;

/// Writes an integer in groups of seven bits.
#[allow(clippy::cast_possible_truncation, reason = "seven bits at a time")]
pub fn write_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push((number as u8 & 0x7f) | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Writes the tag and wire type that precede the value of a field.
pub fn write_field_key(out: &mut Vec<u8>, tag: u64, wire_type: u64) {
    write_varint(out, tag << 3 | wire_type);
}

/// Writes a field that holds bytes, a string or an encoded message.
pub fn write_bytes_field(out: &mut Vec<u8>, tag: u64, content: &[u8]) {
    write_field_key(out, tag, WIRE_TYPE_LENGTH_DELIMITED);
    write_varint(out, content.len() as u64);
    out.extend_from_slice(content);
}

/// Begins a field that holds a message. [`end_message`] needs the returned position.
pub fn begin_message(out: &mut Vec<u8>, tag: u64) -> usize {
    write_field_key(out, tag, WIRE_TYPE_LENGTH_DELIMITED);
    // Reserves one byte for the length, which is enough for most messages.
    out.push(0);
    out.len()
}

/// Ends a message whose content began at this position, and writes its length.
pub fn end_message(out: &mut Vec<u8>, content_start: usize) {
    let length = out.len() - content_start;
    match u8::try_from(length) {
        Ok(length_byte @ ..0x80) => out[content_start - 1] = length_byte,
        _ => {
            let mut length_bytes = Vec::with_capacity(10);
            write_varint(&mut length_bytes, length as u64);
            out.splice(content_start - 1..content_start, length_bytes);
        }
    }
}
