//! Rules and annotations of Ingresses.

mod access_rules;
mod classes;
mod external_names;
mod forward_auth;
mod middlewares;
mod site_settings;
mod tls;
mod traefik_routes;
mod traffic;

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::Full;
use ingress_server::IngressPorts;
use ingress_server::routing::request_matcher::{RequestFacts, TraefikRuleFacts};
use ingress_server::routing::table::Route;
use ingress_server::routing::url_path::normalize_path;
use k8s_openapi::api::networking::v1::Ingress;
use proptest::prelude::*;
use resources::rules::ingress_classes::INGRESS_CONTROLLER_NAME;
use serde_json::{Value, json};

use super::fixture::{
    BuiltRoutes, TestObjects, TestProxy, build_routes, free_port, get_request, ingress, service,
    start_application,
};
use crate::translate::ingress_routes::{DEFAULT_CLASS_ANNOTATION, ingress_owner};

const PORTS: IngressPorts = IngressPorts { http: 80, https: 443 };

/// Returns the path of the rule that gets a request.
fn find_rule(rules: &[(&str, &str, &str, &str)], host: &str, path: &str) -> Option<String> {
    let built = build_routes(&TestObjects(vec![ingress("web", &[], rules)]), PORTS);
    find_route(&built, 80, host, path).map(|route| route.matcher.path.as_str().to_owned())
}

pub(super) fn find_route<'a>(
    built: &'a BuiltRoutes,
    port: u16,
    host: &str,
    path: &str,
) -> Option<&'a Arc<Route>> {
    let (method, headers) = (Method::GET, HeaderMap::new());
    let facts = RequestFacts {
        path: &normalize_path(path)?,
        query: None,
        method: &method,
        headers: &headers,
        traefik: TraefikRuleFacts { encoded_path: path, ..TraefikRuleFacts::default() },
    };
    built.table.ports.get(&port)?.find_route(host, &facts)
}

#[test]
fn most_specific_rule_gets_the_request() {
    let rules = [
        ("", "Prefix", "/any", "s"),
        ("*.example.com", "Prefix", "/wild", "s"),
        ("a.example.com", "Prefix", "/a", "s"),
        ("a.example.com", "Prefix", "/a/long", "s"),
        ("a.example.com", "Exact", "/a/long/exact", "s"),
    ];
    for (host, path, expected) in [
        ("a.example.com", "/a", Some("/a")),
        ("a.example.com", "/a/long/x", Some("/a/long")),
        ("a.example.com", "/a/long/exact", Some("/a/long/exact")),
        ("a.example.com", "/a/long/exact/", Some("/a/long")),
        ("a.example.com", "/wild", Some("/wild")),
        ("a.example.com", "/any", Some("/any")),
        ("x.a.example.com", "/wild", None),
        ("example.com", "/wild", None),
        ("other.test", "/any/x", Some("/any")),
        ("other.test", "/", None),
    ] {
        assert_eq!(find_rule(&rules, host, path).as_deref(), expected, "{host}{path}");
    }
}

