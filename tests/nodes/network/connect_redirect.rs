//! Pods connect to the endpoints of services directly, without the service proxy.

use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use crate::network::dual_stack::pod_addresses;

const MANIFESTS: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: node1
  containers: [{name: curl, image: bramble/curl, command: [sleep, "1000000"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: mesh}
spec:
  nodeName: node1
  initContainers:
  - {name: rules, image: busybox, command: ["true"], securityContext: {capabilities: {add: [NET_ADMIN]}}}
  containers: [{name: curl, image: bramble/curl, command: [sleep, "1000000"]}]
"#;

#[test]
fn pods_connect_to_endpoints_directly() {
    let cluster = &TestCluster::start("connect", "--nodes 2");
    apply_manifest(cluster, &(WebWorkload::daemon_set("web").manifest() + MANIFESTS));
    cluster.wait_for_service("web", 2);
    let service = cluster.cluster_ip("web");
    let info = cluster.run(1, "kube-config info");
    assert!(info.contains("services: pods connect to endpoints directly"), "{info}");

    check_addresses(cluster, &service);
    check_agent_crash(cluster, &service);
    check_lost_node(cluster, &service);
    check_disabled_setting(cluster, &service);
}

/// A command that prints the address to which a pod is connected.
fn peer_address_command(pod: &str, service: &str) -> String {
    format!("kubectl exec {pod} -- {CURL} -o /dev/null -w '%{{remote_ip}}' {service}")
}

/// The agent reports no revision for direct connections, because it first checks that each endpoint accepts connections.
fn wait_for_direct_connection(cluster: &TestCluster, service: &str) {
    let command = peer_address_command("client", service);
    cluster.wait_for_command(1, &command, "connects to a pod", |output| {
        output.code == 0 && output.stdout.starts_with("10.1.")
    });
}

/// A shell script that prints the client's address as the endpoints of several connections see it.
fn repeated_requests(service: &str, count: usize) -> String {
    format!("for i in $(seq {count}); do {CURL} {service}/client || exit 1; done")
}

fn check_addresses(cluster: &TestCluster, service: &str) {
    let clients = ["client", "mesh"].map(|pod| (pod, pod_addresses(cluster, pod).remove(0)));
    wait_for_direct_connection(cluster, service);
    // A pod with packet filters sees the address of the service.
    assert_eq!(cluster.run(1, &peer_address_command("mesh", service)), service);
    // The forwarder alternates between the endpoints, and reaches the one on node 2 through the tunnel for client addresses.
    for (pod, address) in clients {
        let pages =
            cluster.run(1, &format!("kubectl exec {pod} -- sh -c '{}'", repeated_requests(service, 4)));
        assert_eq!(pages, format!("{address}\n").repeat(4), "in {pod}");
    }
    // An endpoint can connect to its own service, also if it is selected itself.
    for pod in cluster.running_pod_names("app=web") {
        cluster.run(1, &format!("kubectl exec {pod} -- sh -c '{}'", repeated_requests(service, 8)));
    }
}

/// The pod sends requests all the time, while its node has no agent and when the next one starts.
fn check_agent_crash(cluster: &TestCluster, service: &str) {
    let requests = format!(
        "while [ ! -e /tmp/stop ]; do {CURL} {service} || echo failed; sleep 0.02; done; touch /tmp/done"
    );
    let start = format!("({requests}) >/tmp/log 2>&1 & until [ -s /tmp/log ]; do sleep 0.05; done");
    cluster.run(1, &format!("kubectl exec client -- sh -c '{start}'"));
    for action in ["kill-agent", "restart-agent"] {
        cluster.run_node_actions(1, &format!("--{action}"));
        cluster.wait_until_node_caught_up(1);
        // A new Service is connected directly only after the new agent has replaced the endpoints of all services.
        cluster.run(1, &format!("kubectl expose service web --name after-{action}"));
        cluster.wait_for_service(&format!("after-{action}"), 2);
        wait_for_direct_connection(cluster, &cluster.cluster_ip(&format!("after-{action}")));
    }
    let stop = "touch /tmp/stop; until [ -e /tmp/done ]; do sleep 0.05; done; cat /tmp/log";
    let log = cluster.run(1, &format!("kubectl exec client -- sh -c '{stop}'"));
    let failures: Vec<&str> = log.lines().filter(|line| !line.starts_with("web-")).collect();
    assert!(failures.is_empty(), "of {} requests: {failures:?}", log.lines().count());
}

/// The API needs ten seconds to notice that a node is lost. After the first connection that has had no answer for a
/// second, the service proxy forwards the connections to the remaining endpoint.
fn check_lost_node(cluster: &TestCluster, service: &str) {
    wait_for_direct_connection(cluster, service);
    cluster.run_node_actions(2, "--kill");
    // Each connection selects an endpoint at random. None fails if the API has already removed the lost endpoint.
    let until_failure =
        format!("for i in $(seq 30); do curl -so /dev/null --connect-timeout 2 {service} || break; done");
    let script = format!("{until_failure}; {}", repeated_requests(service, 10));
    let pages = cluster.run(1, &format!("kubectl exec client -- sh -c '{script}'"));
    assert_eq!(pages.lines().count(), 10, "{pages}");
}

fn check_disabled_setting(cluster: &TestCluster, service: &str) {
    cluster.run(1, "sed -i '1i direct_service_connections = false' /etc/bramble/config.toml");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_until_node_caught_up(1);
    let info = cluster.run(1, "kube-config info");
    assert!(info.contains("services: all connections are forwarded: direct_"), "{info}");
    // A node can serve services before its kubelet has listed its pods.
    assert_eq!(cluster.wait_for_success(1, &peer_address_command("client", service)), service);
}
