//! Tests of server-side apply and of managed fields.

use crate::{ApiResponse, TestApiServer, admin_request};
use axum::body::Body;
use http::{Method, header};
use serde_json::{Value, json};

const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS_PATH: &str = "/apis/apps/v1/namespaces/default/deployments";

impl TestApiServer {
    async fn apply(&self, path: &str, query: &str, body: &str) -> ApiResponse {
        let path = format!("{path}?{query}");
        self.send_text(Method::PATCH, &path, "application/apply-patch+yaml", body).await
    }

    async fn send_text(&self, method: Method, path: &str, media_type: &str, body: &str) -> ApiResponse {
        let mut request = admin_request(method, path, Body::from(body.to_owned()));
        request.headers_mut().insert(header::CONTENT_TYPE, media_type.parse().unwrap());
        request.headers_mut().insert(header::USER_AGENT, "tester/1.0 (linux)".parse().unwrap());
        self.send_request(request).await
    }
}

fn config_map_text(data: &Value) -> String {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data}).to_string()
}

fn field_managers(object: &Value) -> Vec<String> {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let text = |entry: &Value, name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    entries
        .iter()
        .map(|e| format!("{} {} {}", text(e, "manager"), text(e, "operation"), text(e, "subresource")))
        .map(|line| line.trim_end().to_owned())
        .collect()
}

#[tokio::test]
async fn apply_creates_and_updates_objects() {
    let server = TestApiServer::new().await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  x: \"1\"\n  y: \"2\"\n";
    let created_map = server.apply(&path, "fieldManager=one", yaml).await.expect_code(201);
    assert_eq!(field_managers(&created_map), ["one Apply"]);
    assert!(created_map["metadata"]["uid"].is_string());
    let unchanged_map = server.apply(&path, "fieldManager=one", yaml).await.expect_code(200);
    assert_eq!(unchanged_map, created_map);
    let updated_map =
        server.apply(&path, "fieldManager=one", &config_map_text(&json!({"y": "3"}))).await.expect_code(200);
    assert_eq!(updated_map["data"], json!({"y": "3"}));
    let (reason, message) = server
        .apply(&path, "fieldManager=two", &config_map_text(&json!({"y": "4"})))
        .await
        .expect_failure(409);
    assert_eq!(
        (reason.as_str(), message.as_str()),
        ("Conflict", "Apply failed with 1 conflict: conflict with \"one\": .data.y")
    );
    let response = server.apply(&path, "fieldManager=two", &config_map_text(&json!({"y": "4"}))).await;
    assert_eq!(
        response.body["details"]["causes"],
        json!([{"reason": "FieldManagerConflict", "message": "conflict with \"one\"", "field": ".data.y"}])
    );
    let forced_map = server
        .apply(&path, "fieldManager=two&force=true", &config_map_text(&json!({"y": "4"})))
        .await
        .expect_code(200);
    assert_eq!(
        (forced_map["data"]["y"].as_str(), field_managers(&forced_map)),
        (Some("4"), vec!["two Apply".to_owned()])
    );
    let dry_run_map = server
        .apply(&path, "fieldManager=two&dryRun=All", &config_map_text(&json!({"y": "5"})))
        .await
        .expect_code(200);
    assert_eq!(dry_run_map["data"]["y"], "5");
    assert_eq!(server.get(&path).await.expect_code(200)["data"]["y"], "4");
}

