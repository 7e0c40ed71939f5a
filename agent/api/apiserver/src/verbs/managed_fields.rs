//! Records in `metadata.managedFields` which field manager set which fields.

use std::collections::BTreeSet;

use resources::apply::{self, ApplyError, FieldManager};
use resources::{KindDescriptor, Subresource};
use serde_json::Value;

use super::ResourceVerbs;
use crate::object::{self, metadata_mut, object_name, str_at};
use crate::request::{FieldOwnership, RequestContext};
use crate::status::{Result, Status};
use crate::storage::needs_conversion;

/// Calls a function with the field manager, API version and time of this write.
pub(super) fn with_field_manager<T>(
    context: &RequestContext,
    call: impl FnOnce(&FieldManager<'_>) -> T,
) -> T {
    let (api_version, now) = (context.target.kind.api_version(), object::timestamp_after(0));
    let (manager, subresource) = (context.field_manager.as_str(), context.target.subresource());
    call(&FieldManager { manager, subresource, api_version: &api_version, now: &now })
}

/// Sets the managed fields of a new object. The creator does not own the initial status, or an apply of the status by
/// a controller would conflict with it.
pub(super) fn track_created_fields(context: &RequestContext, new: &mut Value) {
    let kind = &context.target.kind;
    // No update changes the spec of a certificate signing request or of a namespace, so it needs no owner.
    let has_fixed_spec =
        kind.has_subresource(Subresource::Approval) || kind.has_subresource(Subresource::Finalize);
    let unowned = [("status", kind.has_subresource(Subresource::Status)), ("spec", has_fixed_spec)];
    let names = unowned.into_iter().filter(|(_, is_unowned)| *is_unowned);
    let fields: Vec<_> = names.filter_map(|(name, _)| object::ensure_map(new).remove_entry(name)).collect();
    with_field_manager(context, |manager| {
        apply::record_managers_on_create(kind.merge_schema(), new, manager)
    });
    object::ensure_map(new).extend(fields);
}

/// Updates the managed fields after a change other than an apply.
pub(super) fn track_updated_fields(context: &RequestContext, old: &Value, new: &mut Value) {
    with_field_manager(context, |manager| {
        apply::record_managers_on_update(context.target.kind.merge_schema(), old, new, manager)
    });
}

pub(super) fn set_managed_fields(object: &mut Value, fields: Value) {
    metadata_mut(object).insert("managedFields".into(), fields);
}

/// Reverts a change that only updates timestamps in `managedFields`, so that it is not written. Upstream does
/// the same.
pub(super) fn revert_timestamp_only_change(old: &Value, new: &mut Value) {
    fn equal_except(field: &str, a: &Value, b: &Value) -> bool {
        let other_field_count =
            |value: &Value| value.as_object().map_or(0, |v| v.len() - usize::from(v.contains_key(field)));
        let mut fields = a.as_object().into_iter().flatten().filter(|(name, _)| *name != field);
        other_field_count(a) == other_field_count(b) && fields.all(|(name, value)| b.get(name) == Some(value))
    }
    const MANAGED_FIELDS: &str = "/metadata/managedFields";
    let (old_entries, new_entries) =
        (object::array_at(old, MANAGED_FIELDS), object::array_at(new, MANAGED_FIELDS));
    let is_same = old_entries.len() == new_entries.len()
        // The order of entries depends on their timestamps.
        && new_entries.iter().all(|entry| old_entries.iter().any(|old_entry| equal_except("time", old_entry, entry)))
        && equal_except("metadata", old, new)
        && equal_except("managedFields", &old["metadata"], &new["metadata"]);
    if is_same {
        new.clone_from(old);
    }
}

impl ResourceVerbs {
    /// Removes changed fields from entries in `managedFields` that belong to other API versions. Fields may
    /// have different names in those versions, so the change is compared in each of them.
    pub async fn release_fields_of_other_versions(
        &self,
        context: &RequestContext,
        old: &Value,
        new: &mut Value,
    ) -> Result<()> {
        let kind = &context.target.kind;
        let is_apply = context.field_ownership != FieldOwnership::Update;
        if context.is_internal || kind.custom_version().is_some() && !needs_conversion(kind) {
            return Ok(());
        }
        let entries = object::array_at(old, "/metadata/managedFields").iter();
        let versions: BTreeSet<&str> = entries.map(|entry| str_at(entry, "/apiVersion")).collect();
        if versions.iter().all(|version| *version == kind.api_version()) {
            return Ok(());
        }
        for other_kind in self.storage.equivalent_kinds(kind) {
            if !versions.contains(other_kind.api_version().as_str()) {
                continue;
            }
            let converted_objects = match self.storage.convert(kind, &other_kind, old).await {
                Ok(old_object) => self
                    .storage
                    .convert(kind, &other_kind, new)
                    .await
                    .map(|new_object| (old_object, new_object)),
                Err(status) => Err(status),
            };
            match converted_objects {
                Ok((old_object, new_object)) => {
                    let force = context.field_ownership != FieldOwnership::Apply { force: false };
                    let result = apply::release_changed_fields(
                        other_kind.merge_schema(),
                        (&old_object, &new_object),
                        new,
                        force,
                    );
                    result.map_err(|error| apply_error_status(kind, new, error))?;
                }
                Err(status) if is_apply => return Err(status),
                // Writes other than an apply continue without this update.
                Err(_) => {}
            }
        }
        Ok(())
    }
}

/// Converts an apply error to the status that upstream returns.
pub(super) fn apply_error_status(kind: &KindDescriptor, configuration: &Value, error: ApplyError) -> Status {
    match error {
        ApplyError::Conflicts(conflicts) => Status::apply_conflict(&conflicts),
        ApplyError::ManagedFieldsNotAllowed => Status::bad_request("metadata.managedFields must be nil"),
        ApplyError::Invalid(messages) => {
            let (namespace, name) =
                (str_at(configuration, "/metadata/namespace"), object_name(configuration));
            let object_description =
                format!("{namespace}/{name}; {}, Kind={}", kind.api_version(), kind.kind);
            let message_text = match messages.as_slice() {
                [message] => message.clone(),
                many => format!("errors:\n  {}", many.join("\n  ")),
            };
            Status::without_reason(format!(
                "failed to create typed patch object ({object_description}): {message_text}"
            ))
        }
    }
}
