//! NetworkPolicies for requests of the ingress, and for connections of pods to it.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use crate::network::client_addresses::lan_address;
use crate::network::dual_stack::{
    dual_stack_cluster_ips, has_load_balancer_address, pod_addresses, pod_gateways, url,
};

/// curl's exit code.
const CONNECTION_REFUSED: i32 = 7;

/// The target port closes each connection, because policies do not apply to connections that are already open.
const SITE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: site}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  selector: {app: site}
  ports: [{port: 80, targetPort: 8080, nodePort: 30082}]
---
apiVersion: v1
kind: Service
metadata: {name: site-ipv6}
spec: {ipFamilies: [IPv6], selector: {app: site}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec: {defaultBackend: {service: {name: site, port: {number: 80}}}}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site-ipv6}
spec:
  rules:
  - host: ipv6.example
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: site-ipv6, port: {number: 80}}}}]}
"#;

const TRAEFIK: &str = "{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}, \
                       podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}}";

fn apply_policy(cluster: &TestCluster, app: &str, rules: &str) {
    let spec = format!("{{podSelector: {{matchLabels: {{app: {app}}}}}, {rules}}}");
    let header = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy";
    apply_manifest(cluster, &format!("{header}\nmetadata: {{name: {app}}}\nspec: {spec}\n"));
    cluster.wait_until_caught_up();
}

