//! Tests of the content, methods and headers of the routes.

use axum::http::{Method, StatusCode};
use compatibility::recorded_interfaces;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fake::{event_object, node_object, pod_object};
use crate::{CREATION_TIMESTAMP, test_dashboard};

const ALL_PATHS: [&str; 9] = [
    "/",
    "/api/status",
    "/changes",
    "/metrics",
    "/healthz",
    "/style.css",
    "/live.js",
    "/icon.svg",
    "/nothing/here",
];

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
    let page = dashboard.get_text_as("reader-token", "/").await;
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
    let expected = "cronjobs daemonsets deployments endpointslices events gateways httproutes ingresses jobs nodes \
        persistentvolumeclaims persistentvolumes pods services statefulsets";
    assert_eq!(resources.join(" "), expected);
}

#[tokio::test(start_paused = true)]
async fn status_json_uses_kubernetes_field_names() {
    let dashboard = test_dashboard();
    let status: Value =
        serde_json::from_str(&dashboard.get_text_as("reader-token", "/api/status").await).unwrap();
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
async fn text_from_the_cluster_is_escaped() {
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
    let pages = [dashboard.get_text("/").await, dashboard.get_text("/raft").await];
    for page in pages {
        assert!(!page.contains("<script>"), "{page}");
        assert!(!page.contains("\" onload=\""), "{page}");
        assert!(!page.contains('\r'), "{page}");
    }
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
async fn problems_come_first_and_are_counted_in_the_title() {
    let dashboard = test_dashboard();
    let page = dashboard.get_text("/").await;
    let count = dashboard.status_items("problems").await.len();
    assert!(page.contains(&format!("<title>({count}) Bramble")), "{page}");
    assert!(page.find("Needs attention") < page.find("Nodes ready"), "{page}");
    assert!(dashboard.get_text("/?namespace=empty").await.contains(&format!("It hides {count} problem")));
}
