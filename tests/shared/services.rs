//! Services: DNS names, ports that nodes also use, addresses of nodes and load balancers, UDP.

use k8s_openapi::api::core::v1::Service;
use tests::TestCluster;
use tests::pods::apply_manifest;

use crate::nginx::{CURL, assert_nginx_answers, assert_nginx_answers_pod};

/// Port 8080 of the nodes belongs to the status page. MetalLB assigns an address that no interface has.
const LOAD_BALANCERS: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: unifi}
spec:
  type: LoadBalancer
  selector: {app: web}
  ports: [{name: inform, port: 8080, targetPort: 80}, {name: https, port: 8443, targetPort: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: metal}
spec:
  type: LoadBalancer
  loadBalancerClass: metallb.io/metallb
  selector: {app: web}
  ports: [{port: 8080, targetPort: 80}]
"#;

/// The endpoint is a program on node 1. The test replaces NODE with the address of node 1.
const UDP_SERVICE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {type: NodePort, ports: [{port: 7007, nodePort: 30007, protocol: UDP}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: echo}
subsets: [{addresses: [{ip: NODE}], ports: [{port: 7007, protocol: UDP}]}]
"#;

const UDP_ECHO_SERVER: &str = "
import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', 7007))
while True:
    data, client = s.recvfrom(100)
    s.sendto(b'echo of ' + data, client)
";

const HOST_PORT_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  nodeSelector: {kubernetes.io/hostname: node1}
  terminationGracePeriodSeconds: 0
  containers: [{name: web, image: luxas/nginx-test, ports: [{containerPort: 80, hostPort: 8088}]}]
";

/// The test replaces ADDRESS with the address of a pod.
const SERVICE_WITHOUT_SELECTOR: &str = "
apiVersion: v1
kind: Service
metadata: {name: own}
spec: {ports: [{port: 80}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: own}
subsets: [{addresses: [{ip: ADDRESS}], ports: [{port: 80}]}]
";

/// Starts the Deployment `web` with two replicas, and the pod `client`.
fn start_web_and_client(cluster: &TestCluster) {
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=2");
    cluster.run(1, "kubectl run client --image=luxas/nginx-test");
    cluster.wait_for_web_servers("app=web", 2);
    cluster.wait_for_ready_pod("client");
}

#[test]
fn services_are_reached_by_name() {
    let cluster = &TestCluster::shared("services", "");
    start_web_and_client(cluster);
    cluster.run(1, "kubectl expose deployment web --name my-nginx --port=80");
    // Port 8080 of the nodes is the status page's. A service's cluster IP can use the same port.
    cluster.run(1, "kubectl expose deployment web --name same --port=8080 --target-port=80");
    cluster.wait_for_endpoint_slices("same", 2);
    cluster.wait_for_service("my-nginx", 2);
    for name in ["my-nginx", "my-nginx.services", "my-nginx.services.svc.cluster.local", "same:8080"] {
        assert_nginx_answers_pod(cluster, "client", name);
    }
    for name in ["my-nginx.services", "my-nginx.services.svc.cluster.local"] {
        assert_nginx_answers(cluster, 2, name);
    }
    let error = cluster.expect_failure(1, &format!("kubectl exec client -- {CURL} no-such-service"));
    assert!(error.contains("Could not resolve host"), "{error}");
}

#[test]
fn load_balancers_are_served_at_addresses_of_nodes_and_of_other_controllers() {
    let cluster = &TestCluster::shared("load-balancers", "");
    start_web_and_client(cluster);
    apply_manifest(cluster, LOAD_BALANCERS);
    let node_addresses = [1, 2, 3].map(|node| cluster.node_address(node));
    cluster.api::<Service>().wait_for("unifi", "has the addresses of all nodes", |service| {
        let ingress =
            service.status.clone().and_then(|status| status.load_balancer?.ingress).unwrap_or_default();
        node_addresses.iter().all(|address| ingress.iter().any(|entry| entry.ip.as_ref() == Some(address)))
    });
    let announced_address = "192.168.250.3";
    let status =
        format!(r#"{{"status": {{"loadBalancer": {{"ingress": [{{"ip": "{announced_address}"}}]}}}}}}"#);
    cluster.run(1, &format!("kubectl patch service metal --subresource=status --type=merge -p '{status}'"));
    cluster.wait_for_endpoint_slices("metal", 2);
    cluster.wait_for_service("unifi", 2);

    for client in ["lan", "2"] {
        assert_nginx_answers(cluster, client, &format!("{}:8443", node_addresses[0]));
    }
    let message = cluster.wait_for_event("unifi", "PortUnavailable");
    assert!(message.contains("port 8080 (TCP) is not served: used by the nodes' status page"), "{message}");

    cluster.run("lan", &format!("ip route replace {announced_address} via {}", node_addresses[0]));
    let url = format!("{announced_address}:8080");
    for client in ["lan", "1", "2"] {
        assert_nginx_answers(cluster, client, &url);
    }
    assert_nginx_answers_pod(cluster, "client", &url);
    cluster.run("lan", &format!("ip route del {announced_address}"));
}

#[test]
fn udp_node_port_answers_from_the_second_address_of_a_node() {
    let cluster = &TestCluster::shared("second-address", "kill $(cat echo.pid)");
    cluster.write_file("echo.py", UDP_ECHO_SERVER);
    cluster.run(1, "setsid python3 echo.py >/dev/null 2>&1 & echo $! >echo.pid");
    cluster.wait_for_success(1, "ss -Hlun 'sport = :7007' | grep -q .");
    let second_address = "192.168.250.2";
    cluster.run(2, &format!("ip address replace {second_address}/32 dev eth0"));
    cluster.run("lan", &format!("ip route replace {second_address} via {}", cluster.node_address(2)));
    apply_manifest(cluster, &UDP_SERVICE.replace("NODE", &cluster.node_address(1)));
    cluster.wait_for_service("echo", 1);
    // This socket is connected, so it accepts only responses from the address to which it sent the request.
    let request = format!(
        "python3 -c \"import socket; s = socket.socket(2, 2); s.settimeout(180); s.connect(('{second_address}', 30007)); \
         s.send(b'hello'); print(s.recv(100).decode())\""
    );
    assert_eq!(cluster.run("lan", &request), "echo of hello\n");
    cluster.run(2, &format!("ip address del {second_address}/32 dev eth0"));
    cluster.run("lan", &format!("ip route del {second_address}"));
}

#[test]
fn pod_is_reached_through_host_port_and_service_without_selector() {
    let cluster = &TestCluster::shared("host-port", "");
    apply_manifest(cluster, HOST_PORT_POD);
    let pod = cluster.wait_for_web_servers("app=web", 1).remove(0);
    let pod_address = pod.status.and_then(|status| status.pod_ip).expect("a running pod has an address");
    apply_manifest(cluster, &SERVICE_WITHOUT_SELECTOR.replace("ADDRESS", &pod_address));
    cluster.wait_for_service("own", 1);
    assert_nginx_answers(cluster, 1, &cluster.cluster_ip("own"));

    let node_address = cluster.node_address(1);
    for (client, host) in [("1", node_address.as_str()), ("1", "127.0.0.1"), ("lan", &node_address)] {
        assert_nginx_answers(cluster, client, &format!("{host}:8088"));
    }
    // The pod sees the client's own address, not the node's.
    let route = cluster.run("lan", &format!("ip -o route get {node_address}"));
    let client = route.split("src ").nth(1).and_then(|rest| rest.split(' ').next()).expect("an address");
    cluster.wait_for_log("web", &format!("has a request of {client}"), |log| {
        log.lines().any(|line| line.starts_with(&format!("{client} - - ")))
    });
}
