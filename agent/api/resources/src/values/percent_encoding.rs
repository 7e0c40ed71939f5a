//! Decodes the percent-encoding of URLs (RFC 3986, section 2.1). Unlike the crate `percent-encoding`, it refuses
//! invalid escapes.

/// Decodes a text. Returns `None` if an escape sequence is invalid.
pub fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        if *first == b'%' {
            decoded.push(decode_escape(rest)?);
            rest = &rest[3..];
        } else {
            decoded.push(*first);
            rest = tail;
        }
    }
    Some(decoded)
}

/// Decodes the escape sequence at the start of a text, such as `%2F`.
pub(crate) fn decode_escape(text: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = text else { return None };
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    u8::try_from(digit(high)? * 16 + digit(low)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_sequences_are_decoded() {
        for (text, decoded) in [
            ("a%2Fb%2f%C3%A9", Some("a/b/é".as_bytes())),
            ("", Some(b"")),
            ("%ff", Some(b"\xff")),
            ("100%", None),
            ("%2", None),
            ("%+f", None),
        ] {
            assert_eq!(percent_decode(text).as_deref(), decoded, "{text}");
        }
    }
}
