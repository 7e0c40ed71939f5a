//! Reads and changes fields of JSON objects.

pub(crate) use resources::{array_at, str_at};
use serde_json::{Map, Value, json};
use store::Revision;
use sys::unix_now;

pub(crate) const MAX_NESTING_DEPTH: usize = 100;

pub(crate) fn set_resource_version(object: &mut Value, revision: Revision) {
    metadata_mut(object).insert("resourceVersion".into(), revision.to_string().into());
}

/// Returns an object's `metadata`, and creates it if it is missing.
pub(crate) fn metadata_mut(object: &mut Value) -> &mut Map<String, Value> {
    map_field_mut(ensure_map(object), "metadata")
}

/// Returns the map in a field. Replaces any other value by an empty map.
pub(crate) fn map_field_mut<'a>(map: &'a mut Map<String, Value>, name: &str) -> &'a mut Map<String, Value> {
    ensure_map(map.entry(name).or_insert_with(|| json!({})))
}

/// Returns a value as a map. Replaces any other value by an empty map.
pub(crate) fn ensure_map(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = json!({});
    }
    match value {
        Value::Object(map) => map,
        _ => unreachable!("made an object above"),
    }
}

pub(crate) fn object_name(object: &Value) -> &str {
    str_at(object, "/metadata/name")
}

pub(crate) fn is_deleting(object: &Value) -> bool {
    !str_at(object, "/metadata/deletionTimestamp").is_empty()
}

pub(crate) fn finalizers(object: &Value) -> Vec<&str> {
    array_at(object, "/metadata/finalizers").iter().filter_map(Value::as_str).collect()
}

/// Returns the time `plus_seconds` seconds from now as `metav1.Time`.
pub(crate) fn timestamp_after(plus_seconds: i64) -> String {
    resources::values::time::format_rfc3339(unix_now().saturating_add(plus_seconds))
}

pub(crate) fn new_uid() -> String {
    // `Uuid::new_v4` would ask the kernel for random bytes each time.
    uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string()
}

/// Appends five random characters to `generateName`. As upstream, the alphabet has no vowels.
pub(crate) fn generate_name(base: &str) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    const MAX_NAME_LENGTH: usize = 63;
    let mut name = resources::truncate_str(base, MAX_NAME_LENGTH - 5).to_owned();
    name.extend((0..5).map(|_| char::from(ALPHABET[rand::random_range(0..ALPHABET.len())])));
    name
}
