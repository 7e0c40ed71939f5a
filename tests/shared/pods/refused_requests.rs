//! Requests to the ports of a node without valid credentials or content.

use tests::TestCluster;

const NODE_CERTIFICATE: &str = "--cacert /var/lib/bramble/pki/ca.crt --cert /var/lib/bramble/pki/node.crt \
    --key /var/lib/bramble/pki/node.key";

/// Sends a request from a machine that is not a node.
fn http_status(cluster: &TestCluster, arguments: &str) -> String {
    cluster.run("lan", &format!("curl -sk -o /dev/null -w '%{{http_code}}' {arguments}"))
}

#[test]
fn requests_without_permission_are_refused() {
    let cluster = &TestCluster::shared("no-permission", "");
    let address = cluster.node_address(1);
    for (arguments, status) in [
        (format!("https://{address}:6443/api/v1/pods"), "401"),
        (format!("-H 'Authorization: Bearer nonsense' https://{address}:6443/api/v1/pods"), "401"),
        (format!("https://{address}:6443/healthz"), "200"),
        (format!("https://{address}:10250/pods"), "401"),
        // The status page is read-only.
        (format!("-X POST http://{address}:8080/"), "405"),
    ] {
        assert_eq!(http_status(cluster, &arguments), status, "{arguments}");
    }
    // A node's certificate does not give administrator access.
    let request = format!(
        "curl -s {NODE_CERTIFICATE} -o /dev/null -w '%{{http_code}}' -X DELETE \
         https://127.0.0.1:6443/api/v1/namespaces/no-permission"
    );
    assert_eq!(cluster.run(1, &request), "403");
}

#[test]
fn each_subresource_of_a_node_opens_its_own_endpoints_of_the_kubelet() {
    let cleanup = "kubectl delete clusterroles,clusterrolebindings -l test=kubelet-access";
    let cluster = &TestCluster::shared("kubelet-access", cleanup);
    let address = cluster.node_address(1);
    for (subresource, allowed_paths) in [
        ("metrics", &["/metrics/cadvisor", "/metrics/resource", "/metrics/probes", "/metrics"][..]),
        ("healthz", &["/healthz"]),
        ("pods", &["/pods", "/runningpods/"]),
        ("configz", &["/configz"]),
        ("log", &["/logs/"]),
        ("proxy", &["/healthz", "/pods", "/configz"]),
    ] {
        let objects = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: NAME}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: kubelet-access-NAME, labels: {test: kubelet-access}}
rules: [{apiGroups: [''], resources: [nodes/NAME], verbs: [get]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: kubelet-access-NAME, labels: {test: kubelet-access}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: kubelet-access-NAME}
subjects: [{kind: ServiceAccount, name: NAME, namespace: kubelet-access}]
";
        tests::pods::apply_manifest(cluster, &objects.replace("NAME", subresource));
        let token = cluster.run(1, &format!("kubectl create token {subresource}"));
        let other_paths = ["/metrics", "/healthz", "/pods", "/configz", "/logs/", "/exec/a/b/c"];
        for path in other_paths.iter().filter(|path| !allowed_paths.contains(path)).chain(allowed_paths) {
            let arguments =
                format!("-H 'Authorization: Bearer {}' https://{address}:10250{path}", token.trim());
            let expected = if allowed_paths.contains(path) { "200" } else { "403" };
            assert_eq!(http_status(cluster, &arguments), expected, "{path} with nodes/{subresource}");
        }
    }
}

#[test]
fn invalid_and_oversized_objects_are_refused() {
    let cluster = &TestCluster::shared("invalid-objects", "");
    cluster.write_file("bad.yaml", "this: is: not: yaml");
    let error = cluster.expect_failure(1, "kubectl apply -f bad.yaml");
    assert!(error.contains("error"), "{error}");
    cluster.write_file(
        "bad.yaml",
        "apiVersion: v1\nkind: Pod\nmetadata: {name: Bad_Name}\nspec: {containers: []}",
    );
    let error = cluster.expect_failure(1, "kubectl create -f bad.yaml");
    assert!(
        error.contains("is invalid") && error.contains("Bad_Name") && error.contains("spec.containers"),
        "{error}"
    );
    // The client gets the answer although it is still sending a body of 100 MB.
    let request = format!(
        "head -c 100000000 /dev/zero | curl -s --http1.1 {NODE_CERTIFICATE} -H 'Content-Type: application/json' \
         -w '%{{http_code}}' -X POST --data-binary @- https://127.0.0.1:6443/api/v1/nodes"
    );
    let output = cluster.try_run(1, &request).stdout;
    assert!(output.contains("RequestEntityTooLarge") && output.ends_with("413"), "{output}");
    let config_map = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "big"},
        "data": {"a": "x".repeat(20_000_000)}});
    cluster.write_file("big.json", &config_map.to_string());
    let error = cluster.expect_failure(1, "kubectl create -f big.json");
    assert!(error.contains("RequestEntityTooLarge"), "{error}");
    cluster.run(1, "kubectl get nodes");
}
