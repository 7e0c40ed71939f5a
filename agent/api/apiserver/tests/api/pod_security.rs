//! Tests of the Pod Security levels that a namespace sets.

use super::*;

/// Sets labels such as `enforce: baseline` of the namespace `default`.
async fn set_pod_security_labels(server: &TestApiServer, labels: &[(&str, &str)]) {
    let labels: serde_json::Map<String, Value> = labels
        .iter()
        .map(|(name, value)| (format!("pod-security.kubernetes.io/{name}"), json!(value)))
        .collect();
    let patch = json!({"metadata": {"labels": labels}});
    server.patch("/api/v1/namespaces/default", "merge", patch).await.expect_code(200);
}

async fn expect_violation(server: &TestApiServer, pod: Value, violation: &str) {
    let (_, message) = server.post(PODS_PATH, pod).await.expect_failure(403);
    assert_eq!(message, format!("pods \"web\" is forbidden: violates PodSecurity {violation}"));
}

fn has_warning(answer: &ApiResponse, text: &str) -> bool {
    let mut warnings = answer.headers.get_all(header::WARNING).iter();
    warnings.any(|warning| warning.to_str().unwrap().replace("\\\"", "\"").contains(text))
}

#[tokio::test]
async fn pods_are_checked_against_the_version_of_the_namespace() {
    let server = TestApiServer::new().await;
    let mut pod = pod_manifest("web");
    pod["spec"]["securityContext"] =
        json!({"sysctls": [{"name": "net.ipv4.tcp_rmem", "value": "4096 65536 65536"}]});
    set_pod_security_labels(&server, &[("enforce", "baseline"), ("enforce-version", "v1.31")]).await;
    expect_violation(&server, pod.clone(), r#""baseline:v1.31": forbidden sysctls (net.ipv4.tcp_rmem)"#)
        .await;
    set_pod_security_labels(&server, &[("enforce-version", "v1.32")]).await;
    server.create_object(PODS_PATH, pod).await;
}

#[tokio::test]
async fn baseline_forbids_unconfined_apparmor_profiles() {
    let server = TestApiServer::new().await;
    set_pod_security_labels(&server, &[("enforce", "baseline"), ("warn", "baseline")]).await;
    let mut pod = pod_manifest("web");
    pod["spec"]["securityContext"] = json!({"appArmorProfile": {"type": "Unconfined"}});
    let what = r#""baseline:latest": forbidden AppArmor profile"#;
    let profile = r#"(pod must not set AppArmor profile type to "Unconfined")"#;
    expect_violation(&server, pod, &format!("{what} {profile}")).await;
    // Old manifests have annotations instead.
    let annotation = "container.apparmor.security.beta.kubernetes.io/main";
    let mut old_pod = pod_manifest("web");
    old_pod["metadata"]["annotations"] = json!({annotation: "unconfined"});
    let profile =
        format!(r#"(annotation must not set AppArmor profile type to "{annotation}="unconfined"")"#);
    expect_violation(&server, old_pod.clone(), &format!("{what} {profile}")).await;
    let mut deployment = deployment_manifest("web");
    deployment["spec"]["template"]["metadata"]["annotations"] = old_pod["metadata"]["annotations"].clone();
    let answer = server.post(DEPLOYMENTS_PATH, deployment).await;
    assert!(
        has_warning(&answer, &format!("would violate PodSecurity {what} {profile}")),
        "{:?}",
        answer.headers
    );
    old_pod["metadata"]["annotations"][annotation] = "runtime/default".into();
    server.create_object(PODS_PATH, old_pod).await;
}

#[tokio::test]
async fn baseline_forbids_probes_and_hooks_of_other_hosts() {
    let server = TestApiServer::new().await;
    set_pod_security_labels(&server, &[("enforce", "baseline")]).await;
    let mut pod = pod_manifest("web");
    pod["spec"]["containers"][0]["livenessProbe"] = json!({"httpGet": {"port": 80, "host": "192.0.2.1"}});
    pod["spec"]["containers"][0]["lifecycle"] =
        json!({"preStop": {"httpGet": {"port": 80, "host": "192.0.2.2"}}});
    let violation = r#""baseline:latest": probe or lifecycle host (container "main" uses probe or lifecycle hosts "192.0.2.1", "192.0.2.2")"#;
    expect_violation(&server, pod.clone(), violation).await;
    // The check is new in v1.34.
    set_pod_security_labels(&server, &[("enforce-version", "v1.33")]).await;
    server.create_object(PODS_PATH, pod).await;
}

#[tokio::test]
async fn workloads_whose_pods_will_be_rejected_cause_a_warning() {
    let server = TestApiServer::new().await;
    set_pod_security_labels(&server, &[("enforce", "baseline")]).await;
    let mut deployment = deployment_manifest("web");
    deployment["spec"]["template"]["spec"]["hostNetwork"] = true.into();
    let answer = server.post(DEPLOYMENTS_PATH, deployment.clone()).await;
    let warning = r#"would violate PodSecurity "baseline:latest": host namespaces (hostNetwork=true)"#;
    assert!(has_warning(&answer, warning), "{:?}", answer.headers);
    answer.expect_code(201);
    set_pod_security_labels(&server, &[("warn", "privileged")]).await;
    deployment["metadata"]["name"] = "other".into();
    assert!(!has_warning(&server.post(DEPLOYMENTS_PATH, deployment).await, "PodSecurity"));
}

#[tokio::test]
async fn new_images_of_a_pod_must_meet_the_pod_security_level() {
    let server = TestApiServer::new().await;
    let mut pod = pod_manifest("web");
    pod["spec"]["hostNetwork"] = true.into();
    server.create_object(PODS_PATH, pod).await;
    set_pod_security_labels(&server, &[("enforce", "baseline")]).await;
    let path = format!("{PODS_PATH}/web");
    server.patch(&path, "merge", json!({"metadata": {"labels": {"a": "b"}}})).await.expect_code(200);
    let image = json!({"spec": {"containers": [{"name": "main", "image": "busybox:2"}]}});
    let (_, message) = server.patch(&path, "strategic-merge", image).await.expect_failure(403);
    assert!(message.contains("violates PodSecurity \"baseline:latest\": host namespaces"), "{message}");
}
