//! The cluster address and the addresses of load balancers move between the nodes.

use std::time::{Duration, Instant};

use agent_socket::{FloatingAddressList, FloatingAddressRequest};
use api_client::node::is_node_ready;
use k8s_openapi::api::core::v1::Node;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use super::client_addresses::{DNS_SERVER_SCRIPT, lan_address, script_pod_manifest};
use super::dual_stack::wait_for_load_balancer;
use super::stop_file::StopFile;
use super::vpn::wait_for_fault;
use super::wifi::check_cable_and_wifi;
use crate::ingress::wait_for_ingress_addresses;

const MANIFESTS: &str = r"
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 81, targetPort: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 81}}}}
";

/// A load balancer at a port that the nodes use themselves. Its pods are those with the label `selected`.
const LOCAL_SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: local, annotations: {metallb.io/loadBalancerIPs: ADDRESS}}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {selected: 'yes'}, ports: [{port: 8080, targetPort: 80}]}
";

const DNS_SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: dns}
spec:
  type: LoadBalancer
  loadBalancerIP: ADDRESS
  selector: {app: dns}
  ports: [{name: udp, port: 53, targetPort: 80, protocol: UDP}, {name: tcp, port: 53, targetPort: 80}]
";

/// Connects to each `ADDRESS:PORT` until the file `stop` exists, and prints the ports that refused a connection.
const CONNECTION_COUNTER: &str = r"
import os, socket, sys, time

os.chdir(sys.argv[1])
refused = []
while not os.path.exists('stop'):
    for target in sys.argv[2:]:
        try:
            socket.create_connection(tuple(target.split(':')), timeout=150).close()
            open('connected', 'w').close()
        except ConnectionRefusedError:
            refused.append(target)
    time.sleep(0.02)
print(f'refused={refused}')
";

fn has_address(cluster: &TestCluster, node: usize, address: &str) -> bool {
    let command = format!("ip -n {}-n{node} -o address show to {address}", cluster.cluster_name());
    !cluster.run_on_host(&command).stdout.is_empty()
}

/// Returns the node that has the address on its interface. The test fails if two have it.
fn find_holder(cluster: &TestCluster, address: &str) -> Option<usize> {
    let holders: Vec<usize> = (1..=3).filter(|node| has_address(cluster, *node, address)).collect();
    // The address may have moved while the nodes were read one after the other.
    assert!(holders.len() <= 1 || !has_address(cluster, holders[0], address), "{holders:?} have {address}");
    holders.last().copied()
}

fn wait_for_holder(cluster: &TestCluster, address: &str, former_holder: Option<usize>) -> usize {
    cluster.wait_until(&format!("a node other than {former_holder:?} has {address}"), |cluster| {
        find_holder(cluster, address).filter(|node| Some(*node) != former_holder)
    })
}

/// Waits until a node knows that `holder`, or else any node, holds an address. Returns the holder's number.
fn wait_for_known_holder(cluster: &TestCluster, node: usize, address: &str, holder: Option<usize>) -> usize {
    cluster.wait_until_ok(&format!("node {node} knows the holder {holder:?} of {address}"), |cluster| {
        let list: FloatingAddressList = cluster.call_agent(node, &FloatingAddressRequest::List)?;
        let mut entries = list.cluster_address.iter().chain(&list.load_balancers);
        let name = entries
            .find(|entry| entry.address.to_string() == address)
            .and_then(|entry| entry.node.as_deref());
        let number = name.and_then(|name| name.strip_prefix("node")?.parse().ok());
        number
            .filter(|number| holder.is_none_or(|holder| holder == *number))
            .ok_or_else(|| format!("{list:?}"))
    })
}

/// Waits until a load balancer has an address and endpoints, and a node holds the address.
fn wait_for_served_address(cluster: &TestCluster, service: &str, endpoints: usize, address: &str) {
    cluster.wait_for_endpoint_slices(service, endpoints);
    wait_for_load_balancer(cluster, service, &[address.to_owned()]);
    wait_for_known_holder(cluster, 1, address, None);
}

#[track_caller]
fn assert_site_answers(cluster: &TestCluster, host_and_port: &str) {
    let request = format!("{CURL} -o /dev/null -w '%{{http_code}}' http://{host_and_port}/");
    assert_eq!(cluster.run("lan", &request), "200", "{host_and_port}");
}

