//! The verb update, and the write that all changes of existing objects share.

use std::borrow::Cow;

use resources::StatusCause;
use resources::encoding::zero_fields::remove_added_zero_fields;
use serde_json::Value;
use store::{CommitError, KvWrite, Precondition};

use super::ResourceVerbs;
use super::managed_fields::{revert_timestamp_only_change, set_managed_fields, track_updated_fields};
use super::node_role_warnings::node_role_warnings;
use super::server_fields::{ObjectPart, check_object_identity, is_ready_to_remove, prepare_for_update};
use super::subresources::{SCALE_GVK, set_at_pointer, to_scale};
use crate::admission::{AdmissionAttributes, AdmissionOperation, MutationRequest};
use crate::authorization::check_privilege_escalation;
use crate::object::{is_deleting, metadata_mut, set_resource_version, str_at};
use crate::request::{FieldOwnership, RequestContext};
use crate::status::{Result, Status};
use crate::storage::{WriteKind, decode_record, is_system_user, stored_api_version};

/// How often an update is retried if another request changes the same keys.
const MAX_UPDATE_ATTEMPTS: usize = 64;

impl ResourceVerbs {
    /// Replaces an object, or the part of it that the subresource of the request selects.
    pub async fn update(&self, context: &RequestContext, mut object: Value) -> Result<Value> {
        let (target, kind) = (&context.target, &context.target.kind);
        check_object_identity(target, &mut object)?;
        let lacks_resource_version =
            kind.requires_resource_version() && str_at(&object, "/metadata/resourceVersion").is_empty();
        let make = |old: &Value| {
            if lacks_resource_version {
                let message = "Invalid value: 0x0: must be specified for an update".to_owned();
                let field = "metadata.resourceVersion".to_owned();
                let cause = StatusCause { reason: "FieldValueInvalid", message, field };
                return Err(Status::invalid_for_kind(&kind.group, &kind.plural, target.name(), &[cause]));
            }
            check_privilege_escalation(&context.user, kind, &object, Some(old), &*self.storage)?;
            Ok(object.clone())
        };
        self.guaranteed_update(context, ObjectPart::of_subresource(target.subresource()), make).await
    }

    /// Changes an object: reads it, calls `make` for its new state, and writes that. Starts again if another
    /// request changed the object in between. Fails with a conflict if the `resourceVersion` of the new state
    /// is different from that of the object.
    pub async fn guaranteed_update(
        &self,
        context: &RequestContext,
        part: ObjectPart,
        mut make: impl FnMut(&Value) -> Result<Value> + Send,
    ) -> Result<Value> {
        self.update_until_stored(context, part, &mut make).await
    }

