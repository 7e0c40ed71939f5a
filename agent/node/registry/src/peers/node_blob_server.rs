//! Answers requests of other nodes for blobs and layers. The agent serves the router only to nodes of the
//! cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Extension, Json, Router};
use http::StatusCode;
use parking_lot::Mutex;
use runtime::ImageSharing;
use serde::Deserialize;
use tokio::time::Instant;

use crate::api::error::RegistryApiError;
use crate::blobs::store::BlobStore;
use crate::peers::layer_tracker::{LayerRoute, LayerTracker};

/// The name of the node that sent a request. The server has to add it to each request as an extension.
#[derive(Clone, Debug)]
pub struct RequestingNode(pub String);

/// What a node offers to others. Clones share it.
#[derive(Clone)]
pub struct NodeContent {
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) sharing: Arc<ImageSharing>,
    tracker: Arc<Mutex<LayerTracker>>,
}

impl NodeContent {
    pub fn new(blobs: Arc<BlobStore>, sharing: Arc<ImageSharing>) -> Self {
        Self { blobs, sharing, tracker: Arc::default() }
    }

    pub(crate) fn choose_route(&self, digest: &str, reader: &str, failed_node: Option<&str>) -> LayerRoute {
        let mut tracker = self.tracker.lock();
        tracker.choose_route(digest, reader, failed_node, Instant::now())
    }
}

/// The routes that other nodes use.
pub fn node_blob_router(content: NodeContent) -> Router {
    Router::new()
        .route("/blobs/find", post(find_blobs))
        .route("/blobs/{digest}", put(store_blob))
        .route("/content/{digest}", get(read_content))
        .route("/layers/{digest}/route", post(choose_route))
        .route("/layers/{digest}/size", post(read_available_bytes))
        .with_state(content)
}

async fn find_blobs(
    State(content): State<NodeContent>,
    Json(digests): Json<Vec<String>>,
) -> Json<BTreeMap<String, u64>> {
    Json(content.blobs.find_blobs(&digests).await)
}

async fn store_blob(
    State(content): State<NodeContent>,
    Path(digest): Path<String>,
    body: Body,
) -> Result<StatusCode, RegistryApiError> {
    let upload = content.blobs.start_upload().await?;
    upload.append_body(body).await?;
    upload.commit(&digest).await?;
    Ok(StatusCode::CREATED)
}

#[derive(Deserialize)]
struct ContentQuery {
    offset: u64,
}

/// Sends a blob of the registry, or a layer that the runtime downloads now or has downloaded recently.
async fn read_content(
    State(content): State<NodeContent>,
    Path(digest): Path<String>,
    Query(query): Query<ContentQuery>,
) -> Response {
    let stream = match content.blobs.read_blob(&digest, query.offset).await {
        Some(stream) => Some(stream),
        None => content.sharing.layers.open_layer(&digest, query.offset).await,
    };
    match stream {
        Some(stream) => Body::from_stream(stream).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

async fn choose_route(
    State(content): State<NodeContent>,
    Path(digest): Path<String>,
    Extension(RequestingNode(reader)): Extension<RequestingNode>,
    Json(failed_node): Json<Option<String>>,
) -> Json<LayerRoute> {
    Json(content.choose_route(&digest, &reader, failed_node.as_deref()))
}

async fn read_available_bytes(
    State(content): State<NodeContent>,
    Path(digest): Path<String>,
) -> Result<Json<u64>, StatusCode> {
    let size = match content.blobs.blob_size(&digest).await {
        Some(size) => Some(size),
        None => content.sharing.layers.available_bytes(&digest).await,
    };
    size.map(Json).ok_or(StatusCode::NOT_FOUND)
}
