//! Ingresses and Gateways, used with curl from a machine that is not a node.

mod acme;
mod backend;
mod client;
mod features;
mod limits;
mod other_dialects;
mod sign_in;

use tests::TestCluster;
use tests::pods::apply_manifest;

use crate::network::forwarder::wait_for_endpoints;

/// Counts the bytes of uploads, and shows the headers that the application gets.
const APPLICATION: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: scripts}
data:
  count: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    wc -c
  headers: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n'
    env
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: web
        image: busybox
        command: [sh, -c, "echo welcome > /srv/index.html; exec httpd -f -p 8080 -h /srv"]
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 1}
        volumeMounts: [{name: scripts, mountPath: /srv/cgi-bin}]
      volumes: [{name: scripts, configMap: {name: scripts, defaultMode: 0755}}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
"#;

const INGRESS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  tls: [{hosts: [web.test], secretName: web-tls}]
  rules:
  - host: web.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
  - host: plain.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
"#;

/// Unlike busybox, nginx keeps connections open for further requests.
const NGINX: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: nginx}
spec:
  selector: {matchLabels: {app: nginx}}
  template:
    metadata: {labels: {app: nginx}}
    spec: {containers: [{name: nginx, image: bramble/web}]}
---
apiVersion: v1
kind: Service
metadata: {name: nginx}
spec: {selector: {app: nginx}, ports: [{port: 80}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: nginx}
spec:
  rules:
  - host: nginx.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: nginx, port: {number: 80}}}}]}
"#;

/// Another ingress controller, played by busybox. It has an Ingress, and gets ports 80 and 443 as Traefik does.
const OTHER_CONTROLLER: &str = r#"
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: other}
spec:
  ingressClassName: traefik
  rules:
  - host: other.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: traefik, namespace: kube-system}
