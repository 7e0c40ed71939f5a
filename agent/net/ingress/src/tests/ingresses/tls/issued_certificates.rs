//! The certificates that Bramble issues: which sites ask for them, how they are served, and HTTP-01.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::testing::{FakeApiServer, RequestFault};
use certificate_rules::{MANAGED_LABEL, MANAGED_LABEL_VALUE, PUBLISHED_KEY};
use ingress_server::routing::namespaced_name::NamespacedName;
use jiff::Timestamp;
use resources::rules::ingress_classes::INGRESS_CONTROLLER_NAME;
use rustls::pki_types::CertificateDer;
use serde_json::{Value, json};

use super::{PASSTHROUGH, PORTS, TlsClient, certificate_secret, site};
use crate::ingress_controller::site_faults::{fault_of_problem, find_expiry_fault};
use crate::ingress_controller::site_snapshot::{
    build_snapshot, list_cert_manager_secrets, list_current_certificates,
};
use crate::tests::fixture::{
    BuiltRoutes, TestObjects, TestProxy, build_routes, free_port, ingress, service, start_application,
};
use crate::tests::ingresses::traefik_routes::{class, object, route, with_field};
use crate::translate::routing_builder::SecretSource;
use crate::watches::host_claims::{find_host_owners, find_local_hosts};
use crate::watches::secret_watches::SecretWatches;
use crate::{GATEWAY_CONTROLLER_NAME, IngressPorts};

const ISSUER: &str = "cert-manager.io/cluster-issuer";

fn tls_site(host: &str, secret: &str) -> Value {
    with_field(site(host, &[]), "tls", json!([{"hosts": [host], "secretName": secret}]))
}

fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    object["metadata"]["annotations"][key] = value.into();
    object
}

fn in_namespace(mut object: Value, namespace: &str) -> Value {
    object["metadata"]["namespace"] = namespace.into();
    object
}

fn issued(name: &str, host: &str) -> (Value, CertificateDer<'static>) {
    let (mut secret, certificate) = certificate_secret(name, host);
    secret["metadata"]["labels"][MANAGED_LABEL] = MANAGED_LABEL_VALUE.into();
    (secret, certificate)
}

fn published(content: &Value) -> Value {
    json!({"kind": "ConfigMap", "metadata": {"name": "published"}, "data": {PUBLISHED_KEY: content.to_string()}})
}

fn shared_wildcard() -> ([Value; 2], CertificateDer<'static>) {
    let (secret, certificate) = issued("bramble-tls-w", "*.w.test");
    let list = published(&json!({"shared": [{"secretName": "bramble-tls-w", "hosts": ["*.w.test"]}]}));
    ([in_namespace(secret, "kube-system"), list], certificate)
}

/// A Gateway with one listener for HTTPS, whose Secret is named `gateway`.
fn gateway(hostname: Option<&str>, port: u16) -> Value {
    let listener = json!({"name": "https", "protocol": "HTTPS", "port": port, "hostname": hostname,
        "tls": {"certificateRefs": [{"name": "gateway"}]}});
    object("Gateway", "gateway", &json!({"gatewayClassName": "bramble", "listeners": [listener]}))
}

fn http_route(hosts: &[&str]) -> Value {
    let rules = json!([{"backendRefs": [{"name": "web", "port": 80}]}]);
    object(
        "HTTPRoute",
        "web",
        &json!({"parentRefs": [{"name": "gateway"}], "hostnames": hosts, "rules": rules}),
    )
}

fn with_defaults(objects: &[Value], ports: &[u16]) -> Vec<Value> {
    let own_class = class("bramble", INGRESS_CONTROLLER_NAME);
    let classes = [
        annotated(own_class, "ingressclass.kubernetes.io/is-default-class", "true"),
        object("GatewayClass", "bramble", &json!({"controllerName": GATEWAY_CONTROLLER_NAME})),
    ];
    [objects, &classes, &service("web", ports)].concat()
}

