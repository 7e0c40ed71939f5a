//! Encodes JSON as protobuf messages while it is parsed, without a `serde_json::Value` in between.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::wire::{self, WIRE_TYPE_LENGTH_DELIMITED, WIRE_TYPE_VARINT};
use crate::schema::{SchemaField, StructuralSchema, ValueType};

type EncodeResult<E> = Result<(), E>;

/// Encodes the fields of a JSON object. Fields that its message does not have are skipped.
pub struct MessageEncoder<'o> {
    pub schema: &'o StructuralSchema,
    pub out: &'o mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for MessageEncoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> EncodeResult<D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MessageEncoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> EncodeResult<A::Error> {
        while let Some(field) = map.next_key_seed(FieldNameSeed(self.schema))? {
            // The `apiVersion` and `kind` of an object are in the envelope.
            let Some(field) = field.filter(|field| field.tag != 0) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            // Each field gets its own copy of the enclosing messages. Decoders merge the copies.
            let enclosing_tags = field.enclosing_tags.iter().filter(|tag| **tag != 0);
            let content_starts: Vec<usize> =
                enclosing_tags.map(|tag| wire::begin_message(self.out, u64::from(*tag))).collect();
            let (name, schema) = (&field.name, &field.schema);
            map.next_value_seed(FieldEncoder { name, tag: u64::from(field.tag), schema, out: self.out })?;
            content_starts.iter().rev().for_each(|content_start| wire::end_message(self.out, *content_start));
        }
        Ok(())
    }
}

/// Reads the name of a field and finds the field in a schema.
struct FieldNameSeed<'o>(&'o StructuralSchema);

impl<'de, 'o> DeserializeSeed<'de> for FieldNameSeed<'o> {
    type Value = Option<&'o SchemaField>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'o> Visitor<'_> for FieldNameSeed<'o> {
    type Value = Option<&'o SchemaField>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.field(name))
    }
}

/// Encodes the value of a field with its tag. Null is not written.
struct FieldEncoder<'o> {
    /// For error messages.
    name: &'o str,
    tag: u64,
    schema: &'o StructuralSchema,
    out: &'o mut Vec<u8>,
}

impl FieldEncoder<'_> {
    /// Returns an encoder for a value inside the value of this encoder, such as an item of a list.
    fn inner_encoder<'i>(&'i mut self, tag: u64, schema: &'i StructuralSchema) -> FieldEncoder<'i> {
        FieldEncoder { name: self.name, tag, schema, out: self.out }
    }

    fn write_varint(self, number: u64) {
        wire::write_field_key(self.out, self.tag, WIRE_TYPE_VARINT);
        wire::write_varint(self.out, number);
    }

    fn write_bytes(self, bytes: &[u8]) {
        wire::write_bytes_field(self.out, self.tag, bytes);
    }

    /// Writes a message with these strings and numbers, each with its tag. Zeros are left out.
    fn write_message(self, texts: &[(u64, &str)], numbers: &[(u64, i64)]) {
        let content_start = wire::begin_message(self.out, self.tag);
        for (tag, number) in numbers.iter().filter(|(_, number)| *number != 0) {
            wire::write_field_key(self.out, *tag, WIRE_TYPE_VARINT);
            wire::write_varint(self.out, number.cast_unsigned());
        }
        for (tag, text) in texts {
            wire::write_bytes_field(self.out, *tag, text.as_bytes());
        }
        wire::end_message(self.out, content_start);
    }

    fn write_time<E: Error>(self, text: &str) -> EncodeResult<E> {
        let time: Timestamp =
            text.parse().map_err(|_| E::custom("a time is not in the format of RFC 3339"))?;
        let nanos = if self.schema.value_type == ValueType::Time { 0 } else { time.subsec_nanosecond() };
        self.write_message(&[], &[(1, time.as_second()), (2, nanos.into())]);
        Ok(())
    }

    /// If the value is a message of which only one field is set, returns the tag and schema of its field with
    /// this type.
    fn one_of_field(&self, value_type: ValueType) -> Option<(u64, &'static StructuralSchema)> {
        let message = self.schema.message().filter(|_| self.schema.value_type == ValueType::OneOf)?;
        let field = message.schema.fields().iter().find(|field| field.schema.value_type == value_type)?;
        Some((u64::from(field.tag), &field.schema))
    }
}

impl<'de> DeserializeSeed<'de> for FieldEncoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> EncodeResult<D::Error> {
        if self.schema.value_type != ValueType::Any || self.schema.is_int_or_string {
            return deserializer.deserialize_any(self);
        }
        let raw: Box<RawValue> = serde::Deserialize::deserialize(deserializer)?;
        if raw.get() != "null" {
            self.write_message(&[(1, raw.get())], &[]);
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for FieldEncoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value of the right type for {}", self.name)
    }

    fn visit_unit<E: Error>(self) -> EncodeResult<E> {
        Ok(())
    }

    fn visit_bool<E: Error>(mut self, flag: bool) -> EncodeResult<E> {
        match (self.schema.value_type, self.one_of_field(ValueType::Boolean)) {
            (ValueType::Boolean, _) => self.write_varint(flag.into()),
            (_, Some((tag, schema))) => {
                let content_start = wire::begin_message(self.out, self.tag);
                self.inner_encoder(tag, schema).write_varint(flag.into());
                wire::end_message(self.out, content_start);
            }
            _ => return Err(E::invalid_type(serde::de::Unexpected::Bool(flag), &self)),
        }
        Ok(())
    }

