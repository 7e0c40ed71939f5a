//! Tests of the messages that need a sign-in, and of foreign host names.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::http::{Method, StatusCode};
use dashboard::ConfiguredHostNames;
use problem_kinds::{ObjectFault, ProblemKind};
use serde_json::json;

use crate::fake::{event_object, node_object, pod_object};
use crate::objects::deployment_object;
use crate::{CREATION_TIMESTAMP, TestDashboard, assert_contains, read_text, test_dashboard};

const PATHS: [&str; 7] =
    ["/", "/?q=default", "/api/status", "/metrics", "/pods/default/probe", "/nodes/pi-100", "/nodes/pi-102"];
const SOURCES: [&str; 9] =
    ["probe", "start", "deployment", "ingress", "copy", "other-namespace", "node", "custom", "never"];

/// Each source of text has a secret that begins with `SECRET-`.
fn dashboard_with_secrets() -> TestDashboard {
    let dashboard = test_dashboard();
    let put_pod = |name: &str, phase: &str, state| {
        dashboard.api.put_object("pods", pod_object(name, "pi-102", phase, state, false, CREATION_TIMESTAMP));
    };
    put_pod("probe", "Running", json!({"running": {}}));
    dashboard.put_event("Pod", "probe", "Unhealthy", "SECRET-probe");
    put_pod("start", "Pending", json!({"waiting": {"reason": "StartError", "message": "SECRET-start"}}));
    put_pod("crash", "Running", json!({"terminated": {"exitCode": 1, "message": "SECRET-never"}}));
    let condition = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "SECRET-deployment"});
    dashboard.put("deployments", "app", deployment_object("app", 1, json!({"conditions": [condition]})));
    let mut event = event_object("e", "Warning", "Failed", "SECRET-other-namespace", CREATION_TIMESTAMP);
    event["metadata"]["namespace"] = json!("other");
    dashboard.api.put_object("events", event);
    let mut node = node_object("pi-100", "192.168.1.100", "False", &[], CREATION_TIMESTAMP);
    node["status"]["conditions"][0]["message"] = json!("SECRET-node");
    dashboard.api.put_object("nodes", node);
    dashboard.put_local_volume("db", "pi-100");
    let stored = json!({"volume": "pvc-db", "path": "/v", "kind": {"Directory": {"epoch": 1}}, "problem": "SECRET-copy", "details": {}});
    dashboard.put_usage_report("pi-102", json!({"storedVolumes": [stored]}));
    let faults = [("Ingress", "SECRET-ingress"), ("Certificate", "SECRET-custom")].map(|(kind, detail)| {
        ObjectFault::new(ProblemKind::SiteRefused, kind, "default", &kind.to_lowercase())
            .with_explanation(format!("The {kind} does not work."))
            .with_detail(detail)
    });
    dashboard.api.machines.send_modify(|state| state.object_faults = faults.to_vec());
    dashboard
}

async fn visible_sources(dashboard: &TestDashboard, token: &str) -> Vec<&'static str> {
    let mut text = String::new();
    for path in PATHS {
        text += &dashboard.get_text_as(token, path).await;
    }
    SOURCES.into_iter().filter(|source| text.contains(&format!("SECRET-{source}"))).collect()
}

#[tokio::test(start_paused = true)]
async fn messages_need_a_sign_in() {
    let dashboard = dashboard_with_secrets();
    for path in PATHS {
        let page = dashboard.get_text(path).await;
        assert!(!page.contains("SECRET"), "{path}: {page}");
    }
    for path in ["/", "/pods/default/probe", "/nodes/pi-100"] {
        assert_contains(&dashboard.get_text(path).await, &["Sign in</a> to see messages"]);
    }
    assert!(!test_dashboard().get_text("/").await.contains("to see the messages"));
}

#[tokio::test(start_paused = true)]
async fn user_sees_the_messages_of_the_objects_that_she_may_list() {
    let dashboard = dashboard_with_secrets();
    assert_eq!(visible_sources(&dashboard, "reader-token").await, SOURCES[..8]);
    assert_eq!(visible_sources(&dashboard, "tenant-token").await, SOURCES[..5]);
    for token in ["guest-token", "expired-token"] {
        assert_eq!(visible_sources(&dashboard, token).await, [""; 0], "{token}");
    }
    assert!(!dashboard.get_text_as("reader-token", "/").await.contains("to see the messages"));
    dashboard.api.set_down(true);
    tokio::time::sleep(Duration::from_secs(3700)).await;
    assert!(!dashboard.get_text_as("reader-token", "/").await.contains("SECRET"));
}

