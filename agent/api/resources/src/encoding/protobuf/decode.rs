//! Decodes any protobuf message of a built-in kind to JSON.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::ProtobufDecodeError;
use super::wire::{WireReader, WireValue};
use crate::encoding::json::JsonObject;
use crate::schema::builtin::{MessageSchema, TaggedField};
use crate::schema::{SchemaField, StructuralSchema, ValueType};

/// The maximum nesting of messages. The deepest field of a pod is at level 10.
const MAX_MESSAGE_DEPTH: usize = 32;
/// The maximum number of values in a body, so that many tiny ones cannot exhaust the memory.
const MAX_DECODED_VALUES: usize = 200_000;

/// Decodes the messages of one body and counts their values.
pub struct MessageDecoder {
    values: usize,
}

impl MessageDecoder {
    pub fn new() -> Self {
        Self { values: 0 }
    }

    /// Decodes a message into a JSON object. Fields that the schema does not have are skipped.
    pub fn decode_message(
        &mut self,
        message: &'static MessageSchema,
        bytes: &[u8],
        object: &mut JsonObject,
        depth: usize,
    ) -> Result<(), ProtobufDecodeError> {
        self.decode_fields(|tag| message.field_with_tag(tag), bytes, object, depth)
    }

    /// Decodes the fields of a message that `find_field` knows by their tags, and skips the others.
    pub fn decode_fields<'s>(
        &mut self,
        find_field: impl Fn(u64) -> Option<TaggedField<'s>>,
        bytes: &[u8],
        object: &mut JsonObject,
        depth: usize,
    ) -> Result<(), ProtobufDecodeError> {
        if depth > MAX_MESSAGE_DEPTH {
            return Err(ProtobufDecodeError::TooBig);
        }
        let mut reader = WireReader::new(bytes);
        while let Some((tag, wire)) = reader.next_field()? {
            let Some(field) = find_field(tag) else { continue };
            self.count_value()?;
            match field {
                TaggedField::Field(field) => self.decode_field(field, wire, object, depth)?,
                TaggedField::Inlined(message) => {
                    self.decode_message(message, wire.as_bytes()?, object, depth + 1)?;
                }
            }
        }
        Ok(())
    }

    fn count_value(&mut self) -> Result<(), ProtobufDecodeError> {
        self.values += 1;
        if self.values > MAX_DECODED_VALUES { Err(ProtobufDecodeError::TooBig) } else { Ok(()) }
    }

    fn decode_field(
        &mut self,
        field: &SchemaField,
        wire: WireValue<'_>,
        object: &mut JsonObject,
        depth: usize,
    ) -> Result<(), ProtobufDecodeError> {
        match field.schema.value_type {
            ValueType::Object => {
                let slot =
                    object.entry(field.name.as_ref()).or_insert_with(|| Value::Object(JsonObject::new()));
                let Some(inner) = slot.as_object_mut() else { return Ok(()) };
                if let Some(message) = field.schema.message() {
                    // A message can be sent in several parts, which are merged.
                    self.decode_message(message, wire.as_bytes()?, inner, depth + 1)?;
                } else if let Some(values) = field.schema.additional_schema() {
                    let (key, value) = self.decode_map_entry(values, wire.as_bytes()?, depth)?;
                    inner.insert(key, value);
                }
            }
            ValueType::Array => {
                let slot = object.entry(field.name.as_ref()).or_insert_with(|| Value::Array(Vec::new()));
                let (Some(list), Some(items)) = (slot.as_array_mut(), field.schema.items.as_deref()) else {
                    return Ok(());
                };
                match (items.value_type, wire) {
                    (
                        value_type @ (ValueType::Int32 | ValueType::Int64),
                        WireValue::Bytes(packed_numbers),
                    ) => {
                        let mut reader = WireReader::new(packed_numbers);
                        while let Some(number) = reader.next_packed_varint()? {
                            self.count_value()?;
                            list.push(to_json_integer(value_type, number));
                        }
                    }
                    _ => list.extend(self.decode_value(items, wire, depth)?),
                }
            }
            _ => {
                if let Some(value) = self.decode_value(&field.schema, wire, depth)?
                    && !field.is_unset(&value)
                {
                    object.insert(field.name.to_string(), value);
                }
            }
        }
        Ok(())
    }

    /// Decodes an entry of a map: the key has tag 1, the value tag 2.
    fn decode_map_entry(
        &mut self,
        schema: &StructuralSchema,
        bytes: &[u8],
        depth: usize,
    ) -> Result<(String, Value), ProtobufDecodeError> {
        let (mut key, mut value) = (String::new(), None);
        let mut reader = WireReader::new(bytes);
        while let Some((tag, wire)) = reader.next_field()? {
            match tag {
                1 => key = wire.as_str()?.to_owned(),
                2 => value = self.decode_value(schema, wire, depth)?,
                _ => {}
            }
        }
        let default_value = match schema.value_type {
            ValueType::String | ValueType::Bytes => Value::from(""),
            ValueType::Quantity => Value::from("0"),
            _ => Value::Null,
        };
        Ok((key, value.unwrap_or(default_value)))
    }

    /// Decodes a value that is neither a list nor a map. Returns `None` for a time that is not set.
    fn decode_value(
        &mut self,
        schema: &StructuralSchema,
        wire: WireValue<'_>,
        depth: usize,
    ) -> Result<Option<Value>, ProtobufDecodeError> {
        Ok(Some(match schema.value_type {
            ValueType::String => wire.as_str()?.into(),
            ValueType::Boolean => (wire.as_varint()? != 0).into(),
            ValueType::Int32 | ValueType::Int64 | ValueType::Integer => {
                to_json_integer(schema.value_type, wire.as_varint()?)
            }
            ValueType::Number => decode_double(wire)?,
            ValueType::Bytes => STANDARD.encode(wire.as_bytes()?).into(),
            ValueType::Time => return decode_time(wire.as_bytes()?, false),
            ValueType::MicroTime => return decode_time(wire.as_bytes()?, true),
            ValueType::Any if schema.is_int_or_string => decode_int_or_string(wire.as_bytes()?)?,
            ValueType::Any => decode_raw_json(wire.as_bytes()?)?,
            ValueType::Quantity => decode_quantity(wire.as_bytes()?)?,
            ValueType::StringList => self.decode_string_list(wire.as_bytes()?)?,
            ValueType::Object | ValueType::Array => {
                Value::Object(self.decode_nested_message(schema, wire, depth)?)
            }
            ValueType::OneOf => {
                let mut set_fields = self.decode_nested_message(schema, wire, depth)?;
                // A `JSONSchemaPropsOrBool` has a boolean beside its schema. The schema takes precedence.
                let schema = set_fields.remove("schema");
                schema
                    .or_else(|| set_fields.into_iter().next().map(|(_, value)| value))
                    .unwrap_or(Value::Null)
            }
        }))
    }

    fn decode_nested_message(
        &mut self,
        schema: &StructuralSchema,
        wire: WireValue<'_>,
        depth: usize,
    ) -> Result<JsonObject, ProtobufDecodeError> {
        let mut object = JsonObject::new();
        if let Some(message) = schema.message() {
            self.decode_message(message, wire.as_bytes()?, &mut object, depth + 1)?;
        }
        Ok(object)
    }

    fn decode_string_list(&mut self, bytes: &[u8]) -> Result<Value, ProtobufDecodeError> {
        let mut texts = Vec::new();
        let mut reader = WireReader::new(bytes);
        while let Some((tag, wire)) = reader.next_field()? {
            if tag == 1 {
                self.count_value()?;
                texts.push(Value::from(wire.as_str()?));
            }
        }
        Ok(Value::Array(texts))
    }
}

