//! Brings the objects in the cluster in line with a set of files.

use std::collections::BTreeSet;
use std::mem;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube_core::params::{DeleteParams, Preconditions};
use serde_json::json;
use tokio::time::Instant;

use crate::file::{ManifestFile, ManifestProblem};
use crate::inventory::{Inventory, SyncPlan};
use crate::kind_resolver::{KindResolver, ObjectError};
use crate::object::{ManifestObject, ObjectId};
use crate::pending_deletions::PendingDeletions;
use crate::substitute_definitions::{is_controller_installed, is_original_definition, release_schema};

/// The owner of the fields of inventories and built-in definitions.
pub(crate) const FIELD_MANAGER: &str = "bramble-manifests";
/// The owner of the fields that a source sets is this prefix with the name of the source.
const SOURCE_MANAGER_PREFIX: &str = "bramble-manifests/";
/// The source and file that created an object. Objects that existed before they were in a manifest do not have it, and
/// are never deleted.
const MANIFEST_ANNOTATION: &str = "bramble.io/manifest";
pub(crate) const INVENTORY_NAMESPACE: &str = "kube-system";
/// The key in the ConfigMap of an inventory.
const INVENTORY_KEY: &str = "inventory";

/// A set of files whose objects belong together.
#[derive(Clone, Debug)]
pub struct ManifestSource {
    client: ApiClient,
    name: String,
    directory_id: String,
    is_copied: bool,
    /// Set if all objects are [substitutes](crate::substitute_definitions) for the definitions of this controller.
    substituted_controller: Option<&'static str>,
}

impl ManifestSource {
    /// The name identifies the source in the cluster: `manifests-node1`, `addon-monitoring`. `client` needs the rights
    /// of an administrator. `directory_id` identifies the directory with the files: an empty directory on a new card
    /// does not mean that the files of the former one were deleted. It is empty for add-ons.
    pub fn new(client: ApiClient, name: String, directory_id: String) -> Self {
        Self { client, name, directory_id, is_copied: false, substituted_controller: None }
    }

    /// Sets whether the cluster has a copy of the files that this source gets.
    pub(crate) fn with_copy(self, is_copied: bool) -> Self {
        Self { is_copied, ..self }
    }

    /// Whether the cluster has a copy of the applied files. Returns `None` if no file is applied.
    pub(crate) async fn is_copied(&self) -> Result<Option<bool>, ApiError> {
        let inventory = self.load_inventory().await?;
        Ok((!inventory.files.is_empty()).then_some(inventory.is_copied))
    }

    pub(crate) fn with_substituted_controller(self, controller: Option<&'static str>) -> Self {
        Self { substituted_controller: controller, ..self }
    }

    /// Makes the objects of another source part of this one, without changing them.
    pub(crate) async fn take_inventory_of(&self, other: &Self) -> Result<(), ApiError> {
        let taken = other.load_inventory().await?;
        if taken.files.is_empty() {
            return Ok(());
        }
        let mut inventory = self.load_inventory().await?.merged_with(&taken);
        inventory.forget_checksums();
        self.save_inventory(&inventory).await?;
        other.save_inventory(&Inventory::default()).await
    }

    /// Applies new and changed files, and deletes objects that are no longer in any file. `files` are all files of the
    /// source. Returns an error if the API does not respond; the next call then continues.
    pub async fn synchronize(&self, files: Vec<ManifestFile>) -> Result<Vec<ManifestProblem>, ApiError> {
        let inventory = self.load_inventory_of_directory().await?;
        self.synchronize_with(inventory, files, None).await
    }

    /// Like `synchronize`, for files that a program may be saving. A missing object stays until a later scan confirms its
    /// removal, so the caller reads the files again at [`PendingDeletions::next_scan_time`].
    pub async fn synchronize_scan(
        &self,
        files: Vec<ManifestFile>,
        pending_deletions: &mut PendingDeletions,
    ) -> Result<Vec<ManifestProblem>, ApiError> {
        let inventory = self.load_inventory_of_directory().await?;
        self.synchronize_with(inventory, files, Some(pending_deletions)).await
    }

    /// Returns an empty inventory if the stored one belongs to another directory.
    async fn load_inventory_of_directory(&self) -> Result<Inventory, ApiError> {
        let mut inventory = self.load_inventory().await?;
        if inventory.directory_id != self.directory_id {
            let old_inventory = mem::take(&mut inventory);
            inventory.directory_id.clone_from(&self.directory_id);
            if !old_inventory.files.is_empty() {
                tracing::warn!(
                    source = %self.name,
                    files = old_inventory.files.len(),
                    "the manifests directory is not the one that was applied before: objects of missing files stay in the cluster"
                );
            }
        }
        if mem::replace(&mut inventory.is_copied, self.is_copied) != self.is_copied
            && !inventory.files.is_empty()
        {
            self.save_inventory(&inventory).await?;
        }
        Ok(inventory)
    }

