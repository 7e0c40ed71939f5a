//! Requests for a protected path never reach a route with fewer restrictions.

use resources::rules::traefik_middlewares::MIDDLEWARES_ANNOTATION;
use serde_json::{Value, json};

use super::middlewares::middleware;
use super::{PORTS, find_route, secret};
use crate::tests::fixture::{
    TestObjects, TestProxy, build_routes, get_request, ingress, service, start_application,
};

const REGEX: (&str, &str) = ("use-regex", "true");
const ALLOW_LIST: (&str, &str) = ("allowlist-source-range", "10.9.9.0/24");
const SPECIFIC: &str = "ImplementationSpecific";
const CHALLENGE: &str = "/.well-known/acme-challenge/token";

/// The snippet that the chart of Nextcloud recommends has directives of these forms.
const NEXTCLOUD_SNIPPET: &str = "
    server_tokens off;
    proxy_hide_header X-Powered-By;
    rewrite ^/.well-known/webfinger /index.php/.well-known/webfinger last;
    rewrite ^/.well-known/host-meta.json /public.php?service=host-meta-json;
    rewrite ^/\\.well-known/(nodeinfo) /index.php/$1 permanent;
    location = /.well-known/carddav {
      return 301 $scheme://$host/remote.php/dav;
    }
    location ~ ^/\\.well-known/(host-meta|ocm) { return 301 /index.php/$1; }
    location = /robots.txt { allow all; log_not_found off; access_log off; }
    location ~ ^/(?:build|tests|config|lib|3rdparty|templates|data)/ { deny all; }
";

/// An Ingress with one path of the host `a`.
fn one_path(name: &str, annotations: &[(&str, &str)], path_type: &str, path: &str) -> Value {
    ingress(name, annotations, &[("a", path_type, path, "web")])
}

/// Returns the name of the Ingress that gets a request.
fn find_ingress(ingresses: &[&Value], port: u16, path: &str) -> String {
    let built = build_routes(&TestObjects(ingresses.iter().copied().cloned().collect()), PORTS);
    find_route(&built, port, "a", path).map(|route| route.order.object.name.clone()).unwrap_or_default()
}

#[test]
fn catch_all_expressions_do_not_take_protected_paths() {
    for catch_all in ["/", "/(.*)", "/()(.*)", "/?(.*)", "/(app)?(/|$)?(.*)"] {
        let open = one_path("open", &[REGEX], SPECIFIC, catch_all);
        for (annotations, path_type, path, requests) in [
            (&[ALLOW_LIST][..], "Prefix", "/admin", &["/admin", "/admin/x", "/ADMIN/x", "/admin.php"][..]),
            (&[ALLOW_LIST], "Prefix", "/db/", &["/db", "/DB", "/db/x"]),
            (&[ALLOW_LIST], "Exact", "/db", &["/db", "/Db"]),
            (&[ALLOW_LIST, REGEX], SPECIFIC, "/db/.*$", &["/db/x", "/db/x%0Ay"]),
            (&[("auth-url", "http://auth.test")], "Prefix", "/db", &["/db/x"]),
        ] {
            let protected = one_path("protected", annotations, path_type, path);
            for request in requests {
                assert_eq!(
                    find_ingress(&[&open, &protected], 80, request),
                    "protected",
                    "{catch_all} {request}"
                );
            }
            assert_eq!(find_ingress(&[&open, &protected], 80, "/other"), "open", "{catch_all} {path}");
        }
    }
}

#[test]
fn longer_paths_come_first() {
    let short = one_path("short", &[REGEX], SPECIFIC, "/(.*)");
    let long = one_path("long", &[], "Prefix", "/images");
    assert_eq!(find_ingress(&[&short, &long], 80, "/images/a"), "long");
    // The paths in this list are deliberate exceptions from the access rule of `/`.
    let protected = one_path("protected", &[ALLOW_LIST], "Prefix", "/");
    for (annotations, path_type, path, request) in [
        (&[][..], "Prefix", "/hooks", "/hooks/a"),
        (&[], "Exact", "/", "/"),
        (&[REGEX], SPECIFIC, "/.*\\.css", "/a.css"),
        (&[REGEX], SPECIFIC, "/$", "/"),
    ] {
        let open = one_path("open", annotations, path_type, path);
        assert_eq!(find_ingress(&[&open, &protected], 80, request), "open", "{path}");
    }
}

