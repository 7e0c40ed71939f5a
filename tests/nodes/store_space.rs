//! A cluster whose state reaches its quota, and whose disks then become full.

use tests::TestCluster;

const NODES: [usize; 3] = [1, 2, 3];
const FILLER: &str = "/var/lib/bramble/filler";

fn metric(cluster: &TestCluster, node: usize, name: &str) -> f64 {
    let metrics = cluster.run(node, "curl -s http://127.0.0.1:8080/metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} is not in\n{metrics}"))
}

/// Waits until a command is refused with this reason.
fn wait_for_refusal(cluster: &TestCluster, command: &str, reason: &str) {
    cluster.wait_for_output(1, &format!("{command} 2>&1 || true"), reason, 60);
}

#[test]
fn reads_and_deletions_work_at_the_quota_and_on_full_disks() {
    let cluster = &TestCluster::start("space", "--nodes 3 --memory 256M --disk 512M");
    cluster.wait_for_three_voters(1);
    cluster.run(1, "kubectl create namespace large && kubectl create configmap small");
    let fill_store = "head -c 1000000 /dev/zero | tr '\\0' x >data
        for i in $(seq 40); do
          echo \"{\\\"apiVersion\\\":\\\"v1\\\",\\\"kind\\\":\\\"ConfigMap\\\",\\\"metadata\\\":{\\\"name\\\":\\\"c$i\\\"},\\\"data\\\":{\\\"a\\\":\\\"$(cat data)\\\"}}\" >object.json
          kubectl create --raw /api/v1/namespaces/large/configmaps -f object.json >/dev/null || exit 1
        done";
    let errors = cluster.expect_failure(1, fill_store);
    assert!(errors.contains("use 32 MiB of their quota of 32 MiB"), "{errors}");
    cluster.run(1, "kubectl delete configmap -n large c1 c2 && kubectl create configmap below-quota");

    for node in NODES {
        let free_bytes = "$(($(stat -f -c '%a * %S' /var/lib/bramble) - 2000000))";
        cluster.run(node, &format!("fallocate -l {free_bytes} {FILLER}; cat /dev/zero >>{FILLER} || true"));
    }
    let create = "kubectl create configmap refused-$(date +%s%N)";
    wait_for_refusal(cluster, create, "the disks of the voters are full");
    cluster.run(1, "kubectl delete configmap small");

    NODES.iter().for_each(|node| cluster.run_node_actions(*node, "--kill-agent"));
    cluster.wait_for_output(1, "kubectl get configmaps", "below-quota", 60);
    wait_for_refusal(cluster, create, "the disks of the voters are full");
    // The space of the deleted objects is the only one that becomes free.
    cluster.run(1, "kubectl delete namespace large --wait=false");
    cluster.wait_for_output(1, &format!("{create} || true"), "created", 60);
    cluster.wait_until("the state is small", 60, |cluster| {
        (metric(cluster, 1, "etcd_mvcc_db_total_size_in_bytes") < 4e6).then_some(())
    });
}
