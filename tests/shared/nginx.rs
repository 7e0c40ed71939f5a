//! Requests to pods with the image `luxas/nginx-test`.

use tests::TestCluster;

/// For a request that has to succeed. The time limit only ends a request that hangs.
pub const CURL: &str = "curl -fsS --max-time 180";
/// The page of the image `luxas/nginx-test`.
const NGINX_PAGE: &str = "<p>WELCOME TO NGINX</p>";

/// Requests a page once, from a node or from `lan`.
#[track_caller]
pub fn assert_nginx_answers(cluster: &TestCluster, client: impl std::fmt::Display, url: &str) {
    assert_eq!(cluster.run(&client, &format!("{CURL} {url}")).trim(), NGINX_PAGE, "{client} -> {url}");
}

/// Requests a page once, from a pod that has curl.
#[track_caller]
pub fn assert_nginx_answers_pod(cluster: &TestCluster, pod: &str, url: &str) {
    let page = cluster.run(1, &format!("kubectl exec {pod} -- {CURL} {url}"));
    assert_eq!(page.trim(), NGINX_PAGE, "{pod} -> {url}");
}
