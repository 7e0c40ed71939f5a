//! Tests the registry's API as clients use it, with several nodes.

mod recorded_routes;

use std::sync::Arc;
use std::time::Duration;

use api_client::testing::FakeApiServer;
use axum::Extension;
use axum::body::Body;
use http::{Method, Request, StatusCode, header};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use tower::ServiceExt;

use crate::testing::{TestTransport, new_node_content, new_test_api};
use crate::{
    CopyBlobsError, ImageRegistry, NodeContent, RegistryConnection, RegistrySettings, RegistryUser,
    copy_blobs_before_leaving, registry_router,
};

struct TestRegistry {
    registry: Arc<ImageRegistry>,
    router: axum::Router,
    _settings: watch::Sender<RegistrySettings>,
}

struct TestResponse {
    status: StatusCode,
    headers: http::HeaderMap,
    body: Vec<u8>,
}

impl TestResponse {
    fn header(&self, name: impl header::AsHeaderName) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl TestRegistry {
    fn start(api: &FakeApiServer, own_name: &'static str, nodes: &[(&'static str, NodeContent)]) -> Self {
        let (own, others): (Vec<_>, Vec<_>) = nodes.iter().cloned().partition(|(name, _)| *name == own_name);
        let (settings, receiver) = watch::channel(RegistrySettings::default());
        let transport = Arc::new(TestTransport { own_name, nodes: others });
        let blobs = own[0].1.blobs.clone();
        let registry = Arc::new(ImageRegistry::new(api.client(), blobs, transport, receiver, "secret"));
        // This client has a certificate of the cluster.
        let connection = RegistryConnection {
            certificate_user: Some(RegistryUser { name: "admin".into(), groups: Vec::new() }),
            is_encrypted: true,
            is_local: false,
            is_from_home: true,
        };
        let router = registry_router(registry.clone()).layer(Extension(connection));
        Self { registry, router, _settings: settings }
    }

    async fn send(&self, method: Method, path: &str, body: impl Into<Body>) -> TestResponse {
        self.send_with_header(method, path, (header::ACCEPT, "*/*"), body).await
    }

    async fn send_with_header(
        &self,
        method: Method,
        path: &str,
        header: (header::HeaderName, &str),
        body: impl Into<Body>,
    ) -> TestResponse {
        let request = Request::builder().method(method).uri(path).header(header.0, header.1);
        let response = self.router.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.unwrap().to_vec();
        TestResponse { status: parts.status, headers: parts.headers, body }
    }

    /// Pushes a blob in two parts, as Docker does for large layers.
    async fn push_blob(&self, repository: &str, content: &'static [u8]) -> String {
        let digest = runtime::sha256_digest(content);
        let start = self.send(Method::POST, &format!("/v2/{repository}/blobs/uploads/"), "").await;
        assert_eq!(start.status, StatusCode::ACCEPTED);
        let (first, second) = content.split_at(content.len() / 2);
        let part = self.send(Method::PATCH, start.header(header::LOCATION), first).await;
        assert_eq!((part.status, part.header(header::RANGE)), (StatusCode::ACCEPTED, "0-3"));
        let end = format!("{}?digest={digest}", part.header(header::LOCATION));
        assert_eq!(self.send(Method::PUT, &end, second).await.status, StatusCode::CREATED);
        digest
    }

    async fn push_image(&self, repository: &str, tag: &str, blobs: &[String]) -> TestResponse {
        let layers: Vec<Value> = blobs.iter().map(|digest| json!({"digest": digest, "size": 8})).collect();
        let manifest = json!({"schemaVersion": 2, "config": layers[0], "layers": layers}).to_string();
        self.send(Method::PUT, &format!("/v2/{repository}/manifests/{tag}"), manifest).await
    }
}

