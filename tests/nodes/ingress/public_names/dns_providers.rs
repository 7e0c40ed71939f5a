//! Wildcards through mocks of Cloudflare and DuckDNS.

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsFd;

use certificate_rules::CertificateFailureCause;
use dns_challenge::testing::{MOCK_READ_ONLY_TOKEN, MOCK_TOKEN, MockCloudflare, MockDuckDns, MockNameServer};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tests::TestCluster;
use tokio::runtime::{Builder, Runtime};

use super::internet::{LabInternet, RESOLVER, enable_command};
use super::sites::{apply_objects, site, wait_for_failure, wait_until_listed};
use crate::lan_server::lan_address;

const CHALLENGE_NAME: &str = "_acme-challenge.example.test";

/// Returns a runtime whose tasks run in the network namespace of the cluster's LAN.
fn start_lan_runtime(cluster: &TestCluster) -> Runtime {
    let namespace =
        File::open(format!("/run/netns/{}-lan", cluster.cluster_name())).expect("hack/up has run");
    let enter_lan = move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("the tests run as root");
    };
    Builder::new_multi_thread()
        .worker_threads(1)
        .on_thread_start(enter_lan)
        .enable_all()
        .build()
        .expect("a runtime")
}

async fn start_mocks(address: IpAddr) -> (MockCloudflare, MockDuckDns, MockNameServer) {
    let server = MockNameServer::start((address, 0).into(), &["example.test", "duckdns.org"]).await;
    (
        MockCloudflare::start(address, &server).await,
        MockDuckDns::start(address, &server, "home").await,
        server,
    )
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cloudflare_and_duckdns_validate_wildcards() {
    let cluster = &TestCluster::start("acme-api", "--nodes 1");
    let runtime = start_lan_runtime(cluster);
    let mocks = runtime.spawn(start_mocks(lan_address(cluster).parse().expect("an address")));
    let (cloudflare, duckdns, name_server) = runtime.block_on(mocks).expect("the mocks start");
    let internet = LabInternet::start(cluster, &format!("--dns-server {}", name_server.address));
    let enable = |token: &str, options: &str| {
        let command = enable_command().replace(RESOLVER, &name_server.address.to_string());
        cluster.run(
            1,
            &format!("echo {token} | {command} --agree-to-terms --wildcard --token-file - {options}"),
        );
    };
    let wait_for_values = |name: &str, value: &str| {
        cluster.wait_until(&format!("{name} has only the TXT value {value:?}"), |_| {
            (name_server.txt_values(name) == [value]).then_some(())
        });
    };

    name_server.add_txt(CHALLENGE_NAME, "of-another-client");
    apply_objects(cluster, &[site("shop", &[])]);
    enable(MOCK_READ_ONLY_TOKEN, &format!("--dns cloudflare --dns-url {}", cloudflare.url));
    wait_for_failure(cluster, "*.example.test", CertificateFailureCause::DnsTokenRefused);
    assert!(internet.accepted_requests("challenge").is_empty(), "a validation was wasted");
    enable(MOCK_TOKEN, "");
    internet.wait_for_certificate(1, "shop");
    wait_for_values(CHALLENGE_NAME, "of-another-client");

    // The mock has no TLS, so a request with the token in its URL fails.
    let options = "--domain home.duckdns.org --dns duckdns --dns-url";
    enable(MOCK_TOKEN, &format!("{options} {}", duckdns.url.replace("http:", "https:")));
    wait_for_failure(cluster, "*.home.duckdns.org", CertificateFailureCause::DnsProviderUnreachable);
    let reports =
        cluster.run(1, "kube-config certificates --json; kube-config info --json; kubectl get events -A");
    assert!(!reports.contains(MOCK_TOKEN), "{reports}");
    enable(MOCK_TOKEN, &format!("{options} {}", duckdns.url));
    wait_until_listed(cluster, "*.home.duckdns.org", |entry| {
        entry.expires_at.is_some() && entry.failure.is_none()
    });
    wait_for_values("home.duckdns.org", "");
    let log = std::fs::read_to_string(cluster.host_directory().join("n1.log")).expect("the agent's log");
    assert!(log.contains("cannot reach DNS service") && !log.contains(MOCK_TOKEN));
}
