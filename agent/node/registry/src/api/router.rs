//! The registry of a node: finds out what a request is about, who sent it, and whether that is allowed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Json, Router};
use cluster::members::ClusterMember;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::api::access::{AccessControl, RegistryConnection, RepositoryAccess, TOKEN_PATH};
use crate::api::error::RegistryApiError;
use crate::api::repository_name::RegistryResource;
use crate::api::upload_sessions::UploadSessions;
use crate::blobs::copies::BlobCopies;
use crate::blobs::store::BlobStore;
use crate::blobs::unused::UnusedBlobs;
use crate::objects::image_catalog::ImageCatalog;
use crate::objects::image_repository::ImageRepositorySpec;
use crate::objects::settings::RegistrySettings;
use crate::peers::node_transport::{NodeBlobClient, NodeTransport};

/// Clients recognize a registry by this header.
const VERSION_HEADER: &str = "docker-distribution-api-version";
/// Pause before blobs without an image are searched after a change. A push changes several repositories at
/// once.
const GARBAGE_COLLECTION_DELAY: Duration = Duration::from_secs(60);
/// Pause before copies are checked after the start, when other nodes may still boot, and after a failed copy of a push.
const COPY_CHECK_DELAY: Duration = Duration::from_secs(300);
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The first delays are short, because a new card answers only some seconds after it has joined. A copy to a nearly full
/// disk writes to it in vain, so the delays grow.
const COPY_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), COPY_CHECK_INTERVAL);

/// The registry that each node runs. Images are the same on all nodes.
pub struct ImageRegistry {
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) uploads: UploadSessions,
    pub(crate) catalog: ImageCatalog,
    pub(crate) nodes: NodeBlobClient,
    pub(crate) copies: Arc<BlobCopies>,
    pub(crate) settings: watch::Receiver<RegistrySettings>,
    access: AccessControl,
}

impl ImageRegistry {
    /// `runtime_password` allows clients on this node to pull all images.
    pub fn new(
        client: ApiClient,
        blobs: Arc<BlobStore>,
        transport: Arc<dyn NodeTransport>,
        settings: watch::Receiver<RegistrySettings>,
        runtime_password: &str,
    ) -> Self {
        let nodes = NodeBlobClient(transport);
        Self {
            uploads: UploadSessions::new(blobs.clone()),
            catalog: ImageCatalog::new(client.clone()),
            copies: Arc::new(BlobCopies::new(blobs.clone(), nodes.clone())),
            nodes,
            blobs,
            access: AccessControl::new(client, settings.clone(), runtime_password),
            settings,
        }
    }

    /// Follows the names of images, and deletes unused blobs and interrupted uploads. Never returns.
    pub async fn maintain(&self) {
        tokio::join!(
            self.catalog.follow_changes(),
            self.uploads.delete_idle_uploads(),
            self.delete_unused_blobs(),
        );
    }

