//! Tests of built-in admission: quotas, pod security levels, disruption budgets, certificate approval and
//! warnings.

use super::*;

const QUOTAS_PATH: &str = "/api/v1/namespaces/default/resourcequotas";

fn pod_with_cpu_request(name: &str, cpu: &str) -> Value {
    let mut pod = pod_manifest(name);
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    pod
}

#[tokio::test]
async fn quota_limits_new_objects() {
    let server = TestApiServer::new().await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "2", "requests.cpu": "1", "count/deployments.apps": "1"}}});
    server.create_object(QUOTAS_PATH, quota).await;
    let (_, message) = server.post(PODS_PATH, pod_manifest("silent")).await.expect_failure(403);
    assert_eq!(
        message,
        r#"pods "silent" is forbidden: failed quota: q: must specify requests.cpu for: main"#
    );
    server.create_object(PODS_PATH, pod_with_cpu_request("one", "700m")).await;
    let (reason, message) =
        server.post(PODS_PATH, pod_with_cpu_request("big", "400m")).await.expect_failure(403);
    assert_eq!(reason, "Forbidden");
    assert_eq!(
        message,
        r#"pods "big" is forbidden: exceeded quota: q, requested: requests.cpu=400m, used: requests.cpu=700m, limited: requests.cpu=1"#
    );
    server.create_object(PODS_PATH, pod_with_cpu_request("two", "100m")).await;
    let (_, message) =
        server.post(PODS_PATH, pod_with_cpu_request("three", "100m")).await.expect_failure(403);
    assert!(message.contains("requested: pods=1, used: pods=2, limited: pods=2"), "{message}");
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("a")).await;
    assert!(
        server
            .post(DEPLOYMENTS_PATH, deployment_manifest("b"))
            .await
            .expect_failure(403)
            .1
            .contains("count/deployments.apps=1")
    );
    // A deleted pod no longer counts towards the quota.
    server.delete(&format!("{PODS_PATH}/two"), json!({"gracePeriodSeconds": 0})).await.expect_code(200);
    server.create_object(PODS_PATH, pod_with_cpu_request("three", "100m")).await;
}

#[tokio::test]
async fn quota_limits_updates_that_increase_usage() {
    let server = TestApiServer::new().await;
    let hard = json!({"services.nodeports": "1", "requests.storage": "3Gi"});
    server.create_object(QUOTAS_PATH, json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await;
    let services = "/api/v1/namespaces/default/services";
    let service = |name: &str, kind: &str| json!({"metadata": {"name": name}, "spec": {"type": kind, "ports": [{"port": 80}]}});
    server.create_object(services, service("a", "NodePort")).await;
    server.create_object(services, service("b", "ClusterIP")).await;
    let service_type_patch = |kind: &str| json!({"spec": {"type": kind}});
    let (_, message) = server
        .patch(&format!("{services}/b"), "merge", service_type_patch("NodePort"))
        .await
        .expect_failure(403);
    assert_eq!(
        message,
        "services \"b\" is forbidden: exceeded quota: q, requested: services.nodeports=1, used: services.nodeports=1, \
         limited: services.nodeports=1"
    );
    // Updates that do not increase usage are allowed, and lower usage makes room for others.
    server
        .patch(&format!("{services}/a"), "merge", json!({"metadata": {"labels": {"a": "b"}}}))
        .await
        .expect_code(200);
    server.patch(&format!("{services}/a"), "merge", service_type_patch("ClusterIP")).await.expect_code(200);
    server.patch(&format!("{services}/b"), "merge", service_type_patch("NodePort")).await.expect_code(200);
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let storage_request = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
    let mut claim = storage_request("1Gi");
    claim["metadata"] = json!({"name": "data"});
    claim["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
    server.create_object(claims, claim).await;
    let status_patch = json!({"status": {"phase": "Bound"}});
    server.patch(&format!("{claims}/data/status"), "merge", status_patch).await.expect_code(200);
    server.patch(&format!("{claims}/data"), "merge", storage_request("2Gi")).await.expect_code(200);
    let (_, message) =
        server.patch(&format!("{claims}/data"), "merge", storage_request("4Gi")).await.expect_failure(403);
    assert!(message.contains("requested: requests.storage=2Gi, used: requests.storage=2Gi"), "{message}");
}

#[tokio::test]
async fn claims_are_charged_when_they_enter_the_scope_of_a_quota() {
    let server = TestApiServer::new().await;
    let _controllers = server.run_controllers();
    let scope = json!({"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"]});
    let spec =
        json!({"hard": {"persistentvolumeclaims": "1"}, "scopeSelector": {"matchExpressions": [scope]}});
    server.create_object(QUOTAS_PATH, json!({"metadata": {"name": "q"}, "spec": spec})).await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let claim = |name: &str, class: &str| {
        json!({"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "",
            "volumeAttributesClassName": class, "resources": {"requests": {"storage": "1Gi"}}}})
    };
    for name in ["a", "b"] {
        server.create_object(claims, claim(name, "tin")).await;
    }
    let quota_path = format!("{QUOTAS_PATH}/q");
    server.wait_for(&quota_path, |quota| quota.body["status"]["used"]["persistentvolumeclaims"] == "0").await;
    let status = json!({"status": {"currentVolumeAttributesClassName": "gold"}});
    server.patch(&format!("{claims}/a/status"), "merge", status.clone()).await.expect_code(200);
    server.wait_for(&quota_path, |quota| quota.body["status"]["used"]["persistentvolumeclaims"] == "1").await;
    server.patch(&format!("{claims}/b/status"), "merge", status).await.expect_failure(403);
    server.post(claims, claim("c", "gold")).await.expect_failure(403);
}