fn build(objects: &[Value]) -> BuiltRoutes {
    build_routes(&TestObjects(with_defaults(objects, &[])), PORTS)
}

/// Describes each site as `HOSTS>SECRET`, followed by `!` if it asks for an issuer.
fn describe_sites(objects: &[Value], cert_manager: Option<&BTreeSet<NamespacedName>>) -> String {
    let built = build(objects);
    let sites =
        build_snapshot(&built.objects, &built.tls_requests, cert_manager).sites.into_iter().map(|site| {
            let secret = site.secret.map(|secret| secret.name).unwrap_or_default();
            format!("{}>{secret}{}", site.hosts.join(","), if site.asks_for_issuer { "!" } else { "" })
        });
    sites.collect::<Vec<_>>().join(" ")
}

#[test]
fn only_sites_without_a_certificate_of_their_owner_ask_for_one() {
    let named = || tls_site("a.w.test", "a");
    let traefik =
        |site, name, value| annotated(site, &format!("traefik.ingress.kubernetes.io/{name}"), value);
    let resolver = || traefik(site("a.w.test", &[]), "router.tls.certresolver", "le");
    let with_tls = |tls| with_field(route("web", "Host(`a.w.test`) || Host(`b.test`)"), "tls", tls);
    let taken_over = annotated(issued("a", "a.w.test").0, "cert-manager.io/certificate-name", "a");
    let domains = json!([{"main": "w.test", "sans": ["*.w.test"]}]);
    for (objects, expected) in [
        (vec![site("a.w.test", &[])], ""),
        (vec![annotated(site("a.w.test", &[]), ISSUER, "le")], ""),
        (vec![named()], "a.w.test>a"),
        (vec![annotated(named(), "kubernetes.io/tls-acme", "true")], "a.w.test>a!"),
        (vec![named(), issued("a", "a.w.test").0], "a.w.test>a"),
        (vec![named(), certificate_secret("a", "other.test").0], ""),
        (vec![named(), taken_over], ""),
        (vec![named(), resolver()], "a.w.test>a"),
        (vec![resolver()], "a.w.test>!"),
        (vec![traefik(resolver(), "router.tls.domains.0.sans", "x.test,*.w.test")], "*.w.test>!"),
        (vec![traefik(site("a.w.test", &[]), "router.tls", "true")], "a.w.test>"),
        (vec![named(), tls_site("b.w.test", ""), certificate_secret("a", "*.w.test").0], ""),
        ([&[tls_site("b.w.test", "")], &shared_wildcard().0[..]].concat(), "b.w.test>"),
        (vec![site("a.w.test", &[PASSTHROUGH])], ""),
        (vec![with_tls(json!({"secretName": "a"}))], "a.w.test,b.test>a"),
        (vec![with_tls(json!({"certResolver": "le", "domains": domains}))], "*.w.test,b.test>!"),
    ] {
        assert_eq!(describe_sites(&objects, None), expected, "{objects:?}");
    }
}

#[test]
fn listeners_ask_for_their_host_or_for_the_hosts_of_their_routes() {
    let wildcard = || gateway(Some("*.w.test"), 443);
    let mut without_grant = gateway(Some("a.w.test"), 443);
    without_grant["spec"]["listeners"][0]["tls"]["certificateRefs"][0]["namespace"] = "other".into();
    for (mut objects, expected) in [
        (vec![gateway(Some("a.w.test"), 443)], "a.w.test>gateway"),
        (vec![gateway(None, 443)], "a.w.test,b.test>"),
        (vec![gateway(None, 443), certificate_secret("gateway", "a.w.test").0], ""),
        (vec![wildcard()], "a.w.test>"),
        (vec![annotated(wildcard(), ISSUER, "le")], "*.w.test>! *.w.test>gateway!"),
        (vec![without_grant], ""),
    ] {
        objects.push(http_route(&["a.w.test", "b.test"]));
        assert_eq!(describe_sites(&objects, None), expected, "{objects:?}");
    }
}

