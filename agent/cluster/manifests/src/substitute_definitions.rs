//! CustomResourceDefinitions that an add-on installs in the place of those of an ingress controller. The controller's own
//! definitions can replace them at any time, and the add-on then neither changes nor deletes them.

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use kube_core::DynamicObject;
use kube_core::params::{ListParams, Patch};
use serde_json::{Value, json};

/// The field managers of all add-ons begin with this, also those with a former name.
const ADDON_MANAGER_PREFIX: &str = "bramble-manifests/addon-";

fn is_addon(entry: &ManagedFieldsEntry) -> bool {
    entry.manager.as_ref().is_some_and(|manager| manager.starts_with(ADDON_MANAGER_PREFIX))
}

/// Whether the schema of a definition comes from another client than an add-on.
pub(crate) fn is_original_definition(metadata: &ObjectMeta, was_created_by_manifest: bool) -> bool {
    let mut managers = metadata.managed_fields.iter().flatten().filter(|entry| {
        entry.fields_v1.as_ref().is_some_and(|fields| fields.0.pointer("/f:spec/f:versions").is_some())
    });
    if managers.clone().next().is_none() { !was_created_by_manifest } else { !managers.all(is_addon) }
}

/// Leaves the schema without a manager. Otherwise Helm 4, which applies definitions on the server, fails with a conflict.
pub(crate) async fn release_schema(
    api: &ResourceApi<DynamicObject>,
    metadata: &ObjectMeta,
    field_manager: &str,
) -> Result<(), ApiError> {
    let mut entries = metadata.managed_fields.clone().unwrap_or_default();
    entries.retain(|entry| !is_addon(entry) || entry.manager.as_deref() == Some(field_manager));
    for fields in entries.iter_mut().filter(|entry| is_addon(entry)).flat_map(|entry| &mut entry.fields_v1) {
        if let Some(spec) = fields.0.get_mut("f:spec").and_then(Value::as_object_mut) {
            spec.remove("f:versions");
        }
    }
    let patch = json!({"metadata": {"resourceVersion": metadata.resource_version, "managedFields": entries}});
    api.patch(metadata.name.as_deref().unwrap_or_default(), &Patch::Merge(patch)).await.map(drop)
}

/// Helm 3 skips definitions that exist, so an installed controller may use those of the add-on.
pub(crate) async fn is_controller_installed(client: &ApiClient, controller: &str) -> Result<bool, ApiError> {
    let classes = ResourceApi::<IngressClass>::all(client.clone()).list(&ListParams::default()).await?.items;
    Ok(classes
        .iter()
        .flat_map(|class| &class.spec)
        .any(|spec| spec.controller.as_deref() == Some(controller)))
}
