//! Tests of the tolerations that new pods get.

use super::admission_webhooks::{FakeWebhook, patch_response};
use super::*;
use api_client::taints::{NO_EXECUTE, NOT_READY_TAINT, TolerationPeriod, UNREACHABLE_TAINT, toleration_for};

fn toleration_keys(pod: &Value) -> Vec<String> {
    pod["spec"]["tolerations"]
        .as_array()
        .unwrap()
        .iter()
        .map(|toleration| json_string(&toleration["key"]))
        .collect()
}

#[tokio::test]
async fn webhook_appends_to_the_tolerations_of_any_pod() {
    let server = TestApiServer::new().await;
    let patch = json!([{"op": "add", "path": "/spec/tolerations/-", "value": {"key": "added"}}]);
    let webhook = FakeWebhook::new(move |_| patch_response(patch.clone())).await;
    server.create_mutating_webhook(webhook.webhook_configuration("append", &["pods"])).await;
    for (tolerations, expected_keys) in [
        (Value::Null, &[NOT_READY_TAINT, UNREACHABLE_TAINT, "added"][..]),
        (json!([{"key": "own"}]), &["own", NOT_READY_TAINT, UNREACHABLE_TAINT, "added"]),
        (json!([{"key": UNREACHABLE_TAINT}]), &[UNREACHABLE_TAINT, NOT_READY_TAINT, "added"]),
        (json!([{"operator": "Exists"}]), &["", "added"]),
    ] {
        let mut pod = pod_manifest("web");
        pod["spec"]["tolerations"] = tolerations;
        let pod = server.create_object(&format!("{PODS_PATH}?dryRun=All"), pod).await;
        assert_eq!(toleration_keys(&pod), expected_keys);
    }
}

#[tokio::test]
async fn default_tolerations_delay_a_failover_only_after_a_change_of_their_time() {
    let periods = |pod: Value| {
        let pod = serde_json::from_value(pod).unwrap();
        [NOT_READY_TAINT, UNREACHABLE_TAINT].map(|key| {
            toleration_for(&pod, &serde_json::from_value(json!({"key": key, "effect": NO_EXECUTE})).unwrap())
        })
    };
    let server = TestApiServer::new().await;
    let pod = server.create_object(PODS_PATH, pod_manifest("web")).await;
    assert_eq!(periods(pod), [TolerationPeriod::NotTolerated; 2]);
    let patch = json!([{"op": "replace", "path": "/spec/tolerations/1/tolerationSeconds", "value": 40}]);
    let pod = server.patch(&format!("{PODS_PATH}/web"), "json", patch).await.expect_code(200);
    assert_eq!(
        periods(pod),
        [TolerationPeriod::NotTolerated, TolerationPeriod::For(Duration::from_secs(40))]
    );
}

#[tokio::test]
async fn updates_neither_remove_nor_add_default_tolerations() {
    let server = TestApiServer::new().await;
    let path = format!("{PODS_PATH}/web");
    let set_tolerations =
        |tolerations: Value| server.patch(&path, "merge", json!({"spec": {"tolerations": tolerations}}));
    let pod = server.create_object(PODS_PATH, pod_manifest("web")).await;
    assert_eq!(set_tolerations(Value::Null).await.expect_code(200), pod);
    let pod = set_tolerations(json!([{"key": "own"}])).await.expect_code(200);
    assert_eq!(toleration_keys(&pod), ["own", NOT_READY_TAINT, UNREACHABLE_TAINT]);
    let as_earlier_version =
        |pod: &mut Value| drop(pod["spec"].as_object_mut().unwrap().remove("tolerations"));
    server.edit_stored_object("/registry/core/pods/default/web", as_earlier_version).await;
    let old_pod = server.get(&path).await.expect_code(200);
    assert_eq!(server.put(&path, old_pod.clone()).await.expect_code(200), old_pod);
}