#[tokio::test]
async fn cert_manager_keeps_its_sites_only_while_it_is_installed() {
    let sites = [annotated(tls_site("a", "a"), ISSUER, "le"), tls_site("b", "b"), tls_site("c", "c")];
    let api = FakeApiServer::new();
    api.put_object("certificates", object("Certificate", "b", &json!({"secretName": "b"})));
    for (service_name, fault, expected) in [
        ("cert-manager-webhook", None, Some("c>c")),
        ("web", None, Some("a>a! b>b c>c")),
        ("cert-manager-webhook", Some(404), Some("a>a! b>b c>c")),
        ("cert-manager-webhook", Some(500), None),
    ] {
        api.set_fault("certificates", fault.map(RequestFault::Status));
        let services = [Arc::new(serde_json::from_value(service(service_name, &[]).remove(0)).unwrap())];
        let secrets = list_cert_manager_secrets(&api.client(), &services).await.ok();
        assert_eq!(secrets.map(|secrets| describe_sites(&sites, secrets.as_ref())).as_deref(), expected);
    }
}

#[test]
fn host_of_two_namespaces_has_no_owner() {
    let mut objects = vec![
        site("own.local", &[("server-alias", "alias.test")]),
        site("*.w.test", &[]),
        with_field(site("unserved.local", &[]), "ingressClassName", "other".into()),
        route("web", "Host(`Route.local`) || Path(`/all`)"),
        gateway(None, 443),
        http_route(&["gateway.local"]),
    ];
    let local_hosts = Vec::from_iter(find_local_hosts(&build(&objects).objects));
    assert_eq!(local_hosts, ["gateway.local", "own.local", "route.local"]);
    for host in ["alias.test", "*.w.test", "unserved.local", "route.local", "gateway.local"] {
        objects.push(in_namespace(tls_site(host, "key"), "guest"));
    }
    assert_eq!(
        json!(find_host_owners(&build(&objects).objects)),
        json!({"own.local": "shop", "*.w.test": ""})
    );
}

#[test]
fn missing_secret_is_a_fault_only_if_the_issuer_does_not_list_the_site() {
    let tuned = annotated(tls_site("a.test", "a"), "cert-manager.io/duration", "24h");
    let mut objects = vec![tuned, gateway(Some("g.test"), 443)];
    let built = build(&objects);
    let [problem] = &built.problems[..] else { panic!("{:?}", built.problems) };
    let condition = built.gateways[0].listeners[0].certificate_problem.clone().unwrap();
    for text in [fault_of_problem(problem).unwrap().remedy().to_string(), condition.message] {
        assert!(text.contains("`kube-config certificates enable"), "{text}");
    }

    let listed = [("Ingress", "a.test", "a.test"), ("Gateway", "gateway", "g.test")].map(
        |(kind, name, host)| json!({"sites": [{"kind": kind, "namespace": "shop", "name": name}], "hosts": [host]}),
    );
    objects.push(published(&json!({"certificates": listed})));
    let built = build(&objects);
    let [problem] = &built.problems[..] else { panic!("{:?}", built.problems) };
    assert!(problem.message.contains("cert-manager.io/duration") && fault_of_problem(problem).is_none());
    assert!(built.gateways[0].listeners[0].is_programmed());

    let built = build(
        &[&[gateway(None, 443), http_route(&["a.w.test", "b.test"])], &shared_wildcard().0[..]].concat(),
    );
    assert!(
        matches!(&built.problems[..], [only] if only.is_failure() && only.message.contains("\"b.test\""))
    );
}