/// Repeats a request after the loss of a node. The election and the announcement of a new holder do not use the API, which
/// may be unavailable, so they have no revision.
fn wait_for_site(cluster: &TestCluster, host_and_port: &str) {
    let request =
        format!("{CURL} --connect-timeout 2 -o /dev/null -w '%{{http_code}}' http://{host_and_port}/");
    cluster.wait_for_stdout("lan", &request, "200");
}

/// Saves a kubeconfig of node 1. Returns a command for `lan` that uses it.
fn remote_kubectl(cluster: &TestCluster) -> String {
    cluster.run(1, "kube-config kubeconfig --print > printed.kubeconfig");
    kubectl_with_kubeconfig(cluster, 1, "printed.kubeconfig")
}

fn kubectl_with_kubeconfig(cluster: &TestCluster, node: usize, file_name: &str) -> String {
    format!(
        "{0} --kubeconfig {1}/{file_name} --cache-dir {1}/cache --request-timeout 30s",
        cluster.host_kubectl_path().display(),
        cluster.working_dir_on_host(node).display()
    )
}

/// Waits until a server has a certificate of the cluster's CA for the host of a URL. Nodes renew their certificates in the
/// background.
fn wait_for_valid_certificate(cluster: &TestCluster, arguments: &str) {
    let ca = cluster.host_directory().join("n1/disk/var/lib/bramble/pki/ca.crt");
    cluster.wait_for_success("lan", &format!("{CURL} -o /dev/null --cacert {} {arguments}", ca.display()));
}

/// Waits until the API has a certificate for the address, and checks that a new kubeconfig uses the address.
/// Returns a kubectl command with that kubeconfig.
fn check_kubeconfig(cluster: &TestCluster, server: &str) -> String {
    wait_for_valid_certificate(cluster, &format!("{server}/livez"));
    let kubectl = remote_kubectl(cluster);
    let output = cluster.run("lan", &format!("{kubectl} cluster-info"));
    assert!(output.contains(server), "{output}");
    kubectl
}

#[test]
fn addresses_move_between_nodes_and_never_have_two_holders() {
    // With this variable, the agents behave as services of systemd.
    let cluster = &TestCluster::start_with_environment("floating", "--nodes 3", "NOTIFY_SOCKET=@notify");
    let address = &lan_address(cluster, 50);
    apply_manifest(cluster, &(WebWorkload::daemon_set("web").manifest() + MANIFESTS));
    cluster.wait_for_three_voters(1);
    for node in 1..=3 {
        cluster.run(node, "kube-config kubeconfig --print > by-name.kubeconfig");
    }
    cluster.run(1, "kube-config enable-addon registry");
    let output = cluster.run(2, &format!("kube-config cluster-address {address}"));
    assert!(output.contains(&format!("{address} is held by node")), "{output}");
    wait_for_served_address(cluster, "web", 3, address);
    let kubectl = &check_kubeconfig(cluster, &format!("https://{address}:6443"));
    for port in [80, 81, 8080] {
        assert_site_answers(cluster, &format!("{address}:{port}"));
    }
    for port in [5000, 8080] {
        wait_for_valid_certificate(cluster, &format!("https://{address}:{port}/"));
    }
    let query = format!("dig +short -p 5353 @{} bramble.local", cluster.node_address(3));
    cluster.wait_for_stdout("lan", &query, address);
    wait_for_ingress_addresses(cluster, "web", &[address]);

    let pool_address = &check_address_pool(cluster);
    check_dns_server(cluster);
    check_clients_in_the_cluster(cluster, &[format!("{address}:80"), format!("{pool_address}:81")]);
    check_idle_cluster_writes_nothing(cluster);
    check_local_service_at_cluster_address(cluster, address);
    check_agent_restart(cluster, address);
    check_reboot(cluster, address, pool_address);
    check_partitions(cluster, address);

    let holder = wait_for_holder(cluster, address, None);
    cluster.run_node_actions(holder, "--kill");
    let second_holder = wait_for_holder(cluster, address, Some(holder));
    let nodes = cluster.api::<Node>().through_node(second_holder);
    nodes.wait_for(&format!("node{holder}"), "is not ready", |node| !is_node_ready(node));
    let table = cluster.run("lan", &format!("{kubectl} get node node{holder}"));
    assert!(table.contains("NotReady"), "{table}");
    wait_for_site(cluster, &format!("{pool_address}:81"));

    // Without the router and one node, the others cannot rule out a partition.
    cluster.run("lan", "ip link set br0 arp off");
    wait_for_fault(cluster, second_holder, "no node holds the floating address");
    cluster.run("lan", "ip link set br0 arp on");
    let second_holder = wait_for_holder(cluster, address, Some(holder));

    // The last node has no majority, and its next agent no API.
    cluster.run_node_actions(second_holder, "--kill");
    let last_node = wait_for_holder(cluster, address, Some(second_holder));
    cluster.run_node_actions(last_node, "--restart-agent");
    cluster.run("lan", "ip neighbour flush dev br0");
    for site in [format!("{address}:8080"), format!("{address}:80"), format!("{pool_address}:81")] {
        wait_for_site(cluster, &site);
    }
}

