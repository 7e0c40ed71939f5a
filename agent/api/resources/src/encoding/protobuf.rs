//! Converts objects between JSON and Kubernetes' protobuf encoding (`application/vnd.kubernetes.protobuf`).
//!
//! `prost` and `k8s-pb` would need a generated type for each message, but objects are JSON values here.
//!
//! One generic decoder and one encoder serve all messages. They follow the schemas of built-in kinds.

mod decode;
mod encode;
pub(crate) mod wire;

use crate::encoding::json::{JsonObject, str_at};
use crate::schema::builtin::{self, MessageSchema, TaggedField};
use crate::schema::{SchemaField, StructuralSchema, ValueType};
use decode::MessageDecoder;
use encode::MessageEncoder;
use serde::de::DeserializeSeed;
use serde_json::Value;
use std::borrow::Cow;
use wire::{WireReader, WireValue};

/// The first bytes of each encoded object, before the envelope.
const ENVELOPE_PREFIX: &[u8] = b"k8s\0";

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufDecodeError {
    #[error("provided data does not appear to be a protobuf message, expected prefix k8s\\0")]
    NotProtobuf,
    #[error("unexpected end of the protobuf message")]
    Truncated,
    /// The content is not a valid message. The text is the reason.
    #[error("invalid protobuf message: {0}")]
    Malformed(&'static str),
    /// No message is known for the kind of the object.
    #[error("no kind {kind:?} is registered for version {api_version:?}")]
    UnknownKind { api_version: String, kind: String },
    /// Messages are nested too deeply, or the body has too many values.
    #[error("the protobuf message is too big")]
    TooBig,
}

/// Decodes a body to a JSON object with `apiVersion` and `kind`. The object gets no defaults and is not
/// validated.
pub fn decode_object(body: &[u8]) -> Result<Value, ProtobufDecodeError> {
    let envelope =
        ProtobufEnvelope::parse(body.strip_prefix(ENVELOPE_PREFIX).ok_or(ProtobufDecodeError::NotProtobuf)?)?;
    if !envelope.encoding.is_empty() {
        return Err(ProtobufDecodeError::Malformed("the content has an unsupported encoding"));
    }
    if envelope.content_type == "application/json" {
        return serde_json::from_slice(envelope.raw)
            .map_err(|_| ProtobufDecodeError::Malformed("the content is not valid JSON"));
    }
    let (api_version, kind) = (envelope.api_version, envelope.kind);
    let mut object = JsonObject::new();
    object.insert("apiVersion".to_owned(), api_version.into());
    object.insert("kind".to_owned(), kind.into());
    let mut decoder = MessageDecoder::new();
    if let Some(message) = builtin::find_kind(api_version, kind) {
        decoder.decode_message(message, envelope.raw, &mut object, 0)?;
    } else if let Some(list) = list_schema(api_version, kind) {
        let field_with_tag = |tag| list.fields().iter().find(|field| u64::from(field.tag) == tag);
        decoder.decode_fields(
            |tag| field_with_tag(tag).map(TaggedField::Field),
            envelope.raw,
            &mut object,
            0,
        )?;
    } else {
        return Err(ProtobufDecodeError::UnknownKind {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
        });
    }
    Ok(Value::Object(object))
}

/// The tag of `items` in all lists.
const LIST_ITEMS_TAG: u8 = 2;

/// Returns the schema of a list such as `PodList`. All Kubernetes lists use the same tags.
fn list_schema(api_version: &str, kind: &str) -> Option<StructuralSchema> {
    let item = builtin::find_kind(api_version, kind.strip_suffix("List")?)?;
    let metadata = StructuralSchema::of_message(builtin::find_message("meta.v1.ListMeta")?);
    let mut items = StructuralSchema::of_type(ValueType::Array);
    items.items = Some(Box::new(StructuralSchema::of_message(item)));
    Some(StructuralSchema::of_fields(vec![
        SchemaField { tag: 1, ..SchemaField::new("metadata", metadata) },
        SchemaField { tag: LIST_ITEMS_TAG, ..SchemaField::new("items", items) },
    ]))
}

/// Whether objects of this kind can be encoded.
pub fn has_message(api_version: &str, kind: &str) -> bool {
    builtin::find_kind(api_version, kind).is_some()
}

/// Encodes an object or a list. Returns `None` if no message is known for its kind, and an error if a field
/// has a value of the wrong type.
pub fn encode_object(object: &Value) -> serde_json::Result<Option<Vec<u8>>> {
    let (api_version, kind) = (str_at(object, "/apiVersion"), str_at(object, "/kind"));
    let schema = match builtin::find_kind(api_version, kind) {
        Some(message) => Cow::Borrowed(&message.schema),
        None => match list_schema(api_version, kind) {
            Some(list) => Cow::Owned(list),
            None => return Ok(None),
        },
    };
    let mut out = encode::begin_envelope(api_version, kind);
    let content_start = wire::begin_message(&mut out, encode::CONTENT_TAG);
    MessageEncoder { schema: &schema, out: &mut out }.deserialize(object)?;
    wire::end_message(&mut out, content_start);
    Ok(Some(out))
}

/// Encodes a watch event: its length in four bytes, then a `WatchEvent` with the encoded object.
pub fn encode_watch_event(event_type: &str, object: &[u8]) -> Vec<u8> {
    let mut out = vec![0; 4];
    wire::write_bytes_field(&mut out, 1, event_type.as_bytes());
    let content_start = wire::begin_message(&mut out, 2);
    wire::write_bytes_field(&mut out, 1, object);
    wire::end_message(&mut out, content_start);
    let length = u32::try_from(out.len() - 4).unwrap_or(u32::MAX);
    out[..4].copy_from_slice(&length.to_be_bytes());
    out
}

/// Encodes a list item by item, so that the whole list never has to be in memory as JSON.
#[derive(Clone, Copy, Debug)]
pub struct ListEncoder {
    item: &'static MessageSchema,
}

impl ListEncoder {
    /// Returns an encoder for lists of this kind of object. `None` if no message is known for it.
    pub fn for_kind(api_version: &str, kind: &str) -> Option<Self> {
        builtin::find_kind(api_version, kind).map(|item| Self { item })
    }

    /// Encodes what precedes the items. `kind` is that of the list, such as `PodList`, `metadata` its
    /// `ListMeta`, and `items_length` the total length of the encoded items in bytes.
    pub fn encode_header(
        &self,
        api_version: &str,
        kind: &str,
        metadata: &Value,
        items_length: usize,
    ) -> serde_json::Result<Vec<u8>> {
        let mut encoded_metadata = Vec::new();
        if let Some(message) = builtin::find_message("meta.v1.ListMeta") {
            let content_start = wire::begin_message(&mut encoded_metadata, 1);
            MessageEncoder { schema: &message.schema, out: &mut encoded_metadata }.deserialize(metadata)?;
            wire::end_message(&mut encoded_metadata, content_start);
        }
        let mut out = encode::begin_envelope(api_version, kind);
        encode::begin_content(&mut out, encoded_metadata.len() + items_length);
        out.extend(encoded_metadata);
        Ok(out)
    }

    /// Appends an item, which is given as JSON, to `out`.
    pub fn encode_item(&self, json: &[u8], out: &mut Vec<u8>) -> serde_json::Result<()> {
        let content_start = wire::begin_message(out, u64::from(LIST_ITEMS_TAG));
        MessageEncoder { schema: &self.item.schema, out }
            .deserialize(&mut serde_json::Deserializer::from_slice(json))?;
        wire::end_message(out, content_start);
        Ok(())
    }
}

/// The envelope around each encoded object: upstream's message `runtime.Unknown`.
#[derive(Default)]
struct ProtobufEnvelope<'b> {
    api_version: &'b str,
    kind: &'b str,
    raw: &'b [u8],
    encoding: &'b str,
    content_type: &'b str,
}

impl<'b> ProtobufEnvelope<'b> {
    fn parse(body: &'b [u8]) -> Result<Self, ProtobufDecodeError> {
        let mut envelope = Self::default();
        let mut reader = WireReader::new(body);
        while let Some((tag, wire)) = reader.next_field()? {
            match (tag, wire) {
                (1, WireValue::Bytes(bytes)) => envelope.read_type_meta(bytes)?,
                (2, WireValue::Bytes(bytes)) => envelope.raw = bytes,
                (3, wire) => envelope.encoding = wire.as_str()?,
                (4, wire) => envelope.content_type = wire.as_str()?,
                _ => {}
            }
        }
        Ok(envelope)
    }

    fn read_type_meta(&mut self, bytes: &'b [u8]) -> Result<(), ProtobufDecodeError> {
        let mut reader = WireReader::new(bytes);
        while let Some((tag, wire)) = reader.next_field()? {
            match tag {
                1 => self.api_version = wire.as_str()?,
                2 => self.kind = wire.as_str()?,
                _ => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
