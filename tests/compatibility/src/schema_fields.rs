//! Lists the fields in the OpenAPI schema of a kind.

use serde_json::{Map, Value};
use std::collections::BTreeSet;

/// Returns the JSON pointers of all fields below a named schema that have no fields themselves. `0` stands for the items
/// of a list. The pointers begin with `prefix`.
pub fn leaf_fields(schemas: &Map<String, Value>, name: &str, prefix: &str) -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    collect_fields(schemas, &schemas[name], prefix, &mut fields);
    fields
}

fn collect_fields(schemas: &Map<String, Value>, schema: &Value, path: &str, fields: &mut BTreeSet<String>) {
    let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str());
    if let Some((_, name)) = reference.and_then(|reference| reference.rsplit_once('/')) {
        collect_fields(schemas, &schemas[name], path, fields);
    } else if let Some(items) = schema.get("items") {
        collect_fields(schemas, items, &format!("{path}/0"), fields);
    } else if let Some(properties) = schema["properties"].as_object() {
        for (name, property) in properties {
            collect_fields(schemas, property, &format!("{path}/{name}"), fields);
        }
    } else {
        fields.insert(path.to_owned());
    }
}