/// Returns the address that the service `web` has got.
fn check_address_pool(cluster: &TestCluster) -> String {
    let [first, second] = [60, 61].map(|host| lan_address(cluster, host));
    let error =
        cluster.expect_failure(1, &format!("kube-config address-pool {}/30", lan_address(cluster, 100)));
    assert!(error.contains("is the address of node"), "{error}");
    cluster.run(1, &format!("kube-config address-pool {first}-{}", lan_address(cluster, 62)));
    wait_for_served_address(cluster, "web", 3, &first);
    // This network ends with the broadcast address of the nodes.
    let [start, end] = [252, 254].map(|host| lan_address(cluster, host));
    let range = format!("{first}-{}", lan_address(cluster, 62));
    let output = cluster.run(1, &format!("kube-config address-pool {range} {start}/30"));
    assert!(output.contains(&format!("{range},{start}-{end}\n")), "{output}");
    assert_site_answers(cluster, &format!("{first}:81"));
    apply_manifest(cluster, &LOCAL_SERVICE.replace("ADDRESS", &second));
    for node in [2, 3] {
        cluster.run(1, "kubectl label pods -l app=web selected-");
        cluster.wait_for_endpoint_slices("local", 0);
        cluster.run(1, &format!("kubectl label pods --field-selector spec.nodeName=node{node} selected=yes"));
        wait_for_served_address(cluster, "local", 1, &second);
        wait_for_known_holder(cluster, 1, &second, Some(node));
        let table = cluster.run(1, "kube-config address-pool");
        assert!(table.contains(&format!("{second}   node{node}   default/local")), "{table}");
        assert_site_answers(cluster, &format!("{second}:8080"));
    }
    first
}

fn check_local_service_at_cluster_address(cluster: &TestCluster, address: &str) {
    let node = wait_for_holder(cluster, address, None) % 3 + 1;
    let service = LOCAL_SERVICE.replace("name: local", "name: pinned").replace("selected", "pinned");
    cluster.write_file("pinned.yaml", &service.replace("ADDRESS", address).replace("8080", "82"));
    cluster.run(
        1,
        &format!("kubectl label pods -l app=web --field-selector spec.nodeName=node{node} pinned=yes"),
    );
    cluster.run(1, "kubectl apply -f pinned.yaml");
    wait_for_served_address(cluster, "pinned", 1, address);
    wait_for_known_holder(cluster, node, address, Some(node));
    assert_site_answers(cluster, &format!("{address}:82"));
    assert_eq!(find_holder(cluster, address), Some(node));
    cluster.run(1, "kubectl delete service pinned");
}

fn check_dns_server(cluster: &TestCluster) {
    let address = lan_address(cluster, 62);
    let pod = script_pod_manifest("dns", "node1", "8102", DNS_SERVER_SCRIPT);
    apply_manifest(cluster, &(pod + &DNS_SERVICE.replace("ADDRESS", &address)));
    wait_for_served_address(cluster, "dns", 1, &address);
    for option in ["+tcp", "+notcp"] {
        let query = format!("dig +short +time=150 +tries=1 {option} @{address} example.org");
        assert_eq!(cluster.run("lan", &query), "192.0.2.1\n");
    }
}