/// Converts a varint to a signed integer. A number that is too wide is truncated, as upstream does.
#[allow(clippy::cast_possible_truncation, clippy::cast_possible_wrap)]
fn to_json_integer(value_type: ValueType, number: u64) -> Value {
    match value_type {
        ValueType::Int32 => (number as i32).into(),
        _ => (number as i64).into(),
    }
}

fn decode_double(wire: WireValue<'_>) -> Result<Value, ProtobufDecodeError> {
    let WireValue::Fixed64(bytes) = wire else {
        return Err(ProtobufDecodeError::Malformed("a field has the wrong wire type"));
    };
    let number = serde_json::Number::from_f64(f64::from_le_bytes(bytes));
    number.map(Value::Number).ok_or(ProtobufDecodeError::Malformed("a number is not finite"))
}

/// Decodes a `Time` or `MicroTime`: seconds have tag 1, nanoseconds tag 2. `None` if both are 0, which means
/// not set.
fn decode_time(bytes: &[u8], with_microseconds: bool) -> Result<Option<Value>, ProtobufDecodeError> {
    let (mut seconds, mut nanos) = (0, 0);
    let mut reader = WireReader::new(bytes);
    while let Some((tag, wire)) = reader.next_field()? {
        match tag {
            1 => seconds = wire.as_varint()?.cast_signed(),
            2 => nanos = wire.as_varint()?.cast_signed(),
            _ => {}
        }
    }
    if seconds == 0 && nanos == 0 {
        return Ok(None);
    }
    let range_error = ProtobufDecodeError::Malformed("a time is out of range");
    if !(0..1_000_000_000).contains(&nanos) {
        return Err(range_error);
    }
    let text = jiff::Timestamp::from_second(seconds).map_err(|_| range_error)?.to_string();
    if !with_microseconds {
        return Ok(Some(text.into()));
    }
    Ok(Some(format!("{}.{:06}Z", text.trim_end_matches('Z'), nanos / 1000).into()))
}

/// Decodes a message whose field 1 holds JSON, such as `RawExtension`.
fn decode_raw_json(bytes: &[u8]) -> Result<Value, ProtobufDecodeError> {
    let mut json_bytes: &[u8] = b"null";
    let mut reader = WireReader::new(bytes);
    while let Some((tag, wire)) = reader.next_field()? {
        if tag == 1 {
            json_bytes = wire.as_bytes()?;
        }
    }
    serde_json::from_slice(json_bytes)
        .map_err(|_| ProtobufDecodeError::Malformed("an embedded object is not valid JSON"))
}

/// Decodes a `Quantity`, whose text has tag 1.
fn decode_quantity(bytes: &[u8]) -> Result<Value, ProtobufDecodeError> {
    let mut text = "0";
    let mut reader = WireReader::new(bytes);
    while let Some((tag, wire)) = reader.next_field()? {
        if tag == 1 {
            text = wire.as_str()?;
        }
    }
    Ok(text.into())
}

/// Decodes an `IntOrString`: tag 1 is the type (0 for a number, 1 for a string), tag 2 the number and tag 3
/// the string.
fn decode_int_or_string(bytes: &[u8]) -> Result<Value, ProtobufDecodeError> {
    let (mut kind, mut number, mut text) = (0, 0, "");
    let mut reader = WireReader::new(bytes);
    while let Some((tag, wire)) = reader.next_field()? {
        match tag {
            1 => kind = wire.as_varint()?,
            2 => number = wire.as_varint()?,
            3 => text = wire.as_str()?,
            _ => {}
        }
    }
    match kind {
        0 => Ok(to_json_integer(ValueType::Int32, number)),
        1 => Ok(text.into()),
        _ => Err(ProtobufDecodeError::Malformed("an IntOrString has an unknown type")),
    }
}
