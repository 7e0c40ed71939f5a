//! Clusters that lose the cards of their masters.

use tests::TestCluster;

/// Prints the file that the pod of `write_to_volume` wrote, from the node's disk.
const READ_VOLUME: &str = "find /var/lib/bramble/volumes -name first -exec cat {} +";

/// The UID of a running pod, and when its container started.
fn pod_identity(cluster: &TestCluster, node: usize, pod: &str) -> Option<(String, String)> {
    let output = cluster.try_run(node, &format!("kubectl get pod {pod} -o json"));
    let pod: serde_json::Value = serde_json::from_str(&output.stdout).ok()?;
    let started = &pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"];
    Some((pod["metadata"]["uid"].as_str()?.to_owned(), started.as_str()?.to_owned()))
}

fn run_pod_on(cluster: &TestCluster, name: &str, node: usize) {
    let overrides = format!(r#"{{"spec":{{"nodeName":"node{node}"}}}}"#);
    cluster.run(1, &format!("kubectl run {name} --image=busybox --overrides='{overrides}' -- sleep 1000000"));
    cluster.wait_for_output(1, &format!("kubectl get pod {name}"), "Running", 60);
}

fn wait_for_ready_node(cluster: &TestCluster, node: usize) {
    cluster.wait_for_output(1, &format!("kubectl get node node{node}"), " Ready ", 60);
}

/// Creates a pod that writes to a volume on node 1.
fn write_to_volume(cluster: &TestCluster) {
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
    command: [sh, -c, "[ -e /data/first ] || cat /proc/sys/kernel/random/uuid > /data/first; sleep 1000000"]
    volumeMounts: [{name: data, mountPath: /data}]
"#,
    );
    cluster.run(1, "kubectl apply -f /root/volume.yaml");
    cluster.wait_for_output(1, "kubectl get pod writer", "Running", 60);
}

