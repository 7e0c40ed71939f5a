//! The settings for all sites.

use resources::rules::ingress_classes::INGRESS_CONTROLLER_NAME;
use resources::rules::traefik_middlewares::MIDDLEWARES_ANNOTATION;
use serde_json::{Value, json};

use super::PORTS;
use super::middlewares::middleware;
use super::tls::certificate_secret;
use super::traefik_routes::{guard, route, with_field};
use crate::tests::fixture::{TestObjects, TestProxy, build_routes, ingress, service, start_application};

const CHALLENGE: &str = "/.well-known/acme-challenge/x";
const FORWARDED_WITH_TLS: (&str, &str) = ("x-forwarded-proto", "https");

/// The class with annotations whose names follow `bramble.io/`.
fn class_with(settings: &[(&str, &str)]) -> Value {
    let mut class = json!({"kind": "IngressClass", "metadata": {"name": "bramble"}, "spec": {"controller": INGRESS_CONTROLLER_NAME}});
    for (name, value) in settings {
        class["metadata"]["annotations"][format!("bramble.io/{name}")] = (*value).into();
    }
    class
}

/// The host `plain.test`, and the host `tls.test` with a certificate.
async fn sites(settings: &[(&str, &str)]) -> Vec<Value> {
    let rules = [("plain.test", "Prefix", "/", "web"), ("plain.test", "Exact", CHALLENGE, "web")];
    let mut with_tls = ingress("tls.test", &[], &[("tls.test", "Prefix", "/", "web")]);
    with_tls["spec"]["tls"] = json!([{"hosts": ["tls.test"], "secretName": "tls.test"}]);
    let objects = vec![
        class_with(settings),
        ingress("plain.test", &[], &rules),
        with_tls,
        certificate_secret("tls.test", "tls.test").0,
    ];
    [objects, service("web", &[start_application("web").await])].concat()
}

#[tokio::test]
async fn all_requests_but_challenges_are_redirected_to_https() {
    let proxy = TestProxy::start(sites(&[("redirect-to-https", "true")]).await);
    for host in ["plain.test", "tls.test", "without-route"] {
        let response = proxy.get(host, "/a?b").await;
        let location = format!("https://{host}:{}/a?b", proxy.ports.https);
        assert_eq!((response.status.as_u16(), response.header("location")), (308, location.as_str()));
    }
    assert_eq!(proxy.get("plain.test", CHALLENGE).await.status, 200);
}

#[tokio::test]
async fn proxy_that_has_ended_tls_is_never_redirected_in_a_loop() {
    let (redirect, trusted) = (("redirect-to-https", "true"), ("trusted-proxies", "::1, 127.0.0.0/8"));
    let by_middleware = ("default-middlewares", "shop-https@kubernetescrd");
    for (settings, status, expected_text) in [
        (&[][..], 200, "x-forwarded-proto: http\n"),
        (&[redirect], 400, "bramble.io/trusted-proxies"),
        (&[by_middleware], 400, "bramble.io/trusted-proxies"),
        (&[redirect, trusted], 200, "x-forwarded-proto: https\n"),
        (&[by_middleware, trusted], 200, "x-real-ip: 192.0.2.7\n"),
    ] {
        let https = middleware("shop", "https", &json!({"redirectScheme": {"scheme": "https"}}));
        let proxy = TestProxy::start([sites(settings).await, vec![https]].concat());
        let host = format!("tls.test:{}", proxy.ports.https);
        let response =
            proxy.get_with(&host, "/", &[FORWARDED_WITH_TLS, ("x-forwarded-for", "192.0.2.7")]).await;
        assert!(
            response.status == status && response.body.contains(expected_text),
            "{settings:?}: {response:?}"
        );
        assert_eq!(proxy.get(&host, "/").await.status, 308, "{settings:?}");
    }
}

#[tokio::test]
async fn request_that_skips_the_redirect_gets_the_routes_for_https() {
    let (redirect, trusted) = (("redirect-to-https", "true"), ("trusted-proxies", "127.0.0.1"));
    let only_https = |route| with_field(route, "entryPoints", json!(["websecure"]));
    let objects = vec![
        middleware("shop", "deny-all", &json!({"ipAllowList": {"sourceRange": ["192.0.2.1"]}})),
        only_https(guard("(Host(`plain.test`) || Host(`tls.test`)) && PathPrefix(`/admin`)")),
        only_https(route("secure.test", "Host(`secure.test`)")),
    ];
    for (settings, host, path, status) in [
        (&[redirect, trusted][..], "plain.test", "/admin", 403),
        (&[redirect, trusted], "plain.test", "/", 200),
        (&[redirect, trusted], "secure.test", "/", 200),
        (&[trusted], "secure.test", "/", 200),
        (&[trusted], "tls.test", "/admin", 403),
        (&[], "tls.test", "/admin", 403),
        (&[], "secure.test", "/", 308),
    ] {
        let proxy = TestProxy::start([sites(settings).await, objects.clone()].concat());
        let response = proxy.get_with(host, path, &[FORWARDED_WITH_TLS]).await;
        assert_eq!(response.status, status, "{settings:?} {host}{path}");
    }
}

