//! The table at the beginning of `docs/reference/security.md`: what a visitor from the internet, a guest, a pod and the
//! editor of a namespace can do under the default settings.

mod editor;

use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::WebWorkload;
use tests::web::ingress_client::wait_for_ingress_class;

use self::Visitor::{Guest, Pod, Stranger};
use super::dual_stack::{pod_addresses, url};

const LAN_IPV6_PREFIX: &str = "fd62:7261:6d62:";
/// Addresses for documentation, which exist only in the lab's network.
const STRANGER_ADDRESSES: [&str; 2] = ["203.0.113.9", "2001:db8:ffff::9"];
/// curl's status if no server answers.
const NO_ANSWER: &str = "000";

const OBJECTS: &str = "
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: NodePort, ipFamilyPolicy: RequireDualStack,
  selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: page}, spec: {type: NodePort, ports: [{port: 80, nodePort: 30081}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, metadata: {name: page, labels: {kubernetes.io/service-name: page}},
  addressType: IPv4, ports: [{port: 8080}], endpoints: [{addresses: [NODE2]}]}
";
const SITES: &str = r#"
kubectl create ingress home --rule 'shopping.local/*=web:80' --rule 'vault.lan/*=web:80' --rule 'nas/*=web:80'
kubectl create ingress public --rule 'blog.example.org/*=web:80' --rule 'status.example.org/*=page:80'
kubectl create ingress own-list --rule 'listed.lan/*=web:80' \
  --annotation nginx.ingress.kubernetes.io/whitelist-source-range=203.0.113.0/24,2001:db8:ffff::/48
kubectl create ingress secure --rule 'secure.example.org/*=web:80,tls=missing'
kube-config enable-addon registry
"#;

#[derive(Clone, Copy, Debug)]
enum Visitor {
    /// Arrives through a port forwarding of the router.
    Stranger,
    /// A machine in the LAN that is no node.
    Guest,
    Pod,
}

/// Where requests go in one IP version.
struct Targets {
    stranger: &'static str,
    node: String,
    pod: String,
    cluster_ip: String,
}

#[test]
fn strangers_guests_pods_and_editors_get_only_what_is_theirs() {
    let cluster = &TestCluster::start("closed", "--nodes 2 --dual-stack");
    let all_targets = prepare(cluster);
    for targets in &all_targets {
        check_visitors(cluster, targets);
    }
    check_other_ways_to_sites(cluster, &all_targets[0]);
    check_forged_sources(cluster);
    check_confinement(cluster);
    editor::check_editor(cluster);
    check_settings(cluster, &all_targets);
}

fn prepare(cluster: &TestCluster) -> [Targets; 2] {
    wait_for_ingress_class(cluster);
    let pods = WebWorkload::pod("web", 2).manifest() + "\n---\n" + &WebWorkload::pod("client", 1).manifest();
    apply_manifest(cluster, &(pods + &OBJECTS.replace("NODE2", &cluster.node_address(2))));
    cluster.run(1, SITES);
    cluster.wait_for_ready_pod("client");
    let pod_ips = pod_addresses(cluster, "web");
    let service = cluster.kubectl_get("service web");
    let addresses_of = |node| {
        let ipv4 = cluster.node_address(node);
        [ipv4.clone(), format!("{LAN_IPV6_PREFIX}:{}", ipv4.rsplit('.').next().expect("a host number"))]
    };
    cluster.run(1, &format!("ip -6 route add default via {LAN_IPV6_PREFIX}:1"));
    cluster.wait_for_service("web", 1);
    [0, 1].map(|index| {
        let cluster_ip = service["spec"]["clusterIPs"][index].as_str().expect("a cluster IP").to_owned();
        let (stranger, node, pod) = (STRANGER_ADDRESSES[index], addresses_of(1)[index].clone(), pod_ips[index].clone());
        cluster.run(
            "lan",
            &format!(
                "ip address add {stranger} dev lo && ip route add {cluster_ip} via {node} && ip route add {pod} via {}",
                addresses_of(2)[index]
            ),
        );
        Targets { stranger, node, pod, cluster_ip }
    })
}

/// Waits until curl gets this status. `request` has placeholders for the targets.
#[track_caller]
fn expect(cluster: &TestCluster, targets: &Targets, visitor: Visitor, request: &str, status: &str) {
    let request = request
        .replace("HTTPS_NODE", &url(&targets.node).replace("http:", "https:"))
        .replace("NODE", &url(&targets.node))
        .replace("POD", &url(&targets.pod))
        .replace("CLUSTER_IP", &url(&targets.cluster_ip));
    let seconds = if status == NO_ANSWER { 1 } else { 30 };
    let curl = format!("curl -gks -o /dev/null -w '%{{http_code}}' --max-time {seconds} {request}");
    match visitor {
        Stranger => {
            cluster.wait_for_stdout("lan", &format!("{curl} --interface {}", targets.stranger), status)
        }
        Guest => cluster.wait_for_stdout("lan", &curl, status),
        Pod => cluster.wait_for_stdout(1, &format!("kubectl exec client -- {curl}"), status),
    }
}

fn check_visitors(cluster: &TestCluster, targets: &Targets) {
    // The statuses are those of the stranger, the guest and the pod.
    for (request, statuses) in [
        ("NODE -H Host:blog.example.org", ["200", "200", "200"]),
        ("NODE -H Host:shopping.local", ["403", "200", "200"]),
        ("NODE -H Host:SHOPPING.local.:80", ["403", "200", "200"]),
        ("HTTPS_NODE -H Host:vault.lan", ["403", "200", "200"]),
        ("NODE -H Host:nas", ["403", "200", "200"]),
        ("NODE -H Host:vault.lan -H X-Forwarded-For:192.168.1.9", ["403", "403", "403"]),
        ("NODE -H Host:listed.lan", ["200", "403", "403"]),
        ("NODE -H Host:secure.example.org", ["308", "308", "308"]),
        ("NODE:8080/api/status", ["401", "200", "200"]),
        ("NODE:8080/metrics", ["401", "200", "200"]),
        ("NODE:8080/api/status -H CF-Connecting-IP:192.168.1.9", ["401", "401", "401"]),
        ("NODE/api/status -H Host:status.example.org", ["401", "200", "200"]),
        ("NODE/api/status -H Host:status.example.org -H X-Forwarded-For:192.168.1.9", ["401", "401", "401"]),
        ("HTTPS_NODE:5000/v2/_catalog", ["401", "401", "401"]),
        ("HTTPS_NODE:6443/api/v1/pods", ["401", "401", "401"]),
        ("HTTPS_NODE:10250/pods", ["401", "401", "401"]),
        ("NODE:30080", ["200", "200", "200"]),
        ("CLUSTER_IP", [NO_ANSWER, NO_ANSWER, "200"]),
        ("POD", [NO_ANSWER, NO_ANSWER, "200"]),
    ] {
        for (visitor, status) in [Stranger, Guest, Pod].into_iter().zip(statuses).rev() {
            expect(cluster, targets, visitor, request, status);
        }
    }
    let pages = ["/api/status", "/", "/pods/default/web", "/nodes/node1", "/metrics"];
    let text = pages
        .map(|path| cluster.run("lan", &format!("curl -gsS {}:8080{path}", url(&targets.node))))
        .concat();
    assert!(text.contains("shopping.local"), "{text}");
    for hidden in ["bramble/web", "v1.36", &targets.pod, &targets.cluster_ip] {
        assert!(!text.contains(hidden), "the pages show {hidden}");
    }
}

fn check_other_ways_to_sites(cluster: &TestCluster, targets: &Targets) {
    // The forwarder would connect to the status page from a node's address.
    expect(cluster, targets, Guest, "NODE:30081/api/status", "200");
    expect(cluster, targets, Stranger, "NODE:30081/api/status", NO_ANSWER);
    let patch = r#"{"spec": {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30082}]}}"#;
    cluster.run(1, &format!("kubectl -n kube-system patch service ingress -p '{patch}'"));
    expect(cluster, targets, Guest, "NODE:30082 -H Host:vault.lan", "200");
    expect(cluster, targets, Stranger, "NODE:30082 -H Host:vault.lan", "403");

    // The label names the class of the nodes, which is no other controller.
    let label = "--labels app.kubernetes.io/name=bramble";
    cluster.run(1, &format!("kubectl expose pod client --name chart --port 80 --type LoadBalancer {label}"));
    let message = cluster.wait_for_event("chart", "PortUnavailable");
    assert!(message.contains("kube-system/ingress, which serves sites"), "{message}");
    cluster.wait_until_caught_up();
    assert_eq!(
        cluster.run("lan", &format!("curl -sS {} -H Host:vault.lan", url(&targets.node))).trim(),
        "web"
    );
}

/// A pod sends one datagram from its neighbour's address, and then one from its own. The node prints the first that arrives.
fn check_forged_sources(cluster: &TestCluster) {
    const SCRIPT: &str = "
import socket, subprocess, sys
pod, source, gateway = sys.argv[1:4]
family = socket.AF_INET6 if ':' in source else socket.AF_INET
if pod == 'sender':
    for text, address in [(b'forged', source), (b'own', '')]:
        sender = socket.socket(family, socket.SOCK_DGRAM)
        sender.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        sender.bind((address, 0))
        sender.sendto(text, (gateway, 9999))
else:
    receiver = socket.socket(family, socket.SOCK_DGRAM)
    receiver.bind((gateway, 9999))
    receiver.settimeout(60)
    send = ['chroot', '/host', 'python3', '-c', open(sys.argv[0]).read(), 'sender', source, gateway]
    subprocess.run(['kubectl', 'exec', pod, '--', *send], check=True)
    print(receiver.recv(16).decode())
";
    cluster.write_file("forge.py", SCRIPT);
    let addresses =
        pod_addresses(cluster, "client").into_iter().zip(super::dual_stack::pod_gateways(cluster, 1));
    for (name, capability, first) in [("plain", "NET_RAW", "own"), ("vpn", "NET_ADMIN", "forged")] {
        let manifest = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{nodeName: node1, terminationGracePeriodSeconds: 0,
              volumes: [{{name: host, hostPath: {{path: /}}}}], containers: [{{name: main, image: busybox, command: [sleep, '999'],
              securityContext: {{capabilities: {{add: [{capability}]}}}}, volumeMounts: [{{name: host, mountPath: /host}}]}}]}}}}"
        );
        apply_manifest(cluster, &manifest);
        cluster.wait_for_ready_pod(name);
        for (source, gateway) in addresses.clone() {
            let output = cluster.run(1, &format!("python3 forge.py {name} {source} {gateway}"));
            assert_eq!(output.trim(), first, "{name} as {source}");
        }
    }
}

