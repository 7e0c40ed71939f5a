//! Tests what a pod's containers find when they start.

use super::*;

#[tokio::test(start_paused = true)]
async fn hostname_override_replaces_hostname_and_subdomain() {
    let harness = KubeletHarness::new();
    harness.create_pod(json!({"containers": [{"name": "c", "image": "img"}],
        "hostname": "web", "subdomain": "shop", "hostnameOverride": "mail.example.test"}));
    harness.wait_until_pod_ready().await;
    let read = |name| std::fs::read_to_string(harness.state.path().join("pods/u1/etc").join(name)).unwrap();
    assert_eq!(read("hostname"), "mail.example.test\n");
    assert!(read("hosts").contains("\n10.1.0.5\tmail.example.test\n"), "{}", read("hosts"));
}

#[tokio::test(start_paused = true)]
async fn pod_with_an_invalid_hostname_override_does_not_start() {
    for (name, enabled_field, expected) in [
        ("mail", "hostNetwork", "with hostNetwork"),
        ("mail", "setHostnameAsFQDN", "with setHostnameAsFQDN"),
        ("Mail_1", "hostUsers", "DNS name"),
        (&"a.".repeat(33)[..65], "hostUsers", "at most 64"),
    ] {
        let harness = KubeletHarness::new();
        harness.create_pod(
            json!({"containers": [{"name": "c", "image": "img"}], "hostnameOverride": name, enabled_field: true}),
        );
        let event = harness.api.wait_for_event("FailedCreatePodSandBox");
        let event = tokio::time::timeout(Duration::from_secs(60), event).await.unwrap();
        assert!(event["message"].as_str().unwrap().contains(expected), "{event}");
        assert!(harness.runtime.lock_state().sandboxes.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn container_waits_for_the_file_of_its_variable() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("$(GREETING)");
    spec["volumes"] = json!([{"name": "v", "emptyDir": {}}]);
    spec["containers"][0]["env"] = json!([{"name": "GREETING", "valueFrom": {"fileKeyRef": {"volumeName": "v", "path": "env", "key": "A"}}}]);
    harness.create_pod(spec);
    let waiting_state = |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["waiting"].clone();
    let is_waiting = |pod: &Value| waiting_state(pod)["reason"] == "CreateContainerConfigError";
    let pod = harness.api.wait_until(POD_PATH, "waiting", is_waiting).await;
    assert_eq!(
        waiting_state(&pod)["message"],
        "fileKeyRef to \"env\" in volume \"v\": No such file or directory (os error 2)"
    );
    std::fs::write(harness.state.path().join("pods/u1/volumes/v/env"), "A='hello'\n").unwrap();
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    let spec = harness.runtime.lock_state().container_specs[&id].clone();
    assert_eq!(spec.env, ["HOSTNAME=p", "GREETING=hello"]);
    assert_eq!(spec.args, ["/entry", "hello"]);
}
