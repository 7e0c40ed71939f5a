//! Tests of creating, changing and deleting objects.

use super::*;

#[tokio::test]
async fn created_object_has_the_fields_that_the_server_sets() {
    let server = TestApiServer::new().await;
    let created_pod = server.create_object(PODS_PATH, pod_manifest("web")).await;
    let meta = &created_pod["metadata"];
    assert_eq!((&meta["namespace"], &meta["generation"]), (&json!("default"), &json!(1)));
    assert!(!json_string(&meta["uid"]).is_empty() && !json_string(&meta["creationTimestamp"]).is_empty());
    assert_eq!(created_pod["status"]["phase"], "Pending");
    assert_eq!(server.get(&format!("{PODS_PATH}/web")).await.expect_code(200), created_pod);
    let (reason, message) = server.post(PODS_PATH, pod_manifest("web")).await.expect_failure(409);
    assert_eq!((reason.as_str(), message.as_str()), ("AlreadyExists", "pods \"web\" already exists"));
    let (_, message) = server.get(&format!("{DEPLOYMENTS_PATH}/x")).await.expect_failure(404);
    assert_eq!(message, "deployments.apps \"x\" not found");
}

#[tokio::test]
async fn a_name_can_be_generated() {
    let server = TestApiServer::new().await;
    let body = json!({"metadata": {"generateName": "web-"}});
    let first_name =
        json_string(&server.create_object(CONFIG_MAPS_PATH, body.clone()).await["metadata"]["name"]);
    let second_name = json_string(&server.create_object(CONFIG_MAPS_PATH, body).await["metadata"]["name"]);
    assert!(
        first_name.starts_with("web-") && first_name.len() == 9 && first_name != second_name,
        "{first_name} {second_name}"
    );
}

#[tokio::test]
async fn kind_name_and_namespace_must_match_the_url() {
    let server = TestApiServer::new().await;
    let (reason, message) = server.post(PODS_PATH, deployment_manifest("x")).await.expect_failure(400);
    assert_eq!(reason, "BadRequest");
    assert!(message.contains("Deployment in version \"apps/v1\" cannot be handled as a Pod"), "{message}");
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let (_, message) =
        server.put(&format!("{CONFIG_MAPS_PATH}/a"), config_map_manifest("b", "1")).await.expect_failure(400);
    assert_eq!(message, "the name of the object (b) does not match the name on the URL (a)");
    let mut map_in_other_namespace = config_map_manifest("c", "1");
    map_in_other_namespace["metadata"]["namespace"] = "kube-system".into();
    let (_, message) = server.post(CONFIG_MAPS_PATH, map_in_other_namespace).await.expect_failure(400);
    assert!(message.contains("namespace of the provided object does not match"), "{message}");
    // Namespaced objects cannot be created or deleted through the path for all namespaces.
    assert_eq!(server.post("/api/v1/configmaps", config_map_manifest("a", "1")).await.code, 405);
    assert_eq!(server.delete("/api/v1/configmaps", Value::Null).await.code, 405);
}

#[tokio::test]
async fn validation_errors_name_the_invalid_field() {
    let server = TestApiServer::new().await;
    let mut invalid_pod = pod_manifest("web");
    invalid_pod["spec"]["containers"][0].as_object_mut().unwrap().remove("image");
    let status = server.post(PODS_PATH, invalid_pod).await.expect_code(422);
    assert_eq!(status["reason"], "Invalid");
    assert_eq!(status["details"]["causes"][0]["field"], "spec.containers[0].image");
    assert_eq!(status["message"], "Pod \"web\" is invalid: spec.containers[0].image: Required value");
}