    async fn delete_unused_blobs(&self) {
        let mut catalog_changes = self.catalog.subscribe();
        let mut unused_blobs = UnusedBlobs::default();
        loop {
            catalog_changes.mark_unchanged();
            let next_check = self.collect_garbage(&mut unused_blobs).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot search unused blobs now");
                Some(Instant::now() + COPY_CHECK_DELAY)
            });
            let timer = async {
                match next_check {
                    Some(time) => sleep_until(time).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // This cannot fail, because `self` holds the sender.
                _ = catalog_changes.changed() => sleep(GARBAGE_COLLECTION_DELAY).await,
                () = timer => {}
            }
        }
    }

    /// Deletes blobs that no image has used for some time. Returns when to check again.
    async fn collect_garbage(
        &self,
        unused_blobs: &mut UnusedBlobs,
    ) -> Result<Option<Instant>, Box<dyn std::error::Error + Send + Sync>> {
        // The blobs are listed first, so that those of images which are completed in between count as used.
        let stored_blobs = self.blobs.list_digests().await?;
        let used_blobs = self.catalog.used_blobs().await?;
        let now = Instant::now();
        let last_used = |digest: &str| self.blobs.last_used(digest);
        let (expired, next_check) = unused_blobs.select_expired(stored_blobs, used_blobs, last_used, now);
        if !expired.is_empty() {
            tracing::info!(count = expired.len(), "deleting blobs that no image uses");
            self.copies.forget(&expired);
            self.blobs.delete_blobs(expired, now).await?;
        }
        Ok(next_check)
    }

    /// Repairs missing copies of blobs, also while the registry is disabled. Copies are checked as soon as a card has
    /// joined or left, because the owner may replace the next card within minutes. Never returns.
    pub async fn maintain_copies(&self, mut members: watch::Receiver<Arc<Vec<ClusterMember>>>) {
        let keys_of =
            |members: &[ClusterMember]| BTreeSet::from_iter(members.iter().map(|member| member.key.clone()));
        let mut keys = keys_of(&members.borrow());
        let (mut pause, mut backoff) = (COPY_CHECK_DELAY, COPY_RETRY_BACKOFF);
        loop {
            tokio::select! {
                () = sleep(pause) => {}
                () = async { self.copies.copy_failed.notified().await; sleep(COPY_CHECK_DELAY).await } => {}
                true = async { members.wait_for(|members| keys_of(members) != keys).await.is_ok() } => backoff.reset(),
            }
            keys = keys_of(&members.borrow());
            pause = match self.copies.repair_copies(&self.catalog).await {
                Ok(count) if count > 0 && keys.len() > 1 => {
                    tracing::warn!(
                        count,
                        "blobs of the registry are only on this node: others are unreachable or too full"
                    );
                    backoff.next_delay()
                }
                Ok(_) => {
                    backoff.reset();
                    COPY_CHECK_INTERVAL
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot check the copies of blobs");
                    backoff.next_delay()
                }
            };
        }
    }

    /// All repositories share one store, so the permission to pull from `repository` does not cover every digest.
    async fn authorize_blob(
        &self,
        connection: &RegistryConnection,
        parts: &Parts,
        repository: &str,
        digest: &str,
    ) -> Result<(), RegistryApiError> {
        let authorize = |access, name| self.access.authorize(connection, &parts.headers, access, name);
        let has_blob = |spec: ImageRepositorySpec| spec.used_blobs().any(|blob| blob == digest);
        // The empty name stands for all repositories. A client that pushes asks for blobs that no image uses yet.
        let is_allowed = authorize(RepositoryAccess::Pull, "").await.is_ok()
            || self.catalog.find(repository).await?.is_some_and(has_blob)
            || authorize(RepositoryAccess::Push, repository).await.is_ok();
        if is_allowed { Ok(()) } else { Err(RegistryApiError::unknown_blob(digest)) }
    }

    async fn respond(
        &self,
        connection: &RegistryConnection,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, RegistryApiError> {
        let headers = &parts.headers;
        // Some clients encode the colon of digests.
        let path = parts.uri.path().replace("%3A", ":").replace("%3a", ":");
        if path == TOKEN_PATH {
            // Clients that try to get a token with POST use GET after this response.
            return match parts.method {
                Method::GET => Ok(Json(self.access.issue_token(connection, headers).await?).into_response()),
                _ => Err(RegistryApiError::unsupported("request a token with GET")),
            };
        }
        let resource = RegistryResource::from_path(&path).ok_or_else(|| {
            let message = format!("{path} is not a path of a registry");
            RegistryApiError::new(StatusCode::NOT_FOUND, "UNSUPPORTED", message)
        })?;
        if let Some(repository) = resource.repository() {
            if !runtime::is_valid_repository_name(repository) {
                return Err(RegistryApiError::invalid_name(repository));
            }
            let access = required_access(&resource, &parts.method);
            let authorize = |access| self.access.authorize(connection, headers, access, repository);
            // A client that may only push has to ask which blobs and manifests exist already.
            if let Err(error) = authorize(access).await
                && (parts.method != Method::HEAD || authorize(RepositoryAccess::Push).await.is_err())
            {
                return Err(error);
            }
        }
        match resource {
            RegistryResource::Version => {
                self.access.check_version_request(connection, headers).await?;
                Ok(Json(serde_json::json!({})).into_response())
            }
            RegistryResource::Catalog => {
                self.access.authorize(connection, headers, RepositoryAccess::Pull, "").await?;
                self.list_repositories(parts).await
            }
            RegistryResource::TagList(repository) => self.list_tags(repository, parts).await,
            RegistryResource::Referrers(repository, digest) => {
                self.list_referrers(repository, digest, parts).await
            }
            RegistryResource::Manifest(repository, reference) => {
                self.handle_manifest(repository, reference, parts, body).await
            }
            RegistryResource::Blob(repository, digest) => {
                if matches!(parts.method, Method::GET | Method::HEAD) {
                    self.authorize_blob(connection, parts, repository, digest).await?;
                }
                self.handle_blob(repository, digest, parts).await
            }
            RegistryResource::NewUpload(repository) => {
                // A blob of another repository is only reused by clients that could pull it.
                let may_mount = match query_parameter(parts, "from") {
                    Some(source) => {
                        let access = RepositoryAccess::Pull;
                        self.access.authorize(connection, headers, access, &source).await.is_ok()
                    }
                    None => false,
                };
                self.start_upload(repository, may_mount, parts, body).await
            }
            // `bramble.local` can lead each connection of a client to another node.
            RegistryResource::Upload(_, id) if self.uploads.get(id).is_none() => {
                self.nodes.forward_upload(parts, body).await.ok_or_else(RegistryApiError::unknown_upload)
            }
            RegistryResource::Upload(repository, id) => self.handle_upload(repository, id, parts, body).await,
        }
    }
}