#[tokio::test]
async fn pushed_image_is_on_two_nodes_and_available_on_all() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = ["a", "b", "c"].map(|name| (name, new_node_content(dir.path(), name)));
    let registries = ["a", "b", "c"].map(|name| TestRegistry::start(&api, name, &nodes));
    let digest = registries[0].push_blob("team/app", b"12345678").await;
    let response = registries[0].push_image("team/app", "1", std::slice::from_ref(&digest)).await;
    assert_eq!(response.status, StatusCode::CREATED);
    let manifest_digest = response.header("docker-content-digest").to_owned();
    for digest in [&digest, &manifest_digest] {
        let mut copies = 0;
        for (_, content) in &nodes {
            copies += usize::from(content.blobs.blob_size(digest).await.is_some());
        }
        assert_eq!(copies, 2);
    }
    for registry in &registries {
        let manifest = registry.send(Method::GET, "/v2/team/app/manifests/1", "").await;
        assert_eq!(manifest.header("docker-content-digest"), manifest_digest);
        assert_eq!(manifest.json()["config"]["digest"], digest.as_str());
        let path = format!("/v2/team/app/blobs/{digest}");
        assert_eq!(registry.send(Method::GET, &path, "").await.body, b"12345678");
        let part = registry.send_with_header(Method::GET, &path, (header::RANGE, "bytes=2-4"), "").await;
        assert_eq!((part.status, part.body.as_slice()), (StatusCode::PARTIAL_CONTENT, &b"345"[..]));
        let head = registry.send(Method::HEAD, &path, "").await;
        assert_eq!((head.header(header::CONTENT_LENGTH), head.body.len()), ("8", 0));
    }
    let tags = registries[2].send(Method::GET, "/v2/team/app/tags/list", "").await.json();
    assert_eq!(tags, json!({"name": "team/app", "tags": ["1"]}));
    let catalog = registries[1].send(Method::GET, "/v2/_catalog", "").await.json();
    assert_eq!(catalog, json!({"repositories": ["team/app"]}));
}

#[tokio::test]
async fn images_of_unreachable_nodes_are_unavailable_but_not_unknown() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = ["a", "b"].map(|name| (name, new_node_content(dir.path(), name)));
    // The nodes do not reach each other.
    let [first, second] = [0, 1].map(|i| TestRegistry::start(&api, nodes[i].0, &nodes[i..=i]));
    let digest = first.push_blob("app", b"12345678").await;
    first.push_image("app", "1", std::slice::from_ref(&digest)).await;
    let blob_path = format!("/v2/app/blobs/{digest}");
    let unknown_blob_path = format!("/v2/app/blobs/{}", runtime::sha256_digest(b"unknown"));
    for (method, path, status) in [
        (Method::GET, "/v2/app/manifests/1", StatusCode::SERVICE_UNAVAILABLE),
        (Method::GET, blob_path.as_str(), StatusCode::SERVICE_UNAVAILABLE),
        (Method::HEAD, blob_path.as_str(), StatusCode::NOT_FOUND),
        (Method::GET, unknown_blob_path.as_str(), StatusCode::NOT_FOUND),
    ] {
        assert_eq!(second.send(method, path, "").await.status, status, "{path}");
    }
}

#[tokio::test]
async fn user_who_pulls_one_repository_gets_only_its_blobs() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = [("a", new_node_content(dir.path(), "a"))];
    // The second registry remembers no permissions of the pushes.
    let [pusher, registry] = [(); 2].map(|()| TestRegistry::start(&api, "a", &nodes));
    let (own, foreign) =
        (pusher.push_blob("app", b"12345678").await, pusher.push_blob("other", b"abcdefgh").await);
    pusher.push_image("app", "1", std::slice::from_ref(&own)).await;
    pusher.push_image("other", "1", std::slice::from_ref(&foreign)).await;
    let without_image = pusher.push_blob("writable", b"ABCDEFGH").await;
    api.lock_state().reviews.insert("subjectaccessreviews", |review| {
        let request = &review["spec"]["resourceAttributes"];
        let is_allowed =
            request["name"] == "writable" || (request["name"] == "app" && request["verb"] == "get");
        review["status"] = json!({"allowed": is_allowed});
    });
    for (repository, digest, status) in [
        ("app", &own, StatusCode::OK),
        ("app", &foreign, StatusCode::NOT_FOUND),
        ("other", &foreign, StatusCode::FORBIDDEN),
        ("writable", &without_image, StatusCode::OK),
    ] {
        for method in [Method::GET, Method::HEAD] {
            let path = format!("/v2/{repository}/blobs/{digest}");
            assert_eq!(registry.send(method, &path, "").await.status, status, "{path}");
        }
    }
}