#[tokio::test]
async fn unknown_fields_are_rejected_or_dropped_with_a_warning() {
    let server = TestApiServer::new().await;
    let mut body = pod_manifest("web");
    body["spec"]["replicas"] = 3.into();
    let strict_response = server.post(&format!("{PODS_PATH}?fieldValidation=Strict"), body.clone()).await;
    let (_, message) = strict_response.expect_failure(400);
    let expected_message = "strict decoding error: unknown field \"spec.replicas\"";
    assert_eq!(message, format!("Pod in version \"v1\" cannot be handled as a Pod: {expected_message}"));
    server.create_object(PODS_PATH, pod_manifest("patched")).await;
    let path = format!("{PODS_PATH}/patched?fieldValidation=Strict");
    let error = server.patch(&path, "merge", json!({"spec": {"replicas": 3}})).await.expect_code(422);
    assert_eq!(error["details"]["causes"][0]["field"], "patch");
    let message = json_string(&error["message"]);
    assert!(
        message.starts_with(" \"\" is invalid: patch: Invalid value: ")
            && message.ends_with(expected_message),
        "{message}"
    );
    let warning_response = server.post(PODS_PATH, body).await;
    let warning = warning_response.headers.get(header::WARNING).unwrap().to_str().unwrap().to_owned();
    assert!(warning.starts_with("299 ") && warning.contains("spec.replicas"), "{warning}");
    assert_eq!(warning_response.expect_code(201)["spec"]["replicas"], Value::Null);
}

#[tokio::test]
async fn only_updates_with_a_stale_resource_version_conflict() {
    let server = TestApiServer::new().await;
    let first_version = server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let mut second_version = first_version.clone();
    second_version["data"]["a"] = "2".into();
    let second_version = server.put(&path, second_version).await.expect_code(200);
    assert_ne!(second_version["metadata"]["resourceVersion"], first_version["metadata"]["resourceVersion"]);
    let (reason, message) = server.put(&path, first_version.clone()).await.expect_failure(409);
    assert_eq!(reason, "Conflict");
    assert_eq!(
        message,
        "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your changes \
         to the latest version and try again"
    );
    assert_eq!(server.put(&path, config_map_manifest("a", "3")).await.expect_code(200)["data"]["a"], "3");
    // An update that changes nothing is not written.
    let unchanged_map = server.put(&path, config_map_manifest("a", "3")).await.expect_code(200);
    assert_eq!(unchanged_map, server.get(&path).await.expect_code(200));
    let mut map_with_other_uid = config_map_manifest("a", "4");
    map_with_other_uid["metadata"]["uid"] = "someone-else".into();
    assert!(
        server
            .put(&path, map_with_other_uid)
            .await
            .expect_failure(409)
            .1
            .contains("Precondition failed: UID")
    );
}

#[tokio::test]
async fn status_and_spec_are_updated_separately() {
    let server = TestApiServer::new().await;
    let created_deployment = server.create_object(DEPLOYMENTS_PATH, deployment_manifest("web")).await;
    let path = format!("{DEPLOYMENTS_PATH}/web");
    let mut changed_deployment = created_deployment.clone();
    changed_deployment["spec"]["replicas"] = 5.into();
    changed_deployment["status"] = json!({"replicas": 9});
    let updated_deployment =
        server.put(&format!("{path}/status"), changed_deployment.clone()).await.expect_code(200);
    assert_eq!(
        (&updated_deployment["spec"]["replicas"], &updated_deployment["status"]["replicas"]),
        (&json!(3), &json!(9))
    );
    assert_eq!(updated_deployment["metadata"]["generation"], 1);
    changed_deployment["metadata"]["resourceVersion"] = Value::Null;
    changed_deployment["status"] = json!({"replicas": 1});
    let updated_deployment = server.put(&path, changed_deployment).await.expect_code(200);
    assert_eq!(
        (&updated_deployment["spec"]["replicas"], &updated_deployment["status"]["replicas"]),
        (&json!(5), &json!(9))
    );
    assert_eq!(updated_deployment["metadata"]["generation"], 2);
}

