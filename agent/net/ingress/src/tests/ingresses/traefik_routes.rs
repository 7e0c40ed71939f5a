//! Traefik's IngressRoutes, alone and beside Ingresses.

use http::{HeaderMap, Method};
use ingress_server::routing::backend::WeightedBackend;
use ingress_server::routing::backend_protocol::BackendProtocol;
use ingress_server::routing::request_matcher::{RequestFacts, TraefikRuleFacts};
use ingress_server::routing::table::{Route, RouteAction};
use ingress_server::routing::url_path::normalize_path;
use resources::rules::ingress_classes::{CROSS_NAMESPACE_ANNOTATION, INGRESS_CONTROLLER_NAME};
use resources::rules::traefik_middlewares::MIDDLEWARES_ANNOTATION;
use serde_json::{Value, json};

use super::PORTS;
use crate::tests::fixture::{
    BuiltRoutes, TestObjects, TestProxy, build_routes, ingress, service, start_application,
};

pub(super) fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"kind": kind, "metadata": {"namespace": "shop", "name": name}, "spec": spec})
}

pub(super) fn class(name: &str, controller: &str) -> Value {
    json!({"kind": "IngressClass", "metadata": {"name": name}, "spec": {"controller": controller}})
}

/// An IngressRoute with one route to the Service `web`.
pub(super) fn route(name: &str, rule: &str) -> Value {
    let routes = json!([{"kind": "Rule", "match": rule, "services": [{"name": "web", "port": 80}]}]);
    object("IngressRoute", name, &json!({"routes": routes}))
}

/// An IngressRoute that admits no client of the tests.
pub(super) fn guard(rule: &str) -> Value {
    with_route_field(route("guard", rule), "middlewares", json!([{"name": "deny-all"}]))
}

pub(super) fn with_field(mut object: Value, field: &str, value: Value) -> Value {
    object["spec"][field] = value;
    object
}

fn with_route_field(mut object: Value, field: &str, value: Value) -> Value {
    object["spec"]["routes"][0][field] = value;
    object
}

fn with_defaults(objects: &[Value], ports: &[u16]) -> Vec<Value> {
    let deny_all = object("Middleware", "deny-all", &json!({"ipAllowList": {"sourceRange": ["192.0.2.1"]}}));
    [objects, &[class("bramble", INGRESS_CONTROLLER_NAME), deny_all], &service("web", ports)].concat()
}

fn build(objects: &[Value]) -> BuiltRoutes {
    build_routes(&TestObjects(with_defaults(objects, &[])), PORTS)
}

/// Routes a GET request from 192.168.1.5 with the header `X-Version: v2`. The URL has no scheme.
fn find<'a>(built: &'a BuiltRoutes, port: u16, url: &str) -> Option<&'a Route> {
    let (host, target) = url.split_at(url.find('/')?);
    let (encoded_path, query) = target.split_once('?').unwrap_or((target, ""));
    let headers = HeaderMap::from_iter([("x-version".parse().ok()?, "v2".parse().ok()?)]);
    let traefik = TraefikRuleFacts { host, client: Some([192, 168, 1, 5].into()), encoded_path };
    let path = normalize_path(encoded_path)?;
    let facts =
        RequestFacts { path: &path, query: Some(query), method: &Method::GET, headers: &headers, traefik };
    built.table.ports.get(&port)?.find_route(host, &facts).map(|route| &**route)
}

/// Returns the name of the object that serves a request, or the status of its error.
fn outcome(built: &BuiltRoutes, port: u16, url: &str) -> String {
    match find(built, port, url) {
        None => "none".to_owned(),
        Some(Route { action: RouteAction::Fail(status, _), .. }) => status.as_str().to_owned(),
        Some(route) => route.order.object.name.clone(),
    }
}

fn backends(built: &BuiltRoutes) -> &[WeightedBackend] {
    match find(built, 80, "a/").map(|route| &route.action) {
        Some(RouteAction::Forward(backends)) => backends,
        _ => &[],
    }
}

#[track_caller]
pub(super) fn assert_problem(built: &BuiltRoutes, text: &str) {
    assert!(
        built.problems.iter().any(|problem| problem.message.contains(text)),
        "{text}: {:#?}",
        built.problems
    );
}