#[test]
fn unusual_protected_paths_do_not_fall_through() {
    let open = one_path("open", &[], "Prefix", "/");
    for (annotations, path_type, path, request, other_request) in [
        (&[ALLOW_LIST, REGEX][..], SPECIFIC, "/admin/(?!public)", "/admin/x", "/x"),
        (&[ALLOW_LIST, REGEX], SPECIFIC, "/my%20files/(.*)", "/my%20files/x", "/x"),
        (&[ALLOW_LIST], "Prefix", "/my%20files", "/my%20files/x", "/my%20files2"),
        (&[ALLOW_LIST], "Exact", "/caf%C3%A9", "/caf%c3%a9", "/x"),
        (&[ALLOW_LIST], "Prefix", "/100%", "/100%25", "/100"),
        (&[ALLOW_LIST], "Prefix", "/admin", "/x/../%61dmin", "/Admin"),
        (&[ALLOW_LIST], SPECIFIC, "//admin/./x", "/admin/x", "/admin"),
        (&[ALLOW_LIST], SPECIFIC, "/admin/*", "/admin/x", "/x"),
        (&[ALLOW_LIST], SPECIFIC, "/admin", "/admin.php", "/x"),
    ] {
        let protected = one_path("protected", annotations, path_type, path);
        assert_eq!(find_ingress(&[&open, &protected], 80, request), "protected", "{path}");
        assert_eq!(find_ingress(&[&open, &protected], 80, other_request), "open", "{path}");
    }
    // Without access rules, an unsupported expression leaves other rules alone.
    let invalid = one_path("invalid", &[REGEX], SPECIFIC, "/(?!admin)");
    assert_eq!(find_ingress(&[&open, &invalid], 80, "/x"), "open");
}

#[test]
fn duplicate_with_access_rules_wins_and_is_reported() {
    let mut old = one_path("old", &[], "Prefix", "/admin");
    old["metadata"]["creationTimestamp"] = "2026-01-01T00:00:00Z".into();
    for (annotations, expected) in [(&[][..], "old"), (&[ALLOW_LIST], "new")] {
        let mut new = one_path("new", annotations, "Prefix", "/admin");
        new["metadata"]["creationTimestamp"] = "2026-01-02T00:00:00Z".into();
        assert_eq!(find_ingress(&[&old, &new], 80, "/admin"), expected);
        let built = build_routes(&TestObjects([vec![old.clone(), new], service("web", &[])].concat()), PORTS);
        let reasons: Vec<&str> = built.problems.iter().map(|problem| problem.reason).collect();
        assert_eq!(reasons, ["DuplicatePath"; 2]);
    }
}

#[test]
fn annotations_for_whole_hosts_cover_other_ingresses() {
    let open = one_path("open", &[], "Prefix", "/admin/users");
    let solver = one_path("solver", &[], "Exact", CHALLENGE);
    for annotation in [("auth-tls-secret", "shop/ca"), ("server-snippet", "location /admin { deny all; }")] {
        let protected = one_path("protected", &[annotation], "Prefix", "/app");
        assert_eq!(find_ingress(&[&open, &protected, &solver], 443, "/admin/users"), "protected");
        assert_eq!(find_ingress(&[&open, &protected, &solver], 80, CHALLENGE), "solver");
    }
}

#[test]
fn aliases_have_the_protected_paths_of_their_host() {
    let open = ingress("open", &[("server-alias", "a")], &[("main", "Prefix", "/", "web")]);
    for annotation in [ALLOW_LIST, ("server-snippet", "location /admin { deny all; }")] {
        let protected = ingress("protected", &[annotation], &[("main", "Prefix", "/admin", "web")]);
        for (port, path, expected) in
            [(80, "/admin", "protected"), (443, "/admin", "protected"), (80, "/", "open")]
        {
            assert_eq!(find_ingress(&[&open, &protected], port, path), expected, "{annotation:?}");
            assert_eq!(find_ingress(&[&protected, &open], port, path), expected, "{annotation:?}");
        }
    }
}

#[test]
fn entry_point_for_http_is_not_served_with_tls() {
    let mut web = one_path("web", &[], "Prefix", "/");
    web["metadata"]["annotations"] = json!({"traefik.ingress.kubernetes.io/router.entrypoints": "web"});
    assert_eq!([80, 443].map(|port| find_ingress(&[&web], port, "/")), ["web", ""]);
}

