//! Tests of what a deletion keeps: dependents, and storage that is in use.

use super::*;

#[tokio::test]
async fn replication_controllers_and_jobs_orphan_their_pods_by_default() {
    let server = TestApiServer::new().await;
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let mut job_template = template.clone();
    job_template["spec"]["restartPolicy"] = "Never".into();
    for (collection, spec, orphans_by_default) in [
        ("/api/v1/namespaces/default/replicationcontrollers", json!({"template": template}), true),
        ("/apis/batch/v1/namespaces/default/jobs", json!({"template": job_template}), true),
        (
            "/apis/apps/v1/namespaces/default/replicasets",
            json!({"selector": {"matchLabels": {"a": "b"}}, "template": template}),
            false,
        ),
    ] {
        for (name, query, options, is_orphaning) in [
            ("none", "", Value::Null, orphans_by_default),
            ("policy", "", json!({"propagationPolicy": "Background"}), false),
            ("field", "", json!({"orphanDependents": false}), false),
            ("parameter", "?orphanDependents=false", Value::Null, false),
        ] {
            server.create_object(collection, json!({"metadata": {"name": name}, "spec": spec})).await;
            let response =
                server.delete(&format!("{collection}/{name}{query}"), options).await.expect_code(200);
            assert_eq!(
                response["metadata"]["finalizers"] == json!(["orphan"]),
                is_orphaning,
                "{collection}/{name}"
            );
        }
    }
    let _controllers = server.run_controllers();
    let controller = "/api/v1/namespaces/default/replicationcontrollers";
    server
        .create_object(controller, json!({"metadata": {"name": "web"}, "spec": {"template": template}}))
        .await;
    server.wait_for(PODS_PATH, |pods| !pods.body["items"][0].is_null()).await;
    server.delete(&format!("{controller}/web"), Value::Null).await.expect_code(200);
    server.wait_for(&format!("{controller}/web"), |response| response.body["reason"] == "NotFound").await;
    let pod = &server.get(PODS_PATH).await.expect_code(200)["items"][0];
    assert_eq!(
        (&pod["metadata"]["generateName"], &pod["metadata"]["ownerReferences"][0]),
        (&json!("web-"), &Value::Null)
    );
}

#[tokio::test]
async fn volume_stays_while_it_is_bound_and_claim_while_it_is_used() {
    const VOLUME: &str = "/api/v1/persistentvolumes/kept";
    const CLAIM: &str = "/api/v1/namespaces/default/persistentvolumeclaims/kept";
    let server = TestApiServer::new().await;
    let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
    for (path, spec, finalizer) in [
        (
            VOLUME,
            json!({"capacity": size, "accessModes": modes, "hostPath": {"path": "/mnt"}}),
            "kubernetes.io/pv-protection",
        ),
        (
            CLAIM,
            json!({"resources": {"requests": size}, "accessModes": modes, "storageClassName": ""}),
            "kubernetes.io/pvc-protection",
        ),
    ] {
        let object = json!({"metadata": {"name": "kept"}, "spec": spec});
        let created = server.create_object(path.trim_end_matches("/kept"), object).await;
        assert_eq!(created["metadata"]["finalizers"], json!([finalizer]));
    }
    let _controllers = server.run_controllers();
    for path in [CLAIM, VOLUME] {
        server.wait_for(path, |response| response.body["status"]["phase"] == "Bound").await;
    }
    let mut pod = pod_manifest("user");
    pod["spec"]["nodeName"] = "n1".into();
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "kept"}}]);
    server.create_object(PODS_PATH, pod).await;
    for path in [CLAIM, VOLUME] {
        server.delete(path, Value::Null).await.expect_code(200);
        assert_eq!(server.get(path).await.expect_code(200)["status"]["phase"], "Bound");
    }
    server.delete(&format!("{PODS_PATH}/user"), json!({"gracePeriodSeconds": 0})).await.expect_code(200);
    for path in [CLAIM, VOLUME] {
        server.wait_for(path, |response| response.body["reason"] == "NotFound").await;
    }
}

#[tokio::test]
async fn grace_period_of_the_request_replaces_that_of_the_pod() {
    let server = TestApiServer::new().await;
    for (name, node, own_seconds, query, expected_seconds) in [
        ("longer", "n1", 0, "?gracePeriodSeconds=60", Some(60)),
        ("negative", "n1", 30, "?gracePeriodSeconds=-1", Some(1)),
        ("forced", "n1", 30, "?gracePeriodSeconds=0", None),
        ("default", "n1", 0, "", None),
        ("unscheduled", "", 0, "?gracePeriodSeconds=60", None),
    ] {
        let mut pod = pod_manifest(name);
        pod["spec"]["nodeName"] = node.into();
        pod["spec"]["terminationGracePeriodSeconds"] = own_seconds.into();
        server.create_object(PODS_PATH, pod).await;
        server.delete(&format!("{PODS_PATH}/{name}{query}"), Value::Null).await.expect_code(200);
        let response = server.get(&format!("{PODS_PATH}/{name}")).await;
        assert_eq!(response.code == 404, expected_seconds.is_none(), "{name}");
        assert_eq!(
            response.body["metadata"]["deletionGracePeriodSeconds"].as_i64(),
            expected_seconds,
            "{name}"
        );
    }
}

#[tokio::test]
async fn invalid_options_delete_nothing() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let path = format!("{PODS_PATH}/a");
    for (options, code) in [
        (json!({"dryRun": ["all"]}), 422),
        (json!({"dryRun": "All"}), 400),
        (json!({"preconditions": {"resourceVersion": 1}}), 400),
        (json!({"orphanDependents": true, "propagationPolicy": "Background"}), 422),
    ] {
        server.delete(&path, options).await.expect_code(code);
    }
    server
        .patch(&path, "merge", json!({"metadata": {"deletionTimestamp": "2016-03-21T21:06:00Z"}}))
        .await
        .expect_code(422);
    assert!(server.get(&path).await.expect_code(200)["metadata"]["deletionTimestamp"].is_null());
}

#[tokio::test]
async fn stopping_pod_changes_only_if_its_grace_period_gets_shorter() {
    let server = TestApiServer::new().await;
    let mut pod = pod_manifest("a");
    pod["spec"]["nodeName"] = "pi".into();
    server.create_object(PODS_PATH, pod).await;
    let path = format!("{PODS_PATH}/a");
    let stopping_pod = server.delete(&path, json!({"orphanDependents": false})).await.expect_code(202);
    assert_eq!(
        server.delete(&path, json!({"propagationPolicy": "Foreground"})).await.expect_code(200),
        stopping_pod
    );
    let removed_pod = server.delete(&path, json!({"gracePeriodSeconds": 0})).await.expect_code(200);
    assert_eq!(removed_pod["metadata"]["deletionGracePeriodSeconds"], 0);
    server.get(&path).await.expect_code(404);
}
