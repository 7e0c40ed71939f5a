//! The certificate of a revoked node at each port that reads certificates.

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest};

/// Sends a request with the copied certificate of node 2. Prints the status of the response, or `closed`. An optional
/// preface selects a kind of stream between nodes.
const CLIENT: &str = r"
import socket, ssl, sys
address, port, path, *preface = sys.argv[1:]
context = ssl.create_default_context(cafile='kept/ca.crt')
context.check_hostname = False
context.load_cert_chain('kept/node.crt', 'kept/node.key')
stream = socket.create_connection((address, int(port)))
if preface:
    stream.sendall(preface[0].encode())
    assert stream.recv(1) == b'+'
stream = context.wrap_socket(stream)
try:
    stream.sendall(f'GET {path} HTTP/1.1\r\nHost: node1\r\n\r\n'.encode())
    print(stream.recv(12)[9:].decode() or 'closed')
except OSError:
    print('closed')
";

struct PortRequest {
    arguments: &'static str,
    answer_to_member: &'static str,
    answer_to_revoked_node: &'static str,
}

const REQUESTS: [PortRequest; 6] = [
    PortRequest { arguments: "6443 /api/v1/nodes", answer_to_member: "200", answer_to_revoked_node: "401" },
    PortRequest {
        arguments: "6443 /unknown BRAMBLEI",
        answer_to_member: "404",
        answer_to_revoked_node: "closed",
    },
    PortRequest { arguments: "10250 /machine", answer_to_member: "200", answer_to_revoked_node: "403" },
    PortRequest { arguments: "10250 /machine/usage", answer_to_member: "200", answer_to_revoked_node: "403" },
    PortRequest {
        arguments: "10250 /pod-network/probe-pod",
        answer_to_member: "200",
        answer_to_revoked_node: "403",
    },
    PortRequest { arguments: "5000 /v2/", answer_to_member: "200", answer_to_revoked_node: "401" },
];

/// The cluster keeps its CA, because a node without a vote never had the CA's key. So TLS still accepts the certificate.
#[test]
fn certificate_of_a_revoked_node_is_refused_at_each_port() {
    let cluster = TestCluster::start("revoked", "--nodes 2 --no-enable");
    let address = cluster.node_address(1);
    cluster.run(1, "kube-config enable-master && kube-config enable-addon registry");
    cluster.run(2, &format!("kube-config enable-worker {address} --no-vote"));
    // The directory also has temporary files, which can vanish while `cp` runs.
    cluster.run(2, "mkdir kept && cd /var/lib/bramble/pki && cp ca.crt node.crt node.key \"$OLDPWD/kept\"");
    cluster.wait_for_ready_node(1);
    cluster.wait_for_ready_node(2);
    std::fs::write(cluster.working_dir_on_host(2).join("client.py"), CLIENT).expect("a file of the node");
    let command = |request: &PortRequest| format!("python3 client.py {address} {}", request.arguments);
    for request in &REQUESTS {
        cluster.wait_for_stdout(2, &command(request), request.answer_to_member);
    }

    for command in ["token", "kubeconfig", "kubeconfig --print", "rotate-keys", "upgrade --window"] {
        let error = cluster.expect_failure(2, &format!("kube-config {command}"));
        assert!(error.contains("added with --no-vote"), "{command}: {error}");
    }
    check_volumes_do_not_move_to_node2(&cluster);
    check_cluster_name_does_not_lead_to_node2(&cluster);
    cluster.run(1, "kubectl label node node2 stolen=yes && kubectl taint node node2 stolen=yes:NoSchedule");
    cluster.run(1, "kube-config revoke-node --yes node2");
    for request in &REQUESTS {
        let answer = cluster.run(2, &command(request));
        assert_eq!(answer.trim(), request.answer_to_revoked_node, "{}", request.arguments);
    }

    cluster.run_node_actions(2, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(2);
    let token = cluster.run(1, "kube-config token");
    cluster.run(2, &format!("kube-config enable-worker {address} --token {}", token.trim()));
    let node = format!("{:?}", cluster.wait_for_ready_node(2));
    assert!(!node.contains("stolen"), "{node}");
}

/// The registry of node2 has no certificate for `bramble.local`. Both nodes get five questions, and answer each at once.
fn check_cluster_name_does_not_lead_to_node2(cluster: &TestCluster) {
    let script = r#"python3 - NODE <<'E'
import socket, struct, sys
p = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); p.connect((sys.argv[1], 9))
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(180)
s.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(p.getsockname()[0]))
for _ in range(5):
    s.sendto(struct.pack('>6H', 7, 0, 1, 0, 0, 0) + b'\x07bramble\x05local\x00\0\1\0\1', ('224.0.0.251', 5353))
    print(socket.inet_ntoa(s.recv(512)[-4:]))
E"#;
    let address = cluster.node_address(1);
    assert_eq!(cluster.run("lan", &script.replace("NODE", &address)), format!("{address}\n").repeat(5));
}

fn check_volumes_do_not_move_to_node2(cluster: &TestCluster) {
    let claim = "apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata: {name: data}\n\
                 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}\n";
    let pod = pod_manifest("db", "exec sleep 1000000", "volumeMounts: [{name: d, mountPath: /data}]");
    let fields = "spec:\n  volumes: [{name: d, persistentVolumeClaim: {claimName: data}}]\n";
    apply_manifest(cluster, &format!("{claim}---\n{}", pod.replace("spec:\n", fields)));
    cluster.wait_for_ready_pod("db");
    let error = cluster.expect_failure(1, "kube-config disable-node --yes");
    assert!(error.contains("only voter"), "{error}");
    assert_eq!(cluster.list_volumes(1).expect("the cluster answers").volumes[0].node, "node1");
}
