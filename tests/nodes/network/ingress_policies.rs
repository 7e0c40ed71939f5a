//! NetworkPolicies for requests of the ingress, and for connections of pods to it.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::{CURL, WebWorkload};

use crate::network::dual_stack::{has_load_balancer_address, pod_addresses, pod_gateways};

/// curl's exit code.
const CONNECTION_REFUSED: i32 = 7;

/// The target port closes each connection, because policies do not apply to connections that are already open.
const SITE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: site}
spec: {selector: {app: site}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site}
spec: {defaultBackend: {service: {name: site, port: {number: 80}}}}
"#;

const TRAEFIK: &str = "{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}, \
                       podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}}";

/// Needs two nodes without policies, and leaves none.
pub fn check_ingress_as_peer(cluster: &TestCluster) {
    let pods = [("site", 2), ("tunnel", 1)].map(|(name, node)| WebWorkload::pod(name, node).manifest());
    apply_manifest(cluster, &(pods.concat() + SITE));
    let tunnel_address = pod_addresses(cluster, "tunnel").remove(0);
    cluster.api::<EndpointSlice>().in_namespace("kube-system").wait_for(
        "ingress",
        "has both nodes",
        |slice| slice.endpoints.iter().flatten().count() == 2,
    );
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

    let apply_policy = |app: &str, rules: &str| {
        let spec = format!("{{podSelector: {{matchLabels: {{app: {app}}}}}, {rules}}}");
        let header = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy";
        apply_manifest(cluster, &format!("{header}\nmetadata: {{name: {app}}}\nspec: {spec}\n"));
        cluster.wait_until_caught_up();
    };
    let status = || cluster.run("lan", &format!("{CURL} -o /dev/null -w '%{{http_code}}' {own_node}"));
    for peer in [&format!("{{ipBlock: {{cidr: {own_node}/32}}}}"), TRAEFIK] {
        apply_policy("site", "ingress: [{from: [{podSelector: {}}]}]");
        assert_eq!(status(), "502");
        apply_policy("site", &format!("ingress: [{{from: [{peer}], ports: [{{port: 8080}}]}}]"));
        assert_eq!(status(), "200", "from {peer}");
    }

    let cluster_ip = service.spec.and_then(|spec| spec.cluster_ip).expect("the service has a cluster IP");
    let hosts = [&own_node, &other_node, &gateway(1), &cluster_ip];
    apply_policy("tunnel", "policyTypes: [Egress]");
    for host in &hosts[..3] {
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
    cluster.run(1, "kubectl delete networkpolicy site tunnel");
    cluster.run(1, &format!(r#"kubectl patch {own_service} -p '{{"spec": {{"type": "ClusterIP"}}}}'"#));
}