#[tokio::test]
async fn user_who_may_only_push_finds_blobs_but_cannot_read_them() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let registry = TestRegistry::start(&api, "a", &[("a", new_node_content(dir.path(), "a"))]);
    api.lock_state().reviews.insert("subjectaccessreviews", |review| {
        let request = &review["spec"]["resourceAttributes"];
        let is_allowed = request["name"] == "app" && request["verb"] == "create";
        review["status"] = json!({"allowed": is_allowed});
    });
    let digest = registry.push_blob("app", b"12345678").await;
    for (method, repository, status) in [
        (Method::HEAD, "app", StatusCode::OK),
        (Method::GET, "app", StatusCode::FORBIDDEN),
        (Method::HEAD, "other", StatusCode::FORBIDDEN),
    ] {
        let path = format!("/v2/{repository}/blobs/{digest}");
        assert_eq!(registry.send(method, &path, "").await.status, status, "{path}");
    }
}

#[tokio::test]
async fn leaving_node_copies_what_only_it_has() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = ["a", "b"].map(|name| (name, new_node_content(dir.path(), name)));
    let registry = TestRegistry::start(&api, "a", &nodes[..1]);
    let digest = registry.push_blob("app", b"12345678").await;
    registry.push_image("app", "1", std::slice::from_ref(&digest)).await;
    let copy_blobs = |other_nodes: &[(&'static str, NodeContent)]| {
        let transport = Arc::new(TestTransport { own_name: "a", nodes: other_nodes.to_vec() });
        let (store_dir, client) = (dir.path().join("a"), api.client());
        async move { copy_blobs_before_leaving(&store_dir, client, transport).await }
    };
    let error = copy_blobs(&[]).await.unwrap_err();
    assert!(matches!(error, CopyBlobsError::MissingCopies(2)), "{error}");
    copy_blobs(&nodes[1..]).await.unwrap();
    assert_eq!(nodes[1].1.blobs.blob_size(&digest).await, Some(8));
}

