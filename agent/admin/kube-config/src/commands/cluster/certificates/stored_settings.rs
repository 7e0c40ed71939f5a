//! Changes `spec.certificates` of the object ClusterSettings.

use anyhow::{Context, Result};
use api_client::{ApiClient, ApiError};
use cluster_settings::{
    CERTIFICATE_RETRY_ANNOTATION, CertificatesSpec, OBJECT_NAME, SettingValues, settings_api,
    wait_until_published,
};
use jiff::Timestamp;
use kube_core::params::Patch;
use kube_core::{DynamicObject, ResourceExt};
use serde_json::{Value, json};

/// The field managers that apply files without server-side apply.
const CLIENT_SIDE_MANAGERS: [&str; 3] = ["argocd-controller", "helm", "kubectl-client-side-apply"];

pub(super) struct StoredCertificateSettings {
    pub spec: CertificatesSpec,
    /// The field manager that has set `spec.certificates` from a file.
    manifest_manager: Option<String>,
}

impl StoredCertificateSettings {
    pub async fn read(client: &ApiClient) -> Result<Self> {
        let object = settings_api(client).get_opt(OBJECT_NAME).await?;
        let object =
            object.context("the leader has not created the object ClusterSettings yet: try again")?;
        let spec = SettingValues::from_json(&object.data["spec"]).to_spec()?.certificates;
        Ok(Self { spec, manifest_manager: find_manifest_manager(&object) })
    }

    /// Writes only the fields that differ, so the fields of a later version stay. It also requests a retry, because
    /// a token may have changed. Warnings go to the standard error, because users redirect `home-ca --print`.
    pub async fn change(&self, client: &ApiClient, new: &CertificatesSpec) -> Result<()> {
        if *new == self.spec {
            return Ok(request_retry(client).await?);
        }
        let mut old = self.spec.clone();
        // The command does not set default values, with which a file would conflict later.
        if new.acme.is_some() {
            old.acme.get_or_insert_default();
        }
        let changes = json!({"spec": {"certificates": create_merge_patch(&json!(old), &json!(new))}});
        let generation = patch_with_retry_request(client, changes).await?.metadata.generation;
        if let Some(manager) = &self.manifest_manager {
            eprintln!(
                "warning: {manager:?} has set spec.certificates from a manifest. Change that manifest too, because \
                 applying it again can undo this change."
            );
        }
        let is_observed =
            |object: DynamicObject| object.data["status"]["observedGeneration"].as_i64() >= generation;
        Ok(wait_until_published(|| async {
            settings_api(client).get(OBJECT_NAME).await.is_ok_and(is_observed)
        })
        .await?)
    }
}

pub(super) async fn request_retry(client: &ApiClient) -> Result<(), ApiError> {
    patch_with_retry_request(client, json!({})).await.map(drop)
}

async fn patch_with_retry_request(client: &ApiClient, mut patch: Value) -> Result<DynamicObject, ApiError> {
    patch["metadata"]["annotations"][CERTIFICATE_RETRY_ANNOTATION] = Timestamp::now().to_string().into();
    settings_api(client).patch(OBJECT_NAME, &Patch::Merge(patch)).await
}

/// Both values come from one type, so a removed field is a null in `new`.
fn create_merge_patch(old: &Value, new: &Value) -> Value {
    let Some(fields) = new.as_object() else { return new.clone() };
    let changed = fields.iter().filter(|(name, value)| old[name.as_str()] != **value);
    Value::Object(
        changed.map(|(name, value)| (name.clone(), create_merge_patch(&old[name], value))).collect(),
    )
}

fn find_manifest_manager(object: &DynamicObject) -> Option<String> {
    object.managed_fields().iter().find_map(|entry| {
        entry.fields_v1.as_ref()?.0["f:spec"].get("f:certificates")?;
        let is_applied = entry.operation.as_deref() == Some("Apply");
        entry.manager.clone().filter(|manager| is_applied || CLIENT_SIDE_MANAGERS.contains(&manager.as_str()))
    })
}
