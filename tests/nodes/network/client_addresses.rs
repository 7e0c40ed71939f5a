//! Pods see the addresses of their clients, also if another node accepts the connection.

use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::CURL;

use crate::network::dual_stack::{
    IPV6_SETTINGS, add_lan_addresses, dual_stack_cluster_ips, pod_gateways, wait_for_load_balancer,
};

/// The pod runs a script with Python of its node. The script has to open TCP port 80 after its other ports.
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
    command: [chroot, /host, python3, -c, SCRIPT]
    ports: [{containerPort: 80, hostPort: HOST_PORT}, {containerPort: 80, hostPort: HOST_PORT, protocol: UDP}]
    readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1, timeoutSeconds: 60}
    volumeMounts: [{name: host, mountPath: /host}]
  volumes: [{name: host, hostPath: {path: /}}]
---
"#;

pub(super) fn script_pod_manifest(name: &str, node: &str, host_port: &str, script: &str) -> String {
    let manifest = POD_MANIFEST.replace("NAME", name).replace("NODE", node).replace("HOST_PORT", host_port);
    manifest.replace("SCRIPT", &serde_json::to_string(script).expect("a string"))
}

/// Answers with the address of the client, over TCP and UDP. The sockets accept clients of both IP versions.
///
/// Each connection has a thread, so that a reset ends only this thread. A busy agent resets its check of a new endpoint
/// after the server has accepted the connection.
const SERVER_SCRIPT: &str = r"
import socket, threading

def address_text(client):
    return client[0].replace('::ffff:', '').encode()

def answer_datagrams():
    while True:
        _, client = udp.recvfrom(99)
        udp.sendto(address_text(client), client)

def answer_connection(connection, client):
    with connection:
        connection.recv(9)
        connection.sendall(address_text(client))

udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
udp.bind(('', 80))
tcp = socket.create_server(('', 80), family=socket.AF_INET6, dualstack_ipv6=True)
threading.Thread(target=answer_datagrams).start()
while True:
    threading.Thread(target=answer_connection, args=tcp.accept()).start()
";

/// Logs the client of each query. All names have the address 192.0.2.1.
pub(super) const DNS_SERVER_SCRIPT: &str = r"
import socketserver, threading

def answer(query, protocol, client):
    print(f'{protocol} query from {client[0]}', flush=True)
    question = query[12:query.index(b'\0', 12) + 5]
    record = b'\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04' + bytes([192, 0, 2, 1])
    return query[:2] + b'\x81\x80\0\x01\0\x01\0\0\0\0' + question + record

