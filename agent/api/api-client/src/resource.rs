//! Typed requests for the objects of one kind.

use std::borrow::Cow;
use std::marker::PhantomData;

use kube_core::object::ObjectList;
use kube_core::params::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams};
use kube_core::subresource::EvictParams;
use kube_core::{NamespaceResourceScope, Request, Resource, request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use crate::{ApiClient, ApiError, RawResourceApi};

/// Reads and writes the objects of kind `K`, in one namespace or in all. For `PartialObjectMeta`, reads
/// request only metadata from the server.
#[derive(Clone, Debug)]
pub struct ResourceApi<K> {
    client: ApiClient,
    requests: Request,
    kind: PhantomData<fn() -> K>,
}

impl<K: Resource> ResourceApi<K> {
    /// Accesses the objects of all namespaces, or of a cluster-scoped kind.
    pub fn all(client: ApiClient) -> Self
    where
        K::DynamicType: Default,
    {
        Self::all_with(client, &K::DynamicType::default())
    }

    /// Accesses the objects of one namespace.
    pub fn namespaced(client: ApiClient, namespace: &str) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
        K::DynamicType: Default,
    {
        Self::namespaced_with(client, namespace, &K::DynamicType::default())
    }

    /// Like `all`, for a kind that is only known at run time.
    pub fn all_with(client: ApiClient, kind: &K::DynamicType) -> Self {
        Self { client, requests: Request::new(K::url_path(kind, None)), kind: PhantomData }
    }

    /// Like `namespaced`, for a kind that is only known at run time.
    pub fn namespaced_with(client: ApiClient, namespace: &str, kind: &K::DynamicType) -> Self {
        Self { client, requests: Request::new(K::url_path(kind, Some(namespace))), kind: PhantomData }
    }
}

impl<K: Resource + Clone + DeserializeOwned> ResourceApi<K> {
    pub async fn get(&self, name: &str) -> Result<K, ApiError> {
        let params = GetParams::default();
        let request = if K::metadata_api() {
            self.requests.get_metadata(name, &params)?
        } else {
            self.requests.get(name, &params)?
        };
        self.client.request(request).await
    }

    /// Returns `None` if the object does not exist.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>, ApiError> {
        match self.get(name).await {
            Ok(object) => Ok(Some(object)),
            Err(ApiError::Status(status)) if status.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Accesses the same objects without decoding them.
    pub fn to_raw(&self) -> RawResourceApi {
        RawResourceApi {
            client: self.client.clone(),
            requests: self.requests.clone(),
            is_metadata_only: K::metadata_api(),
        }
    }

    pub async fn list(&self, params: &ListParams) -> Result<ObjectList<K>, ApiError> {
        let body = self.to_raw().list(params).await?;
        serde_json::from_slice(&body).map_err(ApiError::InvalidResponse)
    }

    pub async fn create(&self, object: &K) -> Result<K, ApiError>
    where
        K: Serialize,
    {
        self.client.request(self.requests.create(&PostParams::default(), to_json(object)?)?).await
    }

    pub async fn replace(&self, name: &str, object: &K) -> Result<K, ApiError>
    where
        K: Serialize,
    {
        self.client.request(self.requests.replace(name, &PostParams::default(), to_json(object)?)?).await
    }

    pub async fn patch<P: Serialize>(&self, name: &str, patch: &Patch<P>) -> Result<K, ApiError> {
        self.client.request(self.requests.patch(name, &PatchParams::default(), patch)?).await
    }

    /// Creates or changes an object with server-side apply. Takes fields from other managers.
    pub async fn apply(
        &self,
        name: &str,
        field_manager: &str,
        configuration: &impl Serialize,
    ) -> Result<K, ApiError> {
        let params = PatchParams::apply(field_manager).force();
        self.client.request(self.requests.patch(name, &params, &Patch::Apply(configuration))?).await
    }

    pub async fn replace_status(&self, name: &str, object: &K) -> Result<K, ApiError>
    where
        K: Serialize,
    {
        self.replace_subresource("status", name, object).await
    }

    pub async fn patch_status<P: Serialize>(&self, name: &str, patch: &Patch<P>) -> Result<K, ApiError> {
        let request = self.requests.patch_subresource("status", name, &PatchParams::default(), patch)?;
        self.client.request(request).await
    }

    pub async fn replace_subresource(&self, subresource: &str, name: &str, object: &K) -> Result<K, ApiError>
    where
        K: Serialize,
    {
        let (params, object) = (PostParams::default(), to_json(object)?);
        self.client.request(self.requests.replace_subresource(subresource, name, &params, object)?).await
    }

    /// Posts to a subresource, such as a pod's `binding`.
    pub async fn create_subresource<T: DeserializeOwned>(
        &self,
        subresource: &str,
        name: &str,
        body: &impl Serialize,
    ) -> Result<T, ApiError> {
        let (params, body) = (PostParams::default(), to_json(body)?);
        self.client.request(self.requests.create_subresource(subresource, name, &params, body)?).await
    }

    /// Requests the deletion. The object may still exist until its finalizers are removed and its grace
    /// period ends.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<(), ApiError> {
        let IgnoredAny = self.client.request(self.requests.delete(name, params)?).await?;
        Ok(())
    }

    /// Evicts a pod through the Eviction API. The server answers 429 while a disruption budget forbids it.
    pub async fn evict(&self, name: &str) -> Result<(), ApiError> {
        let IgnoredAny = self.client.request(self.requests.evict(name, &EvictParams::default())?).await?;
        Ok(())
    }
}

/// Returns a name as a segment of a URL. The names of roles can contain almost any character.
pub fn escape_object_name(name: &str) -> Cow<'_, str> {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b':').remove(b'_');
    utf8_percent_encode(name, ESCAPED).into()
}

/// The resourceVersion of an object as a number, or 0 if it has none.
pub fn resource_version_number(object: &impl Resource) -> u64 {
    object.meta().resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

fn to_json(value: &impl Serialize) -> Result<Vec<u8>, request::Error> {
    serde_json::to_vec(value).map_err(request::Error::SerializeBody)
}
