//! Pods connect to the endpoints of services directly, without the service proxy.

use tests::TestCluster;

use crate::network::forwarder::wait_for_endpoints;

const MANIFESTS: &str = r#"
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
        server { listen 80; return 200 "client $remote_addr\n"; }
    }
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: nginx
        image: luxas/nginx-test
        volumeMounts: [{name: config, mountPath: /etc/nginx/nginx.conf, subPath: nginx.conf}]
        readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
      volumes: [{name: config, configMap: {name: web}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: node1
  containers: [{name: curl, image: bramble/curl, command: [sleep, "1000000"]}]
---
apiVersion: v1
kind: Pod
metadata: {name: mesh}
spec:
  nodeName: node1
  initContainers:
  - {name: rules, image: busybox, command: ["true"], securityContext: {capabilities: {add: [NET_ADMIN]}}}
  containers: [{name: curl, image: bramble/curl, command: [sleep, "1000000"]}]
"#;

#[test]
fn pods_connect_to_endpoints_directly() {
    let cluster = &TestCluster::start("connect", "--nodes 2");
    cluster.write_file("web.yaml", MANIFESTS);
    cluster.run(1, "kubectl apply -f web.yaml");
    cluster.run(1, "kubectl wait --for=condition=Ready --timeout=90s pod/client pod/mesh");
    cluster.run(1, "kubectl rollout status daemonset/web --timeout=90s");
    for node in [1, 2] {
        wait_for_endpoints(cluster, node, "web", 2);
    }
    let service = cluster.cluster_ip("web");
    assert!(cluster.run(1, "kube-config info").contains("services: pods connect to endpoints directly"));

    check_addresses(cluster, &service);
    check_agent_crash(cluster, &service);
    check_lost_node(cluster, &service);
    check_disabled_setting(cluster, &service);
}

/// A command that prints the address to which a pod is connected.
fn peer_address_command(pod: &str, service: &str) -> String {
    format!("kubectl exec {pod} -- curl -sS --max-time 5 -o /dev/null -w '%{{remote_ip}}' {service}")
}

fn check_addresses(cluster: &TestCluster, service: &str) {
    cluster.wait_for_output(1, &peer_address_command("client", service), "10.1.", 30);
    let client_address = cluster.run(1, "kubectl get pod client -o jsonpath='{.status.podIP}'");
    for _ in 0..4 {
        let page = cluster.run(1, &format!("kubectl exec client -- curl -sS --max-time 5 {service}"));
        assert_eq!(page, format!("client {client_address}\n"));
    }
    // A pod with packet filters sees the address of the service.
    assert_eq!(cluster.run(1, &peer_address_command("mesh", service)), service);
    // The forwarder alternates between the endpoints. The one on node 2 sees the pod once the nodes have a tunnel.
    let mesh_address = cluster.run(1, "kubectl get pod mesh -o jsonpath='{.status.podIP}'");
    let mesh_requests =
        format!("kubectl exec mesh -- sh -c 'for i in 1 2 3 4; do curl -sS --max-time 5 {service}; done'");
    cluster.wait_for_output(1, &mesh_requests, &format!("client {mesh_address}\n").repeat(4), 30);
    // An endpoint can connect to its own service, also if it is selected itself.
    let requests = format!("for i in 1 2 3 4 5 6 7 8; do curl -sS --max-time 5 {service} || exit 1; done");
    for pod in cluster.running_pod_names("app=web") {
        cluster.run(1, &format!("kubectl exec {pod} -- sh -c '{requests}'"));
    }
}

/// The pod sends requests all the time, while its node has no agent and when the next one starts.
fn check_agent_crash(cluster: &TestCluster, service: &str) {
    let requests = format!(
        "while [ ! -e /tmp/stop ]; do curl -sS --max-time 5 {service} || echo failed; sleep 0.02; done"
    );
    cluster.run(1, &format!("kubectl exec client -- sh -c '({requests}) >/tmp/log 2>&1 &'"));
    for action in ["--kill-agent", "--restart-agent"] {
        cluster.run_node_actions(1, action);
        cluster.wait_for_output(1, "kube-config info", "services: pods connect", 60);
        // The new agent replaces the endpoints within a few seconds.
        std::thread::sleep(std::time::Duration::from_secs(4));
    }
    let read_log = "kubectl exec client -- sh -c 'touch /tmp/stop; cat /tmp/log'";
    let log = cluster.wait_for_output(1, read_log, "client", 60);
    let failures: Vec<&str> = log.lines().filter(|line| !line.starts_with("client ")).collect();
    assert!(failures.is_empty(), "of {} requests: {failures:?}", log.lines().count());
}

/// The API needs ten seconds to notice that a node is lost. After the first connection without an answer, the service
/// proxy forwards the connections to the remaining endpoint.
fn check_lost_node(cluster: &TestCluster, service: &str) {
    cluster.run_node_actions(2, "--kill");
    let until_failure = format!("while curl -s -o /dev/null --max-time 2 {service}; do :; done");
    let requests =
        format!("for i in 1 2 3 4 5 6 7 8 9 10; do curl -sS --max-time 5 {service} || exit 1; done");
    let script = format!("timeout 8 sh -c \"{until_failure}\"; {requests}");
    let pages = cluster.run(1, &format!("kubectl exec client -- sh -c '{script}'"));
    assert_eq!(pages.lines().count(), 10, "{pages}");
}

fn check_disabled_setting(cluster: &TestCluster, service: &str) {
    cluster.run(1, "sed -i '1i direct_service_connections = false' /etc/bramble/config.toml");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_output(1, "kube-config info", "services: all connections are forwarded: direct_", 60);
    cluster.wait_for_output(1, &peer_address_command("client", service), service, 30);
}
