//! Creates the default StorageClass.

use resources::rules::storage::{
    DEFAULT_CLASS_ANNOTATION, LEGACY_PROVISIONER, LOCAL_PATH_CLASS, LOCAL_PATH_PROVISIONER,
};
use serde_json::{Value, json};

use super::{ApiBootstrapError, ensure_object, update_object};
use crate::object::object_name;
use crate::verbs::ResourceVerbs;

const STORAGE_GROUP: &str = "storage.k8s.io";
const STORAGE_CLASSES: &str = "storageclasses";

/// Creates the StorageClass `local-path` if it is missing. It is the default class unless another class is
/// already the default.
///
/// A class from an earlier version keeps its provisioner. Agents of that version support only that one, and
/// one of them can be the leader during an upgrade or after a rollback.
pub(super) async fn ensure_storage_class(verbs: &ResourceVerbs) -> Result<(), ApiBootstrapError> {
    let classes = verbs.storage().list_objects(STORAGE_GROUP, STORAGE_CLASSES, "");
    let has_default =
        classes.iter().any(|class| class["metadata"]["annotations"][DEFAULT_CLASS_ANNOTATION] == "true");
    let lacks_expansion =
        |class: &Value| class["provisioner"] == LEGACY_PROVISIONER && class["allowVolumeExpansion"].is_null();
    if classes.iter().any(|class| object_name(class) == LOCAL_PATH_CLASS && lacks_expansion(class)) {
        return allow_volume_expansion(verbs).await;
    }
    let metadata = json!({"name": LOCAL_PATH_CLASS, "annotations": {(DEFAULT_CLASS_ANNOTATION): (!has_default).to_string()}});
    let class = json!({"metadata": metadata, "provisioner": LOCAL_PATH_PROVISIONER, "reclaimPolicy": "Delete",
        "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true});
    ensure_object(verbs, STORAGE_GROUP, STORAGE_CLASSES, None, class).await
}

/// Allows volumes to grow in a class from an earlier version, which left `allowVolumeExpansion` out.
async fn allow_volume_expansion(verbs: &ResourceVerbs) -> Result<(), ApiBootstrapError> {
    let allow = |old: &Value| {
        let mut new = old.clone();
        new["allowVolumeExpansion"] = true.into();
        Ok(new)
    };
    let result = update_object(verbs, STORAGE_GROUP, STORAGE_CLASSES, None, LOCAL_PATH_CLASS, allow).await;
    result.map_err(|status| {
        ApiBootstrapError::from_status(format!("{STORAGE_CLASSES}/{LOCAL_PATH_CLASS}"), status)
    })
}