#[tokio::test]
async fn json_merge_and_strategic_merge_patches_are_applied() {
    let server = TestApiServer::new().await;
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("web")).await;
    let path = format!("{DEPLOYMENTS_PATH}/web");
    let strategic_patch = json!({"spec": {"template": {"spec": {"containers": [{"name": "main", "image": "nginx:2"}, {"name": "side", "image": "b"}]}}}});
    let updated_deployment = server.patch(&path, "strategic-merge", strategic_patch).await.expect_code(200);
    let containers = &updated_deployment["spec"]["template"]["spec"]["containers"];
    assert_eq!(containers.as_array().unwrap().len(), 2);
    let updated_deployment =
        server.patch(&path, "merge", json!({"metadata": {"labels": {"a": "b"}}})).await.expect_code(200);
    assert_eq!(updated_deployment["metadata"]["labels"], json!({"a": "b"}));
    let operations = json!([{"op": "replace", "path": "/spec/replicas", "value": 7}]);
    assert_eq!(server.patch(&path, "json", operations).await.expect_code(200)["spec"]["replicas"], 7);
    let stale_patch = json!({"metadata": {"resourceVersion": "1"}, "spec": {"replicas": 1}});
    assert_eq!(server.patch(&path, "merge", stale_patch).await.expect_failure(409).0, "Conflict");
    let test_operation = json!([{"op": "test", "path": "/spec/replicas", "value": 1}]);
    assert_eq!(server.patch(&path, "json", test_operation).await.code, 422);
    let response = server.send_json(Method::PATCH, &path, "application/odd-patch+json", &json!({})).await;
    assert_eq!(response.expect_failure(415).0, "UnsupportedMediaType");
}

#[tokio::test]
async fn concurrent_patches_are_all_applied() {
    let server = Arc::new(TestApiServer::new().await);
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let patches = (0..30).map(|i| {
        let server = server.clone();
        tokio::spawn(async move {
            let patch = json!({"data": {format!("key-{i}"): "x"}});
            server.patch(&format!("{CONFIG_MAPS_PATH}/a"), "merge", patch).await.expect_code(200);
        })
    });
    for patch in patches.collect::<Vec<_>>() {
        patch.await.unwrap();
    }
    let map = server.get(&format!("{CONFIG_MAPS_PATH}/a")).await.expect_code(200);
    assert_eq!(map["data"].as_object().unwrap().len(), 31);
}

#[tokio::test]
async fn finalizers_delay_and_preconditions_prevent_deletion() {
    let server = TestApiServer::new().await;
    let mut map_with_finalizer = config_map_manifest("a", "1");
    map_with_finalizer["metadata"]["finalizers"] = json!(["example.com/wait"]);
    server.create_object(CONFIG_MAPS_PATH, map_with_finalizer).await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let wrong_preconditions =
        json!({"kind": "DeleteOptions", "apiVersion": "v1", "preconditions": {"uid": "x"}});
    assert!(
        server
            .delete(&path, wrong_preconditions)
            .await
            .expect_failure(409)
            .1
            .contains("Precondition failed: UID")
    );
    let version = json_string(&server.get(&path).await.expect_code(200)["metadata"]["resourceVersion"]);
    let wrong_preconditions = json!({"preconditions": {"resourceVersion": "1"}});
    let (reason, message) = server.delete(&path, wrong_preconditions).await.expect_failure(409);
    assert_eq!(reason, "Conflict");
    let expected_message =
        format!("ResourceVersion in precondition: 1, ResourceVersion in object meta: {version}");
    assert!(message.contains(&expected_message), "{message}");
    let matching_preconditions = json!({"preconditions": {"resourceVersion": version}});
    let deleted_map = server.delete(&path, matching_preconditions).await.expect_code(200);
    assert!(!json_string(&deleted_map["metadata"]["deletionTimestamp"]).is_empty());
    let finalizer_patch = json!({"metadata": {"finalizers": ["example.com/wait", "example.com/more"]}});
    let (_, message) = server.patch(&path, "merge", finalizer_patch).await.expect_failure(422);
    assert!(message.contains("no new finalizers can be added"), "{message}");
    server.patch(&path, "merge", json!({"metadata": {"finalizers": null}})).await.expect_code(200);
    assert_eq!(server.get(&path).await.code, 404);
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("b", "1")).await;
    let status = server
        .delete(&format!("{CONFIG_MAPS_PATH}/b"), json!({"propagationPolicy": "Background"}))
        .await
        .expect_code(200);
    assert_eq!((&status["status"], &status["details"]["name"]), (&json!("Success"), &json!("b")));
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("c", "1")).await;
    let deleted_map = server
        .delete(&format!("{CONFIG_MAPS_PATH}/c"), json!({"propagationPolicy": "Foreground"}))
        .await
        .expect_code(200);
    assert_eq!(deleted_map["metadata"]["finalizers"], json!(["foregroundDeletion"]));
}