#[tokio::test]
async fn quota_counts_the_devices_of_resource_claims() {
    const GPUS: &str = "gpu.deviceclass.resource.k8s.io/devices";
    let server = TestApiServer::new().await;
    let _controllers = server.run_controllers();
    server
        .create_object(QUOTAS_PATH, json!({"metadata": {"name": "q"}, "spec": {"hard": {GPUS: "3"}}}))
        .await;
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let claim = |name: &str| {
        let request = json!({"name": "r", "exactly": {"deviceClassName": "gpu", "count": 2}});
        json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}})
    };
    server.create_object(claims, claim("a")).await;
    server.post(claims, claim("b")).await.expect_failure(403);
    let quota_path = format!("{QUOTAS_PATH}/q");
    server.wait_for(&quota_path, |quota| quota.body["status"]["used"][GPUS] == "2").await;
    server.delete(&format!("{claims}/a"), Value::Null).await.expect_code(200);
    server.wait_for(&quota_path, |quota| quota.body["status"]["used"][GPUS] == "0").await;
}

#[tokio::test]
async fn concurrent_requests_cannot_exceed_a_quota() {
    let server = TestApiServer::new().await;
    server
        .create_object(QUOTAS_PATH, json!({"metadata": {"name": "q"}, "spec": {"hard": {"configmaps": "5"}}}))
        .await;
    let requests = (0..20).map(|i| server.post(CONFIG_MAPS_PATH, config_map_manifest(&format!("m{i}"), "x")));
    let responses = futures::future::join_all(requests).await;
    assert_eq!(responses.iter().filter(|response| response.code == 201).count(), 5);
}

#[tokio::test]
async fn pod_security_levels_deny_and_warn() {
    let server = TestApiServer::new().await;
    let level = |mode: &str, level: &str| json!({"metadata": {"labels": {format!("pod-security.kubernetes.io/{mode}"): level}}});
    let namespace_path = "/api/v1/namespaces/default";
    server.patch(namespace_path, "merge", level("warn", "restricted")).await.expect_code(200);
    let response = server.post(DEPLOYMENTS_PATH, deployment_manifest("web")).await;
    let warning = response.headers[header::WARNING].to_str().unwrap().to_owned();
    assert!(
        warning.contains("would violate PodSecurity \\\"restricted:latest\\\": allowPrivilegeEscalation"),
        "{warning}"
    );
    response.expect_code(201);
    server.patch(namespace_path, "merge", level("enforce", "baseline")).await.expect_code(200);
    let mut host_network_pod = pod_manifest("bold");
    host_network_pod["spec"]["hostNetwork"] = true.into();
    let (_, message) = server.post(PODS_PATH, host_network_pod).await.expect_failure(403);
    assert_eq!(
        message,
        r#"pods "bold" is forbidden: violates PodSecurity "baseline:latest": host namespaces (hostNetwork=true)"#
    );
    server.create_object(PODS_PATH, pod_manifest("meek")).await;
}

