//! Tests of the stream that signals changes, and of the watches behind the stream.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{WATCH_COUNT, pod_object};
use crate::{CREATION_TIMESTAMP, TestDashboard, test_dashboard};

#[tokio::test(start_paused = true)]
async fn burst_of_changes_causes_one_signal_and_a_write_of_raft_none() {
    let dashboard = test_dashboard();
    let mut stream = dashboard.open_event_stream().await;
    while timeout(Duration::from_secs(10), stream.next_signal()).await.is_ok() {}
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
    assert_eq!(stream.next_signal().await.unwrap(), "data: changed\n\n");
    dashboard.raft.send_modify(|raft| raft.applied = 99_999);
    assert!(timeout(Duration::from_secs(30), stream.next_signal()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn number_of_event_streams_is_limited() {
    let dashboard = test_dashboard();
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(dashboard.open_event_stream().await);
    }
    let response = dashboard.send_request(Method::GET, "/changes").await;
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
async fn streams_end_when_the_agent_stops() {
    let TestDashboard { api, raft, router } = test_dashboard();
    let dashboard = TestDashboard { api, raft: watch::Sender::default(), router };
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("pods", "web-1").await;
    drop(raft);
    while stream.next_signal().await.is_some() {}
}
