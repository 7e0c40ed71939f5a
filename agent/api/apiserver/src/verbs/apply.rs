//! Server-side apply.

use resources::Subresource;
use resources::apply::{self, ApplyError};
use serde_json::Value;

use super::ResourceVerbs;
use super::field_validation::{remove_unknown_fields, unreadable_object};
use super::managed_fields::{apply_error_status, with_field_manager};
use super::server_fields::{ObjectPart, check_object_identity};
use crate::authorization::{RequestAttributes, check_privilege_escalation, ensure_authorized};
use crate::object::{ensure_map, metadata_mut, object_name, str_at};
use crate::request::{FieldOwnership, RequestContext, ResourceTarget};
use crate::status::{Result, Status};

/// How often an apply is retried if the object is created or deleted between lookup and write.
const MAX_APPLY_ATTEMPTS: usize = 8;

impl ResourceVerbs {
    /// Applies an object: changes or creates it. Returns whether it was created, and its new state.
    pub async fn apply(&self, context: &RequestContext, mut configuration: Value) -> Result<(bool, Value)> {
        let (target, kind) = (&context.target, &context.target.kind);
        let part = ObjectPart::of_subresource(target.subresource());
        prepare_applied(target, &mut configuration, part)?;
        for _ in 0..MAX_APPLY_ATTEMPTS {
            let make = |old: &Value| {
                let new = merge_configuration(context, Some(old), &configuration)?;
                check_privilege_escalation(&context.user, kind, &new, Some(old), &*self.storage)?;
                Ok(new)
            };
            match self.guaranteed_update(context, part, make).await {
                Err(status) if status.reason == "NotFound" && part == ObjectPart::AllButStatus => {}
                result => return result.map(|object| (false, object)),
            }
            match self.create_applied(context, &configuration).await {
                Err(status) if status.reason == "AlreadyExists" => {}
                result => return result.map(|object| (true, object)),
            }
        }
        Err(Status::object_modified(kind, target.name()))
    }

    /// Creates the applied object. This needs the permission `create` in addition to `patch`.
    async fn create_applied(&self, context: &RequestContext, configuration: &Value) -> Result<Value> {
        let (target, kind) = (&context.target, &context.target.kind);
        let name = object_name(configuration);
        let attributes = RequestAttributes {
            verb: "create",
            group: &kind.group,
            plural: &kind.plural,
            namespace: target.namespace.as_deref().unwrap_or_default(),
            name,
            ..RequestAttributes::default()
        };
        ensure_authorized(&context.user, &attributes, &*self.storage)?;
        let uid = str_at(configuration, "/metadata/uid");
        if !uid.is_empty() {
            let message = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            return Err(Status::conflict(kind, name, &message));
        }
        Ok(self.create(context, merge_configuration(context, None, configuration)?).await?.object)
    }
}

/// Returns the object after the apply, without the empty values that are not stored.
pub(super) fn merge_configuration(
    context: &RequestContext,
    old: Option<&Value>,
    configuration: &Value,
) -> Result<Value> {
    let kind = &context.target.kind;
    let force = context.field_ownership == FieldOwnership::Apply { force: true };
    let new = with_field_manager(context, |manager| {
        apply::apply_configuration(kind.merge_schema(), old, configuration, manager, force)
    });
    let mut new = new.map_err(|error| apply_error_status(kind, configuration, error))?;
    remove_unknown_fields(kind, &mut new).map_err(|error| unreadable_object(kind, &error))?;
    Ok(new)
}

/// Validates an applied object, and removes fields that this request cannot set.
fn prepare_applied(target: &ResourceTarget, configuration: &mut Value, part: ObjectPart) -> Result<()> {
    let kind = &target.kind;
    check_object_identity(target, configuration)?;
    apply::validate_apply_configuration(kind.merge_schema(), configuration)
        .map_err(|error| apply_error_status(kind, configuration, error))?;
    if metadata_mut(configuration).remove("managedFields").is_some_and(|entries| !entries.is_null()) {
        return Err(apply_error_status(kind, configuration, ApplyError::ManagedFieldsNotAllowed));
    }
    let sent_configuration = configuration.clone();
    // The schema check above ignores the content of atomic fields, so this is checked here.
    let unknown_fields =
        remove_unknown_fields(kind, configuration).map_err(|error| unreadable_object(kind, &error))?;
    if !unknown_fields.is_empty() {
        return Err(apply_error_status(kind, configuration, ApplyError::Invalid(unknown_fields)));
    }
    restore_empty_fields(sent_configuration, configuration);
    let fields = ensure_map(configuration);
    match part {
        ObjectPart::AllButStatus if kind.has_subresource(Subresource::Status) => {
            fields.remove("status");
        }
        ObjectPart::Status | ObjectPart::Approval => {
            fields.retain(|name, _| ["apiVersion", "kind", "metadata", "status"].contains(&name.as_str()));
            // The manager must not own metadata that this write ignores, or no apply could remove it.
            let kept_fields =
                [&["name", "namespace", "uid", "resourceVersion"], kind.status_metadata()].concat();
            metadata_mut(configuration).retain(|name, _| kept_fields.contains(&name.as_str()));
        }
        _ => {}
    }
    let meta = metadata_mut(configuration);
    for field in ["creationTimestamp", "generation", "selfLink"] {
        meta.remove(field);
    }
    Ok(())
}

/// Restores the nulls, zeros and empty collections that the normalization of a configuration has removed. They reset a
/// field, while an omitted field keeps the value of another manager.
fn restore_empty_fields(sent: Value, normalized: &mut Value) {
    match (sent, normalized) {
        (Value::Object(sent), Value::Object(normalized)) => {
            for (name, value) in sent {
                match normalized.get_mut(&name) {
                    Some(normalized) => restore_empty_fields(value, normalized),
                    None => drop(normalized.insert(name, value)),
                }
            }
        }
        (Value::Array(sent), Value::Array(normalized)) => {
            sent.into_iter()
                .zip(normalized)
                .for_each(|(sent, normalized)| restore_empty_fields(sent, normalized));
        }
        _ => {}
    }
}
