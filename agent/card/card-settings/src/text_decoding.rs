//! Decodes settings files: handles the encodings that editors save, and replaces the typographic quotes and
//! spaces that word processors and mail programs insert.

use text_file::{TextDecodeError, decode_text};

/// Characters that look like a space and that TOML refuses. Outside of strings they become plain spaces.
const TYPOGRAPHIC_SPACES: [char; 5] = ['\u{a0}', '\u{2007}', '\u{202f}', '\u{200b}', '\u{2060}'];
const TYPOGRAPHIC_DOUBLE_QUOTES: [char; 5] = ['“', '”', '„', '‟', '″'];
const TYPOGRAPHIC_SINGLE_QUOTES: [char; 5] = ['‘', '’', '‚', '‛', '′'];

/// Decodes a settings file and replaces typographic quotes and spaces.
///
/// The text is at least as long as the file, so that writing it back overwrites all old bytes. Decoding the
/// result again returns the same text.
///
/// # Errors
/// If the encoding is not UTF-8 or UTF-16.
pub fn decode_settings_file(bytes: Vec<u8>) -> Result<String, TextDecodeError> {
    let length = bytes.len();
    let mut text = decode_text(&bytes)?.into_owned();
    // In an invalid file, a new quote can combine with its neighbors, which changes where later strings begin.
    while let Some(plain) = Some(replace_typographic_characters(&text)).filter(|plain| *plain != text) {
        text = plain;
    }
    text.extend(std::iter::repeat_n('\n', length.saturating_sub(text.len())));
    Ok(text)
}

/// Replaces typographic spaces and quotes outside of strings and comments. A typographic quote without a
/// clear end stays, and the TOML parser then reports its line.
fn replace_typographic_characters(text: &str) -> String {
    if !text.contains(is_typographic) {
        return text.to_owned();
    }
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let copied_length = if first == '#' {
            rest.find('\n').unwrap_or(rest.len())
        } else if first == '"' || first == '\'' {
            plain_string_length(rest, first)
        } else if let Some((string, length)) = convert_typographic_string(rest, first) {
            plain.push_str(&string);
            rest = &rest[length..];
            continue;
        } else {
            plain.push(if TYPOGRAPHIC_SPACES.contains(&first) { ' ' } else { first });
            rest = &rest[first.len_utf8()..];
            continue;
        };
        plain.push_str(&rest[..copied_length]);
        rest = &rest[copied_length..];
    }
    plain
}

pub fn is_typographic(c: char) -> bool {
    TYPOGRAPHIC_SPACES.contains(&c)
        || TYPOGRAPHIC_DOUBLE_QUOTES.contains(&c)
        || TYPOGRAPHIC_SINGLE_QUOTES.contains(&c)
}

/// Returns the length in bytes of the TOML string at the start of `text`, quotes included. A string without
/// an end takes the rest of its line.
fn plain_string_length(text: &str, quote: char) -> usize {
    let triple: String = std::iter::repeat_n(quote, 3).collect();
    if text.starts_with(&triple) {
        return text[3..].find(&triple).map_or(text.len(), |end| end + 6);
    }
    let mut escaped = false;
    for (offset, c) in text.char_indices().skip(1) {
        match c {
            '\n' => return offset,
            _ if escaped => escaped = false,
            '\\' if quote == '"' => escaped = true,
            _ if c == quote => return offset + 1,
            _ => {}
        }
    }
    text.len()
}

/// Converts the string in typographic quotes at the start of `text` to a TOML string, and returns it with the
/// length in bytes of the original. The string ends at the first matching quote after which a value can end.
fn convert_typographic_string(text: &str, first: char) -> Option<(String, usize)> {
    let (kind, plain) = if TYPOGRAPHIC_DOUBLE_QUOTES.contains(&first) {
        (TYPOGRAPHIC_DOUBLE_QUOTES, '"')
    } else if TYPOGRAPHIC_SINGLE_QUOTES.contains(&first) {
        (TYPOGRAPHIC_SINGLE_QUOTES, '\'')
    } else {
        return None;
    };
    let line = &text[..text.find('\n').unwrap_or(text.len())];
    let ends_value = |rest: &str| {
        let rest = rest.trim_start_matches(|c: char| c.is_whitespace() || TYPOGRAPHIC_SPACES.contains(&c));
        rest.is_empty() || rest.starts_with([',', ']', '}', '#', '=', '.'])
    };
    let (end, end_quote) = line.char_indices().skip(1).find(|(offset, c)| {
        (*c == plain || kind.contains(c)) && ends_value(&line[offset + c.len_utf8()..])
    })?;
    let content = &line[first.len_utf8()..end];
    // A plain quote inside would end the TOML string early.
    let is_convertible = !content.contains(plain);
    is_convertible.then(|| (format!("{plain}{content}{plain}"), end + end_quote.len_utf8()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encode_utf16_file(text: &str, mark: bool, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        let mark = mark.then_some('\u{feff}').into_iter();
        mark.chain(text.chars()).collect::<String>().encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn utf16_needs_its_byte_order_mark() {
        let text = "hostname = \"node1\"\r\n[wifi]\r\nssid = \"Käffchen\"\r\n";
        for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            assert_eq!(
                decode_settings_file(encode_utf16_file(text, false, to_bytes)),
                Err(TextDecodeError { line: 1 })
            );
            let bytes = encode_utf16_file(text, true, to_bytes);
            let decoded = decode_settings_file(bytes.clone()).unwrap();
            assert_eq!(decoded.trim_end(), text.trim_end());
            assert!(decoded.len() >= bytes.len(), "the text has to cover the whole old file");
        }
    }

    #[test]
    fn typographic_characters_are_replaced_outside_of_strings() {
        let cases = [
            ("hostname\u{a0}=\u{a0}“node1”", "hostname = \"node1\""),
            ("hostname = „node1“ # “x”", "hostname = \"node1\" # “x”"),
            ("zone = ‘Europe/Helsinki’", "zone = 'Europe/Helsinki'"),
            ("ssid = “Bob’s iPhone”", "ssid = \"Bob’s iPhone\""),
            ("ssid = \"Bob’s “phone”\u{a0}5\"", "ssid = \"Bob’s “phone”\u{a0}5\""),
            ("keys = [“a b”, “c”]", "keys = [\"a b\", \"c\"]"),
            ("[registries.“10.0.0.5:5000”]", "[registries.\"10.0.0.5:5000\"]"),
            // The end of the string is ambiguous, so the parser has to refuse it.
            ("ssid = “a\"b”", "ssid = “a\"b”"),
        ];
        for (text, expected) in cases {
            let decoded = decode_settings_file(text.as_bytes().to_vec()).unwrap();
            assert_eq!(decoded.trim_end(), expected);
        }
    }

    #[test]
    fn new_quotes_next_to_others_are_decoded_completely() {
        let decoded = decode_settings_file("\"\"““\n\"\"\"\"\"\"\"\"\"““\n".into()).unwrap();
        assert_eq!(decode_settings_file(decoded.clone().into_bytes()).unwrap(), decoded);
    }

    proptest! {
        #[test]
        fn decoding_twice_changes_nothing(text in "(\\PC|\n|[\"'“”‘’=#\u{a0}]|\"\"\"){0,60}") {
            for bytes in [text.clone().into_bytes(), encode_utf16_file(&text, true, u16::to_le_bytes)] {
                let length = bytes.len();
                let decoded = decode_settings_file(bytes).unwrap();
                prop_assert!(decoded.len() >= length);
                prop_assert_eq!(decode_settings_file(decoded.clone().into_bytes()).unwrap(), decoded);
            }
        }
    }
}
