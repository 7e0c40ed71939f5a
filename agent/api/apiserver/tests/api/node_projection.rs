//! Tests of the fields that a node reads of objects that are not its own.

use super::authorization::request_as_user;
use super::node_authorization::{grant_to_nodes, send_as_node};
use super::*;

/// The content of all fields that other nodes must not read.
const PASSWORD: &str = "hunter2";
const VOLUMES_PATH: &str = "/api/v1/persistentvolumes";

fn metadata_with_password(name: &str) -> Value {
    let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": PASSWORD, "a": PASSWORD});
    json!({"name": name, "labels": {"run": "kept"}, "annotations": annotations})
}

fn pod_spec_with_password() -> Value {
    let container = |name: &str| {
        json!({"name": name, "image": "kept", "command": [PASSWORD], "args": [PASSWORD],
            "env": [{"name": "A", "value": PASSWORD}], "ports": [{"name": name, "containerPort": 80}],
            "resources": {"limits": {"memory": "1Mi"}}})
    };
    json!({"containers": [container("main")], "initContainers": [container("init")],
        "volumes": [{"name": PASSWORD, "emptyDir": {}}]})
}

async fn create_pod(server: &TestApiServer, name: &str, node: &str) {
    let mut pod = json!({"metadata": metadata_with_password(name), "spec": pod_spec_with_password()});
    pod["spec"]["nodeName"] = node.into();
    server.create_object(&format!("{PODS_PATH}?fieldManager={PASSWORD}"), pod).await;
}

