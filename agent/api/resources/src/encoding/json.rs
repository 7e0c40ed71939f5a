//! Reads and changes JSON objects that are not validated yet: a field of the wrong type counts as absent.

use serde_json::{Map, Value};

pub type JsonObject = Map<String, Value>;

/// Returns the value at a JSON pointer. Unlike `Value::pointer`, this allocates no memory for each name, which
/// matters for the cells of long tables.
pub fn value_at<'a>(value: &'a Value, pointer: &str) -> Option<&'a Value> {
    let (mut value, mut rest) = (value, pointer);
    while !rest.is_empty() {
        // Names are short, so this loop is faster than a search for a character.
        let name_end = 1 + rest.strip_prefix('/')?.bytes().take_while(|byte| *byte != b'/').count();
        let (name_pointer, next) = rest.split_at(name_end);
        value = match value {
            Value::Object(fields) if !name_pointer.as_bytes().contains(&b'~') => {
                fields.get(&name_pointer[1..])?
            }
            Value::Object(_) | Value::Array(_) => value.pointer(name_pointer)?,
            _ => return None,
        };
        rest = next;
    }
    Some(value)
}

/// Returns the string at a JSON pointer, or an empty one.
pub fn str_at<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value_at(value, pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the integer at a JSON pointer.
pub fn int_at(value: &Value, pointer: &str) -> Option<i64> {
    value_at(value, pointer).and_then(Value::as_i64)
}

/// Whether the value at a JSON pointer is `true`.
pub fn bool_at(value: &Value, pointer: &str) -> bool {
    value_at(value, pointer).and_then(Value::as_bool).unwrap_or(false)
}

/// Returns the items of the array at a JSON pointer, or an empty slice.
pub fn array_at<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value_at(value, pointer).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Returns the object at a JSON pointer.
pub fn object_at<'a>(value: &'a Value, pointer: &str) -> Option<&'a JsonObject> {
    value_at(value, pointer).and_then(Value::as_object)
}

/// Whether a field counts as not set: it is absent, null or an empty string.
fn is_unset(value: Option<&Value>) -> bool {
    match value {
        None | Some(Value::Null) => true,
        Some(Value::String(s)) => s.is_empty(),
        Some(_) => false,
    }
}

/// Whether a value is null or an empty string, list or object.
pub fn is_empty_value(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Sets a field to its default, unless it has a value.
pub fn set_default(fields: &mut JsonObject, name: &str, value: impl Into<Value>) {
    if is_unset(fields.get(name)) {
        fields.insert(name.to_owned(), value.into());
    }
}

/// As [`set_default`], for a field that is a pointer in upstream's type. There, an empty string is a value,
/// which validation can refuse.
pub fn set_default_if_absent(fields: &mut JsonObject, name: &str, value: impl Into<Value>) {
    if fields.get(name).is_none_or(Value::is_null) {
        fields.insert(name.to_owned(), value.into());
    }
}

/// Returns the object in a field and creates it if the field is not set. `None` if the field has a different
/// type.
pub fn ensure_object<'a>(fields: &'a mut JsonObject, name: &str) -> Option<&'a mut JsonObject> {
    set_default(fields, name, JsonObject::new());
    fields.get_mut(name)?.as_object_mut()
}

/// Returns the object in a field. `None` if the field is absent or has a different type.
pub fn object_mut<'a>(fields: &'a mut JsonObject, name: &str) -> Option<&'a mut JsonObject> {
    fields.get_mut(name)?.as_object_mut()
}

/// Returns the objects in an array field.
pub fn array_objects_mut<'a>(
    fields: &'a mut JsonObject,
    name: &str,
) -> impl Iterator<Item = &'a mut JsonObject> {
    fields.get_mut(name).and_then(Value::as_array_mut).into_iter().flatten().filter_map(Value::as_object_mut)
}

/// Returns the `spec` of an object and creates it if it is not set.
pub fn ensure_spec(object: &mut Value) -> Option<&mut JsonObject> {
    ensure_object(object.as_object_mut()?, "spec")
}

/// Sets these counters in the `status` to 0 if they are not set, as upstream always writes them.
pub fn default_status_counters(object: &mut Value, names: &[&str]) {
    if let Some(status) = object.as_object_mut().and_then(|o| ensure_object(o, "status")) {
        for name in names {
            set_default(status, name, 0);
        }
    }
}

/// Copies a field from `old`, or removes it if `old` lacks it, so that a comparison ignores the field.
pub fn copy_field(new: &mut Value, old: &Value, field: &str) {
    let Some(fields) = new.as_object_mut() else { return };
    match old.get(field) {
        Some(value) => fields.insert(field.to_owned(), value.clone()),
        None => fields.remove(field),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn value_at_finds_what_json_pointers_name() {
        let value = json!({"a": [{"b": 1}, 2], "": {"c~d": null}, "e/f": "x"});
        for pointer in [
            "", "/", "/a", "/a/0/b", "/a/1", "/a/01", "/a/2", "/a/b", "//c~0d", "/e~1f", "/e~1f/g", "a", "/x",
        ] {
            assert_eq!(value_at(&value, pointer), value.pointer(pointer), "{pointer}");
        }
    }
}
