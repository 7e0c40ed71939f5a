//! Server-side apply: merges an applied configuration into a live object and records in
//! `metadata.managedFields` which client manages which field. Does no I/O and does not panic on any input.
//!
//! No published crate implements these rules of Kubernetes.

mod compare;
mod field_set;
mod managed_fields;
mod merge;
mod merge_schema;

#[cfg(test)]
mod tests;

pub use field_set::FieldSet;
pub use managed_fields::{
    ApplyConflict, ApplyError, FieldManager, ManagedFieldsOperation, apply_configuration, format_field_path,
    record_managers_on_create, record_managers_on_update, release_changed_fields,
    validate_apply_configuration,
};
pub use merge_schema::MergeSchema;

use serde_json::Value;

/// An apply configuration sets an atomic list, map or struct, which a policy may not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {0}")]
pub struct AtomicFieldError(String);

/// Merges an apply configuration into an object, as server-side apply merges lists and maps.
pub fn merge_apply_configuration(
    schema: MergeSchema<'_>,
    object: &Value,
    configuration: &Value,
) -> Result<Value, AtomicFieldError> {
    let mut path = Vec::new();
    if merge::find_atomic_field(schema, configuration, &mut path) {
        return Err(AtomicFieldError(field_set::format_field_path(&path)));
    }
    Ok(merge::merge_values(schema, object, configuration))
}
