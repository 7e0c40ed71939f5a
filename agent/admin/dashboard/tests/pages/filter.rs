//! The filter and the order of the overview, and what the overview shows of a node that is off.

use serde_json::json;

use crate::fake::node_object;
use crate::workloads::dashboard_with_workloads;
use crate::{CREATION_TIMESTAMP, TestDashboard, assert_contains};

/// The claim `db` is on `pi-102`.
fn dashboard_with_all_rows() -> TestDashboard {
    let dashboard = dashboard_with_workloads();
    dashboard.put_local_volume("db", "pi-100");
    dashboard.put("ingresses", "blog", json!({"spec": {"rules": [{"host": "blog.example.org"}]}}));
    dashboard
}

/// Returns the texts between `start` and the next end of an element.
fn texts_after<'a>(page: &'a str, start: &str) -> Vec<&'a str> {
    let main = page.split_once("<main").unwrap().1;
    let rests = main.split(start).skip(1);
    rests
        .filter_map(|rest| Some(rest.split_once('>')?.1.split_once('<')?.0))
        .filter(|text| !text.is_empty())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn each_state_and_name_of_the_page_finds_its_row() {
    let dashboard = dashboard_with_all_rows();
    let page = dashboard.get_text_as("reader-token", "/").await;
    for start in ["class=\"state", "<summary><strong", "scope=\"row\"", "<a href=\"/nodes/"] {
        let texts = texts_after(&page, start);
        assert!(!texts.is_empty(), "{start}");
        for text in texts.into_iter().filter(|text| *text != "Pods without a controller") {
            let path = format!("/?q={}", problems::text::encode_url_component(text));
            let found = dashboard.get_text_as("reader-token", &path).await;
            assert!(texts_after(&found, start).contains(&text), "{text} does not find its row");
        }
    }
    for (query, text) in [("default%2Fshop", "<strong>shop<"), ("192.168.1.102", "href=\"/nodes/pi-102\"")] {
        assert_contains(&dashboard.get_text_as("reader-token", &format!("/?q={query}")).await, &[text]);
    }
    assert!(
        !dashboard.get_text("/?q=192.168.1.102").await.contains("href=\"/nodes/pi-102\""),
        "the address is hidden"
    );
}

#[tokio::test(start_paused = true)]
async fn filter_is_named_first_and_counts_the_problems_that_it_hides() {
    let dashboard = dashboard_with_all_rows();
    let title = |page: &str| page.split("title>").nth(1).unwrap().to_owned();
    let page = dashboard.get_text("/?q=unheard&namespace=home").await;
    let (top, _) = page.split_once("id=\"alerts\"").unwrap();
    assert_contains(top, &["A filter is on: “unheard” in the namespace home.", "It hides "]);
    assert_contains(top, &["/login?next=%2F%3Fq%3Dunheard%26namespace%3Dhome"]);
    assert_eq!(title(&page), title(&dashboard.get_text("/").await));
}

#[tokio::test(start_paused = true)]
async fn workloads_can_be_sorted_by_memory() {
    let dashboard = dashboard_with_workloads();
    let usage = |name, kib| json!({"namespace": "default", "name": name, "usage": {"memoryKib": kib}});
    let pods = [usage("db-0", 300), usage("shop-5d4f9-a", 200), usage("shop-5d4f9-b", 200)];
    dashboard.put_usage_report("pi-102", json!({"pods": pods}));
    let page = dashboard.get_text("/?sort=memory").await;
    let workloads = format!("<main{}", page.split_once("id=\"pods\"").unwrap().1);
    assert_eq!(texts_after(&workloads, "<summary><strong")[..2], ["shop", "db"]);
}

#[tokio::test(start_paused = true)]
async fn nothing_of_a_node_that_is_off_is_green() {
    let dashboard = dashboard_with_all_rows();
    let mut node = node_object("pi-102", "192.168.1.102", "Unknown", &[], CREATION_TIMESTAMP);
    for amounts in ["allocatable", "capacity"] {
        node["status"][amounts] = json!({"example.com/dongle": "1"});
    }
    dashboard.api.put_object("nodes", node);
    let mut viewer = dashboard.open_event_stream().await;
    for (section, text) in
        [("claims", "bad\">Node not ready"), ("devices", "bad\">node not ready"), ("pods", "NodeNotReady")]
    {
        assert!(!viewer.wait_for_section(section, text).await.contains("good"), "{section}");
    }
    let raft = dashboard.get_text("/raft").await;
    assert_contains(
        &raft,
        &["<li class=\"bad\"><strong>pi-101</strong>", "<li class=\"quiet\"><strong>pi-100</strong>"],
    );
}

#[tokio::test(start_paused = true)]
async fn tile_says_how_to_turn_backups_on() {
    let dashboard = dashboard_with_all_rows();
    let mut viewer = dashboard.open_event_stream().await;
    viewer.wait_for_section("headline", "0 / 1 with a backup").await;
    dashboard.api.machines.send_modify(|state| state.ledger.are_backups_off = true);
    viewer.wait_for_section("headline", "Backups are off. <code>kube-config auto-backup enable").await;
}

#[tokio::test(start_paused = true)]
async fn maximum_of_the_day_includes_the_last_hour() {
    let dashboard = dashboard_with_workloads();
    for (period, start) in [("hour", "−1 h"), ("day", "−24 h")] {
        let page = dashboard.get_text(&format!("/nodes/pi-102?period={period}")).await;
        assert_contains(&page, &["CPU <small>max 49 %", start]);
    }
}
