//! Single situations, on the simulation's cluster without random faults.

use super::simulation::{PRODUCTION, STAGING, Simulation, host_name, secret_name};
use crate::certificate::{DAY, HOUR, MINUTE};
use crate::{AcmeStep, CaClockReading, CertificateFailureCause as Cause, ListedCertificate, SecretContent};

fn cluster_with_site(labels: &[&str], broken_labels: &[&str]) -> Simulation {
    let mut cluster = Simulation::new(0);
    cluster.set_site("web", labels);
    cluster.broken_until.extend(broken_labels.iter().map(|label| (host_name(label), i64::MAX)));
    cluster
}

impl Simulation {
    fn listed(&self) -> ListedCertificate {
        self.machine.list(&self.policy, &self.wanted, &self.store.secrets, self.clock()).remove(0)
    }

    fn cause(&self) -> Option<Cause> {
        self.listed().failure.map(|failure| failure.cause)
    }
}

#[test]
fn an_idle_cluster_writes_nothing_until_the_listed_renewal() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.run_for(HOUR);
    let (writes, listed) = (cluster.record_writes, cluster.listed());
    cluster.start_leader(1);
    cluster.run_for(listed.renews_at.unwrap() - cluster.now - MINUTE);
    assert_eq!((cluster.record_writes, cluster.listed()), (writes, listed));
    cluster.run_for(5 * MINUTE);
    assert_eq!(cluster.ca.orders[1].request.replaces.as_ref(), Some(&cluster.ca.issued[0].id));
    assert_eq!(cluster.ca.accounts, 1);
}

#[test]
fn foreign_and_unread_secrets_cause_no_order() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.store.secrets.clear();
    cluster.run_for(DAY);
    cluster.store.secrets.insert(secret_name("web"), SecretContent::Foreign);
    cluster.run_for(DAY);
    assert_eq!((cluster.ca.accounts, cluster.cause()), (0, Some(Cause::ForeignSecret)));
}

#[test]
fn each_host_is_added_when_it_works() {
    let mut cluster = cluster_with_site(&["a", "b", "c"], &["a", "b"]);
    cluster.run_for(HOUR);
    assert_eq!(cluster.listed().failure.unwrap().hosts, ["a", "b"].map(host_name));
    cluster.broken_until.remove(&host_name("b"));
    cluster.run_for(DAY);
    let issued: Vec<_> = cluster.ca.issued.iter().map(|issued| issued.hosts.join(" ")).collect();
    assert_eq!(issued, ["c.example.org", "b.example.org c.example.org"]);
}

#[test]
fn a_mistyped_host_is_tried_daily_and_after_a_retry() {
    let mut cluster = cluster_with_site(&["a"], &["a"]);
    cluster.run_for(100 * DAY);
    assert!((100..107).contains(&cluster.ca.orders.len()));
    assert_eq!(cluster.cause(), Some(Cause::NameNotFound));
    cluster.broken_until.clear();
    cluster.ask_for_retry();
    cluster.run_for(10);
    assert_eq!((cluster.ca.issued.len(), cluster.cause()), (1, None));
}

#[test]
fn crashes_and_failed_writes_cost_one_certificate() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.crash_loop_until = cluster.now + DAY;
    cluster.read_only_until = cluster.now + 2 * DAY;
    cluster.run_for(DAY);
    assert_eq!(cluster.cause(), Some(Cause::OrderFailed));
    cluster.run_for(DAY - HOUR);
    assert_eq!(cluster.cause(), Some(Cause::SecretNotWritten));
    cluster.run_for(3 * HOUR);
    assert_eq!((cluster.ca.orders.len(), cluster.cause()), (1, None));
}

#[test]
fn a_lagging_replica_costs_one_certificate_despite_retries_and_a_new_leader() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    (cluster.ca.replica_lag, cluster.ca.lags_until) = (40 * MINUTE, i64::MAX);
    for node in [0, 1, 2, 0, 1, 2] {
        cluster.start_leader(node);
        cluster.ask_for_retry();
        cluster.run_for(5 * MINUTE);
        assert_eq!(cluster.cause(), Some(Cause::OrderFailed));
    }
    cluster.run_for(2 * HOUR);
    assert_eq!((cluster.ca.orders.len(), cluster.cause()), (1, None));
}

#[test]
fn a_certificate_that_the_ca_has_lost_is_ordered_again_after_an_hour() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    (cluster.ca.replica_lag, cluster.ca.lags_until) = (DAY, i64::MAX);
    cluster.run_for(HOUR);
    assert_eq!(cluster.ca.orders.len(), 1);
    let step = |cluster: &mut Simulation| {
        cluster.now += 10 * MINUTE;
        cluster.machine.directory_checked(Ok(Some(cluster.now)), cluster.clock());
        match cluster.machine.next_step(
            &cluster.policy,
            &cluster.wanted,
            &cluster.store.secrets,
            cluster.clock(),
        ) {
            AcmeStep::Order(request) => request,
            _ => panic!("no order is due"),
        }
    };
    let resumed = step(&mut cluster);
    cluster.machine.order_finished(&resumed.secret, Err(Cause::OrderFailed.into()), cluster.clock());
    assert_eq!((resumed.url.is_some(), step(&mut cluster).url), (true, None));
}

