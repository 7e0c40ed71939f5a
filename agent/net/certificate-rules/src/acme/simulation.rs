//! Runs the state machine for two years against a model of Let's Encrypt, with random faults. A seed determines everything.
//!
//! 1. No request exceeds a limit of the CA, or comes before the CA's `Retry-After`.
//! 2. Each working host has a valid certificate, unless a fault excuses it.
//! 3. A leader with a wrong clock orders nothing.
//! 4. A failing host keeps its certificate until three days before the expiry.
//! 5. A certificate that a lagging replica of the CA denies is not ordered again.

mod authority;
mod faults;
mod leader;

use std::collections::BTreeMap;

use proptest::prelude::{any, proptest};
use proptest::strategy::Strategy;
use proptest::test_runner::Config;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use self::authority::SimulatedCa;
use self::faults::Fault;
use super::injected_bugs::InjectedBug;
use crate::certificate::{DAY, HOUR, MINUTE};
use crate::{
    AcmeMachine, AcmePolicy, AcmeRecord, CaClockReading, RequestBudgets, SecretContent, SecretContents,
    TlsSecretName, WantedCertificate,
};

const START: i64 = 1_800_000_000;
pub const PRODUCTION: &str = "https://acme.test/directory";
pub const STAGING: &str = "https://acme-staging.test/directory";

/// The replicated state, which a restore replaces.
#[derive(Clone, Default)]
pub struct SimulatedStore {
    pub record: AcmeRecord,
    pub secrets: SecretContents,
}

pub struct Simulation {
    rng: StdRng,
    pub now: i64,
    pub ca: SimulatedCa,
    pub policy: AcmePolicy,
    pub wanted: Vec<WantedCertificate>,
    pub store: SimulatedStore,
    pub record_writes: usize,
    pub machine: AcmeMachine,
    pub budget_files: [RequestBudgets; 3],
    leader: usize,
    /// True from a restore until the restored node has saved the record. The other nodes join later.
    is_only_member: bool,
    started_at: i64,
    backups: Vec<SimulatedStore>,
    is_short_lived: bool,
    /// The probability of a crash at each write, and of the loss of each message.
    fault_probability: f64,
    pub clock_errors: [i64; 3],
    pub wrong_clock_until: i64,
    pub crash_loop_until: i64,
    pub read_only_until: i64,
    pub broken_until: BTreeMap<String, i64>,
    restored_at: i64,
    /// Until then, churning hosts may have used up the limit for hosts without a certificate.
    new_hosts_wait_until: i64,
    /// The time from which invariant 2 applies to each host.
    checked_hosts: BTreeMap<String, i64>,
    /// The `Retry-After` that the leader has saved for each set of hosts.
    retry_after: BTreeMap<Vec<String>, i64>,
    /// The time at which a replica has last denied an issued certificate, for each set of hosts.
    denied_at: BTreeMap<Vec<String>, i64>,
}

pub fn host_name(label: &str) -> String {
    format!("{label}.example.org")
}

pub fn secret_name(site: &str) -> TlsSecretName {
    TlsSecretName::new("default", site)
}

impl Simulation {
    /// Has no sites and no faults.
    pub fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            now: START,
            ca: SimulatedCa::new(PRODUCTION, true),
            policy: AcmePolicy { directory: PRODUCTION.to_owned(), ..Default::default() },
            wanted: Vec::new(),
            store: SimulatedStore::default(),
            record_writes: 0,
            machine: AcmeMachine::default(),
            budget_files: Default::default(),
            leader: 0,
            is_only_member: false,
            started_at: START,
            backups: Vec::new(),
            is_short_lived: false,
            fault_probability: 0.0,
            clock_errors: [0; 3],
            wrong_clock_until: 0,
            crash_loop_until: 0,
            read_only_until: 0,
            broken_until: BTreeMap::new(),
            restored_at: 0,
            new_hosts_wait_until: 0,
            checked_hosts: BTreeMap::new(),
            retry_after: BTreeMap::new(),
            denied_at: BTreeMap::new(),
        }
    }

    /// Takes the first labels of the hosts in alphabetical order. A site without hosts is deleted.
    pub fn set_site(&mut self, site: &str, labels: &[&str]) {
        let secret = secret_name(site);
        self.store.secrets.entry(secret.clone()).or_insert(SecretContent::Missing);
        self.wanted.retain(|wanted| wanted.secret != secret);
        if !labels.is_empty() {
            let hosts = labels.iter().copied().map(host_name).collect();
            self.wanted.insert(0, WantedCertificate { secret, hosts, sites: Vec::new() });
        }
    }

    pub fn set_directory(&mut self, directory: &str) {
        self.ca = SimulatedCa::new(directory, self.ca.has_renewal_info);
        directory.clone_into(&mut self.policy.directory);
    }

    pub fn ask_for_retry(&mut self) {
        self.policy.revision = self.now.to_string();
    }

    pub fn clock(&self) -> CaClockReading {
        let error = if self.now < self.wrong_clock_until { self.clock_errors[self.leader] } else { 0 };
        CaClockReading { wall: self.now + error, monotonic: self.now - self.started_at }
    }

    fn lifetime(&self) -> i64 {
        match (self.now - START) / DAY {
            _ if self.is_short_lived => 160 * HOUR,
            ..200 => 90 * DAY,
            200..450 => 64 * DAY,
            _ => 45 * DAY,
        }
    }

    pub fn run_for(&mut self, duration: i64) {
        let end = self.now + duration;
        while self.now < end {
            match self.run_step() {
                Ok(0) => {}
                Ok(sleep) => {
                    self.now = end.min(self.now + sleep);
                    self.check_certificates();
                }
                Err(_) => {
                    // Some backups contain an open order.
                    if self.rng.random_bool(0.05) {
                        self.backups.push(self.store.clone());
                    }
                    self.now += self.rng.random_range(1..MINUTE);
                    let node = self.rng.random_range(0..3);
                    self.start_leader(node);
                }
            }
        }
    }

    fn check_certificates(&self) {
        for (host, _) in self.checked_hosts.iter().filter(|(_, from)| **from <= self.now) {
            let mut certificates = self.store.secrets.values().filter_map(SecretContent::certificate);
            let certificate = certificates.find(|certificate| certificate.hosts.contains(host));
            let is_served = match certificate {
                Some(certificate) => {
                    // ARI does not tell the time of a revocation, so a failing host delays the renewal beyond that time.
                    let is_failing =
                        |host| self.broken_until.get(host).is_some_and(|until| self.now - 2 * DAY < *until);
                    let end = if certificate.hosts.iter().any(is_failing) {
                        certificate.not_after
                    } else {
                        self.ca.valid_until(certificate)
                    };
                    certificate.issuer == PRODUCTION && self.now < end
                }
                None => self.now < self.new_hosts_wait_until,
            };
            assert!(
                is_served,
                "invariant 2: {host} has {certificate:?} at {}: {:?}",
                self.now,
                self.machine.list(&self.policy, &self.wanted, &self.store.secrets, self.clock())
            );
        }
    }
}