#[tokio::test]
async fn every_write_records_its_field_manager() {
    let server = TestApiServer::new().await;
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"},
        "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}},
            "spec": {"containers": [{"name": "c", "image": "x"}]}}}});
    let json_type = "application/json";
    let created_deployment = server
        .send_text(Method::POST, DEPLOYMENTS_PATH, json_type, &deployment.to_string())
        .await
        .expect_code(201);
    assert_eq!(field_managers(&created_deployment), ["tester Update"]);
    let fields = &created_deployment["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"];
    assert!(fields.get("f:progressDeadlineSeconds").is_some() && fields.get(".").is_none(), "{fields:#}");
    let path = format!("{DEPLOYMENTS_PATH}/a");
    let status = json!({"status": {"replicas": 1}}).to_string();
    let merge_media_type = "application/merge-patch+json";
    let status_path = format!("{path}/status?fieldManager=reporter");
    server.send_text(Method::PATCH, &status_path, merge_media_type, &status).await.expect_code(200);
    let scale = json!({"spec": {"replicas": 3}}).to_string();
    server
        .send_text(Method::PATCH, &format!("{path}/scale"), merge_media_type, &scale)
        .await
        .expect_code(200);
    let current_deployment = server.get(&path).await.expect_code(200);
    let mut managers = field_managers(&current_deployment);
    managers.sort();
    assert_eq!(managers, ["reporter Update status", "tester Update", "tester Update scale"]);
    let configuration = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"}, "spec": {"replicas": 4}});
    let (_, message) =
        server.apply(&path, "fieldManager=me", &configuration.to_string()).await.expect_failure(409);
    assert!(message.starts_with("Apply failed with 1 conflict: conflict with \"tester\" with subresource \"scale\" using apps/v1 at 20"), "{message}");
    assert!(message.ends_with(": .spec.replicas"), "{message}");
    let generation = current_deployment["metadata"]["generation"].clone();
    let reset_deployment =
        server.patch(&path, "merge", json!({"metadata": {"managedFields": [{}]}})).await.expect_code(200);
    assert!(reset_deployment["metadata"].get("managedFields").is_none());
    assert_eq!(reset_deployment["metadata"]["generation"], generation);
    let (configuration_text, applied_deployment) = (
        configuration.to_string(),
        server.apply(&path, "fieldManager=me&force=true", &configuration.to_string()).await.expect_code(200),
    );
    assert_eq!(field_managers(&applied_deployment), ["me Apply", "before-first-apply Update"]);
    assert_eq!(
        server.apply(&path, "fieldManager=me", &configuration_text).await.expect_code(200),
        applied_deployment
    );
    let status = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"}, "status": {"replicas": 2}});
    let applied_deployment = server
        .apply(&format!("{path}/status"), "fieldManager=me&force=true", &status.to_string())
        .await
        .expect_code(200);
    assert_eq!(
        (applied_deployment["status"]["replicas"].as_i64(), applied_deployment["spec"]["replicas"].as_i64()),
        (Some(2), Some(4))
    );
    assert!(field_managers(&applied_deployment).contains(&"me Apply status".to_owned()));
}

#[tokio::test]
async fn invalid_apply_requests_are_rejected() {
    let server = TestApiServer::new().await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let (_, message) = server.apply(&path, "", &config_map_text(&json!({}))).await.expect_failure(422);
    assert_eq!(
        message,
        "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch"
    );
    let invalid_configuration =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "dataa": {}}).to_string();
    let error = server.apply(&path, "fieldManager=me", &invalid_configuration).await.expect_code(500);
    assert_eq!(
        error["message"],
        "failed to create typed patch object (default/a; v1, Kind=ConfigMap): .dataa: field not declared in schema"
    );
    assert!(error.get("reason").is_none());
    let (_, message) = server
        .send_json(Method::PATCH, &format!("{path}?force=true"), "application/merge-patch+json", &json!({}))
        .await
        .expect_failure(422);
    assert!(message.ends_with("force: Forbidden: may not be specified for non-apply patch"), "{message}");
    let fields =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "managedFields": []}})
            .to_string();
    let (_, message) = server.apply(&path, "fieldManager=me", &fields).await.expect_failure(400);
    assert_eq!(message, "metadata.managedFields must be nil");
    let uid =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "uid": "7"}}).to_string();
    let (_, message) = server.apply(&path, "fieldManager=me", &uid).await.expect_failure(409);
    assert!(message.contains("uid mismatch"), "{message}");
    let (reason, _) = server
        .apply(
            &format!("{DEPLOYMENTS_PATH}/none/status"),
            "fieldManager=me",
            &json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "none"}}).to_string(),
        )
        .await
        .expect_failure(404);
    assert_eq!(reason, "NotFound");
}

