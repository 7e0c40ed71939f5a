//! Encodes OpenAPI v2 as protobuf (`openapi.v2` of the gnostic project), which kubectl before 1.27 requires.
//!
//! `prost` would need generated types, and a copy of the whole document in them.
//!
//! A document is encoded part by part, so that it is never in memory as a whole: protobuf merges concatenated
//! messages.

use serde_json::Value;

use crate::encoding::protobuf::wire::{WIRE_TYPE_VARINT, write_bytes_field, write_field_key};

/// Encodes the first part of a document. `info` has its title and version.
pub fn encode_header(info: &Value) -> Vec<u8> {
    let mut inner = Vec::new();
    write_string(&mut inner, 1, info.get("title"));
    write_string(&mut inner, 2, info.get("version"));
    let mut out = Vec::new();
    write_bytes_field(&mut out, 1, b"2.0");
    write_bytes_field(&mut out, 2, &inner);
    out
}

/// Encodes a path of a document with its operations.
pub fn encode_path(path: &str, item: &Value) -> Vec<u8> {
    let mut paths = Vec::new();
    write_bytes_field(&mut paths, 2, &encode_named_value(path, &encode_path_item(item)));
    let mut out = Vec::new();
    write_bytes_field(&mut out, 8, &paths);
    out
}

/// Encodes a definition of a document.
pub fn encode_definition(name: &str, schema: &Value) -> Vec<u8> {
    let mut definitions = Vec::new();
    write_bytes_field(&mut definitions, 1, &encode_named_value(name, &encode_schema(schema)));
    let mut out = Vec::new();
    write_bytes_field(&mut out, 9, &definitions);
    out
}

fn object_entries<'v>(value: &'v Value, name: &str) -> impl Iterator<Item = (&'v String, &'v Value)> {
    value.get(name).and_then(Value::as_object).into_iter().flatten()
}

fn array_items<'v>(value: &'v Value, name: &str) -> impl Iterator<Item = &'v Value> {
    value.get(name).and_then(Value::as_array).into_iter().flatten()
}

fn write_bool(out: &mut Vec<u8>, tag: u64, value: bool) {
    write_field_key(out, tag, WIRE_TYPE_VARINT);
    out.push(value.into());
}

fn write_string(out: &mut Vec<u8>, tag: u64, value: Option<&Value>) {
    if let Some(text) = value.and_then(Value::as_str) {
        write_bytes_field(out, tag, text.as_bytes());
    }
}

/// Encodes a name with its value, as gnostic's `Named*` messages have them.
fn encode_named_value(name: &str, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    write_bytes_field(&mut out, 1, name.as_bytes());
    write_bytes_field(&mut out, 2, content);
    out
}

/// Encodes any JSON value as gnostic's `Any`, which holds YAML. JSON is valid YAML.
fn encode_any(value: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    write_bytes_field(&mut out, 2, value.to_string().as_bytes());
    out
}

fn write_extensions(out: &mut Vec<u8>, tag: u64, value: &Value) {
    for (name, value) in value.as_object().into_iter().flatten().filter(|(name, _)| name.starts_with("x-")) {
        write_bytes_field(out, tag, &encode_named_value(name, &encode_any(value)));
    }
}

fn encode_path_item(item: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (tag, verb) in [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")] {
        if let Some(operation_value) = item.get(verb) {
            write_bytes_field(&mut out, tag, &encode_operation(operation_value));
        }
    }
    out
}

fn encode_operation(operation: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    write_string(&mut out, 3, operation.get("description"));
    write_string(&mut out, 5, operation.get("operationId"));
    for parameter in array_items(operation, "parameters") {
        // gnostic nests them as Parameter > NonBodyParameter > QueryParameterSubSchema.
        let mut query = Vec::new();
        for (tag, name) in [(2, "in"), (3, "description"), (4, "name"), (6, "type")] {
            write_string(&mut query, tag, parameter.get(name));
        }
        let mut content = query;
        for tag in [3, 2, 1] {
            let mut outer = Vec::new();
            write_bytes_field(&mut outer, tag, &content);
            content = outer;
        }
        write_bytes_field(&mut out, 8, &content);
    }
    let mut responses = Vec::new();
    for (code, response) in object_entries(operation, "responses") {
        let mut inner = Vec::new();
        write_string(&mut inner, 1, response.get("description"));
        let mut value = Vec::new();
        write_bytes_field(&mut value, 1, &inner);
        write_bytes_field(&mut responses, 1, &encode_named_value(code, &value));
    }
    write_bytes_field(&mut out, 9, &responses);
    write_extensions(&mut out, 13, operation);
    out
}

fn encode_schema(schema: &Value) -> Vec<u8> {
    let mut out = Vec::new();
    for (tag, name) in [(1, "$ref"), (2, "format"), (4, "description"), (13, "pattern")] {
        write_string(&mut out, tag, schema.get(name));
    }
    for required in array_items(schema, "required") {
        write_string(&mut out, 19, Some(required));
    }
    for value in array_items(schema, "enum") {
        write_bytes_field(&mut out, 20, &encode_any(value));
    }
    match schema.get("additionalProperties") {
        Some(Value::Bool(is_allowed)) => {
            let mut inner = Vec::new();
            write_bool(&mut inner, 2, *is_allowed);
            write_bytes_field(&mut out, 21, &inner);
        }
        Some(value_schema) => {
            let mut inner = Vec::new();
            write_bytes_field(&mut inner, 1, &encode_schema(value_schema));
            write_bytes_field(&mut out, 21, &inner);
        }
        None => {}
    }
    if let Some(type_name) = schema.get("type") {
        let mut inner = Vec::new();
        write_string(&mut inner, 1, Some(type_name));
        write_bytes_field(&mut out, 22, &inner);
    }
    if let Some(item_schema) = schema.get("items") {
        let mut inner = Vec::new();
        write_bytes_field(&mut inner, 1, &encode_schema(item_schema));
        write_bytes_field(&mut out, 23, &inner);
    }
    if schema.get("properties").is_some() {
        let mut inner = Vec::new();
        for (name, property_schema) in object_entries(schema, "properties") {
            write_bytes_field(&mut inner, 1, &encode_named_value(name, &encode_schema(property_schema)));
        }
        write_bytes_field(&mut out, 25, &inner);
    }
    write_extensions(&mut out, 31, schema);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn documents_are_encoded_as_gnostic_messages() {
        assert_eq!(encode_header(&json!({"title": "a"})), b"\x0a\x032.0\x12\x03\x0a\x01a");
        let definition = encode_definition("a", &json!({"$ref": "b"}));
        assert_eq!(definition, b"\x4a\x0a\x0a\x08\x0a\x01a\x12\x03\x0a\x01b");
        assert_eq!(encode_path("/a", &json!({})), b"\x42\x08\x12\x06\x0a\x02/a\x12\x00");
        let schema = encode_schema(&json!({"type": "array", "items": {"type": "string"}, "x-a": ["b"]}));
        let expected = b"\xb2\x01\x07\x0a\x05array\xba\x01\x0d\x0a\x0b\xb2\x01\x08\x0a\x06string\xfa\x01\x0e\x0a\x03x-a\x12\x07\x12\x05[\"b\"]";
        assert_eq!(schema, expected);
    }
}
