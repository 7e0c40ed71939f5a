//! Tests of the reports of machines: their load, temperature and problems.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use tokio::time::{Instant, sleep};

use crate::fake::node_object;
use crate::{CREATION_TIMESTAMP, assert_contains, test_dashboard};

#[tokio::test(start_paused = true)]
async fn machines_are_shown_with_their_load_and_problems() {
    let dashboard = test_dashboard();
    let page = dashboard.get_text("/").await;
    for text in
        ["Raspberry Pi 4 Model B", "49 °C", "voltage too low", "The power supply is too weak", "<svg "]
    {
        assert!(page.contains(text), "{text} is not on\n{page}");
    }
    assert!(!page.contains("/nodes/pi-101"), "this node does not answer, and has no Node object:\n{page}");
    let node_page = dashboard.get_text("/nodes/pi-100").await;
    assert_eq!(node_page.matches("<svg ").count(), 4, "an hour of four values:\n{node_page}");
    assert!(node_page.contains("1.6 of 3.7 GiB"), "{node_page}");
    assert_eq!(dashboard.send_request(Method::GET, "/nodes/pi-101").await.status(), StatusCode::NOT_FOUND);
    let lost_node = node_object("pi-101", "192.168.1.101", "Unknown", &[], CREATION_TIMESTAMP);
    dashboard.api.put_object("nodes", lost_node);
    sleep(Duration::from_secs(1)).await;
    let node_page = dashboard.get_text("/nodes/pi-101").await;
    assert!(node_page.contains("no longer reports its state"), "{node_page}");
    let page = dashboard.get_text_as("reader-token", "/").await;
    let cards: Vec<&str> = page.split("<article ").skip(1).collect();
    assert_eq!(cards.len(), 3, "{page}");
    assert_contains(cards[1], &["pi-101", "NotReady", "192.168.1.101", "has not reported"]);
    assert_contains(cards[2], &["pi-102", ">Ready<", "49 °C"]);
}

#[tokio::test(start_paused = true)]
async fn metrics_need_only_the_own_machine() {
    let dashboard = test_dashboard();
    dashboard.raft.send_modify(|raft| raft.leader = Some("pi-100".into()));
    let requested_machines = || dashboard.api.machines.borrow().requested_machines.len();
    dashboard.get_text("/metrics").await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(requested_machines(), 1);
    dashboard.get_text("/").await;
    assert_eq!(requested_machines(), 3);
}

#[tokio::test(start_paused = true)]
async fn next_viewer_sees_no_old_reports_of_machines() {
    let dashboard = test_dashboard();
    assert!(dashboard.get_text("/").await.contains("Raspberry Pi 4 Model B"));
    dashboard.api.machines.send_modify(|state| state.are_machines_silent = true);
    sleep(Duration::from_secs(90)).await;
    assert!(!dashboard.get_text("/").await.contains("Raspberry Pi 4 Model B"));
}

#[tokio::test(start_paused = true)]
async fn page_hardly_waits_for_machines_that_are_off() {
    let dashboard = test_dashboard();
    dashboard.api.machines.send_modify(|state| state.are_machines_silent = true);
    let start = Instant::now();
    assert!(dashboard.get_text("/").await.contains("web-1"));
    assert!(start.elapsed() <= Duration::from_millis(250), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn first_json_has_the_faults_of_slow_machines() {
    let dashboard = test_dashboard();
    dashboard.api.machines.send_modify(|state| state.report_delay = Duration::from_millis(600));
    assert_contains(&dashboard.get_text("/api/status").await, &["Node/pi-100/voltage"]);
}

#[tokio::test(start_paused = true)]
async fn leader_of_two_nodes_is_shown_as_the_only_voter() {
    let dashboard = test_dashboard();
    dashboard
        .api
        .put_object("nodes", node_object("pi-100", "192.168.1.100", "True", &[], CREATION_TIMESTAMP));
    assert!(!dashboard.get_text("/").await.contains("the only voter"));
    dashboard.raft.send_modify(|raft| raft.voters.truncate(1));
    assert_contains(&dashboard.get_text("/").await, &["the only voter"]);
}
