//! Reads and writes the names of images, which are objects of the Kubernetes API.

use std::collections::{BTreeSet, HashSet};

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ApiError, ResourceApi};
use futures::StreamExt;
use http::StatusCode;
use kube_core::params::{DeleteParams, ListParams, Preconditions};
use tokio::sync::watch;

use crate::api::error::RegistryApiError;
use crate::api::repository_name::repository_object_name;
use crate::objects::image_repository::{ImageRepository, ImageRepositorySpec};

/// How often a change is repeated if other clients change the same repository at the same time.
const MAX_UPDATE_ATTEMPTS: usize = 16;

/// Whether the API cannot answer now, because it is overloaded or the cluster has no leader.
fn is_outage(error: &ApiError) -> bool {
    error.status_code().is_none_or(|code| {
        code == StatusCode::TOO_MANY_REQUESTS.as_u16() || code >= StatusCode::INTERNAL_SERVER_ERROR.as_u16()
    })
}

/// The repositories of the cluster.
pub(crate) struct ImageCatalog {
    api: ResourceApi<ImageRepository>,
    /// A copy for times at which the API does not answer.
    repositories: ObjectStore<ImageRepository>,
    changes: watch::Sender<()>,
}

impl ImageCatalog {
    pub(crate) fn new(client: ApiClient) -> Self {
        Self {
            api: ResourceApi::all(client),
            repositories: ObjectStore::default(),
            changes: watch::Sender::default(),
        }
    }

    /// Keeps the copy of the repositories up to date. Never returns.
    pub(crate) async fn follow_changes(&self) {
        let mut changes = std::pin::pin!(ListWatch::new(self.api.clone()).store_in(&self.repositories));
        while changes.next().await.is_some() {
            self.changes.send_replace(());
        }
    }

    /// Notified after each change of a repository.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Reads a repository. The API is asked each time, so that an image can be pulled as soon as it was
    /// pushed.
    pub(crate) async fn find(
        &self,
        repository: &str,
    ) -> Result<Option<ImageRepositorySpec>, RegistryApiError> {
        let object = match self.api.get_opt(&repository_object_name(repository)).await {
            Ok(object) => object,
            Err(error) if is_outage(&error) && self.repositories.is_ready() => {
                tracing::debug!(repository, %error, "reading a repository from this node's copy");
                let objects = self.repositories.state();
                objects.iter().find(|object| object.spec.repository == repository).map(|o| (**o).clone())
            }
            Err(error) => return Err(RegistryApiError::from_api_error(&error)),
        };
        Ok(object.map(|object| object.spec).filter(|spec| spec.repository == repository))
    }

    pub(crate) async fn get(&self, repository: &str) -> Result<ImageRepositorySpec, RegistryApiError> {
        self.find(repository).await?.ok_or_else(|| RegistryApiError::unknown_repository(repository))
    }

    /// The names of all repositories.
    pub(crate) async fn repository_names(&self) -> Result<BTreeSet<String>, RegistryApiError> {
        let list = self.api.list(&ListParams::default()).await;
        let list = list.map_err(|error| RegistryApiError::from_api_error(&error))?;
        Ok(list.items.into_iter().map(|object| object.spec.repository).collect())
    }

    /// The digests of all blobs that any repository needs now.
    pub(crate) async fn used_blobs(&self) -> Result<HashSet<String>, ApiError> {
        let list = self.api.list(&ListParams::default()).await?;
        Ok(list.items.iter().flat_map(|object| object.spec.used_blobs().cloned()).collect())
    }

    /// Changes a repository, and creates it before or deletes it afterwards if necessary. `change` may be
    /// called several times.
    pub(crate) async fn update<T>(
        &self,
        repository: &str,
        mut change: impl FnMut(&mut ImageRepositorySpec) -> Result<T, RegistryApiError>,
    ) -> Result<T, RegistryApiError> {
        let name = repository_object_name(repository);
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let stored_object = self.api.get_opt(&name).await;
            let stored_object = stored_object.map_err(|error| RegistryApiError::from_api_error(&error))?;
            let is_new = stored_object.is_none();
            let mut object = stored_object.unwrap_or_else(|| ImageRepository::new(repository));
            let old_spec = object.spec.clone();
            let value = change(&mut object.spec)?;
            if object.spec == old_spec {
                return Ok(value);
            }
            let result = if is_new {
                self.api.create(&object).await.map(drop)
            } else if object.spec.manifests.is_empty() {
                self.delete_object(&name, &object).await
            } else {
                self.api.replace(&name, &object).await.map(drop)
            };
            match result {
                Ok(()) => return Ok(value),
                Err(error) if error.status_code() == Some(StatusCode::CONFLICT.as_u16()) => {}
                Err(error) => return Err(RegistryApiError::from_api_error(&error)),
            }
        }
        let message = format!("{repository} is changed by too many clients at the same time: try again");
        Err(RegistryApiError::new(StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS", message))
    }

    /// Deletes an object unless it has changed.
    async fn delete_object(&self, name: &str, object: &ImageRepository) -> Result<(), ApiError> {
        let preconditions = Preconditions {
            resource_version: object.metadata.resource_version.clone(),
            uid: object.metadata.uid.clone(),
        };
        let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        self.api.delete(name, &params).await
    }
}