fn check_confinement(cluster: &TestCluster) {
    for (port, user) in [(80, 65530), (30080, 65531)] {
        let script = format!(
            "pid=$(ss -Hltnp 'sport = :{port}' | grep -o 'pid=[0-9]*' | head -n 1 | cut -d= -f2)
             cat /proc/$pid/task/*/status | grep -E '^(Uid|CapPrm|NoNewPrivs|Seccomp):' | sort -u | xargs"
        );
        let rights = cluster.run(1, &script);
        // The capabilities are NET_BIND_SERVICE and NET_RAW.
        assert_eq!(
            rights.trim(),
            format!("CapPrm: 0000000000002400 NoNewPrivs: 1 Seccomp: 2 Uid: {user} {user} {user} {user}")
        );
    }
}

/// Also shows that the routes of the guest work.
fn check_settings(cluster: &TestCluster, all_targets: &[Targets; 2]) {
    let settings = r#"{"data": {"anonymousPull": "true"}}"#;
    cluster.run(1, &format!("kubectl -n kube-system patch configmap bramble-registry -p '{settings}'"));
    for targets in all_targets {
        expect(cluster, targets, Guest, "HTTPS_NODE:5000/v2/_catalog", "200");
        expect(cluster, targets, Stranger, "HTTPS_NODE:5000/v2/_catalog", "401");
    }
    let lan = format!("{}/24", all_targets[0].node);
    let spec = serde_json::json!({"spec": {"homeNetworks": STRANGER_ADDRESSES,
        "podNetwork": {"routedNetworks": [lan, format!("{LAN_IPV6_PREFIX}:/64")]}}});
    cluster.run(1, &format!("kubectl patch clustersettings cluster --type merge -p '{spec}'"));
    for targets in all_targets {
        expect(cluster, targets, Guest, "CLUSTER_IP", "200");
        expect(cluster, targets, Guest, "POD", "200");
        expect(cluster, targets, Stranger, "NODE -H Host:vault.lan", "200");
        expect(cluster, targets, Stranger, "NODE:8080/api/status", "200");
        expect(cluster, targets, Stranger, "CLUSTER_IP", NO_ANSWER);
    }
    // A provider's prefix counts for all nodes as soon as one node has it.
    cluster.run(2, "ip address add 2001:db8:1::2/64 dev eth0 nodad");
    cluster.run("lan", "ip address add 2001:db8:1::9 dev lo");
    expect(cluster, &all_targets[1], Guest, "NODE -H Host:vault.lan --interface 2001:db8:1::9", "200");
}
