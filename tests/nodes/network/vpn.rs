//! Nodes whose addresses are on a VPN, which `wireguard-go` provides.

use k8s_openapi::api::core::v1::Node;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use crate::network::dual_stack::pod_addresses;

/// Creates an interface like that of Tailscale: a /32 address, the MTU 1280, and routes in a table of their own.
fn start_vpn(cluster: &TestCluster, node: usize) {
    let other = 3 - node;
    let public_key = cluster.run(other, "wg pubkey </root/vpn.key");
    let script = format!(
        "set -e; setsid wireguard-go ts0 >/dev/null 2>&1 </dev/null; \
         wg set ts0 listen-port 41641 private-key /root/vpn.key peer {} endpoint {}:41641 allowed-ips 100.64.0.{other}/32; \
         ip address add 100.64.0.{node}/32 dev ts0; ip link set ts0 mtu 1280 up; \
         ip route add 100.64.0.{other} dev ts0 table 52",
        public_key.trim(),
        cluster.node_address(other)
    );
    cluster.run(node, &script);
}

/// The page is larger than any packet.
fn assert_pods_reach_each_other(cluster: &TestCluster) {
    cluster.wait_until_caught_up();
    for (client, server) in [(1, 2), (2, 1)] {
        let address = pod_addresses(cluster, &format!("web-{server}")).remove(0);
        let download = format!("kubectl exec web-{client} -- {CURL} -o /dev/null -w '%{{size_download}}'");
        assert_eq!(cluster.run(1, &format!("{download} {address}/files/large")), "100000");
    }
}

pub(super) fn wait_for_fault(cluster: &TestCluster, node: usize, cause: &str) {
    cluster.wait_for_agent(node, &format!("reports that {cause}"), |info| {
        info.faults.iter().any(|fault| fault.message.contains(cause))
    });
}

