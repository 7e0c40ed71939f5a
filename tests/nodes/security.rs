//! Encryption of Secrets on disk, replacement of the CA, and revocation of a stolen node.

use tests::TestCluster;

/// `correct-horse-battery` as it appears in a Secret's JSON.
const ENCODED_PASSWORD: &str = "Y29ycmVjdC1ob3JzZS1iYXR0ZXJ5";

/// Whether the cluster's state on a node's disk contains this text.
fn state_contains(cluster: &TestCluster, node: usize, text: &str) -> bool {
    let output = cluster.try_run(node, &format!("grep -rqaF {text} /var/lib/bramble/raft && echo found"));
    output.stdout.contains("found")
}

fn wait_for_key_status(cluster: &TestCluster, node: usize, text: &str) {
    cluster.wait_for_output(node, "kube-config info", text, 60);
}

#[test]
fn stolen_node_loses_all_access() {
    let cluster = TestCluster::start("security", "--nodes 3");
    cluster.wait_for_three_voters(1);
    let (admin, thief) = cluster.two_followers();
    cluster.copy_kubeconfig_to(admin);
    cluster.run(admin, "kubectl create secret generic db --from-literal=password=correct-horse-battery");
    cluster.run(admin, "kubectl create configmap visible --from-literal=text=plain-text-in-a-configmap");
    for node in 1..=3 {
        wait_for_key_status(&cluster, node, "keys: Secrets are encrypted");
        // A write is acknowledged when two of the three nodes have it.
        cluster.wait_until(&format!("node {node} has the ConfigMap on its disk"), 30, |cluster| {
            state_contains(cluster, node, "plain-text-in-a-configmap").then_some(())
        });
        assert!(!state_contains(&cluster, node, ENCODED_PASSWORD), "node {node}");
        assert!(!state_contains(&cluster, node, "'PRIVATE KEY'"), "node {node}");
    }
    let secret = "kubectl get secret db -o jsonpath={.data.password}";
    assert_eq!(cluster.run(admin, secret), ENCODED_PASSWORD);

    // The thief keeps the node's certificate, and a kubeconfig that was on the card.
    let request = "curl -sk --cert /var/lib/bramble/pki/node.crt --key /var/lib/bramble/pki/node.key \
        -o /dev/null -w '%{http_code}' https://127.0.0.1:6443/api/v1/nodes";
    assert_eq!(cluster.run(thief, request), "200");
    let watch = request.replace("/nodes", "/nodes?watch=true").replace("-o /dev/null", "-N -o /root/events");
    cluster.run(
        thief,
        &format!("setsid sh -c '{}; touch /root/closed' >/dev/null 2>&1 & true", watch.replace('\'', "\"")),
    );
    cluster.wait_for_output(thief, "cat /root/events", "ADDED", 10);
    let old_kubeconfig = cluster.run(admin, "kube-config kubeconfig --print");
    cluster.run(thief, &format!("cat > /root/old-kubeconfig <<'E'\n{old_kubeconfig}\nE"));
    cluster.run(thief, "kubectl --kubeconfig /root/old-kubeconfig get nodes");
    let old_ca = cluster.run(admin, "cat /var/lib/bramble/pki/ca.crt");

    let output = cluster.run(admin, &format!("kube-config revoke-node node{thief}"));
    assert!(output.contains("is no longer a member") && output.contains("are being replaced"), "{output}");
    cluster.wait_for_output(thief, "ls /root", "closed", 5);
    let thief_name = format!("node{thief}");
    assert!(!cluster.run(admin, "kubectl get nodes").contains(&thief_name));
    assert_eq!(cluster.run(thief, request), "401");
    let error = cluster.expect_failure(admin, &format!("kube-config revoke-node node{thief}"));
    assert!(error.contains("not a member"), "{error}");

    // The other nodes get a new CA, which the old kubeconfig does not match. Their own still work.
    let new_ca = cluster.wait_until("the CA is replaced", 240, |cluster| {
        let trusted_cas = cluster.run(admin, "cat /var/lib/bramble/pki/ca.crt");
        let is_replaced = trusted_cas != old_ca && trusted_cas.matches("BEGIN CERTIFICATE").count() == 1;
        is_replaced.then_some(trusted_cas)
    });
    wait_for_key_status(&cluster, admin, "keys: Secrets are encrypted");
    cluster.expect_failure(thief, "kubectl --kubeconfig /root/old-kubeconfig get nodes");
    assert_eq!(cluster.run(admin, secret), ENCODED_PASSWORD);
    cluster.wait_for_output(admin, "kubectl get nodes --no-headers | grep -c ' Ready '", "2", 30);
    let pod_ca = "kubectl get configmap kube-root-ca.crt -o jsonpath='{.data.ca\\.crt}'";
    cluster.wait_for_output(admin, pod_ca, new_ca.trim(), 30);

    // Neither the secret of the cards nor an old token is enough to join again.
    cluster.run(thief, "kube-config disable-node --force");
    let address = cluster.node_address(admin);
    let error = cluster.expect_failure(thief, &format!("kube-config enable-worker {address}"));
    assert!(error.contains("kube-config token"), "{error}");
    let leader = cluster.wait_until("a leader", 20, |cluster| cluster.leader_name(admin));
    let token = cluster.run(leader.trim_start_matches("node"), "kube-config token");
    cluster.run(thief, &format!("kube-config enable-worker {address} --token {}", token.trim()));
}