    /// The part of `guaranteed_update` that does not depend on the type of `make`, so the program contains it once.
    async fn update_until_stored(
        &self,
        context: &RequestContext,
        part: ObjectPart,
        make: &mut (dyn FnMut(&Value) -> Result<Value> + Send),
    ) -> Result<Value> {
        let (target, kind) = (&context.target, &context.target.kind);
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let mut record = self.storage.get_record(kind, target.namespace.as_deref(), target.name())?;
            // An update also converts the stored object to the current storage version.
            let needs_storage_update = kind.custom_version().is_some()
                && Some(stored_api_version(&record)) != kind.storage_api_version();
            self.storage.convert_records(kind, [&mut record]).await?;
            let mut old = decode_record(kind, &record)?;
            // Objects from earlier versions may lack some defaults. These are added first, so that they do
            // not count as a change by the client.
            kind.set_defaults(&mut old);
            self.admission.authorize_update(context, &old)?;
            let mut new = make(&old)?;
            if !is_system_user(&context.user) {
                remove_added_zero_fields(&old, &mut new);
            }
            resources::validation::normalization::restore_stored_zeros(&old, &mut new);
            let managed_fields = metadata_mut(&mut new).remove("managedFields");
            prepare_for_update(kind, part, &old, &mut new)?;
            managed_fields.into_iter().for_each(|fields| set_managed_fields(&mut new, fields));
            if context.field_ownership == FieldOwnership::Update {
                track_updated_fields(context, &old, &mut new);
            }
            self.release_fields_of_other_versions(context, &old, &mut new).await?;
            // Only the server itself and the namespace controller write everything. Admission control does
            // not apply to them.
            let is_admitted = part != ObjectPart::Everything;
            let mut writes = Vec::new();
            if is_admitted {
                (new, writes) = self.mutate_update(context, part, &old, new).await?;
            }
            self.storage.update_definition_status(kind, &mut new);
            self.storage.update_policy_status(kind, &mut new);
            writes.extend(self.service_allocator.allocate(kind, Some(&old), &mut new)?);
            let causes = match part {
                ObjectPart::EphemeralContainers => {
                    resources::validate_ephemeral_containers_update(&new, &old)
                }
                ObjectPart::Resize => resources::validate_pod_resize(&new, &old),
                _ => kind.validate(&new, Some(&old)),
            };
            if !causes.is_empty() {
                return Err(Status::invalid(kind, target.name(), &causes));
            }
            if is_admitted {
                writes.extend(self.validate_update(context, &old, &new).await?);
            }
            let is_removed = is_ready_to_remove(kind, &new);
            revert_timestamp_only_change(&old, &mut new);
            if context.dry_run || (new == old && !is_removed && !needs_storage_update) {
                return Ok(new);
            }
            let value = if is_removed {
                writes = self.service_allocator.release(kind, &old);
                None
            } else {
                Some(self.storage.to_storage_version(kind, &mut new).await?)
            };
            let precondition = Precondition::ModRevision(record.mod_revision);
            writes.insert(0, KvWrite { key: record.key.to_string(), precondition, value });
            let change = if is_deleting(&old) { WriteKind::Deletion } else { WriteKind::Update };
            match self.storage.commit(context, change, writes).await {
                Ok(revision) => {
                    set_resource_version(&mut new, revision);
                    return Ok(new);
                }
                Err(CommitError::Conflict { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Status::object_modified(kind, target.name()))
    }

    /// Runs the mutating part of admission control. Returns the object, and writes for the transaction.
    async fn mutate_update(
        &self,
        context: &RequestContext,
        part: ObjectPart,
        old: &Value,
        mut new: Value,
    ) -> Result<(Value, Vec<KvWrite>)> {
        let (target, kind) = (&context.target, &context.target.kind);
        if target.subresource() == "scale" {
            let (scale, old_scale) = (to_scale(kind, &new), to_scale(kind, old));
            let request =
                MutationRequest::new(context, AdmissionOperation::Update, Some(scale), Some(&old_scale))
                    .with_object_gvk(SCALE_GVK);
            // Only the replicas of a Scale can change.
            let restore = |old_object: &Value, mut new_object: Value| {
                let mut scale = old_object.clone();
                scale["spec"]["replicas"] = new_object["spec"]["replicas"].take();
                Ok(scale)
            };
            let (mut scale, writes) = self.admission.mutate(request, restore).await?;
            set_at_pointer(&mut new, &kind.scale_paths().spec_replicas, scale["spec"]["replicas"].take());
            return Ok((new, writes));
        }
        let request = MutationRequest::new(context, AdmissionOperation::Update, Some(new), Some(old));
        let restore = |old_object: &Value, mut new_object: Value| {
            check_object_identity(target, &mut new_object)?;
            metadata_mut(&mut new_object).remove("managedFields");
            // Webhooks and policies omit fields whose value is zero, so these are restored.
            resources::validation::normalization::restore_stored_zeros(old, &mut new_object);
            prepare_for_update(kind, part, old, &mut new_object)?;
            if let Some(fields) = old_object["metadata"].get("managedFields") {
                set_managed_fields(&mut new_object, fields.clone());
            }
            Ok(new_object)
        };
        self.admission.mutate(request, restore).await
    }

    /// Runs the validating part of admission control. Returns writes for the transaction.
    async fn validate_update(
        &self,
        context: &RequestContext,
        old: &Value,
        new: &Value,
    ) -> Result<Vec<KvWrite>> {
        let (target, kind) = (&context.target, &context.target.kind);
        let is_scale = target.subresource() == "scale";
        let admission_object =
            |object| if is_scale { Cow::Owned(to_scale(kind, object)) } else { Cow::Borrowed(object) };
        let (old_admission_object, new_admission_object) = (admission_object(old), admission_object(new));
        let attributes = AdmissionAttributes {
            context,
            operation: AdmissionOperation::Update,
            kind,
            object: Some(&new_admission_object),
            old_object: Some(&old_admission_object),
            object_gvk: is_scale.then_some(SCALE_GVK),
        };
        let writes = self.admission.validate(attributes).await?;
        if target.subresource().is_empty() {
            context.add_warnings(node_role_warnings(&self.storage, kind, new, Some(old)));
            context.add_warnings(resources::object_warnings(kind, new, Some(old)));
        }
        Ok(writes)
    }
}
