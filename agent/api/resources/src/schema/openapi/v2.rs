//! Converts OpenAPI v3 schemas to v2 for old clients. What v2 cannot express is left out.

use serde_json::{Map, Value, json};

/// The maximum nesting of a custom kind's schema that is converted.
const MAX_SCHEMA_DEPTH: usize = 64;
/// The fields that v2 has too and that are copied unchanged.
const COPIED_FIELDS: [&str; 6] = ["description", "type", "format", "required", "enum", "pattern"];

/// Converts an OpenAPI v3 schema to v2.
pub fn convert_schema_to_v2(v3: &Value) -> Value {
    convert_nested_schema(v3, MAX_SCHEMA_DEPTH)
}

fn convert_nested_schema(v3: &Value, depth: usize) -> Value {
    let mut v2 = Map::new();
    let Some(fields) = v3.as_object().filter(|_| depth > 0) else { return v2.into() };
    for (name, value) in fields {
        let value = match name.as_str() {
            "properties" => {
                let properties = value.as_object().into_iter().flatten();
                properties
                    .map(|(name, value)| (name.clone(), convert_nested_schema(value, depth - 1)))
                    .collect::<Map<_, _>>()
                    .into()
            }
            "items" => convert_nested_schema(value, depth - 1),
            "additionalProperties" if value.is_object() => convert_nested_schema(value, depth - 1),
            "$ref" => convert_reference(value),
            // OpenAPI v3 wraps a reference in `allOf` if it also has a description or default.
            "allOf" => {
                if let Some(target) = value.pointer("/0/$ref") {
                    v2.insert("$ref".to_owned(), convert_reference(target));
                }
                continue;
            }
            name if COPIED_FIELDS.contains(&name) || name.starts_with("x-kubernetes-") => value.clone(),
            _ => continue,
        };
        v2.insert(name.clone(), value);
    }
    if v2.get("format") == Some(&json!("int-or-string"))
        || fields.contains_key("oneOf") && !v2.contains_key("type")
    {
        v2.insert("type".to_owned(), "string".into());
    }
    // Objects may have fields that the schema does not list, which v2 cannot express. The v2 schema lists no
    // fields at all, so that no client rejects such objects.
    if v2.get("x-kubernetes-preserve-unknown-fields") == Some(&Value::Bool(true)) {
        v2.retain(|name, _| name.starts_with("x-kubernetes-") || name == "description");
    }
    if v2.get("x-kubernetes-int-or-string") == Some(&Value::Bool(true)) {
        v2.remove("type");
    }
    v2.into()
}

fn convert_reference(target: &Value) -> Value {
    target.as_str().unwrap_or_default().replace("#/components/schemas/", "#/definitions/").into()
}
