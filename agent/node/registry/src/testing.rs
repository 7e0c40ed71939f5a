//! Nodes and a Kubernetes API in memory, for tests.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

use api_client::ApiClient;
use axum::Extension;
use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use runtime::ImageSharing;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tower::ServiceExt;

use crate::blobs::store::BlobStore;
use crate::peers::node_blob_server::{NodeContent, RequestingNode, node_blob_router};
use crate::peers::node_transport::NodeTransport;

/// Connects a node with others in the same process.
pub(crate) struct TestTransport {
    pub(crate) own_name: &'static str,
    pub(crate) nodes: Vec<(&'static str, NodeContent)>,
}

#[async_trait::async_trait]
impl NodeTransport for TestTransport {
    fn other_nodes(&self) -> Vec<String> {
        self.nodes.iter().map(|(name, _)| (*name).to_owned()).collect()
    }

    async fn send_request(&self, node: &str, request: Request<Body>) -> io::Result<Response<Body>> {
        let content = self.nodes.iter().find(|(name, _)| *name == node).map(|(_, content)| content.clone());
        let content = content.ok_or(io::ErrorKind::ConnectionRefused)?;
        let requesting_node = Extension(RequestingNode(self.own_name.to_owned()));
        let router = node_blob_router(content).layer(requesting_node);
        Ok(router.oneshot(request).await.unwrap_or_else(|error| match error {}))
    }
}

pub(crate) fn new_node_content(dir: &Path, name: &str) -> NodeContent {
    NodeContent::new(BlobStore::open_for_test(&dir.join(name)), Arc::new(ImageSharing::default()))
}

/// A Kubernetes API that stores objects and allows everything to the token `good`.
#[derive(Clone, Default)]
pub(crate) struct TestApi {
    objects: Arc<Mutex<BTreeMap<String, Value>>>,
    has_changed: Arc<Notify>,
}

impl TestApi {
    pub(crate) fn client(&self) -> ApiClient {
        let this = self.clone();
        ApiClient::new(tower::service_fn(move |request: Request<http_body_util::Full<Bytes>>| {
            let this = this.clone();
            async move {
                let (parts, body) = request.into_parts();
                if parts.uri.query().is_some_and(|query| query.contains("watch=true")) {
                    return Ok(Response::new(this.watch_until_next_change()));
                }
                let body = axum::body::to_bytes(Body::new(body), usize::MAX).await.unwrap();
                let object = serde_json::from_slice(&body).unwrap_or(Value::Null);
                let (status, answer) = this.answer(&parts.method, parts.uri.path(), object);
                let response = Response::builder().status(status).body(Body::from(answer.to_string()));
                Ok::<_, Infallible>(response.unwrap())
            }
        }))
    }

    /// The body of a watch that expires at the next change, so that its client lists the objects again. Only one
    /// client may watch.
    fn watch_until_next_change(&self) -> Body {
        let has_changed = self.has_changed.clone();
        Body::from_stream(futures::stream::once(async move {
            has_changed.notified().await;
            let status = json!({"status": "Failure", "code": 410, "reason": "Expired", "message": ""});
            let event = json!({"type": "ERROR", "object": status});
            Ok::<_, Infallible>(format!("{event}\n"))
        }))
    }

    fn answer(&self, method: &Method, path: &str, mut object: Value) -> (StatusCode, Value) {
        if path.ends_with("reviews") {
            let is_known = object["spec"]["token"] == "good";
            object["status"] =
                json!({"authenticated": is_known, "user": {"username": "bob"}, "allowed": true});
            return (StatusCode::CREATED, object);
        }
        let mut objects = self.objects.lock();
        let failure = |status: StatusCode| {
            let status_object = json!({"kind": "Status", "status": "Failure", "code": status.as_u16(),
                "reason": if status == StatusCode::NOT_FOUND { "NotFound" } else { "Conflict" }, "message": ""});
            (status, status_object)
        };
        let key = match *method {
            Method::POST => format!("{path}/{}", object["metadata"]["name"].as_str().unwrap()),
            _ => path.to_owned(),
        };
        let version =
            |object: &Value| object["metadata"]["resourceVersion"].as_str().unwrap_or("0").to_owned();
        match *method {
            Method::GET if path.ends_with("imagerepositories") => {
                let items: Vec<&Value> = objects.values().collect();
                (
                    StatusCode::OK,
                    json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": "1"}, "items": items}),
                )
            }
            Method::GET => match objects.get(&key) {
                Some(object) => (StatusCode::OK, object.clone()),
                None => failure(StatusCode::NOT_FOUND),
            },
            Method::DELETE => {
                objects.remove(&key);
                self.has_changed.notify_one();
                (StatusCode::OK, json!({}))
            }
            _ => {
                let stored_version = objects.get(&key).map_or_else(|| "0".to_owned(), version);
                if stored_version != version(&object) {
                    return failure(StatusCode::CONFLICT);
                }
                let next_version = stored_version.parse::<u64>().unwrap() + 1;
                object["metadata"]["resourceVersion"] = next_version.to_string().into();
                objects.insert(key, object.clone());
                self.has_changed.notify_one();
                (StatusCode::OK, object)
            }
        }
    }
}
