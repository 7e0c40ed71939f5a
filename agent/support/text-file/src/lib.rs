//! Decodes the text files that users write, in the encodings that editors and shells save: UTF-8 and UTF-16,
//! with or without a byte order mark. Windows PowerShell, for example, redirects output as UTF-16.

use std::borrow::Cow;
use std::io;
use std::path::Path;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Why a file is not text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextDecodeError {
    #[error("invalid UTF-16: save the file as UTF-8")]
    InvalidUtf16,
    /// The line is counted from 1.
    #[error("line {line}: invalid UTF-8 character; save the file as UTF-8")]
    InvalidUtf8 { line: usize },
    #[error("UTF-32 is not supported: save the file as UTF-8")]
    Utf32,
}

/// Reads a text file. All lines of the result end with `\n`.
///
/// # Errors
/// If the file cannot be read. An error of the kind `InvalidData` contains a [`TextDecodeError`].
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    Ok(normalize_line_ends(&decode_text(&bytes)?))
}

/// Reads certificates or keys in PEM. The text around them, such as names of issuers, can have any encoding.
///
/// # Errors
/// As [`read_text`].
pub fn read_pem_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = match decode_text(&bytes) {
        Err(TextDecodeError::InvalidUtf8 { .. }) => String::from_utf8_lossy(&bytes),
        result => result?,
    };
    // Each of the files that were joined to a bundle can have a byte order mark.
    Ok(normalize_line_ends(&text).replace(BYTE_ORDER_MARK, ""))
}

/// Decodes a text and removes its byte order mark. Line ends stay as they are.
///
/// Lines that begin with `#` are comments, and can have a legacy encoding such as Windows-1252. Elsewhere such
/// characters are refused, because a wrong guess would change a name or a password.
///
/// # Errors
/// If the encoding is not UTF-8 or UTF-16.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    // A text without a mark is UTF-16 if one byte of the first pair is zero: UTF-8 text has no zero bytes.
    match bytes {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(TextDecodeError::Utf32),
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => decode_utf16(bytes, u16::from_le_bytes).map(Cow::Owned),
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => decode_utf16(bytes, u16::from_be_bytes).map(Cow::Owned),
        _ => decode_utf8(bytes),
    }
}

fn decode_utf16(bytes: &[u8], unit_from_bytes: fn([u8; 2]) -> u16) -> Result<String, TextDecodeError> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(TextDecodeError::InvalidUtf16) };
    char::decode_utf16(pairs.iter().copied().map(unit_from_bytes))
        .skip_while(|character| *character == Ok(BYTE_ORDER_MARK))
        .collect::<Result<_, _>>()
        .map_err(|_| TextDecodeError::InvalidUtf16)
}

fn decode_utf8(mut bytes: &[u8]) -> Result<Cow<'_, str>, TextDecodeError> {
    while let [0xef, 0xbb, 0xbf, rest @ ..] = bytes {
        bytes = rest;
    }
    let is_invalid =
        |line: &[u8]| str::from_utf8(line).is_err() && !line.trim_ascii_start().starts_with(b"#");
    match bytes.split(|byte| *byte == b'\n').position(is_invalid) {
        Some(index) => Err(TextDecodeError::InvalidUtf8 { line: index + 1 }),
        None => Ok(String::from_utf8_lossy(bytes)),
    }
}

fn normalize_line_ends(text: &str) -> String {
    text.replace("\r\n", "\n").replace('\r', "\n")
}

impl From<TextDecodeError> for io::Error {
    fn from(error: TextDecodeError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_with(read: fn(&Path) -> io::Result<String>, bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn encodings_and_line_ends_give_the_same_text() {
        let expected = "name = \"Käffchen 🍓\"\n\nport = 1\n";
        for line_end in ["\n", "\r\n", "\r"] {
            for mark in ["", "\u{feff}", "\u{feff}\u{feff}"] {
                let text = format!("{mark}{}", expected.replace('\n', line_end));
                let utf16 = |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect();
                for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                    assert_eq!(read_with(read_text, &bytes).unwrap(), expected, "{bytes:?}");
                }
            }
        }
        assert_eq!(read_with(read_text, b"").unwrap(), "");
    }

    #[test]
    fn other_encodings_are_refused_with_a_remedy() {
        for (bytes, expected) in [
            (&b"a\r\nb = \"\xe4\""[..], "line 2: invalid UTF-8 character; save the file as UTF-8"),
            (b"\xff\xfea", "invalid UTF-16: save the file as UTF-8"),
            (b"\xff\xfe\x00\xd8a\x00", "invalid UTF-16: save the file as UTF-8"),
            (b"\xff\xfe\x00\x00a\x00\x00\x00", "UTF-32 is not supported: save the file as UTF-8"),
        ] {
            assert_eq!(read_with(read_text, bytes).unwrap_err(), expected);
        }
    }

    #[test]
    fn comments_and_text_around_pem_can_have_a_legacy_encoding() {
        assert_eq!(decode_text(b"  # K\xe4se\na: 1").unwrap(), "  # K\u{fffd}se\na: 1");
        let bundle = b"Issuer: K\xe4se\r\n\xef\xbb\xbf-----BEGIN";
        assert_eq!(read_with(read_pem_text, bundle).unwrap(), "Issuer: K\u{fffd}se\n-----BEGIN");
    }
}