#[tokio::test]
async fn password_covers_everything_but_acme_challenges() {
    let port = start_application("web").await;
    let annotations = [("auth-type", "basic"), ("auth-secret", "users"), ("rewrite-target", "/app"), REGEX];
    let rules = [
        ("a", "Prefix", "/", "web"),
        ("a", SPECIFIC, CHALLENGE, "web"),
        ("a", SPECIFIC, "/.well-known/acme-challenge|/admin", "web"),
    ];
    let regex = ingress(
        "regex",
        &[annotations[0], annotations[1], REGEX],
        &[("b", SPECIFIC, "/.well-known/acme-challenge/.*", "web")],
    );
    let objects =
        vec![regex, ingress("web", &annotations, &rules), secret("users", &[("auth", "me:{PLAIN}x")])];
    let proxy = TestProxy::start([objects, service("web", &[port])].concat());
    for path in [CHALLENGE.to_owned(), format!("/admin/%2e%2e{CHALLENGE}")] {
        assert_eq!(
            proxy.get("a", &path).await.body.lines().nth(1),
            Some(format!("GET {CHALLENGE}").as_str())
        );
    }
    assert_eq!(proxy.get("b", CHALLENGE).await.status, 200);
    for path in ["/", "/admin", &format!("{CHALLENGE}/../../../admin")] {
        assert_eq!(proxy.get("a", path).await.status, 401, "{path}");
    }
}

#[test]
fn des_passwords_are_reported() {
    let problems_of = |users: &str| {
        let web = one_path("web", &[("auth-type", "basic"), ("auth-secret", "users")], "Prefix", "/");
        let objects = [vec![web, secret("users", &[("auth", users)])], service("web", &[80])].concat();
        build_routes(&TestObjects(objects), PORTS).problems
    };
    let other_users = "me:{PLAIN}secret\nyou:$apr1$ab$S8K6Sgp3W8c9Jb6LxgywZ.";
    assert!(problems_of(other_users).is_empty());
    let problems = problems_of(&format!("{other_users}\nold:rlcg0.fZequS."));
    let [problem] = &problems[..] else { panic!("{} problems", problems.len()) };
    assert_eq!((problem.reason, problem.is_refusal), ("WeakPasswordHash", false));
    assert!(problem.message.contains("shop/users has DES hashes for 1 of"), "{}", problem.message);
}

#[tokio::test]
async fn snippets_change_headers_and_refuse_or_redirect_paths() {
    let port = start_application("web").await;
    let headers = r#"
        more_set_headers "X-Frame-Options: DENY";
        add_header X-Robots-Tag 'noindex, nofollow' always;
        rewrite ^(/ui)$ $1/ redirect;
        if ($request_uri ~* "^/\.well-known/caldav") { return 301 /remote.php/dav; }
        proxy_set_header X-Team web;
        proxy_set_header X-User $remote_user;
        proxy_set_header X-Trace $http_x_trace;
        proxy_set_header Connection "upgrade";"#;
    let annotations = [("server-snippet", NEXTCLOUD_SNIPPET), ("configuration-snippet", headers)];
    let proxy = TestProxy::start(
        [vec![one_path("web", &annotations, "Prefix", "/")], service("web", &[port])].concat(),
    );
    let mut request = get_request("a", "/");
    request.headers_mut().insert("x-user", "admin".parse().unwrap());
    request.headers_mut().insert("x-trace", "7".parse().unwrap());
    let response = proxy.send(request).await;
    assert_eq!(
        [response.header("x-frame-options"), response.header("x-robots-tag")],
        ["DENY", "noindex, nofollow"]
    );
    for (line, expected) in
        [("x-team: web", true), ("x-trace: 7", true), ("x-user", false), ("upgrade", false)]
    {
        assert_eq!(response.body.contains(line), expected, "{line}: {}", response.body);
    }
    for (path, status, location) in [
        ("/.well-known/carddav", 301, "http://a/remote.php/dav"),
        ("/.well-known/nodeinfo?x", 301, "/index.php/nodeinfo?x"),
        ("/.well-known/ocm?x", 301, "/index.php/ocm"),
        ("/.well-known/caldav", 301, "/remote.php/dav"),
        ("/ui", 302, "/ui/"),
        ("/ui/", 200, ""),
        ("/.well-known/webfinger", 200, ""),
        ("/robots.txt", 200, ""),
        ("/config/config.php", 403, ""),
        ("/x/../%63onfig/", 403, ""),
    ] {
        let response = proxy.get("a", path).await;
        assert_eq!((response.status.as_u16(), response.header("location")), (status, location), "{path}");
    }
}