class Udp(socketserver.BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(answer(self.request[0], 'udp', self.client_address), self.client_address)

class Tcp(socketserver.StreamRequestHandler):
    def handle(self):
        # Probes send nothing.
        if length := int.from_bytes(self.rfile.read(2), 'big'):
            message = answer(self.rfile.read(length), 'tcp', self.client_address)
            self.wfile.write(len(message).to_bytes(2, 'big') + message)

threading.Thread(target=socketserver.UDPServer(('', 80), Udp).serve_forever).start()
socketserver.ThreadingTCPServer(('', 80), Tcp).serve_forever()
";

/// The path of a request is its password. Like fail2ban, the server bans an address after three failures.
const LOGIN_SERVER_SCRIPT: &str = r"
import collections, http.server, socketserver

failures = collections.Counter()

class Login(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        client = self.client_address[0]
        status = 403 if failures[client] >= 3 else 200 if self.path == '/correct' else 401
        failures[client] += status == 401
        self.send_response(status)
        self.end_headers()

socketserver.ThreadingTCPServer(('', 80), Login).serve_forever()
";

/// The external IPs of the service `external`. No interface has them: `lan` routes one to each node.
const EXTERNAL_IPS: [&str; 2] = ["198.51.100.1", "198.51.100.2"];

const SERVICE_MANIFESTS: &str = "
apiVersion: v1
kind: Service
metadata: {name: who}
spec:
  type: LoadBalancer
  ipFamilyPolicy: RequireDualStack
  selector: {app: server}
  ports: [{name: tcp, port: 8098, targetPort: 80, nodePort: 30098}, {name: udp, port: 8098, targetPort: 80, nodePort: 30098, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: external}
spec:
  externalIPs: [EXTERNAL_IPS]
  selector: {app: server}
  ports: [{name: tcp, port: 8097, targetPort: 80}, {name: udp, port: 8097, targetPort: 80, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: dns}
spec:
  type: NodePort
  selector: {app: dns}
  ports: [{name: tcp, port: 53, targetPort: 80, nodePort: 30053}, {name: udp, port: 53, targetPort: 80, nodePort: 30053, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: login}
spec: {type: NodePort, selector: {app: login}, ports: [{port: 80, nodePort: 30080}]}
";

/// Prints the client's own address and the one that the pod has seen.
fn request_address(protocol: &str, address: &str, port: u16) -> String {
    format!(
        "python3 -c \"import socket; s = socket.socket(socket.AF_{}, socket.SOCK_{}); s.settimeout(150); \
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
        let output = cluster.run(machine, &script);
        let (own_address, seen_address) = output.trim().split_once(' ').expect(&output);
        assert_eq!(seen_address, own_address, "{script} on {machine}");
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pods_see_the_addresses_of_their_clients() {
    let cluster = &TestCluster::start_with_settings("clients", "--nodes 2", IPV6_SETTINGS);
    let manifests = [
        script_pod_manifest("server", "node2", "8099", SERVER_SCRIPT),
        script_pod_manifest("neighbor", "node2", "8100", SERVER_SCRIPT),
        script_pod_manifest("remote", "node1", "8101", SERVER_SCRIPT),
        script_pod_manifest("dns", "node2", "8102", DNS_SERVER_SCRIPT),
        script_pod_manifest("login", "node2", "8103", LOGIN_SERVER_SCRIPT),
        SERVICE_MANIFESTS.replace("EXTERNAL_IPS", &EXTERNAL_IPS.join(", ")),
    ];
    apply_manifest(cluster, &manifests.concat());
    for pod in ["neighbor", "remote"] {
        cluster.wait_for_ready_pod(pod);
    }
    for service in ["external", "dns", "login"] {
        cluster.wait_for_endpoint_slices(service, 1);
    }
    let ipv4_nodes = [1, 2].map(|node| cluster.node_address(node));
    let ipv6_nodes = add_lan_addresses(cluster, [1, 2]);
    for (external_ip, node) in EXTERNAL_IPS.into_iter().zip(&ipv4_nodes) {
        cluster.run("lan", &format!("ip route add {external_ip} via {node}"));
    }
    cluster.wait_for_service("who", 1);
    let cluster_ips = dual_stack_cluster_ips(cluster, "who");
    wait_for_load_balancer(cluster, "who", &[ipv4_nodes[0].clone(), ipv6_nodes[0].clone()]);
    let check_all_clients = || {
        // The pod runs on node 2. Node 1 has to send the replies to clients that connect to it.
        for [node1, node2] in [&ipv4_nodes, &ipv6_nodes] {
            for (address, port) in [(node1, 30098), (node2, 30098), (node1, 8098), (node2, 8099)] {
                assert_client_is_seen(cluster, "lan", "", address, port);
            }
        }
        for external_ip in EXTERNAL_IPS {
            assert_client_is_seen(cluster, "lan", "", external_ip, 8097);
        }
        for pod in ["remote", "neighbor"] {
            let prefix = format!("kubectl exec {pod} -- chroot /host ");
            for cluster_ip in &cluster_ips {
                assert_client_is_seen(cluster, "1", &prefix, cluster_ip, 8098);
            }
        }
    };
    check_all_clients();
    check_dns_log(cluster, &ipv4_nodes[0]);
    check_ban(cluster, &ipv4_nodes);
    // A node cannot receive packets with its own address, and a pod cannot either.
    for (address, gateway) in [&ipv4_nodes[0], &ipv6_nodes[0]].into_iter().zip(pod_gateways(cluster, 1)) {
        let output = cluster.run(2, &request_address("tcp", address, 30098));
        // The pod sees the network address of the pod range, because only the ingress may use the gateway address.
        let network_address =
            gateway.strip_suffix(".1").map_or(gateway.replace("::1", "::"), |net| format!("{net}.0"));
        assert!(output.ends_with(&format!(" {network_address}\n")), "{output}");
    }
    let own_service = request_address("tcp", &cluster_ips[0], 8098);
    let connect_to_itself = format!("kubectl exec server -- chroot /host {own_service}");
    // The pod sees its own address if the kernel connects it directly, and that of its node otherwise.
    let node_network = format!(" {}", pod_gateways(cluster, 2)[0].trim_end_matches('1'));
    let output = cluster.run(1, &connect_to_itself);
    assert!(output.contains(&node_network), "{output}");

    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            cluster.run_node_actions(1, "--restart-agent");
            cluster.run_node_actions(2, "--kill-agent");
            cluster.wait_until_caught_up();
        });
        while !restarts.is_finished() {
            for address in [&ipv4_nodes[0], &ipv6_nodes[0]] {
                assert_client_is_seen(cluster, "lan", "", address, 30098);
            }
        }
    });
    for pod in ["neighbor", "remote"] {
        // A node can serve services before its kubelet has listed its pods.
        cluster.wait_for_success(1, &format!("kubectl exec {pod} -- true"));
    }
    cluster.wait_for_service("who", 1);
    check_all_clients();
}

/// An address in the network of the nodes. `lan` has the host number 1.
pub(super) fn lan_address(cluster: &TestCluster, host_number: u8) -> String {
    cluster.cluster_setting("SUBNET").replace(".0/24", &format!(".{host_number}"))
}

/// `node_address` belongs to the node on which the DNS server does not run.
fn check_dns_log(cluster: &TestCluster, node_address: &str) {
    let client = lan_address(cluster, 1);
    for (protocol, option) in [("udp", "+notcp"), ("tcp", "+tcp")] {
        let query = format!("dig +short +time=150 +tries=1 {option} -p 30053 @{node_address} example.org");
        assert_eq!(cluster.run("lan", &query), "192.0.2.1\n");
        cluster.wait_for_log_line("dns", &format!("{protocol} query from {client}"));
    }
}

/// If the server saw the address of a node, it would ban both clients, and only at that node.
fn check_ban(cluster: &TestCluster, node_addresses: &[String; 2]) {
    let [banned_client, other_client] = [1, 2].map(|host_number| lan_address(cluster, host_number));
    cluster.run("lan", &format!("ip address add {other_client}/24 dev br0"));
    let login = |client: &str, node: &str, password: &str| {
        format!("{CURL} --interface {client} -w '%{{http_code}}' {node}:30080/{password}")
    };
    for node in node_addresses {
        assert_eq!(cluster.run("lan", &login(&banned_client, node, "correct")), "200", "at {node}");
    }
    for _ in 0..3 {
        assert_eq!(cluster.run("lan", &login(&banned_client, &node_addresses[0], "wrong")), "401");
    }
    for node in node_addresses {
        assert_eq!(cluster.run("lan", &login(&banned_client, node, "correct")), "403", "at {node}");
        assert_eq!(cluster.run("lan", &login(&other_client, node, "correct")), "200", "at {node}");
    }
}
