//! Tests of the status pages over HTTP, with a fake API server.

// Test helpers may panic, like tests.
#![allow(clippy::unwrap_used)]

mod authentication;
mod event_stream;
#[allow(missing_docs)]
mod fake;
mod machines;
mod objects;
mod outages;
mod private_text;
mod problem_display;
mod problems;
mod routes;
mod sites;
mod updates;
mod usage;
mod workloads;

use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::http::{Method, Request, Response, StatusCode};
use cluster::raft_status::RaftStatus;
use dashboard::DashboardConfig;
use futures::StreamExt;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::sync::watch;
use tower::ServiceExt;

use fake::{FakeApi, node_object, pod_object, test_config, test_raft_status};

const CREATION_TIMESTAMP: &str = "2026-01-01T00:00:00Z";
/// The sections of the page that change while a user views it.
const SECTIONS: [&str; 11] = [
    "alerts", "problems", "headline", "sites", "pods", "nodes", "history", "claims", "devices", "services",
    "events",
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
    let router = dashboard::StatusPages::new(config, api.sources(receiver)).router;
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

    async fn get_text_as(&self, token: &str, path: &str) -> String {
        let authorization = format!("Bearer {token}");
        let response =
            self.send_request_with(Method::GET, path, &[("authorization", &authorization)], "").await;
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
