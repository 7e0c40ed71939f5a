//! Nodes that join with wrong and with right secrets, and API requests without valid credentials or content.

use tests::TestCluster;

use crate::state::certificates::wait_for_strictly_valid_certificates;

#[test]
fn joins_and_requests_are_authenticated() {
    let cluster = TestCluster::start("trust", "--nodes 3 --no-enable");
    let node1_address = cluster.node_address(1);
    check_errors_without_cluster(&cluster, &node1_address);
    cluster.run(1, "kube-config enable-master && kubectl get --raw /readyz");
    let error = cluster.expect_failure(1, "kube-config enable-master");
    assert!(error.contains("already") && error.contains("disable-node"), "{error}");
    check_unauthorized_requests(&cluster, &node1_address);
    wait_for_strictly_valid_certificates(&cluster, 1);
    check_joins(&cluster, &node1_address);
    check_invalid_requests(&cluster);
}

fn check_errors_without_cluster(cluster: &TestCluster, node1_address: &str) {
    cluster.wait_until("agents answer", |cluster| {
        (1..=3).all(|n| cluster.try_run(n, "kube-config info").stdout.contains("role: none")).then_some(())
    });
    let error = cluster.expect_failure(2, "kube-config enable-worker 127.0.0.1");
    assert!(error.contains("127.0.0.1 is this node itself"), "{error}");
    let error = cluster.expect_failure(2, "kube-config enable-worker 300.1.2.3");
    assert!(error.contains("300.1.2.3"), "{error}");
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {node1_address}"));
    assert!(error.contains("no Bramble node answers") && error.contains("enable-master"), "{error}");
    // A port that is in use is reported before anything is changed.
    let line = "python3 -m http.server 6443 >/dev/null 2>&1 & pid=$!; \
        until ss -ltn | grep -q :6443; do :; done; kube-config enable-master; code=$?; \
        kill $pid; wait $pid; exit $code";
    let error = cluster.expect_failure(1, line);
    assert!(error.contains("6443") && error.contains("in use"), "{error}");
    assert!(cluster.run(1, "kube-config info").contains("role: none"));
}

fn check_unauthorized_requests(cluster: &TestCluster, node1_address: &str) {
    let http_status =
        |args: &str| cluster.run("lan", &format!("curl -sk -o /dev/null -w '%{{http_code}}' {args}"));
    assert_eq!(http_status(&format!("https://{node1_address}:6443/api/v1/pods")), "401");
    assert_eq!(
        http_status(&format!("-H 'Authorization: Bearer nonsense' https://{node1_address}:6443/api/v1/pods")),
        "401"
    );
    assert_eq!(http_status(&format!("https://{node1_address}:6443/healthz")), "200");
    assert_eq!(http_status(&format!("https://{node1_address}:10250/pods")), "401");
    // Each subresource of the node gives access to its own endpoints of the kubelet.
    for (subresource, allowed_paths) in [
        ("metrics", &["/metrics/cadvisor", "/metrics/resource", "/metrics/probes", "/metrics"][..]),
        ("healthz", &["/healthz"]),
        ("pods", &["/pods", "/runningpods/"]),
        ("configz", &["/configz"]),
        ("log", &["/logs/"]),
        ("proxy", &["/healthz", "/pods", "/configz"]),
    ] {
        let script = "kubectl create serviceaccount NAME; kubectl create clusterrole NAME --verb=get --resource=nodes/NAME; \
            kubectl create clusterrolebinding NAME --clusterrole=NAME --serviceaccount=default:NAME";
        cluster.run(1, &script.replace("NAME", subresource));
        let token = cluster.run(1, &format!("kubectl create token {subresource}"));
        let other_paths = ["/metrics", "/healthz", "/pods", "/configz", "/logs/", "/exec/a/b/c"];
        for path in other_paths.iter().filter(|path| !allowed_paths.contains(path)).chain(allowed_paths) {
            let args =
                format!("-H 'Authorization: Bearer {}' https://{node1_address}:10250{path}", token.trim());
            let expected = if allowed_paths.contains(path) { "200" } else { "403" };
            assert_eq!(http_status(&args), expected, "{path} with nodes/{subresource}");
        }
    }
    // A node's certificate does not give administrator access.
    let line = "curl -s --cacert /var/lib/bramble/pki/ca.crt --cert /var/lib/bramble/pki/node.crt \
        --key /var/lib/bramble/pki/node.key -o /dev/null -w '%{http_code}' -X DELETE https://127.0.0.1:6443/api/v1/namespaces/default";
    assert_eq!(cluster.run(1, line), "403");
    // The status page is read-only.
    assert_eq!(http_status(&format!("-X POST http://{node1_address}:8080/")), "405");
}