/// Reads a collection as the node n1 in each format. Each response has to contain `kept_text` and no password.
async fn assert_no_format_has_password(server: &TestApiServer, path: &str, kept_text: &str) {
    const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
    const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
    let complete_list = server.get(path).await.expect_code(200);
    assert!(complete_list.to_string().contains(PASSWORD), "{path}");
    let metadata = ";as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    for query in ["limit=100", "pretty=true", "watch=true&timeoutSeconds=1"] {
        for (accept, expected_text) in [
            ("application/json".to_owned(), kept_text),
            ("application/yaml".to_owned(), kept_text),
            (PROTOBUF.to_owned(), kept_text),
            (TABLE.to_owned(), kept_text),
            (format!("application/json{metadata}"), "PartialObjectMetadata"),
            (format!("{PROTOBUF}{metadata}"), "PartialObjectMetadata"),
        ] {
            let uri = format!("{path}?includeObject=Object&{query}");
            let mut request =
                request_as_user(Method::GET, &uri, "system:node:n1", "system:nodes", Value::Null);
            request.headers_mut().insert(header::ACCEPT, accept.parse().unwrap());
            let text = server.send_request(request).await.expect_code(200).to_string();
            assert!(text.contains(expected_text) && !text.contains(PASSWORD), "{uri} {accept}: {text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn node_reads_of_other_pods_only_what_policies_and_status_pages_need() {
    let server = TestApiServer::new().await;
    create_pod(&server, "theirs", "n2").await;
    let end = |reason: &str, message: &str| json!({"terminated": {"exitCode": 1, "reason": reason, "message": message}});
    let container = json!({"name": "main", "image": "kept", "imageID": "", "ready": false, "restartCount": 2,
        "state": end("Error", PASSWORD), "lastState": end("StartError", "no such file")});
    let status = json!({"status": {"podIP": "10.1.0.2", "podIPs": [{"ip": "10.1.0.2"}], "containerStatuses": [container]}});
    server.patch(&format!("{PODS_PATH}/theirs/status"), "merge", status).await.expect_code(200);
    assert_no_format_has_password(&server, PODS_PATH, "10.1.0.2").await;
    let list = send_as_node(&server, Method::GET, PODS_PATH).await.expect_code(200);
    for (pointer, expected) in [
        ("/metadata/labels/run", "kept"),
        ("/spec/nodeName", "n2"),
        ("/spec/containers/0/image", "kept"),
        ("/spec/containers/0/resources/limits/memory", "1Mi"),
        ("/spec/initContainers/0/ports/0/name", "init"),
        ("/status/containerStatuses/0/state/terminated/reason", "Error"),
        ("/status/containerStatuses/0/lastState/terminated/message", "no such file"),
    ] {
        assert_eq!(list["items"][0].pointer(pointer), Some(&json!(expected)), "{pointer}");
    }
    for suffix in ["/theirs", "/theirs/status", "/theirs?fieldSelector=spec.nodeName%3Dn1"] {
        send_as_node(&server, Method::GET, &format!("{PODS_PATH}{suffix}")).await.expect_code(403);
    }
    send_as_node(&server, Method::GET, &format!("{PODS_PATH}/absent")).await.expect_code(404);

    // Later events are reduced too, and a name in the path replaces the selector for the node's own pods.
    server.delete(&format!("{PODS_PATH}/theirs?gracePeriodSeconds=0"), Value::Null).await.expect_code(200);
    let version = json_string(&list["metadata"]["resourceVersion"]);
    for suffix in ["?", "/theirs?fieldSelector=spec.nodeName%3Dn1&"] {
        let path = format!("{PODS_PATH}{suffix}watch=true&timeoutSeconds=1&resourceVersion={version}");
        let text = send_as_node(&server, Method::GET, &path).await.expect_code(200).to_string();
        assert!(text.contains("DELETED") && !text.contains(PASSWORD), "{path}: {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn node_reads_its_own_pods_completely() {
    let server = TestApiServer::new().await;
    create_pod(&server, "mine", "n1").await;
    for suffix in ["", "/mine", "?fieldSelector=spec.nodeName%3Dn1", "?watch=true&timeoutSeconds=1"] {
        let body = send_as_node(&server, Method::GET, &format!("{PODS_PATH}{suffix}")).await.expect_code(200);
        assert!(body.to_string().contains(&format!(r#""value":"{PASSWORD}""#)), "{suffix}: {body}");
    }
}

#[tokio::test]
async fn node_cannot_select_by_fields_that_it_cannot_read() {
    let server = TestApiServer::new().await;
    for (path, query, code) in [
        (PODS_PATH, "fieldSelector=spec.serviceAccountName%3Da", 403),
        (PODS_PATH, "fieldSelector=spec.schedulerName!%3Da,spec.nodeName!%3Dn1&watch=true", 403),
        (PODS_PATH, "fieldSelector=spec.serviceAccountName%3Da,spec.nodeName%3Dn1", 200),
        (PODS_PATH, "fieldSelector=status.phase%3DRunning&labelSelector=a", 200),
        (DEPLOYMENTS_PATH, "labelSelector=a", 403),
    ] {
        assert_eq!(
            send_as_node(&server, Method::GET, &format!("{path}?{query}")).await.code,
            code,
            "{query}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn node_lists_workloads_and_claims_without_templates_and_annotations() {
    let server = TestApiServer::new().await;
    let template = json!({"metadata": {"labels": {"run": "kept"}}, "spec": pod_spec_with_password()});
    let spec = json!({"selector": {"matchLabels": {"run": "kept"}}, "template": template});
    let mut job_spec = json!({"template": template});
    job_spec["template"]["spec"]["restartPolicy"] = "Never".into();
    let claim_spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "kept"});
    for (path, spec) in [
        (DEPLOYMENTS_PATH, &spec),
        ("/apis/apps/v1/namespaces/default/statefulsets", &spec),
        ("/apis/apps/v1/namespaces/default/daemonsets", &spec),
        ("/apis/batch/v1/namespaces/default/jobs", &job_spec),
        ("/api/v1/namespaces/default/persistentvolumeclaims", &claim_spec),
    ] {
        server.create_object(path, json!({"metadata": metadata_with_password("db"), "spec": spec})).await;
        assert_no_format_has_password(&server, path, "kept").await;
        for suffix in ["/db", "/db/status", "/db?watch=true", "?fieldSelector=metadata.name%3Ddb"] {
            send_as_node(&server, Method::GET, &format!("{path}{suffix}")).await.expect_code(403);
        }
    }
    let path = "/apis/batch/v1/namespaces/default/cronjobs";
    let spec = json!({"schedule": "@yearly", "jobTemplate": {"spec": job_spec}});
    server.create_object(path, json!({"metadata": metadata_with_password("db"), "spec": spec})).await;
    assert_no_format_has_password(&server, path, "@yearly").await;
    send_as_node(&server, Method::GET, "/apis/apps/v1/replicasets").await.expect_code(403);
}

#[tokio::test(start_paused = true)]
async fn node_reads_only_bramble_annotations_of_other_nodes_and_of_namespaces() {
    let server = TestApiServer::new().await;
    let mut metadata = metadata_with_password("n2");
    metadata["annotations"]["bramble.io/setting"] = "needed".into();
    for path in ["/api/v1/nodes", "/api/v1/namespaces"] {
        server.create_object(path, json!({"metadata": metadata})).await;
        assert_no_format_has_password(&server, path, "needed").await;
        let object = send_as_node(&server, Method::GET, &format!("{path}/n2")).await.expect_code(200);
        assert_eq!(object["metadata"]["annotations"], json!({"bramble.io/setting": "needed"}));
        send_as_node(&server, Method::GET, &format!("{path}/n2/status")).await.expect_code(403);
    }
    server.create_object("/api/v1/nodes", json!({"metadata": metadata_with_password("n1")})).await;
    let own_node = send_as_node(&server, Method::GET, "/api/v1/nodes/n1").await.expect_code(200);
    assert_eq!(own_node["metadata"]["annotations"]["a"], PASSWORD);
}

#[tokio::test(start_paused = true)]
async fn node_reads_the_options_of_a_volume_only_if_its_pod_uses_the_volume() {
    let server = TestApiServer::new().await;
    let volume = json!({"metadata": metadata_with_password("share"), "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"], "mountOptions": [PASSWORD],
        "claimRef": {"namespace": "default", "name": "kept"},
        "csi": {"driver": "smb", "volumeHandle": "a", "volumeAttributes": {"password": PASSWORD}}}});
    server.create_object(VOLUMES_PATH, volume).await;
    for (node, is_complete) in [("n2", false), ("n1", true)] {
        let mut pod = pod_manifest(node);
        pod["spec"]["nodeName"] = node.into();
        pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "kept"}}]);
        server.create_object(PODS_PATH, pod).await;
        let volume =
            send_as_node(&server, Method::GET, &format!("{VOLUMES_PATH}/share")).await.expect_code(200);
        assert_eq!(volume.to_string().contains(PASSWORD), is_complete, "{volume}");
        assert_no_format_has_password(&server, VOLUMES_PATH, "kept").await;
    }
}

#[tokio::test]
async fn role_lets_nodes_read_complete_objects() {
    let server = TestApiServer::new().await;
    create_pod(&server, "theirs", "n2").await;
    grant_to_nodes(&server, json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]})).await;
    assert!(
        send_as_node(&server, Method::GET, PODS_PATH).await.expect_code(200).to_string().contains(PASSWORD)
    );
}
