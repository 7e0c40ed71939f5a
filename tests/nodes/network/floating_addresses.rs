//! The cluster address and the addresses of load balancers move between the nodes.

use std::time::{Duration, Instant};

use tests::TestCluster;

use super::client_addresses::{DNS_SERVER_SCRIPT, script_pod_manifest};

const MANIFESTS: &str = r"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: nginx, image: luxas/nginx-test, readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}}]}
---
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
deadline = time.monotonic() + 120
while not os.path.exists('stop') and time.monotonic() < deadline:
    for target in sys.argv[2:]:
        try:
            socket.create_connection(tuple(target.split(':')), timeout=5).close()
            open('connected', 'w').close()
        except ConnectionRefusedError:
            refused.append(target)
    time.sleep(0.02)
print(f'refused={refused}')
";

fn lan_address(cluster: &TestCluster, host: u8) -> String {
    format!("{}.{host}", cluster.node_address(1).rsplit_once('.').expect("an IPv4 address").0)
}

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

fn wait_for_site(cluster: &TestCluster, host_and_port: &str) {
    let request = format!("curl -gsS -o /dev/null -w '%{{http_code}}' --max-time 2 http://{host_and_port}/");
    cluster.wait_for_output("lan", &request, "200", 60);
}

/// Saves a kubeconfig of node 1. Returns a command for `lan` that uses it.
fn remote_kubectl(cluster: &TestCluster) -> String {
    cluster.run(1, "kube-config kubeconfig --print > printed.kubeconfig");
    kubectl_with_kubeconfig(cluster, 1, "printed.kubeconfig")
}

fn kubectl_with_kubeconfig(cluster: &TestCluster, node: usize, file_name: &str) -> String {
    format!(
        "{0} --kubeconfig {1}/{file_name} --cache-dir {1}/cache --request-timeout 3s",
        cluster.host_kubectl_path().display(),
        cluster.working_dir_on_host(node).display()
    )
}

/// Sends a request from `lan` that verifies the server's certificate, and returns the command.
fn tls_request(cluster: &TestCluster, arguments: &str) -> String {
    cluster.run(1, "cp /var/lib/bramble/pki/ca.crt ca.crt");
    let directory = cluster.working_dir_on_host(1);
    format!(
        "curl -gsS -o /dev/null --max-time 3 --cacert {}/ca.crt {arguments} && echo verified",
        directory.display()
    )
}

#[test]
fn addresses_move_between_nodes_and_never_have_two_holders() {
    // With this variable, the agents behave as services of systemd.
    let cluster = &TestCluster::start_with_environment("floating", "--nodes 3", "NOTIFY_SOCKET=@notify");
    let address = &lan_address(cluster, 50);
    cluster.write_file("web.yaml", MANIFESTS);
    cluster.run(1, "kubectl apply -f web.yaml");
    cluster.wait_for_three_voters(1);
    for node in 1..=3 {
        cluster.run(node, "kube-config kubeconfig --print > by-name.kubeconfig");
    }
    cluster.run(1, "kube-config enable-addon registry");
    let output = cluster.run(2, &format!("kube-config cluster-address {address}"));
    assert!(output.contains(&format!("{address} is held by node")), "{output}");
    let kubectl = &remote_kubectl(cluster);
    cluster.wait_for_output(
        "lan",
        &format!("{kubectl} cluster-info"),
        &format!("https://{address}:6443"),
        30,
    );
    cluster.run(1, "kubectl rollout status daemonset web --timeout 120s");
    for port in [80, 81, 8080] {
        wait_for_site(cluster, &format!("{address}:{port}"));
    }
    for port in [5000, 8080] {
        let request = tls_request(cluster, &format!("https://{address}:{port}/"));
        cluster.wait_for_output("lan", &request, "verified", 60);
    }
    let query = format!("dig +short +time=1 -p 5353 @{} bramble.local", cluster.node_address(3));
    cluster.wait_for_output("lan", &query, address, 30);
    let status = "kubectl get ingress web -o jsonpath='<{.status.loadBalancer.ingress[*].ip}>'";
    cluster.wait_for_output(1, status, &format!("<{address}>"), 30);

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
    cluster.wait_for_output("lan", &format!("{kubectl} get nodes"), "NotReady", 60);
    wait_for_site(cluster, &format!("{pool_address}:81"));

    // Without the router and one node, the others cannot rule out a partition.
    cluster.run("lan", "ip link set br0 arp off");
    cluster.wait_for_output(second_holder, "kube-config info", "no node holds the floating address", 30);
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
    cluster.wait_for_output(1, "kubectl get service web", &first, 30);
    wait_for_site(cluster, &format!("{first}:81"));
    cluster.write_file("local.yaml", &LOCAL_SERVICE.replace("ADDRESS", &second));
    cluster.run(1, "kubectl apply -f local.yaml");
    for node in [2, 3] {
        cluster.run(1, "kubectl label pods -l app=web selected-");
        cluster.run(1, &format!("kubectl label pods --field-selector spec.nodeName=node{node} selected=yes"));
        cluster.wait_for_output(
            1,
            "kube-config address-pool",
            &format!("{second}   node{node}   default/local"),
            30,
        );
        wait_for_site(cluster, &format!("{second}:8080"));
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
    wait_for_site(cluster, &format!("{address}:82"));
    assert_eq!(find_holder(cluster, address), Some(node));
    cluster.run(1, "kubectl delete service pinned");
}

fn check_dns_server(cluster: &TestCluster) {
    let address = lan_address(cluster, 62);
    let pod = script_pod_manifest("dns", "node1", "8102", DNS_SERVER_SCRIPT);
    cluster.write_file("dns.yaml", &(pod + &DNS_SERVICE.replace("ADDRESS", &address)));
    cluster.run(1, "kubectl apply -f dns.yaml");
    for option in ["+notcp", "+tcp"] {
        let query = format!("dig +short +time=1 +tries=1 {option} @{address} example.org");
        cluster.wait_for_output("lan", &query, "192.0.2.1", 60);
    }
}

/// Checks that nodes and pods reach the sites, whether or not their node holds the address.
fn check_clients_in_the_cluster(cluster: &TestCluster, sites: &[String]) {
    for site in sites {
        for node in 1..=3 {
            cluster.run(node, &format!("curl -fsS --max-time 10 http://{site}/"));
        }
        let fetch = format!("import urllib.request; urllib.request.urlopen('http://{site}/', timeout=10)");
        cluster.run(1, &format!("kubectl exec dns -- chroot /host python3 -c \"{fetch}\""));
    }
}

fn check_idle_cluster_writes_nothing(cluster: &TestCluster) {
    let revision = || cluster.run(1, "kubectl get --raw /api/v1/namespaces/default/limitranges");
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
        cluster.wait_until("the client connects", |_| directory.join("connected").exists().then_some(()));
        action();
        cluster.write_file("stop", "");
        client.join().expect("the client succeeds")
    });
    assert_eq!(output.trim(), "refused=[]");
}

