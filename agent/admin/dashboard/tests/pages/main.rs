//! Tests of the status pages over HTTP, with a fake API server.

// Test helpers may panic, like tests.
#![allow(clippy::unwrap_used)]

mod authentication;
mod event_stream;
#[allow(missing_docs)]
mod fake;
mod filter;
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
mod ways_on;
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

    async fn open_event_stream(&self) -> PageViewer {
        self.open_event_stream_with(&[]).await
    }

    async fn open_event_stream_with(&self, headers: &[(&str, &str)]) -> PageViewer {
        let response = self.send_request_with(Method::GET, "/changes", headers, "").await;
        assert_eq!(response.status(), StatusCode::OK);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        PageViewer { signals: response.into_body().into_data_stream(), router: self.router.clone() }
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

/// Follows the overview as `live.js` does.
struct PageViewer {
    signals: BodyDataStream,
    router: Router,
}

impl PageViewer {
    /// Returns `None` at the end of the stream.
    async fn next_signal(&mut self) -> Option<String> {
        loop {
            let frame = String::from_utf8(self.signals.next().await?.unwrap().to_vec()).unwrap();
            if !frame.starts_with(':') {
                return Some(frame);
            }
        }
    }

    /// Waits until the section with this id has this text. Returns its HTML.
    async fn wait_for_section(&mut self, id: &str, text: &str) -> String {
        let mut html = String::new();
        for _ in 0..100 {
            let page =
                read_text(self.router.clone().oneshot(Request::new(Body::empty())).await.unwrap()).await;
            let (_, rest) = page.split_once(&format!(" id=\"{id}\"")).unwrap();
            html = rest.split("<section").next().unwrap().to_owned();
            if html.contains(text) {
                return html;
            }
            let _ = tokio::time::timeout(std::time::Duration::from_secs(5), self.next_signal()).await;
        }
        panic!("{text} is not in {html}");
    }
}
