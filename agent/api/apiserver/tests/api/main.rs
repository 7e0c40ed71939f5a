//! Tests of the API as clients see it. Requests go to `ApiServer::handle`, and objects are stored in memory.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking, its helpers too")]

mod admission;
mod admission_policies;
mod admission_webhooks;
mod aggregation;
mod api_docs;
mod audit;
mod authorization;
mod autoscaling;
mod client_compatibility;
mod crd_conversion;
mod custom_resources;
mod default_tolerations;
mod deletion;
mod fuzz;
mod health_endpoints;
mod kubelet_requests;
mod leadership;
mod lists;
mod manifests;
mod metrics;
mod metrics_api;
mod namespace_boundary;
mod namespaces;
mod node_authorization;
mod node_projection;
mod node_restriction;
mod node_roles;
mod objects;
mod objects_of_earlier_versions;
mod openapi;
mod overload;
mod pod_security;
mod pods;
mod protobuf;
mod proxy_subresource;
mod released_routes;
mod request_bodies;
mod request_limits;
mod resource_classes;
mod server_side_apply;
mod service_account_tokens;
mod services;
mod store_space;
mod subresources;
mod traefik_addon;
mod watch_progress;
mod watch_stress;
mod watches;
mod websockets;
mod zero_fields;

use apiserver::{ApiServer, ApiServerConfig, BidirectionalStream, KubeletConnector, User};
use axum::body::Body;
use http::{HeaderMap, Method, Request, header};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use store::{InMemoryKv, Kv};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

struct UnreachableKubelets;

#[async_trait::async_trait]
impl KubeletConnector for UnreachableKubelets {
    async fn connect(&self, _: &Value) -> std::io::Result<Box<dyn BidirectionalStream>> {
        Err(std::io::Error::other("no route to host"))
    }
}

/// An API server with the objects that `bootstrap` creates.
struct TestApiServer {
    api: ApiServer,
    durable_store: Arc<dyn Kv>,
    leadership: watch::Sender<bool>,
}

struct ApiResponse {
    code: u16,
    headers: HeaderMap,
    body: Value,
}

impl TestApiServer {
    async fn new() -> Self {
        Self::with_kubelet_connector(Arc::new(UnreachableKubelets), 4096).await
    }

    async fn with_kubelet_connector(kubelets: Arc<dyn KubeletConnector>, max_revisions: usize) -> Self {
        Self::with_store(Arc::new(InMemoryKv::new(max_revisions)), kubelets).await
    }

    async fn with_store(durable: Arc<dyn Kv>, kubelets: Arc<dyn KubeletConnector>) -> Self {
        Self::with_config(ApiServerConfig::default(), durable, kubelets).await
    }

    async fn with_config(
        config: ApiServerConfig,
        durable: Arc<dyn Kv>,
        kubelets: Arc<dyn KubeletConnector>,
    ) -> Self {
        let (leadership, is_leader) = watch::channel(true);
        let api =
            ApiServer::new(config, durable.clone(), Arc::new(InMemoryKv::new(4096)), is_leader, kubelets);
        api.bootstrap().await.unwrap();
        Self { api, durable_store: durable, leadership }
    }

    /// Starts another server on the same store that reaches kubelets through this connector.
    async fn restart_with_kubelet_connector(&self, kubelets: Arc<dyn KubeletConnector>) -> Self {
        Self::with_store(self.durable_store.clone(), kubelets).await
    }

    /// Runs the controllers until the returned guard is dropped.
    fn run_controllers(&self) -> DropGuard {
        let config = controllers::ControllerManagerConfig::new("10.1.0.0/16".parse().unwrap(), 6443);
        let shutdown = CancellationToken::new();
        let user = User { name: apiserver::CONTROLLER_USER.into(), ..User::admin() };
        let client = self.api.in_process_client(user);
        let [pods] = controllers::watch_pods(client.clone());
        tokio::spawn(controllers::run(config, client, pods, shutdown.clone()));
        shutdown.drop_guard()
    }