#[test]
fn cluster_continues_from_a_backup_after_two_of_three_nodes_are_lost() {
    let cluster = TestCluster::start("backup", "--nodes 3");
    cluster.wait_for_three_voters(1);
    write_to_volume(&cluster);
    run_pod_on(&cluster, "survivor", 3);
    let survivor = pod_identity(&cluster, 1, "survivor").expect("the pod runs");
    let written_text = cluster.wait_for_output(1, "kubectl exec writer -- cat /data/first", "-", 60);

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
    cluster.run(1, "kubectl create configmap after-the-backup");
    let old_revision =
        cluster.run(1, "kubectl get configmap after-the-backup -o jsonpath={.metadata.resourceVersion}");

    for node in [1, 2] {
        cluster.run_node_actions(node, "--kill --wipe");
    }
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_output(1, "kube-config info", "role: none", 30);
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
    // The full restore has to unpack the volume again, this time from a pipe.
    cluster.run(1, "rm -r /var/lib/bramble/volumes/*");
    cluster.run(1, "cat /root/cluster.backup | kube-config restore -");

    // The old kubeconfig works, because the CA is the same.
    cluster.run(1, &format!("cat > /root/old.kubeconfig <<'E'\n{old_kubeconfig}\nE"));
    cluster.wait_for_output(1, "kubectl --kubeconfig /root/old.kubeconfig get pod writer", "Running", 60);
    // The restored status says that the pod runs, but its container still has to start.
    cluster.wait_for_output(1, "kubectl exec writer -- cat /data/first", &written_text, 60);
    cluster.expect_failure(1, "kubectl get configmap after-the-backup");
    let new_revision = cluster.run(1, "kubectl create configmap new -o jsonpath={.metadata.resourceVersion}");
    assert!(new_revision.parse::<u64>().unwrap() > old_revision.parse::<u64>().unwrap() + 1_000_000);

    // Node 3 had a replica and voted. It follows without a command, and its pod keeps running.
    // Node 1 may also have led the old cluster, but node 2 only voted there.
    cluster.wait_until("node 3 follows the restored cluster", |cluster| {
        let is_node2_voter = cluster.voter_names(3)?.iter().any(|name| name == "node2");
        (cluster.leader_name(3)? == "node1" && !is_node2_voter).then_some(())
    });
    wait_for_ready_node(&cluster, 3);
    assert_eq!(pod_identity(&cluster, 1, "survivor"), Some(survivor));
    // Node 2 gets a new card. The cluster has three voters again, so node 3 has its new Raft id.
    cluster.run_node_actions(2, "--start");
    cluster.wait_for_output(2, "kube-config info", "role: none", 30);
    cluster.wait_for_output(1, "kubectl get node node2", "NotReady", 60);
    cluster.run(2, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    cluster.wait_for_three_voters(1);
}

/// Waits until a node that has just joined has a copy with the current state of the cluster.
///
/// The agent makes its first copy after 30 to 60 seconds, and the second one an hour later. On a busy machine, the first
/// one may already exist and lack the latest changes. Then the agent has to start again without it.
fn wait_for_current_state_copy(cluster: &TestCluster, node: usize) {
    let info_line = "copy of the cluster's state: ";
    if cluster.try_run(node, "kube-config info").stdout.contains(info_line) {
        cluster.run(node, "rm /var/lib/bramble/copies/*.tar.gz");
        cluster.run_node_actions(node, "--restart-agent");
    }
    cluster.wait_for_output(node, "kube-config info", info_line, 90);
}

#[test]
fn worker_takes_over_after_the_card_of_the_master_died() {
    let cluster = TestCluster::start("takeover", "--nodes 2");
    run_pod_on(&cluster, "survivor", 2);
    let survivor = pod_identity(&cluster, 1, "survivor").expect("the pod runs");
    wait_for_current_state_copy(&cluster, 2);
    let error = cluster.expect_failure(2, "kube-config enable-master --from-copy");
    assert!(error.contains("the cluster still has a leader"), "{error}");
    cluster.run_node_actions(1, "--kill");

    // The worker's copy can also be used on a new card.
    let output = cluster.try_run(2, "kube-config backup /root/cluster.backup");
    assert!(output.code == 0 && output.stderr.contains("a copy of the cluster's state"), "{output:?}");
    cluster.run(2, "kube-config restore --check /root/cluster.backup");

    cluster.run(2, "kube-config enable-master --from-copy");
    cluster.wait_for_output(2, "kubectl get node node2", " Ready ", 60);
    cluster.run(2, "kubectl create configmap from-node2");
    assert_eq!(pod_identity(&cluster, 2, "survivor"), Some(survivor));

    // The copies from before the takeover have the incarnation 0 in their names.
    let new_copies = "ls /var/lib/bramble/copies | grep -v -e -00000000000000000000-";
    cluster.wait_for_output(2, new_copies, ".tar.gz", 20);

    // The old master was only switched off. It has a majority of its own, but joins the cluster of node 2.
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_output(1, "kube-config info", "leader: node2", 60);
    cluster.wait_for_output(2, "kubectl get node node1", " Ready ", 60);
    cluster.wait_for_output(1, "kubectl get configmap from-node2", "from-node2", 60);

    // The next takeover does not return to the state that node 1 has abandoned.
    cluster.wait_for_output(1, new_copies, ".tar.gz", 90);
    cluster.run_node_actions(2, "--kill");
    cluster.run(1, "kube-config enable-master --from-copy");
    cluster.run(1, "kubectl get configmap from-node2");
}

/// The backup cannot tell whether a node that joined later was revoked afterwards, so this node has to join again.
#[test]
fn node_that_joined_after_the_backup_learns_how_to_join_again() {
    let cluster = TestCluster::start("late-node", "--nodes 1");
    write_to_volume(&cluster);
    let written_text = cluster.wait_for_output(1, "kubectl exec writer -- cat /data/first", "-", 60);
    cluster.run(1, "kube-config backup --volumes /root/cluster.backup");
    let backup = std::fs::read(cluster.host_directory().join("n1/disk/root/cluster.backup")).unwrap();
    let line = format!("hack/up --no-workload --nodes 2 --name {}", cluster.cluster_name());
    let output = cluster.run_on_host(&format!("{line} --bin {}", tests::agent_path().display()));
    assert_eq!(output.code, 0, "{}\n{}", output.stdout, output.stderr);

    cluster.run_node_actions(1, "--kill --wipe --start");
    cluster.wait_for_output(1, "kube-config info", "role: none", 30);
    std::fs::write(cluster.host_directory().join("n1/disk/root/cluster.backup"), &backup).unwrap();
    cluster.run(1, "kube-config restore /root/cluster.backup");
    cluster.wait_for_output(
        2,
        "kube-config info",
        "restored from a backup that does not contain this node",
        90,
    );
    assert!(!cluster.run(1, "kubectl get nodes").contains("node2"));
    cluster.run(2, "kube-config disable-node --force");
    cluster.run(2, &format!("kube-config enable-worker {} --no-vote", cluster.node_address(1)));
    wait_for_ready_node(&cluster, 2);

    // A backup contains the CA's key and all Secrets, which a node without a vote must not get.
    cluster.wait_until("the leader refuses the backup", |cluster| {
        let error = cluster.expect_failure(2, "kube-config backup /root/refused.backup");
        error.contains("joined with --no-vote").then_some(())
    });
    check_node2_replaces_node1(&cluster, &backup, &written_text);
}

/// Restores a backup of node 1 on a new card with another name.
fn check_node2_replaces_node1(cluster: &TestCluster, backup: &[u8], written_text: &str) {
    cluster.run_node_actions(1, "--kill");
    cluster.run_node_actions(2, "--kill --wipe --start");
    cluster.wait_for_output(2, "kube-config info", "role: none", 30);
    std::fs::write(cluster.host_directory().join("n2/disk/root/cluster.backup"), backup)
        .expect("a file of the node");
    cluster.run(2, "kube-config restore --replace node1 /root/cluster.backup");
    assert_eq!(cluster.run(2, READ_VOLUME).trim(), written_text.trim());
    let nodes = cluster.wait_for_output(2, "kubectl get nodes -o name", "node/node2", 60);
    assert_eq!(nodes.trim(), "node/node2");
    let affinity = cluster.run(2, "kubectl get pv -o jsonpath='{.items[*].spec.nodeAffinity}'");
    assert!(affinity.contains("node2") && !affinity.contains("node1"), "{affinity}");
}