#[tokio::test]
async fn pod_on_a_node_is_deleted_after_its_grace_period() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("web")).await;
    let path = format!("{PODS_PATH}/web");
    let binding = json!({"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "web"}, "target": {"kind": "Node", "name": "n1"}});
    server.post(&format!("{path}/binding?dryRun=All"), binding.clone()).await.expect_code(201);
    assert_eq!(server.get(&path).await.body["spec"]["nodeName"], Value::Null);
    server.post(&format!("{path}/binding"), binding.clone()).await.expect_code(201);
    let bound_pod = server.get(&path).await.expect_code(200);
    assert_eq!(bound_pod["spec"]["nodeName"], "n1");
    assert_eq!(bound_pod["status"]["conditions"][0]["type"], "PodScheduled");
    let (_, message) = server.post(&format!("{path}/binding"), binding).await.expect_failure(409);
    assert!(message.contains("pod web is already assigned to node \"n1\""), "{message}");
    let deleted_pod = server.delete(&path, Value::Null).await.expect_code(200);
    assert_eq!(deleted_pod["metadata"]["deletionGracePeriodSeconds"], 30);
    // A second delete request can shorten the grace period but not extend it.
    server.delete(&path, json!({"gracePeriodSeconds": 60})).await.expect_code(200);
    assert_eq!(server.get(&path).await.expect_code(200)["metadata"]["deletionGracePeriodSeconds"], 30);
    server.delete(&path, json!({"gracePeriodSeconds": 0})).await.expect_code(200);
    assert_eq!(server.get(&path).await.code, 404);
}

#[tokio::test]
async fn scale_subresource_reads_and_sets_replicas() {
    let server = TestApiServer::new().await;
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("web")).await;
    let path = format!("{DEPLOYMENTS_PATH}/web/scale");
    let scale = server.get(&path).await.expect_code(200);
    assert_eq!((&scale["kind"], &scale["spec"]["replicas"]), (&json!("Scale"), &json!(3)));
    assert_eq!(scale["status"]["selector"], "run=web");
    let patched_scale = server.patch(&path, "merge", json!({"spec": {"replicas": 5}})).await.expect_code(200);
    assert_eq!(patched_scale["spec"]["replicas"], 5);
    let mut changed_scale = scale.clone();
    assert_eq!(server.put(&path, scale).await.code, 409);
    changed_scale["metadata"]["resourceVersion"] = patched_scale["metadata"]["resourceVersion"].clone();
    changed_scale["spec"]["replicas"] = 4.into();
    let updated_scale = server.put(&path, changed_scale).await.expect_code(200);
    assert_eq!((&updated_scale["kind"], &updated_scale["spec"]["replicas"]), (&json!("Scale"), &json!(4)));
    assert_eq!(
        server.get(&format!("{DEPLOYMENTS_PATH}/web")).await.expect_code(200)["metadata"]["generation"],
        3
    );
    server.patch(&path, "merge", json!({"spec": {"replicas": 5}})).await.expect_code(200);
    assert_eq!(server.get(&format!("{DEPLOYMENTS_PATH}/web")).await.expect_code(200)["spec"]["replicas"], 5);
    assert_eq!(server.patch(&path, "merge", json!({"spec": {"replicas": -1}})).await.code, 422);
}

