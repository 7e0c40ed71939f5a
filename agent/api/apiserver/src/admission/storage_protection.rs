//! The StorageObjectInUseProtection admission plugin: gives new volumes and claims the finalizers that keep them while
//! they are in use. The volume controllers remove the finalizers.

use serde_json::json;

use super::{AdmissionPlugin, MutationRequest};
use crate::object::{finalizers, metadata_mut};
use crate::status::Result;
use crate::storage::ObjectStorage;

const PROTECTION_FINALIZERS: [(&str, &str); 2] = [
    ("persistentvolumes", "kubernetes.io/pv-protection"),
    ("persistentvolumeclaims", "kubernetes.io/pvc-protection"),
];

pub(super) struct StorageObjectInUseProtection;

impl AdmissionPlugin for StorageObjectInUseProtection {
    fn mutate(&self, _: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        for (plural, finalizer) in PROTECTION_FINALIZERS {
            let Some(object) = request.created_object("", plural) else { continue };
            let mut names = finalizers(object);
            if !names.contains(&finalizer) {
                names.push(finalizer);
                let names = json!(names);
                metadata_mut(object).insert("finalizers".to_owned(), names);
            }
        }
        Ok(())
    }
}
