//! Nodes that cannot start, leave the cluster, or get new addresses.

use tests::TestCluster;

/// The agent reports that the port is in use, and starts when it is free.
#[test]
fn agent_retries_until_port_is_free() {
    let cluster = TestCluster::start("trouble", "--nodes 1");
    cluster.run(1, "setsid python3 -m http.server 7443 >/dev/null 2>&1 & echo $! >/tmp/taker");
    cluster.wait_for_output(1, "ss -Hltn 'sport = :7443'", "7443", 10);
    cluster.run(1, "sed -i '1i status_port = 7443' /etc/bramble/config.toml");
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_for_output(1, "kube-config info", "problem: the status page cannot listen on port 7443", 30);
    let info = cluster.run(1, "kube-config info");
    assert!(info.contains("role: master"), "{info}");
    let error = cluster.expect_failure(1, "kube-config enable-master");
    assert!(error.contains("this node is a master of a cluster already"), "{error}");
    let error = cluster.expect_failure(1, "kube-config disable-node");
    assert!(error.contains("port 7443") && error.contains("--force"), "{error}");
    cluster.run(1, "kill $(cat /tmp/taker)");
    cluster.wait_for_output(1, "kubectl get nodes", " Ready", 20);
}

/// `disable-node --force` makes a node usable again, even if the leader is gone or the node's own store is
/// damaged.
#[test]
fn node_can_leave_failed_cluster_with_force() {
    let cluster = TestCluster::start("force", "--nodes 2");
    // Node 2 has no copy of the data: in a cluster of two nodes, only one votes.
    cluster.wait_for_output(2, "kube-config info", "leader: node1", 10);
    assert!(cluster.run(2, "kube-config info").contains("voters: node1"));
    cluster.run(2, "kube-config healthy --wait 30");
    cluster.wait_for_output(2, "curl -sSf http://127.0.0.1:8080/api/status", "\"leader\":\"node1\"", 10);
    cluster.run(1, "kubectl run keeps --image=busybox:latest --restart=Never -- sleep 600");
    cluster.run_node_actions(1, "--kill");
    let error = cluster.expect_failure(2, "timeout 60 kube-config disable-node");
    assert!(error.contains("the cluster") && error.contains("--force"), "{error}");
    let output = cluster.run(2, "kube-config disable-node --force");
    assert!(output.contains("The cluster was not told") && output.contains("services disabled"), "{output}");
    assert!(cluster.run(2, "kube-config info").contains("role: none"));
    let network_state = cluster.run(2, "ip -o link; ip route show table all; nft list tables");
    assert!(
        !network_state.contains("bram")
            && !network_state.contains("10.0.0.0/24")
            && !network_state.contains("10.1."),
        "{network_state}"
    );
    // Overwrites every file of the Raft store with invalid data, while no agent can write to it.
    let output = cluster.run_on_host(&format!(
        "find {}/n1/disk/var/lib/bramble/raft -type f -size +0 -exec sh -c 'echo damaged > \"$1\"' - {{}} ';'",
        cluster.host_directory().display()
    ));
    assert_eq!(output.code, 0, "{}", output.stderr);
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_output(1, "kube-config info", "cannot open the cluster's state on this node", 30);
    cluster.run(1, "kube-config disable-node --force");
    assert!(!cluster.run(1, "ls /var/lib/bramble").contains("node.json"));
    // This address overlaps with the default range of service addresses, so Bramble has to choose a different
    // range.
    cluster.run(1, "ip address add 10.0.0.7/24 dev eth0");
    assert!(cluster.run(1, "kube-config enable-master").contains("services of 10.96.0.0/24"));
    cluster.wait_for_output(1, "kubectl get nodes", " Ready", 20);
    cluster.wait_for_output(1, "kubectl get service kubernetes", "10.96.0.1", 10);
}

