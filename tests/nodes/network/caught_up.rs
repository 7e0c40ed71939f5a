//! A node tells when it has applied the state of the API, and starts pods only when services and DNS work. No request of
//! these tests is repeated.

use agent_socket::{CatchUpReport, CatchUpRequest, PartProgress};
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::ingress_client::wait_for_ingress_class;

/// Prints curl's exit codes for the address of the API's Service, and for its name.
const FIRST_REQUESTS_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: NODE}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: bramble/web
    command:
    - sh
    - -c
    - |
      curl -sk -o /dev/null https://$KUBERNETES_SERVICE_HOST/version; echo "address $?"
      curl -sk -o /dev/null https://kubernetes.default/version; echo "name $?"
      exec sleep 100000
"#;

const PODS: &str = r"
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: main
    image: busybox
    command: [sh, -c, 'echo hello > /tmp/index.html && exec httpd -f -p 8080 -h /tmp']
    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec: {terminationGracePeriodSeconds: 0, containers: [{name: main, image: bramble/web}]}
";

const SERVICE: &str = r"
apiVersion: v1
kind: Service
metadata: {name: server}
spec: {selector: {app: server}, ports: [{port: 80, targetPort: 8080}]}
";

const INGRESS: &str = r"
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: HOST}
spec:
  rules:
  - host: HOST
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: server, port: {number: 80}}}}]}
";

const DENY_EGRESS: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {}, policyTypes: [Egress]}
";

const CURL_CONNECTION_REFUSED: i32 = 7;

#[track_caller]
fn assert_first_requests_succeed(cluster: &TestCluster, pod: &str, restarts: i32) {
    cluster.wait_for_container(pod, &format!("runs after {restarts} restarts"), |status| {
        status.restart_count == restarts && status.state.as_ref().is_some_and(|state| state.running.is_some())
    });
    let log = cluster.wait_for_log(pod, "has both results", |log| log.lines().count() == 2);
    assert_eq!(log, "address 0\nname 0\n", "{pod}");
}

#[test]
fn first_requests_of_pods_succeed_after_a_power_cut() {
    let cluster = TestCluster::start("boot-requests", "--nodes 2");
    // This pod takes the first address of node 2, which the next pod must not get after the reboot.
    apply_manifest(
        &cluster,
        &FIRST_REQUESTS_POD.replace("name: NODE", "name: deleted").replace("NODE", "node2"),
    );
    cluster.wait_for_ready_pod("deleted");
    cluster.run(1, "kubectl delete pod deleted");
    for node in ["node1", "node2"] {
        apply_manifest(&cluster, &FIRST_REQUESTS_POD.replace("NODE", node));
        assert_first_requests_succeed(&cluster, node, 0);
    }
    let list_addresses = || cluster.run(1, "kubectl get pods node1 node2 -o jsonpath={..status.podIP}");
    let addresses = list_addresses();
    for node in [1, 2] {
        cluster.run_node_actions(node, "--kill");
    }
    // The proxy of node 1 starts late, because it first probes the node that is still off.
    for node in [1, 2] {
        cluster.run_node_actions(node, "--start");
        assert_first_requests_succeed(&cluster, &format!("node{node}"), 1);
    }
    assert_eq!((list_addresses(), addresses.split(' ').count()), (addresses, 2));
}

#[test]
fn first_request_after_catching_up_sees_each_change() {
    let cluster = TestCluster::start("caught-up", "--nodes 1");
    apply_manifest(&cluster, PODS);
    cluster.wait_for_ready_pod("server");
    cluster.wait_for_ready_pod("client");
    let request_in_pod =
        |host: &str| cluster.try_run(1, &format!("kubectl exec client -- curl -sS http://{host}"));

    apply_manifest(&cluster, SERVICE);
    cluster.wait_for_service("server", 1);
    let cluster_ip = cluster.cluster_ip("server");
    assert_eq!(request_in_pod(&cluster_ip).stdout, "hello\n");
    assert_eq!(request_in_pod("server").stdout, "hello\n");

    let request_site =
        |host: &str| cluster.run("lan", &format!("curl -sS -H 'Host: {host}' {}", cluster.node_address(1)));
    wait_for_ingress_class(&cluster);
    apply_manifest(&cluster, &INGRESS.replace("HOST", "first.test"));
    cluster.wait_until_caught_up();
    assert_eq!(request_site("first.test"), "hello\n");

    // The agent receives the second Ingress, but the frozen process cannot apply it.
    let ingress_process = cluster.run(1, "pgrep -f '^bramble ingress'");
    cluster.run(1, &format!("kill -STOP {ingress_process}"));
    apply_manifest(&cluster, &INGRESS.replace("HOST", "second.test"));
    let report: CatchUpReport = cluster.wait_until_ok("a report of the agent", |cluster| {
        cluster.call_agent(1, &CatchUpRequest { timeout_seconds: 1 })
    });
    assert!(matches!(report.parts["ingress"], PartProgress::Behind(_)), "{report:?}");
    cluster.run(1, &format!("kill -CONT {ingress_process}"));
    cluster.wait_until_caught_up();
    assert_eq!(request_site("second.test"), "hello\n");

    apply_manifest(&cluster, DENY_EGRESS);
    cluster.wait_until_caught_up();
    assert_eq!(request_in_pod(&cluster_ip).code, CURL_CONNECTION_REFUSED);
    cluster.run(1, "kubectl delete networkpolicy deny");
    cluster.wait_until_caught_up();
    assert_eq!(request_in_pod(&cluster_ip).stdout, "hello\n");
}