/// Some controllers apply the same configuration every few seconds. Writing it each time would wear out the
/// SD card.
#[tokio::test]
async fn applying_an_unchanged_configuration_writes_nothing() {
    let server = TestApiServer::new().await;
    let pod = json!({"containers": [{"name": "c", "image": "x", "resources": {"limits": {"cpu": 0.1}},
        "env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]}]});
    let rbac = "apis/rbac.authorization.k8s.io/v1";
    let configurations = [
        (
            format!("/{rbac}/namespaces/default/rolebindings/a"),
            json!({"apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding", "metadata": {"name": "a"}, "subjects": [{"kind": "User", "name": "eve"}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"}}),
        ),
        (
            format!("{DEPLOYMENTS_PATH}/a"),
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a"},
            "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}}}),
        ),
        (
            "/api/v1/namespaces/default/secrets/a".to_owned(),
            json!({"apiVersion": "v1", "kind": "Secret",
            "metadata": {"name": "a"}, "stringData": {"a": "b"}}),
        ),
        (
            "/api/v1/namespaces/default/services/a".to_owned(),
            json!({"apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "a", "annotations": null, "creationTimestamp": null, "managedFields": null},
            "spec": {"type": "NodePort", "clusterIP": "", "externalIPs": [], "ports": [{"port": 80, "nodePort": null}]}}),
        ),
    ];
    for (path, configuration) in &configurations {
        let apply = async || server.apply(path, "fieldManager=me", &configuration.to_string()).await;
        let mut fields = apply().await.expect_code(201)["metadata"]["managedFields"].clone();
        // Use an old time, to notice if the entry is written again.
        fields[0]["time"] = "2020-01-01T00:00:00Z".into();
        let metadata = json!({"managedFields": fields, "labels": {"a": "b"}});
        let old_object = server.patch(path, "merge", json!({"metadata": metadata})).await.expect_code(200);
        assert_eq!(old_object["metadata"]["managedFields"][0], fields[0]);
        assert_eq!(apply().await.expect_code(200), old_object, "{path}");
    }
}

/// A Deployment in which the field at `pointer` has this value. An empty pointer changes nothing.
fn deployment_with(pointer: &str, value: &Value) -> String {
    let pod = json!({"hostname": "h", "nodeSelector": {"a": "b"}, "securityContext": {"runAsUser": 1},
        "tolerations": [{"operator": "Exists"}], "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{"name": "c", "image": "x", "env": [{"name": "DEBUG", "value": "1"}]}]});
    let mut deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "a", "labels": {"a": "b"}},
        "spec": {"replicas": 2, "paused": true, "minReadySeconds": 9, "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod}}});
    if let Some(field) = deployment.pointer_mut(pointer).filter(|_| !pointer.is_empty()) {
        field.clone_from(value);
    }
    deployment.to_string()
}

/// The expected values are those of kube-apiserver 1.34.
#[tokio::test]
async fn empty_values_reset_the_fields_of_other_managers() {
    let server = TestApiServer::new().await;
    let path = format!("{DEPLOYMENTS_PATH}/a");
    for (pointer, empty_value, expected) in [
        ("/spec/paused", json!(false), None),
        ("/spec/minReadySeconds", json!(0), None),
        ("/spec/template/spec/hostname", json!(""), None),
        ("/spec/template/spec/nodeSelector", json!({}), None),
        ("/spec/template/spec/tolerations", json!([]), None),
        ("/spec/template/spec/containers/0/env/0/value", json!(""), None),
        ("/metadata/labels/a", json!(""), Some(json!(""))),
        ("/spec/replicas", Value::Null, Some(json!(1))),
    ] {
        for value in [empty_value, Value::Null] {
            let (original, configuration) = (deployment_with("", &value), deployment_with(pointer, &value));
            server.apply(&path, "fieldManager=other", &original).await.expect_code(201);
            server.apply(&path, "fieldManager=me", &configuration).await.expect_failure(409);
            let object =
                server.apply(&path, "fieldManager=me&force=true", &configuration).await.expect_code(200);
            assert_eq!(object.pointer(pointer), expected.as_ref(), "{pointer}: {value}");
            let repeated = server.apply(&path, "fieldManager=me", &configuration).await.expect_code(200);
            assert_eq!(repeated, object, "{pointer}: {value}");
            let (_, message) = server.apply(&path, "fieldManager=other", &original).await.expect_failure(409);
            assert!(message.contains("1 conflict: conflict with \"me\""), "{pointer}: {message}");
            server.delete(&path, Value::Null).await.expect_code(200);
        }
    }
}

/// The expected values are those of kube-apiserver 1.34.
#[tokio::test]
async fn empty_maps_and_keyed_lists_remove_only_the_parts_of_their_manager() {
    let server = TestApiServer::new().await;
    let path = format!("{DEPLOYMENTS_PATH}/a");
    for (pointer, value, is_managed, value_without_parts) in [
        ("/metadata/labels", json!({}), true, None),
        ("/metadata/labels", Value::Null, true, None),
        ("/spec/template/spec/securityContext", Value::Null, true, Some(json!({}))),
        ("/spec/template/spec/volumes", json!([]), false, None),
        ("/spec/template/spec/volumes", Value::Null, true, None),
    ] {
        for first_manager in ["other", "me"] {
            let (original, configuration) = (deployment_with("", &value), deployment_with(pointer, &value));
            let created = server
                .apply(&path, &format!("fieldManager={first_manager}"), &original)
                .await
                .expect_code(201);
            let object = server.apply(&path, "fieldManager=me", &configuration).await.expect_code(200);
            let expected =
                if first_manager == "me" { value_without_parts.as_ref() } else { created.pointer(pointer) };
            assert_eq!(object.pointer(pointer), expected, "{pointer}: {value} after {first_manager}");
            let entries = object["metadata"]["managedFields"].as_array().unwrap();
            let fields = &entries.iter().find(|entry| entry["manager"] == "me").unwrap()["fieldsV1"];
            assert_eq!(
                fields.pointer(&pointer.replace('/', "/f:")).is_some(),
                is_managed,
                "{pointer}: {value}"
            );
            assert_eq!(server.apply(&path, "fieldManager=me", &configuration).await.expect_code(200), object);
            server.delete(&path, Value::Null).await.expect_code(200);
        }
    }
}

#[tokio::test]
async fn a_struct_that_is_applied_as_empty_stays() {
    let server = TestApiServer::new().await;
    let (path, pointer) = (format!("{DEPLOYMENTS_PATH}/a"), "/spec/template/spec/volumes/0");
    for (source, code) in [(json!({"defaultMode": 256}), 201), (json!({}), 200)] {
        let configuration = deployment_with(pointer, &json!({"name": "v", "downwardAPI": source}));
        let object = server.apply(&path, "fieldManager=me", &configuration).await.expect_code(code);
        let mode = source["defaultMode"].as_u64().unwrap_or(0o644);
        assert_eq!(
            object.pointer(pointer),
            Some(&json!({"name": "v", "downwardAPI": {"defaultMode": mode}}))
        );
    }
}

#[tokio::test]
async fn role_without_rules_has_null_rules() {
    let server = TestApiServer::new().await;
    let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles/a";
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "rules": []}).to_string();
    let created_role = server.apply(path, "fieldManager=one", &role).await.expect_code(201);
    assert_eq!(created_role.get("rules"), Some(&Value::Null));
    assert_eq!(server.apply(path, "fieldManager=one", &role).await.expect_code(200), created_role);
}

#[tokio::test]
async fn creator_does_not_own_the_initial_status() {
    let server = TestApiServer::new().await;
    server.create_object(crate::PODS_PATH, crate::pod_manifest("a")).await;
    let status = json!({"apiVersion": "v1", "kind": "Pod", "status": {"phase": "Running"}}).to_string();
    server
        .apply(&format!("{}/a/status", crate::PODS_PATH), "fieldManager=one", &status)
        .await
        .expect_code(200);
}

#[tokio::test]
async fn empty_list_resets_the_managed_fields() {
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, crate::config_map_manifest("a", "b")).await;
    let patch = json!({"metadata": {"managedFields": [], "generateName": "a-"}});
    let map = server.patch(&format!("{CONFIG_MAPS_PATH}/a"), "merge", patch).await.expect_code(200);
    assert_eq!(
        (map["metadata"].get("managedFields"), &map["metadata"]["generateName"]),
        (None, &json!("a-"))
    );
}

#[tokio::test]
async fn applied_scale_conflicts_with_the_manager_of_the_replicas() {
    let server = TestApiServer::new().await;
    server.create_object(DEPLOYMENTS_PATH, crate::deployment_manifest("a")).await;
    let path = format!("{DEPLOYMENTS_PATH}/a");
    let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 7}}).to_string();
    server.apply(&format!("{path}/scale"), "fieldManager=one", &scale).await.expect_code(409);
    server.apply(&format!("{path}/scale"), "fieldManager=one&force=true", &scale).await.expect_code(200);
    let deployment = server.get(&path).await.expect_code(200);
    assert_eq!(
        (&deployment["spec"]["replicas"], &*field_managers(&deployment)[0]),
        (&json!(7), "one Apply scale")
    );
}