/// A node can leave without `--force` after another node has taken its name.
#[test]
fn replaced_node_can_leave_without_force() {
    let cluster = TestCluster::start("forgotten", "--nodes 2");
    // The node joins again with a new identity and the same name. Then its old identity is restored.
    // The agent renews its certificate after it joined. A copy made at the same time could lack the file.
    cluster.run(
        2,
        "pkill -STOP -f '^/usr/bin/bramble agent' && cp -a /var/lib/bramble /var/lib/old && \
         pkill -CONT -f '^/usr/bin/bramble agent' && kube-config disable-node",
    );
    // A join that is refused must not change the cluster.
    cluster.run(2, "ip address add 10.0.5.1/16 dev eth0");
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    assert!(error.contains("this node is in the network 10.0.0.0/16"), "{error}");
    cluster.run(2, "ip address del 10.0.5.1/16 dev eth0");
    cluster.run(2, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    // The kubelet creates the Node object after the command has returned.
    cluster.wait_for_output(1, "kubectl get nodes", "node2", 30);
    // A running agent would write the certificate of its new identity into the restored directory.
    cluster.run(
        2,
        "pkill -STOP -f '^/usr/bin/bramble agent' && cd /var/lib && mv bramble new && mv old bramble",
    );
    cluster.run_node_actions(2, "--kill-agent");
    cluster.wait_until("the node to leave with its old identity", |cluster| {
        let output = cluster.try_run(2, "kube-config disable-node");
        (output.code == 0).then_some(())
    });
    assert!(cluster.run(2, "kube-config info").contains("role: none"));
    assert!(
        cluster.run(1, "kubectl get nodes").contains("node2"),
        "the node's newer identity has to remain a member"
    );
}

/// First two of three nodes get new addresses at the same time, among them the leader; then all three. The
/// cluster has to recover automatically, and to answer mDNS queries for `bramble.local`.
#[test]
fn cluster_recovers_when_nodes_get_new_addresses() {
    let cluster = TestCluster::start("moves", "--nodes 3");
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(3);
    cluster.run(1, "kubectl create configmap before");
    change_addresses(&cluster, &[(1, 202), (2, 201)]);
    cluster.run(1, "kubectl get configmap before && kubectl create configmap between");
    change_addresses(&cluster, &[(1, 32), (2, 31), (3, 30)]);
    cluster.run(1, "kubectl get configmap before between && kubectl create configmap after");
    assert!(cluster.run(2, "kube-config info").contains("role: worker"));
    let mdns_query = r#"python3 - NODE <<'E'
import socket, struct, sys
p = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); p.connect((sys.argv[1], 9))
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(20)
s.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(p.getsockname()[0]))
q = struct.pack('>6H', 7, 0, 1, 0, 0, 0) + b'\x07bramble\x05local\x00' + struct.pack('>2H', 1, 1)
s.sendto(q, ('224.0.0.251', 5353))
print(sorted(socket.inet_ntoa(s.recv(512)[-4:]) for _ in range(3)))
E"#;
    let output = cluster.run("lan", &mdns_query.replace("NODE", &cluster.node_address(1)));
    for node in 1..=3 {
        assert!(
            output.contains(&cluster.node_address(node)),
            "node {node} does not answer for bramble.local: {output}"
        );
    }
    check_drain_before_node_leaves(&cluster);
}

/// A PodDisruptionBudget prevents `disable-node`. Without it, the node's pods are replaced on other nodes
/// before the node leaves.
fn check_drain_before_node_leaves(cluster: &TestCluster) {
    cluster.run(1, "kubectl cordon node1 && kubectl cordon node3");
    cluster.run(1, "kubectl create deployment mover --image=luxas/nginx-test");
    cluster.wait_for_deployment("mover", 1);
    cluster.run(1, "kubectl uncordon node1 && kubectl uncordon node3");
    cluster.run(1, "kubectl create poddisruptionbudget mover --selector=app=mover --min-available=1");
    let error = cluster.expect_failure(2, "kube-config disable-node --drain-timeout 3");
    assert!(error.contains("default/mover-") && error.contains("--skip-drain"), "{error}");
    let nodes = cluster.run(1, "kubectl get nodes");
    assert!(!nodes.contains("SchedulingDisabled"), "the node has to stay and to be uncordoned: {nodes}");
    cluster.run(1, "kubectl delete poddisruptionbudget mover");
    let output = cluster.run(2, "kube-config disable-node");
    assert!(output.contains("Draining node2") && output.contains("default/mover-"), "{output}");
    assert!(!cluster.run(1, "kubectl get nodes").contains("node2"));
    cluster.wait_for_deployment("mover", 1);
    assert_eq!(cluster.run(2, "ls /var/log/pods /var/log/containers").matches("mover").count(), 0);
}

/// Gives nodes new addresses at the same time, and waits until their Node objects show them.
fn change_addresses(cluster: &TestCluster, nodes: &[(usize, u8)]) {
    let mut new_addresses = Vec::new();
    for (node, last_octet) in nodes {
        let old_address = cluster.node_address(*node);
        let address = format!("{}.{last_octet}", old_address.rsplit_once('.').expect("an IPv4 address").0);
        let line = format!(
            "set -e; route=$(ip -4 route show default); prefix=$(ip -4 -o addr show eth0 | sed 's,.*/\\([0-9]*\\) .*,\\1,'); \
             ip addr flush dev eth0; ip addr add {address}/$prefix dev eth0; [ -z \"$route\" ] || ip route add $route"
        );
        cluster.run(*node, &line);
        new_addresses.push(address);
    }
    cluster.wait_until("the Node objects have the new addresses", |cluster| {
        let output = cluster.try_run(3, "kubectl --request-timeout=5s get nodes -o wide");
        let are_nodes_ready = output.stdout.matches(" Ready ").count() == 3;
        (are_nodes_ready && new_addresses.iter().all(|address| output.stdout.contains(address))).then_some(())
    });
}
