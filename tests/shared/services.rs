//! Services: DNS names, ports that nodes also use, addresses of nodes and load balancers, UDP.

use tests::TestCluster;

/// The endpoint of `echo` is a program on node 1. The test replaces NODE with the address of node 1.
const SERVICE_MANIFESTS: &str = r#"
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
---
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

#[test]
fn services_are_reached_by_name_and_address() {
    let cluster = TestCluster::shared("services", "");
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=2");
    cluster.run(1, "kubectl expose deployment web --name my-nginx --port=80");
    cluster.run(1, "kubectl run client --image=bramble/curl --restart=Never -- sleep 1000000");
    cluster.wait_for_deployment("web", 2);
    cluster.run(1, "kubectl wait pod client --for=condition=Ready --timeout=60s");
    let wait_for_page_in_pod = |url: &str| {
        let line = format!("kubectl exec client -- curl -s --max-time 5 {url}");
        cluster.wait_for_output(1, &line, "WELCOME TO NGINX", 15);
    };
    for name in ["my-nginx", "my-nginx.services", "my-nginx.services.svc.cluster.local"] {
        wait_for_page_in_pod(name);
    }
    for name in ["my-nginx.services", "my-nginx.services.svc.cluster.local"] {
        cluster.wait_for_output(2, &format!("curl -s --max-time 5 {name}"), "WELCOME TO NGINX", 15);
    }
    // Port 8080 of the nodes is the status page's. A service's cluster IP can use the same port.
    cluster.run(1, "kubectl expose deployment web --name same --port=8080 --target-port=80");
    wait_for_page_in_pod("same:8080");
    // A load balancer service is served at the nodes' own addresses.
    cluster.run(1, "kubectl expose deployment web --name front --port=80 --type=LoadBalancer");
    cluster.wait_for_output(
        2,
        &format!("curl -s --max-time 5 {}", cluster.node_address(1)),
        "WELCOME TO NGINX",
        15,
    );
    cluster.wait_for_output(1, "kubectl get service front", &cluster.node_address(2), 15);
    let error = cluster.try_run(1, "kubectl exec client -- curl -sS --max-time 5 no-such-service");
    assert!(error.stderr.contains("Could not resolve host"), "{error:?}");
    check_special_addresses(&cluster);
}

/// Checks services whose ports or addresses are special: port 8080 is taken by the status page, one node has
/// a second address, and MetalLB assigns an address that no interface has.
fn check_special_addresses(cluster: &TestCluster) {
    let (node1_address, second_address, announced_address) =
        (cluster.node_address(1), "192.168.250.2", "192.168.250.3");
    cluster.write_file("services.yaml", &SERVICE_MANIFESTS.replace("NODE", &node1_address));
    cluster.write_file("echo.py", UDP_ECHO_SERVER);
    cluster.run(1, "setsid timeout 120 python3 echo.py >/dev/null 2>&1 & kubectl apply -f services.yaml");
    cluster.wait_for_output(
        "lan",
        &format!("curl -s --max-time 5 {node1_address}:8443"),
        "WELCOME TO NGINX",
        15,
    );
    cluster.wait_for_output(
        1,
        "kubectl describe service unifi",
        "port 8080 (TCP) is not served: used by the nodes' status page",
        15,
    );

    cluster.run(2, &format!("ip address add {second_address}/32 dev eth0"));
    cluster.run("lan", &format!("ip route replace {second_address} via {}", cluster.node_address(2)));
    // This socket is connected, so it accepts only responses from the address to which it sent the request.
    let udp_request = format!(
        "python3 -c \"import socket; s = socket.socket(2, 2); s.settimeout(2); s.connect(('{second_address}', 30007)); \
         s.send(b'hello'); print(s.recv(100))\""
    );
    cluster.wait_for_output("lan", &udp_request, "echo of hello", 20);

    let status =
        format!(r#"{{"status": {{"loadBalancer": {{"ingress": [{{"ip": "{announced_address}"}}]}}}}}}"#);
    cluster.run(1, &format!("kubectl patch service metal --subresource=status --type=merge -p '{status}'"));
    cluster.run("lan", &format!("ip route replace {announced_address} via {node1_address}"));
    let http_request = format!("curl -s --max-time 5 {announced_address}:8080");
    for client in ["lan", "1", "2"] {
        cluster.wait_for_output(client, &http_request, "WELCOME TO NGINX", 15);
    }
    cluster.wait_for_output(1, &format!("kubectl exec client -- {http_request}"), "WELCOME TO NGINX", 15);
    cluster.run(2, &format!("ip address del {second_address}/32 dev eth0"));
    cluster.run("lan", &format!("ip route del {second_address}; ip route del {announced_address}"));
}