#[tokio::test]
async fn dry_run_stores_nothing() {
    let server = TestApiServer::new().await;
    server
        .post(&format!("{CONFIG_MAPS_PATH}?dryRun=All"), config_map_manifest("a", "1"))
        .await
        .expect_code(201);
    assert_eq!(server.get(&format!("{CONFIG_MAPS_PATH}/a")).await.code, 404);
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("b", "1")).await;
    let response =
        server.patch(&format!("{CONFIG_MAPS_PATH}/b?dryRun=All"), "merge", json!({"data": {"a": "2"}})).await;
    assert_eq!(response.expect_code(200)["data"]["a"], "2");
    server.delete(&format!("{CONFIG_MAPS_PATH}/b?dryRun=All"), Value::Null).await.expect_code(200);
    assert_eq!(server.get(&format!("{CONFIG_MAPS_PATH}/b")).await.expect_code(200)["data"]["a"], "1");
}

#[tokio::test]
async fn collection_delete_respects_the_label_selector() {
    let server = TestApiServer::new().await;
    for name in ["a", "b", "c"] {
        server.create_object(PODS_PATH, pod_manifest(name)).await;
    }
    let deleted_pods =
        server.delete(&format!("{PODS_PATH}?labelSelector=run+in+(a,b)"), Value::Null).await.expect_code(200);
    assert_eq!(deleted_pods["items"].as_array().unwrap().len(), 2);
    let remaining_pods = server.get(PODS_PATH).await.expect_code(200);
    assert_eq!(remaining_pods["items"][0]["metadata"]["name"], "c");
    assert_eq!(remaining_pods["items"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn eviction_deletes_the_pod() {
    let server = TestApiServer::new().await;
    for name in ["a", "b"] {
        server.create_object(PODS_PATH, pod_manifest(name)).await;
    }
    let eviction = |name: &str, options: Value| {
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": "default"},
            "deleteOptions": options})
    };
    let wrong_options = json!({"preconditions": {"uid": "another"}});
    assert_eq!(
        server
            .post(&format!("{PODS_PATH}/a/eviction"), eviction("a", wrong_options))
            .await
            .expect_failure(409)
            .0,
        "Conflict"
    );
    let pod = server.get(&format!("{PODS_PATH}/a")).await.expect_code(200);
    assert!(pod["status"]["conditions"].is_null(), "a refused eviction adds no condition");
    let matching_options = json!({"preconditions": {"resourceVersion": pod["metadata"]["resourceVersion"]}});
    let status = server
        .post(&format!("{PODS_PATH}/a/eviction"), eviction("a", matching_options))
        .await
        .expect_code(201);
    assert_eq!((&status["kind"], &status["status"]), (&json!("Status"), &json!("Success")));
    assert_eq!(server.get(&format!("{PODS_PATH}/a")).await.code, 404);
    assert_eq!(server.get(&format!("{PODS_PATH}/b")).await.code, 200);
    assert_eq!(server.post(&format!("{PODS_PATH}/a/eviction"), eviction("a", json!({}))).await.code, 404);
    assert_eq!(server.get(&format!("{PODS_PATH}/b/eviction")).await.code, 405);
}

#[tokio::test]
async fn events_are_available_in_both_api_groups() {
    let server = TestApiServer::new().await;
    const CORE_EVENTS_PATH: &str = "/api/v1/namespaces/default/events";
    const NEW_EVENTS_PATH: &str = "/apis/events.k8s.io/v1/namespaces/default/events";
    let core_event = json!({"metadata": {"name": "e"}, "involvedObject": {"kind": "Pod", "namespace": "default", "name": "web"},
        "reason": "Started", "message": "It did.", "source": {"component": "kubelet"}, "type": "Normal"});
    let created_event = server.create_object(CORE_EVENTS_PATH, core_event).await;
    let converted_event = server.get(&format!("{NEW_EVENTS_PATH}/e")).await.expect_code(200);
    assert_eq!(
        (&converted_event["apiVersion"], &converted_event["note"]),
        (&json!("events.k8s.io/v1"), &json!("It did."))
    );
    assert_eq!(
        (&converted_event["regarding"]["name"], converted_event.get("message")),
        (&json!("web"), None)
    );
    assert_eq!(converted_event["metadata"], created_event["metadata"]);
    server
        .patch(
            &format!("{NEW_EVENTS_PATH}/e"),
            "merge",
            json!({"series": {"count": 7, "lastObservedTime": "2026-01-01T00:00:00.000000Z"}}),
        )
        .await
        .expect_code(200);
    assert_eq!(server.get(&format!("{CORE_EVENTS_PATH}/e")).await.expect_code(200)["series"]["count"], 7);
    let new_event = json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "metadata": {"name": "f"},
        "eventTime": "2026-01-01T00:00:00.000000Z", "regarding": {"kind": "Pod", "namespace": "default", "name": "db"},
        "reason": "Started", "action": "Start", "type": "Normal", "note": "It did too.",
        "reportingController": "example.com/starter", "reportingInstance": "x"});
    server.create_object(NEW_EVENTS_PATH, new_event.clone()).await;
    assert_eq!(server.post(NEW_EVENTS_PATH, new_event).await.expect_failure(409).0, "AlreadyExists");
    let events = server
        .get(&format!("{CORE_EVENTS_PATH}?fieldSelector=involvedObject.name%3Ddb"))
        .await
        .expect_code(200);
    assert_eq!(events["items"][0]["message"], "It did too.");
    assert_eq!(events["apiVersion"], "v1");
    for (path, selector, name) in [
        (CORE_EVENTS_PATH, "source=example.com/starter", "f"),
        (CORE_EVENTS_PATH, "reportingComponent=example.com/starter", "f"),
        (CORE_EVENTS_PATH, "source=kubelet", "e"),
        (CORE_EVENTS_PATH, "involvedObject.name=db,type=Normal", "f"),
        (NEW_EVENTS_PATH, "reportingController=example.com/starter", "f"),
        (NEW_EVENTS_PATH, "regarding.name=web", "e"),
    ] {
        let selector = selector.replace('=', "%3D").replace('/', "%2F").replace(',', "%2C");
        let events = server.get(&format!("{path}?fieldSelector={selector}")).await.expect_code(200);
        let names: Vec<String> =
            events["items"].as_array().unwrap().iter().map(|e| json_string(&e["metadata"]["name"])).collect();
        assert_eq!(names, [name], "{path} {selector}");
    }
    server.delete(&format!("{NEW_EVENTS_PATH}/e"), Value::Null).await.expect_code(200);
    assert_eq!(server.get(&format!("{CORE_EVENTS_PATH}/e")).await.code, 404);
}

