//! Tests of the fields that upstream's objects always have, and on which clients therefore rely.

use super::admission_webhooks::{FakeWebhook, patch_response};
use super::authorization::request_as_user;
use super::*;

#[tokio::test]
async fn users_get_an_empty_last_state_and_components_get_the_stored_status() {
    let server = TestApiServer::new().await;
    let path = format!("{PODS_PATH}/web");
    server.create_object(PODS_PATH, pod_manifest("web")).await;
    let stored = json!([{"name": "main", "state": {"terminated": {}}}]);
    let served = json!([{"name": "main", "state": {"terminated": {"exitCode": 0}}, "lastState": {},
        "image": "", "imageID": "", "ready": false, "restartCount": 0}]);
    let patch = json!({"status": {"containerStatuses": stored}});
    let pod = server.patch(&format!("{path}/status"), "merge", patch).await.expect_code(200);
    assert_eq!(pod["status"]["containerStatuses"], served);
    assert_eq!(server.put(&format!("{path}/status"), pod.clone()).await.expect_code(200), pod, "no write");
    for query in ["pretty=false", "pretty=true"] {
        assert_eq!(server.get(&format!("{path}?{query}")).await.body, pod);
        assert_eq!(
            server.get(&format!("{PODS_PATH}?{query}")).await.body["items"][0]["status"],
            pod["status"]
        );
        let mut watch = server.watch(&format!("{PODS_PATH}?watch=true&{query}")).await;
        assert_eq!(watch.next_event().await.unwrap()["object"], pod);
    }
    for (user, group) in [(apiserver::CONTROLLER_USER, "system:masters"), ("system:node:n1", "system:nodes")]
    {
        let request = request_as_user(Method::GET, PODS_PATH, user, group, Value::Null);
        let list = server.send_request(request).await.expect_code(200);
        assert_eq!(list["items"][0]["status"]["containerStatuses"], stored, "{user}");
    }
}

#[tokio::test]
async fn repeated_lists_follow_a_change_that_keeps_the_length_of_the_object() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("web")).await;
    // The fields have the same length, so the objects differ only in the zero that they lack.
    for status in [json!({"name": "main", "image": "12"}), json!({"name": "main", "ready": true})] {
        let patch = json!({"status": {"containerStatuses": [status]}});
        let pod = server.patch(&format!("{PODS_PATH}/web/status"), "merge", patch).await.expect_code(200);
        for _ in 0..2 {
            assert_eq!(server.get(PODS_PATH).await.body["items"][0]["status"], pod["status"]);
        }
    }
}

#[tokio::test]
async fn zeros_that_a_client_sends_back_do_not_change_a_template() {
    let server = TestApiServer::new().await;
    let mut deployment = deployment_manifest("web");
    deployment["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({"httpGet": {"port": 80, "httpHeaders": [{"name": "Accept"}]}});
    let deployment = server.create_object(DEPLOYMENTS_PATH, deployment).await;
    let pointer = "/spec/template/spec/containers/0/readinessProbe/httpGet/httpHeaders/0/value";
    assert_eq!(deployment.pointer(pointer).unwrap(), "");
    let path = format!("{DEPLOYMENTS_PATH}/web");
    assert_eq!(server.put(&path, deployment.clone()).await.expect_code(200), deployment);
    let patch = json!([{"op": "test", "path": pointer, "value": ""}]);
    assert_eq!(server.patch(&path, "json", patch).await.expect_code(200), deployment);
}

#[tokio::test]
async fn webhook_reads_and_patches_unset_structs() {
    let server = TestApiServer::new().await;
    let patch = json!([{"op": "add", "path": "/spec/unschedulable", "value": true}]);
    let webhook = FakeWebhook::new(move |_| patch_response(patch.clone())).await;
    server.create_mutating_webhook(webhook.webhook_configuration("cordon", &["nodes"])).await;
    let node = server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    assert_eq!(node["spec"]["unschedulable"], true);
    assert_eq!(webhook.take_requests()[0]["object"]["status"]["nodeInfo"]["architecture"], "");
}

#[tokio::test]
async fn daemon_set_has_an_annotation_that_counts_its_templates() {
    const DAEMON_SETS_PATH: &str = "/apis/apps/v1/namespaces/default/daemonsets";
    let server = TestApiServer::new().await;
    let spec = &deployment_manifest("web")["spec"];
    let manifest = json!({"metadata": {"name": "web"}, "spec": {"selector": spec["selector"], "template": spec["template"]}});
    let created = server.create_object(DAEMON_SETS_PATH, manifest.clone()).await;
    let path = format!("{DAEMON_SETS_PATH}/web");
    assert_eq!(server.put(&path, manifest).await.expect_code(200), created);
    for (pointer, generation) in [("/metadata/annotations/a", "1"), ("/spec/template/spec/hostname", "2")] {
        let patch = json!([{"op": "add", "path": pointer, "value": "b"}]);
        let patched = server.patch(&path, "json", patch).await.expect_code(200);
        assert_eq!(
            patched["metadata"]["annotations"]["deprecated.daemonset.template.generation"],
            generation
        );
    }
}
