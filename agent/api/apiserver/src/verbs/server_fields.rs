//! The fields of objects that belong to the server, and the parts that the subresources of an object can
//! change.

use resources::{KindDescriptor, StatusCause, Subresource};
use serde_json::Value;

use super::certificate_requests::{keep_only_condition_changes, restore_approval_conditions};
use crate::admission::preserve_default_tolerations;
use crate::object::{self, finalizers, is_deleting, metadata_mut, object_name, str_at};
use crate::request::ResourceTarget;
use crate::status::{Result, Status};

const DELETION_FIELDS: &[&str] = &["deletionTimestamp", "deletionGracePeriodSeconds"];

/// The part of an object that an update may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ObjectPart {
    /// All except the status.
    AllButStatus,
    /// The status, and the fields in [`KindDescriptor::status_metadata`].
    Status,
    /// The approval conditions of a certificate signing request.
    Approval,
    EphemeralContainers,
    /// The resources of a pod's containers.
    Resize,
    /// Everything. Only the server itself uses this, for example to finalize a namespace.
    Everything,
}

impl ObjectPart {
    /// Returns the part that an update of this subresource changes.
    pub fn of_subresource(subresource: &str) -> Self {
        match subresource {
            "status" => Self::Status,
            "approval" => Self::Approval,
            "ephemeralcontainers" => Self::EphemeralContainers,
            "resize" => Self::Resize,
            _ => Self::AllButStatus,
        }
    }
}

/// Checks that kind, version, namespace and name of an object match the URL. Fills in those that are missing.
pub(crate) fn check_object_identity(target: &ResourceTarget, object: &mut Value) -> Result<()> {
    let kind = &target.kind;
    if !object.is_object() {
        return Err(Status::bad_request("the body is not an object"));
    }
    let (version, object_kind) =
        (str_at(object, "/apiVersion").to_owned(), str_at(object, "/kind").to_owned());
    if (!version.is_empty() && version != kind.api_version())
        || (!object_kind.is_empty() && object_kind != kind.kind)
    {
        let message = format!(
            "{object_kind} in version {version:?} cannot be handled as a {}: the object provided is unrecognized \
             (must be of type {} in {:?})",
            kind.kind,
            kind.kind,
            kind.api_version()
        );
        return Err(Status::bad_request(message));
    }
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind.as_ref().into();
    if let Some(meta) = object.get("metadata").filter(|m| !m.is_null() && !m.is_object()) {
        return Err(Status::bad_request(format!("metadata is not an object: {meta}")));
    }
    let meta = metadata_mut(object);
    let namespace_in_object = meta.get("namespace").and_then(Value::as_str).unwrap_or_default();
    match &target.namespace {
        Some(namespace) if namespace_in_object.is_empty() => {
            meta.insert("namespace".into(), namespace.as_str().into());
        }
        Some(namespace) if namespace_in_object != namespace => {
            return Err(Status::bad_request(
                "the namespace of the provided object does not match the namespace sent on the request",
            ));
        }
        None if !kind.namespaced => {
            meta.remove("namespace");
        }
        _ => {}
    }
    let name_in_object = meta.get("name").and_then(Value::as_str).unwrap_or_default();
    match &target.name {
        Some(name) if name_in_object.is_empty() => {
            meta.insert("name".into(), name.as_str().into());
        }
        Some(name) if name_in_object != name => Err(Status::bad_request(format!(
            "the name of the object ({name_in_object}) does not match the name on the URL ({name})"
        )))?,
        _ => {}
    }
    Ok(())
}

/// Sets the fields of a new object that belong to the server, whatever the client sent.
pub(super) fn prepare_new_object(kind: &KindDescriptor, object: &mut Value) {
    remove_initial_status(kind, object);
    let meta = metadata_mut(object);
    for field in
        ["resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink", "generation"]
    {
        meta.remove(field);
    }
    meta.insert("uid".into(), object::new_uid().into());
    meta.insert("creationTimestamp".into(), object::timestamp_after(0).into());
    if kind.has_generation() {
        meta.insert("generation".into(), 1.into());
    }
}

/// Removes the status that a client sent with a new object. Only a node registers with its status.
pub(super) fn remove_initial_status(kind: &KindDescriptor, object: &mut Value) {
    if kind.has_subresource(Subresource::Status) && kind.kind != "Node" {
        object::ensure_map(object).remove("status");
    }
}

