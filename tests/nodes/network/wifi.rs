//! A node with a cable and Wi-Fi. A veth with the name `wlan0` counts as Wi-Fi.

use tests::TestCluster;

use super::client_addresses::lan_address;

fn wait_for_node_address(cluster: &TestCluster, address: &str) {
    cluster.wait_for_stdout(
        1,
        "kubectl get node node1 -o 'jsonpath={.status.addresses[0].address}'",
        address,
    );
}

/// Waits until this many programs need an interface in promiscuous mode.
fn wait_for_promiscuity(cluster: &TestCluster, interface: &str, count: u32) {
    let command = format!("ip -details link show {interface} | grep -o 'promiscuity [0-9]*' | head -1");
    cluster.wait_for_stdout(1, &command, &format!("promiscuity {count}"));
}

/// Needs a cluster of one node without floating addresses.
pub(super) fn check_cable_and_wifi(cluster: &TestCluster) {
    let cable = cluster.node_address(1);
    let [router, floating, wifi] = [1, 51, 111].map(|host| lan_address(cluster, host));
    let peer = format!("name wlan0 netns {}-n1", cluster.cluster_name());
    cluster.run("lan", &format!("ip link add w1 type veth peer {peer} && ip link set w1 master br0 up"));
    cluster.run(
        1,
        &format!(
            "ip address add {wifi}/24 dev wlan0 metric 2048 && ip link set wlan0 up && \
             ip route add default via {router} dev wlan0 metric 2048"
        ),
    );
    let unplug = || cluster.run(1, "ip -4 address flush dev eth0");
    let plug_in = format!("ip address add {cable}/24 dev eth0 && ip route add default via {router} dev eth0");
    unplug();
    wait_for_node_address(cluster, &wifi);

    wait_for_promiscuity(cluster, "wlan0", 0);
    cluster.run(1, &format!("kube-config cluster-address {floating}"));
    wait_for_promiscuity(cluster, "wlan0", 1);
    cluster.run(1, "kube-config cluster-address --remove");
    wait_for_promiscuity(cluster, "wlan0", 0);
    cluster.run(1, &format!("kube-config cluster-address {floating}"));
    wait_for_promiscuity(cluster, "wlan0", 1);

    // The next agent starts on the cable, and the killed agent leaves no setting behind.
    cluster.run(1, &format!("kill -STOP $(cat /run/agent.pid) && {plug_in}"));
    cluster.run_node_actions(1, "--kill-agent");
    wait_for_node_address(cluster, &cable);
    wait_for_promiscuity(cluster, "wlan0", 0);

    // A running agent returns as well.
    unplug();
    wait_for_node_address(cluster, &wifi);
    wait_for_promiscuity(cluster, "wlan0", 1);
    cluster.run(1, &plug_in);
    wait_for_node_address(cluster, &cable);
    cluster.wait_for_success(1, &format!("ip -o address show dev eth0 | grep {floating}/32"));
    for interface in ["wlan0", "eth0"] {
        wait_for_promiscuity(cluster, interface, 0);
    }
    cluster.run(1, "kube-config cluster-address --remove && ip link delete wlan0");
}
