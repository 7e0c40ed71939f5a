//! Tests of runtime classes, storage classes and ingress classes.

use super::*;

#[tokio::test]
async fn pod_gets_the_overhead_of_its_runtime_class() {
    let server = TestApiServer::new().await;
    let mut pod = pod_manifest("a");
    pod["spec"]["runtimeClassName"] = "small".into();
    let (reason, message) = server.post(PODS_PATH, pod.clone()).await.expect_failure(403);
    assert_eq!(reason, "Forbidden");
    assert_eq!(message, r#"pods "a" is forbidden: pod rejected: RuntimeClass "small" not found"#);
    let class =
        json!({"metadata": {"name": "small"}, "handler": "runc", "overhead": {"podFixed": {"cpu": "10m"}}});
    server.create_object("/apis/node.k8s.io/v1/runtimeclasses", class).await;
    assert_eq!(server.create_object(PODS_PATH, pod).await["spec"]["overhead"], json!({"cpu": "10m"}));
}

#[tokio::test]
async fn manifest_of_ranchers_local_path_provisioner_can_be_applied() {
    const STORAGE_CLASSES_PATH: &str = "/apis/storage.k8s.io/v1/storageclasses";
    let server = TestApiServer::new().await;
    let class_path = format!("{STORAGE_CLASSES_PATH}/local-path");
    let manifest = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local-path"},
        "provisioner": "rancher.io/local-path", "volumeBindingMode": "WaitForFirstConsumer", "reclaimPolicy": "Delete"});
    let default_class_annotation = |class: Value| {
        class["metadata"]["annotations"]["storageclass.kubernetes.io/is-default-class"].clone()
    };
    let patched_class = server.patch(&class_path, "merge", manifest).await.expect_code(200);
    assert_eq!(default_class_annotation(patched_class), "true");
    server.delete(&class_path, Value::Null).await.expect_code(200);
    server.api.ensure_system_objects().await.unwrap();
    assert_eq!(default_class_annotation(server.get(&class_path).await.expect_code(200)), "true");
    // The recreated class is not the default if another class already is.
    server.delete(&class_path, Value::Null).await.expect_code(200);
    let other_class = json!({"metadata": {"name": "longhorn", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "driver.longhorn.io"});
    server.create_object(STORAGE_CLASSES_PATH, other_class).await;
    server.api.ensure_system_objects().await.unwrap();
    assert_eq!(default_class_annotation(server.get(&class_path).await.expect_code(200)), "false");
}

#[tokio::test]
async fn storage_class_of_an_earlier_version_is_only_changed_by_clients() {
    const STORAGE_CLASSES_PATH: &str = "/apis/storage.k8s.io/v1/storageclasses";
    let server = TestApiServer::new().await;
    let class_path = format!("{STORAGE_CLASSES_PATH}/local-path");
    server.delete(&class_path, Value::Null).await.expect_code(200);
    let earlier_class = json!({"metadata": {"name": "local-path", "labels": {"a": "b"}}, "provisioner": "bramble.io/local-path"});
    server.create_object(STORAGE_CLASSES_PATH, earlier_class).await;
    server.api.ensure_system_objects().await.unwrap();
    let mut class = server.get(&class_path).await.expect_code(200);
    assert_eq!(class["provisioner"], "bramble.io/local-path", "earlier agents know no other provisioner");
    assert_eq!(class["allowVolumeExpansion"], true);
    class["provisioner"] = json!("rancher.io/local-path");
    let updated_class = server.put(&class_path, class).await.expect_code(200);
    assert_eq!(updated_class["provisioner"], "rancher.io/local-path");
}

#[tokio::test]
async fn ingress_controller_can_be_installed_without_warnings() {
    const NETWORKING_API_PATH: &str = "/apis/networking.k8s.io/v1";
    let server = TestApiServer::new().await;
    let ingress = |name: &str| {
        json!({"metadata": {"name": name}, "spec": {"ingressClassName": "nginx",
        "defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}})
    };
    let ingresses = format!("{NETWORKING_API_PATH}/namespaces/default/ingresses");
    let first_response = server.post(&ingresses, ingress("a")).await;
    let warning = first_response.headers[http::header::WARNING].to_str().unwrap().to_owned();
    assert!(warning.contains("does not exist"), "{warning}");
    let class = json!({"metadata": {"name": "nginx"}, "spec": {"controller": "k8s.io/ingress-nginx"}});
    let class_response = server.post(&format!("{NETWORKING_API_PATH}/ingressclasses"), class).await;
    let second_response = server.post(&ingresses, ingress("b")).await;
    for response in [class_response, second_response] {
        assert_eq!((response.code, response.headers.get(http::header::WARNING)), (201, None));
    }
}

#[tokio::test]
async fn claim_gets_the_default_storage_class() {
    let server = TestApiServer::new().await;
    let annotations = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    let class =
        json!({"metadata": {"name": "fast", "annotations": annotations}, "provisioner": "example.com/disk"});
    server.create_object("/apis/storage.k8s.io/v1/storageclasses", class).await;
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}}}});
    let created_claim =
        server.create_object("/api/v1/namespaces/default/persistentvolumeclaims", claim).await;
    assert_eq!(
        (&created_claim["spec"]["storageClassName"], &created_claim["status"]["phase"]),
        (&json!("fast"), &json!("Pending"))
    );
    // A claim can only grow if its storage class allows volume expansion.
    let claim_path = "/api/v1/namespaces/default/persistentvolumeclaims/data";
    let status_patch = json!({"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}});
    server.patch(&format!("{claim_path}/status"), "merge", status_patch).await.expect_code(200);
    let resize_patch = json!({"spec": {"resources": {"requests": {"storage": "2Gi"}}}});
    let (_, message) = server.patch(claim_path, "merge", resize_patch.clone()).await.expect_failure(403);
    assert!(message.ends_with("the storageclass that provisions the pvc must support resize"), "{message}");
    let class_patch = json!({"allowVolumeExpansion": true});
    server.patch("/apis/storage.k8s.io/v1/storageclasses/fast", "merge", class_patch).await.expect_code(200);
    server.patch(claim_path, "merge", resize_patch).await.expect_code(200);
}

#[tokio::test]
async fn legacy_annotation_selects_the_storage_class() {
    let server = TestApiServer::new().await;
    let metadata = |name: &str, class: &str| json!({"name": name, "annotations": {"volume.beta.kubernetes.io/storage-class": class}});
    for (name, annotation, field, expected) in
        [("a", "nfs", None, "nfs"), ("b", "", None, ""), ("c", "nfs", Some("fast"), "fast")]
    {
        let claim = json!({"metadata": metadata(name, annotation), "spec": {"storageClassName": field,
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        let claim = server.create_object("/api/v1/namespaces/default/persistentvolumeclaims", claim).await;
        assert_eq!(claim["spec"]["storageClassName"], expected, "{name}");
    }
    let volume = json!({"metadata": metadata("a", "nfs"), "spec": {"accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"}, "nfs": {"server": "nas.test", "path": "/a"}}});
    let volume = server.create_object("/api/v1/persistentvolumes", volume).await;
    assert_eq!(volume["spec"]["storageClassName"], "nfs");
}
