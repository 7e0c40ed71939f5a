//! The causes for which a site gets no certificate from the CA.

use std::time::UNIX_EPOCH;

use certificate_rules::CertificateFailureCause;
use problem_kinds::{PhysicalTask, ProblemKind, ProblemSeverity};

use crate::drills::harness::{Application, DrillCluster, DrillRun, drills};
use crate::ingress::public_names::internet::{
    LabInternet, OTHER_WEB_SERVER, RESOLVER, ROUTER, rfc2136_options,
};
use crate::ingress::public_names::sites::{wait_for_failure, wait_until_listed};

/// The problem has to be sent within this time, also on a busy machine.
const RATE_LIMIT_SECONDS: u64 = 90;

drills! {
    #[ignore = "slow: hack/test --release"]
    fn failed_orders() { start_cluster() } run_in_turn {
        port_not_forwarded => [CertificateNotIssued],
        name_points_elsewhere => [CertificateNotIssued],
        second_host_has_no_address => [CertificateNotIssued],
        caa_forbids_renewal => [CertificateNotIssued],
        wrong_clock => [CertificateNotIssued],
        rate_limit => [CertificateNotIssued],
        token_lacks_permission => [CertificateNotIssued],
        resolver_is_blocked => [CertificateNotIssued],
    }
}

fn start_cluster() -> DrillCluster {
    let cluster = DrillCluster::start("drill-acme", "--nodes 1");
    LabInternet::start(&cluster, "").enable("");
    cluster
}

fn deploy<'a>(drill: &mut DrillRun<'a>) -> LabInternet<'a> {
    drill.deploy(Application::default());
    LabInternet { cluster: drill.cluster }
}

fn host(drill: &DrillRun<'_>) -> String {
    format!("{}.example.test", drill.namespace)
}

/// Creates the Ingress, and a probe that trusts only the CA.
fn publish(drill: &mut DrillRun<'_>) {
    let host = host(drill);
    drill.run(&format!("kubectl create ingress app --rule '{host}/*=app:80,tls=app-tls'"));
    let request = LabInternet { cluster: drill.cluster }.curl(1, &format!("-f https://{host}/"));
    drill.probe(move |cluster| cluster.try_run("lan", &request).code == 0);
}

#[track_caller]
fn publish_with_failure(drill: &mut DrillRun<'_>, cause: CertificateFailureCause) {
    publish(drill);
    wait_for_failure(drill.cluster, &host(drill), cause);
}

#[track_caller]
fn repair_single_problem(drill: &mut DrillRun<'_>) {
    let problems = drill.repair();
    assert_eq!(problems.len(), 1, "{problems:#?}");
}

fn port_not_forwarded(drill: &mut DrillRun<'_>) {
    let internet = deploy(drill);
    internet.forward_port_80(None);
    publish_with_failure(drill, CertificateFailureCause::Port80Unreachable);
    drill.can_do(PhysicalTask::ConfigureRouter, move |_| internet.forward_port_80(Some(1)));
    repair_single_problem(drill);
}

fn name_points_elsewhere(drill: &mut DrillRun<'_>) {
    let (internet, host) = (deploy(drill), host(drill));
    let point_to =
        move |address: &str| internet.update_dns(&format!("delete {host} A\nadd {host} A {address}"));
    point_to(OTHER_WEB_SERVER);
    publish_with_failure(drill, CertificateFailureCause::NamePointsElsewhere);
    drill.can_do(PhysicalTask::CheckServer, move |_| point_to(ROUTER));
    repair_single_problem(drill);
}