#[tokio::test]
async fn creating_a_kind_without_a_controller_causes_a_warning() {
    let server = TestApiServer::new().await;
    let classes = "/apis/resource.k8s.io/v1/deviceclasses";
    let response = server.post(classes, json!({"metadata": {"name": "example.com"}, "spec": {}})).await;
    let warning = response.headers.get(header::WARNING).unwrap().to_str().unwrap().to_owned();
    let expected_warning =
        "deviceclasses.resource.k8s.io are stored, but no controller in this cluster handles them";
    assert_eq!(warning, format!("299 - \"{expected_warning}\""));
    response.expect_code(201);
    let patch = json!({"metadata": {"labels": {"a": "b"}}});
    let patch_response = server.patch(&format!("{classes}/example.com"), "strategic-merge", patch).await;
    assert!(!patch_response.headers.contains_key(header::WARNING));
}

#[tokio::test]
async fn a_job_selects_its_pods_by_its_uid() {
    let server = TestApiServer::new().await;
    let job = json!({"metadata": {"name": "pi"}, "spec": {"template": {"spec": {"restartPolicy": "Never",
        "containers": [{"name": "a", "image": "a"}]}}}});
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let created_job = server.post(jobs, job).await.expect_code(201);
    let uid = json_string(&created_job["metadata"]["uid"]);
    assert_eq!(created_job["spec"]["selector"]["matchLabels"]["batch.kubernetes.io/controller-uid"], uid);
    let patch = json!({"spec": {"parallelism": 2}});
    let response = server.patch(&format!("{jobs}/pi"), "strategic-merge", patch).await;
    assert_eq!(response.expect_code(200)["metadata"]["generation"], 2);
}

