//! Tests of a server that does not know yet that another one leads.

use super::kubelet_requests::{FakeKubelet, create_running_pod};
use super::namespaces::InterruptedStore;
use super::*;
use std::sync::atomic::Ordering;

#[tokio::test]
async fn former_leader_answers_no_requests_that_depend_on_old_data() {
    let store = Arc::new(InterruptedStore::default());
    let server = TestApiServer::with_store(store.clone(), Arc::new(UnreachableKubelets)).await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let config_map = server.create_object(CONFIG_MAPS_PATH, config_map_manifest("m", "1")).await;
    let access_review =
        json!({"spec": {"user": "eve", "resourceAttributes": {"verb": "get", "resource": "pods"}}});
    store.is_replaced.store(true, Ordering::Relaxed);
    let pod_path = format!("{PODS_PATH}/a");
    for response in [
        server.get(&pod_path).await,
        server.get(PODS_PATH).await,
        server.get(&format!("{PODS_PATH}/missing")).await,
        server.post(PODS_PATH, pod_manifest("a")).await,
        // These succeed without a write.
        server.put(&format!("{CONFIG_MAPS_PATH}/m"), config_map).await,
        server.post(&format!("{PODS_PATH}?dryRun=All"), pod_manifest("b")).await,
        server.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", access_review).await,
    ] {
        assert_eq!(response.headers[header::RETRY_AFTER], "1");
        let (_, message) = response.expect_failure(503);
        assert!(message.starts_with("this node is not the leader: try again"), "{message}");
    }
    // A majority has confirmed this write.
    server.create_object(PODS_PATH, pod_manifest("b")).await;
    assert_eq!(server.get("/readyz").await.code, 200);
}

#[tokio::test]
async fn former_leader_keeps_a_session_that_has_begun() {
    let store = Arc::new(InterruptedStore::default());
    let server = TestApiServer::with_store(store.clone(), Arc::new(FakeKubelet::default())).await;
    create_running_pod(&server, "web", pod_manifest("web")).await;
    store.is_replaced.store(true, Ordering::Relaxed);
    for (method, protocol) in [(Method::GET, "websocket"), (Method::POST, "SPDY/3.1")] {
        let request = Request::builder()
            .method(method)
            .uri(format!("{PODS_PATH}/web/exec?command=date"))
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, protocol)
            .body(Body::empty())
            .unwrap();
        // The command runs, so a client must not repeat the request.
        assert_eq!(server.open_connection().await.send_request(request).await.unwrap().status(), 101);
    }
    assert_eq!(server.get(&format!("{PODS_PATH}/web/log")).await.code, 503);
}