fn check_agent_restart(cluster: &TestCluster, address: &str) {
    let holder = wait_for_holder(cluster, address, None);
    assert_no_connection_is_refused(cluster, &[format!("{address}:6443")], || {
        cluster.run_node_actions(holder, "--restart-agent");
        wait_for_holder(cluster, address, Some(holder));
        cluster.run(holder, "kube-config healthy --wait 60");
    });
    let holder = format!("held by node{}", wait_for_holder(cluster, address, None));
    assert!(cluster.run(1, "kube-config cluster-address").contains(&holder));
    cluster.wait_for_output(1, "kube-config address-pool", "node3   default/local", 30);
}

/// Reboots the node that holds the address of the service `web`.
fn check_reboot(cluster: &TestCluster, address: &str, pool_address: &str) {
    let pool = cluster.run(1, "kube-config address-pool");
    let row = pool.lines().find(|line| line.starts_with(pool_address)).expect("the address is in use");
    let holder = (1..=3).find(|node| row.contains(&format!("node{node}"))).expect("a holder");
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
    cluster.wait_for_output("lan", &command, "Ready", 60);
    cluster.run_node_actions(holder, "--start");
    cluster.wait_for_output(holder, "kube-config healthy && echo started", "started", 90);
}

fn check_partitions(cluster: &TestCluster, address: &str) {
    let holder = wait_for_holder(cluster, address, None);
    cluster.run_node_actions(holder, "--cut");
    let new_holder = wait_for_holder(cluster, address, Some(holder));
    wait_for_site(cluster, &format!("{address}:8080"));
    cluster.run_node_actions(holder, "--mend");

    // Each node reaches only the router.
    let isolate = |state| format!("for n in 1 2 3; do bridge link set dev n$n isolated {state}; done");
    cluster.run("lan", &format!("echo 1 > /proc/sys/net/ipv4/ip_forward; {}", isolate("on")));
    let end = Instant::now() + Duration::from_secs(4);
    while Instant::now() < end {
        assert_eq!(find_holder(cluster, address), Some(new_holder));
    }
    cluster.run("lan", &isolate("off"));
    for node in 1..=3 {
        cluster.run(node, "kube-config healthy --wait 60");
    }
}

#[test]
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
    cluster.wait_for_output(
        "lan",
        &format!("{} cluster-info", remote_kubectl(cluster)),
        "https://[fd77::50]:6443",
        30,
    );
    for name in ["k8s.example.org", "node1.local", "bramble.local"] {
        let request =
            tls_request(cluster, &format!("--resolve {name}:6443:{node} https://{name}:6443/livez"));
        cluster.wait_for_output("lan", &request, "verified", 60);
    }

    // Another machine has the address that an annotation names.
    cluster.run("lan", &format!("ip address add {address}/32 dev br0"));
    cluster.run(
        1,
        &format!("kubectl annotate --overwrite namespace kube-system bramble.io/cluster-address={address}"),
    );
    cluster.wait_for_output(1, "kube-config info", &format!("uses the floating address {address}"), 30);
    assert!(!has_address(cluster, 1, &address) && !has_address(cluster, 1, "fd77::50"));
    cluster.run("lan", &format!("ip address del {address}/32 dev br0"));
    wait_for_site(cluster, &format!("{address}:8080"));

    cluster.run(1, "kube-config cluster-address --remove");
    cluster
        .wait_until("the address is removed", |cluster| (!has_address(cluster, 1, &address)).then_some(()));
    let kubectl = remote_kubectl(cluster);
    assert!(
        cluster.run("lan", &format!("{kubectl} config view --minify")).contains("https://bramble.local:6443")
    );
    cluster.run("lan", &format!("{kubectl} --context bramble-node get nodes"));

    cluster.run(1, &format!("kube-config cluster-address {address} && kube-config disable-node"));
    assert!(!has_address(cluster, 1, &address));
}
