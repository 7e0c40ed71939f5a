//! Limits, canaries and HSTS.

use std::convert::Infallible;

use bytes::Bytes;
use futures::stream;
use http::Response;
use http_body_util::StreamBody;
use hyper::body::Frame;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Duration, sleep, timeout};

use super::PORTS;
use super::middlewares::site_with_middlewares;
use crate::tests::fixture::{
    TestObjects, TestProxy, build_routes, ingress, service, start_application, start_server,
};

const CANARY: (&str, &str) = ("canary", "true");

fn site(host: &str, annotations: &[(&str, &str)]) -> Value {
    ingress(host, annotations, &[(host, "Prefix", "/", "web")])
}

fn canary(host: &str, annotations: &[(&str, &str)], service: &str) -> Value {
    ingress(&format!("{host}-canary"), &[&[CANARY], annotations].concat(), &[(host, "Prefix", "/", service)])
}

#[tokio::test]
async fn rates_are_limited_for_each_ingress_and_survive_new_tables() {
    let limit = [("limit-rpm", "1"), ("limit-burst-multiplier", "2")];
    let objects = [
        vec![
            site("a", &limit),
            site("b", &limit),
            site("exempt", &[limit[0], ("limit-whitelist", "127.0.0.0/8")]),
        ],
        site_with_middlewares("traefik", &[json!({"rateLimit": {"average": 1, "period": "1h", "burst": 2}})]),
        service("web", &[start_application("web").await]),
    ];
    let proxy = TestProxy::start(objects.concat());
    for (host, expected) in [("a", 3), ("b", 3), ("exempt", 8), ("traefik", 2)] {
        let mut admitted = 0;
        for _ in 0..8 {
            admitted += usize::from(proxy.get(host, "/").await.status == 200);
        }
        assert_eq!(admitted, expected, "{host}");
    }
    proxy.replace_objects(objects.concat());
    let response = proxy.get("a", "/").await;
    assert!(response.status == 429 && !response.header("retry-after").is_empty(), "{response:?}");
}

#[tokio::test]
async fn requests_count_until_their_response_ends() {
    let endless = start_server(|_| async {
        Response::new(StreamBody::new(stream::pending::<Result<Frame<Bytes>, Infallible>>()))
    });
    let rules = [("a", "Prefix", "/", "web"), ("a", "Prefix", "/endless", "endless")];
    let web = ingress("web", &[("limit-connections", "1")], &rules);
    let services = [service("web", &[start_application("web").await]), service("endless", &[endless.await])];
    let proxy = TestProxy::start([vec![web], services.concat()].concat());
    let mut download = TcpStream::connect(proxy.http_address()).await.unwrap();
    download.write_all(b"GET /endless HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    download.read_u8().await.unwrap();
    assert_eq!(proxy.get("a", "/").await.status, 429);
    drop(download);
    let admission = async {
        while proxy.get("a", "/").await.status != 200 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(30), admission).await.expect("the permit is released");
}

#[tokio::test]
async fn canaries_get_requests_by_header_cookie_and_weight() {
    let (header, all) = (("canary-by-header", "X-Canary"), ("canary-weight", "100"));
    let objects = [
        vec![
            canary("a", &[header, ("canary-by-cookie", "beta")], "new"),
            site("a", &[("server-alias", "alias")]),
        ],
        vec![site("value", &[]), canary("value", &[header, ("canary-by-header-value", "v2")], "new")],
        vec![
            site("pattern", &[]),
            canary("pattern", &[header, ("canary-by-header-pattern", "^v[23]$")], "new"),
        ],
        vec![site("all", &[("affinity", "cookie")]), canary("all", &[header, all], "new")],
        vec![site("stopped", &[]), canary("stopped", &[all], "stopped")],
        vec![site("closed", &[("allowlist-source-range", "192.0.2.1")]), canary("closed", &[all], "new")],
        service("web", &[start_application("web").await]),
        service("new", &[start_application("new").await]),
        service("stopped", &[]),
    ];
    let proxy = TestProxy::start(objects.concat());
    let never = proxy.get_with("all", "/", &[("x-canary", "never")]).await;
    let sticky = never.header("set-cookie").split(';').next().unwrap();
    for (host, headers, expected) in [
        ("a", &[][..], "web"),
        ("a", &[("x-canary", "always")], "new"),
        ("alias", &[("x-canary", "other"), ("cookie", "a=b; beta=always")], "new"),
        ("a", &[("x-canary", "never"), ("cookie", "beta=always")], "web"),
        ("value", &[("x-canary", "v2")], "new"),
        ("value", &[("x-canary", "always")], "web"),
        ("pattern", &[("x-canary", "v3")], "new"),
        ("all", &[], "new"),
        ("all", &[("cookie", sticky)], "web"),
        ("stopped", &[], "web"),
    ] {
        assert!(proxy.get_with(host, "/", headers).await.has_line(expected), "{host} {headers:?}");
    }
    assert_eq!(proxy.get("closed", "/").await.status, 403);
}

#[test]
fn canaries_without_effect_are_reported() {
    let protected = canary("a", &[("allowlist-source-range", "192.0.2.1")], "web");
    for (ingresses, expected) in [
        (vec![canary("a", &[], "web")], "no other Ingress"),
        (vec![site("a", &[]), protected], "access rules"),
        (vec![site("a", &[]), canary("a", &[], "web"), canary("a", &[], "web")], "another canary"),
    ] {
        let problems = build_routes(&TestObjects([ingresses, service("web", &[])].concat()), PORTS).problems;
        assert!(problems.len() == 1 && problems[0].message.contains(expected), "{problems:?}");
    }
}

#[tokio::test]
async fn hsts_is_only_sent_with_tls() {
    let objects =
        [vec![site("a.test", &[("hsts-max-age", "60")])], service("web", &[start_application("web").await])];
    let proxy = TestProxy::start_behind_proxy(objects.concat());
    for (scheme, expected) in [("https", "max-age=60"), ("http", "")] {
        let response = proxy.get_with("a.test", "/", &[("x-forwarded-proto", scheme)]).await;
        assert_eq!(response.header("strict-transport-security"), expected);
    }
}
