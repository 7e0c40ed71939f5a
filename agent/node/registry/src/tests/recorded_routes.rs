//! Checks that all routes of earlier versions still exist.

use compatibility::recorded_interfaces;
use http::{Method, StatusCode};

use super::TestRegistry;
use crate::testing::{new_node_content, new_test_api};

/// Sends a request to a new registry with the image `team/app:1` and a started upload, so that a deletion
/// does not affect other requests. The words in capitals in `recorded_path` are placeholders.
async fn send_to_new_registry(method: Method, recorded_path: &str) -> StatusCode {
    let (dir, api) = (tempfile::tempdir().unwrap(), new_test_api());
    let nodes = [("a", new_node_content(dir.path(), "a"))];
    let registry = TestRegistry::start(&api, "a", &nodes);
    let layer_digest = registry.push_blob("team/app", b"12345678").await;
    let image = registry.push_image("team/app", "1", std::slice::from_ref(&layer_digest)).await;
    let upload = registry.send(Method::POST, "/v2/team/app/blobs/uploads/", "").await;
    let body = if recorded_path.contains("/manifests/") {
        registry.send(Method::GET, "/v2/team/app/manifests/1", "").await.body
    } else {
        b"another layer".to_vec()
    };
    let path = recorded_path
        .replace("LAYER_DIGEST", &layer_digest)
        .replace("MANIFEST_DIGEST", image.header("docker-content-digest"))
        .replace("BODY_DIGEST", &runtime::sha256_digest(&body))
        .replace("UPLOAD_ID", upload.header("docker-upload-uuid"));
    registry.send(method, &path, body).await.status
}

#[tokio::test]
async fn routes_of_earlier_versions_are_served() {
    for (path, methods) in recorded_interfaces::recorded_routes("registry") {
        for method in methods {
            let status = send_to_new_registry(method.parse().unwrap(), &path).await;
            if !status.is_success() {
                recorded_interfaces::fail_incompatible(format_args!(
                    "the registry answers {status} to {method} {path}"
                ));
            }
        }
    }
}