#[test]
fn default_backend_beside_rules_is_only_for_their_hosts() {
    let mut web = ingress("web", &[], &[]);
    web["spec"] = json!({"rules": [{"host": "private.test"}],
        "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
    let built = build_routes(&TestObjects(vec![web]), PORTS);
    assert!(find_route(&built, 80, "private.test", "/x").is_some());
    assert!(find_route(&built, 80, "other.test", "/x").is_none());
}

proptest! {
    /// The longest prefix wins, whatever the order of the rules is.
    #[test]
    fn longest_prefix_wins(prefixes in prop::collection::vec("(/[ab]){0,3}", 1..6), path in "(/[ab]){1,4}") {
        let rules: Vec<_> = prefixes.iter().map(|prefix| {
            ("", "Prefix", if prefix.is_empty() { "/" } else { prefix.as_str() }, "s")
        }).collect();
        let matching = prefixes.iter().filter(|prefix| path == **prefix || path.starts_with(&format!("{prefix}/")));
        let expected = matching.max_by_key(|prefix| prefix.len()).cloned();
        prop_assert_eq!(find_rule(&rules, "host", &path), expected);
    }
}

#[test]
fn older_ingress_wins_and_mistakes_are_reported() {
    let mut old = ingress("old", &[], &[("a", "Prefix", "/", "web")]);
    let mut new = ingress("a-new", &[("use-regex", "true")], &[("a", "Prefix", "/(", "web")]);
    old["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
    new["metadata"]["creationTimestamp"] = "2026-01-02T00:00:00Z".into();
    new["spec"]["tls"] = json!([{"secretName": "missing", "hosts": ["a"]}]);
    let built = build_routes(&TestObjects(vec![new, old]), PORTS);
    let problems: Vec<(&str, &str)> = built
        .problems
        .iter()
        .map(|problem| (problem.object.name.as_deref().unwrap_or_default(), problem.reason))
        .collect();
    assert_eq!(problems, [("a-new", "InvalidSecret"), ("a-new", "InvalidPath"), ("old", "InvalidBackend")]);
    assert!(!built.table.has_certificate(443, "a") && built.table.is_tls_host(443, "a"));
}

#[test]
fn invalid_certificate_is_reported_and_not_used() {
    let mut web = ingress("web", &[], &[("a", "Prefix", "/", "web")]);
    web["spec"]["tls"] = json!([{"secretName": "certificate", "hosts": ["a"]}]);
    let certificate = secret("certificate", &[("tls.crt", "no PEM"), ("tls.key", "no PEM")]);
    let built = build_routes(&TestObjects([vec![web, certificate], service("web", &[])].concat()), PORTS);
    let messages: Vec<&str> = built.problems.iter().map(|problem| problem.message.as_str()).collect();
    let expected =
        "the Secret shop/certificate has no valid certificate: tls.crt is missing or contains no PEM";
    assert!(matches!(messages[..], [only] if only.starts_with(expected)), "{messages:?}");
    assert!(!built.table.has_certificate(443, "a") && built.table.is_tls_host(443, "a"));
}

#[test]
fn classes_select_ingresses() {
    let class = |name: &str, controller: &str, is_default: &str| {
        let value = json!({"metadata": {"name": name, "annotations": {DEFAULT_CLASS_ANNOTATION: is_default}},
            "spec": {"controller": controller}});
        Arc::new(serde_json::from_value(value).unwrap())
    };
    let other_controller = "traefik.io/ingress-controller";
    let own_default =
        [class("bramble", INGRESS_CONTROLLER_NAME, "true"), class("traefik", other_controller, "false")];
    let other_default =
        [class("bramble", INGRESS_CONTROLLER_NAME, "false"), class("traefik", other_controller, "true")];
    for (class_name, annotation, with_own_default, with_other_default) in [
        (Some("bramble"), None, true, true),
        (None, Some("bramble"), true, true),
        (None, None, true, false),
        (Some("traefik"), None, false, false),
        (None, Some("traefik"), false, false),
        (Some("nginx"), None, true, true),
        (Some("public"), None, false, false),
    ] {
        let annotations = annotation.map(|class: &str| json!({"kubernetes.io/ingress.class": class}));
        let value =
            json!({"metadata": {"annotations": annotations}, "spec": {"ingressClassName": class_name}});
        let ingress: Ingress = serde_json::from_value(value).unwrap();
        assert_eq!(
            ingress_owner(&ingress, &own_default).is_served_by_nodes(),
            with_own_default,
            "{ingress:?}"
        );
        assert_eq!(
            ingress_owner(&ingress, &other_default).is_served_by_nodes(),
            with_other_default,
            "{ingress:?}"
        );
    }
}

#[test]
fn parameters_of_own_classes_are_reported() {
    let class = |name: &str, controller: &str, parameters: &Value| {
        json!({"kind": "IngressClass", "metadata": {"name": name},
            "spec": {"controller": controller, "parameters": parameters}})
    };
    let parameters = json!({"kind": "ConfigMap", "name": "settings"});
    let classes = vec![
        class("plain", INGRESS_CONTROLLER_NAME, &Value::Null),
        class("tuned", INGRESS_CONTROLLER_NAME, &parameters),
        class("traefik", "traefik.io/ingress-controller", &parameters),
    ];
    let problems = build_routes(&TestObjects(classes), PORTS).problems;
    let reports: Vec<_> =
        problems.iter().map(|problem| (problem.object.name.as_deref(), problem.reason)).collect();
    assert_eq!(reports, [(Some("tuned"), "UnsupportedParameters")]);
}

/// cert-manager adds an Ingress for the challenge, and a Service that has the port of its solver.
#[tokio::test]
async fn acme_challenges_are_answered_without_tls() {
    const CHALLENGE: &str = "/.well-known/acme-challenge/token";
    let (web, solver) = (start_application("web").await, start_application("solver").await);
    let mut site = ingress("site", &[("force-ssl-redirect", "true")], &[("a", "Prefix", "/", "web")]);
    site["spec"]["tls"] = json!([{"secretName": "not-issued-yet", "hosts": ["a"]}]);
    let mut challenge = ingress(
        "cm-acme-http-solver-x7f2k",
        &[("whitelist-source-range", "0.0.0.0/0,::/0")],
        &[("a", "Exact", CHALLENGE, "solver")],
    );
    challenge["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"] = 8089.into();
    let mut solver = service("solver", &[solver]);
    solver[0]["spec"]["ports"][0]["port"] = 8089.into();
    let proxy = TestProxy::start([vec![site, challenge], service("web", &[web]), solver].concat());
    let response = proxy.get("a", CHALLENGE).await;
    assert_eq!(response.status, StatusCode::OK);
    assert!(response.body.starts_with("solver\n"), "{}", response.body);
    assert_eq!(proxy.get("a", "/").await.status, StatusCode::PERMANENT_REDIRECT);
}

#[tokio::test]
async fn requests_reach_the_application_of_their_host() {
    let (first, second) = (start_application("first").await, start_application("second").await);
    let rules = [("a.test", "Prefix", "/", "first"), ("b.test", "Prefix", "/api", "second")];
    let mut default = ingress("default", &[], &[]);
    default["spec"] = json!({"defaultBackend": {"service": {"name": "second", "port": {"number": 80}}}});
    let missing =
        ingress("missing", &[], &[("c.test", "Prefix", "/", "stopped"), ("d.test", "Prefix", "/", "none")]);
    let objects = [
        vec![ingress("web", &[], &rules), default, missing],
        service("first", &[first]),
        service("second", &[second]),
        service("stopped", &[]),
    ];
    let proxy = TestProxy::start(objects.concat());
    let response = proxy.get("A.test:8080", "/x%20y?q=1").await;
    assert!(response.body.starts_with("first\nGET /x%20y?q=1\n"), "{}", response.body);
    for line in [
        "host: A.test:8080",
        "x-forwarded-for: 127.0.0.1",
        "x-forwarded-proto: http",
        "x-forwarded-host: A.test:8080",
    ] {
        assert!(response.body.contains(line), "{line}: {}", response.body);
    }
    assert!(proxy.get("b.test", "/api/x").await.body.starts_with("second\nGET /api/x\n"));
    assert!(
        proxy.get("b.test", "/other").await.body.starts_with("second\nGET /other\n"),
        "the default backend"
    );
    let response = proxy.get("c.test", "/").await;
    assert_eq!(response.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(response.body.contains("not running") && !response.body.contains("stopped"), "{}", response.body);
    assert_eq!(proxy.get("d.test", "/").await.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(proxy.get("a.test", "/../x").await.status, StatusCode::BAD_REQUEST);
    let connect =
        Request::connect("a.test:80").header("host", "a.test").body(Full::<Bytes>::default()).unwrap();
    assert_eq!(proxy.send(connect).await.status, StatusCode::METHOD_NOT_ALLOWED);
}

#[tokio::test]
async fn paths_are_rewritten_and_redirected() {
    let port = start_application("web").await;
    let rewrite = ingress(
        "rewrite",
        &[("rewrite-target", "/$2")],
        &[("a", "ImplementationSpecific", "/app(/|$)(.*)", "web")],
    );
    let plain = ingress("plain", &[("rewrite-target", "/")], &[("b", "Prefix", "/api", "web")]);
    let moved = ingress(
        "moved",
        &[("permanent-redirect", "https://new.test$request_uri")],
        &[("c", "Prefix", "/", "web")],
    );
    let root = ingress("root", &[("app-root", "/login")], &[("d", "Prefix", "/", "web")]);
    let same = ingress("same", &[("rewrite-target", "/")], &[("e", "Prefix", "/", "web")]);
    let url =
        ingress("url", &[("rewrite-target", "https://new.test/$1")], &[("f", "Prefix", "/old/(.*)", "web")]);
    let proxy =
        TestProxy::start([vec![rewrite, plain, moved, root, same, url], service("web", &[port])].concat());
    for (host, path, expected) in [
        ("a", "/App/x/y?z=1", "GET /x/y?z=1"),
        ("a", "/app", "GET /"),
        ("b", "/api/users", "GET /"),
        ("d", "/x", "GET /x"),
        ("e", "/static/app.js", "GET /static/app.js"),
    ] {
        let response = proxy.get(host, path).await;
        assert_eq!(response.body.lines().nth(1), Some(expected), "{host}{path}");
    }
    assert_eq!(proxy.get("a", "/application").await.status, StatusCode::NOT_FOUND);
    let response = proxy.get("c", "/a?b").await;
    assert_eq!((response.status.as_u16(), response.header("location")), (301, "https://new.test/a?b"));
    let response = proxy.get("f", "/old/a%20b?c").await;
    assert_eq!((response.status.as_u16(), response.header("location")), (302, "https://new.test/a%20b?c"));
    let response = proxy.get("d", "/").await;
    assert_eq!((response.status.as_u16(), response.header("location")), (302, "/login"));
}

pub(super) fn secret(name: &str, data: &[(&str, &str)]) -> Value {
    let data: serde_json::Map<_, _> =
        data.iter().map(|(key, value)| ((*key).to_owned(), BASE64_STANDARD.encode(value).into())).collect();
    json!({"kind": "Secret", "metadata": {"namespace": "shop", "name": name}, "data": data})
}

#[tokio::test]
async fn only_allowed_clients_get_access() {
    let port = start_application("web").await;
    let auth = [("auth-type", "basic"), ("auth-secret", "users")];
    let objects = [
        vec![
            ingress("auth", &auth, &[("auth", "Prefix", "/", "web")]),
            ingress(
                "no-users",
                &[auth[0], ("auth-secret", "missing")],
                &[("no-users", "Prefix", "/", "web")],
            ),
            ingress("lan", &[("whitelist-source-range", "192.0.2.0/24")], &[("lan", "Prefix", "/", "web")]),
            ingress(
                "local",
                &[("whitelist-source-range", "127.0.0.0/8")],
                &[("local", "Prefix", "/", "web")],
            ),
            ingress("oauth", &[("enable-modsecurity", "true")], &[("oauth", "Prefix", "/", "web")]),
            ingress("small", &[("proxy-body-size", "1k")], &[("small", "Prefix", "/", "web")]),
            secret("users", &[("auth", "me:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=")]),
        ],
        service("web", &[port]),
    ];
    let proxy = TestProxy::start(objects.concat());
    let sign_in = |host: &str, credentials: &str| {
        let mut request = get_request(host, "/");
        let value = format!("Basic {}", BASE64_STANDARD.encode(credentials));
        request.headers_mut().insert("authorization", value.parse().unwrap());
        request
    };
    let response = proxy.get("auth", "/").await;
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);
    assert_eq!(
        response.header("www-authenticate"),
        "Basic realm=\"Authentication Required\", charset=\"UTF-8\""
    );
    for credentials in ["me:wrong", "you:secret", "me"] {
        assert_eq!(proxy.send(sign_in("auth", credentials)).await.status, StatusCode::UNAUTHORIZED);
    }
    for _ in 0..2 {
        let response = proxy.send(sign_in("auth", "me:secret")).await;
        assert_eq!(response.status, StatusCode::OK);
        assert!(!response.body.contains("authorization"), "the application does not get the password");
    }
    assert_eq!(proxy.send(sign_in("no-users", "me:secret")).await.status, StatusCode::UNAUTHORIZED);
    assert_eq!(proxy.get("lan", "/").await.status, StatusCode::FORBIDDEN);
    assert_eq!(proxy.get("local", "/").await.status, StatusCode::OK);
    assert_eq!(proxy.get("oauth", "/").await.status, StatusCode::SERVICE_UNAVAILABLE);
    let upload = |size: usize| {
        Request::post("/").header("host", "small").body(Full::new(Bytes::from(vec![0; size]))).unwrap()
    };
    assert!(proxy.send(upload(1024)).await.body.contains("length=1024"));
    assert_eq!(proxy.send(upload(1025)).await.status, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn failed_endpoints_are_avoided_and_cookies_select_the_same() {
    let (first, second) = (start_application("first").await, start_application("second").await);
    let objects = [
        vec![
            ingress("web", &[], &[("a", "Prefix", "/", "partly")]),
            ingress("down", &[], &[("down", "Prefix", "/", "down")]),
            ingress("sticky", &[("affinity", "cookie")], &[("b", "Prefix", "/", "web")]),
            ingress("cors", &[("enable-cors", "true")], &[("cors", "Prefix", "/", "web")]),
        ],
        service("partly", &[first, free_port()]),
        service("down", &[free_port()]),
        service("web", &[first, second]),
    ];
    let proxy = TestProxy::start(objects.concat());
    for _ in 0..4 {
        assert!(proxy.get("a", "/").await.body.starts_with("first"));
    }
    let post = Request::post("/").header("host", "a").body(Full::new(Bytes::from("data"))).unwrap();
    assert!(proxy.send(post).await.body.contains("length=4"));
    assert_eq!(proxy.get("down", "/").await.status, StatusCode::BAD_GATEWAY);

    let response = proxy.get("b", "/").await;
    let cookie = response.header("set-cookie").split(';').next().unwrap().to_owned();
    let application = response.body.lines().next().unwrap().to_owned();
    for _ in 0..3 {
        let mut request = get_request("b", "/");
        request.headers_mut().insert("cookie", cookie.parse().unwrap());
        let response = proxy.send(request).await;
        assert!(response.body.starts_with(&application) && response.header("set-cookie").is_empty());
    }

    let preflight = Request::options("/").header("host", "cors").header("origin", "https://x.test");
    let response = proxy.send(preflight.body(Full::<Bytes>::default()).unwrap()).await;
    assert_eq!((response.status.as_u16(), response.header("access-control-allow-origin")), (204, "*"));
}
