//! The NamespaceLifecycle admission plugin: rejects new objects in a namespace that does not exist or is
//! being deleted.

use store::{KvWrite, Precondition};

use super::{AdmissionOperation, AdmissionPlugin, MutationRequest};
use crate::object::{is_deleting, str_at};
use crate::status::{Result, Status};
use crate::storage::{ObjectStorage, decode_without_managed_fields};

pub(super) struct NamespaceLifecycle;

impl AdmissionPlugin for NamespaceLifecycle {
    /// Also adds a condition to the transaction: it fails if the namespace changes before the object is
    /// written.
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let attributes = request.attributes();
        let Some(namespace) = attributes.namespace() else { return Ok(()) };
        if attributes.operation != AdmissionOperation::Create || !attributes.subresource().is_empty() {
            return Ok(());
        }
        let namespaces = resources::find_builtin_by_resource("", "v1", "namespaces")
            .ok_or_else(Status::unknown_resource)?;
        let record = storage.get_record(namespaces, None, namespace)?;
        let namespace_object = decode_without_managed_fields(namespaces, record.clone())?;
        if is_deleting(&namespace_object) || str_at(&namespace_object, "/status/phase") == "Terminating" {
            let message = format!(
                "unable to create new content in namespace {namespace} because it is being terminated"
            );
            let object = attributes.object.filter(|o| str_at(o, "/metadata/generateName").is_empty());
            let name = object.map(|object| str_at(object, "/metadata/name")).unwrap_or_default();
            let kind = attributes.kind;
            return Err(Status::forbidden(&kind.group, &kind.plural, name, &message)
                .with_namespace_terminating(namespace));
        }
        // Volatile kinds are in another store than namespaces, and a transaction covers only one store.
        if !attributes.kind.memory_only {
            request.writes.push(KvWrite {
                key: record.key.to_string(),
                precondition: Precondition::CheckOnly(record.mod_revision),
                value: None,
            });
        }
        Ok(())
    }
}