#[tokio::test]
async fn disruption_budget_limits_evictions() {
    let server = TestApiServer::new().await;
    for name in ["a", "b"] {
        let mut pod = pod_manifest(name);
        pod["metadata"]["labels"] = json!({"app": "web"});
        pod["spec"]["nodeName"] = "n1".into();
        server.create_object(PODS_PATH, pod).await;
        let status =
            json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        server.patch(&format!("{PODS_PATH}/{name}/status"), "merge", status).await.expect_code(200);
    }
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"metadata": {"name": "b"}, "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    server.create_object(budgets, budget).await;
    let evict = async |name: &str| {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        server.post(&format!("{PODS_PATH}/{name}/eviction"), eviction).await
    };
    // The disruption controller has not set the budget's status yet.
    let response = evict("a").await;
    assert_eq!(response.headers[header::RETRY_AFTER], "10");
    assert_eq!(response.expect_failure(429).0, "TooManyRequests");
    let status_patch = json!({"status": {"observedGeneration": 1, "currentHealthy": 2, "desiredHealthy": 1, "expectedPods": 2, "disruptionsAllowed": 1}});
    server.patch(&format!("{budgets}/b/status"), "merge", status_patch).await.expect_code(200);
    evict("a").await.expect_code(201);
    let pod = server.get(&format!("{PODS_PATH}/a")).await.expect_code(200);
    assert!(pod["metadata"]["deletionTimestamp"].is_string(), "the kubelet terminates the pod");
    let condition = &pod["status"]["conditions"][1];
    assert_eq!(
        (&condition["type"], &condition["reason"]),
        (&json!("DisruptionTarget"), &json!("EvictionByEvictionAPI"))
    );
    let error = evict("b").await.expect_code(429);
    assert_eq!(error["message"], "Cannot evict pod as it would violate the pod's disruption budget.");
    assert_eq!(
        error["details"]["causes"][0]["message"],
        "The disruption budget b needs 1 healthy pods and has 2 currently"
    );
}

#[tokio::test]
async fn certificate_approval_requires_permission_for_the_signer() {
    let server = TestApiServer::new().await;
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let request = json!({"metadata": {"name": "eve"}, "spec": {"username": "another user", "usages": ["client auth"],
        "request": "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K", "signerName": "example.com/mine"}});
    let created_request = server.create_object(requests, request).await;
    assert_eq!(created_request["spec"]["username"], "system:admin");
    let mut request_with_approval = created_request.clone();
    request_with_approval["status"] = json!({"conditions": [{"type": "Approved", "status": "True", "reason": "Trusted"}], "certificate": "eA=="});
    let updated_request =
        server.put(&format!("{requests}/eve/approval"), request_with_approval.clone()).await.expect_code(200);
    assert_eq!(updated_request["status"]["conditions"][0]["type"], "Approved");
    assert!(updated_request["status"]["conditions"][0]["lastUpdateTime"].is_string());
    assert!(updated_request["status"]["certificate"].is_null(), "an approver signs nothing");
    // The permission to update the `approval` subresource is not enough: approval also needs permission for
    // the signer.
    let role = json!({"metadata": {"name": "clerk"}, "rules": [{"apiGroups": ["certificates.k8s.io"],
        "resources": ["certificatesigningrequests/approval"], "verbs": ["update"]}]});
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    server.create_object(&format!("{rbac}/clusterroles"), role).await;
    let binding = json!({"metadata": {"name": "clerk"}, "roleRef": {"kind": "ClusterRole", "name": "clerk"},
        "subjects": [{"kind": "User", "name": "adam"}]});
    server.create_object(&format!("{rbac}/clusterrolebindings"), binding).await;
    let mut approval_request = super::admin_request(
        Method::PUT,
        &format!("{requests}/eve/approval"),
        Body::from(request_with_approval.to_string()),
    );
    approval_request.headers_mut().insert(header::CONTENT_TYPE, "application/json".parse().unwrap());
    approval_request.extensions_mut().insert(User { name: "adam".into(), ..User::default() });
    let (_, message) = server.send_request(approval_request).await.expect_failure(403);
    assert!(
        message.contains(r#"user not permitted to approve requests with signerName "example.com/mine""#),
        "{message}"
    );
}

fn warning_headers(response: &ApiResponse) -> Vec<String> {
    let headers = response.headers.get_all(header::WARNING).iter();
    headers.map(|value| value.to_str().unwrap().replace("\\\"", "'")).collect()
}

#[tokio::test]
async fn pod_security_labels_of_namespaces_are_validated() {
    let server = TestApiServer::new().await;
    let namespaces = "/api/v1/namespaces";
    let level = |name: &str| json!({"metadata": {"name": "shop", "labels": {"pod-security.kubernetes.io/enforce": name}}});
    let (_, message) = server.post(namespaces, level("foo")).await.expect_failure(422);
    assert_eq!(
        message,
        "Namespace \"shop\" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"foo\": \
         must be one of privileged, baseline, restricted"
    );
    server.create_object(namespaces, level("baseline")).await;
    for name in ["a", "b"] {
        server.create_object("/api/v1/namespaces/shop/pods", pod_manifest(name)).await;
    }
    let path = format!("{namespaces}/shop");
    let restricted_response = server.patch(&format!("{path}?dryRun=All"), "merge", level("restricted")).await;
    assert_eq!(
        warning_headers(&restricted_response),
        [
            "299 - \"existing pods in namespace 'shop' violate the new PodSecurity enforce level 'restricted:latest'\"",
            "299 - \"a (and 1 other pod): allowPrivilegeEscalation != false, unrestricted capabilities, \
             runAsNonRoot != true, seccompProfile\"",
        ]
    );
    let privileged_response = server.patch(&path, "merge", level("privileged")).await;
    assert_eq!(warning_headers(&privileged_response), Vec::<String>::new());
    privileged_response.expect_code(200);
}

#[tokio::test]
async fn ingress_without_a_class_gets_the_default_class() {
    let server = TestApiServer::new().await;
    let group = "/apis/networking.k8s.io/v1";
    let class = json!({"metadata": {"name": "web", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}},
        "spec": {"controller": "example.com/web"}});
    server.create_object(&format!("{group}/ingressclasses"), class).await;
    let ingress = |name: &str, annotations: Value| {
        let service = json!({"service": {"name": "web", "port": {"number": 80}}});
        json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"defaultBackend": service}})
    };
    let ingresses = format!("{group}/namespaces/default/ingresses");
    assert_eq!(
        server.create_object(&ingresses, ingress("a", json!({}))).await["spec"]["ingressClassName"],
        "web"
    );
    let annotated_ingress = ingress("b", json!({"kubernetes.io/ingress.class": "other"}));
    assert_eq!(
        server.create_object(&ingresses, annotated_ingress).await["spec"].get("ingressClassName"),
        None
    );
}

