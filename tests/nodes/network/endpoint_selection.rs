//! The settings of a Service that select its endpoints, and what the nodes report about its connections.

use std::collections::BTreeSet;

use tests::TestCluster;
use tests::pods::apply_manifest;

use crate::network::forwarder::{
    forwarder_process, replace_program, wait_for_endpoints, wait_for_new_forwarder,
};

/// With two endpoints, the default selection and least connections would be the same, and so would the two kinds of
/// hints for zones.
const PODS: [(&str, &str); 4] = [("a", "node1"), ("b", "node2"), ("c", "node2"), ("d", "node2")];

/// Port 80 answers with the name of the pod, and port 81 with the addresses in the header of the PROXY protocol.
const NGINX_CONFIG_MANIFEST: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: web}
data:
  nginx.conf: |
    daemon off;
    pid /run/nginx.pid;
    error_log /dev/stderr;
    events {}
    http {
        access_log off;
        keepalive_timeout 900s;
        server { listen 80; return 200 "$hostname\n"; }
        server {
            listen 81 proxy_protocol;
            return 200 "$proxy_protocol_addr:$proxy_protocol_port $proxy_protocol_server_addr:$proxy_protocol_server_port\n";
        }
    }
---
"#;

const POD_MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: web, pod: NAME}}
spec:
  nodeName: NODE
  containers:
  - name: nginx
    image: luxas/nginx-test
    volumeMounts: [{name: config, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}]
  volumes: [{name: config, configMap: {name: web}}]
---
";

/// No pod listens on the target port of `broken`.
const SERVICE_MANIFESTS: &str = "
apiVersion: v1
kind: Service
metadata: {name: same-node}
spec: {selector: {app: web}, ports: [{port: 80}], trafficDistribution: PreferSameNode}
---
apiVersion: v1
kind: Service
metadata: {name: same-zone}
spec: {selector: {app: web}, ports: [{port: 80}], trafficDistribution: PreferSameZone}
---
apiVersion: v1
kind: Service
metadata: {name: auto, annotations: {service.kubernetes.io/topology-mode: Auto}}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: least, annotations: {bramble.io/load-balancing: least-connections}}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: sticky}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}], sessionAffinity: ClientIP}
---
apiVersion: v1
kind: Service
metadata: {name: proxied, annotations: {bramble.io/proxy-protocol: v2}}
spec: {type: NodePort, selector: {app: web}, ports: [{port: 81, nodePort: 30081}]}
---
apiVersion: v1
kind: Service
metadata: {name: broken}
spec: {type: NodePort, selector: {pod: a}, ports: [{port: 82, nodePort: 30082}]}
";

/// Opens a number of connections, which all stay open, and prints the names of their pods in one line. With `hold`, it
/// closes the connections to a pod only when the file `close-POD` exists.
const CLIENT: &str = r"
import http.client, os, sys, time

def connect():
    connection = http.client.HTTPConnection(sys.argv[1], timeout=10)
    connection.request('GET', '/')
    return connection.getresponse().read().decode().strip(), connection

connections = [connect() for _ in range(int(sys.argv[2]))]
print(' '.join(pod for pod, _ in connections), flush=True)
while 'hold' in sys.argv:
    for pod, connection in connections:
        if os.path.exists(f'close-{pod}'):
            connection.close()
    time.sleep(0.1)
";

const CURL: &str = "curl -fsS --noproxy '*' --max-time 10";
/// Prints the columns NAME, ADDRESS, ENDPOINTS, OPEN, TOTAL, REFUSED and PROBLEM with one space between them.
const LIST_SERVICES: &str = "kube-config services | tr -s ' '";

