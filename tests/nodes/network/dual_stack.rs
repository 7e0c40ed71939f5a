//! Pods, services, node ports and DNS with IPv4 and IPv6.

use k8s_openapi::api::core::v1::{Node, Service};
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

pub const IPV6_SETTINGS: &str =
    "cluster_cidr = \"10.1.0.0/16,fd01::/56\"\nservice_cidr = \"10.0.0.0/24,fd02::/112\"\n";

const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: NodePort, ipFamilyPolicy: PreferDualStack, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}
";

/// Waits until a pod is ready, and returns its addresses.
pub fn pod_addresses(cluster: &TestCluster, name: &str) -> Vec<String> {
    let addresses = cluster.wait_for_ready_pod(name).status.and_then(|status| status.pod_ips);
    addresses.into_iter().flatten().map(|address| address.ip).collect()
}

/// The first address of each pod range of a node.
pub fn pod_gateways(cluster: &TestCluster, node: usize) -> Vec<String> {
    let ranges = cluster.api::<Node>().get(&format!("node{node}")).spec.and_then(|spec| spec.pod_cidrs);
    ranges.iter().flatten().map(|range| range.replace(".0/24", ".1").replace("::/64", "::1")).collect()
}

/// The IPv4 and the IPv6 cluster IP of a Service that has to have both.
pub fn dual_stack_cluster_ips(cluster: &TestCluster, service: &str) -> Vec<String> {
    let cluster_ips =
        cluster.api::<Service>().get(service).spec.and_then(|spec| spec.cluster_ips).unwrap_or_default();
    assert!(cluster_ips.len() == 2 && cluster_ips[1].starts_with("fd02:"), "{cluster_ips:?}");
    cluster_ips
}

/// Whether the status of a load balancer has an address. The nodes serve only these addresses.
pub fn has_load_balancer_address(service: &Service, address: &str) -> bool {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let mut entries = balancer.iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    entries.any(|entry| entry.ip.as_deref() == Some(address))
}

pub fn wait_for_load_balancer(cluster: &TestCluster, name: &str, addresses: &[String]) {
    cluster.api().wait_for(name, &format!("has the addresses {addresses:?}"), |service| {
        addresses.iter().all(|address| has_load_balancer_address(service, address))
    });
    cluster.wait_until_caught_up();
}

/// Gives the machine `lan` the address `fd77::1`, and each node another one. Returns those of the nodes.
pub fn add_lan_addresses<const N: usize>(cluster: &TestCluster, nodes: [usize; N]) -> [String; N] {
    cluster.run("lan", "ip address add fd77::1/64 dev br0 nodad");
    let addresses = nodes.map(|node| {
        let address = format!("fd77::10{node}");
        cluster.run(node, &format!("ip address add {address}/64 dev eth0 nodad"));
        cluster.api::<Node>().wait_for(
            &format!("node{node}"),
            &format!("has the address {address}"),
            |node| {
                let addresses = node.status.iter().flat_map(|status| &status.addresses);
                addresses.flatten().any(|entry| entry.address == address)
            },
        );
        address
    });
    cluster.wait_until_caught_up();
    addresses
}

/// The URL of a host that is an IPv4 or IPv6 address.
pub fn url(address: &str) -> String {
    if address.contains(':') { format!("http://[{address}]") } else { format!("http://{address}") }
}

fn web_pod_manifest(node: usize) -> String {
    WebWorkload::pod(&format!("web-{node}"), node).with_label("app", "web").manifest()
}

#[test]
fn pods_and_services_are_reached_by_both_ip_versions() {
    let cluster = &TestCluster::start_with_settings("dual-stack", "--nodes 2", IPV6_SETTINGS);
    apply_manifest(cluster, &([1, 2].map(web_pod_manifest).concat() + SERVICE));
    cluster.wait_for_service("web", 2);
    let cluster_ips = dual_stack_cluster_ips(cluster, "web");
    for (client, server) in [(1, 2), (2, 1)] {
        let in_pod = format!("kubectl exec web-{client} -- ");
        let pod_ips = pod_addresses(cluster, &format!("web-{server}"));
        assert!(pod_ips.len() == 2 && pod_ips[1].starts_with("fd01:"), "{pod_ips:?}");
        for address in pod_ips {
            assert_eq!(
                cluster.run(1, &format!("{in_pod}{CURL} {}", url(&address))),
                format!("web-{server}\n")
            );
        }
        for address in &cluster_ips {
            assert_both_pods_answer(cluster, "1", &in_pod, &url(address));
        }
    }
    for (record_type, address) in ["A", "AAAA"].iter().zip(&cluster_ips) {
        let query = format!("nslookup -timeout=60 -type={record_type} web.default.svc.cluster.local");
        let output = cluster.run(1, &format!("kubectl exec web-1 -- {query}"));
        assert!(output.lines().any(|line| line == format!("Address: {address}")), "{output}");
    }
    let ipv6_addresses = add_lan_addresses(cluster, [1, 2]);
    for address in [1, 2].map(|node| cluster.node_address(node)).iter().chain(&ipv6_addresses) {
        assert_both_pods_answer(cluster, "lan", "", &format!("{}:30080", url(address)));
    }
}

/// The kernel selects the endpoint of a direct connection at random, so one in 2^39 series reaches only one pod.
fn assert_both_pods_answer(cluster: &TestCluster, machine: &str, command_prefix: &str, url: &str) {
    let urls = format!(" {url}").repeat(40);
    let pages =
        cluster.run(machine, &format!("{command_prefix}{CURL} --fail-early -H 'Connection: close'{urls}"));
    assert!(["web-1", "web-2"].iter().all(|pod| pages.lines().any(|page| page == *pod)), "{url}: {pages}");
}

#[test]
fn existing_cluster_can_become_dual_stack() {
    let cluster = &TestCluster::start("add-ipv6", "--nodes 1");
    apply_manifest(cluster, &web_pod_manifest(1));
    cluster.wait_for_ready_pod("web-1");
    let add_settings = format!(
        "printf '{}' | cat - /etc/bramble/config.toml > /tmp/config.toml && cp /tmp/config.toml /etc/bramble/config.toml",
        IPV6_SETTINGS.replace('\n', "\\n")
    );
    cluster.run(1, &add_settings);
    cluster.run_node_actions(1, "--restart-agent");
    cluster.api::<Node>().wait_for("node1", "has an IPv6 range", |node| {
        node.spec.iter().flat_map(|spec| &spec.pod_cidrs).flatten().any(|range| range == "fd01::/64")
    });
    // The API can answer before the kubelet has listed its pods.
    let hostname = cluster.wait_for_success(1, "kubectl exec web-1 -- hostname");
    assert_eq!(hostname, "web-1\n", "containers keep running");
    cluster.run(1, "kubectl delete pod web-1");
    // A pod that starts before the pod network has the range gets only an IPv4 address.
    cluster.wait_until_caught_up();
    apply_manifest(cluster, &web_pod_manifest(1));
    cluster.run(1, "kubectl expose pod web-1 --name web --port 80");
    cluster.run(1, "kubectl patch service web -p '{\"spec\":{\"ipFamilyPolicy\":\"RequireDualStack\"}}'");
    cluster.wait_for_service("web", 1);
    for address in dual_stack_cluster_ips(cluster, "web") {
        assert_eq!(cluster.run(1, &format!("{CURL} {}", url(&address))), "web-1\n");
    }
}