    /// Like `synchronize`, but also applies files that have not changed. This restores objects that were deleted.
    pub(crate) async fn apply_all(&self, files: Vec<ManifestFile>) -> Result<Vec<ManifestProblem>, ApiError> {
        let mut inventory = self.load_inventory().await?;
        inventory.forget_checksums();
        self.synchronize_with(inventory, files, None).await
    }

    async fn synchronize_with(
        &self,
        old_inventory: Inventory,
        files: Vec<ManifestFile>,
        mut pending_deletions: Option<&mut PendingDeletions>,
    ) -> Result<Vec<ManifestProblem>, ApiError> {
        let inventory = old_inventory.clone();
        // To read a large manifest takes too long for the threads that all tasks share.
        let plan = tokio::task::spawn_blocking(move || SyncPlan::new(&inventory, &files)).await;
        let SyncPlan { objects, mut target, mut problems } =
            plan.map_err(|error| ApiError::Service(error.into()))?;
        if target == old_inventory {
            return Ok(problems);
        }
        let inventory = old_inventory.merged_with(&target);
        if inventory != old_inventory {
            self.save_inventory(&inventory).await?;
        }
        let mut kinds = KindResolver::new(self.client.clone());
        let mut failed_objects = Vec::new();
        for (path, object) in &objects {
            let location = format!("document {}, {}", object.document, object.id);
            for warning in &object.unquoted_strings {
                tracing::warn!(file = path, object = %object.id, %warning, "accepted unquoted string in manifest");
            }
            let problem = match self.apply_object(&mut kinds, path, object).await {
                Ok(metadata) if metadata.deletion_timestamp.is_none() => continue,
                // The API accepts changes of an object that waits for a finalizer, but the object still disappears.
                Ok(_) => ManifestProblem {
                    file: path.clone(),
                    message: format!(
                        "{location}: the object cannot be created again until its deletion has finished"
                    ),
                    is_temporary: true,
                },
                Err(error) => object_problem(path, &location, error)?,
            };
            problems.push(problem);
            failed_objects.push((path, &object.id));
        }
        let failed_files: BTreeSet<&String> = failed_objects.iter().map(|(path, _)| *path).collect();
        for (path, id) in failed_objects {
            target.record_failure(path, id.clone());
        }
        let now = Instant::now();
        for (path, id) in inventory.objects_missing_in(&target) {
            let is_confirmed =
                pending_deletions.as_mut().is_none_or(|pending| pending.record_missing(&id, now));
            // What the file no longer contains is deleted after the rest has been applied.
            if !is_confirmed || failed_files.contains(&path) {
                target.record_failure(&path, id);
            } else if let Err(error) = self.delete_removed_object(&mut kinds, &id, &target).await {
                problems.push(object_problem(&path, &format!("cannot delete {id}"), error)?);
                target.record_failure(&path, id);
            }
        }
        if target != inventory {
            self.save_inventory(&target).await?;
        }
        tracing::info!(source = %self.name, applied = objects.len(), problems = problems.len(), "applied manifests");
        Ok(problems)
    }

    /// Returns `None` if nothing was applied from this source.
    pub(crate) async fn applied_objects(&self) -> Result<Option<Vec<ObjectId>>, ApiError> {
        let inventory = self.load_inventory().await?;
        Ok((!inventory.files.is_empty()).then_some(inventory.objects().cloned().collect()))
    }

    async fn load_inventory(&self) -> Result<Inventory, ApiError> {
        let config_map = self.inventory_api().get_opt(&self.inventory_name()).await?;
        let text = config_map.and_then(|map| map.data?.remove(INVENTORY_KEY));
        let inventory = text.map(|text| serde_json::from_str(&text)).transpose();
        Ok(inventory.map_err(ApiError::InvalidResponse)?.unwrap_or_default())
    }