fn check_joins(cluster: &TestCluster, node1_address: &str) {
    // The card of this node was created with a different cluster secret.
    cluster.run(2, "sed -i 's/^cluster_secret.*/cluster_secret = \"00000000000000000000000000000000\"/' /etc/bramble/config.toml");
    cluster.run_node_actions(2, "--restart-agent");
    cluster.wait_until("the agent is back", |cluster| {
        (cluster.try_run(2, "kube-config info").stdout.contains("role: none")).then_some(())
    });
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {node1_address}"));
    assert!(error.contains("secret"), "{error}");
    assert!(cluster.run(2, "kube-config info").contains("role: none"));
    // The node can still join with a token.
    let token = cluster.run(1, "kube-config token");
    let wrong_token = format!("{}x", token.trim());
    let error = cluster
        .expect_failure(2, &format!("kube-config enable-worker {node1_address} --token {wrong_token}"));
    assert!(error.contains("secret"), "{error}");
    cluster.run(2, &format!("kube-config enable-worker {node1_address} --token {}", token.trim()));
    // Another program uses the API's port on this host, so it is not a Bramble node.
    cluster.run("lan", "cd /tmp && nohup python3 -m http.server 6443 >/dev/null 2>&1 & true");
    let lan_address = format!("{}.1", node1_address.rsplit_once('.').expect("an address").0);
    cluster.wait_until("the web server listens", |cluster| {
        (cluster.try_run("lan", &format!("curl -s -o /dev/null http://{lan_address}:6443/")).code == 0)
            .then_some(())
    });
    let error = cluster.expect_failure(3, &format!("kube-config enable-worker {lan_address}"));
    assert!(error.contains("not a Bramble master"), "{error}");
    // A node can also join through a node that is not the master.
    let node2_address = cluster.node_address(2);
    cluster.run(3, &format!("kube-config enable-worker {node2_address}"));
    cluster.wait_for_output(1, "kubectl get nodes --no-headers | grep -c ' Ready '", "3", 60);
    cluster.run(3, "kube-config disable-node");
    assert!(cluster.run(3, "kube-config info").contains("role: none"));
    cluster.wait_until("the node is gone", |cluster| {
        (!cluster.run(1, "kubectl get nodes").contains("node3")).then_some(())
    });
}

fn check_invalid_requests(cluster: &TestCluster) {
    cluster.write_file("bad.yaml", "this: is: not: yaml");
    let error = cluster.expect_failure(1, "kubectl apply -f /root/bad.yaml");
    assert!(error.contains("error"), "{error}");
    cluster.write_file(
        "bad.yaml",
        "apiVersion: v1\nkind: Pod\nmetadata: {name: Bad_Name}\nspec: {containers: []}",
    );
    let error = cluster.expect_failure(1, "kubectl create -f /root/bad.yaml");
    assert!(
        error.contains("is invalid") && error.contains("Bad_Name") && error.contains("spec.containers"),
        "{error}"
    );
    // The API server refuses a body of 100 MB and keeps running.
    let line = "head -c 100000000 /dev/zero | curl -s --http1.1 --cacert /var/lib/bramble/pki/ca.crt \
        --cert /var/lib/bramble/pki/node.crt --key /var/lib/bramble/pki/node.key -H 'Content-Type: application/json' \
        -w '%{http_code}' -X POST --data-binary @- https://127.0.0.1:6443/api/v1/nodes";
    let output = cluster.try_run(1, line).stdout;
    assert!(output.contains("RequestEntityTooLarge") && output.ends_with("413"), "{output}");
    cluster.run(1, "(printf '{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"metadata\":{\"name\":\"big\"},\"data\":{\"a\":\"'; head -c 20000000 /dev/zero | tr '\\0' x; printf '\"}}') > /root/big.json");
    let error = cluster.expect_failure(1, "kubectl create -f /root/big.json");
    assert!(error.contains("RequestEntityTooLarge"), "{error}");
    cluster.run(1, "kubectl get nodes");
}
