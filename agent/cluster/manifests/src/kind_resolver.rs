//! Finds the API resources of kinds.

use std::collections::HashMap;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResourceList;
use kube_core::{ApiResource, DynamicObject, GroupVersionKind, PartialObjectMeta, Resource, request};
use serde::de::DeserializeOwned;

use crate::object::ObjectId;

/// Why a request for an object of a manifest failed.
#[derive(Debug, thiserror::Error)]
pub enum ObjectError {
    /// Its CustomResourceDefinition may be created later.
    #[error("the API has no kind {kind} in {api_version}")]
    UnknownKind { api_version: String, kind: String },
    #[error("{}", .0.user_message())]
    Api(#[from] ApiError),
}

/// The API resource of a kind.
#[derive(Clone, Debug)]
pub struct ServedKind {
    resource: ApiResource,
    pub is_namespaced: bool,
}

impl ServedKind {
    /// The URL path to which a new object is sent.
    pub fn collection_path(&self, id: &ObjectId) -> String {
        DynamicObject::url_path(&self.resource, self.is_namespaced.then(|| id.namespace_or_default()))
    }
}

/// Reads a list of API groups or resources.
pub(crate) async fn read_discovery<T: DeserializeOwned>(
    client: &ApiClient,
    path: &str,
) -> Result<T, ApiError> {
    client.request(http::Request::get(path).body(Vec::new()).map_err(request::Error::BuildRequest)?).await
}

/// Remembers which kinds the API serves.
pub struct KindResolver {
    client: ApiClient,
    /// By API version, such as `apps/v1`.
    resources: HashMap<String, APIResourceList>,
}

impl KindResolver {
    pub fn new(client: ApiClient) -> Self {
        Self { client, resources: HashMap::new() }
    }

    /// Finds the kind of an object. Asks the API again if the kind was unknown before.
    pub async fn find_kind(&mut self, id: &ObjectId) -> Result<ServedKind, ObjectError> {
        if let Some(kind) = self.find_known_kind(id) {
            return Ok(kind);
        }
        let unknown_kind =
            || ObjectError::UnknownKind { api_version: id.api_version.clone(), kind: id.kind.clone() };
        let prefix = if id.api_version.contains('/') { "/apis" } else { "/api" };
        match read_discovery(&self.client, &format!("{prefix}/{}", id.api_version)).await {
            Ok(list) => drop(self.resources.insert(id.api_version.clone(), list)),
            Err(error) if error.status_code() == Some(404) => return Err(unknown_kind()),
            Err(error) => return Err(error.into()),
        }
        self.find_known_kind(id).ok_or_else(unknown_kind)
    }

    fn find_known_kind(&self, id: &ObjectId) -> Option<ServedKind> {
        let resources = &self.resources.get(&id.api_version)?.resources;
        // The names of subresources contain a slash.
        let resource = resources.iter().find(|r| r.kind == id.kind && !r.name.contains('/'))?;
        let version = id.api_version.rsplit('/').next().unwrap_or_default();
        let kind = GroupVersionKind::gvk(id.group(), version, &id.kind);
        Some(ServedKind {
            resource: ApiResource::from_gvk_with_plural(&kind, &resource.name),
            is_namespaced: resource.namespaced,
        })
    }

    /// Returns `None` if the object or its kind does not exist.
    pub(crate) async fn find_object(&mut self, id: &ObjectId) -> Result<Option<DynamicObject>, ApiError> {
        match self.find_kind(id).await {
            Ok(kind) => self.object_api(&kind, id).get_opt(&id.name).await,
            Err(ObjectError::UnknownKind { .. }) => Ok(None),
            Err(ObjectError::Api(error)) => Err(error),
        }
    }

    pub(crate) fn object_api(&self, kind: &ServedKind, id: &ObjectId) -> ResourceApi<DynamicObject> {
        self.api(kind, id)
    }

    /// Like `object_api`, but reads only metadata.
    pub(crate) fn metadata_api(
        &self,
        kind: &ServedKind,
        id: &ObjectId,
    ) -> ResourceApi<PartialObjectMeta<DynamicObject>> {
        self.api(kind, id)
    }

    fn api<K: Resource<DynamicType = ApiResource>>(
        &self,
        kind: &ServedKind,
        id: &ObjectId,
    ) -> ResourceApi<K> {
        match kind.is_namespaced {
            true => {
                ResourceApi::namespaced_with(self.client.clone(), id.namespace_or_default(), &kind.resource)
            }
            false => ResourceApi::all_with(self.client.clone(), &kind.resource),
        }
    }
}
