//! `auth-url` and its options, with the annotations that Authelia, Authentik and oauth2-proxy document.

use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use ingress_server::routing::filters::RequestFilter;
use parking_lot::Mutex;
use serde_json::Value;

use super::{PORTS, find_route, secret};
use crate::tests::fixture::{
    TestObjects, TestProxy, build_routes, free_port, ingress, service, start_application, start_server,
};

pub(super) const SESSION: (&str, &str) = ("cookie", "status=200");
const AUTH_URL: (&str, &str) = ("auth-url", "http://auth.shop.svc.cluster.local/api/authz/auth-request");
const IDENTITY: (&str, &str) = ("auth-response-headers", "Remote-User, Remote-Groups,X-Forwarded-User");

/// Answers with the status in the cookie `status`, or else with 401.
pub(super) struct AuthService {
    pub port: u16,
    requests: Arc<Mutex<Vec<Parts>>>,
}

impl AuthService {
    pub async fn start() -> Self {
        let requests = Arc::<Mutex<Vec<Parts>>>::default();
        let recorded = requests.clone();
        let port = start_server(move |request: Request<Incoming>| {
            let cookie = request.headers().get("cookie").and_then(|value| value.to_str().ok());
            let response = Response::builder()
                .status(cookie.and_then(|text| text.strip_prefix("status=")).unwrap_or("401"))
                .header("remote-user", "alice")
                .header("x-forwarded-user", "alice")
                .header("x-internal", "1")
                .header("set-cookie", "session=renewed")
                .header("set-cookie", "other=1")
                .header("location", "/login")
                .header("www-authenticate", "Bearer")
                .body(Full::new(Bytes::from("page of the service")));
            recorded.lock().push(request.into_parts().0);
            async move { response.unwrap() }
        })
        .await;
        Self { port, requests }
    }

    pub fn last_request(&self) -> Parts {
        self.requests.lock().pop().expect("a request")
    }
}

fn site(host: &str, annotations: &[(&str, &str)]) -> Value {
    ingress(host, annotations, &[(host, "Prefix", "/", "web")])
}

async fn start_sites(objects: Vec<Value>) -> (TestProxy, AuthService) {
    let (auth, web) = (AuthService::start().await, start_application("web").await);
    (TestProxy::start([objects, service("auth", &[auth.port]), service("web", &[web])].concat()), auth)
}

#[tokio::test]
async fn service_decides_and_names_the_user() {
    let snippet = ("auth-snippet", "proxy_set_header X-Forwarded-Method $request_method;\n");
    let (proxy, auth) =
        start_sites(vec![site("a.test", &[AUTH_URL, IDENTITY, snippet, ("auth-method", "GET")])]).await;
    let request = Request::post("/page?x=1")
        .header("host", "a.test:81")
        .header(SESSION.0, SESSION.1)
        .header("remote-user", "forged")
        .header("remote_user", "forged")
        .header("remote-groups", "forged")
        .header("x-original-url", "http://other/")
        .header("x-forwarded-uri", "/forged")
        .header("connection", "remote-user");
    let response = proxy.send(request.body(Full::new(Bytes::from("upload"))).unwrap()).await;
    for line in ["POST /page?x=1", "remote-user: alice", "x-forwarded-user: alice", "length=6"] {
        assert!(response.has_line(line), "{line}: {response:?}");
    }
    assert!(!response.body.contains("forged") && !response.body.contains("x-internal"), "{response:?}");
    assert_eq!(response.headers.get_all("set-cookie").iter().count(), 2);
    let asked = auth.last_request();
    assert_eq!(format!("{} {}", asked.method, asked.uri), "GET /api/authz/auth-request");
    for (name, value) in [
        ("host", Some("auth.shop.svc.cluster.local")),
        ("x-original-url", Some("http://a.test:81/page?x=1")),
        ("x-original-method", Some("POST")),
        ("x-forwarded-method", Some("POST")),
        ("x-forwarded-host", Some("a.test:81")),
        ("x-forwarded-for", Some("127.0.0.1")),
        ("x-forwarded-uri", None),
        ("content-length", None),
    ] {
        assert_eq!(asked.headers.get(name).map(|value| value.to_str().unwrap()), value, "{name}");
    }
}

