//! Tests of tokens, sessions and anonymous access.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use dashboard::DashboardConfig;
use tokio::time::{sleep, timeout};

use crate::fake::test_config;
use crate::{read_text, test_dashboard, test_dashboard_with};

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
    let dashboard = test_dashboard_with(DashboardConfig {
        allows_anonymous: tokio::sync::watch::channel(false).1,
        ..test_config()
    });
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
    assert_eq!(status("/changes", &[]).await, 401);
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
    let read_to_end = async |is_open, stays_open| {
        let (setting, allows_anonymous) = tokio::sync::watch::channel(is_open);
        let dashboard = test_dashboard_with(DashboardConfig { allows_anonymous, ..test_config() });
        let mut stream = dashboard.open_event_stream_with(&[("authorization", "Bearer reader-token")]).await;
        setting.send_replace(stays_open);
        let rest = async { while stream.next_signal().await.is_some() {} };
        timeout(Duration::from_secs(600), rest).await
    };
    assert!(read_to_end(false, false).await.is_ok());
    assert!(read_to_end(true, false).await.is_ok());
    assert!(read_to_end(true, true).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn closed_pages_offer_the_home_ca_but_no_list_of_certificates() {
    let allows_anonymous = tokio::sync::watch::channel(false).1;
    let dashboard = test_dashboard_with(DashboardConfig { allows_anonymous, ..test_config() });
    assert_eq!(dashboard.send_request(Method::GET, "/certificates").await.status(), StatusCode::UNAUTHORIZED);
    let download = dashboard.send_request(Method::GET, "/home-ca.crt").await;
    assert_eq!(download.headers()["content-type"], "application/x-x509-ca-cert");
}
