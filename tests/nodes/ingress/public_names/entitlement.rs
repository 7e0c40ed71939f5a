//! Which sites get a certificate through HTTP-01, and which do not.

use certificate_rules::{CertificateFailureCause, PUBLISHED_KEY, PUBLISHED_NAME, PublishedCertificates};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::ingress_client::IngressClient;

use super::internet::LabInternet;
use super::sites::{
    CLUSTER_ISSUER, apply_objects, in_namespace, secret_names, site, wait_for_failure, wait_until_listed,
};
use crate::ingress::start_web_pod;

const OTHER_KINDS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gateway, annotations: {cert-manager.io/cluster-issuer: letsencrypt}}
spec:
  gatewayClassName: bramble
  listeners:
  - {name: https, protocol: HTTPS, port: 443, hostname: gateway.example.test, tls: {certificateRefs: [{name: gateway-tls}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: gateway}
spec: {parentRefs: [{name: gateway}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
apiVersion: traefik.io/v1alpha1
kind: IngressRoute
metadata: {name: route}
spec:
  entryPoints: [websecure]
  routes: [{match: 'Host(`route.example.test`)', services: [{name: web, port: 80}]}]
  tls: {certResolver: letsencrypt}
";

/// The parts of cert-manager by which Bramble recognizes an installation.
const CERT_MANAGER: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: certificates.cert-manager.io}
spec:
  group: cert-manager.io
  scope: Namespaced
  names: {kind: Certificate, plural: certificates}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
---
apiVersion: v1
kind: Service
metadata: {name: cert-manager-webhook}
spec: {ports: [{port: 443}]}
";

const CERTIFICATE: &str = "
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: declared}
spec: {secretName: declared-tls, dnsNames: [declared.example.test], issuerRef: {name: letsencrypt}}
";

#[test]
#[ignore = "slow: hack/test --release"]
fn only_entitled_sites_get_certificates() {
    let cluster = &TestCluster::start("acme-sites", "--nodes 2");
    let internet = LabInternet::start(cluster, "");
    cluster.run(1, "kube-config enable-addon gateway-api && kube-config enable-addon traefik");
    start_web_pod(cluster);
    internet.forward_port_80(Some(2));
    internet.enable("");
    // Each check returns the sites for which it expects an order.
    let checks = [
        check_kinds,
        check_protected_sites,
        check_foreign_secrets,
        check_domains_and_namespaces,
        check_cert_manager,
    ];
    let mut orders = Vec::new();
    for check in checks {
        orders.extend(check(internet));
        internet.assert_orders(&orders);
    }
    assert!(internet.count_errors("badNonce") > 0);

    internet.enable("--domain other.test");
    cluster.run(1, "kube-config certificates enable --remove-domain example.test");
    wait_until_listed(cluster, "route.example.test", |entry| !entry.is_managed());
    cluster.wait_until_caught_up();
    internet.wait_for_certificate(2, "route");
}

fn check_kinds(internet: LabInternet<'_>) -> Vec<&'static str> {
    let cluster = internet.cluster;
    // These sites do not use port 80, which has to open for the challenge.
    apply_manifest(cluster, OTHER_KINDS);
    internet.wait_for_certificate(1, "gateway");
    let mut resolver =
        site("resolver", &[("traefik.ingress.kubernetes.io/router.tls.certresolver", "letsencrypt")]);
    resolver["spec"]["tls"].take();
    let lego = site("lego", &[("kubernetes.io/tls-acme", "true")]);
    apply_objects(cluster, &[site("plain", &[]), site("issuer", &[CLUSTER_ISSUER]), lego, resolver]);
    let names = vec!["gateway", "route", "plain", "issuer", "lego", "resolver"];
    for name in &names {
        for node in [1, 2] {
            internet.wait_for_certificate(node, name);
            let page = cluster.run("lan", &internet.curl(node, &format!("https://{name}.example.test/")));
            assert_eq!(page, "web\n", "{name} at node {node}");
        }
    }
    assert_eq!(secret_names(cluster, "default"), ["gateway-tls", "issuer-tls", "lego-tls", "plain-tls"]);
    names
}

fn check_protected_sites(internet: LabInternet<'_>) -> Vec<&'static str> {
    let users = "--from-literal auth=alice:$(openssl passwd -apr1 correct)";
    internet.cluster.run(1, &format!("kubectl create secret generic users {users}"));
    let plain_http = ("nginx.ingress.kubernetes.io/ssl-redirect", "false");
    let redirect = [("nginx.ingress.kubernetes.io/force-ssl-redirect", "true")];
    let sign_in = [
        plain_http,
        ("nginx.ingress.kubernetes.io/auth-type", "basic"),
        ("nginx.ingress.kubernetes.io/auth-secret", "users"),
    ];
    let allow_list = [plain_http, ("nginx.ingress.kubernetes.io/whitelist-source-range", "198.51.100.0/24")];
    check_only_challenge_is_open(internet, "redirect", &redirect, "308");
    check_only_challenge_is_open(internet, "sign-in", &sign_in, "401");
    check_only_challenge_is_open(internet, "allow-list", &allow_list, "403");
    vec!["redirect", "sign-in", "allow-list"]
}

/// pebble follows redirects and asks one node, so its validation alone would not show this.
fn check_only_challenge_is_open(
    internet: LabInternet<'_>,
    name: &str,
    annotations: &[(&str, &str)],
    status: &str,
) {
    let cluster = internet.cluster;
    let request_status = |node: usize, path: &str| {
        internet.curl(
            node,
            &format!("--path-as-is -o /dev/null -w '%{{http_code}}' 'http://{name}.example.test{path}'"),
        )
    };
    let mut path = String::new();
    let check_nodes = || {
        let data =
            cluster.api::<ConfigMap>().in_namespace("kube-system").get(PUBLISHED_NAME).data.expect("data");
        let published: PublishedCertificates = serde_json::from_str(&data[PUBLISHED_KEY]).expect("JSON");
        let expected = published.http_answers.into_values().next().expect("an open challenge");
        let (token, _) = expected.split_once('.').expect(&expected);
        path = format!("/.well-known/acme-challenge/{token}");
        for node in [1, 2] {
            let answer =
                cluster.run("lan", &internet.curl(node, &format!("http://{name}.example.test{path}")));
            assert_eq!(answer, expected, "{name} at node {node}");
            for other in [
                "/",
                "/.well-known/acme-challenge/",
                &format!("{path}x"),
                &format!("{path}/x"),
                &format!("/?{path}"),
            ] {
                assert_eq!(
                    cluster.run("lan", &request_status(node, other)),
                    status,
                    "{name}{other} at node {node}"
                );
            }
        }
    };
    internet.hold_order("challenge", || apply_objects(cluster, &[site(name, annotations)]), check_nodes);
    internet.wait_for_certificate(1, name);
    cluster.wait_for_stdout("lan", &request_status(2, &path), status);
}

fn check_foreign_secrets(internet: LabInternet<'_>) -> Vec<&'static str> {
    let cluster = internet.cluster;
    let client = IngressClient::new(cluster);
    client.create_files(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=own \
         -addext subjectAltName=DNS:own.example.test -keyout own.key -out own.example.test.crt",
    );
    let create_secret = |name: &str, arguments: &str| {
        cluster.run(1, &format!("kubectl create secret {arguments} {name}"));
        cluster.api::<Secret>().get(name)
    };
    let mut secrets = vec![
        create_secret("own-tls", "tls --cert own.example.test.crt --key own.key"),
        create_secret("mistyped-tls", "generic --from-literal password=valuable"),
    ];
    internet.hold_order(
        "finalize",
        || apply_objects(cluster, &["own", "mistyped", "raced"].map(|name| site(name, &[CLUSTER_ISSUER]))),
        || secrets.push(create_secret("raced-tls", "generic --from-literal password=valuable")),
    );
    // Orders run one after another, so the leader has then finished with the sites above.
    apply_objects(cluster, &[site("then", &[])]);
    internet.wait_for_certificate(1, "then");
    assert_eq!(
        secrets,
        ["own-tls", "mistyped-tls", "raced-tls"].map(|name| cluster.api::<Secret>().get(name))
    );
    client.assert_page(&client.https_arguments("own.example.test", "/"), "web\n");
    wait_until_listed(cluster, "own.example.test", |entry| entry.issuer.display_name() == "own");
    vec!["raced", "then"]
}

fn check_domains_and_namespaces(internet: LabInternet<'_>) -> Vec<&'static str> {
    let cluster = internet.cluster;
    apply_manifest(cluster, &site("outside", &[]).to_string().replace(".example.", ".notexample."));
    wait_for_failure(cluster, "outside.notexample.test", CertificateFailureCause::DomainNotAllowed);

    cluster.run(
        1,
        "kubectl create namespace guest && kubectl create ingress wiki --rule 'wiki.example.test/*=web:80'",
    );
    apply_objects(
        cluster,
        &["wiki", "visitor"].map(|name| in_namespace(site(name, &[CLUSTER_ISSUER]), "guest")),
    );
    for name in ["wiki", "visitor"] {
        internet.wait_for_certificate(1, name);
    }
    assert_eq!(
        secret_names(cluster, "guest"),
        ["visitor-tls"],
        "the key of a shared host stays in kube-system"
    );
    vec!["wiki", "visitor"]
}

fn check_cert_manager(internet: LabInternet<'_>) -> Vec<&'static str> {
    let cluster = internet.cluster;
    apply_manifest(cluster, CERT_MANAGER);
    cluster
        .run(1, "kubectl wait --for condition=Established --timeout 180s crd/certificates.cert-manager.io");
    apply_manifest(cluster, CERTIFICATE);
    cluster.wait_until_caught_up();
    let earlier_count = internet.accepted_requests("newOrder").len();
    apply_objects(
        cluster,
        &[site("annotated", &[CLUSTER_ISSUER]), site("declared", &[]), site("unclaimed", &[])],
    );
    internet.wait_for_certificate(1, "unclaimed");
    assert_eq!(internet.accepted_requests("newOrder").len(), earlier_count + 1);

    // `helm uninstall` leaves the CustomResourceDefinitions behind.
    cluster.run(1, "kubectl delete service cert-manager-webhook");
    for name in ["annotated", "declared"] {
        internet.wait_for_certificate(1, name);
    }
    vec!["annotated", "declared", "unclaimed"]
}
