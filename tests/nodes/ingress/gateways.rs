//! Gateways with their routes, and the conditions that they report.

use serde_json::Value;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::CURL;

use super::{start_web_pod, wait_for_closed_port};

const GROUP: &str = "gateway.networking.k8s.io";

/// The GRPCRoute has no backend.
const GATEWAY: &str = "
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
";

/// Waits until the current generation of an object has a condition with this status, and returns its message. The
/// conditions of a route are those for its first parent.
fn wait_for_condition(cluster: &TestCluster, plural: &str, kind: &str, status: &str) -> String {
    let find_message = |object: &Value| {
        let conditions =
            object.pointer("/status/parents/0/conditions").unwrap_or(&object["status"]["conditions"]);
        let condition = conditions.as_array()?.iter().find(|condition| condition["type"] == kind)?;
        let is_current = condition["observedGeneration"] == object["metadata"]["generation"];
        (is_current && condition["status"] == status)
            .then(|| condition["message"].as_str().unwrap_or_default().to_owned())
    };
    let objects = cluster.custom_api(GROUP, "v1", plural).in_all_namespaces();
    let object =
        objects.wait_for_any(&format!("{kind} is {status}"), |object| find_message(object).is_some());
    find_message(&object).expect("the wait ended with the condition")
}

#[test]
fn gateways_are_served() {
    let cluster = &TestCluster::start("gateway", "--nodes 1");
    cluster.run(1, "kube-config enable-addon gateway-api");
    start_web_pod(cluster);
    wait_for_condition(cluster, "gatewayclasses", "Accepted", "True");
    apply_manifest(cluster, GATEWAY);
    wait_for_condition(cluster, "gateways", "Programmed", "True");
    for routes in ["httproutes", "grpcroutes"] {
        wait_for_condition(cluster, routes, "Accepted", "True");
    }
    cluster.wait_until_caught_up();
    let page = format!("{CURL} http://{}:8000/", cluster.node_address(1));
    assert_eq!(cluster.run("lan", &page), "web\n");
    let call =
        format!("{page}shop.Cart/Add -H 'content-type: application/grpc' -o /dev/null -w '%{{http_code}}'");
    assert_eq!(cluster.run("lan", &call), "503");
    check_unsupported_gateway_fields(cluster, &page);
    // A new load balancer gets the port only after the last site has gone.
    cluster.wait_for_success(1, "kubectl -n kube-system get service ingress -o yaml | grep reserved-ports");
    cluster.run(1, "kubectl create service loadbalancer other --tcp 8000:8000");
    let message = cluster.wait_for_event("other", "PortUnavailable");
    assert!(message.contains("used by service kube-system/ingress"), "{message}");
    assert_eq!(cluster.run("lan", &page), "web\n");
    cluster.run(1, "kubectl delete gateway web");
    let address = "kubectl get service other -o 'jsonpath={.status.loadBalancer.ingress[0].ip}'";
    cluster.wait_for_stdout(1, address, &cluster.node_address(1));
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
        let message = wait_for_condition(cluster, "gateways", "Accepted", "False");
        assert!(message.starts_with(&format!("the field spec.{field} is not supported")), "{message}");
        cluster.wait_until_caught_up();
        assert_ne!(cluster.try_run("lan", request).stdout, "web\n", "with {field}");
        wait_for_closed_port(cluster, request);
        patch("null");
        cluster.wait_until_caught_up();
        assert_eq!(cluster.run("lan", request), "web\n");
    }
}