#[tokio::test]
async fn autoscalers_are_available_in_two_versions() {
    let server = TestApiServer::new().await;
    const V1_PATH: &str = "/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers";
    const V2_PATH: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
    let target = json!({"kind": "Deployment", "name": "web", "apiVersion": "apps/v1"});
    let v1_autoscaler =
        json!({"metadata": {"name": "web"}, "spec": {"maxReplicas": 5, "scaleTargetRef": target}});
    server.create_object(V1_PATH, v1_autoscaler).await;
    let v2_autoscaler = server.get(&format!("{V2_PATH}/web")).await.expect_code(200);
    assert_eq!(v2_autoscaler["apiVersion"], "autoscaling/v2");
    assert_eq!(v2_autoscaler["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
    let memory_metric = json!({"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}}});
    server
        .patch(
            &format!("{V2_PATH}/web"),
            "json",
            json!([{"op": "add", "path": "/spec/metrics/-", "value": memory_metric}]),
        )
        .await
        .expect_code(200);
    let cpu_patch = json!({"spec": {"targetCPUUtilizationPercentage": 50}});
    server.patch(&format!("{V1_PATH}/web"), "merge", cpu_patch).await.expect_code(200);
    let v2_autoscaler = server.get(&format!("{V2_PATH}/web")).await.expect_code(200);
    assert_eq!(v2_autoscaler["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 50);
    assert_eq!(v2_autoscaler["spec"]["metrics"][1], memory_metric);
    let groups = server.get("/apis/autoscaling").await.expect_code(200);
    assert_eq!(groups["preferredVersion"]["version"], "v2");
    let invalid_patch = json!({"spec": {"maxReplicas": 0}});
    let (_, message) =
        server.patch(&format!("{V1_PATH}/web"), "merge", invalid_patch).await.expect_failure(422);
    assert!(message.contains("spec.maxReplicas: Invalid value: 0: must be greater than 0"), "{message}");
}

#[tokio::test]
async fn limit_ranges_and_priority_classes_apply_to_new_pods() {
    let server = TestApiServer::new().await;
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container",
        "default": {"cpu": "500m"}, "max": {"cpu": "1"}}]}});
    server.create_object("/api/v1/namespaces/default/limitranges", range).await;
    let class = json!({"metadata": {"name": "high"}, "value": 1000});
    server.create_object("/apis/scheduling.k8s.io/v1/priorityclasses", class).await;
    let mut pod_with_priority = pod_manifest("a");
    pod_with_priority["spec"]["priorityClassName"] = "high".into();
    let created_pod = server.create_object(PODS_PATH, pod_with_priority).await;
    assert_eq!(created_pod["spec"]["priority"], 1000);
    assert_eq!(created_pod["spec"]["containers"][0]["resources"]["limits"]["cpu"], "500m");
    assert_eq!(created_pod["status"]["qosClass"], "Burstable");
    let mut pod_above_limit = pod_manifest("b");
    pod_above_limit["spec"]["containers"][0]["resources"] = json!({"limits": {"cpu": "2"}});
    let (reason, message) = server.post(PODS_PATH, pod_above_limit).await.expect_failure(403);
    assert_eq!(reason, "Forbidden");
    assert_eq!(message, "pods \"b\" is forbidden: maximum cpu usage per Container is 1, but limit is 2");
    let mut pod_with_unknown_class = pod_manifest("c");
    pod_with_unknown_class["spec"]["priorityClassName"] = "none".into();
    let (_, message) = server.post(PODS_PATH, pod_with_unknown_class).await.expect_failure(403);
    assert_eq!(message, "pods \"c\" is forbidden: no PriorityClass with name none was found");
    server.create_object("/api/v1/namespaces/kube-system/pods", pod_manifest("b")).await;
}

#[tokio::test]
async fn lists_with_and_without_a_selector_are_equal() {
    let server = TestApiServer::new().await;
    for name in ["a", "b"] {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(name, "1")).await;
    }
    for path in [CONFIG_MAPS_PATH, "/api/v1/configmaps", "/api/v1/namespaces", "/apis/apps/v1/deployments"] {
        let list = server.get(path).await.expect_code(200);
        let selected_list = server.get(&format!("{path}?labelSelector=!none")).await.expect_code(200);
        assert_eq!(list, selected_list, "{path}");
    }
}

