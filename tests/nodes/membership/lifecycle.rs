//! Nodes that cannot start, leave the cluster, or get new addresses.

use api_client::node::ready_node_addresses;
use k8s_openapi::api::core::v1::{Node, Service};
use tests::TestCluster;

/// The agent reports that the port is in use, and starts when it is free.
#[test]
fn agent_retries_until_port_is_free() {
    let cluster = &TestCluster::start("trouble", "--nodes 1");
    let server = cluster.occupy_port("1", 7443);
    cluster.run(1, "sed -i '1i status_port = 7443' /etc/bramble/config.toml");
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_for_fault(1, "start", "cannot listen on port 7443");
    let info = cluster.run(1, "kube-config info");
    assert!(info.contains("role: master"), "{info}");
    assert!(info.contains("problem: the status page cannot listen on port 7443"), "{info}");
    let error = cluster.expect_failure(1, "kube-config enable-master");
    assert!(error.contains("this node is a member of a cluster already"), "{error}");
    let error = cluster.expect_failure(1, "kube-config disable-node --yes");
    assert!(error.contains("port 7443") && error.contains("--force"), "{error}");
    cluster.release_port("1", &server);
    cluster.wait_for_healthy_agent(1);
}

/// `disable-node --force` makes a node usable again, even if the leader is gone or the node's own store is
/// damaged.
#[test]
#[ignore = "slow: hack/test --release"]
fn node_can_leave_failed_cluster_with_force() {
    let cluster = &TestCluster::start("force", "--nodes 2");
    // In a cluster of two nodes, only one votes.
    cluster.wait_for_healthy_agent(2);
    let info = cluster.run(2, "kube-config info");
    assert!(info.contains("leader: node1\nvoters: node1\n"), "{info}");
    cluster.run(2, "kube-config healthy");
    let status = cluster.run(2, "curl -sSf http://127.0.0.1:8080/api/status");
    assert!(status.contains("\"leader\":\"node1\""), "{status}");
    cluster.run(1, "kubectl run keeps --image=busybox:latest --restart=Never -- sleep 600");
    cluster.run_node_actions(1, "--kill");
    let error = cluster.expect_failure(2, "timeout 180 kube-config disable-node --yes");
    assert!(error.contains("the cluster") && error.contains("--force"), "{error}");
    let output = cluster.run(2, "kube-config disable-node --yes --force");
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
    cluster.wait_for_fault(1, "start", "cannot open the cluster's state on this node");
    cluster.run(1, "kube-config disable-node --yes --force");
    assert!(!cluster.run(1, "ls /var/lib/bramble").contains("node.json"));
    // This address overlaps with the default range of service addresses, so Bramble has to choose a different
    // range.
    cluster.run(1, "ip address add 10.0.0.7/24 dev eth0");
    assert!(cluster.run(1, "kube-config enable-master").contains("services of 10.96.0.0/24"));
    cluster.wait_for_ready_node(1);
    cluster.api::<Service>().wait_for("kubernetes", "exists", |_| true);
    assert_eq!(cluster.cluster_ip("kubernetes"), "10.96.0.1");
}

/// A node can leave without `--force` after another node has taken its name.
#[test]
fn replaced_node_can_leave_without_force() {
    let cluster = &TestCluster::start("forgotten", "--nodes 2");
    // The node joins again with a new identity and the same name. Then its old identity is restored.
    // The agent renews its certificate after it joined. A copy made at the same time could lack the file.
    cluster.run(
        2,
        "kill -STOP $(cat /run/agent.pid) && cp -a /var/lib/bramble /var/lib/old && \
         kill -CONT $(cat /run/agent.pid) && kube-config disable-node --yes",
    );
    // A join that is refused must not change the cluster.
    cluster.run(2, "ip address add 10.0.5.1/16 dev eth0");
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    assert!(error.contains("this node is in the network 10.0.0.0/16"), "{error}");
    cluster.run(2, "ip address del 10.0.5.1/16 dev eth0");
    cluster.run(2, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    // The kubelet creates the Node object after the command has returned.
    cluster.wait_for_ready_node(2);
    // A running agent would write the certificate of its new identity into the restored directory.
    cluster.run(2, "kill -STOP $(cat /run/agent.pid) && cd /var/lib && mv bramble new && mv old bramble");
    cluster.run_node_actions(2, "--kill-agent");
    cluster.wait_for_fault(2, "membership", "another node joined with its name");
    cluster.run(2, "kube-config disable-node --yes");
    assert!(cluster.run(2, "kube-config info").contains("role: none"));
    assert!(
        cluster.api::<Node>().get_opt("node2").is_some(),
        "the node's newer identity has to remain a member"
    );
}

/// First two of three nodes get new addresses at the same time, among them the leader; then all three. The
/// cluster has to recover automatically, and to answer mDNS queries for `bramble.local`.
#[test]
fn cluster_recovers_when_nodes_get_new_addresses() {
    let cluster = &TestCluster::start("moves", "--nodes 3");
    cluster.wait_for_three_voters(1);
    cluster.run(1, "kubectl create configmap before");
    change_addresses(cluster, &[(1, 202), (2, 201)]);
    cluster.run(1, "kubectl get configmap before && kubectl create configmap between");
    change_addresses(cluster, &[(1, 32), (2, 31), (3, 30)]);
    cluster.run(1, "kubectl get configmap before between && kubectl create configmap after");
    assert!(cluster.run(2, "kube-config info").contains("role: worker"));
    let mdns_query = r#"python3 - NODE <<'E'
import socket, struct, sys
p = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); p.connect((sys.argv[1], 9))
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(180)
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
    check_drain_before_node_leaves(cluster);
}

/// A PodDisruptionBudget prevents `disable-node`. Without it, the node's pods are replaced on other nodes
/// before the node leaves.
fn check_drain_before_node_leaves(cluster: &TestCluster) {
    cluster.run(1, "kubectl cordon node1 && kubectl cordon node3");
    cluster.run(1, "kubectl create deployment mover --image=luxas/nginx-test");
    cluster.wait_for_deployment("mover", 1);
    cluster.run(1, "kubectl uncordon node1 && kubectl uncordon node3");
    cluster.run(1, "kubectl create poddisruptionbudget mover --selector=app=mover --min-available=1");
    // The drain cannot succeed, so its timeout only says when the command gives up.
    let error = cluster.expect_failure(2, "kube-config disable-node --yes --drain-timeout 3");
    assert!(error.contains("default/mover-") && error.contains("--skip-drain"), "{error}");
    let spec = cluster.api::<Node>().get("node2").spec.unwrap_or_default();
    assert_ne!(spec.unschedulable, Some(true), "the node has to stay and to be uncordoned");
    cluster.run(1, "kubectl delete poddisruptionbudget mover");
    let output = cluster.run(2, "kube-config disable-node --yes");
    assert!(output.contains("Draining node2") && output.contains("default/mover-"), "{output}");
    assert_eq!(cluster.api::<Node>().get_opt("node2"), None);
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
    cluster.api::<Node>().wait_for_list("all are ready, and have the new addresses", |nodes| {
        let addresses: Vec<&str> =
            nodes.iter().filter_map(|node| ready_node_addresses(node).next()).collect();
        addresses.len() == 3 && new_addresses.iter().all(|address| addresses.contains(&address.as_str()))
    });
    for node in 1..=3 {
        cluster.wait_for_healthy_agent(node);
    }
}
