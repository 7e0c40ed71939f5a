//! Finds values in the JSON text of stored objects without parsing the rest, which is several times faster
//! than `serde_json` for values that are skipped. The text must be valid JSON without spaces, as `serde_json`
//! writes it.

/// A position in JSON text.
#[derive(Clone, Copy)]
pub(crate) struct JsonCursor<'j> {
    rest: &'j [u8],
}

impl<'j> JsonCursor<'j> {
    pub fn new(json: &'j [u8]) -> Self {
        Self { rest: json }
    }

    /// Returns the text between an earlier position and this one.
    pub fn text_since(&self, start: Self) -> &'j [u8] {
        &start.rest[..start.rest.len() - self.rest.len()]
    }

    /// Moves past a character. Returns `false` if another one is next.
    pub fn skip_char(&mut self, expected: u8) -> bool {
        match self.rest.split_first() {
            Some((next, rest)) if *next == expected => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    /// Moves past the name of a field and its colon. Returns the name as it is written, without quotes.
    pub fn read_name(&mut self) -> Option<&'j [u8]> {
        let (name, rest) = self.rest.split_at_checked(string_length(self.rest)?)?;
        self.rest = rest.strip_prefix(b":")?;
        name.get(1..name.len() - 1)
    }

    /// Moves past a value, and returns its text.
    pub fn skip_value(&mut self) -> Option<&'j [u8]> {
        let (value, rest) = self.rest.split_at_checked(value_length(self.rest)?)?;
        self.rest = rest;
        Some(value)
    }
}

/// Returns the length of the string at the start of the text, with its quotes.
fn string_length(text: &[u8]) -> Option<usize> {
    if text.first() != Some(&b'"') {
        return None;
    }
    let mut length = 1;
    loop {
        length += find_quote_or_backslash(text.get(length..)?)?;
        match text[length] {
            b'"' => return Some(length + 1),
            _ => length += 2,
        }
    }
}

/// Returns the position of the first quote or backslash. It compares eight bytes at once, because most of an
/// object's text is in strings.
fn find_quote_or_backslash(text: &[u8]) -> Option<usize> {
    const LOWEST_BITS: u64 = 0x0101_0101_0101_0101;
    // The lowest bit that is set in the result belongs to the first byte that is equal.
    let equal_bytes = |word: u64, byte: u8| {
        let difference = word ^ (LOWEST_BITS * u64::from(byte));
        difference.wrapping_sub(LOWEST_BITS) & !difference & (LOWEST_BITS << 7)
    };
    let mut rest = text;
    while let Some((bytes, next)) = rest.split_first_chunk() {
        let word = u64::from_le_bytes(*bytes);
        let found = equal_bytes(word, b'"') | equal_bytes(word, b'\\');
        if found != 0 {
            return Some(text.len() - rest.len() + found.trailing_zeros() as usize / 8);
        }
        rest = next;
    }
    let position = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
    Some(text.len() - rest.len() + position)
}

/// Returns the length of the value at the start of the text.
fn value_length(text: &[u8]) -> Option<usize> {
    let (mut depth, mut length) = (0_usize, 0);
    loop {
        match text.get(length) {
            Some(b'"') => length += string_length(&text[length..])?,
            Some(b'{' | b'[') => {
                depth += 1;
                length += 1;
                continue;
            }
            Some(b'}' | b']') => {
                depth = depth.checked_sub(1)?;
                length += 1;
            }
            // Commas, colons, and the characters of numbers, `true`, `false` and `null`.
            Some(_) => {
                length += 1;
                let is_end = || text.get(length).is_none_or(|next| matches!(next, b',' | b'}' | b']'));
                if depth > 0 || !is_end() {
                    continue;
                }
            }
            None => return None,
        }
        if depth == 0 {
            return Some(length);
        }
    }
}

/// Returns the offset of the first field in the object's own `metadata`.
pub fn metadata_offset(object: &[u8]) -> Option<usize> {
    let mut cursor = find_metadata(object)?;
    cursor.skip_char(b'{').then_some(object.len() - cursor.rest.len())
}

/// Returns the object's own `metadata` as JSON text.
pub fn metadata_text(object: &[u8]) -> Option<&str> {
    let text = find_metadata(object)?.skip_value()?;
    std::str::from_utf8(text).ok().filter(|text| text.starts_with('{'))
}

/// Appends an object without its own `apiVersion` and `kind`. Returns `None` if the text is not an object with
/// fields.
pub fn write_without_type_meta(object: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut cursor = JsonCursor::new(object);
    cursor.skip_char(b'{').then(|| out.push(b'{'))?;
    let mut skipped_count = 0;
    while skipped_count < 2 {
        let start = cursor;
        let name = cursor.read_name()?;
        cursor.skip_value()?;
        let has_next = cursor.skip_char(b',');
        if name == b"apiVersion" || name == b"kind" {
            skipped_count += 1;
        } else {
            out.extend_from_slice(cursor.text_since(start));
        }
        if !has_next {
            out.pop_if(|last| *last == b',');
            break;
        }
    }
    out.extend_from_slice(cursor.rest);
    Some(())
}

/// Returns a copy of an object without `metadata.managedFields`, or `None` if it has none. They are followed by
/// the name in all stored objects.
pub fn without_managed_fields(object: &[u8]) -> Option<Vec<u8>> {
    cut_managed_fields(object, find_metadata(object)?)
}

