//! Tests of subresources and updates that only pods have.

use super::kubelet_requests::{FakeKubelet, create_running_pod};
use super::*;

/// The patch that `kubectl debug` sends.
fn ephemeral_container_patch(name: &str) -> Value {
    json!({"spec": {"ephemeralContainers": [{"name": name, "image": "busybox", "stdin": true, "tty": true,
        "targetContainerName": "main", "resources": {}, "terminationMessagePolicy": "File",
        "imagePullPolicy": "Always"}]}})
}

#[tokio::test]
async fn ephemeral_containers_are_added() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(FakeKubelet::default()), 64).await;
    create_running_pod(&server, "web", pod_manifest("web")).await;
    let subresource_path = format!("{PODS_PATH}/web/ephemeralcontainers");
    let old_pod = server.get(&subresource_path).await.expect_code(200);
    assert_eq!(old_pod["kind"], "Pod");
    for name in ["one", "two"] {
        server
            .patch(&subresource_path, "strategic-merge", ephemeral_container_patch(name))
            .await
            .expect_code(200);
    }
    let pod = server.get(&format!("{PODS_PATH}/web")).await.expect_code(200);
    let mut names: Vec<String> = pod["spec"]["ephemeralContainers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|c| json_string(&c["name"]))
        .collect();
    names.sort();
    assert_eq!(names, ["one", "two"]);
    assert_eq!(pod["spec"]["ephemeralContainers"][0]["terminationMessagePath"], "/dev/termination-log");
    assert_eq!(pod["metadata"]["generation"], 3);
    assert_eq!(server.get(&format!("{PODS_PATH}/web/log?container=two")).await.expect_code(200), "a line\n");
}

/// Does what users do with `kubectl get -o yaml`, an editor and `kubectl replace`.
#[tokio::test]
async fn pod_can_be_replaced_by_its_edited_manifest() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(FakeKubelet::default()), 64).await;
    let mut pod = pod_manifest("web");
    pod["spec"]["hostNetwork"] = false.into();
    pod["spec"]["containers"][0]["env"] = json!([{"name": "EMPTY", "value": ""}]);
    pod["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": 0.5, "memory": "1024Mi"}});
    create_running_pod(&server, "web", pod).await;
    let path = format!("{PODS_PATH}/web");
    let mut manifest = server.get(&path).await.expect_code(200);
    manifest["spec"]["containers"][0]["image"] = "busybox:2".into();
    let replaced_pod = server.put(&path, manifest.clone()).await.expect_code(200);
    assert_eq!(replaced_pod["spec"], manifest["spec"]);
    // Old clients do not know these fields and omit them.
    let mut pod_of_old_client = replaced_pod.clone();
    for name in ["priority", "preemptionPolicy"] {
        assert!(pod_of_old_client["spec"].as_object_mut().unwrap().remove(name).is_some());
    }
    assert_eq!(server.put(&path, pod_of_old_client).await.expect_code(200)["spec"], replaced_pod["spec"]);
    // `kubectl replace --force` deletes the pod and creates it again.
    server.delete(&path, json!({"gracePeriodSeconds": 0})).await.expect_code(200);
    let mut recreated_pod = replaced_pod;
    recreated_pod["metadata"]["resourceVersion"] = "".into();
    recreated_pod["spec"]["containers"][0]["name"] = "other".into();
    let created_pod = server.create_object(PODS_PATH, recreated_pod).await;
    assert_eq!(created_pod["spec"]["containers"][0]["name"], "other");
}