#[test]
fn leftovers_of_charts_get_a_certificate_or_advice() {
    let chart = |host| with_field(site("a.lan", &[]), "tls", json!([{"hosts": [host], "secretName": "a"}]));
    assert_eq!(describe_sites(&[chart("*.lan")], None), "a.lan>a");
    assert_eq!(build(&[chart("example.local"), certificate_secret("a", "a.lan").0]).problems, []);
    let mut placeholder = certificate_secret("a", "a.lan").0;
    placeholder["data"] = json!({"tls.crt": "", "tls.key": ""});
    for (objects, is_failure, expected) in [
        ([chart("a.lan"), placeholder], true, "remove it from your manifests"),
        ([chart("example.local"), issued("a", "example.local").0], false, "`tls.hosts`"),
    ] {
        let built = build(&objects);
        let [problem] = &built.problems[..] else { panic!("{:?}", built.problems) };
        let remedy = fault_of_problem(problem).unwrap().remedy().to_string();
        assert!(remedy.contains(expected) && !remedy.contains("home-ca"), "{remedy}");
        assert_eq!(problem.is_failure(), is_failure);
    }
}

#[test]
fn listed_certificate_of_the_owner_hides_no_fault() {
    let built = build(&[tls_site("a.test", "a"), certificate_secret("a", "a.test").0]);
    let list = list_current_certificates(&built.certificates);
    assert_eq!(list[0].hosts, ["a.test"]);
    let built = build(&[tls_site("a.test", "a"), published(&json!({"certificates": list}))]);
    assert!(built.problems[0].is_failure());
}

#[test]
fn renewed_secret_replaces_the_wildcard_of_a_removed_domain() {
    let ([wildcard, _], _) = shared_wildcard();
    let list = published(&json!({"shared": [{"secretName": "bramble-tls-w", "hosts": ["*.w.test"]}],
        "certificates": [{"hosts": ["a.w.test"], "secret": {"namespace": "shop", "name": "a"}}]}));
    let (secret, own) = issued("a", "a.w.test");
    let built = build(&[tls_site("a.w.test", "a"), secret, wildcard, list]);
    assert!(built.table.ports[&PORTS.https].find_certificate("a.w.test").unwrap().cert[0] == own);
}

#[tokio::test]
async fn shared_certificate_replaces_only_secrets_that_are_missing_or_issued() {
    let ports = IngressPorts { http: free_port(), https: free_port() };
    let ((shared, wildcard), (own_secret, own)) =
        (shared_wildcard(), certificate_secret("own", "own.w.test"));
    let mut objects = vec![gateway(None, ports.https), http_route(&["route.w.test"]), own_secret];
    objects.extend(["missing", "old", "own"].map(|name| tls_site(&format!("{name}.w.test"), name)));
    objects.extend([tls_site("none.w.test", ""), site("plain.w.test", &[]), issued("old", "old.w.test").0]);
    objects.extend(shared);
    let built = build(&objects);
    assert_eq!(built.problems, []);
    let old = built.certificates.iter().find(|served| served.secret.name == "old").unwrap();
    let fault = find_expiry_fault(old, Timestamp::MAX).unwrap();
    assert_eq!(fault.reason, "CertificateExpiresSoon", "the site is not down");
    assert!(fault.remedy().to_string().contains("delete secret old"));
    let proxy = TestProxy::start_on_ports(with_defaults(&objects, &[start_application("web").await]), ports);
    for (name, certificate, status_without_tls) in [
        ("missing", &wildcard, 308),
        ("old", &wildcard, 308),
        ("none", &wildcard, 308),
        ("plain", &wildcard, 200),
        ("route", &wildcard, 404),
        ("own", &own, 308),
    ] {
        let host = format!("{name}.w.test");
        let mut client = TlsClient::connect(&proxy, &host, None).await.unwrap();
        assert!(client.server_certificate == *certificate, "{host}");
        assert_eq!(client.get(&host, "/").await.status, 200, "{host}");
        assert_eq!(proxy.get(&host, "/").await.status, status_without_tls, "{host}");
    }
}

