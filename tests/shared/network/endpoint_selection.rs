//! The settings of a Service that select its endpoints, and what the nodes report about its connections.

use std::collections::BTreeSet;

use api_client::endpoint_slice::SERVICE_NAME_LABEL;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

/// With two endpoints, the default selection and least connections would be the same, and so would the two kinds of
/// hints for zones.
const PODS: [(&str, usize); 4] = [("a", 2), ("b", 3), ("c", 3), ("d", 3)];

/// Opens a number of connections, which all stay open, and prints the names of their pods in one line. With `hold`, it
/// closes the connections to a pod only when the file `close-POD` exists, and ends when the test deletes its files.
const CLIENT: &str = r"
import http.client, os, sys, time

def connect():
    connection = http.client.HTTPConnection(sys.argv[1], timeout=150)
    connection.request('GET', '/')
    return connection.getresponse().read().decode().strip(), connection

connections = [connect() for _ in range(int(sys.argv[2]))]
print(' '.join(pod for pod, _ in connections), flush=True)
while 'hold' in sys.argv and os.path.exists('client.py'):
    for pod, connection in connections:
        if os.path.exists(f'close-{pod}'):
            connection.close()
    time.sleep(0.1)
";

/// Prints the columns NAME, ADDRESS, ENDPOINTS, OPEN, TOTAL, REFUSED and PROBLEM with one space between them.
const LIST_SERVICES: &str = "kube-config services | tr -s ' '";

/// Starts pods with the label `app=web` on the given nodes, and copies [`CLIENT`] to all nodes.
fn start_pods(cluster: &TestCluster, pods: &[(&str, usize)]) {
    let manifest =
        |(name, node): &(&str, usize)| WebWorkload::pod(name, *node).with_label("app", "web").manifest();
    apply_manifest(cluster, &pods.iter().map(manifest).collect::<String>());
    for node in 1..=3 {
        std::fs::write(cluster.working_dir_on_host(node).join("client.py"), CLIENT)
            .expect("a file of the node");
    }
}

/// Creates a Service for the pods. `annotations` and `fields` are the entries of YAML maps.
fn create_service(cluster: &TestCluster, name: &str, annotations: &str, fields: &str) {
    let metadata = format!("{{name: {name}, annotations: {{{annotations}}}}}");
    let spec = format!("{{selector: {{app: web}}, {fields}}}");
    apply_manifest(cluster, &format!("apiVersion: v1\nkind: Service\nmetadata: {metadata}\nspec: {spec}\n"));
}

fn node_port(cluster: &TestCluster, service: &str) -> i32 {
    let ports = cluster.api::<Service>().get(service).spec.and_then(|spec| spec.ports);
    ports.and_then(|ports| ports.first()?.node_port).expect("the service has a node port")
}

/// Returns the names of the pods that answer node 2 and node 3, as in `a bcd`.
fn answering_pods(cluster: &TestCluster, service: &str) -> String {
    let command = format!("python3 client.py {} 8", cluster.cluster_ip(service));
    let pods_of_node = |node: usize| -> String {
        cluster.run(node, &command).split_whitespace().collect::<BTreeSet<_>>().into_iter().collect()
    };
    [2, 3].map(pods_of_node).join(" ")
}

/// Waits until the nodes have hints that assign this many of the endpoints to `attic`, and the others to `cellar`.
fn wait_for_zone_hints(cluster: &TestCluster, service: &str, attic_count: usize) {
    let slices = cluster.api::<EndpointSlice>().with_labels(&format!("{SERVICE_NAME_LABEL}={service}"));
    slices.wait_for_any(&format!("{service} has hints for both zones"), |slice| {
        let hints = slice.endpoints.iter().flatten().filter_map(|endpoint| endpoint.hints.as_ref());
        let zones = hints.flat_map(|hints| hints.for_zones.iter().flatten());
        let count = |name: &str| zones.clone().filter(|zone| zone.name == name).count();
        (count("attic"), count("cellar")) == (attic_count, PODS.len() - attic_count)
    });
    cluster.wait_until_caught_up();
}

/// Reads a metric of a service on node 1. `metric` is the end of its name.
fn service_metric(cluster: &TestCluster, metric: &str, service: &str) -> u64 {
    let labels = format!("{{namespace=\"{}\",service=\"{service}\"}}", cluster.namespace());
    let prefix = format!("bramble_proxy_service_{metric}{labels} ");
    let page = cluster.run(1, &format!("{CURL} 127.0.0.1:8080/metrics"));
    page.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok()).expect(&prefix)
}

/// No other test of the shared cluster may depend on the zones of nodes.
#[test]
fn services_prefer_endpoints_of_the_same_node_or_zone() {
    let cluster =
        &TestCluster::shared("topology", "kubectl label node node2 node3 topology.kubernetes.io/zone-");
    start_pods(cluster, &PODS);
    create_service(cluster, "same-node", "", "ports: [{port: 80}], trafficDistribution: PreferSameNode");
    create_service(cluster, "same-zone", "", "ports: [{port: 80}], trafficDistribution: PreferSameZone");
    create_service(cluster, "auto", "service.kubernetes.io/topology-mode: Auto", "ports: [{port: 80}]");
    for service in ["same-node", "same-zone"] {
        cluster.wait_for_service(service, PODS.len());
    }
    assert_eq!(answering_pods(cluster, "same-node"), "a bcd");
    assert_eq!(answering_pods(cluster, "same-zone"), "abcd abcd", "the nodes have no zones");

    // Node 1 needs no zone, because the CPUs of a node with the role `control-plane` do not count.
    cluster.run(1, "kubectl label node node2 topology.kubernetes.io/zone=attic");
    cluster.run(1, "kubectl label node node3 topology.kubernetes.io/zone=cellar");
    wait_for_zone_hints(cluster, "same-zone", 1);
    assert_eq!(answering_pods(cluster, "same-zone"), "a bcd");

    // Both zones have the same number of CPUs, so one pod of node 3 serves the zone of node 2.
    wait_for_zone_hints(cluster, "auto", 2);
    let pods = answering_pods(cluster, "auto");
    assert!(["ab cd", "ac bd", "ad bc"].contains(&pods.as_str()), "{pods}");
}