#[tokio::test]
async fn leases_can_be_created_by_put_and_need_a_resource_version() {
    let server = TestApiServer::new().await;
    let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/a";
    let lease = |version: &str| json!({"metadata": {"name": "a", "resourceVersion": version}, "spec": {}});
    let created_lease = server.put(path, lease("5")).await.expect_code(201);
    let (_, message) = server.put(path, lease("")).await.expect_failure(422);
    let expected_cause = "metadata.resourceVersion: Invalid value: 0x0: must be specified for an update";
    assert_eq!(message, format!("leases.coordination.k8s.io \"a\" is invalid: {expected_cause}"));
    server.put(path, created_lease).await.expect_code(200);
    assert_eq!(
        server
            .put(&format!("{CONFIG_MAPS_PATH}/none"), config_map_manifest("none", "1"))
            .await
            .expect_failure(404)
            .0,
        "NotFound"
    );
}

#[tokio::test]
async fn delete_returns_an_object_or_a_status_like_upstream() {
    let server = TestApiServer::new().await;
    let templates = "/api/v1/namespaces/default/podtemplates";
    for (path, object, kind) in [
        (templates, json!({"metadata": {"name": "a"}, "template": pod_manifest("a")}), "PodTemplate"),
        (CONFIG_MAPS_PATH, config_map_manifest("a", "1"), "Status"),
    ] {
        server.create_object(path, object).await;
        let returned_object = server.delete(&format!("{path}/a"), Value::Null).await.expect_code(200);
        assert_eq!(returned_object["kind"], kind);
    }
}

/// HTTP/2 clients fail if the response to HEAD has a body.
#[tokio::test]
async fn head_responses_have_no_body() {
    let server = TestApiServer::new().await;
    let path = "/api/v1/namespaces/default";
    let get_response = server.api.handle(admin_request(Method::GET, path, Body::empty())).await;
    let length = get_response.into_body().collect().await.unwrap().to_bytes().len();
    let head_response = server.api.handle(admin_request(Method::HEAD, path, Body::empty())).await;
    assert_eq!(
        (head_response.status().as_u16(), &head_response.headers()[header::CONTENT_LENGTH]),
        (200, &length.into())
    );
    assert!(head_response.into_body().collect().await.unwrap().to_bytes().is_empty());
}

/// The expected values are those of kube-apiserver 1.34.
#[tokio::test]
async fn the_kind_decides_which_metadata_a_write_to_the_status_changes() {
    let server = TestApiServer::new().await;
    let range = json!({"metadata": {"name": "a"}, "spec": {"cidrs": ["10.9.0.0/24"]}});
    for (path, manifest, expected) in [
        (PODS_PATH, pod_manifest("a"), [true, true]),
        (DEPLOYMENTS_PATH, deployment_manifest("a"), [false, true]),
        ("/apis/networking.k8s.io/v1/servicecidrs", range, [false, false]),
    ] {
        server.create_object(path, manifest).await;
        let patch = json!({"metadata": {"labels": {"new": "x"}, "annotations": {"new": "x"}}});
        let object = server.patch(&format!("{path}/a/status"), "merge", patch).await.expect_code(200);
        assert_eq!(
            ["labels", "annotations"].map(|name| object["metadata"][name]["new"] == "x"),
            expected,
            "{path}"
        );
    }
}
