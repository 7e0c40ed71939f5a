//! The requests that bring one object into its saved state.

use std::time::Duration;

use agent_socket::ProgressReporter;
use api_client::{ApiClient, ApiError, escape_object_name};
use http::Method;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, Resource};
use resources::{array_at, str_at};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::error::{NamespaceRestoreError, Result};
use crate::manifest::release_service_field;
use crate::object::{CLAIMS, GroupResource, SERVICES, StateObject, StoredKey};

pub(crate) const FIELD_MANAGER: &str = "bramble-restore";
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// For conflicts with controllers, and for the end of a deletion.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

fn collection_path(api_version: &str, namespace: &str, plural: &str) -> String {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource = ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, ""), plural);
    DynamicObject::url_path(&resource, Some(namespace).filter(|namespace| !namespace.is_empty()))
}

impl NamespaceRestoreError {
    pub(crate) fn status_code(&self) -> Option<u16> {
        if let Self::Api { error, .. } = self { error.status_code() } else { None }
    }

    fn invalid_field(&self) -> Option<&str> {
        let Self::Api { error: ApiError::Status(status), .. } = self else { return None };
        Some(&status.details.as_ref()?.causes.first()?.field)
    }
}

pub(crate) struct ObjectRequests<'a> {
    pub client: &'a ApiClient,
    pub progress: &'a ProgressReporter,
}

impl ObjectRequests<'_> {
    async fn send_to_path(&self, method: Method, path: String, body: &Value) -> Result<Value, ApiError> {
        let content_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let request = http::Request::builder().method(method).uri(path).header("content-type", content_type);
        self.client.request(request.body(body).map_err(kube_core::request::Error::BuildRequest)?).await
    }

    async fn send(&self, method: Method, object: &StateObject, options: &str, body: &Value) -> Result<Value> {
        let mut path = collection_path(object.text("/apiVersion"), &object.key.namespace, &object.key.plural);
        if method != Method::POST {
            path = format!("{path}/{}", escape_object_name(&object.key.name));
        }
        let result =
            self.send_to_path(method, format!("{path}?fieldManager={FIELD_MANAGER}{options}"), body).await;
        result.map_err(|error| NamespaceRestoreError::Api { object: object.to_string(), error })
    }

    /// Lists a kind that has the version v1.
    pub(crate) async fn list(
        &self,
        resource: GroupResource<'_>,
        kind: &str,
        namespace: &str,
    ) -> Result<Vec<StateObject>> {
        let (group, plural) = resource;
        let api_version = if group == "core" { "v1".to_owned() } else { format!("{group}/v1") };
        let list = self
            .send_to_path(Method::GET, collection_path(&api_version, namespace, plural), &Value::Null)
            .await;
        let list = list.map_err(|error| NamespaceRestoreError::Api { object: plural.to_owned(), error })?;
        let convert = |mut value: Value| {
            (value["apiVersion"], value["kind"]) = (json!(api_version), json!(kind));
            StateObject { key: StoredKey::new(resource, namespace, str_at(&value, "/metadata/name")), value }
        };
        Ok(array_at(&list, "/items").iter().cloned().map(convert).collect())
    }

    /// Returns the present object with the name of `object`.
    pub(crate) async fn get(&self, object: &StateObject) -> Result<Option<StateObject>> {
        match self.send(Method::GET, object, "", &Value::Null).await {
            Err(error) if error.status_code() == Some(404) => Ok(None),
            result => Ok(Some(StateObject { key: object.key.clone(), value: result? })),
        }
    }

    pub(crate) async fn patch(&self, object: &StateObject, patch: Value) -> Result<()> {
        self.send(Method::PATCH, object, "", &patch).await.map(drop)
    }

    /// Leaves another object of the same name alone.
    pub(crate) async fn delete(&self, object: &StateObject, propagation: &str) -> Result<()> {
        let options = json!({"propagationPolicy": propagation, "preconditions": {"uid": object.uid()}});
        match self.send(Method::DELETE, object, "", &options).await {
            Err(error) if matches!(error.status_code(), Some(404 | 409)) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Creates the object, or gives it the content of `manifest` if `may_change` is set.
    pub(crate) async fn write(&self, object: &StateObject, manifest: &Value, may_change: bool) -> Result<()> {
        let (mut manifest, deadline) = (manifest.clone(), Instant::now() + WRITE_TIMEOUT);
        loop {
            let present = self.get(object).await?;
            let result = match &present {
                None => self.send(Method::POST, object, "", &manifest).await,
                Some(present) if present.is_being_deleted() => {
                    Err(NamespaceRestoreError::BeingDeleted(object.to_string()))
                }
                Some(present) if !may_change || present.matches_manifest(&manifest) => return Ok(()),
                Some(present) => {
                    self.send(Method::PUT, object, "", &present.with_manifest(&manifest).value).await
                }
            };
            let Err(error) = result else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(error);
            }
            match (error.status_code(), present) {
                (Some(422), _) if self.release_refused_field(object, &mut manifest, &error) => {}
                (Some(422), Some(present)) if self.is_replaceable(&present, &mut manifest).await => {
                    // A StatefulSet or a custom resource can own claims, which must stay.
                    let owns_only_pods =
                        matches!(present.key.resource(), SERVICES | ("apps", "deployments" | "daemonsets"));
                    self.delete(&present, if owns_only_pods { "Background" } else { "Orphan" }).await?;
                }
                (None | Some(409), _) => sleep(POLL_INTERVAL).await,
                _ => return Err(error),
            }
        }
    }

    fn release_refused_field(
        &self,
        object: &StateObject,
        manifest: &mut Value,
        error: &NamespaceRestoreError,
    ) -> bool {
        let field = error.invalid_field().filter(|_| object.is(SERVICES));
        let Some(released) = field.and_then(|field| release_service_field(manifest, field)) else {
            return false;
        };
        self.progress
            .report(format!("warning: {object} cannot get its {released} again, and gets another one"));
        true
    }

    /// An object with an immutable field has to be created again. A dry run first proves that only its name is in the way.
    async fn is_replaceable(&self, present: &StateObject, manifest: &mut Value) -> bool {
        if present.is(CLAIMS) || present.key.namespace.is_empty() || present.has_risky_finalizer() {
            return false;
        }
        loop {
            match self.send(Method::POST, present, "&dryRun=All", manifest).await {
                Err(error) if self.release_refused_field(present, manifest, &error) => {}
                result => return result.err().is_none_or(|error| error.status_code() == Some(409)),
            }
        }
    }
}
