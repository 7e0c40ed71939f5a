//! The faults of the simulation, and for how long each fault excuses a missing certificate.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Simulation, host_name, secret_name};
use crate::SecretContent;
use crate::certificate::{DAY, HOUR, MINUTE, WEEK};

/// The time that the cluster gets after the end of a fault.
const RECOVERY_TIME: i64 = 8 * HOUR;

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Outage,
    LeaderChange,
    CrashLoop,
    ReadOnlySecrets,
    WrongClock,
    Restore,
    RepeatedRestores,
    RestoresOnNewCards,
    BrokenHost,
    MistypedHost,
    ImpatientOwner,
    DeletedSecret,
    ChurningHosts,
    ForeignRateLimit,
    DeletedAccount,
    Revocation,
    LaggingReads,
}

impl Fault {
    pub const ALL: [Self; 17] = [
        Self::Outage,
        Self::LeaderChange,
        Self::CrashLoop,
        Self::ReadOnlySecrets,
        Self::WrongClock,
        Self::Restore,
        Self::RepeatedRestores,
        Self::RestoresOnNewCards,
        Self::BrokenHost,
        Self::MistypedHost,
        Self::ImpatientOwner,
        Self::DeletedSecret,
        Self::ChurningHosts,
        Self::ForeignRateLimit,
        Self::DeletedAccount,
        Self::Revocation,
        Self::LaggingReads,
    ];
}

impl Simulation {
    /// Most faults return before they end, and so overlap with the next fault.
    pub fn cause_fault(&mut self, fault: Fault) {
        let max_duration = *[HOUR, DAY, WEEK].choose(&mut self.rng).unwrap();
        let end = self.now + self.rng.random_range(MINUTE..max_duration);
        match fault {
            Fault::Outage => self.ca.down_until = self.excuse_all(end),
            Fault::LeaderChange => self.start_leader((self.leader + 1) % 3),
            Fault::CrashLoop => {
                self.crash_loop_until = end.min(self.now + DAY);
                self.excuse_all(self.crash_loop_until);
            }
            Fault::ReadOnlySecrets => self.read_only_until = self.excuse_all(end),
            Fault::WrongClock => {
                let error = *[50 * MINUTE, 3 * HOUR, 70 * DAY, 20_000 * DAY].choose(&mut self.rng).unwrap();
                self.clock_errors[self.leader] = if self.rng.random() { error } else { -error };
                self.wrong_clock_until = self.excuse_all(end);
            }
            Fault::Restore => self.restore_repeatedly(1, false),
            Fault::RepeatedRestores => self.restore_repeatedly(12, false),
            Fault::RestoresOnNewCards => self.restore_repeatedly(8, true),
            Fault::BrokenHost => {
                let host = host_name(["blog", "www"].choose(&mut self.rng).unwrap());
                let end = self.now + self.rng.random_range(HOUR..60 * DAY);
                self.excuse_host(&host, end + DAY);
                self.broken_until.insert(host, end);
            }
            Fault::MistypedHost => {
                let typo = format!("typo{}", self.now);
                self.broken_until.insert(host_name(&typo), i64::MAX);
                self.set_site("shop", &["shop", &typo, "www"]);
            }
            Fault::ImpatientOwner => {
                for _ in 0..20 {
                    self.ask_for_retry();
                    self.run_for(5 * MINUTE);
                }
            }
            Fault::DeletedSecret => {
                self.excuse_host(&host_name("gitops"), end + WEEK + DAY);
                while self.now < end {
                    self.store.secrets.insert(secret_name("gitops"), SecretContent::Missing);
                    self.run_for(max_duration / 20);
                }
            }
            Fault::ChurningHosts => {
                for _ in 0..120 {
                    self.set_site("preview", &[&format!("preview{}", self.now)]);
                    self.store.secrets.insert(secret_name("preview"), SecretContent::Missing);
                    self.new_hosts_wait_until = self.now + WEEK + DAY;
                    self.run_for(max_duration / 60);
                }
                self.set_site("preview", &[]);
            }
            Fault::ForeignRateLimit => self.ca.limited_until = self.excuse_all(end),
            Fault::DeletedAccount => {
                self.ca.deleted_accounts = self.ca.accounts;
                self.denied_at.clear();
            }
            Fault::LaggingReads => {
                (self.ca.replica_lag, self.ca.lags_until) = (self.rng.random_range(MINUTE..30 * MINUTE), end);
            }
            Fault::Revocation if self.ca.has_renewal_info => self.ca.incident_at = self.now,
            Fault::Revocation => {}
        }
    }

    fn restore_repeatedly(&mut self, count: usize, has_new_cards: bool) {
        let backup = self.backups.choose(&mut self.rng).unwrap().clone();
        for _ in 0..count {
            // The restored certificates may have expired, and earlier restores may have used up their limits.
            let is_repeated = self.now - self.restored_at < WEEK + DAY;
            self.excuse_all(if is_repeated { self.now + WEEK + DAY } else { self.now + 2 * DAY });
            self.restored_at = self.now;
            if has_new_cards {
                self.budget_files = Default::default();
                self.ca.forgives_until = self.now + WEEK;
            }
            self.store = backup.clone();
            self.retry_after.clear();
            self.denied_at.clear();
            self.is_only_member = true;
            self.start_leader(self.leader);
            let pause = self.rng.random_range(MINUTE..4 * HOUR);
            self.run_for(pause);
        }
    }

    /// Returns its argument.
    pub(super) fn excuse_all(&mut self, end: i64) -> i64 {
        self.checked_hosts.values_mut().for_each(|from| *from = (end + RECOVERY_TIME).max(*from));
        end
    }

    fn excuse_host(&mut self, host: &str, end: i64) {
        let from = self.checked_hosts.get_mut(host).unwrap();
        *from = (end + RECOVERY_TIME).max(*from);
    }
}
