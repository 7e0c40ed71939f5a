//! Tests of the warning about the role labels of k3s.

use super::*;

const LABEL: &str = "node-role.kubernetes.io/control-plane";

fn warnings(response: &ApiResponse) -> String {
    assert!(response.code < 300, "{}", response.body);
    response.headers.get_all(header::WARNING).iter().map(|value| value.to_str().unwrap()).collect()
}

#[tokio::test]
async fn selector_with_the_value_of_k3s_gets_a_warning_until_a_node_has_it() {
    let server = TestApiServer::new().await;
    server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1", "labels": {LABEL: ""}}})).await;
    let create_pod = async |name: &str, value: &str| {
        let mut pod = pod_manifest(name);
        pod["spec"]["nodeSelector"] = json!({LABEL: value});
        warnings(&server.post(PODS_PATH, pod).await)
    };
    assert_eq!(create_pod("kubeadm", "").await, "");
    let warning = create_pod("k3s", "true").await;
    assert!(warning.contains(&format!("kubectl label node NAME {LABEL}=true --overwrite")), "{warning}");

    // A workload gets the warning once, with the change that adds the selector.
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("web")).await;
    let path = format!("{DEPLOYMENTS_PATH}/web");
    let selector = json!({"spec": {"template": {"spec": {"nodeSelector": {LABEL: "true"}}}}});
    let warning = warnings(&server.patch(&path, "merge", selector).await);
    assert!(warning.contains("spec.template.spec.nodeSelector: no node has the label"), "{warning}");
    assert_eq!(warnings(&server.patch(&path, "merge", json!({"spec": {"replicas": 7}})).await), "");

    let label = json!({"metadata": {"labels": {LABEL: "true"}}});
    server.patch("/api/v1/nodes/n1", "merge", label).await.expect_code(200);
    assert_eq!(create_pod("later", "true").await, "");
}
