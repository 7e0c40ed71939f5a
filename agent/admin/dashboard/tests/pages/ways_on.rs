//! The pages that remain when something is gone: a pod, a session, or the cluster.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use dashboard::{NodeSetupFacts, OutsideVisitor, answer_without_cluster};
use machine_monitor::{EndedContainer, PodCounters, WorkloadKey};

use crate::workloads::dashboard_with_workloads;
use crate::{TestDashboard, assert_contains, read_text, test_dashboard};

const BROWSER: (&str, &str) = ("accept", "text/html");

fn end_container(dashboard: &TestDashboard, workload: &str) {
    let key = WorkloadKey::new("Deployment", "default", workload);
    let monitor = dashboard.api.machines.borrow().workloads.clone();
    let (memory_bytes, memory_limit_bytes) = (60 << 20, Some(64 << 20));
    monitor.add_counters(&[PodCounters {
        workload: key.clone(),
        memory_bytes,
        memory_limit_bytes,
        ..PodCounters::default()
    }]);
    let [id, node, pod, name, reason] = ["1", "pi-102", "old-pod", "main", "OOMKilled"].map(str::to_owned);
    monitor.add_ended_container(
        &key,
        EndedContainer { id, node, pod, name, reason, exit_code: 137, ..EndedContainer::default() },
    );
}

#[tokio::test(start_paused = true)]
async fn workload_outlives_its_pods_and_its_lines_need_the_permission_for_logs() {
    let dashboard = dashboard_with_workloads();
    for workload in ["shop", "deleted"] {
        end_container(&dashboard, workload);
        let path = format!("/workloads/default/Deployment/{workload}");
        let page = dashboard.get_text(&path).await;
        assert_contains(
            &page,
            &["OOMKilled", "exit code 137", "max 60 MiB, limit 64 MiB", "<line ", "to read the log"],
        );
        assert_contains(&page, &["have not sent it: pi-101."]);
        assert_eq!((page.contains("shop-5d4f9-a"), page.contains("db-0")), (workload == "shop", false));
        assert_contains(
            &dashboard.get_text_as("reader-token", &path).await,
            &["the last lines of old-pod on pi-102"],
        );
        assert_contains(&dashboard.get_text_as("guest-token", &path).await, &["pods/log is forbidden"]);
    }
    assert_contains(
        &dashboard.get_text("/pods/default/shop-5d4f9-a").await,
        &["/workloads/default/Deployment/shop"],
    );
}

#[tokio::test(start_paused = true)]
async fn errors_have_the_layout_and_a_way_on() {
    let dashboard = dashboard_with_workloads();
    end_container(&dashboard, "deleted");
    for (path, code, link) in [
        ("/pods/default/old-pod", 404, "/workloads/default/Deployment/deleted"),
        ("/pods/default/shop-12345-lost", 404, "/workloads/default/Deployment/shop"),
        ("/pods/default/unheard", 404, "/?namespace=default"),
        ("/workloads/default/Deployment/unheard", 404, "/\">Overview"),
        ("/nodes/unheard", 404, "/\">Overview"),
        ("/unheard", 404, "/\">Overview"),
        ("/?sort=%3Cscript%3E", 400, "/\">Overview"),
    ] {
        let response = dashboard.send_request_with(Method::GET, path, &[BROWSER], "").await;
        assert_eq!(response.status(), code, "{path}");
        assert_eq!(response.headers()["content-type"], "text/html; charset=utf-8");
        let page = read_text(response).await;
        assert_contains(&page, &["/live.js", &format!("class=\"button\" href=\"{link}")]);
        assert!(!page.contains("<script>"), "{page}");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_session_looks_ended_on_each_page() {
    let dashboard = test_dashboard();
    let response = dashboard.send_request_with(Method::POST, "/login", &[], "token=reader-token").await;
    let cookie = response.headers()["set-cookie"].to_str().unwrap().to_owned();
    for has_expired in [false, true] {
        dashboard.api.machines.send_modify(|state| state.have_tokens_expired = has_expired);
        tokio::time::sleep(Duration::from_secs(61)).await;
        for path in ["/", "/raft", "/certificates", "/nodes/pi-102", "/pods/default/web-1", "/unheard"] {
            let page = read_text(
                dashboard.send_request_with(Method::GET, path, &[BROWSER, ("cookie", &cookie)], "").await,
            )
            .await;
            assert_eq!(
                (page.contains("Your session has ended"), page.contains("Sign out")),
                (has_expired, !has_expired),
                "{path}"
            );
        }
    }
}

#[tokio::test]
async fn node_without_a_cluster_answers_only_reads_from_home() {
    let answer = |mistakes: &[&str], request: axum::http::request::Builder| {
        let mistakes = mistakes.iter().map(ToString::to_string).collect();
        let facts = NodeSetupFacts {
            name: "node7".into(),
            address: "192.168.1.7".parse().ok(),
            board: Some("Pi 3".into()),
            mistakes,
        };
        answer_without_cluster(facts, &request.body(Body::empty()).unwrap())
    };
    let page = read_text(answer(&[], Request::get("/").header("host", "node7.local:8080"))).await;
    assert_contains(&page, &["node7", "192.168.1.7", "Pi 3", "kube-config enable-master", "/live.js"]);
    let page = read_text(answer(&["Line 2 <b>"], Request::get("/"))).await;
    assert!(page.contains("Line 2 &#60;b&#62;") && !page.contains("enable-master"), "{page}");
    for (request, status) in [
        (Request::get("/style.css"), StatusCode::OK),
        (Request::get("/healthz"), StatusCode::SERVICE_UNAVAILABLE),
        (Request::post("/"), StatusCode::METHOD_NOT_ALLOWED),
        (Request::get("/").header("host", "foreign.example"), StatusCode::FORBIDDEN),
        (Request::get("/").extension(OutsideVisitor), StatusCode::FORBIDDEN),
    ] {
        assert_eq!(answer(&[], request).status(), status);
    }
}
