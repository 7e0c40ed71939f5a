//! Traefik's Middlewares.

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use ingress_server::routing::table::RouteAction;
use resources::rules::traefik_middlewares::MIDDLEWARES_ANNOTATION;
use serde_json::{Value, json};

use super::forward_auth::{AuthService, SESSION};
use super::{PORTS, find_route, secret};
use crate::tests::fixture::{TestObjects, TestProxy, build_routes, ingress, service, start_application};
use crate::translate::annotations::WAIVER_ANNOTATION;

pub(super) fn middleware(namespace: &str, name: &str, spec: &Value) -> Value {
    json!({"kind": "Middleware", "metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

fn ingress_with(host: &str, references: &str) -> Value {
    let rules = [(host, "Prefix", "/", "web"), (host, "Exact", "/.well-known/acme-challenge/x", "web")];
    let mut ingress = ingress(host, &[], &rules);
    ingress["metadata"]["annotations"][MIDDLEWARES_ANNOTATION] = references.into();
    ingress
}

/// An Ingress for a host, with a Middleware for each item of `specs`.
pub(super) fn site_with_middlewares(host: &str, specs: &[Value]) -> Vec<Value> {
    let names: Vec<String> =
        (0..specs.len()).map(|index| format!("shop-{host}-{index}@kubernetescrd")).collect();
    let objects =
        specs.iter().enumerate().map(|(index, spec)| middleware("shop", &format!("{host}-{index}"), spec));
    objects.chain([ingress_with(host, &names.join(", "))]).collect()
}

async fn start_sites(sites: &[Vec<Value>]) -> TestProxy {
    TestProxy::start([sites.concat(), service("web", &[start_application("web").await])].concat())
}

#[tokio::test]
async fn requests_are_redirected() {
    let regex = json!({"regex": "^https?://www\\.(.*)/old/(.*)", "replacement": "https://${1}/new/$2"});
    let proxy = start_sites(&[
        site_with_middlewares(
            "a",
            &[json!({"redirectScheme": {"scheme": "https", "port": "443", "permanent": true}})],
        ),
        site_with_middlewares("b", &[json!({"redirectScheme": {"scheme": "https", "port": 8443}})]),
        site_with_middlewares("www.c", &[json!({"redirectRegex": regex})]),
    ])
    .await;
    for (host, path, status, location) in [
        ("a:80", "/x%2F?y", 301, "https://a/x%2F?y"),
        ("a", "/.well-known/acme-challenge/x", 200, ""),
        ("b", "/", 302, "https://b:8443/"),
        ("www.c", "/old/x?y", 302, "https://c/new/x?y"),
        ("www.c", "/other", 200, ""),
    ] {
        let response = proxy.get(host, path).await;
        assert_eq!(
            (response.status.as_u16(), response.header("location")),
            (status, location),
            "{host}{path}"
        );
    }
    let post = Request::post("/").header("host", "a").body(Full::<Bytes>::default()).unwrap();
    assert_eq!(proxy.send(post).await.status, 308);
    let objects = site_with_middlewares("a.test", &[json!({"redirectScheme": {"scheme": "https"}})]);
    let proxy =
        TestProxy::start_behind_proxy([objects, service("web", &[start_application("web").await])].concat());
    assert_eq!(proxy.get_with("a.test", "/", &[("x-forwarded-proto", "https")]).await.status, 200);
}

#[tokio::test]
async fn paths_are_changed_in_the_order_of_the_middlewares() {
    let (strip, add) =
        (json!({"stripPrefix": {"prefixes": ["/app", "/b/"]}}), json!({"addPrefix": {"prefix": "/admin"}}));
    let replace = json!({"replacePathRegex": {"regex": "^/files[-/](.*)", "replacement": "/dav/$1"}});
    let proxy = start_sites(&[
        site_with_middlewares("strip", std::slice::from_ref(&strip)),
        site_with_middlewares("both", &[strip, add]),
        site_with_middlewares("regex", &[json!({"stripPrefixRegex": {"regex": ["/v[0-9]+"]}}), replace]),
        site_with_middlewares("fixed", &[json!({"replacePath": {"path": "/index.php"}})]),
    ])
    .await;
    for (host, path, expected) in [
        ("strip", "/app/a%2Fb?x", "/a%2Fb?x"),
        ("strip", "/app", "/"),
        ("strip", "/apple", "/le"),
        ("strip", "/app%FF/a%2Fb", "/%FF/a%2Fb"),
        ("regex", "/files-%FF", "/dav/%FF"),
        ("strip", "/b/c", "/c"),
        ("strip", "/other/app", "/other/app"),
        ("both", "/app/", "/admin/"),
        ("both", "/app", "/admin"),
        ("both", "/x/%2e%2e/app/y", "/admin/y"),
        ("regex", "/v12/files-a%20b%25?x", "/dav/a%20b%25?x"),
        ("regex", "/v1/files-a%2Fb", "/dav/a%2Fb"),
        ("regex", "/files%2Fa", "/dav/a"),
        ("regex", "/x/v1", "/x/v1"),
        ("fixed", "/x?y", "/index.php?y"),
    ] {
        let response = proxy.get(host, path).await;
        assert!(response.has_line(&format!("GET {expected}")), "{host}{path}: {response:?}");
    }
    assert!(proxy.get("strip", "/app/x").await.has_line("x-forwarded-prefix: /app"));
    for (host, path) in [("both", "/app../secret"), ("regex", "/files-../secret")] {
        assert_eq!(proxy.get(host, path).await.status, 400, "{path}");
    }
}

#[tokio::test]
async fn headers_are_changed_also_in_responses_of_later_middlewares() {
    let headers = json!({"headers": {
        "customRequestHeaders": {"X-Forwarded-Proto": "https", "X-User": ""},
        "customResponseHeaders": {"X-Robots-Tag": "none", "X-Unset": null},
        "frameDeny": true, "contentSecurityPolicy": "default-src 'self';\nimg-src *\n", "stsSeconds": 60,
        "accessControlAllowOriginList": ["https://other"], "accessControlAllowMethods": ["GET", "PUT"]}});
    let forced = json!({"headers": {"stsSeconds": 60, "stsIncludeSubdomains": true, "forceSTSHeader": true}});
    let closed = json!({"ipAllowList": {"sourceRange": ["192.0.2.0/24"], "rejectStatusCode": 404}});
    let proxy = start_sites(&[
        site_with_middlewares("a", std::slice::from_ref(&headers)),
        site_with_middlewares("closed", &[forced, headers, closed]),
    ])
    .await;
    let response = proxy.get_with("a", "/", &[("x-user", "forged"), ("x_user", "forged")]).await;
    assert!(
        response.has_line("x-forwarded-proto: https") && !response.body.contains("forged"),
        "{response:?}"
    );
    for (name, value) in [
        ("x-robots-tag", "none"),
        ("x-frame-options", "DENY"),
        ("content-security-policy", "default-src 'self'; img-src *"),
        ("strict-transport-security", ""),
    ] {
        assert_eq!(response.header(name), value, "{name}");
    }
    let refusal = proxy.get("closed", "/").await;
    assert_eq!(
        (refusal.status.as_u16(), refusal.header("strict-transport-security")),
        (404, "max-age=60; includeSubDomains")
    );
    let preflight = Request::options("/").header("host", "closed").header("origin", "https://other");
    let preflight = preflight.header("access-control-request-method", "PUT").body(Full::<Bytes>::default());
    let response = proxy.send(preflight.unwrap()).await;
    assert_eq!((response.status.as_u16(), response.header("access-control-allow-methods")), (200, "GET,PUT"));
}

#[tokio::test]
async fn chains_check_networks_and_passwords() {
    let mut plain = secret("plain", &[("username", "me"), ("password", "x")]);
    plain["type"] = "kubernetes.io/basic-auth".into();
    let chain =
        json!({"chain": {"middlewares": [{"name": "lan", "namespace": "kube-system"}, {"name": "users"}]}});
    let users = json!({"basicAuth": {"secret": "users", "headerField": "X-User", "removeHeader": true}});
    let proxy = start_sites(&[
        site_with_middlewares("a", &[chain]),
        site_with_middlewares("plain", &[json!({"basicAuth": {"secret": "plain"}})]),
        site_with_middlewares("missing", &[json!({"basicAuth": {"secret": "missing"}})]),
        site_with_middlewares("other", &[json!({"ipWhiteList": {"sourceRange": ["192.0.2.1"]}})]),
        vec![middleware("kube-system", "lan", &json!({"ipAllowList": {"sourceRange": ["127.0.0.0/8"]}}))],
        vec![middleware("shop", "users", &users), secret("users", &[("users", "me:{PLAIN}x\n\n")]), plain],
    ])
    .await;
    let headers = [("authorization", "Basic bWU6eA=="), ("x-user", "forged")];
    for (host, anonymous, signed_in) in
        [("a", 401, 200), ("plain", 401, 200), ("missing", 401, 401), ("other", 403, 403)]
    {
        assert_eq!(proxy.get(host, "/").await.status, anonymous, "{host}");
        assert_eq!(proxy.get_with(host, "/", &headers).await.status, signed_in, "{host}");
    }
    let response = proxy.get_with("a", "/", &headers).await;
    assert!(response.has_line("x-user: me") && !response.body.contains("authorization"), "{response:?}");
    assert!(proxy.get_with("plain", "/", &headers).await.has_line("authorization: Basic bWU6eA=="));
    let challenge = proxy.get_with("a", "/.well-known/acme-challenge/x", &headers[1..]).await;
    assert!(challenge.has_line("web") && !challenge.body.contains("forged"), "{challenge:?}");
}

#[tokio::test]
async fn authentication_service_answers_clients_that_it_refuses() {
    let auth = AuthService::start().await;
    let spec = json!({"forwardAuth": {"address": "http://auth.shop/verify?a=$b", "trustForwardHeader": true,
        "authResponseHeaders": ["Remote-User", "Remote-Groups"], "authResponseHeadersRegex": "^X-Int|^X_Role",
        "addAuthCookiesToResponse": ["session"]}});
    let proxy = start_sites(&[site_with_middlewares("a.test", &[spec]), service("auth", &[auth.port])]).await;
    let forged = ["remote-groups", "x-interest", "x_role", "x-forwarded-uri", "x-forwarded-host"]
        .map(|name| (name, "forged"));
    let headers = [&forged[..], &[SESSION, ("x-original-url", "http://other/")]].concat();
    let response = proxy.get_with("a.test", "/page?x", &headers).await;
    assert!(response.has_line("remote-user: alice") && response.has_line("x-internal: 1"), "{response:?}");
    assert!(!response.body.contains("forged"), "{response:?}");
    assert_eq!(response.headers.get_all("set-cookie").iter().collect::<Vec<_>>(), ["session=renewed"]);
    let asked = auth.last_request();
    assert!(asked.uri == "/verify?a=$b" && !asked.headers.contains_key("x-original-url"), "{asked:?}");
    let forwarded =
        ["method", "proto", "host", "uri"].map(|name| &asked.headers[format!("x-forwarded-{name}")]);
    assert_eq!(forwarded, ["GET", "http", "a.test", "/page?x"]);
    let denial = proxy.get_with("a.test", "/", &[("cookie", "status=302")]).await;
    assert_eq!((denial.status.as_u16(), denial.header("location")), (302, "http://auth.shop/login"));
    assert_eq!(
        (denial.body.as_str(), denial.headers.get_all("set-cookie").iter().count()),
        ("page of the service", 2)
    );
}

#[tokio::test]
async fn authentication_service_and_application_see_the_cleaned_path() {
    let auth = AuthService::start().await;
    let spec = json!({"forwardAuth": {"address": "http://auth.shop/verify"}});
    let nginx_site = ingress("b", &[("auth-url", "http://auth.shop/")], &[("b", "Prefix", "/", "web")]);
    let proxy =
        start_sites(&[site_with_middlewares("a", &[spec]), vec![nginx_site], service("auth", &[auth.port])])
            .await;
    for (target, expected) in [
        ("/public/../admin/secret", "/admin/secret"),
        ("/public/%2e%2e/admin/secret", "/admin/secret"),
        ("//%61dmin/./a%2Fb?next=//x/../%61", "/admin/a%2Fb?next=//x/../%61"),
    ] {
        for (host, header) in [("a", "x-forwarded-uri"), ("b", "x-original-uri")] {
            let response = proxy.get_with(host, target, &[SESSION]).await;
            assert!(response.has_line(&format!("GET {expected}")), "{host}{target}: {response:?}");
            assert_eq!(auth.last_request().headers[header], expected, "{host}{target}");
        }
    }
    assert_eq!(proxy.get_with("a", "/public/..%2fadmin/secret", &[SESSION]).await.status, 400);
}

#[tokio::test]
async fn redirects_and_rewrites_see_the_cleaned_path() {
    let hide = json!({"redirectRegex": {"regex": "^http://a/admin/(.*)", "replacement": "http://login/$1"}});
    let annotations = [("use-regex", "true"), ("rewrite-target", "/public/$1")];
    let rewriting_site = ingress("b", &annotations, &[("b", "ImplementationSpecific", "/app/?(.*)", "web")]);
    let proxy = start_sites(&[site_with_middlewares("a", &[hide]), vec![rewriting_site]]).await;
    for path in ["//admin/secret", "/./admin/secret", "/%61dmin/secret", "/x/../admin/secret"] {
        assert_eq!(proxy.get("a", path).await.header("location"), "http://login/secret", "{path}");
    }
    assert!(proxy.get("b", "/x/../app/y").await.has_line("GET /public/y"));
    assert_eq!(proxy.get("b", "/app../admin").await.status, 400);
}

/// Returns whether the site `a` is refused, and the events.
fn refusal_and_events(objects: Vec<Value>) -> (bool, Vec<String>) {
    let built = build_routes(&TestObjects([objects, service("web", &[])].concat()), PORTS);
    let is_refused = matches!(find_route(&built, 80, "a", "/").unwrap().action, RouteAction::Fail(..));
    assert!(built.problems.iter().all(|problem| problem.is_refusal == is_refused), "{:?}", built.problems);
    (is_refused, built.problems.into_iter().map(|problem| problem.message).collect())
}

#[test]
fn middlewares_that_cannot_be_used_refuse_requests() {
    let specs = [
        (json!({"plugin": {"crowdsec": {}}}), "has the kind plugin"),
        (json!({"digestAuth": {"secret": "users"}}), "has the kind digestAuth"),
        (json!({}), "exactly one field"),
        (json!({"compress": {}, "basicAuth": {"secret": "users"}}), "exactly one field"),
        (json!({"basicAuth": {"secret": "users", "groups": ["admins"]}}), "unknown field `groups`"),
        (json!({"ipAllowList": {"sourceRange": []}}), "sourceRange has to be"),
        (
            json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"], "ipStrategy": {"depth": 1}}}),
            "trusted-proxies",
        ),
        (json!({"forwardAuth": {"address": "http://web/", "forwardBody": true}}), "forwardBody"),
        (json!({"rateLimit": {"avarage": 5}}), "unknown field `avarage`"),
        (json!({"buffering": {"maxRequestBodyBytes": "1m"}}), "invalid type"),
        (json!({"headers": {"allowedHosts": ["a"]}}), "allowedHosts"),
        (json!({"redirectRegex": {"regex": "(", "replacement": "/"}}), "regular expression"),
        (json!({"chain": {"middlewares": [{"name": "missing"}]}}), "shop/missing does not exist"),
        (json!({"chain": {"middlewares": [{"name": "a-0"}, {"name": "a-0"}]}}), "includes itself"),
    ];
    let same_ids = [("x-y", "z"), ("x", "y-z")]
        .map(|(namespace, name)| middleware(namespace, name, &json!({"compress": {}})));
    let references = [
        ("auth@file", "not an object"),
        ("shop-auth@kubernetescrd", "does not exist"),
        ("x-y-z@kubernetescrd", "rename"),
    ];
    let specs = specs.map(|(spec, text)| (site_with_middlewares("a", &[spec]), text));
    let references =
        references.map(|(name, text)| ([&same_ids[..], &[ingress_with("a", name)]].concat(), text));
    for (mut objects, text) in specs.into_iter().chain(references) {
        let (is_refused, events) = refusal_and_events(objects.clone());
        assert!(is_refused && events.len() == 1 && events[0].contains(text), "{text}: {events:?}");
        objects.last_mut().unwrap()["metadata"]["annotations"][WAIVER_ANNOTATION] =
            MIDDLEWARES_ANNOTATION.into();
        assert!(!refusal_and_events(objects).0, "{text}");
    }
    let (is_refused, events) = refusal_and_events(site_with_middlewares("a", &[json!({"compress": {}})]));
    assert!(!is_refused && events[0].contains("has no effect"), "{events:?}");
}

#[tokio::test]
async fn waiver_does_not_drop_the_usable_middlewares_after_a_broken_chain() {
    let closed = json!({"ipAllowList": {"sourceRange": ["192.0.2.0/24"]}});
    for (members, status) in [(vec![json!({"name": "a-0"})], 403), (vec![json!({"name": "a-2"}); 100], 503)] {
        let specs = [json!({"chain": {"middlewares": members}}), closed.clone(), json!({"compress": {}})];
        let mut objects = site_with_middlewares("a", &specs);
        objects.last_mut().unwrap()["metadata"]["annotations"][WAIVER_ANNOTATION] =
            MIDDLEWARES_ANNOTATION.into();
        assert_eq!(start_sites(&[objects]).await.get("a", "/").await.status, status);
    }
}

#[tokio::test]
async fn protected_prefix_covers_what_it_covers_in_traefik() {
    let mut admin = site_with_middlewares("a", &[json!({"ipAllowList": {"sourceRange": ["192.0.2.0/24"]}})]);
    admin.last_mut().unwrap()["spec"]["rules"][0]["http"]["paths"][0]["path"] = "/admin".into();
    let proxy = start_sites(&[admin, vec![ingress("open", &[], &[("a", "Prefix", "/", "web")])]]).await;
    for (path, status) in [("/admin/x", 403), ("/admin.php", 403), ("/other", 200)] {
        assert_eq!(proxy.get("a", path).await.status, status, "{path}");
    }
}
