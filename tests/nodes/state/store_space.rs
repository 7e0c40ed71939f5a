//! Clusters whose state reaches its quota, and whose disks become full.

use k8s_openapi::api::core::v1::ConfigMap;
use tests::TestCluster;

const NODES: [usize; 3] = [1, 2, 3];
const FILLER: &str = "/var/lib/bramble/filler";
const CREATE: &str = "kubectl create configmap new-$(date +%s%N)";
const FULL_DISKS: WriteFault = WriteFault { name: "disk-full", cause: "disks of the voters are full" };
const EXCEEDED_QUOTA: WriteFault =
    WriteFault { name: "store-quota", cause: "use 32 MiB of their quota of 32 MiB" };
/// Where each node names a fault that stops the writes.
const REPORTS: [&str; 3] = [
    "kube-config info | grep '^problem: '",
    "kube-config check | grep '^problem  agent '",
    "kube-config healthy 2>&1 || true",
];
/// The status page collects the faults every ten seconds, so it lags behind the agent.
const PAGE_REPORT: &str = "curl -sS http://127.0.0.1:8080/ | sed -n '/Needs attention/,/<.section>/p'";

/// A fault of the agent that stops the writes.
struct WriteFault {
    name: &'static str,
    cause: &'static str,
}

fn metric(cluster: &TestCluster, node: usize, name: &str) -> f64 {
    let metrics = cluster.run(node, "curl -s http://127.0.0.1:8080/metrics");
    let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name} is not in\n{metrics}"))
}

/// A script that creates ConfigMaps of 1 MB with these numbers in the namespace `large`.
fn create_large_objects(first: usize, last: usize) -> String {
    format!(
        r#"for i in $(seq {first} {last}); do
          {{ printf '{{"apiVersion":"v1","kind":"ConfigMap","metadata":{{"name":"c%s"}},"data":{{"a":"' $i
            head -c 1000000 /dev/zero | tr '\0' x; printf '"}}}}'
          }} | kubectl create --raw /api/v1/namespaces/large/configmaps -f - >/dev/null || exit 1
        done"#
    )
}

/// Fills the disk until it stays full: a snapshot that began earlier frees the space of an older one when it ends.
fn fill_disk(cluster: &TestCluster, node: usize) {
    let free_bytes = "$(($(stat -f -c '%a * %S' /var/lib/bramble)))";
    cluster.run(node, &format!("fallocate -l $(({free_bytes} - 2000000)) {FILLER}"));
    let fill_and_check = format!(
        "cat /dev/zero >>{FILLER}
        ! grep -qs store-snapshot /proc/[0-9]*/task/*/comm && [ {free_bytes} -le 500000 ]"
    );
    cluster.wait_for_success(node, &fill_and_check);
}

/// Creates objects until one is refused because of this fault, and checks that all reports on these nodes name it.
fn wait_for_refused_writes(cluster: &TestCluster, nodes: &[usize], WriteFault { name, cause }: WriteFault) {
    cluster.wait_for_command(1, CREATE, "is refused", |output| {
        output.code != 0 && output.stderr.contains(cause)
    });
    cluster.wait_for_fault(1, name, cause);
    let error = cluster.expect_failure(1, "kubectl get --raw /readyz/store");
    assert!(error.contains(cause), "{error}");
    cluster.expect_failure(1, "kubectl get --raw /readyz");
    cluster.run(1, "kubectl get --raw /livez");
    for node in nodes {
        cluster.wait_for_fault(*node, name, cause);
        for command in REPORTS {
            let report = cluster.run(node, command);
            assert!(report.contains(cause), "{command}: {report}");
        }
        cluster.expect_failure(node, "kube-config healthy");
        cluster.wait_for_command(node, PAGE_REPORT, "names the fault", |page| page.stdout.contains(cause));
    }
}

fn wait_for_accepted_writes(cluster: &TestCluster) {
    cluster.wait_for_success(1, CREATE);
    cluster.wait_until_ok("the API is ready", |cluster| cluster.get_from_api(1, "/readyz"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn reads_and_deletions_work_at_the_quota_and_on_full_disks() {
    let cluster = &TestCluster::start("space", "--nodes 3 --memory 256M --disk 512M");
    cluster.wait_for_three_voters(1);
    let (follower, _) = cluster.two_followers();
    cluster.run(1, "kubectl create namespace large && kubectl create configmap small");
    cluster.run(1, &create_large_objects(1, 28));
    cluster.wait_for_fault(follower, "store-quota", "of their quota of 32 MiB");
    let warnings = cluster.run(follower, "kube-config info | grep '^warning: '");
    assert!(warnings.contains("of their quota of 32 MiB"), "{warnings}");
    cluster.run(follower, "kube-config healthy --wait 180");
    cluster.expect_failure(1, &create_large_objects(29, 40));
    wait_for_refused_writes(cluster, &[follower], EXCEEDED_QUOTA);
    cluster.run(1, "kubectl delete configmap -n large c1 c2 && kubectl create configmap below-quota");
    wait_for_accepted_writes(cluster);

    NODES.iter().for_each(|node| fill_disk(cluster, *node));
    wait_for_refused_writes(cluster, &[follower], FULL_DISKS);
    cluster.run(1, "kubectl delete configmap small");

    NODES.iter().for_each(|node| cluster.run_node_actions(*node, "--kill-agent"));
    cluster.api::<ConfigMap>().get("below-quota");
    wait_for_refused_writes(cluster, &[], FULL_DISKS);
    // The disks stay filled, so only the deletion of the objects frees space.
    cluster.run(1, "kubectl delete namespace large --wait=false");
    wait_for_accepted_writes(cluster);
    cluster.wait_until("the state is small", |cluster| {
        (metric(cluster, 1, "etcd_mvcc_db_total_size_in_bytes") < 4e6).then_some(())
    });
    for node in NODES {
        let log = std::fs::read_to_string(cluster.host_directory().join(format!("n{node}.log"))).unwrap();
        assert!(!log.contains("transferring leadership, because the disk"), "{log}");
    }
}

#[test]
fn only_node_restarts_on_a_full_disk_and_deletions_free_space() {
    let cluster = &TestCluster::start("space-single", "--nodes 1 --disk 256M");
    cluster.run(1, "kubectl create namespace large && kubectl create configmap kept");
    cluster.run(1, &create_large_objects(1, 20));
    fill_disk(cluster, 1);
    wait_for_refused_writes(cluster, &[], FULL_DISKS);
    cluster.api::<ConfigMap>().get("kept");
    cluster.run(1, &format!("rm {FILLER}"));
    wait_for_accepted_writes(cluster);

    fill_disk(cluster, 1);
    cluster.run_node_actions(1, "--kill-agent");
    cluster.api::<ConfigMap>().get("kept");
    wait_for_refused_writes(cluster, &[1], FULL_DISKS);
    cluster.run(1, "kubectl delete --raw /api/v1/namespaces/large/configmaps >/dev/null");
    wait_for_accepted_writes(cluster);
}
