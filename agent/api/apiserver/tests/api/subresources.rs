//! Tests of what writes to subresources and reviews accept and change.

use super::*;

#[tokio::test]
async fn each_kind_decides_which_metadata_a_status_write_changes() {
    let server = TestApiServer::new().await;
    let owners = json!([{"apiVersion": "v1", "kind": "Node", "name": "a", "uid": "1"}]);
    let patch = json!({"metadata": {"labels": {"new": "b"}, "ownerReferences": owners}});
    for (collection, object, expected) in [
        (PODS_PATH, pod_manifest("a"), (true, false)),
        ("/apis/apps/v1/namespaces/default/deployments", deployment_manifest("a"), (false, true)),
        ("/api/v1/nodes", json!({"metadata": {"name": "a"}}), (true, true)),
    ] {
        server.create_object(collection, object).await;
        let object =
            server.patch(&format!("{collection}/a/status"), "merge", patch.clone()).await.expect_code(200);
        let metadata = &object["metadata"];
        assert_eq!(
            (metadata["labels"]["new"] == "b", metadata["ownerReferences"] == owners),
            expected,
            "{collection}"
        );
    }
}

#[tokio::test]
async fn binding_needs_a_node_and_an_ungated_pod_and_copies_its_annotations() {
    let server = TestApiServer::new().await;
    let mut pod = pod_manifest("a");
    pod["spec"]["schedulingGates"] = json!([{"name": "wait"}]);
    server.create_object(PODS_PATH, pod).await;
    let path = format!("{PODS_PATH}/a");
    let bind = async |kind: &str, key: &str| {
        let binding =
            json!({"metadata": {"annotations": {key: "b"}}, "target": {"kind": kind, "name": "pi"}});
        server.post(&format!("{path}/binding"), binding).await
    };
    bind("Node", "a").await.expect_code(409);
    server.patch(&path, "merge", json!({"spec": {"schedulingGates": null}})).await.expect_code(200);
    bind("Pod", "a").await.expect_code(400);
    bind("Node", "not valid").await.expect_code(422);
    assert_eq!(bind("Node", "a").await.expect_code(201)["code"], 201);
    assert_eq!(server.get(&path).await.expect_code(200)["metadata"]["annotations"]["a"], "b");
}

#[tokio::test]
async fn replicas_of_a_custom_resource_fit_a_scale() {
    let server = TestApiServer::new().await;
    let version = json!({"name": "v1", "served": true, "storage": true,
        "subresources": {"scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}},
        "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}});
    let definition = json!({"metadata": {"name": "toys.example.com"}, "spec": {"group": "example.com", "scope": "Cluster",
        "names": {"plural": "toys", "kind": "Toy"}, "versions": [version]}});
    server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    for (size, code) in [(json!(-1), 422), (json!("1"), 422), (json!(1), 201)] {
        let toy = json!({"metadata": {"name": "a"}, "spec": {"size": size}});
        server.post("/apis/example.com/v1/toys", toy).await.expect_code(code);
    }
}

#[tokio::test]
async fn access_review_asks_one_question_about_a_user() {
    let server = TestApiServer::new().await;
    let (resource, path) = (json!({"verb": "get", "resource": "pods"}), json!({"verb": "get", "path": "/"}));
    for (spec, code) in [
        (json!({"user": "eve", "resourceAttributes": resource}), 201),
        (json!({"user": 1, "resourceAttributes": resource}), 400),
        (json!({"resourceAttributes": resource}), 422),
        (json!({"user": "eve"}), 422),
        (json!({"user": "eve", "resourceAttributes": resource, "nonResourceAttributes": path}), 422),
    ] {
        server
            .post("/apis/authorization.k8s.io/v1/subjectaccessreviews", json!({"spec": spec}))
            .await
            .expect_code(code);
    }
}