/// Same as [`without_managed_fields`], for the object in an event of a watch.
pub fn event_without_managed_fields(event: &str) -> Option<String> {
    let object = find_field(JsonCursor::new(event.as_bytes()), b"object")?;
    String::from_utf8(cut_managed_fields(event.as_bytes(), find_field(object, b"metadata")?)?).ok()
}

fn cut_managed_fields(text: &[u8], metadata: JsonCursor<'_>) -> Option<Vec<u8>> {
    let mut cursor = find_field(metadata, b"managedFields")?;
    let before = cursor.text_since(JsonCursor::new(text)).strip_suffix(br#""managedFields":"#)?;
    cursor.skip_value()?;
    cursor.skip_char(b',').then(|| [before, cursor.rest].concat())
}

/// Returns the position of the value of `metadata`.
fn find_metadata(object: &[u8]) -> Option<JsonCursor<'_>> {
    find_field(JsonCursor::new(object), b"metadata")
}

/// Moves a cursor from the start of an object to the value of one of its fields.
fn find_field<'j>(mut cursor: JsonCursor<'j>, name: &[u8]) -> Option<JsonCursor<'j>> {
    let mut is_next = cursor.skip_char(b'{');
    while is_next {
        if cursor.read_name()? == name {
            return Some(cursor);
        }
        cursor.skip_value()?;
        is_next = cursor.skip_char(b',');
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    #[test]
    fn only_the_own_managed_fields_are_removed() {
        let object =
            br#"{"metadata":{"labels":{"managedFields":"a"},"managedFields":[{"b":"]"}],"name":"c"}}"#;
        let expected = br#"{"metadata":{"labels":{"managedFields":"a"},"name":"c"}}"#;
        assert_eq!(without_managed_fields(object).unwrap(), expected);
        assert_eq!(without_managed_fields(expected), None);
    }

    #[test]
    fn event_that_ends_early_stays_incomplete_without_its_managed_fields() {
        let event = r#"{"type":"ADDED","object":{"metadata":{"managedFields":[{"b":"\"]"}],"name":"c"}}}"#;
        let expected = r#"{"type":"ADDED","object":{"metadata":{"name":"c"}}}"#;
        assert_eq!(event_without_managed_fields(event).unwrap(), expected);
        for start in (0..event.len()).filter_map(|end| event_without_managed_fields(&event[..end])) {
            assert!(serde_json::from_str::<Value>(&start).unwrap_err().is_eof(), "{start}");
        }
    }

    #[test]
    fn only_the_own_type_meta_is_removed() {
        for (object, expected) in [
            (r#"{"apiVersion":"v1","data":{"kind":"a"},"kind":"X","z":1}"#, r#"{"data":{"kind":"a"},"z":1}"#),
            (r#"{"a":1,"apiVersion":"v1","kind":"X"}"#, r#"{"a":1}"#),
            (r#"{"apiVersion":"v1","kind":"X"}"#, "{}"),
            (r#"{"a":1,"b":","}"#, r#"{"a":1,"b":","}"#),
        ] {
            let mut out = Vec::new();
            write_without_type_meta(object.as_bytes(), &mut out).unwrap();
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }

    #[test]
    fn strings_end_at_the_first_quote_without_backslash() {
        for length in 0..20 {
            let string = format!("\"{}\\\\{}\\\"é\"", "a".repeat(length), "b".repeat(length));
            assert_eq!(string_length(format!("{string}: \"next\"").as_bytes()), Some(string.len()));
            assert_eq!(string_length(&string.as_bytes()[..string.len() - 1]), None);
        }
    }

    #[test]
    fn metadata_of_the_object_itself_is_found() {
        let object = br#"{"data":{"metadata":{"a":"\\\"metadata\":{"}},"metadata":{"b":"\"}","c":{}},"spec":{"metadata":{}}}"#;
        assert_eq!(metadata_text(object), Some(r#"{"b":"\"}","c":{}}"#));
        assert_eq!(metadata_text(br#"{"metadata":{}}"#), Some("{}"));
        assert_eq!(metadata_offset(br#"{"metadata":{}}"#), Some(13));
        for invalid_object in [&b"{\"metadata\":1}"[..], b"{\"a\\", b"{\"a\"", b"{\"a\":", b"{}", b"[]", b""]
        {
            assert_eq!((metadata_text(invalid_object), metadata_offset(invalid_object)), (None, None));
        }
    }

    proptest! {
        #[test]
        fn values_are_skipped_as_a_whole(text in ".{0,5}", number in any::<f64>(), flag in any::<bool>()) {
            for value in [json!(text), json!(number), json!(flag), Value::Null, json!([]), json!({}),
                json!([[text], {"a": number}, flag]), json!({text.clone(): {"b": [number, null]}, "c": flag})]
            {
                let json = value.to_string();
                let object = format!("{{\"a\":{json},\"metadata\":{{}}}}");
                prop_assert_eq!(JsonCursor::new(json.as_bytes()).skip_value(), Some(json.as_bytes()));
                prop_assert_eq!(metadata_text(object.as_bytes()), Some("{}"), "{}", object);
            }
        }

        #[test]
        fn invalid_text_does_not_panic(text in "[{}\\[\\]\",:\\\\a1]{0,12}") {
            JsonCursor::new(text.as_bytes()).skip_value();
            metadata_offset(text.as_bytes());
            metadata_text(text.as_bytes());
        }
    }
}
