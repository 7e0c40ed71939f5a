//! The cluster orders certificates from pebble, which validates the challenges and rejects half of the nonces.

mod dns_providers;
mod entitlement;
pub(crate) mod internet;
mod lifecycle;
pub(crate) mod sites;
mod wildcard;

use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tests::TestCluster;

use self::internet::{DIRECTORY_URL, LabInternet, enable_command};
use self::sites::{CLUSTER_ISSUER, apply_objects, in_namespace, site, wait_until_listed};
use super::start_web_pod;

const DAY: i64 = 24 * 3600;

#[test]
fn site_gets_a_certificate_only_after_consent() {
    let cluster = &TestCluster::start("acme", "--nodes 1");
    let internet = LabInternet::start(cluster, "");
    apply_objects(cluster, &[site("shop", &[CLUSTER_ISSUER])]);
    check_nothing_is_sent_without_consent(internet);

    internet.enable("");
    internet.wait_for_certificate(1, "shop");
    assert_eq!(cluster.run("lan", &internet.curl(1, "https://shop.example.test/")), "web\n");
    assert_eq!(cluster.api::<Secret>().get("shop-tls").type_.as_deref(), Some("kubernetes.io/tls"));
    // ARI asks for the renewal 40 days before the expiry. A third of the lifetime would be 30 days.
    let listed = wait_until_listed(cluster, "shop.example.test", |entry| {
        entry
            .expires_at
            .zip(entry.renews_at)
            .is_some_and(|(expiry, renewal)| (38..42).contains(&((expiry - renewal) / DAY)))
    });
    assert_eq!((listed.issuer.display_name(), &listed.failure), ("ca.test:14000", &None));
    internet.assert_orders(&["shop"]);
    assert!(
        internet.read("queries.log").contains("ca.test"),
        "the log can show a request before the consent"
    );
    check_proxies_and_lagging_ca(internet);
    check_recreated_namespace(internet);
}

/// The proxy of `internet.py` leads the CA's requests for these two names to the HTTPS port.
fn check_proxies_and_lagging_ca(internet: LabInternet<'_>) {
    let names = ["tunnel", "always-https"];
    internet.set_fault("lagging", true);
    apply_objects(internet.cluster, &names.map(|name| site(name, &[])));
    for name in names {
        let listed = wait_until_listed(internet.cluster, &format!("{name}.example.test"), |entry| {
            entry.expires_at.is_some() || entry.failure.is_some()
        });
        assert_eq!(listed.failure, None);
        internet.wait_for_certificate(1, name);
    }
    internet.end_fault("lagging");
    assert!(internet.requests().iter().any(|request| request.step == "certificate" && request.status == 404));
    internet.assert_orders(&["shop", "tunnel", "always-https"]);
}

fn check_recreated_namespace(internet: LabInternet<'_>) {
    let cluster = internet.cluster;
    let create_site = || {
        cluster.run(1, "kubectl create namespace blog");
        apply_objects(cluster, &[in_namespace(site("blog", &[]), "blog")]);
        cluster.wait_for_success(1, "kubectl -n blog get secret blog-tls");
        cluster.api::<Secret>().in_namespace("blog").get("blog-tls").data
    };
    let first = create_site();
    let serial = internet.wait_for_certificate(1, "blog");
    cluster.run(1, "kubectl delete namespace blog");
    assert!(create_site() == first, "the new namespace has another certificate");
    internet.assert_orders(&["shop", "tunnel", "always-https", "blog"]);

    cluster.run(1, "kubectl -n blog delete secret blog-tls");
    internet.wait_for_renewal(1, "blog", &serial);
}

fn check_nothing_is_sent_without_consent(internet: LabInternet<'_>) {
    let cluster = internet.cluster;
    let error = cluster.expect_failure(1, &enable_command());
    assert!(error.contains("--agree-to-terms"), "{error}");
    let patch = |is_enabled: bool| {
        let acme = json!({"enabled": is_enabled, "agreeToTerms": false, "domains": ["example.test"],
            "directory": DIRECTORY_URL, "directoryCa": internet.read("server-ca.crt")});
        let settings = json!({"spec": {"certificates": {"acme": acme}}});
        format!("kubectl patch clustersettings cluster --type merge -p '{settings}'")
    };
    cluster.wait_for_success(1, &patch(false));
    let error = cluster.expect_failure(1, &patch(true));
    assert!(error.contains("agreeToTerms"), "{error}");
    // The start of a pod takes longer than the first request of an order.
    start_web_pod(cluster);
    assert!(internet.requests().is_empty(), "{:?}", internet.requests());
    let queries = internet.read("queries.log");
    for query in queries.lines().filter(|line| line.contains("query[")) {
        assert!(!query.contains(".test") && !query.contains("letsencrypt"), "{query}");
    }
}
