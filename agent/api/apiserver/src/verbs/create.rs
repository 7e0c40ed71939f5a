//! The verb create.

use resources::KindDescriptor;
use resources::validation::status_causes::{StatusCauses, remove_inherited_causes};
use serde_json::Value;
use store::{CommitError, KvRecord, KvWrite, Precondition};

use super::ResourceVerbs;
use super::certificate_requests::{is_certificate_signing_request, set_requesting_user};
use super::managed_fields::{set_managed_fields, track_created_fields};
use super::node_role_warnings::node_role_warnings;
use super::server_fields::{check_object_identity, copy_field, prepare_new_object, remove_initial_status};
use crate::admission::{AdmissionAttributes, AdmissionOperation, MutationRequest, unserved_ingress_warning};
use crate::authorization::{User, check_privilege_escalation};
use crate::object::{array_at, generate_name, metadata_mut, object_name, set_resource_version, str_at};
use crate::request::{FieldOwnership, RequestContext};
use crate::status::{Result, Status};
use crate::storage::{WriteKind, is_system_user, storage_key};

/// How often a write is retried if another request changes the same keys.
const MAX_CREATE_ATTEMPTS: usize = 64;
/// How many generated names are tried if they are already in use.
const MAX_GENERATED_NAMES: usize = 8;

/// An object that a request has created.
pub(crate) struct CreatedObject {
    pub object: Value,
    /// The object as it was stored. `None` for a dry run.
    pub record: Option<KvRecord>,
}

