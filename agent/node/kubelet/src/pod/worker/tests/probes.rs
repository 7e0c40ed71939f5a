//! Tests HTTP probes and hooks. The clock runs, because the requests use real sockets.

use super::*;
use crate::testing::http_server::ScriptedHttpServer;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test]
async fn redirect_to_another_host_is_a_success_with_a_warning() {
    let server =
        ScriptedHttpServer::start(&[("/", "302 Found\r\nLocation: http://localhost:PORT/login")]).await;
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["readinessProbe"] =
        json!({"httpGet": {"host": "127.0.0.1", "port": server.port}, "timeoutSeconds": 60});
    harness.create_pod(spec);
    let event = tokio::time::timeout(TEST_TIMEOUT, harness.api.wait_for_event("ProbeWarning")).await.unwrap();
    assert_eq!(event["message"], "Readiness probe warning: Probe terminated redirects, Response body: text");
    tokio::time::timeout(TEST_TIMEOUT, harness.wait_until_pod_ready()).await.unwrap();
}

#[tokio::test]
async fn hook_follows_redirects_and_succeeds_with_any_status() {
    let server = ScriptedHttpServer::start(&[("/", "302 Found\r\nLocation: /missing")]).await;
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["lifecycle"] =
        json!({"preStop": {"httpGet": {"host": "127.0.0.1", "port": server.port}}});
    harness.create_pod(spec);
    let run_and_delete = async {
        harness.wait_until_pod_ready().await;
        harness.request_pod_deletion(60);
        harness.api.wait_until(POD_PATH, "deleted", Value::is_null).await;
    };
    tokio::time::timeout(TEST_TIMEOUT, run_and_delete).await.unwrap();
    assert_eq!(server.requests().len(), 2);
    assert!(harness.api.lock_state().objects.values().all(|object| object["reason"] != "FailedPreStopHook"));
}

#[tokio::test(start_paused = true)]
async fn program_that_ends_at_once_is_never_ready() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.api.wait_for_event("Started").await;
    // The process has ended, and the runtime has not recorded its exit yet. No process has this ID.
    let id = harness.runtime.running_container_id("c").unwrap();
    harness.runtime.lock_state().containers.get_mut(&id).unwrap().pid = Some(i32::MAX.cast_unsigned());
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(condition_status(&harness.api.get(POD_PATH).unwrap(), "Ready"), "False");
    harness.runtime.exit_container(&id, 1);
    let pod = harness.wait_until_pod_ready().await;
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 1);
}