    /// Repeats a GET until the response is as expected, because controllers react to a write with a short
    /// delay. Returns the body.
    async fn wait_for(&self, path: &str, is_expected: impl Fn(&ApiResponse) -> bool) -> Value {
        for _ in 0..4000 {
            let response = self.get(path).await;
            if is_expected(&response) {
                return response.body;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("{path} never had the expected content");
    }

    /// Opens an HTTP connection as the admin. The connection can be upgraded.
    async fn open_connection(&self) -> hyper::client::conn::http1::SendRequest<Body> {
        self.open_connection_as(Some(User::admin())).await
    }

    /// Opens an HTTP connection as this user. `None` is an unauthenticated client.
    async fn open_connection_as(&self, user: Option<User>) -> hyper::client::conn::http1::SendRequest<Body> {
        let (client_stream, server_stream) = tokio::io::duplex(4096);
        let api = self.api.clone();
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let (api, user) = (api.clone(), user.clone());
            async move {
                let mut request = request.map(Body::new);
                if let Some(user) = user {
                    request.extensions_mut().insert(user);
                }
                Ok::<_, std::convert::Infallible>(api.handle(request).await)
            }
        });
        let server_connection =
            hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(server_stream), service);
        tokio::spawn(server_connection.with_upgrades());
        let (sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(client_stream)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        sender
    }

    async fn send_request(&self, request: Request<Body>) -> ApiResponse {
        let response = self.api.handle(request).await;
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let body = serde_json::from_slice(&bytes)
            .unwrap_or_else(|_| Value::String(String::from_utf8_lossy(&bytes).into_owned()));
        ApiResponse { code: parts.status.as_u16(), headers: parts.headers, body }
    }

    async fn send_json(&self, method: Method, path: &str, media_type: &str, body: &Value) -> ApiResponse {
        let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
        let mut request = admin_request(method, path, body);
        if !media_type.is_empty() {
            request.headers_mut().insert(header::CONTENT_TYPE, media_type.parse().unwrap());
        }
        self.send_request(request).await
    }

    async fn get(&self, path: &str) -> ApiResponse {
        self.send_json(Method::GET, path, "", &Value::Null).await
    }

    /// Reads all groups below `/api` or `/apis`, with their versions and resources, from aggregated
    /// discovery.
    async fn discover_groups(&self, root: &str) -> Vec<Value> {
        let mut request = admin_request(Method::GET, root, Body::empty());
        let media_type = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        request.headers_mut().insert(header::ACCEPT, media_type.parse().unwrap());
        let list = self.send_request(request).await.expect_code(200);
        list["items"].as_array().unwrap().clone()
    }

    async fn post(&self, path: &str, body: Value) -> ApiResponse {
        self.send_json(Method::POST, path, "application/json", &body).await
    }

    async fn put(&self, path: &str, body: Value) -> ApiResponse {
        self.send_json(Method::PUT, path, "application/json", &body).await
    }

    async fn delete(&self, path: &str, body: Value) -> ApiResponse {
        self.send_json(Method::DELETE, path, "application/json", &body).await
    }

    /// Sends a patch. `patch_type` is `json`, `merge` or `strategic-merge`.
    async fn patch(&self, path: &str, patch_type: &str, body: Value) -> ApiResponse {
        self.send_json(Method::PATCH, path, &format!("application/{patch_type}-patch+json"), &body).await
    }

    async fn create_object(&self, path: &str, body: Value) -> Value {
        self.post(path, body).await.expect_code(201)
    }
}

impl ApiResponse {
    /// Returns the body of a response that must have this status code.
    #[track_caller]
    fn expect_code(self, code: u16) -> Value {
        assert_eq!(self.code, code, "{:#}", self.body);
        self.body
    }

    /// Returns the reason and message of an error response that must have this status code.
    #[track_caller]
    fn expect_failure(self, code: u16) -> (String, String) {
        let body = self.expect_code(code);
        assert_eq!(body["kind"], "Status");
        assert_eq!(body["code"], code);
        (json_string(&body["reason"]), json_string(&body["message"]))
    }
}

fn json_string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// A request by `system:admin`, who may do everything.
fn admin_request(method: Method, path: &str, body: Body) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(path).body(body).unwrap();
    request.extensions_mut().insert(User::admin());
    request
}

fn config_map_manifest(name: &str, data: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": data}})
}

fn pod_manifest(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"run": name}},
        "spec": {"containers": [{"name": "main", "image": "busybox"}]}})
}

fn deployment_manifest(name: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "replicas": 3, "selector": {"matchLabels": {"run": name}}, "template": {
            "metadata": {"labels": {"run": name}},
            "spec": {"containers": [{"name": "main", "image": "nginx"}]}}}})
}

const PODS_PATH: &str = "/api/v1/namespaces/default/pods";
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS_PATH: &str = "/apis/apps/v1/namespaces/default/deployments";
