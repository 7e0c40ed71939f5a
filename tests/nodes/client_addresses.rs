//! Pods see the addresses of their clients, also if another node accepts the connection.

use tests::TestCluster;

use crate::dual_stack::{IPV6_SETTINGS, add_lan_addresses, addresses};

/// Each pod answers with the address of the client, over TCP and UDP. They use Python of their node.
const POD_MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NAME, labels: {app: NAME}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: busybox
    command: [chroot, /host, python3, -c, "SCRIPT"]
    ports: [{containerPort: 80, hostPort: HOST_PORT}, {containerPort: 80, hostPort: HOST_PORT, protocol: UDP}]
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /}}]
---
"#;

/// The sockets accept clients of both IP versions.
const SERVER_SCRIPT: &str = "import socket, threading; \
     t = socket.create_server(('', 80), family=socket.AF_INET6, dualstack_ipv6=True); \
     u = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); u.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0); u.bind(('', 80)); \
     text = lambda c: c[0].replace('::ffff:', '').encode(); \
     threading.Thread(target=lambda: [u.sendto(text(c), c) for _, c in iter(lambda: u.recvfrom(99), 0)]).start(); \
     [(s.recv(9), s.sendall(text(c)), s.close()) for s, c in iter(t.accept, 0)]";

const SERVICE_MANIFEST: &str = "
apiVersion: v1
kind: Service
metadata: {name: who}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  selector: {app: server}
  ports: [{name: tcp, port: 8098, targetPort: 80, nodePort: 30098}, {name: udp, port: 8098, targetPort: 80, nodePort: 30098, protocol: UDP}]
";

/// Prints the client's own address and the one that the pod has seen.
fn request_address(protocol: &str, address: &str, port: u16) -> String {
    format!(
        "python3 -c \"import socket; s = socket.socket(socket.AF_{}, socket.SOCK_{}); s.settimeout(5); \
         s.connect(('{address}', {port})); s.send(b'x'); print(s.getsockname()[0], s.recv(99).decode())\"",
        if address.contains(':') { "INET6" } else { "INET" },
        if protocol == "tcp" { "STREAM" } else { "DGRAM" }
    )
}

fn assert_client_is_seen(
    cluster: &TestCluster,
    machine: &str,
    command_prefix: &str,
    address: &str,
    port: u16,
) {
    for protocol in ["tcp", "udp"] {
        let script = format!("{command_prefix}{}", request_address(protocol, address, port));
        cluster.wait_until(&format!("{script} on {machine} is seen by the pod"), 30, |cluster| {
            let output = cluster.try_run(machine, &script).stdout;
            let (own_address, seen_address) = output.trim().split_once(' ')?;
            (own_address == seen_address).then_some(())
        });
    }
}

#[test]
fn pods_see_the_addresses_of_their_clients() {
    let cluster = &TestCluster::start_with_settings("clients", "--nodes 2", IPV6_SETTINGS);
    let pod = |name: &str, node: &str, host_port: &str| {
        let manifest =
            POD_MANIFEST.replace("NAME", name).replace("NODE", node).replace("HOST_PORT", host_port);
        manifest.replace("SCRIPT", SERVER_SCRIPT)
    };
    let manifests =
        [pod("server", "node2", "8099"), pod("neighbor", "node2", "8100"), pod("remote", "node1", "8101")];
    cluster.write_file("pods.yaml", &(manifests.concat() + SERVICE_MANIFEST));
    cluster
        .run(1, "kubectl apply -f pods.yaml && kubectl wait pod --all --for=condition=Ready --timeout=90s");
    let ipv4_nodes = [1, 2].map(|node| cluster.node_address(node));
    let ipv6_nodes = add_lan_addresses(cluster, [1, 2]);
    let cluster_ips = addresses(&cluster.kubectl_get("service who")["spec"]["clusterIPs"]);
    assert_eq!(cluster_ips.len(), 2);
    let check_all_clients = || {
        // The pod runs on node 2. Node 1 has to send the replies to clients that connect to it.
        for [node1, node2] in [&ipv4_nodes, &ipv6_nodes] {
            for (address, port) in [(node1, 30098), (node2, 30098), (node1, 8098), (node2, 8099)] {
                assert_client_is_seen(cluster, "lan", "", address, port);
            }
        }
        for pod in ["remote", "neighbor"] {
            let prefix = format!("kubectl exec {pod} -- chroot /host ");
            for cluster_ip in &cluster_ips {
                assert_client_is_seen(cluster, "1", &prefix, cluster_ip, 8098);
            }
        }
    };
    check_all_clients();
    // A node cannot receive packets with its own address, and a pod cannot either.
    let pod_cidrs = |node: &str| addresses(&cluster.kubectl_get(&format!("node {node}"))["spec"]["podCIDRs"]);
    for (address, pod_cidr) in [&ipv4_nodes[0], &ipv6_nodes[0]].into_iter().zip(pod_cidrs("node1")) {
        let gateway = pod_cidr.replace(".0/24", ".1").replace("::/64", "::1");
        cluster.wait_for_output(2, &request_address("tcp", address, 30098), &format!(" {gateway}\n"), 30);
    }
    let own_service = request_address("tcp", &cluster_ips[0], 8098);
    let connect_to_itself = format!("kubectl exec server -- chroot /host {own_service}");
    // The pod sees its own address if the kernel connects it directly, and that of its node otherwise.
    let node_network = format!(" {}", pod_cidrs("node2")[0].trim_end_matches("0/24"));
    cluster.wait_for_output(1, &connect_to_itself, &node_network, 30);

    cluster.run_node_actions(1, "--restart-agent");
    cluster.run_node_actions(2, "--kill-agent");
    cluster.wait_for_output(1, "kubectl get nodes", " Ready", 60);
    check_all_clients();
}