#[tokio::test]
async fn client_cannot_name_a_certificate_while_the_check_is_switched_off() {
    let secret = ("auth-tls-secret", "ca");
    let mut waived = ingress("waived", &[secret, ("server-alias", "alias")], &[("a", "Prefix", "/", "web")]);
    waived["metadata"]["annotations"]["bramble.io/ignore-annotations"] =
        "nginx.ingress.kubernetes.io/auth-tls-secret".into();
    let off = ingress("off", &[secret, ("auth-tls-verify-client", "off")], &[("b", "Prefix", "/", "web")]);
    let others = ingress("others", &[], &[("a", "Prefix", "/other", "web"), ("c", "Prefix", "/", "web")]);
    let proxy = TestProxy::start(
        [vec![waived, off, others], service("web", &[start_application("web").await])].concat(),
    );
    let headers = [("ssl-client-verify", "forged"), ("ssl_client_subject_dn", "forged")];
    for (host, path) in [("a", "/"), ("a", "/other"), ("alias", "/"), ("b", "/"), ("c", "/")] {
        let response = proxy.get_with(host, path, &headers).await;
        assert_eq!(
            (response.has_line("web"), response.body.contains("forged")),
            (true, host == "c"),
            "{host}{path}"
        );
    }
}

#[test]
fn priorities_order_rules_as_in_traefik() {
    let rule = |name: &str, annotations: &[(&str, &str)], host: &str, path: &str, priority: &str| {
        let mut rule = ingress(name, annotations, &[(host, "Prefix", path, "web")]);
        rule["metadata"]["annotations"]["traefik.ingress.kubernetes.io/router.priority"] = priority.into();
        rule
    };
    // The default priority of the rule for `/admin/api` is 37.
    for (host, admin_priority, api_priority, expected) in [
        ("a", "1000", "", "admin"),
        ("a", "38", "", "admin"),
        ("a", "36", "", "api"),
        ("a", "", "1", "admin"),
        ("a", "", "0", "api"),
        ("a", "2", "1", "admin"),
        ("a", "1", "2", "api"),
        ("", "1000", "", "admin"),
        ("", "1000", "2000", "api"),
        ("", "", "", "api"),
    ] {
        let admin = rule("admin", &[ALLOW_LIST], host, "/admin", admin_priority);
        let api = rule("api", &[], "a", "/admin/api", api_priority);
        assert_eq!(
            find_ingress(&[&admin, &api], 80, "/admin/api"),
            expected,
            "{host} {admin_priority} {api_priority}"
        );
    }
    let (open, admin) =
        (rule("open", &[], "a", "/", "1000"), rule("admin", &[ALLOW_LIST], "a", "/admin", ""));
    assert_eq!(find_ingress(&[&open, &admin], 80, "/admin"), "admin");
}

fn rule_of_class(class: &str, name: &str, (host, path_type, path): (&str, &str, &str)) -> Value {
    let annotations = if name == "open" { &[][..] } else { &[ALLOW_LIST] };
    let mut rule = ingress(name, annotations, &[(host, path_type, path, "web")]);
    rule["spec"]["ingressClassName"] = class.into();
    rule
}

#[test]
fn protected_path_of_a_wildcard_also_covers_hosts_with_rules_of_their_own() {
    let host = "a-long-name.test";
    for (class, protected_path, open_path, open_priority, expected) in [
        ("traefik", "/db", "/", "", "protected"),
        ("bramble", "/db", "/", "", "protected"),
        ("nginx", "/db", "/", "", "open"),
        ("traefik", "/", "/", "", "open"),
        ("traefik", "/db", "/db", "", "open"),
        ("traefik", "/db", "/", "100", "open"),
        ("traefik", "/", "/db", "1", "protected"),
    ] {
        let protected = rule_of_class(class, "protected", ("*.test", "Prefix", protected_path));
        let mut open = rule_of_class(class, "open", (host, "Prefix", open_path));
        open["metadata"]["annotations"]["traefik.ingress.kubernetes.io/router.priority"] =
            open_priority.into();
        let built = build_routes(&TestObjects(vec![protected, open]), PORTS);
        let route = find_route(&built, 80, host, "/db/x").unwrap();
        assert_eq!(route.order.object.name, expected, "{class} {protected_path} {open_path} {open_priority}");
    }
}