/// Builds the new state of an object from the object that was sent: only `part` changes, and the fields that
/// belong to the server stay.
pub(super) fn prepare_for_update(
    kind: &KindDescriptor,
    part: ObjectPart,
    old: &Value,
    new: &mut Value,
) -> Result<()> {
    let name = object_name(old);
    let version = str_at(new, "/metadata/resourceVersion");
    if !version.is_empty() && version != "0" && version != str_at(old, "/metadata/resourceVersion") {
        return Err(Status::object_modified(kind, name));
    }
    let (sent_uid, uid) = (str_at(new, "/metadata/uid"), str_at(old, "/metadata/uid"));
    if !sent_uid.is_empty() && sent_uid != uid {
        let message =
            format!("Precondition failed: UID in precondition: {sent_uid}, UID in object meta: {uid}");
        return Err(Status::conflict(kind, name, &message));
    }
    if part == ObjectPart::AllButStatus || part == ObjectPart::Status && !kind.status_metadata().is_empty() {
        refuse_deletion_by_update(kind, old, new)?;
    }
    match part {
        ObjectPart::AllButStatus if kind.has_subresource(Subresource::Status) => {
            copy_field(old.get("status"), object::ensure_map(new), "status")
        }
        ObjectPart::Status | ObjectPart::Approval => {
            match part {
                ObjectPart::Approval => keep_only_condition_changes(old, new),
                _ if kind.has_subresource(Subresource::Approval) => restore_approval_conditions(old, new),
                _ => {}
            }
            let mut base = old.clone();
            copy_field(new.get("status"), object::ensure_map(&mut base), "status");
            let sent_meta = metadata_mut(new).clone();
            let base_meta = metadata_mut(&mut base);
            for &field in kind.status_metadata() {
                copy_field(sent_meta.get(field), base_meta, field);
            }
            *new = base;
        }
        ObjectPart::EphemeralContainers => {
            let mut base = old.clone();
            let containers = new.pointer("/spec/ephemeralContainers");
            copy_field(
                containers,
                object::map_field_mut(object::ensure_map(&mut base), "spec"),
                "ephemeralContainers",
            );
            *new = base;
        }
        ObjectPart::Resize => *new = resources::apply_resize(old, new),
        _ => {}
    }
    let server_fields: &[&str] =
        &["name", "namespace", "uid", "creationTimestamp", "resourceVersion", "generation"];
    let old_meta = &old["metadata"];
    let new_meta = metadata_mut(new);
    new_meta.remove("selfLink");
    let preserved_fields =
        if part == ObjectPart::Everything { [server_fields, &[]] } else { [server_fields, DELETION_FIELDS] };
    for field in preserved_fields.concat() {
        copy_field(old_meta.get(field), new_meta, field);
    }
    if kind.is_served_at("", "v1", "pods") {
        preserve_pod_priority(old, new);
        preserve_default_tolerations(old, new);
    }
    if part != ObjectPart::Everything {
        kind.prepare_for_update(new, old);
    }
    validate_new_finalizers(kind, old, new)?;
    kind.set_defaults(new);
    update_generation(kind, old, new);
    Ok(())
}

/// Refuses the fields of a deletion in an object that is not being deleted.
fn refuse_deletion_by_update(kind: &KindDescriptor, old: &Value, new: &Value) -> Result<()> {
    let is_added = |field: &&&str| old["metadata"][**field].is_null() && !new["metadata"][**field].is_null();
    let Some(field) = DELETION_FIELDS.iter().find(is_added).filter(|_| !is_deleting(old)) else {
        return Ok(());
    };
    let message = format!("Invalid value: {}: field is immutable", new["metadata"][*field]);
    let cause = StatusCause { reason: "FieldValueInvalid", message, field: format!("metadata.{field}") };
    Err(Status::invalid(kind, object_name(old), &[cause]))
}

/// Restores the fields that the Priority admission plugin has set, for clients that update a pod without
/// them.
fn preserve_pod_priority(old: &Value, pod: &mut Value) {
    let spec = object::map_field_mut(object::ensure_map(pod), "spec");
    for name in ["priority", "preemptionPolicy"] {
        if let (None, Some(value)) = (spec.get(name), old["spec"].get(name)) {
            spec.insert(name.to_owned(), value.clone());
        }
    }
}

fn update_generation(kind: &KindDescriptor, old: &Value, new: &mut Value) {
    if kind.has_generation() && (kind.changes_generation(old, new) || is_deleting(old) != is_deleting(new)) {
        let generation = old.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
        metadata_mut(new).insert("generation".into(), generation.saturating_add(1).into());
    }
}

/// Refuses new finalizers for an object that is being deleted.
fn validate_new_finalizers(kind: &KindDescriptor, old: &Value, new: &Value) -> Result<()> {
    if !is_deleting(old) {
        return Ok(());
    }
    let old_finalizers = finalizers(old);
    let new_finalizers: Vec<String> = finalizers(new)
        .into_iter()
        .filter(|f| !old_finalizers.contains(f))
        .map(|f| format!("{f:?}"))
        .collect();
    if new_finalizers.is_empty() {
        return Ok(());
    }
    let message = format!(
        "Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
        new_finalizers.join(", ")
    );
    let cause = StatusCause { reason: "FieldValueForbidden", message, field: "metadata.finalizers".into() };
    Err(Status::invalid(kind, object_name(old), &[cause]))
}

/// Whether an object is being deleted, and neither finalizers nor a grace period delay that.
pub(super) fn is_ready_to_remove(kind: &KindDescriptor, object: &Value) -> bool {
    let grace = object.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0);
    let has_content = kind.has_subresource(Subresource::Finalize)
        && !object::array_at(object, "/spec/finalizers").is_empty();
    is_deleting(object) && grace == 0 && finalizers(object).is_empty() && !has_content
}

pub(super) fn copy_field(value: Option<&Value>, fields: &mut serde_json::Map<String, Value>, field: &str) {
    match value {
        Some(value) => fields.insert(field.to_owned(), value.clone()),
        None => fields.remove(field),
    };
}