spec:
  selector: {matchLabels: {app: traefik}}
  template:
    metadata: {labels: {app: traefik}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - {name: traefik, image: busybox, command: [sh, -c, "cd /tmp; echo traefik > index.html; exec httpd -f -p 8000"]}
---
apiVersion: v1
kind: Service
metadata: {name: traefik, namespace: kube-system}
spec:
  type: LoadBalancer
  selector: {app: traefik}
  ports: [{name: web, port: 80, targetPort: 8000}, {name: websecure, port: 443, targetPort: 8443}]
"#;

/// A controller that runs on each node, as ingress-nginx does on bare metal.
const CONTROLLER_WITH_HOST_PORT: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: ingress-nginx-controller}
spec:
  selector: {matchLabels: {app: ingress-nginx}}
  template:
    metadata: {labels: {app: ingress-nginx}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
      - name: controller
        image: busybox
        command: [sh, -c, "cd /tmp; echo nginx > index.html; exec httpd -f -p 80"]
        ports: [{name: http, containerPort: 80, hostPort: 80}]
"#;

const UPLOAD_BYTES: u64 = 300 << 20;

/// Returns a command that requests a URL from a node.
fn curl(cluster: &TestCluster, node: usize, url: &str) -> String {
    let address = cluster.node_address(node);
    let hosts = ["web.test:80", "web.test:443", "plain.test:80", "nginx.test:80"]
        .map(|host| format!("--resolve {host}:{address}"));
    format!("curl -sS --max-time 60 {} {url}", hosts.join(" "))
}

#[test]
fn ingresses_are_served_on_all_nodes_and_survive_agents() {
    let cluster = &TestCluster::start("ingress", "--nodes 2");
    cluster.wait_for_output(1, "kubectl get ingressclass", "bramble.io/ingress", 30);
    apply_manifest(cluster, APPLICATION);
    cluster.run(1, "kubectl rollout status daemonset web --timeout 120s");
    apply_manifest(cluster, INGRESS);
    check_new_certificate(cluster, 1);
    let mut addresses = [1, 2].map(|node| cluster.node_address(node));
    addresses.sort();
    cluster.wait_for_output(1, "kubectl get ingress web", &addresses.join(","), 30);
    for node in [1, 2] {
        let redirect = cluster.run(
            "lan",
            &curl(cluster, node, "-o /dev/null -w '%{http_code} %{redirect_url}' http://web.test/x"),
        );
        assert_eq!(redirect, "308 https://web.test/x");
        let headers = cluster.run("lan", &curl(cluster, node, "http://plain.test/cgi-bin/headers"));
        let lan_address = cluster.run("lan", "ip -4 -o addr show br0");
        let client =
            headers.lines().find_map(|line| line.strip_prefix("HTTP_X_FORWARDED_FOR=")).expect(&headers);
        assert!(lan_address.contains(&format!(" {client}/")), "{client} is not in {lan_address}");
    }
    // A renewal has to work although the host now redirects to HTTPS.
    check_new_certificate(cluster, 2);
    check_requests_during_restarts(cluster);
    check_requests_after_power_cut(cluster);

    cluster.run(1, "kubectl delete ingress --all");
    cluster.wait_until("port 80 is closed", |cluster| {
        // curl's exit code 7: the connection is refused.
        (cluster.try_run("lan", &curl(cluster, 1, "http://plain.test/")).code == 7).then_some(())
    });
}

/// The ACME server reaches the host at `validating_node`. All nodes then serve the new certificate with its chain.
fn check_new_certificate(cluster: &TestCluster, validating_node: usize) {
    let root = acme::issue_certificate(cluster, validating_node);
    for node in [1, 2] {
        let request = curl(cluster, node, &format!("--cacert {} https://web.test/", root.display()));
        cluster.wait_for_output("lan", &request, "welcome", 60);
    }
}

/// One of the two pods vanishes, to which the node has open connections. The other one has to answer all requests.
fn check_requests_after_power_cut(cluster: &TestCluster) {
    apply_manifest(cluster, NGINX);
    cluster.run(1, "kubectl rollout status daemonset nginx --timeout 120s");
    // A request through the Ingress also succeeds while only the pod on node 2 is an endpoint, or listens.
    for endpoint in wait_for_endpoints(cluster, 1, "nginx", 2) {
        let request = format!("curl -s --max-time 5 -o /dev/null -w '%{{http_code}}' http://{endpoint}/");
        cluster.wait_for_output(1, &request, "200", 30);
    }
    let request = curl(cluster, 1, "--max-time 25 -o /dev/null -w '%{http_code}\\n' http://nginx.test/");
    cluster.wait_for_output("lan", &request, "200", 30);
    let requests = format!("for i in $(seq 20); do {request} & done; wait");
    let expected = "200\n".repeat(20);
    assert_eq!(cluster.run("lan", &requests), expected);
    cluster.run_node_actions(2, "--kill");
    assert_eq!(cluster.run("lan", &requests), expected);
}

/// Uploads and requests continue while the agent is killed, and while a process with new settings takes over.
fn check_requests_during_restarts(cluster: &TestCluster) {
    let file = cluster.host_directory().join("upload");
    // The default limit of 60 s would require 5 MiB/s from a debug build on a busy machine.
    let upload = format!(
        "truncate -s {UPLOAD_BYTES} {file} && {} --max-time 240 -X POST --limit-rate 30M -T {file}",
        curl(cluster, 2, "http://plain.test/cgi-bin/count"),
        file = file.display()
    );
    let request = curl(cluster, 2, "-o /dev/null -w '%{http_code}\\n' http://plain.test/");
    let requests =
        format!("i=0; while [ $i -lt 300 ]; do {request} || echo failed; i=$((i+1)); done | sort | uniq -c");
    let (uploaded, responses) = std::thread::scope(|scope| {
        let upload = scope.spawn(|| cluster.run("lan", &upload));
        let requests = scope.spawn(|| cluster.run("lan", &requests));
        cluster.run_node_actions(2, "--kill-agent");
        cluster.wait_for_output(2, "kube-config info", "leader: node", 30);
        cluster.run(2, "mkdir -p /etc/bramble; printf '[ingress]\\ntrusted_proxies = [\"192.0.2.1/32\"]\\n' >> /etc/bramble/config.toml");
        cluster.run_node_actions(2, "--restart-agent");
        cluster.wait_for_output(2, "ps ax", "192.0.2.1/32", 60);
        (upload.join().expect("the upload"), requests.join().expect("the requests"))
    });
    assert_eq!(uploaded.trim(), UPLOAD_BYTES.to_string());
    assert_eq!(responses.trim(), "300 200", "all responses have the status 200");
}

#[test]
fn gateways_are_served() {
    let cluster = &TestCluster::start("gateway", "--nodes 1");
    cluster.run(1, "kube-config enable-addon gateway-api");
    cluster.wait_for_output(1, "kubectl get gatewayclass bramble -o yaml", "reason: Accepted", 60);
    apply_manifest(cluster, APPLICATION);
    cluster.run(1, "kubectl rollout status daemonset web --timeout 120s");
    apply_manifest(
        cluster,
        r#"
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: web}
spec: {gatewayClassName: bramble, listeners: [{name: http, protocol: HTTP, port: 8000}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec:
  parentRefs: [{name: web}]
  rules: [{backendRefs: [{name: web, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: web}
spec:
  parentRefs: [{name: web}]
  rules: [{matches: [{method: {service: shop.Cart}}]}]
"#,
    );
    let page = format!("curl -s --max-time 5 http://{}:8000/", cluster.node_address(1));
    cluster.wait_for_output("lan", &page, "welcome", 60);
    cluster.run(1, "kubectl wait gateway web --for condition=Programmed --timeout 30s");
    // The controller writes the status of routes after that of gateways.
    for route in ["httproute web", "grpcroute web"] {
        cluster.wait_until(&format!("{route} is accepted"), |cluster| {
            let condition = &cluster.kubectl_get(route)["status"]["parents"][0]["conditions"][0];
            (condition["type"] == "Accepted" && condition["status"] == "True").then_some(())
        });
    }
    // The GRPCRoute has no backend.
    let call =
        format!("{page}shop.Cart/Add -H 'content-type: application/grpc' -o /dev/null -w '%{{http_code}}'");
    cluster.wait_for_output("lan", &call, "503", 30);
    check_unsupported_gateway_fields(cluster, &page);
    // The port belongs to a Service of type LoadBalancer as soon as there is one.
    cluster.run(1, "kubectl create service loadbalancer other --tcp 8000:8000");
    cluster.wait_for_output(1, "kubectl describe gateway web", "used by service default/other", 30);
}

/// `request` gets the page of the Gateway `web`.
fn check_unsupported_gateway_fields(cluster: &TestCluster, request: &str) {
    let client_certificates =
        r#"{"frontend": {"default": {"validation": {"caCertificateRefs": [{"name": "ca"}]}}}}"#;
    for (field, value) in [
        ("tls", client_certificates),
        ("addresses", r#"[{"value": "192.0.2.1"}]"#),
        ("infrastructure", r#"{"parametersRef": {"group": "example.org", "kind": "Settings", "name": "x"}}"#),
    ] {
        let patch = |value: &str| {
            cluster.run(
                1,
                &format!(r#"kubectl patch gateway web --type merge -p '{{"spec": {{"{field}": {value}}}}}'"#),
            )
        };
        patch(value);
        let accepted = r#"kubectl get gateway web -o jsonpath='{.status.conditions[0].status} {.status.conditions[0].message}'"#;
        cluster.wait_for_output(1, accepted, &format!("False the field spec.{field} is not supported"), 30);
        // curl's exit code 7: the connection is refused.
        cluster.wait_until("the port is closed", |cluster| {
            (cluster.try_run("lan", request).code == 7).then_some(())
        });
        patch("null");
        cluster.wait_for_output("lan", request, "welcome", 60);
    }
}

#[test]
fn other_ingress_controllers_keep_their_ingresses_and_ports() {
    let cluster = &TestCluster::start("ingress-others", "--nodes 1");
    apply_manifest(cluster, APPLICATION);
    cluster.run(1, "kubectl rollout status daemonset web --timeout 120s");
    apply_manifest(cluster, INGRESS);
    let page = curl(cluster, 1, "http://plain.test/");
    cluster.wait_for_output("lan", &page, "welcome", 60);

    apply_manifest(cluster, OTHER_CONTROLLER);
    let status = r#"{"status": {"loadBalancer": {"ingress": [{"hostname": "other.example"}]}}}"#;
    cluster.run(1, &format!("kubectl patch ingress other --subresource status --type merge -p '{status}'"));
    cluster.wait_for_output("lan", &page, "traefik", 60);
    let events = "kubectl describe ingress web";
    cluster.wait_for_output(1, events, "used by service kube-system/traefik", 30);

    // Without the Service, Bramble serves the port again, until a pod needs it.
    cluster.run(1, "kubectl delete service traefik -n kube-system");
    cluster.wait_for_output("lan", &page, "welcome", 60);
    apply_manifest(cluster, CONTROLLER_WITH_HOST_PORT);
    cluster.wait_for_output("lan", &page, "nginx", 60);
    cluster.wait_for_output(1, events, "used by pod default/ingress-nginx-controller-", 30);
    cluster.run(1, "kubectl delete daemonset ingress-nginx-controller");
    cluster.wait_for_output("lan", &page, "welcome", 60);
    assert_eq!(
        cluster.kubectl_get("ingress other")["status"]["loadBalancer"]["ingress"],
        serde_json::json!([{"hostname": "other.example"}])
    );
}