    async fn save_inventory(&self, inventory: &Inventory) -> Result<(), ApiError> {
        let (api, name) = (self.inventory_api(), self.inventory_name());
        if inventory.files.is_empty() {
            return match api.delete(&name, &DeleteParams::default()).await {
                Err(error) if error.status_code() != Some(404) => Err(error),
                _ => Ok(()),
            };
        }
        let text = serde_json::to_string(inventory).map_err(ApiError::InvalidResponse)?;
        let config_map = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {(INVENTORY_KEY): text},
        });
        api.apply(&name, FIELD_MANAGER, &config_map).await.map(drop)
    }

    fn inventory_api(&self) -> ResourceApi<ConfigMap> {
        ResourceApi::namespaced(self.client.clone(), INVENTORY_NAMESPACE)
    }

    fn inventory_name(&self) -> String {
        format!("bramble-{}", self.name)
    }

    /// Returns the metadata of the stored object.
    async fn apply_object(
        &self,
        kinds: &mut KindResolver,
        path: &str,
        object: &ManifestObject,
    ) -> Result<ObjectMeta, ObjectError> {
        let (id, mut content) = (&object.id, object.content.clone());
        let kind = kinds.find_kind(id).await?;
        let existing_object = kinds.metadata_api(&kind, id).get_opt(&id.name).await?;
        if let Some(object) =
            existing_object.as_ref().filter(|object| self.must_leave_definition(&object.metadata))
        {
            return Ok(object.metadata.clone());
        }
        let origin = match &existing_object {
            Some(object) => manifest_annotation(&object.metadata),
            None => Some(""),
        };
        if let Some(origin) = origin {
            let source_prefix = format!("{}/", self.name);
            let is_of_other_source = !origin.is_empty() && !origin.starts_with(&source_prefix);
            let origin = if is_of_other_source { origin.to_owned() } else { source_prefix + path };
            content["metadata"]["annotations"][MANIFEST_ANNOTATION] = origin.into();
        }
        let api = kinds.object_api(&kind, id);
        let stored_object = api.apply(&id.name, &self.field_manager(), &content).await?;
        if self.substituted_controller.is_some() {
            release_schema(&api, &stored_object.metadata, &self.field_manager()).await?;
        }
        Ok(stored_object.metadata)
    }

    fn must_leave_definition(&self, metadata: &ObjectMeta) -> bool {
        self.substituted_controller.is_some()
            && is_original_definition(metadata, manifest_annotation(metadata).is_some())
    }

    fn field_manager(&self) -> String {
        format!("{SOURCE_MANAGER_PREFIX}{}", self.name)
    }

    /// Whether an object is deleted when this source no longer has it.
    pub(crate) async fn would_delete(&self, metadata: &ObjectMeta) -> Result<bool, ApiError> {
        if manifest_annotation(metadata).is_none() || self.must_leave_definition(metadata) {
            return Ok(false);
        }
        Ok(match self.substituted_controller {
            Some(controller) => !is_controller_installed(&self.client, controller).await?,
            None => !has_other_source(metadata, &self.field_manager()),
        })
    }

    /// Deletes an object that was removed from its file. If it existed before it was in a manifest, or another source
    /// defines it too, only the fields that the manifest had set are removed.
    async fn delete_removed_object(
        &self,
        kinds: &mut KindResolver,
        id: &ObjectId,
        target: &Inventory,
    ) -> Result<(), ObjectError> {
        let kind = match kinds.find_kind(id).await {
            // The definition of its kind was deleted, and all objects with it.
            Err(ObjectError::UnknownKind { .. }) => return Ok(()),
            result => result?,
        };
        // The file may name another version of its API now, or its namespace.
        if target.objects().any(|other| other.is_same_object(id, kind.is_namespaced)) {
            return Ok(());
        }
        let Some(object) = kinds.metadata_api(&kind, id).get_opt(&id.name).await? else { return Ok(()) };
        let api = kinds.object_api(&kind, id);
        let uid = object.metadata.uid.clone();
        let result = if self.would_delete(&object.metadata).await? {
            // Another source may apply the object just now. After a conflict, the next attempt decides again.
            let preconditions = Preconditions { uid, resource_version: object.metadata.resource_version };
            match api.delete(&id.name, &DeleteParams::background().preconditions(preconditions)).await {
                Err(error) if error.status_code() == Some(409) => return Err(error.into()),
                result => result,
            }
        } else if self.substituted_controller.is_some() {
            Ok(())
        } else {
            let no_fields = json!({
                "apiVersion": id.api_version, "kind": id.kind, "metadata": {"name": id.name, "uid": uid},
            });
            api.apply(&id.name, &self.field_manager(), &no_fields).await.map(drop)
        };
        match result {
            // Another object has its name now.
            Err(error) if matches!(error.status_code(), Some(404 | 409)) => Ok(()),
            result => result.map_err(ObjectError::from),
        }
    }
}

fn manifest_annotation(metadata: &ObjectMeta) -> Option<&str> {
    metadata.annotations.as_ref()?.get(MANIFEST_ANNOTATION).map(String::as_str)
}

/// Whether a source with another field manager defines the object too.
fn has_other_source(metadata: &ObjectMeta, field_manager: &str) -> bool {
    let mut managers = metadata.managed_fields.iter().flatten().filter_map(|entry| entry.manager.as_deref());
    managers.any(|manager| manager.starts_with(SOURCE_MANAGER_PREFIX) && manager != field_manager)
}

/// Returns an error if the API does not respond, because the other objects would fail as well.
fn object_problem(path: &str, location: &str, error: ObjectError) -> Result<ManifestProblem, ApiError> {
    match error {
        ObjectError::Api(error) if error.status_code().is_none() => Err(error),
        error => Ok(ManifestProblem {
            file: path.to_owned(),
            message: format!("{location}: {error}"),
            is_temporary: true,
        }),
    }
}
