//! The kernel passes connections from outside to the only endpoint of a port, if it is on the same node.

use agent_socket::ServiceListener;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use crate::network::client_addresses::lan_address;
use crate::network::stop_file::StopFile;

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
";

/// Keeps a connection open until the file `stop` exists, and then uses it again. The arguments are the node's address and
/// the directory of the files.
const KEPT_CONNECTION: &str = r"
import http.client, os, sys, time

connection = http.client.HTTPConnection(sys.argv[1], 30080, timeout=150)
connection.request('GET', '/client')
connection.getresponse().read()
while not os.path.exists(sys.argv[2] + '/stop'):
    time.sleep(0.1)
connection.request('GET', '/client')
print(connection.getresponse().read().decode(), end='')
";

const LIST_TABLE: &str = "nft list table ip bramble-dnat";

#[test]
fn kernel_passes_connections_to_the_only_endpoint() {
    let cluster = &TestCluster::start("dnat", "--nodes 1");
    apply_manifest(cluster, &(WebWorkload::deployment("web", 1).manifest() + SERVICE));
    cluster.wait_for_service("web", 1);
    wait_for_translation(cluster, true);
    let node = cluster.node_address(1);
    let page = lan_address(cluster, 1) + "\n";
    let request = format!("{CURL} {node}:30080/client");
    for _ in 0..3 {
        assert_eq!(cluster.run("lan", &request), page);
    }
    wait_for_counts(cluster, 3, 0);

    cluster.write_file("kept.py", KEPT_CONNECTION);
    let directory = cluster.working_dir_on_host(1);
    let kept_connection = format!("python3 {0}/kept.py {node} {0}", directory.display());
    std::thread::scope(|scope| {
        let client = scope.spawn(|| cluster.try_run("lan", &kept_connection));
        let stop_file = StopFile::in_directory(&directory);
        wait_for_counts(cluster, 4, 1);
        let forwarded_connections = cluster.run(1, "ss -Htn state established sport = :30080");
        assert_eq!(forwarded_connections, "", "the node has no socket for the client");
        check_second_endpoint(cluster, &request, &page);
        check_firewall(cluster, &request, &page);
        check_restarts(cluster, &request, &page);
        drop(stop_file);
        let output = client.join().expect("the client ends");
        assert_eq!(output.stdout, page, "the connection has survived all changes: {}", output.stderr);
    });
    cluster.run(1, "kube-config disable-node --yes --skip-drain");
    cluster.expect_failure(1, LIST_TABLE);
}

/// The rules also follow the firewall of the node, for which the agent reports no revision.
fn wait_for_translation(cluster: &TestCluster, is_translated: bool) {
    cluster.wait_until(&format!("translation of the node port is {is_translated}"), |cluster| {
        (cluster.try_run(1, LIST_TABLE).stdout.contains("tcp dport 30080") == is_translated).then_some(())
    });
}

fn wait_for_counts(cluster: &TestCluster, connections: u64, open_connections: u64) {
    let condition = format!("{open_connections} of {connections} connections are open");
    let listeners = cluster.wait_until_ok(&condition, |cluster| {
        let listeners = cluster.service_listeners(1, "web")?;
        let sum = |count: fn(&ServiceListener) -> u64| listeners.iter().map(count).sum::<u64>();
        let counts = (sum(|listener| listener.connections), sum(|listener| listener.open_connections));
        if counts == (connections, open_connections) { Ok(listeners) } else { Err(format!("{listeners:?}")) }
    });
    let metrics = cluster.run(1, &format!("{CURL} localhost:8080/metrics | grep bramble_proxy_service"));
    for (name, value) in [("connections_total", connections), ("open_connections", open_connections)] {
        let sample = format!(r#"bramble_proxy_service_{name}{{namespace="default",service="web"}} {value}"#);
        assert!(metrics.lines().any(|line| line == sample), "{sample}: {metrics}");
    }
    let endpoints = listeners.iter().flat_map(|listener| &listener.endpoints);
    let open_at_endpoints: u64 = endpoints.map(|endpoint| endpoint.open_connections).sum();
    assert_eq!(open_at_endpoints, open_connections, "{listeners:?}");
}

/// The forwarder selects among several endpoints. The counters include both ways.
fn check_second_endpoint(cluster: &TestCluster, request: &str, page: &str) {
    let first_pod = cluster.running_pod_names("app=web").remove(0);
    let keep_pod = "controller.kubernetes.io/pod-deletion-cost=1";
    cluster.run(1, &format!("kubectl annotate pod {first_pod} {keep_pod}"));
    cluster.run(1, "kubectl scale deployment web --replicas=2");
    cluster.wait_for_service("web", 2);
    cluster.expect_failure(1, LIST_TABLE);
    assert_eq!(cluster.run("lan", request), page);
    wait_for_counts(cluster, 5, 1);
    cluster.run(1, "kubectl scale deployment web --replicas=1");
    cluster.wait_for_ready_pods("app=web", 1);
    cluster.wait_for_service("web", 1);
    wait_for_translation(cluster, true);
}

/// A firewall of the node decides who may connect to its ports.
fn check_firewall(cluster: &TestCluster, request: &str, page: &str) {
    let chain =
        "chain input { type filter hook input priority filter; tcp dport 30080 tcp flags syn reject; }";
    cluster.run(1, &format!("nft 'add table inet firewall {{ {chain}; }}'"));
    wait_for_translation(cluster, false);
    cluster.expect_failure("lan", request);
    cluster.run(1, "nft flush table inet firewall");
    assert_eq!(cluster.run("lan", request), page);
    cluster.run(1, "nft delete table inet firewall");
    wait_for_translation(cluster, true);
    wait_for_counts(cluster, 6, 1);
    cluster.run(1, "nft delete table ip bramble-dnat");
    wait_for_translation(cluster, true);
}

/// An agent removes the rules of the previous one only if its settings demand that.
fn check_restarts(cluster: &TestCluster, request: &str, page: &str) {
    cluster.run_node_actions(1, "--kill-agent");
    cluster.run(1, LIST_TABLE);
    cluster.wait_until_caught_up();
    for (setting, is_translated) in [("false", false), ("true", true)] {
        cluster.run(1, "sed -i '/^direct_service_connections/d' /etc/bramble/config.toml");
        cluster
            .run(1, &format!("sed -i '1i direct_service_connections = {setting}' /etc/bramble/config.toml"));
        cluster.run_node_actions(1, "--kill-agent");
        assert_eq!(cluster.run("lan", request), page);
        cluster.wait_until_caught_up();
        wait_for_translation(cluster, is_translated);
        assert_eq!(cluster.run("lan", request), page);
    }
}