    fn visit_i64<E: Error>(self, number: i64) -> EncodeResult<E> {
        match self.schema.value_type {
            ValueType::Int32 | ValueType::Int64 => self.write_varint(number.cast_unsigned()),
            // The type of an `IntOrString` is 0 for a number, and zeros are left out.
            ValueType::Any => self.write_message(&[], &[(2, number)]),
            ValueType::Quantity => self.write_message(&[(1, &number.to_string())], &[]),
            #[allow(clippy::cast_precision_loss, reason = "the field has the precision of f64")]
            ValueType::Number => return self.visit_f64(number as f64),
            _ => return Err(E::invalid_type(serde::de::Unexpected::Signed(number), &self)),
        }
        Ok(())
    }

    fn visit_u64<E: Error>(self, number: u64) -> EncodeResult<E> {
        match i64::try_from(number) {
            Ok(number) => self.visit_i64(number),
            Err(_) => Err(E::invalid_value(serde::de::Unexpected::Unsigned(number), &self)),
        }
    }

    fn visit_f64<E: Error>(self, number: f64) -> EncodeResult<E> {
        match self.schema.value_type {
            ValueType::Number => {
                wire::write_field_key(self.out, self.tag, wire::WIRE_TYPE_FIXED64);
                self.out.extend(number.to_le_bytes());
            }
            ValueType::Quantity => self.write_message(&[(1, &number.to_string())], &[]),
            _ => return Err(E::invalid_type(serde::de::Unexpected::Float(number), &self)),
        }
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> EncodeResult<E> {
        match self.schema.value_type {
            ValueType::String => self.write_bytes(text.as_bytes()),
            ValueType::Bytes => {
                self.write_bytes(
                    &STANDARD.decode(text).map_err(|_| E::custom("the value is not valid base64"))?,
                );
            }
            ValueType::Time | ValueType::MicroTime => return self.write_time(text),
            ValueType::Quantity => self.write_message(&[(1, text)], &[]),
            // The type of an `IntOrString` is 1 for a string.
            ValueType::Any => self.write_message(&[(3, text)], &[(1, 1)]),
            _ => return Err(E::invalid_type(serde::de::Unexpected::Str(text), &self)),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut seq: A) -> EncodeResult<A::Error> {
        let field_tag = self.tag;
        if let (ValueType::Array, Some(items)) = (self.schema.value_type, self.schema.items.as_deref()) {
            while seq.next_element_seed(self.inner_encoder(field_tag, items))?.is_some() {}
            return Ok(());
        }
        let string_schema = StructuralSchema::of_type(ValueType::String);
        let (tag, items) = match (self.schema.value_type, self.one_of_field(ValueType::Array)) {
            (ValueType::StringList, _) => (1, &string_schema),
            (_, Some((tag, schema))) => (tag, schema.items.as_deref().unwrap_or(&string_schema)),
            _ => return Err(A::Error::invalid_type(serde::de::Unexpected::Seq, &self)),
        };
        let content_start = wire::begin_message(self.out, field_tag);
        while seq.next_element_seed(self.inner_encoder(tag, items))?.is_some() {}
        wire::end_message(self.out, content_start);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> EncodeResult<A::Error> {
        let (field_tag, schema) = (self.tag, self.schema);
        if let (None, Some(values)) = (schema.message(), schema.additional_schema()) {
            while let Some(name) = map.next_key::<String>()? {
                let content_start = wire::begin_message(self.out, field_tag);
                wire::write_bytes_field(self.out, 1, name.as_bytes());
                map.next_value_seed(self.inner_encoder(2, values))?;
                wire::end_message(self.out, content_start);
            }
            return Ok(());
        }
        match (schema.value_type, self.one_of_field(ValueType::Object)) {
            (ValueType::Object, _) => {
                let content_start = wire::begin_message(self.out, field_tag);
                MessageEncoder { schema, out: self.out }.visit_map(map)?;
                wire::end_message(self.out, content_start);
            }
            (_, Some((tag, inner))) => {
                let content_start = wire::begin_message(self.out, field_tag);
                self.inner_encoder(tag, inner).visit_map(map)?;
                wire::end_message(self.out, content_start);
            }
            _ => return Err(A::Error::invalid_type(serde::de::Unexpected::Map, &self)),
        }
        Ok(())
    }
}

/// Begins a body with the envelope. The object follows in the field [`CONTENT_TAG`].
pub fn begin_envelope(api_version: &str, kind: &str) -> Vec<u8> {
    let mut out = super::ENVELOPE_PREFIX.to_vec();
    let content_start = wire::begin_message(&mut out, 1);
    wire::write_bytes_field(&mut out, 1, api_version.as_bytes());
    wire::write_bytes_field(&mut out, 2, kind.as_bytes());
    wire::end_message(&mut out, content_start);
    out
}

/// The tag of the encoded object in the envelope.
pub const CONTENT_TAG: u64 = 2;

/// Begins the field of the envelope that holds the encoded object. `length` is the length of the encoded
/// object in bytes.
pub fn begin_content(out: &mut Vec<u8>, length: usize) {
    wire::write_field_key(out, CONTENT_TAG, WIRE_TYPE_LENGTH_DELIMITED);
    wire::write_varint(out, length as u64);
}