#[tokio::test]
async fn renewal_drops_no_connection() {
    let (port, hosts) = (start_application("web").await, ["a.test", "b.w.test"]);
    let issue_all = || {
        let ((secret, own), ([shared, list], wildcard)) = (issued("a", "a.test"), shared_wildcard());
        let objects = [tls_site("a.test", "a"), tls_site("b.w.test", ""), secret, shared, list];
        (with_defaults(&objects, &[port]), [own, wildcard])
    };
    let (mut proxy, mut clients) = (TestProxy::start(issue_all().0), Vec::new());
    for _ in 0..3 {
        let (objects, certificates) = issue_all();
        proxy.replace_objects(objects);
        proxy.open_ports();
        for (host, certificate) in hosts.into_iter().zip(certificates) {
            let client = TlsClient::connect(&proxy, host, None).await.unwrap();
            assert!(client.server_certificate == certificate, "{host}");
            clients.push((host, client));
        }
        for (host, client) in &mut clients {
            assert_eq!(client.get(host, "/").await.status, 200, "{host}");
        }
    }
}

#[tokio::test]
async fn challenge_is_answered_before_access_rules_and_opens_nothing_else() {
    let path = |token: &str| format!("/.well-known/acme-challenge/{token}");
    let answers = published(&json!({"httpAnswers": {"a.test/token": "token.key"}}));
    let application = start_application("web").await;
    let https_port = free_port();
    for (protected, https, status) in [
        (site("a.test", &[("force-ssl-redirect", "true")]), free_port(), 308),
        (site("a.test", &[("allowlist-source-range", "192.0.2.1")]), free_port(), 403),
        (site("a.test", &[("auth-type", "basic"), ("auth-secret", "users")]), free_port(), 401),
        (with_field(route("web", "Host(`a.test`)"), "tls", json!({})), free_port(), 308),
        (gateway(Some("a.test"), https_port), https_port, 404),
    ] {
        let objects = with_defaults(&[protected, answers.clone()], &[application]);
        let proxy = TestProxy::start_on_ports(objects, IngressPorts { http: free_port(), https });
        let response = proxy.get("A.test:80", &path("token")).await;
        assert_eq!((response.status.as_u16(), response.body.as_str()), (200, "token.key"));
        for token in ["", "other", "token/", "token2", "token/../../../admin"] {
            assert_eq!(proxy.get("a.test", &path(token)).await.status, status, "{token}");
        }
        assert_eq!(proxy.get("b.test", &path("token")).await.status, 404);
        // A tunnel sends its own name in the handshake.
        for server_name in ["a.test", "ingress.kube-system.svc"] {
            let mut client = TlsClient::connect(&proxy, server_name, None).await.unwrap();
            assert_eq!(client.get("a.test", &path("token")).await.body, "token.key");
            assert_eq!(client.get("b.test", &path("token")).await.status, 404);
            let status_of_site = client.get("a.test", "/").await.status;
            assert!(status == 308 || status_of_site == status, "{status_of_site}");
            for token in ["", "other", "token/", "token2", "token/../../../admin"] {
                let response = client.get("a.test", &path(token)).await;
                assert!(response.status == status_of_site && response.body != "token.key", "{token}");
            }
        }
    }
    assert!(!build(&[gateway(Some("a.test"), 443)]).table.ports.contains_key(&80));

    let solver = ingress("solver", &[], &[("a.test", "Exact", &path("other"), "web")]);
    let proxy = TestProxy::start(with_defaults(&[solver, answers], &[application]));
    assert!(proxy.get("a.test", &path("other")).await.has_line("web"));
}

#[tokio::test(start_paused = true)]
async fn shared_certificates_outlast_the_deletion_of_their_list() {
    let api = FakeApiServer::new();
    let list =
        published(&json!({"shared": [{"secretName": "a"}], "httpAnswers": {"a.test/token": "token.key"}}));
    api.put_object("configmaps", list.clone());
    let watches = SecretWatches::new(api.client());
    let next_counts = async || {
        watches.wait_for_change().await;
        watches.published_certificates().map(|list| (list.shared.len(), list.http_answers.len()))
    };
    assert_eq!(next_counts().await, Some((1, 1)));
    api.remove_object("configmaps", &list);
    assert_eq!(next_counts().await, Some((1, 0)));
}
