//! Traefik's TLSOptions and TLSStores.

use rustls::ClientConfig;
use rustls::version::TLS12;

use super::*;
use crate::tests::ingresses::traefik_routes::{assert_problem, class, guard, object, route, with_field};

const OPTIONS_ANNOTATION: &str = "traefik.ingress.kubernetes.io/router.tls.options";

fn tls_route(host: &str, tls: Value) -> Value {
    with_field(route(host, &format!("Host(`{host}`)")), "tls", tls)
}

fn route_with_option(host: &str, option: &str) -> Value {
    tls_route(host, json!({"options": {"name": option}}))
}

fn client_auth_option(name: &str, secret: &str, kind: &str) -> Value {
    object("TLSOption", name, &json!({"clientAuth": {"secretNames": [secret], "clientAuthType": kind}}))
}

async fn start(objects: &[Value]) -> TestProxy {
    let web = service("web", &[start_application("web").await]);
    TestProxy::start([objects, &web, &[class("bramble", INGRESS_CONTROLLER_NAME)]].concat())
}

#[tokio::test]
async fn tls_option_requires_client_certificates_for_its_whole_host() {
    let (ca, other_ca) = (create_authority(), create_authority());
    let annotated = |host: &str, option: &str| {
        let mut ingress = site(host, &[]);
        ingress["metadata"]["annotations"][OPTIONS_ANNOTATION] = option.into();
        ingress
    };
    let objects = [
        secret("ca", &[("tls.ca", &ca.pem())]),
        secret("other-ca", &[("ca.crt", &other_ca.pem())]),
        client_auth_option("required", "ca", "RequireAndVerifyClientCert"),
        client_auth_option("optional", "ca", "VerifyClientCertIfGiven"),
        client_auth_option("other", "other-ca", ""),
        client_auth_option("broken", "absent", ""),
        route_with_option("a", "required"),
        route_with_option("optional", "optional"),
        route_with_option("other", "other"),
        route_with_option("shared", "required"),
        site("shared", &[]),
        route_with_option("two", "required"),
        annotated("two", "shop-other@kubernetescrd"),
        route_with_option("broken", "broken"),
        site("broken", &[]),
        annotated("ingress", "shop-required@kubernetescrd"),
        annotated("file", "mtls@file"),
        site("plain", &[]),
    ];
    let (proxy, alice) = (start(&objects).await, issue(&params("alice"), &ca));
    for (host, expected) in [
        ("a", [400, 200]),
        ("optional", [200, 200]),
        ("other", [400, 400]),
        ("shared", [400, 200]),
        ("two", [503, 503]),
        ("broken", [503, 503]),
        ("ingress", [400, 200]),
        ("file", [503, 503]),
        ("plain", [200, 200]),
    ] {
        for (identity, status) in [None, Some(&alice)].into_iter().zip(expected) {
            assert_eq!(get_with_tls(&proxy, host, "/", identity).await.status, status, "{host}");
        }
    }
    assert_eq!(TlsClient::connect(&proxy, "plain", None).await.unwrap().get("a", "/").await.status, 421);
    let built = build_routes(
        &TestObjects([&objects[..], &[class("bramble", INGRESS_CONTROLLER_NAME)]].concat()),
        PORTS,
    );
    for problem in
        ["\"shared\" name different TLSOptions", "different CAs", "shop/absent does not exist", "mtls@file"]
    {
        assert_problem(&built, problem);
    }
}

#[tokio::test]
async fn client_certificate_of_a_host_also_covers_routes_for_all_hosts() {
    let ca = create_authority();
    let proxy = start(&[
        secret("ca", &[("tls.ca", &ca.pem())]),
        client_auth_option("required", "ca", ""),
        object("Middleware", "deny-all", &json!({"ipAllowList": {"sourceRange": ["192.0.2.1"]}})),
        route_with_option("a", "required"),
        route("public", "PathPrefix(`/public`)"),
        guard("PathPrefix(`/admin`)"),
    ])
    .await;
    let alice = issue(&params("alice"), &ca);
    for (host, path, identity, status) in [
        ("a", "/public", None, 400),
        ("a", "/public", Some(&alice), 200),
        ("a", "/admin", Some(&alice), 403),
        ("b", "/public", None, 200),
    ] {
        assert_eq!(get_with_tls(&proxy, host, path, identity).await.status, status, "{host}{path}");
    }
}

