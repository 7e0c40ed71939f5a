//! Accepts unquoted values such as `yes` and `0644` in the files on a node, where a field is a string. The API
//! refuses such values, but earlier agents read them as strings, and their files have to keep working.

use std::fmt;

use serde_json::Value;

use crate::encoding::json::str_at;
use crate::schema::{StructuralSchema, ValueType, builtin};
use crate::validation::status_causes::push_path_segment;

/// A value that was taken as a string although it has no quotes. It is displayed as a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnquotedString {
    field: String,
    text: String,
}

impl fmt::Display for UnquotedString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { field, text } = self;
        write!(f, "{field}: {text} is read as a string, but kubectl refuses it: write \"{text}\"")
    }
}

/// Replaces booleans and numbers in the string fields of an object with their text in `object_as_written`, which is
/// from [`super::YamlDocument::value_as_written`]. Only the metadata of a custom resource is known to have strings.
pub fn restore_unquoted_strings(object: &mut Value, object_as_written: &Value) -> Vec<UnquotedString> {
    let kind = builtin::find_kind(str_at(object, "/apiVersion"), str_at(object, "/kind"))
        .or_else(|| builtin::find_kind("meta.k8s.io/v1", "PartialObjectMetadata"));
    let mut strings = Vec::new();
    if let Some(kind) = kind {
        restore_value(&kind.schema, object, object_as_written, "", &mut strings);
    }
    strings
}

fn restore_value(
    schema: &StructuralSchema,
    value: &mut Value,
    value_as_written: &Value,
    path: &str,
    strings: &mut Vec<UnquotedString>,
) {
    let child_path = |segment: &str| {
        let mut path = path.to_owned();
        push_path_segment(&mut path, segment);
        path
    };
    let needs_string =
        schema.value_type == ValueType::String || (schema.is_int_or_string && value.is_boolean());
    match (value, value_as_written) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, field) in fields {
                if let Some(schema) = schema.field_schema(name) {
                    restore_value(schema, field, &value_as_written[name], &child_path(name), strings);
                }
            }
        }
        (Value::Array(items), Value::Array(written_items)) => {
            let Some(schema) = &schema.items else { return };
            for (i, (item, written_item)) in items.iter_mut().zip(written_items).enumerate() {
                restore_value(schema, item, written_item, &child_path(&format!("[{i}]")), strings);
            }
        }
        (value, Value::String(text)) if needs_string && !value.is_string() => {
            *value = text.as_str().into();
            strings.push(UnquotedString { field: path.to_owned(), text: text.clone() });
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::read_document;
    use super::*;

    fn read(text: &str) -> (Value, Vec<String>) {
        let mut document = read_document(text).unwrap();
        let strings = restore_unquoted_strings(&mut document.value, &document.value_as_written);
        (document.value, strings.into_iter().map(|string| string.field).collect())
    }

    #[test]
    fn only_string_fields_keep_the_text() {
        let (pod, fields) = read(
            "{apiVersion: v1, kind: Pod, spec: {hostNetwork: &word yes, priority: 010, containers: [\
             {args: [*word, Off, 0644, 1_000, 'no', true, 5], livenessProbe: {tcpSocket: {port: on}}}]}}",
        );
        let container = json!({"args": ["yes", "Off", "0644", "1_000", "no", true, 5],
            "livenessProbe": {"tcpSocket": {"port": "on"}}});
        assert_eq!(pod["spec"], json!({"hostNetwork": true, "priority": 8, "containers": [container]}));
        assert_eq!((fields.len(), fields[0].as_str()), (5, "spec.containers[0].args[0]"));
    }

    #[test]
    fn custom_resource_keeps_the_text_in_its_metadata() {
        let (object, _) = read("{apiVersion: a.io/v1, kind: A, metadata: {labels: {on: no}}, spec: {b: no}}");
        assert_eq!(object["metadata"]["labels"], json!({"true": "no"}));
        assert_eq!(object["spec"], json!({"b": false}));
    }
}
