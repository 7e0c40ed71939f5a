//! `enable-master` and `enable-worker` on a node that lacks something they need: they report one clear error
//! and change nothing. Nodes without a common cluster secret join with the token that `enable-master` prints.

use k8s_openapi::api::core::v1::Node;
use tests::{TestCluster, WAIT_DEADLINE};

/// What the option "Overlay File System" of raspi-config does to the data directory.
const MOUNT_OVERLAY: &str = "mkdir -p /tmp/upper /tmp/work && \
    mount -t overlay overlayroot -o lowerdir=/var/lib,upperdir=/tmp/upper,workdir=/tmp/work /var/lib";

#[test]
fn missing_prerequisites_are_reported_without_changes() {
    let cluster = &TestCluster::start("lacks", "--nodes 2 --no-enable");
    for node in [1, 2] {
        cluster.wait_for_agent_without_role(node);
    }
    check_missing_memory_cgroup(cluster);
    check_foreign_address(cluster);
    check_full_disk(cluster);
    check_volatile_data_directory(cluster);
    remove_cluster_secrets(cluster);
    join_with_printed_token(cluster);
    check_member_on_overlay(cluster);
}

/// Runs a command that must fail, print a single line with these texts, and change nothing.
fn assert_refused(cluster: &TestCluster, node: usize, command: &str, expected_texts: &[&str]) {
    let list_cluster_files = "cd /var/lib/bramble && find . -type f -path './pki/*' -o -path './raft/*' -o -name node.json -o -name kubeconfig";
    assert_eq!(cluster.run(node, list_cluster_files), "", "before {command}");
    let error = cluster.expect_failure(node, &format!("timeout {} {command}", WAIT_DEADLINE.as_secs()));
    for expected_text in expected_texts {
        assert!(error.contains(expected_text), "{command}: {error}");
    }
    assert_eq!(error.trim_end().lines().count(), 1, "{command}: {error}");
    assert!(cluster.run(node, "kube-config info").contains("role: none"), "after {command}");
    assert_eq!(cluster.run(node, list_cluster_files), "", "after {command}");
}

fn restart_agent_without_role(cluster: &TestCluster, node: usize) {
    cluster.run_node_actions(node, "--kill-agent");
    cluster.wait_for_agent_without_role(node);
}

fn remove_cluster_secrets(cluster: &TestCluster) {
    for node in [1, 2] {
        cluster.run(node, "sed -i '/^cluster_secret/d' /etc/bramble/config.toml");
        restart_agent_without_role(cluster, node);
    }
}

fn check_missing_memory_cgroup(cluster: &TestCluster) {
    // This unmounts the cgroup file system on node 1 only: each node has its own mount namespace.
    let is_cgroup_v1 = cluster.try_run(1, "test -d /sys/fs/cgroup/memory").code == 0;
    cluster.run(1, if is_cgroup_v1 { "umount /sys/fs/cgroup/memory" } else { "umount /sys/fs/cgroup" });
    assert_refused(cluster, 1, "kube-config enable-master", &["cgroup", "memory"]);
    let info = cluster.run(1, "kube-config info");
    assert!(info.lines().any(|line| line.starts_with("problem: ") && line.contains("cgroup")), "{info}");
    cluster.run_node_actions(1, "--stop --start");
    cluster.wait_for_agent_without_role(1);
    assert!(!cluster.run(1, "kube-config info").contains("problem: "));
}

fn check_foreign_address(cluster: &TestCluster) {
    let expected_texts = ["203.0.113.7", "not an address of this machine"];
    assert_refused(cluster, 1, "kube-config enable-master --address 203.0.113.7", &expected_texts);
    let master = cluster.node_address(1);
    let token = "abcdef.abcdefghijklmnopqrstuvwxyz";
    let line = format!("kube-config enable-worker {master} --address 203.0.113.7 --token {token}");
    assert_refused(cluster, 2, &line, &expected_texts);
}

fn check_full_disk(cluster: &TestCluster) {
    cluster.run(1, "mkfs.ext4 -q -m 0 /tmp/card 1M && mount -o loop /tmp/card /var/lib/bramble");
    restart_agent_without_role(cluster, 1);
    cluster.expect_failure(1, "head -c 1m /dev/zero > /var/lib/bramble/filler");
    assert_refused(cluster, 1, "kube-config enable-master", &["No space left on device", "/var/lib/bramble"]);
    cluster.run(1, "umount -l /var/lib/bramble");
    restart_agent_without_role(cluster, 1);
}

fn check_volatile_data_directory(cluster: &TestCluster) {
    let join = format!("kube-config enable-worker {}", cluster.node_address(2));
    let expected_texts = ["/var/lib/bramble is on an overlay", "raspi-config"];
    cluster.run(1, MOUNT_OVERLAY);
    restart_agent_without_role(cluster, 1);
    assert_refused(cluster, 1, "kube-config enable-master", &expected_texts);
    assert_refused(cluster, 1, &join, &expected_texts);
    cluster.run(1, "kube-config check | grep '^problem  disk .*is on an overlay'");

    cluster.run(1, "umount -l /var/lib && mount -t tmpfs memory /var/lib");
    restart_agent_without_role(cluster, 1);
    cluster.run(1, "kube-config check | grep '^warning  disk .*is in memory'");
    let output = cluster.run(1, "kube-config enable-master 2>&1");
    assert!(output.contains("warning: /var/lib/bramble is in memory"), "{output}");
    cluster.run(1, "kube-config disable-node --yes --force && umount -l /var/lib");
    restart_agent_without_role(cluster, 1);
}

/// A node whose root becomes an overlay after it has joined still starts, and reports the fault.
fn check_member_on_overlay(cluster: &TestCluster) {
    cluster.run(2, MOUNT_OVERLAY);
    cluster.run_node_actions(2, "--kill-agent");
    cluster.wait_for_success(2, "kube-config info | grep '^leader: node1'");
    cluster.wait_for_fault(2, "data-directory", "is on an overlay");
    cluster.expect_failure(2, "kube-config healthy");
}

/// Joins the second node with the command that `enable-master` prints.
fn join_with_printed_token(cluster: &TestCluster) {
    // The first node gets its address only when `enable-master` waits for it.
    let script = "set -- $(ip route show default); own=$(ip -o -4 address show dev $5 | awk '{print $4}'); \
        ip -4 address flush dev $5; kube-config enable-master >/tmp/output & pid=$!; \
        while kill -0 $pid && ! grep -qs 'Waiting for the network' /tmp/output; do sleep 0.1; done; \
        ip address add $own dev $5; ip route add default via $3; wait $pid && cat /tmp/output";
    let output = cluster.run(1, script);
    assert!(output.contains("Waiting for the network"), "{output}");
    let line = output
        .lines()
        .find_map(|line| line.strip_prefix("On the other nodes: "))
        .expect("the command for the other nodes");
    assert!(line.contains(" --token "), "{output}");
    let master = cluster.node_address(1);
    assert_refused(
        cluster,
        2,
        &format!("kube-config enable-worker {master}"),
        &["no cluster secret", "--token"],
    );
    assert_refused(cluster, 2, &format!("kube-config enable-worker {master} --token nonsense"), &["--token"]);
    // A port that is in use is reported before the master is contacted.
    let server = cluster.occupy_port("2", 10250);
    assert_refused(cluster, 2, line, &["10250", "in use"]);
    cluster.release_port("2", &server);
    assert_eq!(cluster.api::<Node>().get_opt("node2"), None);
    let output = cluster.run(2, line);
    assert!(output.contains("Verified the Kubernetes master"), "{output}");
    cluster.wait_for_ready_nodes(1, 2);
}