#[tokio::test]
async fn tls_option_covers_the_named_host_of_a_rule_that_also_matches_other_hosts() {
    let ca = create_authority();
    let mut wildcard = site("wildcard", &[]);
    wildcard["spec"]["rules"][0]["host"] = "*.home".into();
    let mixed = route("mixed", "(Host(`a.home`) && Path(`/own`)) || PathPrefix(`/admin`)");
    let proxy = start(&[
        secret("ca", &[("tls.ca", &ca.pem())]),
        client_auth_option("required", "ca", ""),
        with_field(mixed, "tls", json!({"options": {"name": "required"}})),
        wildcard,
    ])
    .await;
    let alice = issue(&params("alice"), &ca);
    for (host, path, identity, status) in [
        ("a.home", "/", None, 400),
        ("a.home", "/", Some(&alice), 200),
        ("a.home", "/own", Some(&alice), 200),
        ("b.home", "/", None, 200),
    ] {
        assert_eq!(get_with_tls(&proxy, host, path, identity).await.status, status, "{host}{path}");
    }
}

#[tokio::test]
async fn default_tls_option_applies_to_hosts_that_name_no_other() {
    let mut default = client_auth_option("default", "ca", "");
    let mut ca = secret("ca", &[("ca.crt", &create_authority().pem())]);
    for object in [&mut default, &mut ca] {
        object["metadata"]["namespace"] = "kube-system".into();
    }
    let proxy = start(&[
        default,
        ca,
        object("TLSOption", "public", &json!({})),
        site("ingress", &[]),
        route("route", "Host(`route`)"),
        route_with_option("public", "public"),
        route_with_option("conflict", "public"),
        site("conflict", &[]),
        with_field(route("any", "HostRegexp(`^any$`)"), "tls", json!({"options": {"name": "public"}})),
    ])
    .await;
    for (host, status) in [("ingress", 400), ("route", 400), ("public", 200), ("conflict", 400), ("any", 400)]
    {
        assert_eq!(get_with_tls(&proxy, host, "/", None).await.status, status, "{host}");
    }
}

#[tokio::test]
async fn tls_option_refuses_old_versions_and_unknown_names() {
    let proxy = start(&[
        object("TLSOption", "default", &json!({"sniStrict": true})),
        object("TLSOption", "modern", &json!({"minVersion": "VersionTLS13"})),
        certificate_secret("a", "a").0,
        certificate_secret("unknown", "unknown").0,
        object("TLSStore", "default", &json!({"defaultCertificate": {"secretName": "unknown"}})),
        tls_route("a", json!({"secretName": "a"})),
        route_with_option("modern", "modern"),
    ])
    .await;
    let config =
        ClientConfig::builder_with_provider(tls_trust::crypto_provider()).with_protocol_versions(&[&TLS12]);
    let verifier = Arc::new(AcceptAnyServerCertificate::default());
    let config = config.unwrap().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    let old_client = TlsConnector::from(Arc::new(config));
    for (host, expected) in [("a", [true, true]), ("modern", [false, true]), ("unknown", [false, false])] {
        let stream = TcpStream::connect(("127.0.0.1", proxy.ports.https)).await.unwrap();
        let old_request = async {
            let mut stream = old_client.connect(ServerName::try_from(host).unwrap(), stream).await?;
            stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
            stream.read_u8().await
        };
        let results = [old_request.await.is_ok(), TlsClient::connect(&proxy, host, None).await.is_ok()];
        assert_eq!(results, expected, "{host}");
    }
    // A connection for one host does not avoid the TLSOption of another host.
    assert_eq!(TlsClient::connect(&proxy, "modern", None).await.unwrap().get("a", "/").await.status, 421);
    assert_eq!(TlsClient::connect(&proxy, "a", None).await.unwrap().get("modern", "/").await.status, 200);
    let stream = TcpStream::connect(("127.0.0.1", proxy.ports.https)).await.unwrap();
    let mut stream = old_client.connect(ServerName::try_from("a").unwrap(), stream).await.unwrap();
    stream.write_all(b"GET / HTTP/1.0\r\nHost: modern\r\n\r\n").await.unwrap();
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).await.unwrap();
    assert_eq!(&status_line, b"HTTP/1.0 421");
}

#[tokio::test]
async fn default_tls_store_has_the_certificates_of_other_hosts() {
    let [own, listed, default] = ["own", "listed", "default"].map(|name| certificate_secret(name, name));
    let store =
        json!({"defaultCertificate": {"secretName": "default"}, "certificates": [{"secretName": "listed"}]});
    let proxy = start(&[
        own.0,
        listed.0,
        default.0,
        object("TLSStore", "default", &store),
        tls_route("own", json!({"secretName": "own"})),
        tls_route("listed", json!({})),
        site("ingress", &[]),
    ])
    .await;
    for (host, expected) in [("own", own.1), ("listed", listed.1), ("ingress", default.1)] {
        assert_eq!(
            TlsClient::connect(&proxy, host, None).await.unwrap().server_certificate,
            expected,
            "{host}"
        );
    }
}