#[test]
fn a_finalized_order_that_is_invalid_is_not_resumed() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    (cluster.ca.replica_lag, cluster.ca.lags_until) = (DAY, i64::MAX);
    cluster.run_for(90);
    cluster.ca.lags_until = 0;
    cluster.ca.invalidate(0);
    cluster.run_for(5 * MINUTE);
    assert_eq!((cluster.ca.orders.len(), cluster.cause()), (2, None));
}

#[test]
fn a_secret_that_keeps_disappearing_is_reported() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    for _ in 0..10 {
        cluster.run_for(HOUR);
        cluster.store.secrets.insert(secret_name("web"), SecretContent::Missing);
    }
    assert_eq!((cluster.ca.issued.len(), cluster.cause()), (3, Some(Cause::BudgetExhausted)));
}

#[test]
fn restores_on_new_cards_do_not_repeat_a_renewal_at_once() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.run_for(DAY);
    let backup = cluster.store.clone();
    cluster.run_for(62 * DAY);
    for _ in 0..20 {
        (cluster.store, cluster.budget_files) = (backup.clone(), Default::default());
        cluster.start_leader(0);
        cluster.run_for(HOUR);
    }
    assert_eq!((cluster.ca.issued.len(), cluster.cause()), (2, None));
    cluster.run_for(2 * DAY);
    assert_eq!(cluster.ca.issued.len(), 3);
}

#[test]
fn a_restored_certificate_that_is_revoked_is_replaced_at_once() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.run_for(DAY);
    let backup = cluster.store.clone();
    cluster.ca.incident_at = cluster.now;
    cluster.run_for(DAY);
    cluster.store = backup;
    cluster.start_leader(0);
    cluster.run_for(5 * MINUTE);
    assert_eq!(cluster.ca.issued.len(), 3);
}

#[test]
fn renewal_information_is_fetched_after_the_loss_of_the_account() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.run_for(DAY);
    (cluster.store.record, cluster.ca.incident_at) = (Default::default(), cluster.now);
    cluster.start_leader(0);
    cluster.run_for(HOUR);
    assert_eq!(cluster.ca.issued.len(), 2);
}

#[test]
fn a_clock_that_is_behind_is_reported_before_a_renewal_is_due() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.run_for(DAY);
    (cluster.clock_errors[0], cluster.wrong_clock_until) = (-300 * DAY, cluster.now + DAY);
    cluster.run_for(HOUR);
    assert_eq!(cluster.cause(), Some(Cause::WrongClock));
    cluster.run_for(DAY);
    assert_eq!(cluster.cause(), None);
}

#[test]
fn times_from_the_future_do_not_block_orders() {
    let mut cluster = cluster_with_site(&["a"], &["a"]);
    cluster.now += 3000 * DAY;
    for _ in 0..6 {
        cluster.ask_for_retry();
        cluster.run_for(2 * MINUTE);
    }
    cluster.now -= 3000 * DAY;
    cluster.set_directory(PRODUCTION);
    cluster.broken_until.clear();
    cluster.start_leader(0);
    cluster.run_for(MINUTE);
    assert_eq!(cluster.ca.issued.len(), 1);
}

#[test]
fn a_staging_server_does_not_replace_a_trusted_certificate_early() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    for (directory, certificates) in [(STAGING, 1), (PRODUCTION, 1), (STAGING, 0)] {
        cluster.set_directory(directory);
        cluster.run_for(DAY);
        assert_eq!(cluster.ca.issued.len(), certificates);
    }
    assert_eq!(cluster.listed().issuer.display_name(), "acme.test");
}

#[test]
fn a_mistyped_directory_keeps_the_account() {
    let mut cluster = cluster_with_site(&["a"], &[]);
    cluster.run_for(HOUR);
    cluster.policy.directory = "https://typo.test/".to_owned();
    cluster.ca.down_until = cluster.now + DAY;
    cluster.run_for(HOUR);
    assert_eq!(cluster.cause(), Some(Cause::CaUnreachable));
    assert!(cluster.machine.account().is_some());
}

#[test]
fn a_cluster_without_sites_sends_nothing() {
    let Simulation { mut machine, policy, store, .. } = Simulation::new(0);
    assert!(matches!(
        machine.next_step(&policy, &[], &store.secrets, CaClockReading::default()),
        AcmeStep::Wait(_)
    ));
}