fn open_ingress() -> Value {
    ingress("open", &[], &[("a", "Prefix", "/", "web"), ("b", "Prefix", "/", "web")])
}

#[test]
fn rules_match_as_in_traefik() {
    for (syntax, rule, matching, other) in [
        ("", "Host(`A.test.`)", "a.test/x", "b.test/x"),
        ("", "Host(`*.test`)", "a.test/", "a.b.test/"),
        ("", r#"host("a") && pathprefix("/api",)"#, "a/api-docs", "a/API"),
        ("", r"HostRegexp(`^.+\.test$`) && Path(`/a b`)", "x.y.test/a%20b", "x.y.test/a%20b/"),
        ("", "Host(`a`) || Host(`b`) && Path(`/b`)", "a/", "b/"),
        ("", "(Host(`a`) || Host(`b`)) &&\n !(Path(`/x`) || PathRegexp(`\\.php$`))\n", "b/", "a/y.php"),
        ("", "Host(`a`) || Path(`/any`)", "b/any", "b/"),
        ("", "!Host(`a`)", "b/", "a/"),
        ("", "PathPrefix(`/public/`)", "a/public/x%2Fy", "a/public%2fx"),
        ("", "Path(`/a%2Fb`)", "a/a%2fb", "a/a/b"),
        ("", "Method(`get`) && Path(`/get`) || Method(`POST`)", "a/get", "a/"),
        ("", "Header(`X-Version`, `v2`) && Path(`/2`) || HeaderRegexp(`X-Version`, `3`)", "a/2", "a/"),
        ("", "ClientIP(`192.168.1.0/24`) && Path(`/lan`) || ClientIP(`::1`)", "a/lan", "a/"),
        (
            "",
            "Query(`a`, `1 2`) && QueryRegexp(`b`, `^x`) && Query(`c`)",
            "a/?a=0&a=1+2&b=xy&c",
            "a/?a=1+2&b=x;&c",
        ),
        ("v2", "Host(`a`, `b`) && Headers(`X-Version`, `v2`) && Query(`a=1`)", "b/?a=1", "c/?a=1"),
        ("v2", "HostRegexp(`{name}.test`) && PathPrefix(`/{id:[0-9]{2}}/`)", "a.test/12/x", "a.b.test/12/x"),
    ] {
        let built = build(&[with_route_field(route("web", rule), "syntax", syntax.into())]);
        assert_eq!(built.problems, [], "{rule}");
        assert_eq!([matching, other].map(|url| outcome(&built, 80, url)), ["web", "none"], "{rule}");
    }
    let mut former = route("web", "Host(`a`, `b`)");
    former["apiVersion"] = "traefik.containo.us/v1alpha1".into();
    assert_eq!(outcome(&build(&[former]), 80, "b/"), "web");
}

#[test]
fn highest_priority_wins_across_kinds_and_hosts() {
    let with_priority = |object, priority: i64| with_route_field(object, "priority", priority.into());
    let mut protected_ingress = ingress("protected", &[], &[("a", "Prefix", "/admin", "web")]);
    protected_ingress["metadata"]["annotations"][MIDDLEWARES_ANNOTATION] =
        "shop-deny-all@kubernetescrd".into();
    let mut aliased_ingress = open_ingress();
    aliased_ingress["metadata"]["annotations"]["nginx.ingress.kubernetes.io/server-alias"] = "alias".into();
    let admin = "Host(`a`) && PathPrefix(`/admin`)";
    for (first, second, url, expected) in [
        (open_ingress(), guard(admin), "a/admin.php", "guard"),
        (open_ingress(), guard(admin), "a/", "open"),
        (open_ingress(), guard("Host(`a`)"), "a/", "open"),
        (open_ingress(), with_priority(guard("Host(`a`)"), 100), "a/", "guard"),
        (open_ingress(), with_priority(guard(admin), 1), "a/admin", "open"),
        (open_ingress(), guard("Host(`a`) && PathPrefix(`/admin/`)"), "a/admin%2Fx", "guard"),
        (open_ingress(), guard("HostRegexp(`.+`) && PathPrefix(`/admin`)"), "a/admin", "guard"),
        (open_ingress(), guard("PathPrefix(`/admin`)"), "a/admin", "open"),
        (ingress("open", &[], &[("a", "Exact", "/admin/x", "web")]), guard(admin), "a/admin/x", "guard"),
        (aliased_ingress, guard(admin), "alias/admin", "guard"),
        (
            protected_ingress.clone(),
            route("api", "Host(`a`) && PathPrefix(`/admin/api`)"),
            "a/admin/api",
            "api",
        ),
        (protected_ingress, route("api", "Host(`a`)"), "a/admin/api", "protected"),
        (guard("Host(`a`)"), route("api", admin), "a/admin", "api"),
        (guard("Host(`a`)"), route("sign-in", "PathPrefix(`/oauth2/`)"), "a/oauth2/x", "sign-in"),
        (guard(admin), route("equal", admin), "a/admin", "guard"),
        (route("api", "Host(`a`)"), with_priority(route("rest", "HostRegexp(`.+`)"), 1), "a/", "api"),
    ] {
        let rule = second["spec"]["routes"][0].clone();
        assert_eq!(outcome(&build(&[first, second]), 80, url), expected, "{url} {rule}");
    }
}

#[test]
fn unusable_route_keeps_its_requests_from_other_routes() {
    let admin = || guard("Host(`a`) && PathPrefix(`/admin`)");
    let other_namespace = json!([{"name": "web", "namespace": "other", "port": 80}]);
    // The last item says whether the other paths of the host are refused too.
    for (unusable, problem, refuses_host) in [
        (guard("Host(`a`) && Path(`/admin`"), "incomplete", true),
        (object("IngressRoute", "typo", &json!({"routes": [{"rule": "Host(`a`)"}]})), "syntax error", true),
        (guard("Host('a')"), "syntax error at \"'a')\"", true),
        (guard(&format!("{}Host(`a`)", "!".repeat(100_000))), "syntax error", true),
        (guard("Host(`a`) && !Country(`DE`) && Path(`/admin`)"), "Country is unknown", false),
        (guard("Host(`a`) && PathRegexp(`/admin(?!x)`)"), "valid regular expression", true),
        (
            guard("HostRegexp(`^(?!b)a{1}$`) && Host(`a`) && Path(`/admin`)"),
            "valid regular expression",
            false,
        ),
        (guard("Host(`a`, `c`) && PathPrefix(`/admin`)"), "syntax: v2", false),
        (guard("Host(`a`) && PathPrefix(`/{name:admin}`)"), "syntax: v2", false),
        (route("lan", "Host(`a`) && Path(`/admin`) && Header(`X-Real-IP`, `::1`)"), "ClientIP", false),
        (with_route_field(admin(), "middleware", json!([])), "unknown field `middleware`", false),
        (with_route_field(admin(), "middlewares", json!([{"name": "absent"}])), "does not exist", false),
        (with_route_field(admin(), "middlewares", json!([{"name": "x@file"}])), "x@file", false),
        (with_route_field(admin(), "services", other_namespace), CROSS_NAMESPACE_ANNOTATION, false),
        (
            with_route_field(admin(), "services", json!([{"name": "web", "middlewares": []}])),
            "middlewares",
            false,
        ),
        (with_route_field(admin(), "services", json!([])), "no services", false),
        (with_field(admin(), "entrypoints", json!(["web"])), "unknown field `entrypoints`", false),
        (with_field(admin(), "entryPoints", json!(["internal"])), "entry point", false),
        (with_field(admin(), "ingressClassName", "traefik-external".into()), "class traefik-external", false),
    ] {
        let built = build(&[open_ingress(), unusable]);
        assert_problem(&built, problem);
        assert!(built.problems.iter().all(|problem| problem.is_refusal), "{problem}");
        let expected = ["503", if refuses_host { "503" } else { "open" }, "open"];
        for port in [80, 443] {
            assert_eq!(
                ["a/admin", "a/", "b/admin"].map(|url| outcome(&built, port, url)),
                expected,
                "{problem}"
            );
        }
    }
}

#[test]
fn objects_that_protect_nothing_are_only_reported() {
    let admin = || route("admin", "Host(`a`) && PathPrefix(`/admin`)");
    for (unserved, problem) in [
        (route("typo", "Host(`a`) && PathPrefix(`/admin)"), "syntax error"),
        (route("any", "HostRegexp(`(`) && PathPrefix(`/admin`)"), "valid regular expression"),
        (guard("Host(``) && PathPrefix(`/admin`) && Method(`GET`)"), "Host has the argument"),
        (with_field(admin(), "entryPoints", json!(["internal"])), "entry point"),
        (
            with_field(guard("Host(`a`) && PathPrefix(`/admin`)"), "entryPoints", json!(["traefik"])),
            "own pages",
        ),
        (with_field(admin(), "parentRefs", json!([{"name": "parent"}])), "parentRefs"),
        (object("IngressRouteTCP", "ssh", &json!({})), "ssl-passthrough"),
        (object("IngressRouteUDP", "dns", &json!({})), "LoadBalancer"),
        (class("traefik", "traefik.io/ingress-controller"), "kubectl delete ingressclass traefik"),
    ] {
        let left_to_traefik = (unserved["kind"] == "IngressClass").then(admin);
        let objects: Vec<_> = [open_ingress(), unserved].into_iter().chain(left_to_traefik).collect();
        let built = build(&objects);
        assert_problem(&built, problem);
        assert_eq!(outcome(&built, 80, "a/admin"), "open", "{problem}");
    }
}

#[test]
fn installed_traefik_keeps_its_objects() {
    let mut traefik_service = service("traefik", &[]).remove(0);
    traefik_service["metadata"]["labels"] = json!({"app.kubernetes.io/name": "traefik"});
    let built = build(&[
        class("public", "traefik.io/ingress-controller"),
        traefik_service,
        route("web", "Host(`c`)"),
        object("IngressRouteTCP", "ssh", &json!({})),
        object("TLSOption", "default", &json!({"clientAuth": {"secretNames": ["ca"]}})),
        open_ingress(),
    ]);
    assert_eq!(built.problems, []);
    assert_eq!(["a/", "c/"].map(|url| outcome(&built, 443, url)), ["open", "none"]);
}

#[test]
fn ingresses_get_no_requests_that_a_route_left_to_traefik_protects() {
    let admin = "Host(`a`) && PathPrefix(`/admin`)";
    for (left, expected) in [
        (guard(admin), "503"),
        (with_field(route("clients", admin), "tls", json!({"options": {"name": "clients"}})), "503"),
        (route("public", admin), "open"),
        (guard("Host(`c`) && PathPrefix(`/admin`)"), "open"),
        (guard("PathPrefix(`/dashboard`) || PathPrefix(`/admin`)"), "open"),
    ] {
        let built = build(&[class("traefik", "traefik.io/ingress-controller"), open_ingress(), left.clone()]);
        let outcomes = ["a/admin", "a/", "c/admin"].map(|url| outcome(&built, 443, url));
        assert_eq!(outcomes, [expected, "open", "none"], "{left}");
        assert_eq!(built.problems.iter().any(|problem| problem.is_refusal), expected == "503", "{left}");
    }
}

#[test]
fn passthrough_avoids_no_access_rules() {
    // The Ingress has the name of the IngressRoute.
    let passthrough = ingress("guard", &[("ssl-passthrough", "true")], &[("a.test", "Prefix", "/", "web")]);
    let allow_list = ("allowlist-source-range", "192.0.2.1");
    for (other, is_passed_through) in [
        (guard("Host(`a.test`) && PathPrefix(`/admin`)"), false),
        (guard("Host(`*.test`) && PathPrefix(`/admin`)"), false),
        (guard("HostRegexp(`test$`) && PathPrefix(`/admin`)"), false),
        (ingress("wildcard", &[allow_list], &[("*.test", "Prefix", "/admin", "web")]), false),
        (ingress("wildcard", &[allow_list], &[("*.test", "Prefix", "/", "web")]), true),
        (guard("HostRegexp(`other$`) && PathPrefix(`/admin`)"), true),
        (guard("HostRegexp(`test$`)"), true),
    ] {
        let built = build(&[passthrough.clone(), other.clone()]);
        assert_eq!(
            built.table.ports[&443].passthrough_routes.contains_key("a.test"),
            is_passed_through,
            "{other}"
        );
    }
}

#[test]
fn entry_points_and_tls_select_the_ports() {
    // The route with the status 404 redirects to HTTPS.
    for (entry_points, tls, expected) in [
        (json!([]), Value::Null, ["web", "web"]),
        (json!([]), json!({}), ["404", "web"]),
        (json!(["web"]), Value::Null, ["web", "none"]),
        (json!(["web"]), json!({}), ["none", "none"]),
        (json!(["websecure"]), Value::Null, ["404", "web"]),
        (json!(["web", "websecure"]), json!({"certResolver": "acme"}), ["404", "web"]),
    ] {
        let web = with_field(with_field(route("web", "Host(`a`)"), "entryPoints", entry_points), "tls", tls);
        let built = build(std::slice::from_ref(&web));
        assert_eq!([80, 443].map(|port| outcome(&built, port, "a/")), expected, "{web}");
        if web["spec"]["tls"]["certResolver"].is_string() {
            assert_problem(&built, "kube-config certificates enable");
        }
    }
}

#[test]
fn weights_of_nested_services_are_multiplied() {
    let with_services = |services| with_route_field(route("web", "Host(`a`)"), "services", services);
    let weighted =
        |name, services: Value| object("TraefikService", name, &json!({"weighted": {"services": services}}));
    let web = |weight: u32| json!({"name": "web", "port": 80, "weight": weight});
    let nested = json!({"name": "nested", "kind": "TraefikService"});
    let split = with_services(json!([web(3), nested]));
    let built = build(&[split.clone(), weighted("nested", json!([web(1), web(0), web(3)]))]);
    let weights: Vec<u32> = backends(&built).iter().map(|backend| backend.weight).collect();
    assert_eq!(weights, [750_000, 62_500, 0, 187_500]);
    for (unusable, problem) in [
        (weighted("nested", json!([nested, nested])), "include each other"),
        (object("TraefikService", "nested", &json!({"mirroring": {}})), "mirroring"),
    ] {
        let built = build(&[split.clone(), unusable]);
        assert_problem(&built, problem);
        assert_eq!(outcome(&built, 80, "a/"), "503");
    }
}

#[test]
fn class_allows_references_to_other_namespaces() {
    let mut web = with_route_field(
        guard("Host(`a`)"),
        "middlewares",
        json!([{"name": "deny-all", "namespace": "shop"}]),
    );
    web["metadata"]["namespace"] = "other".into();
    web["spec"]["routes"][0]["services"][0]["namespace"] = "shop".into();
    let mut allowing = class("second", INGRESS_CONTROLLER_NAME);
    allowing["metadata"]["annotations"] = json!({CROSS_NAMESPACE_ANNOTATION: "true"});
    assert_eq!(outcome(&build(std::slice::from_ref(&web)), 80, "a/"), "503");
    assert_eq!(find(&build(&[web, allowing]), 80, "a/").unwrap().policy.filters.len(), 1);
}

#[test]
fn servers_transport_decides_whether_certificates_are_verified() {
    let nas = object("Service", "nas", &json!({"type": "ExternalName", "externalName": "nas.test"}));
    let verified_name = |built: &BuiltRoutes| {
        let [backend] = backends(built) else { return "refused".to_owned() };
        assert_eq!(backend.protocol, BackendProtocol::Http1OverTls);
        backend.host.iter().filter(|host| host.verifies_certificate).map(|host| host.name.clone()).collect()
    };
    for (name, transport, expected) in [
        ("nas", Value::Null, "nas.test"),
        ("nas", json!({}), "nas.test"),
        ("nas", json!({"insecureSkipVerify": true}), ""),
        ("nas", json!({"rootCAs": [{"secret": "ca"}]}), "refused"),
        ("web", Value::Null, ""),
        ("web", json!({}), "refused"),
        ("web", json!({"serverName": "web.test"}), "web.test"),
        ("web", json!({"insecureSkipVerify": true, "serverName": "web.test"}), ""),
    ] {
        let reference = if transport.is_null() { "" } else { "transport" };
        let services = json!([{"name": name, "port": 80, "scheme": "https", "serversTransport": reference}]);
        let web = with_route_field(route("web", "Host(`a`)"), "services", services);
        let built = build(&[web, nas.clone(), object("ServersTransport", "transport", &transport)]);
        assert_eq!(verified_name(&built), expected, "{name} {transport}");
    }
    let mut annotated = nas;
    annotated["metadata"]["annotations"] = json!({"traefik.ingress.kubernetes.io/service.serversscheme": "https",
        "traefik.ingress.kubernetes.io/service.serverstransport": "shop-transport@kubernetescrd"});
    for (skips, expected) in [(true, ""), (false, "nas.test")] {
        let transport = object("ServersTransport", "transport", &json!({"insecureSkipVerify": skips}));
        let built =
            build(&[ingress("web", &[], &[("a", "Prefix", "/", "nas")]), annotated.clone(), transport]);
        assert_eq!((verified_name(&built).as_str(), &built.problems[..]), (expected, &[][..]));
    }
}

#[tokio::test]
async fn requests_pass_through_the_middlewares_of_their_route() {
    let sticky = json!([{"name": "web", "port": 80, "sticky": {"cookie": {"name": "pod"}}}]);
    let redirect = with_route_field(route("old", "Host(`old`)"), "middlewares", json!([{"name": "https"}]));
    let objects = [
        open_ingress(),
        guard("Host(`a`) && PathPrefix(`/admin`)"),
        with_route_field(
            route("local", "Host(`c`) && ClientIP(`127.0.0.1`) && Path(`/a%2Fb`)"),
            "services",
            sticky,
        ),
        with_field(route("secure", "Host(`d`)"), "tls", json!({})),
        with_route_field(redirect, "services", json!([{"name": "noop@internal", "kind": "TraefikService"}])),
        object("Middleware", "https", &json!({"redirectScheme": {"scheme": "https"}})),
    ];
    let proxy = TestProxy::start(with_defaults(&objects, &[start_application("web").await]));
    for (host, path, status) in
        [("a", "/", 200), ("A.:80", "/x/../%61dmin", 403), ("d", "/", 308), ("old", "/", 302)]
    {
        assert_eq!(proxy.get(host, path).await.status, status, "{host}{path}");
    }
    assert!(proxy.get("c", "/a%2Fb").await.header("set-cookie").starts_with("pod="));
}

#[tokio::test]
async fn header_that_the_application_does_not_get_selects_no_route() {
    let rule = "Host(`a`) && (Header(`X-Role`, `admin`) || Header(`Upgrade`, `websocket`))";
    let objects = [guard("Host(`a`)"), route("open", rule)];
    let proxy = TestProxy::start(with_defaults(&objects, &[start_application("web").await]));
    for (headers, status) in [
        ([("x-role", "admin"), ("connection", "keep-alive")], 200),
        ([("x-role", "admin"), ("connection", "keep-alive, X-Role")], 403),
        ([("upgrade", "websocket"), ("connection", "Upgrade")], 200),
    ] {
        assert_eq!(proxy.get_with("a", "/", &headers).await.status, status, "{headers:?}");
    }
}

#[tokio::test]
async fn other_spelling_of_a_protected_path_does_not_avoid_the_redirect_of_a_route_with_tls() {
    let mut protected = ingress("protected", &[], &[("a", "Prefix", "/admin", "web")]);
    protected["metadata"]["annotations"][MIDDLEWARES_ANNOTATION] = "shop-deny-all@kubernetescrd".into();
    let proxy = TestProxy::start(with_defaults(
        &[protected, with_field(route("secure", "Host(`a`)"), "tls", json!({}))],
        &[],
    ));
    assert_eq!(proxy.get("a", "/admin").await.status, 403);
    assert_eq!(proxy.get("a", "/ADMIN").await.status, 308);
}