#[test]
fn services_select_endpoints_and_report_connections() {
    let cluster = &TestCluster::start("selection", "--nodes 2");
    let pods = PODS.map(|(name, node)| POD_MANIFEST.replace("NAME", name).replace("NODE", node)).concat();
    apply_manifest(cluster, &[NGINX_CONFIG_MANIFEST, pods.as_str(), SERVICE_MANIFESTS].concat());
    cluster.run(1, "kubectl wait pod --all --for=condition=Ready --timeout=90s");
    for node in [1, 2] {
        std::fs::write(cluster.working_dir_on_host(node).join("client.py"), CLIENT)
            .expect("a file of the node");
    }
    // Without zones, this service uses all pods. The later checks rely on each node reaching each pod.
    wait_for_pods_of_nodes(cluster, "same-zone", ["abcd", "abcd"]);

    check_topology(cluster);
    check_proxy_protocol(cluster);
    check_least_connections(cluster);
    check_refused_clients(cluster);
    check_occupied_node_port(cluster);
    check_session_affinity(cluster);
}

/// Returns the names of the pods that answer the connections of a node, sorted and concatenated.
fn answering_pods(cluster: &TestCluster, node: usize, cluster_ip: &str) -> String {
    let output = cluster.try_run(node, &format!("python3 client.py {cluster_ip} 8")).stdout;
    output.split_whitespace().collect::<BTreeSet<_>>().into_iter().collect()
}

/// Waits until exactly these pods answer node 1 and node 2.
fn wait_for_pods_of_nodes(cluster: &TestCluster, service: &str, expected_pods: [&str; 2]) {
    let cluster_ip = cluster.cluster_ip(service);
    for (node, pods) in [1, 2].into_iter().zip(expected_pods) {
        cluster.wait_until(&format!("{service} connects node {node} to the pods {pods}"), |cluster| {
            (answering_pods(cluster, node, &cluster_ip) == pods).then_some(())
        });
    }
}

fn check_topology(cluster: &TestCluster) {
    wait_for_pods_of_nodes(cluster, "same-node", ["a", "bcd"]);

    // The CPUs of a node with the role `control-plane` do not count for its zone.
    cluster.run(
        1,
        "kubectl label node node1 topology.kubernetes.io/zone=attic node-role.kubernetes.io/control-plane-",
    );
    cluster.run(1, "kubectl label node node2 topology.kubernetes.io/zone=cellar");
    wait_for_pods_of_nodes(cluster, "same-zone", ["a", "bcd"]);

    // Both zones have the same number of CPUs, so one pod of node 2 serves the zone of node 1.
    let cluster_ip = cluster.cluster_ip("auto");
    cluster.wait_until("each zone has two pods of its own", |cluster| {
        let pods = [1, 2].map(|node| answering_pods(cluster, node, &cluster_ip)).join(" ");
        ["ab cd", "ac bd", "ad bc"].contains(&pods.as_str()).then_some(())
    });
}

/// The header also has the address of a node, which the pod does not see otherwise.
fn check_proxy_protocol(cluster: &TestCluster) {
    wait_for_endpoints(cluster, 1, "proxied", PODS.len());
    let addresses = "%{local_ip}:%{local_port} %{remote_ip}:%{remote_port}";
    let request = format!("{CURL} -w '{addresses}' {}:30081", cluster.node_address(1));
    for machine in ["lan", "2"] {
        for _ in PODS {
            let output = cluster.run(machine, &request);
            let (header_addresses, socket_addresses) = output.split_once('\n').expect("two lines");
            assert_eq!(header_addresses, socket_addresses, "on {machine}");
        }
    }
}

/// Waits until node 1 has a value for a metric of a service. `metric` is the end of its name.
fn wait_for_service_metric(cluster: &TestCluster, metric: &str, service: &str, value: usize) {
    let sample =
        format!("\nbramble_proxy_service_{metric}{{namespace=\"default\",service=\"{service}\"}} {value}\n");
    cluster.wait_for_output(1, &format!("{CURL} 127.0.0.1:8080/metrics"), &sample, 30);
}