/// Checks that nodes and pods reach the sites, whether or not their node holds the address.
fn check_clients_in_the_cluster(cluster: &TestCluster, sites: &[String]) {
    for site in sites {
        for node in 1..=3 {
            cluster.run(node, &format!("{CURL} -f http://{site}/"));
        }
        let fetch = format!("import urllib.request; urllib.request.urlopen('http://{site}/', timeout=150)");
        cluster.run(1, &format!("kubectl exec dns -- chroot /host python3 -c \"{fetch}\""));
    }
}

/// The idle time is the input: it covers two of the checks that an agent makes of the holders.
fn check_idle_cluster_writes_nothing(cluster: &TestCluster) {
    let revision =
        || cluster.get_from_api(1, "/api/v1/namespaces/default/limitranges").expect("the API answers");
    cluster.wait_until("the revision of the store stays for six seconds", |_| {
        let before = revision();
        assert!(before.contains("resourceVersion"), "{before}");
        std::thread::sleep(Duration::from_secs(6));
        (revision() == before).then_some(())
    });
}

fn assert_no_connection_is_refused(cluster: &TestCluster, targets: &[String], action: impl FnOnce()) {
    cluster.write_file("count.py", CONNECTION_COUNTER);
    cluster.run(1, "rm -f connected stop");
    let directory = cluster.working_dir_on_host(1);
    let command = format!("python3 {0}/count.py {0} {1}", directory.display(), targets.join(" "));
    let output = std::thread::scope(|scope| {
        let client = scope.spawn(|| cluster.run("lan", &command));
        let stop_file = StopFile::in_directory(&directory);
        cluster.wait_until("the client connects", |_| directory.join("connected").exists().then_some(()));
        action();
        drop(stop_file);
        client.join().expect("the client succeeds")
    });
    assert_eq!(output.trim(), "refused=[]");
}

fn check_agent_restart(cluster: &TestCluster, address: &str) {
    let holder = wait_for_holder(cluster, address, None);
    assert_no_connection_is_refused(cluster, &[format!("{address}:6443")], || {
        cluster.run_node_actions(holder, "--restart-agent");
        wait_for_holder(cluster, address, Some(holder));
        cluster.run(holder, "kube-config healthy --wait 180");
    });
    let log =
        std::fs::read(cluster.host_directory().join(format!("n{holder}.log"))).expect("the agent's log");
    assert!(!String::from_utf8_lossy(&log).contains("cannot hold floating addresses"));
    let holder = wait_for_known_holder(cluster, 1, address, Some(wait_for_holder(cluster, address, None)));
    let output = cluster.run(1, "kube-config cluster-address");
    assert!(output.contains(&format!("held by node{holder}")), "{output}");
    // The address of the service `local` belongs to the only node with an endpoint.
    wait_for_known_holder(cluster, 1, &lan_address(cluster, 61), Some(3));
}

/// Reboots the node that holds the address of the service `web`.
fn check_reboot(cluster: &TestCluster, address: &str, pool_address: &str) {
    cluster.wait_for_service("web", 3);
    let holder = wait_for_known_holder(cluster, 1, pool_address, None);
    // The agent asks systemd whether the machine shuts down.
    let systemctl = "/usr/local/bin/systemctl";
    cluster.run(holder, &format!("printf '#!/bin/sh\\necho stopping' > {systemctl} && chmod +x {systemctl}"));
    let targets = [format!("{address}:6443"), format!("{address}:80"), format!("{pool_address}:81")];
    assert_no_connection_is_refused(cluster, &targets, || cluster.run_node_actions(holder, "--stop"));

    // Only the nodes that are on answer for bramble.local.
    let other_nodes = (1..=3).filter(|node| *node != holder);
    let hosts = other_nodes.map(|node| cluster.node_address(node) + " bramble.local\n");
    cluster.write_file("hosts", &hosts.collect::<String>());
    let command = format!(
        "unshare --mount sh -c 'mount --bind {}/hosts /etc/hosts && {} get nodes'",
        cluster.working_dir_on_host(1).display(),
        kubectl_with_kubeconfig(cluster, holder, "by-name.kubeconfig")
    );
    // The other nodes may have to elect a leader first.
    let table = cluster.wait_for_success("lan", &command);
    assert!(table.contains(" Ready"), "{table}");
    cluster.run_node_actions(holder, "--start");
    cluster.wait_for_success(holder, "kube-config healthy");
}