/// The first host gets its certificate, which must not hide that the second host is down.
fn second_host_has_no_address(drill: &mut DrillRun<'_>) {
    let (internet, host) = (deploy(drill), host(drill));
    // The TXT record hides the zone's wildcard.
    internet.update_dns(&format!("add {host} TXT nothing"));
    let rules = ["first.example.test", &host].map(|host| format!("--rule '{host}/*=app:80,tls=app-tls'"));
    drill.run(&format!("kubectl create ingress app {}", rules.join(" ")));
    let site = drill.namespace.clone();
    drill.probe(move |_| internet.read_serial(1, &site).is_ok());
    wait_until_listed(drill.cluster, &host, |entry| entry.renews_at.is_some());
    internet.wait_for_certificate(1, "first");
    assert_eq!(
        wait_for_failure(drill.cluster, &host, CertificateFailureCause::NameNotFound).expires_at,
        None
    );
    drill.can_do(PhysicalTask::CheckServer, move |_| internet.update_dns(&format!("add {host} A {ROUTER}")));
    assert_eq!(drill.repair()[0].severity, ProblemSeverity::Down);
}

/// The owner learns of the failure while the certificate is still valid for 90 days.
fn caa_forbids_renewal(drill: &mut DrillRun<'_>) {
    let internet = deploy(drill);
    publish(drill);
    let serial = internet.wait_for_certificate(1, &drill.namespace);
    let allow = move |ca: &str| internet.update_dns(&format!(r#"add example.test CAA 0 issue "{ca}""#));
    allow("other-ca.test");
    internet.request_renewal(&serial);
    wait_for_failure(drill.cluster, &host(drill), CertificateFailureCause::CaaForbids);
    assert_eq!(drill.wait_for_problem(ProblemKind::CertificateNotIssued).severity, ProblemSeverity::AtRisk);
    drill.can_do(PhysicalTask::CheckServer, move |_| allow("ca.test"));
    drill.repair_risk();
    assert_ne!(internet.wait_for_certificate(1, &drill.namespace), serial);
}

/// The nodes share this machine's clock, so the CA's clock is moved instead.
fn wrong_clock(drill: &mut DrillRun<'_>) {
    let (internet, host) = (deploy(drill), host(drill));
    internet.set_fault("clock-offset", -70 * 24 * 3600);
    // A board gets a wrong time when it starts.
    drill.node_actions(1, "--restart-agent");
    drill.cluster.wait_until_caught_up();
    publish_with_failure(drill, CertificateFailureCause::WrongClock);
    drill.can_do(PhysicalTask::CheckNetwork, move |_| {
        let is_ordered =
            internet.accepted_requests("newOrder").iter().any(|order| order.hosts.contains(&host));
        assert!(!is_ordered, "a leader with a wrong clock has ordered a certificate");
        internet.end_fault("clock-offset");
    });
    repair_single_problem(drill);
}

fn rate_limit(drill: &mut DrillRun<'_>) {
    let internet = deploy(drill);
    internet.set_fault("limited-until", UNIX_EPOCH.elapsed().expect("a time").as_secs() + RATE_LIMIT_SECONDS);
    publish_with_failure(drill, CertificateFailureCause::RateLimited);
    drill.run("kube-config certificates retry");
    repair_single_problem(drill);
    assert_eq!(internet.count_errors("rateLimited"), 1, "even `retry` waits for the CA's Retry-After");
}

fn token_lacks_permission(drill: &mut DrillRun<'_>) {
    let internet = deploy(drill);
    internet.enable(&rfc2136_options("dyndns"));
    publish_with_failure(drill, CertificateFailureCause::DnsTokenRefused);
    drill.can_do(PhysicalTask::CheckServer, |cluster| {
        cluster.run(1, "kube-config certificates enable --token-file - <acme.key");
    });
    repair_single_problem(drill);
}

fn resolver_is_blocked(drill: &mut DrillRun<'_>) {
    deploy(drill).enable(&rfc2136_options("acme"));
    let rule = format!("ip saddr {} ip daddr {RESOLVER} reject", drill.cluster.node_address(1));
    let chain = "add chain router blocked { type filter hook input priority 0; }";
    drill.cluster.run("lan", &format!("nft '{chain}' && nft add rule router blocked {rule}"));
    publish_with_failure(drill, CertificateFailureCause::ResolverUnreachable);
    drill.can_do(PhysicalTask::ConfigureRouter, |cluster| {
        cluster.run("lan", "nft flush chain router blocked");
    });
    repair_single_problem(drill);
}
