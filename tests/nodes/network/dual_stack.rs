//! Pods, services, node ports and DNS with IPv4 and IPv6.

use serde_json::Value;
use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest};

pub const IPV6_SETTINGS: &str =
    "cluster_cidr = \"10.1.0.0/16,fd01::/56\"\nservice_cidr = \"10.0.0.0/24,fd02::/112\"\n";
const IPV6_NODE_PORT: u16 = 30080;

/// A pod that answers HTTP requests with its name.
pub fn web_pod_manifest(node: usize) -> String {
    let script = "mkdir /www && hostname > /www/index.html && exec httpd -f -p 80 -h /www";
    let name = format!("web-{node}");
    let readiness_probe = "readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}";
    pod_manifest(&name, script, readiness_probe)
        .replace(&format!("{{name: {name}}}"), &format!("{{name: {name}, labels: {{app: web}}}}"))
        .replace("hostname: node1", &format!("hostname: node{node}"))
}

pub fn addresses(list: &Value) -> Vec<String> {
    let text = |item: &Value| item.as_str().or_else(|| item["ip"].as_str()).unwrap_or_default().to_owned();
    list.as_array().into_iter().flatten().map(text).collect()
}

/// The URL of a host that is an IPv4 or IPv6 address.
pub fn url(address: &str) -> String {
    if address.contains(':') { format!("http://[{address}]") } else { format!("http://{address}") }
}

#[test]
fn pods_and_services_are_reached_by_both_ip_versions() {
    let cluster = &TestCluster::start_with_settings("dual-stack", "--nodes 2", IPV6_SETTINGS);
    for node in [1, 2] {
        apply_manifest(cluster, &web_pod_manifest(node));
    }
    cluster.run(1, "kubectl wait --for=condition=Ready --timeout=90s pod/web-1 pod/web-2");
    check_pods(cluster);
    apply_manifest(
        cluster,
        &format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web}}\nspec:\n  type: NodePort\n  ipFamilyPolicy: \
             PreferDualStack\n  selector: {{app: web}}\n  ports: [{{port: 80, nodePort: {IPV6_NODE_PORT}}}]\n"
        ),
    );
    check_service(cluster);
    check_node_port(cluster);
}

fn check_pods(cluster: &TestCluster) {
    for (client, server) in [(1, 2), (2, 1)] {
        let pod_ips = addresses(&cluster.kubectl_get(&format!("pod web-{server}"))["status"]["podIPs"]);
        assert!(pod_ips.len() == 2 && pod_ips[1].starts_with("fd01:"), "{pod_ips:?}");
        for address in pod_ips {
            let request = format!("wget -qO- {}/", url(&address));
            cluster.wait_for_output(
                1,
                &format!("kubectl exec web-{client} -- {request}"),
                &format!("web-{server}\n"),
                20,
            );
        }
    }
}

/// Sends requests until both pods have answered.
fn wait_for_both_pods(cluster: &TestCluster, node: &str, command: &str) {
    let mut has_answered = [false; 2];
    cluster.wait_until(&format!("{command} reaches both pods"), |cluster| {
        let output = cluster.try_run(node, command).stdout;
        for (i, name) in ["web-1\n", "web-2\n"].iter().enumerate() {
            has_answered[i] |= output.contains(name);
        }
        (has_answered == [true; 2]).then_some(())
    });
}

fn check_service(cluster: &TestCluster) {
    let service = cluster.kubectl_get("service web");
    let cluster_ips = addresses(&service["spec"]["clusterIPs"]);
    assert!(cluster_ips.len() == 2 && cluster_ips[1].starts_with("fd02:"), "{cluster_ips:?}");
    for address in &cluster_ips {
        // The kernel selects the endpoint of a direct connection at random, and a busy node has time for few commands.
        let requests = format!("for i in 1 2 3 4 5 6 7 8; do wget -qO- {}/ || exit 1; done", url(address));
        for client in [1, 2] {
            let command = format!("kubectl exec web-{client} -- sh -c '{requests}'");
            wait_for_both_pods(cluster, "1", &command);
        }
    }
    for (record_type, address) in ["A", "AAAA"].iter().zip(&cluster_ips) {
        let query = format!("nslookup -type={record_type} web.default.svc.cluster.local");
        cluster.wait_for_output(1, &format!("kubectl exec web-1 -- {query}"), address, 20);
    }
}

/// Gives the machine `lan` the address `fd77::1`, and each node another one. Returns those of the nodes.
pub fn add_lan_addresses<const N: usize>(cluster: &TestCluster, nodes: [usize; N]) -> [String; N] {
    cluster.run("lan", "ip address add fd77::1/64 dev br0 nodad");
    nodes.map(|node| {
        let address = format!("fd77::10{node}");
        cluster.run(node, &format!("ip address add {address}/64 dev eth0 nodad"));
        cluster.wait_for_output(1, &format!("kubectl get node node{node} -o yaml"), &address, 30);
        address
    })
}

fn check_node_port(cluster: &TestCluster) {
    let ipv6_addresses = add_lan_addresses(cluster, [1, 2]);
    for address in [1, 2].map(|node| cluster.node_address(node)).iter().chain(&ipv6_addresses) {
        let command = format!("curl -gsS -m 5 {}:{IPV6_NODE_PORT}/", url(address));
        wait_for_both_pods(cluster, "lan", &command);
    }
}

#[test]
fn existing_cluster_can_become_dual_stack() {
    let cluster = &TestCluster::start("add-ipv6", "--nodes 1");
    apply_manifest(cluster, &web_pod_manifest(1));
    cluster.run(1, "kubectl wait --for=condition=Ready --timeout=90s pod/web-1");
    let add_settings = format!(
        "printf '{}' | cat - /etc/bramble/config.toml > /tmp/config.toml && cp /tmp/config.toml /etc/bramble/config.toml",
        IPV6_SETTINGS.replace('\n', "\\n")
    );
    cluster.run(1, &add_settings);
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_output(1, "kubectl get node node1 -o jsonpath='{.spec.podCIDRs}'", "fd01::/64", 60);
    // The API can answer before the kubelet has listed its pods.
    let hostname = cluster.wait_for_output(1, "kubectl exec web-1 -- hostname", "web-1", 30);
    assert_eq!(hostname, "web-1\n", "containers keep running");
    cluster.run(1, "kubectl delete pod web-1");
    // The pod network has its own watch of Nodes. A pod that starts before it sees the range has only an IPv4 address.
    cluster.wait_for_output(1, "ip -6 -o address show bramble0", " fd01::1/64 ", 30);
    apply_manifest(cluster, &web_pod_manifest(1));
    cluster.run(1, "kubectl expose pod web-1 --name web --port 80");
    cluster.run(1, "kubectl patch service web -p '{\"spec\":{\"ipFamilyPolicy\":\"RequireDualStack\"}}'");
    let cluster_ips = addresses(&cluster.kubectl_get("service web")["spec"]["clusterIPs"]);
    assert_eq!(cluster_ips.len(), 2);
    for address in cluster_ips {
        cluster.wait_for_output(1, &format!("curl -gsS -m 5 {}/", url(&address)), "web-1\n", 60);
    }
}
