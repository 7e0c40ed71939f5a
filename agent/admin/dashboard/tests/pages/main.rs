//! Tests of the status pages over HTTP, with a fake API server.

// Test helpers may panic, like tests.
#![allow(clippy::unwrap_used)]

#[allow(missing_docs)]
mod fake;
mod machines;
mod objects;
mod problems;
mod sites;
mod updates;
mod usage;
mod workloads;

use api_client::testing::{ALL_RESOURCES, RequestFault};
use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::http::{Method, Request, Response, StatusCode};
use cluster::raft_status::RaftStatus;
use compatibility::recorded_interfaces;
use dashboard::DashboardConfig;
use fake::{FakeApi, WATCH_COUNT, event_object, node_object, pod_object, test_config, test_raft_status};
use futures::StreamExt;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;

const CREATION_TIMESTAMP: &str = "2026-01-01T00:00:00Z";
/// The sections of the page that change while a user views it.
const SECTIONS: [&str; 10] =
    ["headline", "sites", "problems", "pods", "nodes", "machines", "claims", "devices", "services", "events"];
const ALL_PATHS: [&str; 9] = [
    "/",
    "/api/status",
    "/events",
    "/metrics",
    "/healthz",
    "/style.css",
    "/live.js",
    "/icon.svg",
    "/nothing/here",
];

struct TestDashboard {
    api: FakeApi,
    raft: watch::Sender<RaftStatus>,
    router: Router,
}

fn test_dashboard() -> TestDashboard {
    test_dashboard_with(test_config())
}

fn test_dashboard_with(config: DashboardConfig) -> TestDashboard {
    let api = FakeApi::default();
    api.put_object("nodes", node_object("pi-102", "192.168.1.102", "True", &["master"], CREATION_TIMESTAMP));
    api.put_object(
        "pods",
        pod_object("web-1", "pi-102", "Running", json!({ "running": {} }), true, CREATION_TIMESTAMP),
    );
    let (sender, receiver) = watch::channel(test_raft_status());
    let router = dashboard::dashboard_router(config, api.sources(receiver));
    TestDashboard { api, raft: sender, router }
}

impl TestDashboard {
    async fn send_request(&self, method: Method, path: &str) -> Response<Body> {
        self.send_request_with(method, path, &[], "").await
    }

    async fn send_request_with(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Response<Body> {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.router.clone().oneshot(request.body(Body::from(body.to_owned())).unwrap()).await.unwrap()
    }

    async fn get_text(&self, path: &str) -> String {
        let response = self.send_request(Method::GET, path).await;
        assert_eq!(response.status(), StatusCode::OK, "{path}");
        read_text(response).await
    }

    async fn open_event_stream(&self) -> SseClient {
        self.open_event_stream_with(&[]).await
    }

    async fn open_event_stream_with(&self, headers: &[(&str, &str)]) -> SseClient {
        let response = self.send_request_with(Method::GET, "/events", headers, "").await;
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        SseClient { body: response.into_body().into_data_stream(), buffer: String::new() }
    }
}

async fn read_text(response: Response<Body>) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

#[track_caller]
fn assert_contains(page: &str, texts: &[&str]) {
    for text in texts {
        assert!(page.contains(text), "{text} is not on\n{page}");
    }
}

struct SseClient {
    body: BodyDataStream,
    buffer: String,
}

impl SseClient {
    /// Returns the id and the HTML of the next pushed section. Returns `None` at the end of the stream.
    async fn next_section(&mut self) -> Option<(String, String)> {
        loop {
            if let Some((frame, rest)) = self.buffer.split_once("\n\n") {
                let (frame, rest) = (frame.to_owned(), rest.to_owned());
                self.buffer = rest;
                if let Some((name, html)) = parse_event(&frame) {
                    return Some((name, html));
                }
                continue;
            }
            let chunk = self.body.next().await?.unwrap();
            self.buffer.push_str(std::str::from_utf8(&chunk).unwrap());
        }
    }