fn required_access(resource: &RegistryResource<'_>, method: &Method) -> RepositoryAccess {
    match (resource, method) {
        (RegistryResource::NewUpload(_) | RegistryResource::Upload(..), _) => RepositoryAccess::Push,
        (_, &Method::DELETE) => RepositoryAccess::Delete,
        (_, &Method::GET | &Method::HEAD) => RepositoryAccess::Pull,
        _ => RepositoryAccess::Push,
    }
}

/// Returns the decoded value of a parameter in a request's query.
pub(crate) fn query_parameter(parts: &Parts, name: &str) -> Option<String> {
    let query = Query::<Vec<(String, String)>>::try_from_uri(&parts.uri).ok()?;
    query.0.into_iter().find_map(|(key, value)| (key == name).then_some(value))
}

pub(crate) fn header_text(parts: &Parts, name: HeaderName) -> Option<&str> {
    parts.headers.get(name)?.to_str().ok()
}

/// Returns the registry's API. The server has to add a [`RegistryConnection`] to each request as an
/// extension.
pub fn registry_router(registry: Arc<ImageRegistry>) -> Router {
    Router::new().fallback(handle_request).with_state(registry)
}

/// Returns the routes with which other nodes continue the uploads of this node. They have authorized the client.
pub fn forwarded_upload_router(registry: Arc<ImageRegistry>) -> Router {
    let continue_upload = async |State(registry): State<Arc<ImageRegistry>>, request: Request| {
        let (parts, body) = request.into_parts();
        match RegistryResource::from_path(parts.uri.path()) {
            Some(RegistryResource::Upload(repository, id)) => {
                registry.handle_upload(repository, id, &parts, body).await
            }
            _ => Err(RegistryApiError::unknown_upload()),
        }
    };
    Router::new().route("/v2/{*path}", any(continue_upload)).with_state(registry)
}

async fn handle_request(
    State(registry): State<Arc<ImageRegistry>>,
    Extension(connection): Extension<RegistryConnection>,
    request: Request,
) -> Response {
    let (parts, body) = request.into_parts();
    let result = registry.respond(&connection, &parts, body).await;
    let mut response = result.unwrap_or_else(|error| {
        let (method, path, status) = (&parts.method, parts.uri.path(), error.status.as_u16());
        tracing::debug!(%method, path, status, %error, "refused request to the registry");
        error.into_response()
    });
    response.headers_mut().insert(VERSION_HEADER, HeaderValue::from_static("registry/2.0"));
    response
}
