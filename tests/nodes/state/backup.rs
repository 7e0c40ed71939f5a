//! Clusters that lose the cards of their masters.

use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume};
use tests::TestCluster;
use tests::pods::{assert_container_kept_running, start_sleeping_pod};

/// Prints the file that the pod of `write_to_volume` wrote, from the node's disk.
const READ_VOLUME: &str = "find /var/lib/bramble/volumes -name first -exec cat {} +";

/// Creates a pod that writes to a volume on node 1. Returns what it has written.
fn write_to_volume(cluster: &TestCluster) -> String {
    cluster.write_file(
        "volume.yaml",
        r#"apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  nodeSelector: {kubernetes.io/hostname: node1}
  terminationGracePeriodSeconds: 0
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
  containers:
  - name: main
    image: busybox
    command: [sh, -c, "[ -e /data/first ] || cat /proc/sys/kernel/random/uuid > /data/first; echo written; sleep 1000000"]
    volumeMounts: [{name: data, mountPath: /data}]
"#,
    );
    cluster.run(1, "kubectl apply -f /root/volume.yaml");
    cluster.wait_for_ready_pod("writer");
    cluster.wait_for_log_line("writer", "written");
    cluster.run(1, "kubectl exec writer -- cat /data/first")
}

#[test]
fn cluster_continues_from_a_backup_after_two_of_three_nodes_are_lost() {
    let cluster = &TestCluster::start("backup", "--nodes 3");
    cluster.wait_for_three_voters(1);
    let written_text = write_to_volume(cluster);
    let survivor = start_sleeping_pod(cluster, "survivor", 3);

    // Any node can create a backup.
    let backups = cluster.host_directory().join("backups");
    std::fs::create_dir(&backups).unwrap();
    cluster.run(3, "kube-config backup - > /root/piped.backup");
    cluster.run(3, "kube-config restore --check /root/piped.backup");
    let error = cluster.expect_failure(3, "kube-config restore --only-volumes /root/piped.backup");
    assert!(error.contains("the backup has no volumes of node3"), "{error}");
    cluster.run(1, "kube-config backup --volumes /root/cluster.backup");
    let node_disk = |node: usize| cluster.host_directory().join(format!("n{node}/disk"));
    std::fs::copy(node_disk(1).join("root/cluster.backup"), backups.join("cluster.backup")).unwrap();
    let old_kubeconfig = cluster.run(1, "cat /var/lib/bramble/kubeconfig");
    let error = cluster.expect_failure(1, "kube-config restore /root/cluster.backup");
    assert!(error.contains("kube-config disable-node"), "{error}");
    let old_revision =
        cluster.run(1, "kubectl create configmap after-the-backup -o jsonpath={.metadata.resourceVersion}");

    for node in [1, 2] {
        cluster.run_node_actions(node, "--kill --wipe");
    }
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_agent_without_role(1);
    std::fs::copy(backups.join("cluster.backup"), node_disk(1).join("root/cluster.backup")).unwrap();
    let error = cluster.expect_failure(
        1,
        "head -c -100 /root/cluster.backup > /root/truncated && kube-config restore /root/truncated",
    );
    assert!(error.contains("damaged or incomplete"), "{error}");
    assert_eq!(cluster.run(1, "ls -A /var/lib/bramble/volumes 2>/dev/null; true"), "");

    cluster.run(1, "kube-config restore --only-volumes /root/cluster.backup");
    assert_eq!(cluster.run(1, READ_VOLUME).trim(), written_text.trim());
    let info = cluster.run(1, "kube-config info");
    assert!(info.contains("role: none"), "{info}");
    // Node 3 can have won an election between the two power cuts. A restore is refused until it has stepped down.
    cluster.wait_for_agent(3, "knows no leader", |info| info.leader.is_none());
    // The full restore has to unpack the volume again, this time from a pipe.
    cluster.run(1, "rm -r /var/lib/bramble/volumes/*");
    cluster.run(1, "cat /root/cluster.backup | kube-config restore -");

    // The old kubeconfig works, because the CA is the same.
    cluster.run(1, &format!("cat > /root/old.kubeconfig <<'E'\n{old_kubeconfig}\nE"));
    cluster.run(1, "kubectl --kubeconfig /root/old.kubeconfig get pod writer");
    // The restored status says that the pod runs, but its container still has to start.
    cluster.wait_for_exec(1, "writer");
    assert_eq!(cluster.run(1, "kubectl exec writer -- cat /data/first"), written_text);
    assert_eq!(cluster.api::<ConfigMap>().get_opt("after-the-backup"), None);
    let new_revision = cluster.run(1, "kubectl create configmap new -o jsonpath={.metadata.resourceVersion}");
    assert!(new_revision.parse::<u64>().unwrap() > old_revision.parse::<u64>().unwrap() + 1_000_000);

    // Node 3 had a replica and voted. It follows without a command, and its pod keeps running.
    // Node 1 may also have led the old cluster, but node 2 only voted there.
    cluster.wait_for_agent(3, "follows the restored cluster", |info| {
        info.leader.as_deref() == Some("node1") && !info.voters.iter().any(|name| name == "node2")
    });
    cluster.wait_for_ready_node(3);
    assert_container_kept_running(cluster, 1, &survivor);
    // Node 2 gets a new card. The cluster has three voters again, so node 3 has its new Raft id.
    cluster.run_node_actions(2, "--start");
    cluster.wait_for_agent_without_role(2);
    cluster.wait_for_not_ready_node(1, 2);
    cluster.run(2, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    cluster.wait_for_three_voters(1);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn worker_takes_over_after_the_card_of_the_master_died() {
    let cluster = &TestCluster::start("takeover", "--nodes 2");
    let survivor = start_sleeping_pod(cluster, "survivor", 2);
    cluster.wait_for_learner(2);
    assert!(cluster.run(1, "kube-config info").contains("voters: node1\nlearners: node2\n"));
    let error = cluster.expect_failure(2, "kube-config enable-master --from-copy --yes");
    assert!(error.contains("the cluster still has a leader"), "{error}");
    cluster.run(1, "kubectl create configmap from-node1");
    cluster.wait_for_learner(2);
    cluster.run_node_actions(1, "--kill");

    // The worker's state can also be used on a new card.
    let output = cluster.try_run(2, "kube-config backup /root/cluster.backup");
    assert!(output.code == 0 && output.stderr.contains("replica has, last changed"), "{output:?}");
    cluster.run(2, "kube-config restore --check /root/cluster.backup");

    cluster.run(2, "kube-config enable-master --from-copy --yes");
    cluster.wait_for_healthy_agent(2);
    cluster.run(2, "kubectl get configmap from-node1");
    cluster.run(2, "kubectl create configmap from-node2");
    assert_container_kept_running(cluster, 2, &survivor);

    // The old master was only switched off. It has a majority of its own, but joins the cluster of node 2.
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_success(1, "kubectl get configmap from-node2");
    cluster.wait_for_leader_named(1, "node2");
    cluster.wait_for_ready_nodes(2, 2);

    // The next takeover does not return to the state that node 1 has abandoned. It also keeps the last write,
    // which is the marker of the wait, although a power cut has made node 1 forget that this write was committed.
    cluster.wait_for_healthy_agent(1);
    cluster.wait_for_learner(1);
    let config_maps = cluster.run(2, "kubectl get configmaps -o name");
    cluster.run_node_actions(2, "--kill");
    cluster.run_node_actions(1, "--kill --start");
    cluster.wait_for_fault(1, "leader", "finds no leader");
    cluster.run(1, "kube-config enable-master --from-copy --yes");
    assert_eq!(cluster.run(1, "kubectl get configmaps -o name"), config_maps);

    // Without its replica, the node continues with an automatic copy. The agent reports only those since the takeover.
    cluster.wait_for_agent(1, "has a copy of the cluster's state", |info| info.state_copy_age.is_some());
    assert!(cluster.run(1, "kube-config info").contains("copy of the cluster's state: "));
    cluster.run(1, "kill -STOP $(cat /run/agent.pid) && rm -r /var/lib/bramble/raft");
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_for_fault(1, "start", "--from-copy");
    let output = cluster.run(1, "kube-config enable-master --from-copy --yes");
    assert!(output.contains("a copy of the cluster's state"), "{output}");
    assert_eq!(cluster.run(1, "kubectl get configmaps -o name"), config_maps);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn messages_name_the_way_back_after_the_master_got_a_new_card() {
    let cluster = &TestCluster::start("reflash", "--nodes 2");
    cluster.run(1, "kubectl create configmap kept");
    cluster.wait_for_learner(2);
    cluster.run_node_actions(1, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(1);
    cluster.wait_for_fault(2, "leader", "finds no leader");
    let join = |node| format!("kube-config enable-worker {}", cluster.node_address(node));
    let error = cluster.expect_failure(1, &join(2));
    assert!(error.contains("finds no leader") && error.contains("kube-config info"), "{error}");
    cluster.run(2, "kube-config kubeconfig --list > output 2>&1 & echo $! > pid");
    cluster.wait_for_success(2, "cat output; grep -q 'Waiting for a majority' output");
    cluster.run(2, "kill $(cat pid)");
    assert!(cluster.expect_failure(2, "kube-config addons").contains("majority: node2 finds no leader"));
    assert_eq!(cluster.run(2, "kube-config complete -- revoke-node '' 2>&1"), "");
    let info = cluster.try_run(2, "kube-config info").stdout;
    assert!(info.contains("only voter, node1") && info.contains("enable-master --from-copy"), "{info}");

    // The new card creates a cluster of its own, as it does with `role = "master"` in bramble.toml.
    cluster.run(1, "kube-config enable-master");
    let error = cluster.expect_failure(2, &join(1));
    assert!(error.contains("enable-master --from-copy") && !error.contains("disable-node"), "{error}");
    let error = cluster.expect_failure(2, "kube-config enable-master --from-copy --yes");
    assert!(error.contains("run kube-config disable-node there"), "{error}");
    cluster.run(1, "kube-config disable-node --yes");
    cluster.run(2, "kube-config enable-master --from-copy --yes");
    cluster.wait_for_not_ready_node(2, 1);
    cluster.run(1, &join(2));
    cluster.run(2, "kubectl create configmap newest");

    // A user who takes the last node out of the cluster instead can still restore the current state.
    cluster.wait_for_healthy_agent(1);
    cluster.wait_for_learner(1);
    cluster.run_node_actions(2, "--kill");
    cluster.wait_for_fault(1, "leader", "finds no leader");
    let output = cluster.run(1, "kube-config disable-node --yes --force");
    let copy = output.split([' ', ':']).find(|word| word.ends_with(".tar.gz")).expect(&output);
    cluster.run(1, &format!("kube-config restore {copy}"));
    cluster.run(1, "kubectl get configmap kept newest");
}

/// The backup cannot tell whether a node that joined later was revoked afterwards, so this node has to join again.
#[test]
#[ignore = "slow: hack/test --release"]
fn node_that_joined_after_the_backup_learns_how_to_join_again() {
    let cluster = &TestCluster::start("late-node", "--nodes 1");
    let written_text = write_to_volume(cluster);
    cluster.run(1, "kube-config backup --volumes /root/cluster.backup");
    let backup = std::fs::read(cluster.host_directory().join("n1/disk/root/cluster.backup")).unwrap();
    let line = format!("hack/up --no-workload --nodes 2 --name {}", cluster.cluster_name());
    let output = cluster.run_on_host(&format!("{line} --bin {}", tests::agent_path().display()));
    assert_eq!(output.code, 0, "{}\n{}", output.stdout, output.stderr);

    cluster.run_node_actions(1, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(1);
    std::fs::write(cluster.host_directory().join("n1/disk/root/cluster.backup"), &backup).unwrap();
    cluster.run(1, "kube-config restore /root/cluster.backup");
    cluster.wait_for_fault(2, "membership", "restored from a backup that does not contain this node");
    assert_eq!(cluster.api::<Node>().get_opt("node2"), None);
    cluster.run(2, "kube-config disable-node --yes --force");
    cluster.run(2, &format!("kube-config enable-worker {} --no-vote", cluster.node_address(1)));
    cluster.wait_for_ready_node(2);
    cluster.wait_for_healthy_agent(2);

    // A backup contains the CA's key and all Secrets, which a node without a vote must not get.
    let error = cluster.expect_failure(2, "kube-config backup /root/refused.backup");
    assert!(error.contains("joined with --no-vote"), "{error}");
    let error = cluster.expect_failure(2, "kube-config rotate-ca --yes");
    assert!(error.contains("added with --no-vote"), "{error}");
    check_node2_replaces_node1(cluster, &backup, &written_text);
}

/// Restores a backup of node 1 on a new card with another name.
fn check_node2_replaces_node1(cluster: &TestCluster, backup: &[u8], written_text: &str) {
    cluster.run_node_actions(1, "--kill");
    cluster.run_node_actions(2, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(2);
    std::fs::write(cluster.host_directory().join("n2/disk/root/cluster.backup"), backup)
        .expect("a file of the node");
    cluster.run(2, "kube-config restore --replace node1 /root/cluster.backup");
    assert_eq!(cluster.run(2, READ_VOLUME).trim(), written_text.trim());
    let nodes = cluster.api::<Node>().through_node(2);
    nodes.wait_for("node2", "exists", |_| true);
    assert_eq!(nodes.list().len(), 1);
    let volume = cluster.api::<PersistentVolume>().through_node(2).list().remove(0);
    let affinity = format!("{:?}", volume.spec.and_then(|spec| spec.node_affinity));
    assert!(affinity.contains("node2") && !affinity.contains("node1"), "{affinity}");
}
