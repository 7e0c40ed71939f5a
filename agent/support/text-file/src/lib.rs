//! Decodes the text files that users write: UTF-8, or UTF-16 with a byte order mark, as Windows PowerShell saves it.

use std::borrow::Cow;
use std::io;
use std::path::Path;

use encoding_rs::UTF_8;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// A file is not text. The line is counted from 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8")]
pub struct TextDecodeError {
    pub line: usize,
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
/// If the file cannot be read, or is UTF-32 or UTF-16 without a byte order mark.
pub fn read_pem_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let (text, ..) = UTF_8.decode(&bytes);
    if let Some(index) = text.lines().position(|line| line.contains('\0')) {
        return Err(TextDecodeError { line: index + 1 }.into());
    }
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
    let (text, _, has_errors) = UTF_8.decode(bytes);
    // Zeros are the result of UTF-32, and of UTF-16 without a mark.
    let is_invalid = |line: &str| {
        line.contains('\0')
            || (has_errors
                && line.contains(char::REPLACEMENT_CHARACTER)
                && !line.trim_start().starts_with('#'))
    };
    match text.lines().position(is_invalid) {
        Some(index) => Err(TextDecodeError { line: index + 1 }),
        // An editor can add its mark to that of another editor.
        None if text.starts_with(BYTE_ORDER_MARK) => {
            Ok(text.trim_start_matches(BYTE_ORDER_MARK).to_owned().into())
        }
        None => Ok(text),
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
            assert_eq!(read_with(read_text, expected.replace('\n', line_end).as_bytes()).unwrap(), expected);
            for mark in ["\u{feff}", "\u{feff}\u{feff}"] {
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
            (
                &b"a\r\nb = \"\xe4\""[..],
                "line 2: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8",
            ),
            (
                b"\xff\xfea",
                "line 1: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8",
            ),
            (
                b"\xff\xfe\x00\xd8a\x00",
                "line 1: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8",
            ),
            (
                b"\xff\xfe\x00\x00a\x00\x00\x00",
                "line 1: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8",
            ),
            (
                b"a\0b\0",
                "line 1: the text is neither UTF-8 nor UTF-16 with a byte order mark; save the file as UTF-8",
            ),
        ] {
            assert_eq!(read_with(read_text, bytes).unwrap_err(), expected);
        }
    }

    #[test]
    fn comments_and_text_around_pem_can_have_a_legacy_encoding() {
        assert_eq!(decode_text(b"  # K\xe4se\na: 1").unwrap(), "  # K\u{fffd}se\na: 1");
        assert!(read_with(read_pem_text, b"-\0-\0").unwrap_err().ends_with("save the file as UTF-8"));
        let bundle = b"Issuer: K\xe4se\r\n\xef\xbb\xbf-----BEGIN";
        assert_eq!(read_with(read_pem_text, bundle).unwrap(), "Issuer: K\u{fffd}se\n-----BEGIN");
    }
}