#[tokio::test]
async fn incomplete_images_are_refused() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = [("a", new_node_content(dir.path(), "a"))];
    let registry = TestRegistry::start(&api, "a", &nodes);
    let missing = runtime::sha256_digest(b"missing");
    let response = registry.push_image("app", "1", std::slice::from_ref(&missing)).await;
    assert_eq!(response.json()["errors"][0]["code"], "MANIFEST_BLOB_UNKNOWN");
    let index = json!({"schemaVersion": 2, "manifests": [{"digest": missing}]}).to_string();
    let response = registry.send(Method::PUT, "/v2/app/manifests/1", index).await;
    assert_eq!(response.json()["errors"][0]["code"], "MANIFEST_BLOB_UNKNOWN");
    let response = registry.send(Method::GET, "/v2/app/tags/list", "").await;
    assert_eq!(response.json()["errors"][0]["code"], "NAME_UNKNOWN");

    let path = format!("/v2/app/blobs/uploads/?digest={missing}");
    let response = registry.send(Method::POST, &path, "other content").await;
    assert_eq!(response.json()["errors"][0]["code"], "DIGEST_INVALID");
    let start = registry.send(Method::POST, "/v2/app/blobs/uploads/", "").await;
    let (location, range) = (start.header(header::LOCATION), (header::CONTENT_RANGE, "5-9"));
    let response = registry.send_with_header(Method::PATCH, location, range, "56789").await;
    assert_eq!(response.status, StatusCode::RANGE_NOT_SATISFIABLE);
    assert_eq!(registry.send(Method::DELETE, location, "").await.status, StatusCode::NO_CONTENT);
    assert_eq!(registry.send(Method::GET, location, "").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn images_are_mounted_signed_and_deleted() {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = [("a", new_node_content(dir.path(), "a"))];
    let registry = TestRegistry::start(&api, "a", &nodes);
    let digest = registry.push_blob("base", b"abcdefgh").await;
    let mount = format!("/v2/app/blobs/uploads/?mount={digest}&from=base");
    assert_eq!(registry.send(Method::POST, &mount, "").await.status, StatusCode::CREATED);
    let image = registry.push_image("app", "latest", std::slice::from_ref(&digest)).await;
    let subject = image.header("docker-content-digest");
    let signature = json!({"schemaVersion": 2, "artifactType": "signature", "subject": {"digest": subject}});
    let signature_path =
        format!("/v2/app/manifests/{}", runtime::sha256_digest(signature.to_string().as_bytes()));
    let response = registry.send(Method::PUT, &signature_path, signature.to_string()).await;
    assert_eq!((response.status, response.header("oci-subject")), (StatusCode::CREATED, subject));
    for (query, count) in [("", 1), ("?artifactType=signature", 1), ("?artifactType=other", 0)] {
        let path = format!("/v2/app/referrers/{subject}{query}");
        let index = registry.send(Method::GET, &path, "").await.json();
        assert_eq!(index["manifests"].as_array().unwrap().len(), count, "{query}");
    }
    let path = format!("/v2/app/manifests/{subject}");
    assert_eq!(registry.send(Method::DELETE, &path, "").await.status, StatusCode::ACCEPTED);
    assert_eq!(
        registry.send(Method::GET, "/v2/app/manifests/latest", "").await.status,
        StatusCode::NOT_FOUND
    );
    // The repository was deleted with its last image.
    assert_eq!(registry.send(Method::GET, "/v2/_catalog", "").await.json(), json!({"repositories": []}));
}

#[tokio::test(start_paused = true)]
async fn files_of_a_deleted_image_are_removed_after_ten_minutes() {
    const MINUTE: Duration = Duration::from_secs(60);
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let node = TestRegistry::start(&api, "a", &[("a", new_node_content(dir.path(), "a"))]);
    let shared_layer = node.push_blob("app", b"12345678").await;
    let old_layer = node.push_blob("app", b"abcdefgh").await;
    let old_image = node.push_image("app", "old", &[shared_layer.clone(), old_layer.clone()]).await;
    let new_image = node.push_image("app", "new", std::slice::from_ref(&shared_layer)).await;
    let old_manifest = old_image.header("docker-content-digest");
    let new_manifest = new_image.header("docker-content-digest");
    let has_file = |digest: &str| dir.path().join("a/blobs").join(digest.replace(':', "/")).is_file();

    let delete_old_image = async {
        sleep(5 * MINUTE).await;
        let path = format!("/v2/app/manifests/{old_manifest}");
        assert_eq!(node.send(Method::DELETE, &path, "").await.status, StatusCode::ACCEPTED);
        sleep(9 * MINUTE).await;
        assert!(has_file(&old_layer), "a push in progress may still need the layer");
        sleep(3 * MINUTE).await;
        assert!(!has_file(&old_layer), "the layer of the deleted image remains");
        assert!(!has_file(old_manifest), "the manifest of the deleted image remains");
        // Blobs that have never been part of an image are deleted after a day.
        sleep(25 * 60 * MINUTE).await;
        assert!(has_file(&shared_layer) && has_file(new_manifest), "the other image has lost a blob");
    };
    tokio::select! {
        () = node.registry.maintain() => unreachable!("the maintenance never ends"),
        () = delete_old_image => {}
    }
}
