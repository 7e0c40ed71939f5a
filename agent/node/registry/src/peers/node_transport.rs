//! Requests for blobs and layers from one node to another. The agent provides the connections, and
//! [`crate::node_blob_router`] answers the requests.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{StreamExt, TryStreamExt};
use http::request::Parts;
use http::{Request, Response, header};
use runtime::LayerContent;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::peers::layer_tracker::LayerRoute;

/// Longest wait for a short response. A node that is off is skipped after this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest wait for the begin of a layer that the other node is about to download.
const CONTENT_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Sends requests to other nodes of the cluster, which both sides authenticate.
#[async_trait::async_trait]
pub trait NodeTransport: Send + Sync + 'static {
    /// The names of the other nodes, without those that did not respond recently.
    fn other_nodes(&self) -> Vec<String>;

    /// Sends a request whose URI has only a path.
    async fn send_request(&self, node: &str, request: Request<Body>) -> io::Result<Response<Body>>;
}

/// The blobs and layers of other nodes.
#[derive(Clone)]
pub(crate) struct NodeBlobClient(pub(crate) Arc<dyn NodeTransport>);

impl NodeBlobClient {
    /// Returns the sizes of the blobs that each of the other nodes has.
    pub(crate) async fn find_blobs(&self, digests: &[String]) -> Vec<(String, BTreeMap<String, u64>)> {
        self.search_nodes(digests).collect().await
    }

    /// Returns the size of a blob and the first node that reports it.
    pub(crate) async fn find_blob(&self, digest: &str) -> Option<(u64, String)> {
        let digests = [digest.to_owned()];
        let mut results = self.search_nodes(&digests);
        while let Some((node, blobs)) = results.next().await {
            if let Some(size) = blobs.get(digest) {
                return Some((*size, node));
            }
        }
        None
    }

    /// Asks all other nodes at the same time, and yields their responses as they arrive.
    fn search_nodes<'a>(&'a self, digests: &'a [String]) -> BoxStream<'a, (String, BTreeMap<String, u64>)> {
        let search_node = |node: String| async move {
            let blobs: io::Result<BTreeMap<String, u64>> = self.post(&node, "/blobs/find", &digests).await;
            let blobs = blobs
                .inspect_err(|error| tracing::debug!(%node, %error, "cannot search blobs on another node"));
            Some((node, blobs.ok()?))
        };
        let searches: FuturesUnordered<_> = self.0.other_nodes().into_iter().map(search_node).collect();
        searches.filter_map(std::future::ready).boxed()
    }

    /// Reads a blob or a shared layer of another node from `offset` on.
    pub(crate) async fn read_content(
        &self,
        node: &str,
        digest: &str,
        offset: u64,
    ) -> io::Result<LayerContent> {
        let request = Request::get(format!("/content/{digest}?offset={offset}")).body(Body::empty());
        let response = self.send(node, request, CONTENT_TIMEOUT).await?;
        let content: BodyDataStream = response.into_body().into_data_stream();
        Ok(content.map_err(io::Error::other).boxed())
    }

    /// The number of bytes that another node has of a layer.
    pub(crate) async fn available_bytes(&self, node: &str, digest: &str) -> io::Result<u64> {
        self.post(node, &format!("/layers/{digest}/size"), &()).await
    }

    /// Asks a node where to get a layer.
    pub(crate) async fn choose_route(
        &self,
        tracker: &str,
        digest: &str,
        failed_node: Option<&str>,
    ) -> io::Result<LayerRoute> {
        self.post(tracker, &format!("/layers/{digest}/route"), &failed_node).await
    }

    /// Stores a blob on another node, which verifies its digest. The size lets that node refuse a blob that cannot fit
    /// before it deletes anything.
    pub(crate) async fn store_blob(
        &self,
        node: &str,
        digest: &str,
        size: u64,
        content: LayerContent,
    ) -> io::Result<()> {
        let request = Request::put(format!("/blobs/{digest}"))
            .header(header::CONTENT_LENGTH, size)
            .body(Body::from_stream(content));
        let response = self.0.send_request(node, request.map_err(io::Error::other)?).await?;
        ensure_success(response).await.map(drop)
    }

    /// Passes a client's request for an upload to the node on which that upload has begun, without the credentials. Returns
    /// `None` if no node continues the upload.
    pub(crate) async fn forward_upload(&self, parts: &Parts, body: Body) -> Option<Response<Body>> {
        let path = parts.uri.path_and_query()?.as_str();
        for node in self.0.other_nodes() {
            if self.send(&node, Request::get(path).body(Body::empty()), RESPONSE_TIMEOUT).await.is_ok() {
                let mut request = Request::builder().method(&parts.method).uri(path).body(body).ok()?;
                for name in [header::CONTENT_LENGTH, header::CONTENT_RANGE] {
                    request.headers_mut().extend(parts.headers.get(&name).map(|value| (name, value.clone())));
                }
                let mut response = self.0.send_request(&node, request).await.ok()?;
                response.headers_mut().remove(header::CONNECTION);
                return Some(response);
            }
        }
        None
    }

    async fn post<T: DeserializeOwned>(
        &self,
        node: &str,
        path: &str,
        body: &(impl Serialize + Sync),
    ) -> io::Result<T> {
        let request = Request::post(path)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::from(serde_json::to_vec(body)?));
        let response = self.send(node, request, RESPONSE_TIMEOUT).await?;
        let body = axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES);
        let body = timeout(RESPONSE_TIMEOUT, body).await?.map_err(io::Error::other)?;
        Ok(serde_json::from_slice(&body)?)
    }

    async fn send(
        &self,
        node: &str,
        request: http::Result<Request<Body>>,
        time_limit: Duration,
    ) -> io::Result<Response<Body>> {
        let request = request.map_err(io::Error::other)?;
        let send_request = async { ensure_success(self.0.send_request(node, request).await?).await };
        timeout(time_limit, send_request).await?
    }
}

/// Returns an error with the text of a response whose status is an error.
async fn ensure_success(response: Response<Body>) -> io::Result<Response<Body>> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let text = axum::body::to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await.unwrap_or_default();
    Err(io::Error::other(format!("{status} {}", String::from_utf8_lossy(&text))))
}
