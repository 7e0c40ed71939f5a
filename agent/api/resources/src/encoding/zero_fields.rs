//! Adds the fields that Go writes even if they are unset, such as `lastState: {}`, to the JSON that clients get.
//!
//! Clients in other languages dereference these structs, and the Python client rejects a whole list if one object lacks
//! a required string or number. Unset times and lists stay absent, because Go writes them as `null`.

use std::borrow::Cow;

use serde_json::Value;

use super::json::str_at;
use super::object_text::JsonCursor;
use crate::patch::{PatchError, apply_json_patch};
use crate::schema::{FieldPresence, SchemaField, StructuralSchema, ValueType, builtin};

/// These fields are large, and validation requires all parts of them that Go always writes.
const SKIPPED_FIELDS: [&str; 2] = ["metadata", "openAPIV3Schema"];

/// The zeros that the compact JSON of an object lacks, each with the offset of the brace that closes its parent.
#[derive(Default)]
pub struct MissingZeroFields(Box<[(usize, &'static SchemaField)]>);

impl MissingZeroFields {
    /// Only objects of built-in kinds lack zeros.
    pub fn find(api_version: &str, kind: &str, json: &[u8]) -> Self {
        let Some(message) = builtin::find_kind(api_version, kind) else { return Self::default() };
        let object = JsonCursor::new(json);
        let mut finder = MissingZeroFinder { object, cursor: object, missing: Vec::new() };
        finder.visit_value(&message.schema).map_or_else(Self::default, |()| Self(finder.missing.into()))
    }

    /// Adds the zeros to the object in which they were found, which is the part of `json` from `start` on.
    pub fn insert_into(&self, json: &mut Vec<u8>, start: usize) {
        let Some(&(first_offset, _)) = self.0.first() else { return };
        let rest = json.split_off(start + first_offset);
        let mut copied_length = 0;
        for (offset, field) in &self.0 {
            json.extend_from_slice(&rest[copied_length..offset - first_offset]);
            copied_length = offset - first_offset;
            write_zero_field(field, json);
        }
        json.extend_from_slice(&rest[copied_length..]);
    }
}

/// Adds the missing zeros to a parsed object.
pub fn with_zero_fields(object: &Value) -> Cow<'_, Value> {
    let (api_version, kind) = (str_at(object, "/apiVersion"), str_at(object, "/kind"));
    if builtin::find_kind(api_version, kind).is_none() {
        return Cow::Borrowed(object);
    }
    let mut json = serde_json::to_vec(object).unwrap_or_default();
    let original_length = json.len();
    MissingZeroFields::find(api_version, kind, &json).insert_into(&mut json, 0);
    if json.len() == original_length {
        return Cow::Borrowed(object);
    }
    serde_json::from_slice(&json).map_or(Cow::Borrowed(object), Cow::Owned)
}

/// Applies a JSON patch, whose paths may lead through zeros that only the author of the patch has seen.
pub fn apply_json_patch_with_zero_fields(object: &Value, patch: &Value) -> Result<Value, PatchError> {
    let mut patched_object = with_zero_fields(object).into_owned();
    apply_json_patch(&mut patched_object, patch)?;
    remove_added_zero_fields(object, &mut patched_object);
    Ok(patched_object)
}

/// Removes the zeros that `old` lacks from an object that a client has read and sent back. They would otherwise cause a
/// write, change the hash of a template, or count as a change of an immutable field.
pub fn remove_added_zero_fields(old: &Value, new: &mut Value) {
    if let Some(message) = builtin::find_kind(str_at(old, "/apiVersion"), str_at(old, "/kind")) {
        remove_nested_zeros(&message.schema, old, new);
    }
}

fn remove_nested_zeros(schema: &StructuralSchema, old: &Value, new: &mut Value) {
    match (old, new, &schema.items) {
        (Value::Array(old), Value::Array(new), Some(items)) => {
            old.iter().zip(new).for_each(|(old, new)| remove_nested_zeros(items, old, new));
        }
        (Value::Object(old), Value::Object(new), _) => new.retain(|name, value| {
            let Some(field) = schema.field(name) else { return true };
            let Some(old_value) = old.get(name) else {
                return !(has_written_zero(field) && is_zero(&field.schema, value));
            };
            remove_nested_zeros(&field.schema, old_value, value);
            true
        }),
        _ => {}
    }
}

/// Whether a value is the zero that [`write_zero_field`] writes, or a part of that zero.
fn is_zero(schema: &StructuralSchema, value: &Value) -> bool {
    match value {
        Value::Object(fields) if schema.value_type == ValueType::Object => {
            fields.iter().all(|(name, value)| {
                schema
                    .field(name)
                    .is_some_and(|field| has_written_zero(field) && is_zero(&field.schema, value))
            })
        }
        _ => *value == schema.zero_value(),
    }
}

/// Whether Go writes a value other than `null` if the field is unset.
fn has_written_zero(field: &SchemaField) -> bool {
    field.presence == FieldPresence::Always
        && match field.schema.value_type {
            ValueType::Object => field.schema.message().is_some(),
            ValueType::String
            | ValueType::Boolean
            | ValueType::Int32
            | ValueType::Int64
            | ValueType::Quantity => true,
            _ => field.schema.is_int_or_string,
        }
}

/// Appends a field to an object whose closing brace is not written yet.
fn write_zero_field(field: &SchemaField, json: &mut Vec<u8>) {
    let separator = if json.last() == Some(&b'{') { "" } else { "," };
    json.extend([separator, "\"", &field.name, "\":"].into_iter().flat_map(str::bytes));
    if field.schema.value_type != ValueType::Object {
        json.extend(field.schema.zero_value().to_string().bytes());
        return;
    }
    json.push(b'{');
    for nested_field in field.schema.fields().iter().filter(|field| has_written_zero(field)) {
        write_zero_field(nested_field, json);
    }
    json.push(b'}');
}

struct MissingZeroFinder<'j> {
    object: JsonCursor<'j>,
    cursor: JsonCursor<'j>,
    /// The offsets ascend.
    missing: Vec<(usize, &'static SchemaField)>,
}

impl MissingZeroFinder<'_> {
    /// Moves past a value. Returns `None` if the text is not compact JSON.
    fn visit_value(&mut self, schema: &'static StructuralSchema) -> Option<()> {
        if schema.message().is_some() && self.cursor.skip_char(b'{') {
            return self.visit_fields(schema.fields());
        }
        if let Some(items) = &schema.items
            && self.cursor.skip_char(b'[')
        {
            while !self.cursor.skip_char(b']') {
                self.visit_value(items)?;
                self.cursor.skip_char(b',');
            }
            return Some(());
        }
        self.cursor.skip_value().map(|_| ())
    }

    fn visit_fields(&mut self, fields: &'static [SchemaField]) -> Option<()> {
        // One bit for each field. The largest message has about 50 fields.
        let mut present_fields = 0_u128;
        while !self.cursor.skip_char(b'}') {
            let name = self.cursor.read_name()?;
            let index = fields.iter().position(|field| field.name.as_bytes() == name);
            present_fields |= index.map_or(0, |index| 1 << index);
            match index.map(|index| &fields[index]).filter(|field| !SKIPPED_FIELDS.contains(&&*field.name)) {
                Some(field) => self.visit_value(&field.schema)?,
                None => self.cursor.skip_value().map(|_| ())?,
            }
            self.cursor.skip_char(b',');
        }
        let offset = self.cursor.text_since(self.object).len() - 1;
        for (index, field) in fields.iter().enumerate() {
            if has_written_zero(field) && present_fields & (1 << index) == 0 {
                self.missing.push((offset, field));
            }
        }
        Some(())
    }
}