#[tokio::test]
async fn only_success_lets_a_request_pass() {
    let unreachable =
        [vec![site("down", &[("auth-url", "http://down.shop/")])], service("down", &[free_port()])];
    let missing = site("missing", &[("auth-url", "http://missing.shop.svc/")]);
    let (proxy, _) =
        start_sites([vec![site("a", &[AUTH_URL]), missing.clone()], unreachable.concat()].concat()).await;
    for (answer, expected) in [(204, 200), (401, 401), (403, 403), (302, 500), (404, 500), (503, 500)] {
        let response = proxy.get_with("a", "/", &[("cookie", &format!("status={answer}"))]).await;
        assert_eq!(
            (response.status.as_u16(), response.has_line("web")),
            (expected, expected == 200),
            "{answer}"
        );
    }
    assert_eq!(proxy.get("a", "/").await.header("www-authenticate"), "Bearer");
    for host in ["down", "missing"] {
        assert_eq!(proxy.get_with(host, "/", &[SESSION]).await.status, 500, "{host}");
    }
    let problems = build_routes(&TestObjects(vec![missing]), PORTS).problems;
    assert!(
        problems[0].is_refusal && problems[0].message.contains("shop/missing does not exist"),
        "{problems:?}"
    );
}

#[tokio::test]
async fn sign_in_page_learns_where_to_return() {
    let cases = [
        ("https://login.test?rm=$request_method", "https://login.test?rm=GET&rd=http://a%2Fp%3Fx%3D1%26y"),
        ("https://$host/oauth2/start?rd=$escaped_request_uri", "https://a/oauth2/start?rd=%2Fp%3Fx%3D1%26y"),
        ("https://login.test/?rd=$scheme://${host}$request_uri", "https://login.test/?rd=http://a/p?x=1&y"),
        ("https://login.test/", "https://login.test/?rd=http://a%2Fp%3Fx%3D1%26y"),
    ];
    for (url, location) in cases {
        let (proxy, _) = start_sites(vec![site("a", &[AUTH_URL, ("auth-signin", url)])]).await;
        let response = proxy.get("a", "/p?x=1&y").await;
        assert_eq!((response.status.as_u16(), response.header("location")), (302, location));
        assert_eq!(proxy.get_with("a", "/", &[("cookie", "status=403")]).await.status, 403);
    }
}

#[tokio::test]
async fn url_can_name_a_site_of_this_proxy_or_another_host() {
    let external = AuthService::start().await;
    let external_url = format!("http://sso.wild.test:{}/external", external.port);
    let own_host = ("auth-url", "https://$host/oauth2/auth");
    let (proxy, auth) = start_sites(vec![
        site("a", &[own_host]),
        ingress("oauth2", &[], &[("a", "Prefix", "/oauth2", "auth"), ("login", "Prefix", "/", "auth")]),
        site("b", &[("auth-url", "https://login/verify")]),
        site("loop", &[own_host]),
        site("*.wild.test", &[]),
        site("c", &[("auth-url", &external_url)]),
    ])
    .await;
    proxy.handler.resolver.set_address("sso.wild.test", Ipv4Addr::LOCALHOST.into()).await;
    for (host, service, path) in
        [("a", &auth, "/oauth2/auth"), ("b", &auth, "/verify"), ("c", &external, "/external")]
    {
        assert_eq!(proxy.get(host, "/").await.status, 401, "{host}");
        assert!(proxy.get_with(host, "/", &[SESSION]).await.has_line("web"), "{host}");
        assert_eq!(service.last_request().uri, path);
    }
    assert_eq!(proxy.get_with("loop", "/", &[SESSION]).await.status, 500);
}

#[test]
fn certificate_of_an_external_service_is_verified() {
    let external = ("auth-url", "https://sso.example.test/verify");
    for (annotations, expected) in [
        (vec![external], true),
        (vec![external, ("proxy-ssl-verify", "off")], false),
        (vec![("auth-url", "https://auth.shop.svc:80/verify")], false),
    ] {
        let objects = [vec![site("a", &annotations)], service("auth", &[]), service("web", &[])].concat();
        let built = build_routes(&TestObjects(objects), PORTS);
        assert!(built.problems.is_empty(), "{:?}", built.problems);
        let filters = &find_route(&built, 80, "a", "/").unwrap().policy.filters;
        let [RequestFilter::ForwardAuth(auth)] = &filters[..] else { panic!("{filters:?}") };
        let host = auth.backend.as_ref().unwrap().host.as_ref();
        assert_eq!(host.is_some_and(|host| host.verifies_certificate), expected, "{annotations:?}");
    }
}

#[tokio::test]
async fn snippet_passes_a_header_under_another_name() {
    let snippet = "auth_request_set $user $upstream_http_remote_user; proxy_set_header X-User $user;";
    let snippet = ("configuration-snippet", snippet);
    let (proxy, _) = start_sites(vec![site("a", &[AUTH_URL, snippet]), site("open", &[snippet])]).await;
    let headers = [SESSION, ("x-user", "forged")];
    assert!(proxy.get_with("a", "/", &headers).await.has_line("x-user: alice"));
    let response = proxy.get_with("open", "/", &headers).await;
    assert!(response.has_line("web") && !response.body.contains("x-user"), "{response:?}");
}

