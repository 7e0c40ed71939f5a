//! One wildcard through RFC 2136, from a CA that requires an external account.

use certificate_rules::CertificateFailureCause;
use tests::TestCluster;

use super::internet::{LabInternet, RESOLVER, rfc2136_options};
use super::sites::{CLUSTER_ISSUER, apply_objects, in_namespace, secret_names, site, wait_for_failure};

#[test]
#[ignore = "slow: hack/test --release"]
fn wildcard_serves_sites_that_the_ca_cannot_reach() {
    let cluster = &TestCluster::start("acme-dns", "--nodes 1");
    let internet = LabInternet::start(cluster, "--external-account");
    internet.forward_port_80(None);
    internet.update_dns("add _acme-challenge.example.test CNAME home.challenges.test");
    internet.update_dns("add home.challenges.test TXT of-another-client");
    let query = "dig +short _acme-challenge.example.test TXT";
    let records = "home.challenges.test.\n\"of-another-client\"";
    assert_eq!(cluster.run(1, query), "", "the home resolver hides the public records");

    cluster.run(1, "kubectl create namespace guest");
    let guest = in_namespace(site("guest", &[CLUSTER_ISSUER]), "guest");
    apply_objects(cluster, &[site("shop", &[]), site("two.labels", &[]), guest]);
    internet.enable(&format!("--wildcard {}", rfc2136_options("acme")));
    wait_for_failure(cluster, "*.example.test", CertificateFailureCause::AccountRefused);
    let bind_account = "kube-config certificates enable --external-account customer --external-account-key-file external-account.key";
    // The next agent has to remove the record that the killed agent has created.
    internet.hold_order(
        "challenge",
        || drop(cluster.run(1, bind_account)),
        || cluster.run_node_actions(1, "--kill-agent"),
    );

    let wildcard = internet.wait_for_certificate(1, "shop");
    assert_eq!(internet.wait_for_certificate(1, "guest"), wildcard);
    assert_ne!(internet.wait_for_certificate(1, "two.labels"), wildcard);
    cluster.wait_for_stdout("lan", &format!("{query} @{RESOLVER}"), records);
    cluster.wait_for_stdout(
        "lan",
        &format!("dig +short _acme-challenge.two.labels.example.test TXT @{RESOLVER}"),
        "",
    );

    apply_objects(cluster, &[site("later", &[])]);
    assert_eq!(internet.wait_for_certificate(1, "later"), wildcard);
    assert_eq!(secret_names(cluster, "guest"), [""; 0]);
    assert_eq!(secret_names(cluster, "default"), ["two.labels-tls"]);
    internet.assert_orders(&["* example.test", "two.labels"]);

    cluster.run(1, "kube-config certificates disable");
    cluster.run_node_actions(1, "--stop --start");
    assert_eq!(
        internet.wait_for_certificate(1, "shop"),
        wildcard,
        "the certificate is served until it expires"
    );
}