    /// Waits until this section is pushed with this text. Returns its HTML.
    async fn wait_for_section(&mut self, name: &str, text: &str) -> String {
        while let Some((section, html)) = self.next_section().await {
            if section == name && html.contains(text) {
                return html;
            }
        }
        panic!("the stream ended before {name} said {text}");
    }
}

/// Parses a server-sent event. Returns `None` for a comment.
fn parse_event(frame: &str) -> Option<(String, String)> {
    let name = frame.lines().find_map(|line| line.strip_prefix("event: "))?.to_owned();
    let is_valid = frame
        .lines()
        .all(|line| line.starts_with("event: ") || line.starts_with("data: ") || line == "data:");
    assert!(is_valid, "a line escaped from its field: {frame}");
    let data: Vec<&str> = frame.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
    assert!(!data.is_empty(), "browsers ignore this event, because it has no data: {frame}");
    Some((name, data.join("\n")))
}

#[tokio::test(start_paused = true)]
async fn the_page_shows_the_cluster() {
    let dashboard = test_dashboard();
    dashboard.api.put_object(
        "services",
        json!({ "metadata": { "namespace": "default", "name": "kubernetes" },
        "spec": { "clusterIP": "10.0.0.1", "ports": [{ "port": 443 }] } }),
    );
    dashboard.api.put_object(
        "events",
        event_object("e1", "Warning", "BackOff", "Back-off restarting", CREATION_TIMESTAMP),
    );
    let page = dashboard.get_text("/").await;
    for text in [
        "pi-102",
        "192.168.1.102",
        "master",
        "3.7 GiB",
        "web-1",
        "10.0.0.1",
        "443/TCP",
        "BackOff",
        "<noscript><meta http-equiv=\"refresh\" content=\"60\"></noscript>",
        "<main id=\"main\">",
        "scope=\"col\"",
    ] {
        assert!(page.contains(text), "{text} is not on\n{page}");
    }
    assert!(!page.contains("class=\"banner\""), "{page}");
}

#[tokio::test(start_paused = true)]
async fn routes_of_earlier_versions_are_served() {
    let dashboard = test_dashboard();
    for (path, methods) in recorded_interfaces::recorded_routes("status-pages") {
        for method in methods {
            let method: Method = method.parse().unwrap();
            // Only the forms to sign in and out use POST, and both redirect to a page.
            let (form, expected_status) = match method {
                Method::POST => ("token=reader-token", StatusCode::SEE_OTHER),
                _ => ("", StatusCode::OK),
            };
            let status = dashboard.send_request_with(method.clone(), &path, &[], form).await.status();
            if status != expected_status {
                recorded_interfaces::fail_incompatible(format_args!(
                    "the status pages answer {status} to {method} {path}"
                ));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_known_kinds_are_read_and_no_environment_is_shown() {
    let dashboard = test_dashboard();
    for path in ["/", "/api/status", "/metrics"] {
        assert!(!dashboard.get_text(path).await.contains("hunter2"), "{path}");
    }
    let resources: Vec<String> =
        dashboard.api.server.lock_state().requested_resources.iter().cloned().collect();
    let expected = "daemonsets deployments endpointslices events gateways httproutes ingresses jobs nodes \
        persistentvolumeclaims persistentvolumes pods services statefulsets";
    assert_eq!(resources.join(" "), expected);
}

#[tokio::test(start_paused = true)]
async fn status_json_uses_kubernetes_field_names() {
    let dashboard = test_dashboard();
    let status: Value = serde_json::from_str(&dashboard.get_text("/api/status").await).unwrap();
    let pod = &status["pods"]["items"][0];
    assert_eq!(pod["podIP"], "10.1.2.7");
    assert_eq!((&pod["nodeName"], &pod["creationTimestamp"]), (&json!("pi-102"), &json!(CREATION_TIMESTAMP)));
    assert_eq!(status["raft"]["lastIndex"], 1842);
    assert_eq!(status["headline"]["nodesReady"], 1);
    assert_eq!(status["headline"]["away"], Value::Null);
}

#[tokio::test(start_paused = true)]
async fn metrics_and_health_are_served() {
    let dashboard = test_dashboard();
    let metrics = dashboard.get_text("/metrics").await;
    for line in [
        "bramble_nodes_ready 1",
        "bramble_pods{phase=\"Running\"} 1",
        "bramble_raft_applied_index 1841",
        "node_thermal_zone_temp 48.7",
        "component_up 1",
    ] {
        assert!(metrics.lines().any(|l| l == line), "{line} is not in\n{metrics}");
    }
    assert_eq!(dashboard.get_text("/healthz").await, "ok\n");
}

#[tokio::test(start_paused = true)]
async fn all_methods_except_get_and_head_are_rejected() {
    let dashboard = test_dashboard();
    for path in ALL_PATHS {
        for method in
            [Method::POST, Method::PUT, Method::PATCH, Method::DELETE, Method::OPTIONS, Method::TRACE]
        {
            let response = dashboard.send_request(method.clone(), path).await;
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{method} {path}");
            assert_eq!(response.headers()["allow"], "GET, HEAD");
        }
    }
    let head = dashboard.send_request(Method::HEAD, "/").await;
    assert_eq!(head.status(), StatusCode::OK);
    assert!(head.into_body().collect().await.unwrap().to_bytes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn all_responses_have_security_headers() {
    let dashboard = test_dashboard();
    for (method, path) in ALL_PATHS.iter().flat_map(|path| [(Method::GET, path), (Method::POST, path)]) {
        let response = dashboard.send_request(method, path).await;
        let headers = response.headers();
        assert!(
            headers["content-security-policy"].to_str().unwrap().starts_with("default-src 'self';"),
            "{path}"
        );
        assert_eq!(headers["x-content-type-options"], "nosniff");
        assert_eq!(headers["referrer-policy"], "no-referrer");
        assert_eq!(headers["cache-control"], "no-store");
    }
    assert_eq!(dashboard.send_request(Method::GET, "/nothing/here").await.status(), StatusCode::NOT_FOUND);
}

#[tokio::test(start_paused = true)]
async fn text_from_the_cluster_is_escaped_on_the_page_and_in_the_event_stream() {
    let dashboard = test_dashboard();
    let attack = "</td><script>alert(1)</script>\r\nevent: raft\r\ndata: \"owned'&";
    let mut hostile = pod_object(
        attack,
        attack,
        attack,
        json!({ "waiting": { "reason": attack } }),
        false,
        CREATION_TIMESTAMP,
    );
    hostile["status"]["podIP"] = json!(attack);
    dashboard.api.put_object("pods", hostile);
    dashboard.api.put_object(
        "nodes",
        node_object(&format!("\" onload=\"x{attack}"), attack, "True", &[attack], CREATION_TIMESTAMP),
    );
    dashboard.api.put_object("events", event_object("e", attack, attack, attack, CREATION_TIMESTAMP));
    dashboard.raft.send_modify(|raft| {
        raft.leader = Some(attack.into());
        raft.voters.push(attack.into());
        raft.disk_error = Some(attack.into());
    });
    let mut pages = vec![dashboard.get_text("/").await, dashboard.get_text("/raft").await];
    let mut stream = dashboard.open_event_stream().await;
    for _ in 0..SECTIONS.len() {
        pages.push(stream.next_section().await.unwrap().1);
    }
    for page in pages {
        assert!(!page.contains("<script>"), "{page}");
        assert!(!page.contains("\" onload=\""), "{page}");
        assert!(!page.contains('\r'), "{page}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_changed_section_is_pushed() {
    let dashboard = test_dashboard();
    let mut stream = dashboard.open_event_stream().await;
    let mut section_names = Vec::new();
    for _ in 0..SECTIONS.len() {
        section_names.push(stream.next_section().await.unwrap().0);
    }
    assert_eq!(section_names, SECTIONS);
    dashboard.api.put_object("services", json!({ "metadata": { "namespace": "default", "name": "fresh" } }));
    let (name, html) = stream.next_section().await.unwrap();
    assert_eq!(name, "services");
    assert!(html.contains("fresh"));
    dashboard.raft.send_modify(|raft| raft.applied = 99_999);
    assert!(
        timeout(Duration::from_secs(30), stream.next_section()).await.is_err(),
        "a write is not a change"
    );
    assert_contains(&dashboard.get_text("/raft").await, &["99999", "term 4"]);
    dashboard.raft.send_modify(|raft| raft.disk_error = Some("no space left".into()));
    stream.wait_for_section("headline", "no space left").await;
}

#[tokio::test(start_paused = true)]
async fn burst_of_changes_causes_one_push() {
    let dashboard = test_dashboard();
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("pods", "web-1").await;
    for index in 0..100 {
        dashboard.api.put_object(
            "pods",
            pod_object(
                &format!("burst-{index}"),
                "pi-102",
                "Running",
                json!({ "running": {} }),
                true,
                CREATION_TIMESTAMP,
            ),
        );
    }
    let mut pushes = 0;
    let deadline = Instant::now() + Duration::from_secs(10);
    while let Ok(Some((name, _))) = tokio::time::timeout_at(deadline, stream.next_section()).await {
        pushes += usize::from(name == "pods");
    }
    assert_eq!(pushes, 1);
}

#[tokio::test(start_paused = true)]
async fn number_of_event_streams_is_limited() {
    let dashboard = test_dashboard();
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(dashboard.open_event_stream().await);
    }
    let response = dashboard.send_request(Method::GET, "/events").await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()["retry-after"], "30");
    assert_eq!(
        dashboard.send_request(Method::GET, "/").await.status(),
        StatusCode::OK,
        "pages are still served"
    );
    streams.pop();
    dashboard.open_event_stream().await.wait_for_section("nodes", "pi-102").await;
}

#[tokio::test(start_paused = true)]
async fn watches_begin_with_the_first_viewer_and_end_more_than_a_minute_after_the_last() {
    let dashboard = test_dashboard();
    assert_eq!(dashboard.api.server.lock_state().requested_resources.len(), 0);
    let stream = dashboard.open_event_stream().await;
    dashboard.api.wait_for_open_watches(WATCH_COUNT).await;
    sleep(Duration::from_secs(90)).await;
    assert_eq!(dashboard.api.server.watch_count(), WATCH_COUNT);
    drop(stream);
    let leave_time = Instant::now();
    dashboard.api.wait_for_open_watches(0).await;
    assert!((74..=76).contains(&leave_time.elapsed().as_secs()), "{:?}", leave_time.elapsed());
    let page = dashboard.get_text("/").await;
    assert!(page.contains("web-1") && !page.contains("class=\"banner\""), "{page}");
    dashboard.api.wait_for_open_watches(WATCH_COUNT).await;
}

#[tokio::test(start_paused = true)]
async fn last_known_state_is_shown_while_the_api_is_unavailable() {
    let dashboard = test_dashboard();
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("pods", "web-1").await;
    dashboard.api.set_down(true);
    let banner = stream.wait_for_section("headline", "class=\"banner\"").await;
    assert!(banner.contains("The API has been unavailable since"), "{banner}");
    assert!(banner.contains("The API answers 503 Refused."), "{banner}");
    let page = dashboard.get_text("/").await;
    assert!(page.contains("web-1") && page.contains("The API has been unavailable since"), "{page}");
    dashboard.api.put_object(
        "pods",
        pod_object("web-2", "pi-102", "Running", json!({ "running": {} }), true, CREATION_TIMESTAMP),
    );
    dashboard.api.set_down(false);
    stream.wait_for_section("pods", "web-2").await;
    // The other kinds recover later, each after its own retry delay.
    let is_back = async {
        while dashboard.get_text("/").await.contains("class=\"banner\"") {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(10), is_back).await.expect("the banner disappears");
}

#[tokio::test(start_paused = true)]
async fn page_reports_an_unavailable_api_within_seconds() {
    let dashboard = test_dashboard();
    dashboard.api.set_down(true);
    let start = Instant::now();
    let page = dashboard.get_text("/").await;
    assert!(start.elapsed() <= Duration::from_secs(2));
    assert!(page.contains("has no data about the cluster yet"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn pages_of_pods_and_nodes_are_unavailable_until_these_are_listed() {
    let dashboard = test_dashboard();
    dashboard.api.server.set_fault(ALL_RESOURCES, Some(RequestFault::NoResponse));
    let response = dashboard.send_request(Method::GET, "/pods/default/web-1").await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()["retry-after"], "5");
    assert!(read_text(response).await.contains("not available yet"));
    let response = dashboard.send_request(Method::GET, "/nodes/node9").await;
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    dashboard.api.server.set_fault(ALL_RESOURCES, None);
    assert!(dashboard.get_text("/pods/default/web-1").await.contains("web-1"));
    let response = dashboard.send_request(Method::GET, "/pods/default/missing").await;
    assert_eq!(response.status(), StatusCode::NOT_FOUND);
}

#[tokio::test(start_paused = true)]
async fn page_reports_a_lost_leader() {
    let dashboard = test_dashboard();
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("headline", "pi-102").await;
    dashboard.raft.send_modify(|raft| raft.leader = None);
    let banner = stream.wait_for_section("headline", "There is no Raft leader").await;
    assert!(banner.contains("The API has been unavailable since"), "{banner}");
    dashboard.raft.send_modify(|raft| raft.leader = Some("pi-101".into()));
    let headline = stream.wait_for_section("headline", "pi-101").await;
    assert!(!headline.contains("banner"), "{headline}");
}

#[tokio::test(start_paused = true)]
async fn page_of_a_large_cluster_is_small() {
    let dashboard = test_dashboard();
    for index in 0..600 {
        let (name, state) = (format!("web-5d4f9c{index}"), json!({ "running": {} }));
        let pod = pod_object(&name, "pi-102", "Running", state, true, CREATION_TIMESTAMP);
        dashboard.api.put_object("pods", pod);
    }
    let mut size = 0;
    for path in ["/", "/style.css", "/live.js", "/icon.svg"] {
        let headers = [("accept-encoding", "gzip, deflate")];
        let response = dashboard.send_request_with(Method::GET, path, &headers, "").await;
        size += response.into_body().collect().await.unwrap().to_bytes().len();
    }
    assert!(size < 50_000, "{size} bytes");
    let small_size = test_dashboard().get_text("/").await.len();
    assert!(small_size < 25_000, "{small_size} bytes without compression");
}

#[tokio::test(start_paused = true)]
async fn log_needs_a_token_that_the_api_accepts() {
    let dashboard = test_dashboard();
    let path = "/pods/default/web-1";
    let page = dashboard.get_text(path).await;
    assert!(page.contains("href=\"/login?next=%2Fpods%2Fdefault%2Fweb-1\""), "{page}");
    let get_with_token = async |path: &str, token: &str| {
        let authorization = format!("Bearer {token}");
        let headers = [("authorization", authorization.as_str())];
        read_text(dashboard.send_request_with(Method::GET, path, &headers, "").await).await
    };
    let page = get_with_token(path, "reader-token").await;
    assert!(page.contains("web-1 c previous=false"), "{page}");
    assert!(page.contains("alert(1)") && !page.contains("<script>alert"), "{page}");
    let page = get_with_token(&format!("{path}?container=c&previous=true"), "reader-token").await;
    assert!(page.contains("web-1 c previous=true"), "{page}");
    let page = get_with_token(path, "guest-token").await;
    assert!(page.contains("is forbidden") && !page.contains("previous="), "{page}");
    let page = get_with_token(path, "expired-token").await;
    assert!(page.contains("to read the log") && !page.contains("previous="), "{page}");
    let response = dashboard.send_request(Method::GET, "/pods/default/missing").await;
    assert_eq!(response.status(), StatusCode::NOT_FOUND);
}

#[tokio::test(start_paused = true)]
async fn sign_in_starts_a_session_without_storing_the_token_in_the_browser() {
    let dashboard = test_dashboard();
    let sign_in = async |token: &str| {
        let form = format!("token={token}&next=%2Fpods%2Fdefault%2Fweb-1");
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        dashboard.send_request_with(Method::POST, "/login", &headers, &form).await
    };
    let response = sign_in("reader-token").await;
    assert_eq!(response.status(), StatusCode::SEE_OTHER);
    assert_eq!(response.headers()["location"], "/pods/default/web-1");
    let cookie = response.headers()["set-cookie"].to_str().unwrap();
    assert!(cookie.starts_with("bramble-session=") && !cookie.contains("reader-token"), "{cookie}");
    let session = [("cookie", cookie.split(';').next().unwrap())];
    let get_pod_page = async || {
        let path = "/pods/default/web-1";
        read_text(dashboard.send_request_with(Method::GET, path, &session, "").await).await
    };
    assert!(get_pod_page().await.contains("web-1 c previous=false"));
    let failure = sign_in("unknown-token").await;
    assert!(failure.headers().get("set-cookie").is_none());
    let page = read_text(failure).await;
    assert!(page.contains("does not know this token") && !page.contains("unknown-token"), "{page}");
    let sign_out = dashboard.send_request_with(Method::POST, "/logout", &session, "").await;
    assert!(sign_out.headers()["set-cookie"].to_str().unwrap().contains("Max-Age=0"));
    assert!(get_pod_page().await.contains("to read the log"));
}

#[tokio::test(start_paused = true)]
async fn token_is_requested_without_encryption_only_after_the_user_chose_that() {
    const TOKEN_FIELD: &str = r#"name="token""#;
    let dashboard = test_dashboard();
    let get_page = async |path: &str, header: (&str, &str)| {
        read_text(dashboard.send_request_with(Method::GET, path, &[header], "").await).await
    };
    let host = ("host", "pi.local:8080");
    let page = get_page("/login?next=/nodes/a", host).await;
    assert!(!page.contains(TOKEN_FIELD), "{page}");
    assert!(page.contains(r#"href="https://pi.local:8080/login?next=%2Fnodes%2Fa""#), "{page}");
    assert!(page.contains(r#"href="/login?unencrypted=true&amp;next=%2Fnodes%2Fa""#), "{page}");
    let page = get_page("/login?unencrypted=true", host).await;
    assert!(page.contains(TOKEN_FIELD) && page.contains("is not encrypted"), "{page}");
    assert!(get_page("/login", ("x-forwarded-proto", "https")).await.contains(TOKEN_FIELD));
}

#[tokio::test(start_paused = true)]
async fn anonymous_access_can_be_disabled() {
    let dashboard = test_dashboard_with(DashboardConfig { allows_anonymous: false, ..test_config() });
    let status = async |path: &str, headers: &[(&str, &str)]| {
        let response = dashboard.send_request_with(Method::GET, path, headers, "").await;
        response.status().as_u16()
    };
    let (reader, guest) = (("authorization", "Bearer reader-token"), ("authorization", "Bearer guest-token"));
    for path in ["/", "/?q=web", "/api/status", "/metrics", "/pods/default/web-1", "/nodes/pi-102", "/raft"] {
        assert_eq!(status(path, &[]).await, 401, "{path}");
        assert_eq!(status(path, &[guest]).await, 401, "{path}");
        assert_eq!(status(path, &[("accept", "text/html")]).await, 303, "{path}");
        assert_eq!(status(path, &[reader]).await, 200, "{path}");
    }
    assert_eq!(status("/events", &[]).await, 401);
    for path in ["/healthz", "/login", "/style.css"] {
        assert_eq!(status(path, &[]).await, 200, "{path}");
    }
    // Users who have seen the pages before can use them while the API is down.
    dashboard.api.set_down(true);
    sleep(Duration::from_secs(600)).await;
    assert_eq!(status("/", &[reader]).await, 200);
    assert_eq!(status("/", &[guest]).await, 503);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(status("/", &[reader]).await, 503);
}

#[tokio::test(start_paused = true)]
async fn stream_that_needs_a_token_ends_after_some_minutes() {
    let read_to_end = async |allows_anonymous| {
        let dashboard = test_dashboard_with(DashboardConfig { allows_anonymous, ..test_config() });
        let mut stream = dashboard.open_event_stream_with(&[("authorization", "Bearer reader-token")]).await;
        let rest = async { while stream.next_section().await.is_some() {} };
        timeout(Duration::from_secs(600), rest).await
    };
    assert!(read_to_end(false).await.is_ok());
    assert!(read_to_end(true).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn streams_end_when_the_agent_stops() {
    let TestDashboard { api, raft, router } = test_dashboard();
    let dashboard = TestDashboard { api, raft: watch::Sender::default(), router };
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("events", "").await;
    drop(raft);
    while stream.next_section().await.is_some() {}
}
