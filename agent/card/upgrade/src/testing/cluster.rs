//! Simulates the API and the agents of a cluster. The agents download and verify real bundles.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::ApiClient;
use axum::Json;
use axum::body::Bytes;
use axum::extract::{Path as UrlPath, State};
use axum::routing::get;
use parking_lot::Mutex;
use serde_json::{Value, json};
use update_bundle::TrustedKeys;

use super::releases::TestReleases;
use crate::annotations::*;
use crate::source::{location_for_board, read_head};

#[derive(Clone)]
pub(crate) struct SimulatedCluster {
    pub(crate) nodes: Arc<Mutex<BTreeMap<String, Value>>>,
    /// The name of each node that got a request, and the location in it.
    requests: Arc<Mutex<Vec<(String, String)>>>,
    keys: TrustedKeys,
    /// The ConfigMap of the update window.
    window: Arc<Mutex<Value>>,
    /// The nodes that answer a request with this progress, and install nothing.
    pub(crate) answers: Arc<Mutex<BTreeMap<String, UpgradeProgress>>>,
}

impl SimulatedCluster {
    /// Creates nodes from their names and `osImage`.
    pub(crate) fn new(releases: &TestReleases, systems: &[(&str, &str)]) -> Self {
        let nodes = systems.iter().map(|(name, os_image)| {
            let status = json!({
                "conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "nodeInfo": {"osImage": os_image},
            });
            ((*name).to_owned(), json!({"metadata": {"name": name, "annotations": {}}, "status": status}))
        });
        Self {
            nodes: Arc::new(Mutex::new(nodes.collect())),
            requests: Arc::default(),
            window: Arc::new(Mutex::new(json!({"metadata": {}}))),
            answers: Arc::default(),
            keys: releases.keys.clone(),
        }
    }

    pub(crate) fn client(&self) -> ApiClient {
        let list_nodes = |State(cluster): State<Self>| async move {
            let items: Vec<Value> = cluster.nodes.lock().values().cloned().collect();
            Json(json!({"metadata": {}, "items": items}))
        };
        let get_node = |State(cluster): State<Self>, UrlPath(name): UrlPath<String>| async move {
            Json(cluster.node(&name))
        };
        let get_window = |State(cluster): State<Self>| async move { Json(cluster.window.lock().clone()) };
        let put_window = |State(cluster): State<Self>, body: Bytes| async move {
            *cluster.window.lock() = serde_json::from_slice(&body).unwrap();
            body
        };
        let router = axum::Router::new()
            .route("/api/v1/namespaces/kube-system/configmaps/{name}", get(get_window).put(put_window))
            .route("/api/v1/nodes", get(list_nodes))
            .route("/api/v1/nodes/{name}", get(get_node).patch(patch_node))
            .route("/api/v1/pods", get(|| async { Json(json!({"metadata": {}, "items": []})) }))
            .with_state(self.clone());
        ApiClient::new(router)
    }

    pub(crate) fn node(&self, name: &str) -> Value {
        self.nodes.lock()[name].clone()
    }

    pub(crate) fn os_image(&self, name: &str) -> String {
        self.node(name)["status"]["nodeInfo"]["osImage"].as_str().unwrap().to_owned()
    }

    pub(crate) fn set_request(&self, name: &str, request: &UpgradeRequest, progress: UpgradeProgress) {
        let status = UpgradeStatus {
            id: request.id.clone(),
            boot: "x".into(),
            slot: "b".into(),
            rolled_back: matches!(&progress, UpgradeProgress::Failed(reason) if reason.starts_with(ROLLBACK_REASON)),
            progress,
        };
        self.annotate(
            name,
            &json!({
                UPGRADE_REQUEST_ANNOTATION: json!(request).to_string(),
                UPGRADE_STATUS_ANNOTATION: json!(status).to_string(),
            }),
        );
    }

    /// Applies a merge patch of the annotations.
    fn annotate(&self, name: &str, changes: &Value) {
        let mut nodes = self.nodes.lock();
        let annotations = nodes.get_mut(name).unwrap()["metadata"]["annotations"].as_object_mut().unwrap();
        annotations.extend(changes.as_object().unwrap().clone());
        annotations.retain(|_, value| !value.is_null());
    }

    pub(crate) fn take_requests(&self) -> Vec<(String, String)> {
        std::mem::take(&mut self.requests.lock())
    }
}

/// Answers a request for an upgrade at once, like an agent after its reboot.
async fn patch_node(
    State(cluster): State<SimulatedCluster>,
    UrlPath(name): UrlPath<String>,
    body: Bytes,
) -> Json<Value> {
    let patch: Value = serde_json::from_slice(&body).unwrap();
    cluster.annotate(&name, &patch["metadata"]["annotations"]);
    if patch["spec"].is_object() {
        let mut nodes = cluster.nodes.lock();
        let node = nodes.get_mut(&name).unwrap();
        node["spec"] = patch["spec"].clone();
    }
    if let Some(request) = patch["metadata"]["annotations"][FALL_BACK_ANNOTATION].as_str() {
        let FallBackRequest { id, .. } = serde_json::from_str(request).unwrap();
        cluster.requests.lock().push((format!("{name}-back"), String::new()));
        let answer = cluster.answers.lock().get(&name).cloned();
        if answer.is_none() {
            cluster.nodes.lock().get_mut(&name).unwrap()["status"]["nodeInfo"]["osImage"] =
                "Bramble 0.1.0 (rpi-3)".into();
        }
        let request = UpgradeRequest { id, from: String::new(), uncordon: false, allow_older: false };
        cluster.set_request(
            &name,
            &request,
            answer.unwrap_or(UpgradeProgress::Failed(ROLLBACK_REASON.into())),
        );
    }
    if let Some(request) = patch["metadata"]["annotations"][UPGRADE_REQUEST_ANNOTATION].as_str() {
        let request: UpgradeRequest = serde_json::from_str(request).unwrap();
        cluster.requests.lock().push((name.clone(), request.from.clone()));
        cluster.nodes.lock().get_mut(&name).unwrap()["spec"] = json!({});
        if let Some(progress) = cluster.answers.lock().get(&name) {
            cluster.set_request(&name, &request, progress.clone());
            return Json(cluster.node(&name));
        }
        let os_image = cluster.os_image(&name);
        let board = os_image.trim_end_matches(')').rsplit_once('(').unwrap().1;
        let bundle = read_head(&location_for_board(&request.from, board), 1 << 24).await.unwrap();
        let manifest = update_bundle::read_signed_manifest(bundle.as_slice(), &cluster.keys).unwrap();
        assert!(manifest.board == board && bundle.len() as u64 > manifest.total_size());
        cluster.nodes.lock().get_mut(&name).unwrap()["status"]["nodeInfo"]["osImage"] =
            format!("Bramble {} ({board})", manifest.version).into();
        cluster.set_request(&name, &request, UpgradeProgress::Done);
    }
    Json(cluster.node(&name))
}
