//! Services avoid the pods of a lost node, also if it was the only voter and EndpointSlices cannot change.

use std::collections::BTreeSet;

use tests::TestCluster;
use tests::pods::apply_manifest;

use super::client_addresses::script_pod_manifest;

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: names}
spec: {type: NodePort, selector: {role: names}, ports: [{port: 53, targetPort: 80, nodePort: 30053, protocol: UDP}]}
";

/// Answers each datagram with the name of the pod. The TCP port is for the readiness probe.
const SERVER_SCRIPT: &str = r"
import socket, threading

def answer_datagrams():
    while True:
        udp.sendto(socket.gethostname().encode(), udp.recvfrom(99)[1])

udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(('', 80))
threading.Thread(target=answer_datagrams).start()
tcp = socket.create_server(('', 80))
while True:
    tcp.accept()[0].close()
";

/// Sends one query from each of 20 ports, and prints the answers. Fails if a query is lost.
const CLIENT_SCRIPT: &str = r"
import socket, sys

host, first_port, timeout = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
for port in range(first_port, first_port + 20):
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(timeout)
        client.bind(('', port))
        client.sendto(b'?', (host, 30053))
        print(client.recv(99).decode())
";

/// A command for `lan` that queries node 2. Queries from the same ports continue the flows of earlier ones.
fn query_command(cluster: &TestCluster, first_port: u16, timeout_seconds: u32) -> String {
    let script = cluster.working_dir_on_host(2).join("client.py");
    format!("python3 {} {} {first_port} {timeout_seconds}", script.display(), cluster.node_address(2))
}

#[track_caller]
fn assert_answering_pods(cluster: &TestCluster, first_port: u16, expected: &[&str]) {
    let answers = cluster.run("lan", &query_command(cluster, first_port, 150));
    assert_eq!(Vec::from_iter(answers.lines().collect::<BTreeSet<_>>()), expected);
}

/// The change has no revision, because it does not come from the API.
fn wait_for_endpoints_of_worker(cluster: &TestCluster, count: usize) {
    cluster.wait_until_ok(&format!("node 2 forwards to {count} endpoints"), |cluster| {
        let listeners = cluster.service_listeners(2, "names")?;
        let is_met =
            !listeners.is_empty() && listeners.iter().all(|listener| listener.endpoints.len() == count);
        is_met.then_some(()).ok_or_else(|| format!("{listeners:?}"))
    });
}

#[test]
fn worker_avoids_the_pods_of_a_lost_master() {
    let cluster = &TestCluster::start("unreachable", "--nodes 2");
    let pods = [("on-master", "node1"), ("on-worker", "node2")]
        .map(|(name, node)| script_pod_manifest(name, node, "8099", SERVER_SCRIPT));
    apply_manifest(cluster, &(pods.concat() + SERVICE));
    cluster.run(1, "kubectl label pod on-master on-worker role=names");
    cluster.wait_for_service("names", 2);
    std::fs::write(cluster.working_dir_on_host(2).join("client.py"), CLIENT_SCRIPT)
        .expect("a file of the node");
    assert_answering_pods(cluster, 20_000, &["on-master", "on-worker"]);

    cluster.run_node_actions(1, "--kill");
    wait_for_endpoints_of_worker(cluster, 1);
    // Half of the existing flows led to the master.
    assert_answering_pods(cluster, 20_000, &["on-worker"]);
    assert_answering_pods(cluster, 20_100, &["on-worker"]);

    cluster.run_node_actions(1, "--start");
    // The EndpointSlice still has the pod from before the power cut, so no state of the API tells when the new one runs.
    let mut first_ports = (21_000..30_000).step_by(20).cycle();
    cluster.wait_until("both pods answer all queries", |cluster| {
        let output = cluster.try_run("lan", &query_command(cluster, first_ports.next()?, 2));
        (output.code == 0 && output.stdout.contains("on-master")).then_some(())
    });
}
