//! Nodes and a Kubernetes API in memory, for tests.

use std::io;
use std::path::Path;
use std::sync::Arc;

use api_client::testing::FakeApiServer;
use axum::Extension;
use axum::body::Body;
use cluster::members::ClusterMember;
use http::{Request, Response};
use runtime::ImageSharing;
use serde_json::json;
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

pub(crate) fn new_member(name: &str, addresses: &[&str]) -> ClusterMember {
    ClusterMember {
        name: name.to_owned(),
        id: 1,
        addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        port: 6443,
        vote: true,
        key: format!("key of {name}"),
        format: 0,
    }
}

pub(crate) fn new_node_content(dir: &Path, name: &str) -> NodeContent {
    NodeContent::new(BlobStore::open_for_test(&dir.join(name)), Arc::new(ImageSharing::default()))
}

/// A Kubernetes API that allows everything to the token `good`.
pub(crate) fn new_test_api() -> FakeApiServer {
    let api = FakeApiServer::new();
    api.lock_state().reviews.insert("tokenreviews", |review| {
        review["status"] =
            json!({"authenticated": review["spec"]["token"] == "good", "user": {"username": "bob"}});
    });
    api.lock_state()
        .reviews
        .insert("subjectaccessreviews", |review| review["status"] = json!({"allowed": true}));
    api
}