#[tokio::test]
async fn ingresses_without_a_class_can_behave_as_under_traefik() {
    let admin = ingress(
        "admin",
        &[("allowlist-source-range", "192.0.2.1")],
        &[("plain.test", "Prefix", "/admin", "web")],
    );
    for (setting, without_tls, longer_name) in [("", 308, 200), ("traefik", 200, 403)] {
        let proxy = TestProxy::start(
            [sites(&[("classless-ingresses", setting)]).await, vec![admin.clone()]].concat(),
        );
        assert_eq!(proxy.get("tls.test", "/").await.status, without_tls, "{setting}");
        assert_eq!(proxy.get("plain.test", "/admin.php").await.status, longer_name, "{setting}");
    }
}

#[tokio::test]
async fn default_middlewares_come_before_those_of_a_site() {
    let mut own = ingress("own", &[], &[("own", "Prefix", "/", "web")]);
    own["metadata"]["annotations"][MIDDLEWARES_ANNOTATION] = "shop-second@kubernetescrd".into();
    let objects = vec![
        own,
        middleware("shop", "first", &json!({"addPrefix": {"prefix": "/first"}})),
        middleware("shop", "second", &json!({"addPrefix": {"prefix": "/second"}})),
        middleware("shop", "once", &json!({"rateLimit": {"average": 1, "period": "1h", "burst": 1}})),
    ];
    let settings = [("default-middlewares", "shop-first@kubernetescrd,shop-once@kubernetescrd")];
    let proxy = TestProxy::start([sites(&settings).await, objects].concat());
    assert!(proxy.get("own", "/x").await.has_line("GET /second/first/x"));
    assert!(proxy.get("plain.test", "/x").await.has_line("GET /first/x"));
    assert_eq!(proxy.get("plain.test", "/x").await.status, 429);
}

#[tokio::test]
async fn no_site_avoids_a_default_middleware_that_restricts_access_or_is_missing() {
    let objects = vec![
        middleware("shop", "lan", &json!({"ipAllowList": {"sourceRange": ["192.0.2.0/24"]}})),
        ingress("passthrough", &[("ssl-passthrough", "true")], &[("passthrough", "Prefix", "/", "web")]),
    ];
    for (name, status) in
        [("shop-lan@kubernetescrd", 403), ("shop-typo@kubernetescrd", 503), ("lan@file", 503)]
    {
        let objects = [sites(&[("default-middlewares", name)]).await, objects.clone()].concat();
        let built = build_routes(&TestObjects(objects.clone()), PORTS);
        assert!(built.table.ports[&443].passthrough_routes.is_empty(), "{name}");
        let mut refusals = built.problems.iter().filter(|problem| problem.is_refusal);
        assert_eq!(refusals.any(|problem| problem.message.contains("all sites")), status == 503, "{name}");
        assert_eq!(TestProxy::start(objects).get("plain.test", "/").await.status, status, "{name}");
    }
}

#[test]
fn invalid_and_unknown_settings_are_reported() {
    for (setting, expected) in [
        (("redirect-to-https", "yes"), "requests are redirected"),
        (("trusted-proxies", "10.0.0.0/8, cloudflare"), "\"cloudflare\", which is not trusted"),
        (("classless-ingresses", "caddy"), "has to be \"traefik\""),
        (("default-middleware", "a-b@kubernetescrd"), "is unknown"),
    ] {
        let problems = build_routes(&TestObjects(vec![class_with(&[setting])]), PORTS).problems;
        assert!(problems.len() == 1 && problems[0].message.contains(expected), "{problems:?}");
    }
}

#[tokio::test]
async fn allow_list_for_all_sites_does_not_open_a_name_at_home() {
    let everyone = json!({"ipAllowList": {"sourceRange": ["0.0.0.0/0"]}});
    let settings = [("default-middlewares", "shop-all@kubernetescrd"), ("trusted-proxies", "127.0.0.1")];
    let own_list = [("allowlist-source-range", "192.0.2.0/24")];
    let objects = vec![
        middleware("shop", "all", &everyone),
        ingress("closed", &[], &[("closed.lan", "Prefix", "/", "web")]),
        ingress("open", &own_list, &[("open.lan", "Prefix", "/", "web")]),
    ];
    let proxy = TestProxy::start([sites(&settings).await, objects].concat());
    for (host, visitor, status) in
        [("closed.lan", "192.0.2.7", 403), ("closed.lan", "192.168.1.9", 200), ("open.lan", "192.0.2.7", 200)]
    {
        assert_eq!(
            proxy.get_with(host, "/", &[("x-forwarded-for", visitor)]).await.status,
            status,
            "{host} {visitor}"
        );
    }
}
