//! Removes fields that the schema of a custom resource does not declare.

use std::sync::LazyLock;

use serde_json::Value;

use crate::schema::{AdditionalProperties, StructuralSchema};
use crate::validation::normalization::normalize_metadata;
use crate::validation::status_causes::join_field_path;

/// Maximum number of reported field paths.
const MAX_UNKNOWN_PATHS: usize = 100;

/// Removes undeclared fields from a custom resource and appends their paths to `unknown_paths`.
pub fn prune_object(schema: &StructuralSchema, object: &mut Value, unknown_paths: &mut Vec<String>) {
    Pruner { unknown_paths, path: Vec::new(), keeps_undeclared_values: false }.prune_fields(
        schema,
        object,
        true,
        schema.preserves_unknown_fields,
    );
}

/// Prunes a stored object. Values below `additionalProperties: true` stay as they are: earlier versions
/// stored their fields, and reading must not lose data. The next write prunes them.
pub fn prune_stored(schema: &StructuralSchema, object: &mut Value) {
    let unknown_paths = &mut Vec::new();
    Pruner { unknown_paths, path: Vec::new(), keeps_undeclared_values: true }.prune_fields(
        schema,
        object,
        true,
        schema.preserves_unknown_fields,
    );
}

/// Removes undeclared fields from a value inside a custom resource.
pub fn prune_value(schema: &StructuralSchema, value: &mut Value, unknown_paths: &mut Vec<String>) {
    Pruner { unknown_paths, path: Vec::new(), keeps_undeclared_values: false }
        .prune_nested_value(schema, value, false);
}

struct Pruner<'a> {
    unknown_paths: &'a mut Vec<String>,
    path: Vec<String>,
    /// Whether values without a schema keep their fields.
    keeps_undeclared_values: bool,
}

/// The schema of values for which the CRD declares none. It has no properties, so objects lose all fields.
static EMPTY_SCHEMA: LazyLock<StructuralSchema> = LazyLock::new(StructuralSchema::default);

impl Pruner<'_> {
    /// Prunes the fields of an object. `is_resource`: it has `apiVersion`, `kind` and `metadata`.
    /// `keeps_unknown`: undeclared fields stay.
    fn prune_fields(
        &mut self,
        schema: &StructuralSchema,
        value: &mut Value,
        is_resource: bool,
        keeps_unknown: bool,
    ) {
        let Value::Object(fields) = value else { return self.prune_items(schema, value, keeps_unknown) };
        fields.retain(|name, value| {
            if is_resource && matches!(name.as_str(), "apiVersion" | "kind" | "metadata") {
                return true;
            }
            self.path.push(name.clone());
            let is_kept = match (schema.property(name), &schema.additional_properties) {
                (Some(property_schema), _) => {
                    self.prune_nested_value(property_schema, value, false);
                    true
                }
                (None, Some(AdditionalProperties::Schema(value_schema))) => {
                    self.prune_nested_value(value_schema, value, false);
                    true
                }
                (None, Some(AdditionalProperties::Any | AdditionalProperties::Forbidden)) => {
                    if !self.keeps_undeclared_values {
                        self.prune_nested_value(&EMPTY_SCHEMA, value, false);
                    }
                    true
                }
                (None, None) => keeps_unknown,
            };
            if !is_kept && self.unknown_paths.len() < MAX_UNKNOWN_PATHS {
                self.unknown_paths.push(join_field_path(&self.path));
            }
            self.path.pop();
            is_kept
        });
    }

    fn prune_nested_value(&mut self, schema: &StructuralSchema, value: &mut Value, keeps_unknown: bool) {
        if schema.is_embedded_resource {
            let unknown_fields = normalize_metadata(value, &self.path).unknown_fields;
            let remaining_count = MAX_UNKNOWN_PATHS.saturating_sub(self.unknown_paths.len());
            self.unknown_paths.extend(unknown_fields.into_iter().take(remaining_count));
        }
        self.prune_fields(
            schema,
            value,
            schema.is_embedded_resource,
            keeps_unknown || schema.preserves_unknown_fields,
        );
    }

    /// Prunes the items of a list. `keeps_unknown` of the list also applies to its items.
    fn prune_items(&mut self, schema: &StructuralSchema, value: &mut Value, keeps_unknown: bool) {
        let Value::Array(items) = value else { return };
        let item_schema = match &schema.items {
            Some(item_schema) => item_schema,
            None if keeps_unknown || self.keeps_undeclared_values => return,
            None => &*EMPTY_SCHEMA,
        };
        for (i, item) in items.iter_mut().enumerate() {
            self.path.push(format!("[{i}]"));
            self.prune_nested_value(item_schema, item, keeps_unknown);
            self.path.pop();
        }
    }
}
