//! Reads and changes the object and its definition. The client has to be an administrator's.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::{ApiClient, ApiError, ResourceApi};
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, ResourceExt};
use resources::encoding::yaml::{YamlDocument, YamlError, read_document};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::section::SettingsSecret;
use crate::spec::SettingsSpec;
use crate::values::SettingValues;

pub const API_GROUP: &str = "bramble.io";
pub const KIND: &str = "ClusterSettings";
pub const PLURAL: &str = "clustersettings";
pub const OBJECT_NAME: &str = "cluster";
pub const OBJECT_STORE_KEY: &str = "/registry/bramble.io/clustersettings/cluster";
/// Each command sets it, so that the leader also repeats a failed attempt for a command that repeats the same values.
pub const COMMAND_TIME_ANNOTATION: &str = "bramble.io/command-time";

/// Raise it with each change of `definition.yaml`. A leader never replaces a later schema, because the API would then
/// drop the fields that this leader does not know.
const SCHEMA_REVISION: u32 = 9;
const SCHEMA_REVISION_ANNOTATION: &str = "bramble.io/schema-revision";
/// The leader writes the object a few times after each change, and creates a deleted object again after two seconds.
const MAX_WRITE_ATTEMPTS: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
#[error(
    "the change is stored, but the leader has not put it into effect: `kubectl get clustersettings` shows the cause"
)]
pub struct NotPublishedError;

fn api_resource() -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(API_GROUP, "v1", KIND), PLURAL)
}

pub fn settings_api(client: &ApiClient) -> ResourceApi<DynamicObject> {
    ResourceApi::all_with(client.clone(), &api_resource())
}

pub fn new_object(spec: &SettingValues) -> DynamicObject {
    DynamicObject::new(OBJECT_NAME, &api_resource()).data(json!({"spec": spec.to_json()}))
}

fn parse_definition() -> Result<Value, YamlError> {
    read_document(include_str!("definition.yaml")).and_then(YamlDocument::into_typed)
}

fn definitions_api(client: &ApiClient) -> ResourceApi<DynamicObject> {
    let kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    ResourceApi::all_with(client.clone(), &ApiResource::from_gvk(&kind))
}

/// Creates or updates the CustomResourceDefinition.
pub async fn ensure_definition(client: &ApiClient) -> Result<(), ApiError> {
    let stored = definitions_api(client).get_opt(&format!("{PLURAL}.{API_GROUP}")).await?;
    let revision =
        stored.and_then(|stored| stored.annotations().get(SCHEMA_REVISION_ANNOTATION)?.parse().ok());
    if revision < Some(SCHEMA_REVISION) {
        let mut definition = parse_definition().map_err(|error| ApiError::Service(error.into()))?;
        definition["metadata"]["annotations"][SCHEMA_REVISION_ANNOTATION] =
            SCHEMA_REVISION.to_string().into();
        definitions_api(client).apply(&format!("{PLURAL}.{API_GROUP}"), "bramble", &definition).await?;
    }
    Ok(())
}

/// Returns an empty spec while the object does not exist.
pub async fn read_settings(client: &ApiClient) -> Result<SettingsSpec, ApiError> {
    let object = settings_api(client).get_opt(OBJECT_NAME).await?;
    let values = object.map(|object| SettingValues::from_json(&object.data["spec"]));
    values.unwrap_or_default().to_spec().map_err(ApiError::InvalidResponse)
}

/// Sets the fields that `changes` has.
pub async fn change_settings(client: &ApiClient, changes: &SettingsSpec) -> Result<(), ApiError> {
    repeat_after_conflicts(|| write_changes(client, changes)).await
}

/// Replaces the entries of a Secret that a command names in the object. The leader's migration can write it at the same time.
pub async fn write_referenced_secret(
    client: &ApiClient,
    name: &'static str,
    entries: &BTreeMap<String, String>,
) -> Result<(), ApiError> {
    repeat_after_conflicts(|| async {
        SettingsSecret::read(client, name).await?.write_entries(entries.clone()).await
    })
    .await
}

async fn repeat_after_conflicts<F: Future<Output = Result<(), ApiError>>>(
    write: impl Fn() -> F,
) -> Result<(), ApiError> {
    for _ in 1..MAX_WRITE_ATTEMPTS {
        match write().await {
            Err(error) if matches!(error.status_code(), Some(404 | 409)) => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
    write().await
}

async fn write_changes(client: &ApiClient, changes: &SettingsSpec) -> Result<(), ApiError> {
    let mut object = settings_api(client).get(OBJECT_NAME).await?;
    let mut values = SettingValues::from_json(&object.data["spec"]);
    SettingValues::from_spec(changes).iter().for_each(|(field, value)| values.adopt(field, value));
    object.data["spec"] = values.to_json();
    object.annotations_mut().insert(COMMAND_TIME_ANNOTATION.to_owned(), jiff::Timestamp::now().to_string());
    settings_api(client).replace(OBJECT_NAME, &object).await.map(drop)
}

/// Lets a command wait for the leader, so that the owner's next command finds the change in effect.
pub async fn wait_until_published<F: Future<Output = bool>>(
    is_published: impl Fn() -> F,
) -> Result<(), NotPublishedError> {
    let poll = async move {
        while !is_published().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(PUBLICATION_TIMEOUT, poll).await.map_err(|_| NotPublishedError)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_schema_describes(schema: &Value, value: &Value) {
        assert!(schema["description"].is_string(), "{schema}");
        let Some(fields) = value.as_object() else { return };
        if let Some(properties) = schema["properties"].as_object() {
            assert_eq!(properties.len(), fields.len(), "{value}");
        }
        for (name, value) in fields {
            assert_schema_describes(
                schema.get("additionalProperties").unwrap_or(&schema["properties"][name]),
                value,
            );
        }
    }

    #[test]
    fn schema_describes_exactly_the_fields_of_the_spec() {
        let spec = json!({"backups": {}, "notifications": {}, "certificates": {"acme": {"dns": {}}},
            "registries": {"docker.io": {}}});
        let spec: SettingsSpec = serde_json::from_value(spec).unwrap();
        let definition = parse_definition().unwrap();
        let schema = &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        assert_schema_describes(&schema["properties"]["spec"], &json!(spec));
    }
}
