//! Tests of the health endpoints.

use super::*;

#[tokio::test]
async fn several_health_checks_can_be_excluded() {
    let server = TestApiServer::new().await;
    server.leadership.send_replace(false);
    assert_eq!(server.get("/readyz").await.code, 500);
    assert_eq!(server.get("/readyz?exclude=store&exclude=leader").await.expect_code(200), "ok");
    let report = server.get("/readyz?verbose&exclude=store&exclude=leader").await.expect_code(200);
    let lines = "[+]ping ok\n[+]log ok\n[+]store excluded: ok\n[+]leader excluded: ok\n\
                 [+]agent ok\n[+]pods ok\n[+]poststarthook/bootstrap ok\nreadyz check passed\n";
    assert_eq!(report, lines);
}

#[tokio::test]
async fn report_names_excluded_checks_that_do_not_exist() {
    let server = TestApiServer::new().await;
    // As upstream, any value of `verbose` requests the report.
    let report = server.get("/livez?verbose=false&exclude=kms&exclude=etcd").await.expect_code(200);
    let lines = "[+]ping ok\n[+]log ok\n[+]store ok\n\
                 warn: some health checks cannot be excluded: no matches for \"etcd\",\"kms\"\nlivez check passed\n";
    assert_eq!(report, lines);
    assert_eq!(server.get("/livez?exclude=etcd").await.expect_code(200), "ok");
}

#[tokio::test]
async fn server_whose_store_refuses_writes_is_alive_but_not_ready() {
    let is_full = |check| (check == apiserver::ReadinessCheck::Store).then(|| "the disk is full".to_owned());
    let config =
        ApiServerConfig { readiness: apiserver::ReadinessSource(Arc::new(is_full)), ..Default::default() };
    let store = Arc::new(InMemoryKv::new(4096));
    let server = TestApiServer::with_config(config, store, Arc::new(UnreachableKubelets)).await;
    let report = server.get("/readyz").await.expect_code(500);
    assert!(report.as_str().unwrap().contains("[-]store failed: reason withheld\n"), "{report}");
    assert_eq!(
        server.get("/readyz/store").await.expect_code(500),
        "internal server error: the disk is full\n"
    );
    assert_eq!(server.get("/healthz").await.code, 500);
    assert_eq!(server.get("/livez").await.code, 200);
}