#[test]
fn ca_and_storage_keys_are_replaced_while_pods_run() {
    let cluster = TestCluster::start("rotation", "--nodes 2");
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=2");
    cluster.wait_for_deployment("web", 2);
    let pods = cluster.running_pod_names("app=web");
    wait_for_key_status(&cluster, 1, "keys: Secrets are encrypted");
    cluster.run(1, "kubectl create secret generic db --from-literal=password=correct-horse-battery");
    let key_ids = "grep -o '\"id\": \"[0-9a-f]*\"' /var/lib/bramble/pki/storage-keys.json | wc -l";
    assert_eq!(cluster.run(1, key_ids).trim(), "1");
    cluster.run(1, "kube-config rotate-keys");
    cluster.wait_for_output(2, key_ids, "2", 60);

    // A kubeconfig on another machine works until the old CA is dropped.
    let old_kubeconfig = cluster.run(1, "kube-config kubeconfig --print");
    cluster.run(2, &format!("cat > /root/old-kubeconfig <<'E'\n{old_kubeconfig}\nE"));
    // Not only voters can start a rotation, but they need the CA.
    let error = cluster.expect_failure(2, "kube-config rotate-ca");
    assert!(error.contains("voters"), "{error}");
    cluster.run(1, "kube-config rotate-ca");
    let error = cluster.expect_failure(1, "kube-config rotate-ca");
    assert!(error.contains("already being replaced"), "{error}");
    for node in [1, 2] {
        wait_for_key_status(&cluster, node, "the CA was replaced, the old one is valid until");
    }
    cluster.run(2, "kubectl --kubeconfig /root/old-kubeconfig get nodes");
    cluster.run(1, "kubectl get nodes");
    cluster.run(1, "kube-config rotate-ca --finish");
    cluster.wait_until("the old CA is dropped", 60, |cluster| {
        let output = cluster.try_run(2, "kubectl --kubeconfig /root/old-kubeconfig get nodes");
        (output.code != 0).then_some(())
    });
    cluster.wait_for_output(1, "kubectl get nodes --no-headers | grep -c ' Ready '", "2", 60);
    assert_eq!(cluster.run(1, "kubectl exec deploy/web -- echo works").trim(), "works");
    assert_eq!(cluster.running_pod_names("app=web"), pods);
    // Everything still works after a restart, so all files are consistent.
    cluster.run_node_actions(2, "--restart-agent");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_output(1, "kubectl get secret db -o yaml", ENCODED_PASSWORD, 60);
    cluster.wait_for_output(1, "kubectl get nodes --no-headers | grep -c ' Ready '", "2", 60);
}

#[test]
fn status_pages_can_require_a_token() {
    let cluster = TestCluster::start("page-token", "--nodes 1");
    cluster.run(1, "sed -i '1i status_page.anonymous = false' /etc/bramble/config.toml");
    cluster.run_node_actions(1, "--kill-agent");
    let request = "curl -s -o /dev/null -w '%{http_code}' http://127.0.0.1:8080/api/status";
    cluster.wait_for_output(1, request, "401", 20);
    cluster.run(
        1,
        "kubectl create serviceaccount viewer; kubectl create serviceaccount guest; \
         kubectl create clusterrolebinding viewer --clusterrole=view --serviceaccount=default:viewer",
    );
    for (account, status) in [("viewer", "200"), ("guest", "401")] {
        let header = format!("-H \"Authorization: Bearer $(kubectl create token {account})\"");
        assert_eq!(cluster.run(1, &format!("{request} {header}")), status, "{account}");
    }
    assert_eq!(cluster.run(1, "curl -s http://127.0.0.1:8080/healthz"), "ok\n");
}