#[tokio::test(start_paused = true)]
async fn filter_does_not_search_hidden_messages() {
    let dashboard = dashboard_with_secrets();
    for token in ["expired-token", "tenant-token"] {
        let search = async |guess: &str| {
            let page = dashboard.get_text_as(token, &format!("/?q={guess}")).await.replace(guess, "");
            page.lines().filter(|line| !line.contains("data-now")).collect::<String>()
        };
        assert_eq!(search("SECRET-other").await, search("SECRET-wrong").await, "{token}");
    }
    assert_contains(&dashboard.get_text_as("reader-token", "/?q=secret-other").await, &["SECRET-other"]);
}

#[tokio::test(start_paused = true)]
async fn foreign_host_names_are_refused() {
    let mut dashboard = test_dashboard();
    let names = ConfiguredHostNames(Arc::new(|| vec!["K8s.example.org".into(), "*.vpn.test".into()]));
    dashboard.router = dashboard.router.layer(Extension(names));
    dashboard.put("ingresses", "status", json!({"spec": {"rules": [{"host": "status.example.org"}]}}));
    dashboard.put("services", "status", json!({"spec": {}}));
    dashboard.put("services", "web", json!({"spec": {"selector": {"app": "web"}}}));
    let get = async |path: &str, host: &str| {
        let headers = [("host", host), ("x-forwarded-host", "localhost")];
        dashboard.send_request_with(Method::GET, path, &headers, "").await
    };
    let own_hosts = "192.168.1.102:8080 [fd00::1]:8080 localhost pi-102:8080 Bramble.Local. pi-102.fritz.box \
        status.default status.default.svc.cluster.local k8s.example.org:8080 pi.vpn.test status.example.org";
    for host in own_hosts.split(' ') {
        assert_eq!(get("/", host).await.status(), StatusCode::OK, "{host}");
    }
    let foreign_hosts = "foreign.test:8080 pi-102.foreign.test 192.168.1.102.foreign.test localhost.test \
        example.org a.status.example.org myvpn.test myfritz.box web.default";
    for host in foreign_hosts.split(' ') {
        for path in ["/", "/api/status", "/changes", "/raft", "/nodes/pi-102", "/pods/default/web-1"] {
            assert_eq!(get(path, host).await.status(), StatusCode::FORBIDDEN, "{host}{path}");
        }
    }
    assert_contains(
        &read_text(get("/", "foreign.test:8080").await).await,
        &["add foreign.test to the list spec.statusPage.hostNames"],
    );
    for (token, status) in [("reader-token", 200), ("guest-token", 403), ("expired-token", 403)] {
        let authorization = format!("Bearer {token}");
        let headers = [("host", "foreign.test"), ("authorization", &authorization)];
        assert_eq!(
            dashboard.send_request_with(Method::GET, "/", &headers, "").await.status(),
            status,
            "{token}"
        );
    }
    for path in ["/metrics", "/healthz", "/login"] {
        assert_eq!(get(path, "foreign.test").await.status(), StatusCode::OK, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn versions_and_internal_addresses_need_a_sign_in() {
    let dashboard = crate::test_dashboard();
    let details = ["10.1.2.7", "192.168.1.102", "v1.36.0", "6.12.1"];
    let (mut public_text, mut private_text) = (String::new(), String::new());
    for path in ["/", "/api/status", "/metrics", "/nodes/pi-102", "/pods/default/web-1"] {
        public_text += &dashboard.get_text(path).await;
        private_text += &dashboard.get_text_as("reader-token", path).await;
    }
    assert_contains(&private_text, &details);
    assert!(details.iter().all(|detail| !public_text.contains(detail)), "{public_text}");
    assert!(!dashboard.get_text("/?q=10.1.2.7").await.contains("web-1"));
    assert!(dashboard.get_text_as("reader-token", "/?q=10.1.2.7").await.contains("web-1"));
}