#[tokio::test]
async fn likely_mistakes_and_deprecated_kinds_cause_warnings() {
    let server = TestApiServer::new().await;
    let mut pod_with_duplicate_variable = pod_manifest("a");
    pod_with_duplicate_variable["spec"]["containers"][0]["env"] =
        json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]);
    let warnings = warning_headers(&server.post(PODS_PATH, pod_with_duplicate_variable).await);
    let expected_warning =
        "spec.containers[0].env[1]: hides previous definition of 'A', which may be dropped when using apply";
    assert_eq!(warnings, [format!("299 - \"{expected_warning}\"")]);
    let warnings = warning_headers(&server.get("/api/v1/namespaces/default/endpoints").await);
    assert_eq!(
        warnings,
        ["299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\""]
    );
}

#[tokio::test]
async fn admission_comes_before_the_refusal_of_a_resource_version() {
    let server = TestApiServer::new().await;
    let mut pod = pod_manifest("web");
    pod["metadata"]["resourceVersion"] = "7".into();
    let (_, message) = server.post(PODS_PATH, pod.clone()).await.expect_failure(400);
    assert_eq!(message, "resourceVersion should not be set on objects to be created");
    let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    server.patch("/api/v1/namespaces/default", "merge", labels).await.expect_code(200);
    server.post(PODS_PATH, pod).await.expect_failure(403);
}

#[tokio::test]
async fn limit_range_applies_to_the_expansion_of_a_claim_but_not_to_other_changes() {
    let server = TestApiServer::new().await;
    let class =
        json!({"metadata": {"name": "nas"}, "provisioner": "example.com/nas", "allowVolumeExpansion": true});
    server.create_object("/apis/storage.k8s.io/v1/storageclasses", class).await;
    let claims_path = "/api/v1/namespaces/default/persistentvolumeclaims";
    let claim = json!({"metadata": {"name": "data"}, "spec": {"storageClassName": "nas",
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    server.create_object(claims_path, claim).await;
    let path = format!("{claims_path}/data");
    server
        .patch(&format!("{path}/status"), "merge", json!({"status": {"phase": "Bound"}}))
        .await
        .expect_code(200);
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "PersistentVolumeClaim",
        "min": {"storage": "2Gi"}, "max": {"storage": "5Gi"}}]}});
    server.create_object("/api/v1/namespaces/default/limitranges", range).await;

    server.patch(&path, "merge", json!({"metadata": {"labels": {"app": "web"}}})).await.expect_code(200);
    let size_patch = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
    server.patch(&path, "merge", size_patch("5Gi")).await.expect_code(200);
    let (_, message) = server.patch(&path, "merge", size_patch("6Gi")).await.expect_failure(403);
    assert!(message.ends_with("per PersistentVolumeClaim is 5Gi, but request is 6Gi"), "{message}");
}

#[tokio::test]
async fn pod_outside_a_later_limit_range_can_be_debugged() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let range =
        json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Pod", "max": {"cpu": "1"}}]}});
    server.create_object("/api/v1/namespaces/default/limitranges", range).await;
    server.post(PODS_PATH, pod_manifest("b")).await.expect_failure(403);
    let patch = json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "busybox"}]}});
    server.patch(&format!("{PODS_PATH}/a/ephemeralcontainers"), "merge", patch).await.expect_code(200);
}