#[tokio::test]
async fn ephemeralcontainers_subresource_changes_no_other_field() {
    let server = TestApiServer::new().await;
    let created_pod = server.create_object(PODS_PATH, pod_manifest("web")).await;
    let subresource_path = format!("{PODS_PATH}/web/ephemeralcontainers");
    let mut changed_pod = created_pod.clone();
    changed_pod["metadata"]["labels"]["run"] = "other".into();
    changed_pod["spec"]["containers"][0]["image"] = "other".into();
    changed_pod["spec"]["ephemeralContainers"] =
        ephemeral_container_patch("one")["spec"]["ephemeralContainers"].clone();
    let updated_pod = server.put(&subresource_path, changed_pod).await.expect_code(200);
    assert_eq!(updated_pod["metadata"]["labels"], created_pod["metadata"]["labels"]);
    assert_eq!(updated_pod["spec"]["containers"], created_pod["spec"]["containers"]);
    assert_eq!(updated_pod["spec"]["ephemeralContainers"][0]["name"], "one");
    let (reason, message) = server.put(&subresource_path, created_pod.clone()).await.expect_failure(409);
    assert_eq!(reason, "Conflict", "{message}");
    let removal_patch = json!([{"op": "remove", "path": "/spec/ephemeralContainers/0"}]);
    let (_, message) = server.patch(&subresource_path, "json", removal_patch).await.expect_failure(422);
    assert!(message.contains("existing ephemeral containers \"one\" may not be removed"), "{message}");
    let (_, message) = server
        .patch(&format!("{PODS_PATH}/web"), "strategic-merge", ephemeral_container_patch("two"))
        .await
        .expect_failure(422);
    assert!(message.contains("pod updates may not change fields other than"), "{message}");
}

#[tokio::test]
async fn ephemeral_containers_must_meet_the_pod_security_level() {
    let server = TestApiServer::new().await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    server
        .create_object("/api/v1/namespaces", json!({"metadata": {"name": "strict", "labels": labels}}))
        .await;
    let pods = "/api/v1/namespaces/strict/pods";
    server.create_object(pods, pod_manifest("web")).await;
    let mut patch = ephemeral_container_patch("one");
    patch["spec"]["ephemeralContainers"][0]["securityContext"] = json!({"privileged": true});
    let (_, message) = server
        .patch(&format!("{pods}/web/ephemeralcontainers"), "strategic-merge", patch)
        .await
        .expect_failure(403);
    assert!(message.contains("violates PodSecurity") && message.contains("privileged"), "{message}");
}

#[tokio::test]
async fn pod_can_be_bound_through_the_bindings_resource() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("web")).await;
    let binding = json!({"metadata": {"name": "web"}, "target": {"kind": "Node", "name": "n1"}});
    server.create_object("/api/v1/namespaces/default/bindings", binding.clone()).await;
    assert_eq!(server.get(&format!("{PODS_PATH}/web")).await.expect_code(200)["spec"]["nodeName"], "n1");
    assert_eq!(
        server.post("/api/v1/namespaces/default/bindings", binding).await.expect_failure(409).0,
        "Conflict"
    );
}

#[tokio::test]
async fn another_spelling_of_a_quantity_changes_no_immutable_field() {
    let server = TestApiServer::new().await;
    let objects = |size: &str| {
        let container = json!({"name": "a", "image": "a", "resources": {"limits": {"memory": size}}});
        let pod = json!({"restartPolicy": "Never", "containers": [container]});
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        let mut stateful_set = deployment_manifest("a")["spec"].take();
        stateful_set["volumeClaimTemplates"] = json!([{"metadata": {"name": "a"}, "spec": claim}]);
        [
            (PODS_PATH, pod.clone()),
            ("/apis/batch/v1/namespaces/default/jobs", json!({"template": {"spec": pod}})),
            ("/api/v1/namespaces/default/persistentvolumeclaims", claim),
            ("/apis/apps/v1/namespaces/default/statefulsets", stateful_set),
        ]
    };
    for (path, spec) in objects("1Gi") {
        server.create_object(path, json!({"metadata": {"name": "a"}, "spec": spec})).await;
    }
    for (size, code) in [("1024Mi", 200), ("1073741824", 200), ("1G", 422)] {
        for (path, spec) in objects(size) {
            let path = format!("{path}/a");
            let old_object = server.get(&path).await.expect_code(200);
            server.patch(&path, "strategic-merge", json!({"spec": spec})).await.expect_code(code);
            assert_eq!(server.get(&path).await.expect_code(200), old_object);
        }
    }
}
