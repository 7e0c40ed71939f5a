//! Tests of the pages while the API is unavailable or the cluster has no leader.

use std::time::Duration;

use api_client::testing::{ALL_RESOURCES, RequestFault};
use axum::http::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::fake::pod_object;
use crate::{CREATION_TIMESTAMP, read_text, test_dashboard};

#[tokio::test(start_paused = true)]
async fn last_known_state_is_shown_while_the_api_is_unavailable() {
    let dashboard = test_dashboard();
    let mut stream = dashboard.open_event_stream().await;
    stream.wait_for_section("pods", "web-1").await;
    dashboard.api.set_down(true);
    let banner = stream.wait_for_section("alerts", "class=\"banner").await;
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
        while dashboard.get_text("/").await.contains("class=\"banner") {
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
    for tile in ["Nodes ready", "Pods running"] {
        assert!(page.contains(&format!("<dt>{tile}</dt><dd class=\"name\">unknown")), "{page}");
    }
    assert!(page.contains("/nodes/pi-101"), "the voter that is off is missing:\n{page}");
}

#[tokio::test(start_paused = true)]
async fn pods_are_unknown_if_only_the_nodes_are_listed() {
    let dashboard = test_dashboard();
    dashboard.api.server.set_fault("pods", Some(RequestFault::Status(503)));
    let page = dashboard.get_text("/").await;
    assert!(page.contains("<dt>Pods running</dt><dd class=\"name\">unknown"), "{page}");
    assert!(!page.contains("<dt>Nodes ready</dt><dd class=\"name\">unknown"), "{page}");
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
    let banner = stream.wait_for_section("alerts", "There is no Raft leader").await;
    assert!(banner.contains("The API has been unavailable since"), "{banner}");
    dashboard.raft.send_modify(|raft| raft.leader = Some("pi-101".into()));
    stream.wait_for_section("headline", "pi-101").await;
    let has_recovered = async {
        while stream.wait_for_section("alerts", "").await.contains("banner") {
            stream.next_signal().await;
        }
    };
    timeout(Duration::from_secs(5), has_recovered).await.unwrap();
}
