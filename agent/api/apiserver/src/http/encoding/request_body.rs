//! Reads request bodies of limited size, and decodes JSON, YAML or protobuf to a JSON value.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use resources::encoding::yaml::{self, YamlLimits};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use tokio::time::{Instant, timeout_at};

use crate::object::MAX_NESTING_DEPTH;
use crate::request::RequestAccount;
use crate::status::{Result, Status};

/// Memory that a decoded document may use, as a multiple of the size limit of bodies.
const MAX_MEMORY_FACTOR: usize = 8;

const ACCEPTED_MEDIA_TYPES: &str = "application/json, application/yaml, application/vnd.kubernetes.protobuf";

/// Each body counts with this size until its request runs. A larger body also counts with its own size.
pub(in crate::http) const SMALL_BODY_BYTES: usize = 16 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads a body, and stops with an error if it is longer than `limit` bytes.
pub(in crate::http) async fn read_body(body: Body, limit: usize) -> Result<Bytes> {
    let hint = body.size_hint();
    if hint.lower() > limit as u64 {
        return Err(Status::request_too_large(limit));
    }
    // Reserve the maximum at once: otherwise many bodies could fail when they are half read.
    let max_bytes =
        hint.upper().and_then(|bytes| usize::try_from(bytes).ok()).map_or(limit, |bytes| bytes.min(limit));
    let mut body = Limited::new(body, limit);
    // Collect the data in one buffer, because many small chunks need much more memory.
    let mut bytes = BytesMut::new();
    let deadline = Instant::now() + BODY_TIMEOUT;
    let timeout_error = |_| Status::bad_request("the request body did not arrive in time");
    while let Some(frame) = timeout_at(deadline, body.frame()).await.map_err(timeout_error)? {
        let frame = frame.map_err(|error| match error.is::<LengthLimitError>() {
            true => Status::request_too_large(limit),
            false => Status::bad_request(format!("the request body cannot be read: {error}")),
        })?;
        let Ok(data) = frame.into_data() else { continue };
        if bytes.len() <= SMALL_BODY_BYTES && bytes.len() + data.len() > SMALL_BODY_BYTES {
            RequestAccount::current().reserve_body(max_bytes)?;
        }
        if body.is_end_stream() && bytes.is_empty() {
            return Ok(data);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes.freeze())
}

/// Returns the media type of a body, without parameters and in lower case.
pub(in crate::http) fn media_type(headers: &HeaderMap) -> String {
    let value = headers.get(http::header::CONTENT_TYPE).and_then(|v| v.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Whether a body may be YAML with aliases. However short it is, it can then become as large as the largest body.
pub(in crate::http) fn may_have_aliases(media_type: &str, bytes: &[u8]) -> bool {
    // Most clients apply JSON.
    if !media_type.ends_with("yaml") || serde_json::from_slice::<IgnoredAny>(bytes).is_ok() {
        return false;
    }
    let Ok(text) = text_file::decode_text(bytes) else { return false };
    // An alias begins with the same byte as its anchor. Texts such as `a && b` and `*/5 * * * *` have no such pair.
    let bytes_after = |indicator: char| -> BTreeSet<u8> {
        let next_bytes = text.match_indices(indicator).filter_map(|(i, _)| text.as_bytes().get(i + 1));
        next_bytes.copied().filter(|byte| !matches!(byte, b' ' | b'\n')).collect()
    };
    !bytes_after('&').is_disjoint(&bytes_after('*'))
}

/// Decodes a body. Also returns the messages of strict field validation about duplicate fields.
pub(in crate::http) fn decode_body(
    media_type: &str,
    bytes: &[u8],
    limit: usize,
) -> Result<(Value, Vec<String>)> {
    let state = DecodeState::new(limit);
    let seed = ValueSeed { state: &state, depth: MAX_NESTING_DEPTH };
    let value = match media_type {
        "" | "application/json" => {
            let mut json = serde_json::Deserializer::from_slice(bytes);
            let value = seed.deserialize(&mut json).and_then(|v| json.end().map(|()| v));
            value.map_err(|e| {
                Status::bad_request(format!("couldn't get version/kind; json parse error: {e}"))
            })?
        }
        "application/yaml" | "application/x-yaml" | "text/yaml" => return decode_yaml(bytes, limit),
        "application/vnd.kubernetes.protobuf" => resources::encoding::protobuf::decode_object(bytes)
            .map_err(|e| Status::bad_request(format!("the protobuf body cannot be read: {e}")))?,
        other => {
            let message = format!(
                "the body of the request was in an unknown format ({other}) - accepted media types include: {ACCEPTED_MEDIA_TYPES}"
            );
            return Err(Status::unsupported_media_type(message));
        }
    };
    let duplicates = state.duplicates.into_inner();
    Ok((value, duplicates.into_iter().map(|field| format!("duplicate field {field:?}")).collect()))
}

/// Decodes a patch like [`decode_body`]. It is JSON, or for an apply also YAML.
pub(in crate::http) fn decode_patch(
    media_type: &str,
    bytes: &[u8],
    limit: usize,
) -> Result<(Value, Vec<String>)> {
    // Most clients apply JSON, which is faster to decode. But YAML in flow style begins with a brace too.
    match decode_body("application/json", bytes, limit) {
        Err(_) if media_type.ends_with("+yaml") => decode_yaml(bytes, limit),
        result => result,
    }
}

fn decode_yaml(bytes: &[u8], limit: usize) -> Result<(Value, Vec<String>)> {
    let invalid =
        |error: &dyn Display| Status::bad_request(format!("error converting YAML to JSON: yaml: {error}"));
    let text = text_file::decode_text(bytes).map_err(|error| invalid(&error))?;
    let limits =
        YamlLimits { memory_bytes: limit.saturating_mul(MAX_MEMORY_FACTOR), depth: MAX_NESTING_DEPTH };
    let document = yaml::read_request_document(&text, limits).map_err(|error| invalid(&error))?;
    let lines: String = document.duplicate_keys.iter().map(|duplicate| format!("\n  {duplicate}")).collect();
    let message = (!lines.is_empty()).then(|| format!("yaml: unmarshal errors:{lines}"));
    Ok((document.value, message.into_iter().collect()))
}

/// State of decoding one JSON document. It limits the memory of the result, because `[1,1,...]` takes many
/// times its size.
struct DecodeState {
    bytes_left: Cell<usize>,
    /// The path of the current value, for error messages.
    path: RefCell<Vec<PathSegment>>,
    duplicates: RefCell<Vec<String>>,
}

impl DecodeState {
    fn new(limit: usize) -> Self {
        let bytes_left = Cell::new(limit.saturating_mul(MAX_MEMORY_FACTOR));
        Self { bytes_left, path: RefCell::default(), duplicates: RefCell::default() }
    }

    fn reserve_memory<E: Error>(&self, bytes: usize) -> std::result::Result<(), E> {
        let bytes_left =
            self.bytes_left.get().checked_sub(bytes).ok_or_else(|| E::custom("the document is too large"))?;
        self.bytes_left.set(bytes_left);
        Ok(())
    }

    fn push_path(&self, segment: PathSegment) {
        self.path.borrow_mut().push(segment);
    }

    fn pop_path(&self) -> Option<PathSegment> {
        self.path.borrow_mut().pop()
    }

    /// Records a duplicate field with its path.
    fn record_duplicate(&self, name: &str) {
        let mut duplicates = self.duplicates.borrow_mut();
        // Limit the length of the error message.
        if duplicates.len() < 16 {
            let path = self.path.borrow();
            let segments = path.iter().map(|segment| match segment {
                PathSegment::Field(name) => name.clone(),
                PathSegment::Item(i) => format!("[{i}]"),
            });
            duplicates.push(resources::join_field_path(segments.chain([name.to_owned()])));
        }
    }
}

enum PathSegment {
    Field(String),
    Item(usize),
}

/// Estimated overhead of the allocator for each string, in bytes.
const ALLOCATOR_OVERHEAD: usize = 16;
/// Growing vectors and maps allocate up to twice the memory that they use.
const CAPACITY_FACTOR: usize = 2;

struct ValueSeed<'a> {
    state: &'a DecodeState,
    depth: usize,
}

impl ValueSeed<'_> {
    fn nested_seed<E: Error>(&self) -> std::result::Result<ValueSeed<'_>, E> {
        let too_deep = || E::custom(format!("the document nests deeper than {MAX_NESTING_DEPTH} levels"));
        let depth = self.depth.checked_sub(1).ok_or_else(too_deep)?;
        Ok(ValueSeed { state: self.state, depth })
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> std::result::Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_bool<E: Error>(self, v: bool) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_i64<E: Error>(self, v: i64) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_u64<E: Error>(self, v: u64) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_f64<E: Error>(self, v: f64) -> std::result::Result<Value, E> {
        Ok(v.into())
    }

    fn visit_str<E: Error>(self, v: &str) -> std::result::Result<Value, E> {
        self.state.reserve_memory(ALLOCATOR_OVERHEAD + v.len())?;
        Ok(v.into())
    }

    fn visit_unit<E: Error>(self) -> std::result::Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> std::result::Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> std::result::Result<Value, A::Error> {
        let mut items = Vec::new();
        loop {
            self.state.push_path(PathSegment::Item(items.len()));
            let Some(item) = seq.next_element_seed(self.nested_seed()?)? else { break };
            self.state.pop_path();
            self.state.reserve_memory(CAPACITY_FACTOR * size_of::<Value>())?;
            items.push(item);
        }
        self.state.pop_path();
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> std::result::Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = map.next_key::<String>()? {
            self.state.reserve_memory(
                CAPACITY_FACTOR * (size_of::<String>() + size_of::<Value>())
                    + ALLOCATOR_OVERHEAD
                    + name.len(),
            )?;
            self.state.push_path(PathSegment::Field(name));
            let value = map.next_value_seed(self.nested_seed()?)?;
            let Some(PathSegment::Field(name)) = self.state.pop_path() else { continue };
            if fields.contains_key(&name) {
                self.state.record_duplicate(&name);
            }
            fields.insert(name, value);
        }
        Ok(fields.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    const LIMIT: usize = 1 << 20;

    fn decode_error(media_type: &str, body: &str) -> String {
        decode_body(media_type, body.as_bytes(), LIMIT).unwrap_err().message
    }

    #[test]
    fn json_and_yaml_give_the_same_value() {
        let expected = json!({"a": [1, -2, 1.5, true, null, "x"], "b": {"c": "d"}});
        let yaml = "a: [1, -2, 1.5, true, null, x]\nb:\n  c: d\n";
        assert_eq!(decode_body("application/yaml", yaml.as_bytes(), LIMIT).unwrap().0, expected);
        assert_eq!(decode_body("", expected.to_string().as_bytes(), LIMIT).unwrap().0, expected);
    }

    #[test]
    fn yaml_is_read_as_kubectl_reads_it() {
        let expected = json!({"a": {"mode": 420}, "b": {"mode": 420, "set": true}});
        let flow = "{a: &a {mode: 0644}, b: {<<: *a, set: yes}}";
        let utf16: Vec<u8> =
            format!("\u{feff}{flow}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        for body in [flow.as_bytes(), &utf16, expected.to_string().as_bytes()] {
            assert_eq!(decode_body("application/yaml", body, LIMIT).unwrap().0, expected);
            assert_eq!(decode_patch("application/apply-patch+yaml", body, LIMIT).unwrap().0, expected);
        }
        assert!(decode_patch("application/merge-patch+json", flow.as_bytes(), LIMIT).is_err());
    }

    #[test]
    fn aliases_are_found_in_all_encodings_but_not_in_commands_and_schedules() {
        for text in ["{a: &x 1, b: *x}", "a: &† 1\nb: *†", "a: &* 1\nb: **"] {
            let utf16 = |to_bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
                format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect()
            };
            for body in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert!(may_have_aliases("application/yaml", &body), "{text}");
            }
        }
        let cron_job = b"schedule: '*/5 * * * *'\ncommand: cd /tmp && rm *.log 2>&1 & wait\n";
        assert!(!may_have_aliases("application/apply-patch+yaml", cron_job));
        // The function ignores an indicator without a name.
        assert!(decode_body("application/yaml", b"a: & 1\nb: * \n", LIMIT).is_err());
    }

    #[test]
    fn syntax_errors_have_a_position() {
        assert!(decode_error("application/json", "{\"a\": tru}").contains("line 1 column"));
        assert!(decode_error("application/yaml", "a: [1,\nb: {").contains("line"));
        assert!(decode_error("application/json", "{} {}").contains("trailing"));
        assert_eq!(decode_body("text/plain", b"", LIMIT).unwrap_err().code, 415);
    }

    #[test]
    fn depth_and_memory_are_limited() {
        let nested_json = format!("{}{}", "[".repeat(120), "]".repeat(120));
        assert!(
            decode_error("application/json", &nested_json).contains("deeper than 100 levels"),
            "{}",
            decode_error("application/json", &nested_json)
        );
        let yaml_with_aliases = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(1000));
        assert!(decode_error("application/yaml", &yaml_with_aliases).contains("too large"));
        let flat_list = format!("[{}1]", "1,".repeat(LIMIT / 2 - 2));
        assert!(decode_error("application/json", &flat_list).contains("too large"));
        assert!(decode_error("application/yaml", &flat_list).contains("too large"));
        let empty_objects = format!("{{{}\"x\":1}}", "\"a\":{},".repeat(LIMIT / 8));
        assert!(decode_error("application/json", &empty_objects).contains("too large"));
        let ordinary_object: Map<String, Value> =
            (0..30_000).map(|i| (format!("key-{i}"), i.to_string().into())).collect();
        let ordinary_object = Value::from(ordinary_object);
        assert_eq!(
            decode_body("", ordinary_object.to_string().as_bytes(), LIMIT).unwrap().0,
            ordinary_object
        );
    }

    #[test]
    fn duplicate_fields_are_reported() {
        let (value, duplicates) =
            decode_body("", br#"{"a": 1, "a": 2, "b": [1, {"c": {"d": 1, "d": 2}}]}"#, LIMIT).unwrap();
        assert_eq!(value, json!({"a": 2, "b": [1, {"c": {"d": 2}}]}));
        assert_eq!(duplicates, ["duplicate field \"a\"", "duplicate field \"b[1].c.d\""]);
        let (value, duplicates) = decode_body("application/yaml", b"a:\n  b: 1\n  b: 2\n", LIMIT).unwrap();
        assert_eq!(value, json!({"a": {"b": 2}}));
        assert_eq!(duplicates, ["yaml: unmarshal errors:\n  line 3: key \"b\" already set in map"]);
    }
}