/// The lowest two bits of the seed select short-lived certificates and a CA without ARI.
fn simulate_faults(seed: u64, faults: &[Fault], days: i64) -> Simulation {
    let mut simulation = Simulation::new(seed);
    simulation.is_short_lived = seed & 1 == 1;
    simulation.ca.has_renewal_info = seed & 2 == 0;
    simulation.fault_probability = 0.02;
    simulation.set_directory(STAGING);
    simulation.set_site("blog", &["blog"]);
    simulation.set_site("gitops", &["gitops"]);
    simulation.set_site("shop", &["shop", "www"]);
    simulation.backups.push(simulation.store.clone());
    simulation.run_for(DAY);
    simulation.backups.push(simulation.store.clone());
    simulation.set_directory(PRODUCTION);
    simulation.checked_hosts = ["blog", "gitops", "shop", "www"].map(|label| (host_name(label), 0)).into();
    simulation.excuse_all(simulation.now);
    while simulation.now < START + days * DAY {
        let pause = simulation.rng.random_range(MINUTE..16 * DAY);
        simulation.run_for(pause);
        let record = serde_json::from_value(serde_json::to_value(&simulation.store.record).unwrap()).unwrap();
        assert!(simulation.store.record == record, "JSON changes the record");
        simulation.backups.push(SimulatedStore { record, secrets: simulation.store.secrets.clone() });
        let fault = *faults.choose(&mut simulation.rng).unwrap();
        println!("{}: {fault:?}", simulation.now);
        simulation.cause_fault(fault);
    }
    simulation
}

#[test]
fn certificates_survive_two_years_of_faults() {
    proptest!(Config::with_cases(2), |(seed in any::<u64>().no_shrink())| {
        for variant in 0..4 {
            simulate_faults(seed ^ variant, &Fault::ALL, 730);
        }
    });
}

#[test]
fn a_seed_always_gives_the_same_simulation() {
    assert_eq!(simulate_faults(5, &Fault::ALL, 60).ca.issued, simulate_faults(5, &Fault::ALL, 60).ca.issued);
}

#[test]
fn injected_bugs_are_detected() {
    let cases: [(_, &[_], _); 12] = [
        (InjectedBug::BudgetsAreIgnored, &[Fault::DeletedSecret], "invariant 1"),
        (InjectedBug::BudgetsAreIgnored, &[Fault::ChurningHosts], "invariant 1"),
        (InjectedBug::BudgetsAreIgnored, &[Fault::MistypedHost, Fault::ImpatientOwner], "invariant 1"),
        (InjectedBug::RecordIsSavedAfterOrder, &[Fault::CrashLoop], "invariant 1"),
        (InjectedBug::RestoreForgetsBudgets, &[Fault::RepeatedRestores], "invariant 1"),
        (InjectedBug::RetryAfterIsIgnored, &[Fault::ForeignRateLimit], "invariant 1"),
        (InjectedBug::RenewalsHaveNoReserve, &[Fault::ChurningHosts, Fault::BrokenHost], "invariant 2"),
        (InjectedBug::FailingHostBlocksRenewal, &[Fault::BrokenHost], "invariant 2"),
        (InjectedBug::RenewalInfoIsIgnored, &[Fault::Revocation], "invariant 2"),
        (InjectedBug::DateIsIgnored, &[Fault::WrongClock], "invariant 3"),
        (InjectedBug::FailingHostIsRemovedAtOnce, &[Fault::BrokenHost], "invariant 4"),
        (InjectedBug::FinalizedOrderIsDropped, &[Fault::LaggingReads], "invariant 5"),
    ];
    for (bug, faults, invariant) in cases {
        let is_detected = |seed: &u64| {
            let failure =
                bug.inject(|| std::panic::catch_unwind(|| simulate_faults(*seed, faults, 100))).err();
            failure
                .and_then(|failure| failure.downcast::<String>().ok())
                .is_some_and(|text| text.starts_with(invariant))
        };
        let seed =
            (0..100).find(is_detected).unwrap_or_else(|| panic!("{invariant} does not detect {bug:?}"));
        println!("{bug:?}: {invariant} with the seed {seed}");
        // The same run passes without the bug.
        simulate_faults(seed, faults, 100);
    }
}