/// Needs two nodes with these IPv6 addresses and without policies, and leaves none.
pub fn check_ingress_as_peer(cluster: &TestCluster, ipv6_nodes: &[String]) {
    let pods = [("site", 2), ("beside-site", 2), ("tunnel", 1)]
        .map(|(name, node)| WebWorkload::pod(name, node).manifest());
    apply_manifest(cluster, &(pods.concat() + SITE));
    let tunnel_address = pod_addresses(cluster, "tunnel").remove(0);
    cluster.api::<EndpointSlice>().in_namespace("kube-system").wait_for(
        "ingress",
        "has both nodes",
        |slice| slice.endpoints.iter().flatten().count() == 2,
    );
    cluster.wait_for_ready_pod("beside-site");
    cluster.wait_for_service("site-ipv6", 1);
    cluster.wait_for_service("site", 1);
    let gateway = |node: usize| pod_gateways(cluster, node).remove(0);
    for node in [1, 2] {
        let peer = cluster.run("lan", &format!("{CURL} {}/client", cluster.node_address(node)));
        assert_eq!(peer.trim(), gateway(node));
    }
    let request_in_pod =
        |arguments: &str| cluster.try_run(1, &format!("kubectl exec tunnel -- {CURL} {arguments}"));
    let output = request_in_pod("ingress.kube-system/forwarded-for");
    assert_eq!(output.stdout.trim(), tunnel_address, "{output:?}");

    // The remaining requests show that the Service does not take the ports of the ingress as a load balancer.
    let own_service = "service ingress -n kube-system";
    let (own_node, other_node) = (cluster.node_address(1), cluster.node_address(2));
    cluster.run(1, &format!(r#"kubectl patch {own_service} -p '{{"spec": {{"type": "LoadBalancer"}}}}'"#));
    let service = cluster.api::<Service>().in_namespace("kube-system").wait_for(
        "ingress",
        "has an address",
        |service| has_load_balancer_address(service, &own_node),
    );

    let cluster_address = lan_address(cluster, 50);
    cluster.run(1, &format!("kube-config cluster-address {cluster_address}"));
    cluster.wait_until_caught_up();
    check_other_clients_of_the_site(cluster, ipv6_nodes, &cluster_address);
    check_ingress_sees_pods(cluster, &service, &ipv6_nodes[1], &cluster_address);

    let apply_policy = |app: &str, rules: &str| apply_policy(cluster, app, rules);
    let status = || cluster.run("lan", &format!("{CURL} -o /dev/null -w '%{{http_code}}' {own_node}"));
    for peer in [&format!("{{ipBlock: {{cidr: {own_node}/32}}}}"), TRAEFIK] {
        apply_policy("site", "ingress: [{from: [{podSelector: {}}]}]");
        assert_eq!(status(), "502");
        apply_policy("site", &format!("ingress: [{{from: [{peer}], ports: [{{port: 8080}}]}}]"));
        assert_eq!(status(), "200", "from {peer}");
    }

    let cluster_ip = service.spec.and_then(|spec| spec.cluster_ip).expect("the service has a cluster IP");
    let hosts = [&own_node, &other_node, &gateway(1), &cluster_address, &cluster_ip];
    apply_policy("tunnel", "policyTypes: [Egress]");
    for host in &hosts[..4] {
        assert_eq!(request_in_pod(host).code, CONNECTION_REFUSED, "{host}");
    }
    // A direct connection is refused. The forwarder accepts the connection first, and resets it then.
    let output = request_in_pod(&cluster_ip);
    assert!(output.code != 0 && output.stdout.is_empty(), "{output:?}");
    assert_eq!(request_in_pod(&format!("{own_node}:8080")).code, 0);
    // The link-local address of the pods' router.
    assert_eq!(request_in_pod("'http://[fe80::62%25eth0]:8080'").code, 0);
    assert_ne!(request_in_pod("--connect-timeout 3 'http://[fe80::62%25eth0]'").code, 0);
    apply_policy("tunnel", &format!("policyTypes: [Egress], egress: [{{to: [{TRAEFIK}]}}]"));
    for host in hosts {
        assert_eq!(request_in_pod(host).stdout, "site\n", "{host}");
    }
    assert_eq!(request_in_pod(&format!("{}:8080", gateway(2))).code, CONNECTION_REFUSED);
    for host in [&other_node, &cluster_address] {
        apply_policy(
            "tunnel",
            &format!("policyTypes: [Egress], egress: [{{to: [{{ipBlock: {{cidr: {host}/32}}}}]}}]"),
        );
        assert_eq!(request_in_pod(host).stdout, "site\n", "{host}");
    }
    cluster.run(1, "kubectl delete networkpolicy site tunnel");
    check_ingress_sees_pods_at_pool_address(cluster, &tunnel_address);
    cluster.run(1, "kube-config cluster-address --remove");
    cluster.run(1, &format!(r#"kubectl patch {own_service} -p '{{"spec": {{"type": "ClusterIP"}}}}'"#));
}

/// A policy for the ingress admits no client that the forwarder or a node connects from an address of a node.
fn check_other_clients_of_the_site(cluster: &TestCluster, ipv6_nodes: &[String], cluster_address: &str) {
    let node_port = |host: &str| format!("{}:30082", url(host));
    let in_pod = |url: String| ("1", format!("kubectl exec beside-site -- {CURL} '{url}'"));
    let on_machine = |machine, url: String| (machine, format!("{CURL} '{url}'"));
    let link_local = cluster.run(2, "ip -6 -o address show dev eth0 scope link | grep -o 'fe80[^/]*'");
    let requests = [
        in_pod(node_port(&cluster.node_address(1))),
        in_pod(node_port(&ipv6_nodes[0])),
        in_pod(node_port(cluster_address)),
        on_machine("lan", node_port(&format!("{}%25br0", link_local.trim()))),
        on_machine("1", format!("{}:8080", url(&pod_addresses(cluster, "site")[1]))),
        on_machine("1", url(&dual_stack_cluster_ips(cluster, "site")[1])),
    ];
    for (machine, request) in &requests {
        cluster.wait_for_stdout(machine, request, "site");
    }
    // Egress policies would not recognize a pod by its link-local address.
    assert_eq!(cluster.try_run(1, &in_pod(node_port("fe80::62%25eth0")).1).stdout, "");

    apply_policy(cluster, "site", &format!("ingress: [{{from: [{TRAEFIK}]}}]"));
    for (machine, request) in &requests {
        assert_eq!(cluster.try_run(machine, request).stdout, "", "{request} on {machine}");
    }
    for (host, gateway) in ["ipv4.example", "ipv6.example"].iter().zip(pod_gateways(cluster, 1)) {
        let request = format!("{CURL} -H 'Host: {host}' {}/client", cluster.node_address(1));
        assert_eq!(cluster.run("lan", &request).trim(), gateway);
    }
    // The pod's own node is always allowed, also through the forwarder.
    for host in dual_stack_cluster_ips(cluster, "site") {
        assert_eq!(cluster.run(2, &format!("{CURL} {}", url(&host))), "site\n");
    }
    assert_eq!(cluster.run(2, &format!("{CURL} {}", node_port(&pod_gateways(cluster, 2)[0]))), "site\n");
}

/// With the address of its node, a pod would pass allow lists for the LAN.
fn check_ingress_sees_pods(cluster: &TestCluster, service: &Service, ipv6_node: &str, cluster_address: &str) {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref());
    let node_port = ports.and_then(|ports| ports[0].node_port).expect("a load balancer has node ports");
    let node = cluster.node_address(2);
    let own_node = cluster.node_address(1);
    for (pod, url, ip_version) in [
        ("tunnel", url(&node), 0),
        ("tunnel", url(ipv6_node), 1),
        ("tunnel", format!("{node}:{node_port}"), 0),
        ("beside-site", format!("{own_node}:{node_port}"), 0),
        // The node of one of these pods does not hold the address.
        ("tunnel", url(cluster_address), 0),
        ("beside-site", url(cluster_address), 0),
    ] {
        let request = format!("kubectl exec {pod} -- {CURL} {url}/forwarded-for");
        assert_eq!(cluster.run(1, &request).trim(), pod_addresses(cluster, pod)[ip_version], "{request}");
    }
}

fn check_ingress_sees_pods_at_pool_address(cluster: &TestCluster, tunnel_address: &str) {
    let address = lan_address(cluster, 60);
    cluster.run(
        1,
        &format!("kubectl annotate service ingress -n kube-system metallb.io/loadBalancerIPs={address}"),
    );
    cluster.run(1, &format!("kube-config address-pool {address}-{}", lan_address(cluster, 61)));
    cluster
        .api::<Service>()
        .in_namespace("kube-system")
        .wait_for("ingress", "has the address", |service| has_load_balancer_address(service, &address));
    cluster.wait_until_caught_up();
    let client = cluster.run(1, &format!("kubectl exec tunnel -- {CURL} {address}/forwarded-for"));
    assert_eq!(client.trim(), tunnel_address);
    cluster.run(1, "kube-config address-pool --remove");
}
