//! Checks that fields which `allOf`, `anyOf`, `oneOf` or `not` restrict are also declared outside of them.
//! Otherwise, their type would be unknown.

use serde_json::Value;

use crate::encoding::json::{array_at, object_at};
use crate::validation::status_causes::{StatusCauses, required_value};

/// Maximum nesting that is checked. `validate_structural_schema` refuses deeper schemas.
const MAX_SCHEMA_DEPTH: usize = 64;
const MAX_CAUSES: usize = 100;

/// Checks `allOf`, `anyOf`, `oneOf` and `not` of the root schema. As upstream, those of nested schemas are
/// not checked.
pub fn check_declared_fields(schema: &Value, path: &str, causes: &mut StatusCauses) {
    check_composition(schema, schema, path, path, 0, causes);
}

/// Checks that `schema` declares every field that is restricted in `nested_schema`. `path` and `nested_path`
/// are the paths of the two.
fn check_composition(
    nested_schema: &Value,
    schema: &Value,
    path: &str,
    nested_path: &str,
    depth: usize,
    causes: &mut StatusCauses,
) {
    if depth > MAX_SCHEMA_DEPTH || causes.len() > MAX_CAUSES {
        return;
    }
    for name in ["allOf", "anyOf", "oneOf"] {
        for (i, inner) in array_at(nested_schema, &format!("/{name}")).iter().enumerate() {
            check_composed_schema(inner, schema, path, &format!("{nested_path}.{name}[{i}]"), depth, causes);
        }
    }
    if let Some(inner) = nested_schema.get("not") {
        check_composed_schema(inner, schema, path, &format!("{nested_path}.not"), depth, causes);
    }
}

fn check_composed_schema(
    nested_schema: &Value,
    schema: &Value,
    path: &str,
    nested_path: &str,
    depth: usize,
    causes: &mut StatusCauses,
) {
    check_composition(nested_schema, schema, path, nested_path, depth + 1, causes);
    let mut check_part = |inner: &Value, outer: Option<&Value>, segment: &str| {
        let (path, nested_path) = (format!("{path}.{segment}"), format!("{nested_path}.{segment}"));
        match outer.filter(|outer| !outer.is_null()) {
            Some(outer) => check_composed_schema(inner, outer, &path, &nested_path, depth + 1, causes),
            None if causes.len() <= MAX_CAUSES => {
                causes.push(required_value(path, &format!("because it is defined in {nested_path}")));
            }
            None => {}
        }
    };
    if let Some(inner) = nested_schema.get("items").filter(|items| items.is_object()) {
        check_part(inner, schema.get("items"), "items");
    }
    for (name, inner) in object_at(nested_schema, "/properties").into_iter().flatten() {
        let outer = schema.get("properties").and_then(|properties| properties.get(name));
        check_part(inner, outer, &format!("properties[{name}]"));
    }
}