fn route_to_other_pod(cluster: &TestCluster, node: usize) -> String {
    cluster.try_run(node, &format!("ip route get 10.1.{}.2 2>&1", 2 - node)).stdout
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pods_of_nodes_on_a_vpn_reach_each_other() {
    let cluster = &TestCluster::start("vpn", "--nodes 2 --no-enable");
    for node in [1, 2] {
        cluster.run(node, "umask 077; wg genkey >/root/vpn.key && ip rule add pref 5270 lookup 52");
    }
    for node in [1, 2] {
        start_vpn(cluster, node);
    }
    // An address with a lifetime of at most a minute counts as floating.
    let add_address = "ip address add 198.51.100.9/32 dev eth0 valid_lft 60 preferred_lft 60";
    let error = cluster
        .expect_failure(1, &format!("{add_address} && kube-config enable-master --address 198.51.100.9"));
    assert!(error.contains("is a floating address"), "{error}");
    cluster.run(1, "kube-config enable-master --address 100.64.0.1");
    set_encryption(cluster, false);
    cluster.run(2, "kube-config enable-worker 100.64.0.1");
    for node in [1, 2] {
        apply_manifest(cluster, &WebWorkload::pod(&format!("web-{node}"), node).manifest());
    }
    for pod in ["web-1", "web-2"] {
        cluster.wait_for_ready_pod(pod);
        let script = "head -c 100000 /dev/zero >/tmp/large; cat /sys/class/net/eth0/mtu";
        assert_eq!(cluster.run(1, &format!("kubectl exec {pod} -- sh -c '{script}'")), "1230\n");
    }
    assert_pods_reach_each_other(cluster);
    check_pod_paths(cluster);
    check_outage_of_vpn(cluster);
    check_encryption(cluster);
}

/// Repeats `kube-config check` until it has a result for the pod paths, and returns the line. The agents keep no state of
/// the paths: each call sends new probes.
fn wait_for_path_result(cluster: &TestCluster, node: usize, result: &str) -> String {
    let command = "kube-config check | grep 'pod paths'";
    cluster.wait_for_command(node, command, result, |output| output.stdout.contains(result)).stdout
}

/// `check` finds a path that loses large packets, and its remedy works.
fn check_pod_paths(cluster: &TestCluster) {
    wait_for_path_result(cluster, 1, "the pods of node1, node2 exchange packets of 1230 bytes");
    let chain = "chain input { type filter hook input priority filter; iifname ts0 udp length > 1180 drop; }";
    cluster.run(1, &format!("nft 'add table ip narrow {{ {chain}; }}'"));
    let result = wait_for_path_result(cluster, 1, "of 1230 bytes are lost from node2 to node1: ");
    cluster.run(2, result.split('`').nth(1).expect(&result));
    wait_for_path_result(cluster, 2, "the pods of node1, node2 exchange packets of 11");
    cluster.run(1, "nft delete table ip narrow");
}

/// WireGuard between the nodes carries a client whose route leads to another node than that of the pod.
fn check_routed_client(cluster: &TestCluster) {
    let (node, pod) = (cluster.node_address(1), pod_addresses(cluster, "web-2").remove(0));
    let patch = serde_json::json!({"spec": {"podNetwork": {"routedNetworks": [format!("{node}/24")]}}});
    cluster.run(1, &format!("kubectl patch clustersettings cluster --type merge -p '{patch}'"));
    cluster.run("lan", &format!("ip route add {pod} via {node}"));
    cluster.wait_for_stdout("lan", &format!("curl -s --max-time 5 {pod}"), "web-2");
}

fn set_encryption(cluster: &TestCluster, is_enabled: bool) {
    let patch = serde_json::json!({"spec": {"podNetwork": {"encryption": is_enabled}}});
    cluster.wait_for_success(1, &format!("kubectl patch clustersettings cluster --type merge -p '{patch}'"));
}

/// Encryption is the default, and the file of node 1 requires it for both nodes. `tests/qemu` runs this on a kernel that
/// has WireGuard.
fn check_encryption(cluster: &TestCluster) {
    let edit_config = |command: &str| {
        cluster.run(1, &format!("sed -i '{command}' /etc/bramble/config.toml"));
        cluster.run_node_actions(1, "--restart-agent");
    };
    let has_wireguard = cluster.try_run(1, "unshare --net ip link add test type wireguard").code == 0;
    let wait_for_advice =
        |text: &str| cluster.wait_for_success(1, &format!("kube-config info | grep '{text}'"));
    let chain = "chain input { type filter hook input priority filter; udp dport 8474 drop; }";
    cluster.run(2, &format!("nft 'add table ip closed {{ {chain}; }}'"));
    set_encryption(cluster, true);
    wait_for_advice("packets between pods are not encrypted");
    assert_pods_reach_each_other(cluster);
    cluster.run(2, "nft delete table ip closed");
    if has_wireguard {
        wait_for_path_result(cluster, 2, "exchange encrypted packets of 1220 bytes");
        cluster.wait_for_stdout(1, "kubectl exec web-1 -- cat /sys/class/net/eth0/mtu", "1220");
        assert_pods_reach_each_other(cluster);
        check_routed_client(cluster);
    }
    set_encryption(cluster, false);
    wait_for_path_result(cluster, 2, "exchange packets of 1230 bytes");
    edit_config("1i encrypt_pod_traffic = true");
    if has_wireguard {
        wait_for_path_result(cluster, 2, "exchange encrypted packets of 1220 bytes");
        assert_pods_reach_each_other(cluster);
    }
    for node in [1, 2] {
        if !has_wireguard {
            wait_for_fault(cluster, node, "the kernel has no WireGuard");
        }
        let route = route_to_other_pod(cluster, node);
        assert!(route.contains(if has_wireguard { "dev bramble.wg" } else { "No route to host" }), "{route}");
    }
    edit_config("/encrypt_pod_traffic/d");
    wait_for_path_result(cluster, 2, "exchange packets of 1230 bytes");
    cluster.api::<Node>().wait_for_list("have no annotations for WireGuard", |nodes| {
        let annotations = nodes.iter().flat_map(|node| &node.metadata.annotations);
        !annotations.flatten().any(|(key, value)| key.contains("wireguard") || value.contains("wireguard"))
    });
    if !has_wireguard {
        cluster.run(2, "kube-config disable-node --yes --force");
        edit_config("1i encrypt_pod_traffic = true");
        cluster.wait_for_success(1, "kubectl get node node1 -o yaml | grep encrypt-pod-traffic");
        let join = "kube-config enable-worker 100.64.0.1";
        let error = cluster.expect_failure(2, join);
        assert!(error.contains("lacks WireGuard") && error.contains("podNetwork.encryption"), "{error}");
        edit_config("/encrypt_pod_traffic/d");
        cluster.wait_for_success(2, join);
    }
}

/// Node 1 has its address from `--address`, and node 2 from the route to node 1.
fn check_outage_of_vpn(cluster: &TestCluster) {
    // Node 2 starts once with the file of an earlier version, which replaces it through the checksum's file.
    let edit = "import json; state = json.load(open('node.json')); \
                del state['fixed_address']; print(json.dumps(state))";
    // A running agent could repair the file before it restarts.
    cluster.run(2, "kill -STOP $(cat /run/agent.pid)");
    cluster
        .run(2, &format!("cd /var/lib/bramble && python3 -c \"{edit}\" > node.new && mv node.new node.json"));
    cluster.run_node_actions(2, "--kill-agent");
    cluster.wait_for_success(2, "grep '\"fixed_address\"' /var/lib/bramble/node.json");
    // The address must not come from a repair of the file.
    cluster.run(2, "test ! -e /var/lib/bramble/pki/damaged/node.json");
    // An agent keeps the routes from before its restart until it has listed the nodes.
    cluster.wait_until_caught_up();
    for node in [1, 2] {
        cluster.run(node, "ip link delete ts0");
        cluster.wait_until("no route leads to the other pod", |cluster| {
            route_to_other_pod(cluster, node).contains("No route to host").then_some(())
        });
        // An agent looks for another address when it starts, and two seconds after a change.
        cluster.run_node_actions(node, "--restart-agent");
    }
    for node in [1, 2] {
        let fault = format!("no interface has this node's address 100.64.0.{node}");
        wait_for_fault(cluster, node, &fault);
        start_vpn(cluster, node);
    }
    for node in [1, 2] {
        cluster.wait_until("a route leads to the other pod", |cluster| {
            route_to_other_pod(cluster, node).contains(" dev ").then_some(())
        });
        // The agent of the node has restarted, and its kubelet may not have listed its pods yet.
        cluster.wait_for_success(1, &format!("kubectl exec web-{node} -- true"));
    }
    assert_pods_reach_each_other(cluster);
    let nodes = cluster.api::<Node>().list().into_iter();
    let addresses = nodes.filter_map(|node| Some(node.status?.addresses?.first()?.address.clone()));
    assert_eq!(addresses.collect::<Vec<_>>(), ["100.64.0.1", "100.64.0.2"]);
}
