//! Other ingress controllers, played by the web server, take the ports of Bramble's ingress and give them back.

use k8s_openapi::api::networking::v1::Ingress;
use serde_json::json;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::WebWorkload;
use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::{IngressClient, host_ingress_manifest};

use super::other_dialects::check_ingresses_of_other_controllers;

/// The controller has an Ingress, and gets ports 80 and 443 as Traefik does.
const TRAEFIK: &str = "
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata:
  name: traefik
  annotations: {ingressclass.kubernetes.io/is-default-class: 'true'}
spec: {controller: traefik.io/ingress-controller}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: other}
spec:
  ingressClassName: traefik
  rules:
  - host: other.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: backend, port: {number: 8080}}}}]}
---
apiVersion: v1
kind: Service
metadata:
  name: traefik
  labels: {app.kubernetes.io/name: traefik}
spec:
  type: LoadBalancer
  selector: {app: traefik}
  ports: [{name: web, port: 80, targetPort: 8080}, {name: websecure, port: 443, targetPort: 8443}]
";

#[test]
fn ingresses_and_ports_are_shared_with_other_controllers() {
    let cluster = &TestCluster::start("ingress-others", "--nodes 1");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    check_ingresses_of_other_controllers(client);
    check_ports(client);
}

/// Needs the Ingress `sso`, which does not pass to Traefik because it has the class `nginx`.
fn check_ports(client: &IngressClient<'_>) {
    let cluster = client.cluster;
    client.apply(&host_ingress_manifest("plain", &[]));
    client.assert_page("http://plain.test/", "application / 0");
    // The new owner of a port repeats `bind` until the old owner has closed the port. No revision shows that.
    let request = client.curl_command("http://plain.test/");
    let wait_for_page = |page: &str| cluster.wait_for_stdout("lan", &request, page);
    // `plain` gets no event if the leader gives it to Traefik before the node has noticed the loss of the port.
    let wait_for_owner = |owner: &str| {
        cluster.wait_for_event_message("sso", "PortUnavailable", |message| {
            message.ends_with(&format!("used by {owner}"))
        });
    };

    apply_manifest(cluster, &(WebWorkload::pod("traefik", 1).manifest() + TRAEFIK));
    let status = json!({"loadBalancer": {"ingress": [{"hostname": "other.example"}]}});
    let patch = json!({"status": status});
    cluster.run(1, &format!("kubectl patch ingress other --subresource status --type merge -p '{patch}'"));
    wait_for_owner("service default/traefik");
    cluster.wait_for_service("traefik", 1);
    wait_for_page("traefik");
    // Traefik serves Ingresses without a class, but not those of the class `bramble`.
    cluster.wait_for_stdout(
        1,
        "kubectl get ingress plain -o 'jsonpath=class={.spec.ingressClassName}.'",
        "class=.",
    );

    // Without Traefik's Service and default class, Bramble serves the port again, until a pod needs it.
    // ingress-nginx uses host ports on bare metal.
    cluster.run(1, "kubectl delete service traefik");
    cluster.run(1, "kubectl annotate ingressclass traefik ingressclass.kubernetes.io/is-default-class-");
    wait_for_page("application / 0");
    apply_manifest(cluster, &WebWorkload::pod("ingress-nginx", 1).with_host_port(80).manifest());
    wait_for_owner("pod default/ingress-nginx");
    cluster.wait_for_ready_pod("ingress-nginx");
    wait_for_page("ingress-nginx");
    cluster.run(1, "kubectl delete pod ingress-nginx");
    wait_for_page("application / 0");
    assert_eq!(json!(cluster.api::<Ingress>().get("other").status), status);
}