fn check_partitions(cluster: &TestCluster, address: &str) {
    let holder = wait_for_holder(cluster, address, None);
    cluster.run_node_actions(holder, "--cut");
    let new_holder = wait_for_holder(cluster, address, Some(holder));
    wait_for_site(cluster, &format!("{address}:8080"));
    cluster.run_node_actions(holder, "--mend");

    // Each node reaches only the router, for longer than an election takes.
    let isolate = |state| format!("for n in 1 2 3; do bridge link set dev n$n isolated {state}; done");
    cluster.run("lan", &format!("echo 1 > /proc/sys/net/ipv4/ip_forward; {}", isolate("on")));
    let end = Instant::now() + Duration::from_secs(4);
    while Instant::now() < end {
        assert_eq!(find_holder(cluster, address), Some(new_holder));
    }
    cluster.run("lan", &isolate("off"));
    for node in 1..=3 {
        cluster.run(node, "kube-config healthy --wait 180");
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_address_is_checked_and_can_be_ipv6() {
    let cluster = &TestCluster::start_with_settings(
        "address",
        "--nodes 1 --no-enable",
        "tls_san = [\"k8s.example.org\"]\n",
    );
    let (router, address, node) =
        (lan_address(cluster, 1), lan_address(cluster, 50), cluster.node_address(1));
    cluster.run("lan", "ip address add fd77::1/64 dev br0 nodad");
    cluster.run(1, "ip address add fd77::2/64 dev eth0 nodad");
    for (address, expected) in [
        (router.as_str(), "is used by the machine with the MAC address 02:62:"),
        ("fd77::1", "is used by the machine"),
        ("192.0.2.50", "is not the address of a machine in the network of the nodes"),
        (&node, "is an address of this node"),
    ] {
        let error =
            cluster.expect_failure(1, &format!("kube-config enable-master --cluster-address {address}"));
        assert!(error.contains(expected), "{error}");
    }
    cluster.run(1, "kube-config enable-master --cluster-address fd77::50");
    wait_for_known_holder(cluster, 1, "fd77::50", Some(1));
    check_kubeconfig(cluster, "https://[fd77::50]:6443");
    for name in ["k8s.example.org", "node1.local", "bramble.local"] {
        wait_for_valid_certificate(
            cluster,
            &format!("--resolve {name}:6443:{node} https://{name}:6443/livez"),
        );
    }

    // Another machine takes the address while the node is off.
    cluster.run(1, &format!("kube-config cluster-address {address}"));
    cluster.run_node_actions(1, "--kill");
    cluster.run("lan", &format!("ip address add {address}/32 dev br0"));
    cluster.run_node_actions(1, "--start");
    wait_for_fault(cluster, 1, &format!("uses the floating address {address}"));
    assert!(!has_address(cluster, 1, &address) && !has_address(cluster, 1, "fd77::50"));
    cluster.run("lan", &format!("ip address del {address}/32 dev br0"));
    cluster.wait_until("the node has the address", |cluster| has_address(cluster, 1, &address).then_some(()));
    assert_site_answers(cluster, &format!("{address}:8080"));

    assert_eq!(cluster.run(1, "kube-config cluster-address 2>&1"), format!("{address} is held by node1\n"));
    cluster.run("lan", "ip link set br0 arp off");
    let output = cluster.run(1, &format!("kube-config cluster-address {address} 2>&1"));
    assert!(output.contains(&format!("warning: the router {router} does not answer")), "{output}");
    cluster.run("lan", "ip link set br0 arp on");

    cluster.run(1, "kube-config cluster-address --remove");
    cluster
        .wait_until("the address is removed", |cluster| (!has_address(cluster, 1, &address)).then_some(()));
    let kubectl = remote_kubectl(cluster);
    assert!(
        cluster.run("lan", &format!("{kubectl} config view --minify")).contains("https://bramble.local:6443")
    );
    cluster.run("lan", &format!("{kubectl} --context bramble-node get nodes"));

    check_cable_and_wifi(cluster);

    cluster.run(1, &format!("kube-config cluster-address {address} && kube-config disable-node --yes"));
    assert!(!has_address(cluster, 1, &address));
}
