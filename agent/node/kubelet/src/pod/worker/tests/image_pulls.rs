//! Tests that nothing waits for a pull whose image is no longer needed, or whose registry is silent.

use super::*;

async fn start_pod_with_stalled_pull() -> KubeletHarness {
    let harness = KubeletHarness::new();
    harness.runtime.lock_state().stalled_images.insert("img".into());
    harness.create_pod(single_container_spec("serve"));
    harness.api.wait_for_event("Pulling").await;
    harness
}

#[tokio::test(start_paused = true)]
async fn corrected_image_does_not_wait_for_the_pull_of_the_old_one() {
    let harness = start_pod_with_stalled_pull().await;
    let mut pod = harness.api.get(POD_PATH).unwrap();
    pod["spec"]["containers"][0]["image"] = json!("img:2");
    harness.api.put(POD_PATH, pod);
    let pod = harness.wait_until_pod_ready().await;
    let status = &pod["status"]["containerStatuses"][0];
    assert_eq!((&status["imageID"], &status["restartCount"]), (&json!("img:2@sha256:1"), &json!(0)));
}

#[tokio::test(start_paused = true)]
async fn deletion_does_not_wait_for_a_pull() {
    let harness = start_pod_with_stalled_pull().await;
    harness.request_pod_deletion(30);
    harness.api.wait_until(POD_PATH, "deleted", Value::is_null).await;
}

#[tokio::test(start_paused = true)]
async fn refusal_of_a_registry_also_counts_during_a_later_outage() {
    let harness = KubeletHarness::new();
    harness.runtime.lock_state().images.push(crate::testing::fake_image("img:latest"));
    harness.create_pod(json!({"containers": [{"name": "c", "image": "img:latest"}]}));
    harness.wait_until_pod_ready().await;
    harness.runtime.lock_state().missing_images.insert("img:latest".into());
    harness.runtime.exit_container(&harness.runtime.running_container_id("c").unwrap(), 1);
    harness.api.wait_for_event("Failed").await;
    harness.runtime.lock_state().stalled_images.insert("img:latest".into());
    harness.runtime.lock_state().pull_users.clear();
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(harness.runtime.lock_state().pull_users.len(), 1);
    assert_eq!(harness.runtime.running_container_id("c"), None);
}