impl ResourceVerbs {
    /// Creates an object in the collection of the request, and returns it.
    pub async fn create(&self, context: &RequestContext, mut object: Value) -> Result<CreatedObject> {
        let (target, kind) = (&context.target, &context.target.kind);
        check_object_identity(target, &mut object)?;
        let is_apply = matches!(context.field_ownership, FieldOwnership::Apply { .. });
        let applied_fields = metadata_mut(&mut object).remove("managedFields").filter(|_| is_apply);
        let has_resource_version = !matches!(str_at(&object, "/metadata/resourceVersion"), "" | "0");
        prepare_new_object(kind, &mut object);
        let (requested_name, name_prefix) = {
            let meta = metadata_mut(&mut object);
            let metadata_field =
                |name: &str| meta.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
            (metadata_field("name"), metadata_field("generateName"))
        };
        for attempt in 1.. {
            let kind_condition = self.storage.ensure_kind_accepts_objects(kind)?;
            if requested_name.is_empty() && !name_prefix.is_empty() {
                metadata_mut(&mut object).insert("name".into(), generate_name(&name_prefix).into());
            }
            check_privilege_escalation(&context.user, kind, &object, None, &*self.storage)?;
            let mut new = object.clone();
            kind.set_defaults(&mut new);
            match &applied_fields {
                Some(fields) => set_managed_fields(&mut new, fields.clone()),
                None => track_created_fields(context, &mut new),
            }
            if is_certificate_signing_request(kind) {
                set_requesting_user(&context.user, &mut new);
            }
            let request = MutationRequest::new(context, AdmissionOperation::Create, Some(new), None);
            let restore =
                |old_object: &Value, new_object| restore_server_fields(context, old_object, new_object);
            let (mut new, mutation_writes) = self.admission.mutate(request, restore).await?;
            self.storage.update_definition_status(kind, &mut new);
            self.storage.update_policy_status(kind, &mut new);
            kind.prepare_for_create(&mut new);
            let allocations = self.service_allocator.allocate(kind, None, &mut new)?;
            let name = object_name(&new).to_owned();
            let mut causes = kind.validate(&new, None);
            if !is_from_template_or_file(&context.user, &new) {
                causes.extend(kind.validate_strictly(&new));
            }
            if !causes.is_empty() {
                remove_inherited_causes(&mut causes, &self.validate_stored_owner(&new).unwrap_or_default());
            }
            if !causes.is_empty() {
                return Err(Status::invalid(kind, &name, &causes));
            }
            let attributes = AdmissionAttributes {
                context,
                operation: AdmissionOperation::Create,
                kind,
                object: Some(&new),
                old_object: None,
                object_gvk: None,
            };
            let validation_writes = self.admission.validate(attributes).await?;
            // Upstream checks the resource version in its storage, so the errors of validation and admission come first.
            if has_resource_version {
                return Err(Status::bad_request(
                    "resourceVersion should not be set on objects to be created",
                ));
            }
            context.add_warnings(node_role_warnings(&self.storage, kind, &new, None));
            context.add_warnings(resources::object_warnings(kind, &new, None));
            context.add_warnings(self.ingress_warning(kind, &new));
            let key = storage_key(kind, target.namespace.as_deref(), &name);
            if context.dry_run {
                return match self.storage.store_for_kind(kind).get(&key) {
                    Some(_) => Err(Status::already_exists(kind, &name)),
                    None => Ok(CreatedObject { object: new, record: None }),
                };
            }
            let value = self.storage.to_storage_version(kind, &mut new).await?;
            let object_write =
                KvWrite { key: key.clone(), precondition: Precondition::Absent, value: Some(value.clone()) };
            let mut writes = vec![object_write];
            writes.extend(allocations);
            writes.extend(mutation_writes);
            writes.extend(validation_writes);
            writes.extend(kind_condition);
            match self.storage.commit(context, WriteKind::Create, writes).await {
                Ok(revision) => {
                    set_resource_version(&mut new, revision);
                    let record = KvRecord {
                        key: key.into(),
                        value,
                        create_revision: revision,
                        mod_revision: revision,
                    };
                    return Ok(CreatedObject { object: new, record: Some(record) });
                }
                Err(CommitError::Conflict { key: conflicting_key, .. }) if conflicting_key == key => {
                    if !requested_name.is_empty() || attempt >= MAX_GENERATED_NAMES {
                        return Err(Status::already_exists(kind, &name));
                    }
                }
                // Another request took the address or changed the namespace: try again.
                Err(CommitError::Conflict { .. }) if attempt < MAX_CREATE_ATTEMPTS => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Status::internal_error("no unused name was found"))
    }

    /// Returns the errors that today's rules find in the stored controller of an object. `None` if the object
    /// has no controller of a built-in kind.
    fn validate_stored_owner(&self, object: &Value) -> Option<StatusCauses> {
        let reference =
            array_at(object, "/metadata/ownerReferences").iter().find(|owner| owner["controller"] == true)?;
        let kind =
            resources::find_builtin_by_kind(str_at(reference, "/apiVersion"), str_at(reference, "/kind"))?;
        let namespace = str_at(object, "/metadata/namespace");
        let mut owner =
            self.storage.get_object(&kind.group, &kind.plural, namespace, str_at(reference, "/name"))?;
        kind.set_defaults(&mut owner);
        (owner["metadata"]["uid"] == reference["uid"]).then(|| kind.validate(&owner, None))
    }

    /// Warns about an Ingress whose IngressClass does not exist, because probably no controller serves it.
    fn ingress_warning(&self, kind: &KindDescriptor, new: &Value) -> Option<String> {
        if (&*kind.group, &*kind.plural) != ("networking.k8s.io", "ingresses") {
            return None;
        }
        unserved_ingress_warning(&self.storage.list_ingress_classes(), new)
    }
}

/// Whether a built-in controller creates the object from a stored template, or a kubelet from the file of a static pod.
fn is_from_template_or_file(user: &User, object: &Value) -> bool {
    is_system_user(user)
        && array_at(object, "/metadata/ownerReferences").iter().any(|owner| owner["controller"] == true)
}

/// Restores the fields that belong to the server, after policies or webhooks changed a new object.
fn restore_server_fields(
    context: &RequestContext,
    old_object: &Value,
    mut new_object: Value,
) -> Result<Value> {
    let kind = &context.target.kind;
    check_object_identity(&context.target, &mut new_object)?;
    remove_initial_status(kind, &mut new_object);
    let (old_meta, new_meta) = (&old_object["metadata"], metadata_mut(&mut new_object));
    new_meta.remove("deletionTimestamp");
    new_meta.remove("resourceVersion");
    for field in ["uid", "creationTimestamp", "generation", "managedFields"] {
        copy_field(old_meta.get(field), new_meta, field);
    }
    kind.set_defaults(&mut new_object);
    if is_certificate_signing_request(kind) {
        set_requesting_user(&context.user, &mut new_object);
    }
    Ok(new_object)
}