#[test]
fn protected_rule_that_is_longer_in_traefik_wins() {
    for (class, protected, other, request, expected) in [
        ("traefik", ("a", "Prefix", "/db"), ("a", "Exact", "/db/x"), "/db/x", "protected"),
        ("bramble", ("a", "Prefix", "/db"), ("a", "Exact", "/db/x"), "/db/x", "other"),
        ("traefik", ("a", "Prefix", "/db"), ("a", "Exact", "/db/healthz"), "/db/healthz", "other"),
        (
            "traefik",
            ("", "Prefix", "/administration/"),
            ("a", "Prefix", "/"),
            "/administration/",
            "protected",
        ),
        ("traefik", ("", "Prefix", "/db"), ("a", "Prefix", "/"), "/db", "other"),
        ("traefik", ("", "Prefix", "/db"), ("a", "ImplementationSpecific", ""), "/db", "protected"),
    ] {
        // The other rule gives way whether or not it has access rules of its own.
        for name in ["open", "weaker"] {
            let rules = [rule_of_class(class, "protected", protected), rule_of_class(class, name, other)];
            let expected = expected.replace("other", name);
            assert_eq!(
                find_ingress(&[&rules[0], &rules[1]], 80, request),
                expected,
                "{class} {protected:?} {other:?}"
            );
        }
    }
}

#[tokio::test]
async fn other_spellings_of_a_header_that_a_snippet_sets_or_clears_are_removed() {
    let snippet =
        ("configuration-snippet", r#"proxy_set_header Remote-User ""; proxy_set_header X-Role guest;"#);
    let objects =
        [vec![one_path("web", &[snippet], "Prefix", "/")], service("web", &[start_application("web").await])];
    let headers =
        [("remote_user", "forged"), ("remote.user", "forged"), ("x_role", "forged"), ("my_key", "1")];
    let response = TestProxy::start(objects.concat()).get_with("a", "/", &headers).await;
    assert!(!response.body.contains("forged"), "{response:?}");
    assert!(response.has_line("x-role: guest") && response.has_line("my_key: 1"), "{response:?}");
}

#[test]
fn paths_for_traefik_match_as_text() {
    let root = rule_of_class("traefik", "root", ("a", "Prefix", "/"));
    for (path, request, expected) in [
        ("/api", "/api-docs", "open"),
        ("/public/", "/public/a%2Fb", "open"),
        ("/my%20files", "/my%20files", "open"),
        ("/public/", "/public", "root"),
        ("/public/", "/public%2Fa", "root"),
    ] {
        let open = rule_of_class("traefik", "open", ("a", "Prefix", path));
        assert_eq!(find_ingress(&[&root, &open], 80, request), expected, "{path} {request}");
    }
}

#[tokio::test]
async fn further_protection_of_a_path_admits_no_client_that_traefik_refuses() {
    let rule = |host: &str, path: &str, middleware: &str| {
        let mut rule = ingress(&format!("{host}-{middleware}"), &[], &[(host, "Prefix", path, "web")]);
        rule["metadata"]["annotations"][MIDDLEWARES_ANNOTATION] =
            format!("shop-{middleware}@kubernetescrd").into();
        rule
    };
    let allow = |name: &str, network: &str| {
        middleware("shop", name, &json!({"ipAllowList": {"sourceRange": [network]}}))
    };
    let objects = vec![
        allow("deny-all", "192.0.2.1"),
        allow("local", "127.0.0.1"),
        middleware("shop", "https", &json!({"redirectScheme": {"scheme": "https"}})),
        rule("alone", "/db", "local"),
        rule("weaker", "/db", "local"),
        rule("weaker", "/", "deny-all"),
        rule("stronger", "/db", "deny-all"),
        rule("stronger", "/", "local"),
        rule("redirected", "/db", "local"),
        rule("redirected", "/", "https"),
    ];
    let proxy = TestProxy::start([objects, service("web", &[start_application("web").await])].concat());
    for (host, as_written, other_case) in
        [("alone", 200, 404), ("weaker", 200, 403), ("stronger", 403, 403), ("redirected", 200, 302)]
    {
        assert_eq!(proxy.get(host, "/db").await.status, as_written, "{host}");
        assert_eq!(proxy.get(host, "/DB").await.status, other_case, "{host}");
    }
}