/// The header also has the address of a node, which the pod does not see otherwise.
#[test]
fn proxy_protocol_names_client_and_destination() {
    let cluster = &TestCluster::shared("proxy-protocol", "");
    let pods = [("local", 1), ("remote", 2)];
    start_pods(cluster, &pods);
    create_service(
        cluster,
        "proxied",
        "bramble.io/proxy-protocol: v2",
        "type: NodePort, ports: [{port: 81}]",
    );
    cluster.wait_for_service("proxied", pods.len());
    let addresses = "%{local_ip}:%{local_port} %{remote_ip}:%{remote_port}";
    let target = format!("{}:{}", cluster.node_address(1), node_port(cluster, "proxied"));
    for machine in ["lan", "2"] {
        for _ in pods {
            let output = cluster.run(machine, &format!("{CURL} -w '{addresses}' {target}"));
            let (header_addresses, socket_addresses) = output.split_once('\n').expect("two lines");
            assert_eq!(header_addresses, socket_addresses, "on {machine}");
        }
    }
}

#[test]
fn least_connections_selects_the_idlest_endpoint() {
    let cluster = &TestCluster::shared("least-connections", "");
    start_pods(cluster, &PODS);
    create_service(cluster, "least", "bramble.io/load-balancing: least-connections", "ports: [{port: 80}]");
    cluster.wait_for_service("least", PODS.len());
    let cluster_ip = cluster.cluster_ip("least");
    let check_connections = |open: u64, total: u64| {
        cluster.wait_until(&format!("{open} of {total} connections are open"), |cluster| {
            let listener = cluster.service_listeners(1, "least").ok()?.pop()?;
            ((listener.open_connections, listener.connections) == (open, total)).then_some(())
        });
        let row = format!("least-connections/least {cluster_ip}:80/TCP {} {open} {total} 0", PODS.len());
        let table = cluster.run(1, LIST_SERVICES);
        assert!(table.lines().any(|line| line.trim_end() == row), "{table}");
        assert_eq!(service_metric(cluster, "open_connections", "least"), open);
        assert_eq!(service_metric(cluster, "connections_total", "least"), total);
    };
    cluster.run(1, &format!("setsid python3 client.py {cluster_ip} 12 hold >held-connections 2>&1 &"));
    let output = cluster.wait_for_success(1, "test -s held-connections && cat held-connections");
    let mut pods: Vec<&str> = output.split_whitespace().collect();
    pods.sort_unstable();
    assert_eq!(pods.concat(), "aaabbbcccddd", "{output}");
    check_connections(12, 12);

    cluster.write_file("close-c", "");
    check_connections(9, 12);
    // The default selection compares only the next two endpoints, so it never selects one three times in a row.
    assert_eq!(cluster.run(1, &format!("python3 client.py {cluster_ip} 3")), "c c c\n");
    check_connections(9, 15);
}

#[test]
fn failed_endpoints_and_refused_clients_are_reported() {
    let cluster = &TestCluster::shared("refused-clients", "");
    start_pods(cluster, &[("a", 1)]);
    // The pod does not listen on this port.
    create_service(cluster, "broken", "", "type: NodePort, ports: [{port: 82}]");
    cluster.wait_for_service("broken", 1);
    let port = node_port(cluster, "broken");
    let request = format!("{CURL} {}:{port}", cluster.node_address(1));
    let row_start = &format!("refused-clients/broken 0.0.0.0:{port}/TCP 1 (1 failed)");
    let mut client_count = 0;
    // An endpoint is listed as failed for only ten seconds, so each attempt causes a new failure.
    let table = cluster.wait_until(row_start, |cluster| {
        cluster.expect_failure(1, &request);
        client_count += 1;
        let table = cluster.run(1, LIST_SERVICES);
        table.contains(row_start).then_some(table)
    });
    assert!(table.contains(&format!("{row_start} 0 0 {client_count}\n")), "{table}");
    assert_eq!(service_metric(cluster, "refused_clients_total", "broken"), client_count);
}

#[test]
fn occupied_node_port_is_reported_with_its_program() {
    let cluster = &TestCluster::shared("occupied-port", "kill $(cat port-holder)");
    let process = cluster.occupy_port(1, 30083);
    cluster.write_file("port-holder", &process);
    // Nodes listen only on ports that have endpoints.
    start_pods(cluster, &[("a", 2)]);
    create_service(cluster, "occupied", "", "type: NodePort, ports: [{port: 80, nodePort: 30083}]");
    let message = cluster.wait_for_event("occupied", "PortUnavailable");
    assert!(message.contains(&format!(":30083 (TCP): used by python3 (process {process})")), "{message}");
    let row =
        cluster.run(1, &format!("{LIST_SERVICES} | grep -F 'occupied-port/occupied 0.0.0.0:30083/TCP'"));
    assert!(row.contains("cannot listen on"), "{row}");
}