fn check_least_connections(cluster: &TestCluster) {
    wait_for_endpoints(cluster, 1, "least", PODS.len());
    let cluster_ip = cluster.cluster_ip("least");
    let wait_for_connections = |open: usize, total: usize| {
        let row = format!("default/least {cluster_ip}:80/TCP {} {open} {total} 0\n", PODS.len());
        cluster.wait_for_output(1, LIST_SERVICES, &row, 30);
        wait_for_service_metric(cluster, "open_connections", "least", open);
        wait_for_service_metric(cluster, "connections_total", "least", total);
    };
    cluster.run(1, &format!("setsid python3 client.py {cluster_ip} 12 hold >held-connections 2>&1 &"));
    let output = cluster.wait_for_output(1, "cat held-connections", "\n", 30);
    let mut pods: Vec<&str> = output.split_whitespace().collect();
    pods.sort_unstable();
    assert_eq!(pods.concat(), "aaabbbcccddd", "{output}");
    wait_for_connections(12, 12);

    cluster.write_file("close-c", "");
    wait_for_connections(9, 12);
    // The default selection compares only the next two endpoints, so it never selects one three times in a row.
    assert_eq!(cluster.run(1, &format!("python3 client.py {cluster_ip} 3")), "c c c\n");
    wait_for_connections(9, 15);
}

fn check_refused_clients(cluster: &TestCluster) {
    wait_for_endpoints(cluster, 1, "broken", 1);
    let request = format!("{CURL} {}:30082", cluster.node_address(1));
    let row_start = "default/broken 0.0.0.0:30082/TCP 1 (1 failed)";
    let mut client_count = 0;
    // An endpoint is listed as failed for only ten seconds, so each attempt causes a new failure.
    let table = cluster.wait_until(row_start, |cluster| {
        cluster.expect_failure(1, &request);
        client_count += 1;
        let table = cluster.run(1, LIST_SERVICES);
        table.contains(row_start).then_some(table)
    });
    assert!(table.contains(&format!("{row_start} 0 0 {client_count}\n")), "{table}");
    wait_for_service_metric(cluster, "refused_clients_total", "broken", client_count);
}

fn check_occupied_node_port(cluster: &TestCluster) {
    let program = "import os, socket, time; server = socket.create_server(('', 30083)); \
         print(os.getpid(), flush=True); time.sleep(900)";
    cluster.run(2, &format!("setsid python3 -c \"{program}\" >port-holder 2>&1 &"));
    let output = cluster.wait_for_output(2, "cat port-holder", "\n", 30);
    let process: u32 = output.trim().parse().expect("a process ID");
    cluster.run(1, "kubectl create service nodeport occupied --tcp=80 --node-port=30083");
    // Nodes listen only on ports that have endpoints.
    cluster.run(1, "kubectl set selector service occupied app=web");
    let message = format!(":30083 (TCP): used by python3 (process {process})");
    cluster.wait_for_output(1, "kubectl describe service occupied | grep PortUnavailable", &message, 30);
    let list_node_port = format!("{LIST_SERVICES} | grep -F 'default/occupied 0.0.0.0:30083/TCP'");
    cluster.wait_for_output(2, &list_node_port, "cannot listen on", 30);
}

fn check_session_affinity(cluster: &TestCluster) {
    wait_for_endpoints(cluster, 1, "sticky", PODS.len());
    let request = format!("{CURL} {}:30080", cluster.node_address(1));
    let clients = ["lan", "1"].map(|machine| (machine, cluster.run(machine, &request)));
    assert_ne!(clients[0].1, clients[1].1, "new clients are distributed over the pods");
    let assert_same_pods = |moment: &str| {
        // In the original order, a forwarder without the earlier selections would select the same pods again.
        for (machine, pod) in clients.iter().rev() {
            assert_eq!(&cluster.run(machine, &request), pod, "the pod of {machine} {moment}");
        }
    };
    let end_agent = |action: &str| {
        cluster.run_node_actions(1, action);
        cluster.wait_for_output(1, LIST_SERVICES, "default/sticky", 60);
    };
    assert_same_pods("at its second connection");
    end_agent("--kill-agent");
    assert_same_pods("after the agent was killed");

    // The next agent replaces the forwarder if the program is another file, as after an upgrade.
    let old_process = forwarder_process(cluster, 1);
    replace_program(cluster);
    end_agent("--restart-agent");
    wait_for_new_forwarder(cluster, 1, &old_process);
    assert_same_pods("after the forwarder was replaced");
}