#[tokio::test]
async fn requests_that_need_no_sign_in_cannot_name_a_user() {
    let (any, challenge) = (("satisfy", "any"), "/.well-known/acme-challenge/token");
    let (lan, other) = (("allowlist-source-range", "127.0.0.0/8"), ("allowlist-source-range", "10.0.0.0/8"));
    let (proxy, _) = start_sites(vec![
        ingress("acme", &[AUTH_URL, IDENTITY], &[("acme", "Exact", challenge, "web")]),
        site("lan", &[AUTH_URL, IDENTITY, any, lan]),
        site("outside", &[AUTH_URL, any, other]),
        site("both", &[AUTH_URL, lan]),
        site("no-list", &[AUTH_URL, any]),
        site("only-list", &[any, other]),
        site("denied", &[AUTH_URL, any, ("denylist-source-range", "127.0.0.1")]),
        site("password", &[("auth-type", "basic"), ("auth-secret", "users"), any, other]),
        secret("users", &[("auth", "me:{PLAIN}x")]),
    ])
    .await;
    for (host, path) in [("acme", challenge), ("lan", "/")] {
        let response = proxy.get_with(host, path, &[("remote-user", "forged")]).await;
        assert!(response.has_line("web") && !response.body.contains("forged"), "{response:?}");
    }
    for (host, anonymous, signed_in) in [
        ("outside", 401, 200),
        ("both", 401, 200),
        ("no-list", 401, 200),
        ("only-list", 403, 403),
        ("denied", 403, 403),
        ("password", 401, 200),
    ] {
        assert_eq!(proxy.get(host, "/").await.status, anonymous, "{host}");
        let credentials = [SESSION, ("authorization", "Basic bWU6eA==")];
        assert_eq!(proxy.get_with(host, "/", &credentials).await.status, signed_in, "{host}");
    }
}

#[test]
fn options_that_could_change_the_decision_are_refused() {
    for option in [
        ("auth-snippet", "if ($request_uri ~ /api) { return 200; }"),
        ("auth-snippet", "proxy_set_header X-Group $group;"),
        ("auth-proxy-set-headers", "shop/headers"),
        ("auth-response-headers", "Remote User"),
    ] {
        let problems = build_routes(&TestObjects(vec![site("a", &[AUTH_URL, option])]), PORTS).problems;
        assert!(problems[0].is_refusal && problems[0].message.contains(option.0), "{problems:?}");
    }
}

#[tokio::test]
async fn default_backend_does_not_replace_a_missing_service() {
    let mut default = ingress("default", &[], &[]);
    default["spec"]["defaultBackend"] =
        serde_json::json!({"service": {"name": "web", "port": {"number": 80}}});
    let admin =
        ingress("a", &[("auth-url", "https://$host/oauth2/auth")], &[("a", "Prefix", "/admin", "web")]);
    let (proxy, _) = start_sites(vec![default, admin]).await;
    assert_eq!(proxy.get("a", "/other").await.status, 200);
    assert_eq!(proxy.get("a", "/admin").await.status, 500);
}

#[tokio::test]
async fn client_cannot_name_a_user_while_the_service_is_switched_off() {
    let mut waived = site("a", &[AUTH_URL, IDENTITY]);
    waived["metadata"]["annotations"]["bramble.io/ignore-annotations"] =
        "nginx.ingress.kubernetes.io/auth-url".into();
    let (proxy, _) = start_sites(vec![waived]).await;
    let response = proxy.get_with("a", "/", &[("remote-user", "forged"), ("remote_user", "forged")]).await;
    assert!(response.has_line("web") && !response.body.contains("forged"), "{response:?}");
}

#[tokio::test]
async fn application_does_not_replace_a_missing_service() {
    for (url, annotations, root_path, root_service, expected) in [
        ("https://$host/oauth2/auth", &[][..], "/", "web", 500),
        ("https://a/oauth2/auth", &[], "/", "web", 500),
        ("https://$host/oauth2/auth", &[("use-regex", "true")], "/(.*)", "web", 500),
        ("https://$host/oauth2/auth", &[], "/", "auth", 401),
        ("https://$host/session", &[], "/session", "web", 200),
    ] {
        let admin = ingress("admin", &[("auth-url", url)], &[("a", "Prefix", "/admin", "web")]);
        let public = ingress("public", annotations, &[("a", "Prefix", root_path, root_service)]);
        let (proxy, _) = start_sites(vec![admin, public]).await;
        assert_eq!(proxy.get("a", "/admin").await.status, expected, "{url} {root_path} {root_service}");
    }
}
