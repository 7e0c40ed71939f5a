//! A cluster that was switched off for longer than its certificates are valid.

use tests::{NodeClocks, TestCluster};

use crate::state::certificates::wait_for_strictly_valid_certificates;

const NODES: [usize; 3] = [1, 2, 3];
const SHUTDOWN_SECONDS: i64 = 400 * 24 * 3600;

/// kubectl does not use the C library, so it has the machine's time, at which the certificates of the past have expired.
/// The API client of the tests has the same problem.
fn wait_for_kubectl(cluster: &TestCluster, arguments: &str) -> String {
    let (program, kubeconfig) = (tests::NEWEST_KUBECTL, "/var/lib/bramble/kubeconfig");
    let line =
        format!("timeout 60 {program} --kubeconfig {kubeconfig} --insecure-skip-tls-verify {arguments}");
    cluster.wait_for_success(1, &line)
}

/// Checks the API, new pods on all nodes, `exec`, and the tokens of old and new pods.
fn check_cluster_works(cluster: &TestCluster, name: &str) {
    for node in NODES {
        cluster.wait_for_healthy_agent(node);
    }
    let manifest = serde_json::json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}},
            "spec": {"containers": [{"name": "main", "image": "bramble/curl", "command": ["sleep", "9999"]}]},
        }},
    });
    cluster.write_file("clients.json", &manifest.to_string());
    wait_for_kubectl(cluster, "apply -f clients.json");
    wait_for_kubectl(cluster, &format!("wait --for=jsonpath={{.status.numberReady}}=3 daemonset/{name}"));
    wait_for_kubectl(cluster, "wait --for=condition=Ready nodes --all");
    let request =
        r#"curl -skf -H "Authorization: Bearer $(cat /var/run/secrets/*/*/token)" https://10.0.0.1/api"#;
    for pod in wait_for_kubectl(cluster, "get pods -l app -o name").lines() {
        wait_for_kubectl(cluster, &format!("exec {pod} -- sh -c '{request}'"));
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_renews_its_certificates_after_400_days_without_power() {
    let cluster = TestCluster::not_started("long-shutdown");
    let clocks = NodeClocks::install(&cluster, NODES.len());
    let set_clocks = |offset| NODES.iter().for_each(|node| clocks.set_offset(*node, offset));
    let run_on_all = |action| NODES.iter().for_each(|node| cluster.run_node_actions(*node, action));
    // The cluster begins in the past, so that clients with the machine's time can check its last certificates.
    set_clocks(-2 * SHUTDOWN_SECONDS);
    cluster.start_nodes("--nodes 3 --no-enable", "");
    cluster.run(1, "kube-config enable-master");
    for node in [2, 3] {
        cluster.run(node, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    }
    cluster.wait_for_three_voters(1);
    wait_for_kubectl(&cluster, "create cronjob minute --image=busybox --schedule '* * * * *' -- true");
    check_cluster_works(&cluster, "new");
    let error = cluster.expect_failure(1, "kubectl get nodes");
    assert!(error.contains("certificate has expired"), "the clocks are not shifted: {error}");

    run_on_all("--kill");
    set_clocks(-SHUTDOWN_SECONDS);
    run_on_all("--start");
    check_cluster_works(&cluster, "right-time-at-boot");

    // A board without a battery boots with the time of its shutdown, until a time server answers.
    run_on_all("--kill");
    run_on_all("--start");
    cluster.wait_for_healthy_agent(1);
    let correction_time = sys::unix_now();
    set_clocks(0);
    check_cluster_works(&cluster, "time-corrected-later");
    for node in NODES {
        wait_for_strictly_valid_certificates(&cluster, node);
    }
    cluster.wait_until("the CronJob succeeds after half a million missed runs", |cluster| {
        let time = wait_for_kubectl(cluster, "get cronjob minute -o jsonpath={.status.lastSuccessfulTime}");
        (time.parse::<k8s_openapi::jiff::Timestamp>().ok()?.as_second() >= correction_time).then_some(())
    });
    cluster.wait_for_success(1, "kubectl get nodes");
}
