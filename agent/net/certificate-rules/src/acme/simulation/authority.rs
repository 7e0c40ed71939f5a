//! A model of Let's Encrypt. It shares no code and no numbers with the budgets.
//!
//! The model is stricter than the real CA: its windows slide, and renewals by ARI are not exempt from any limit.

use std::collections::{BTreeMap, BTreeSet};

use crate::certificate::{DAY, HOUR, WEEK};
use crate::{
    CertificateFailure, CertificateFailureCause as Cause, IssuedCertificate, OrderRequest, RenewalWindow,
};

#[derive(Default)]
pub struct SimulatedCa {
    pub directory: String,
    pub has_renewal_info: bool,
    pub down_until: i64,
    /// Until then, other clients have used up the limit of the domain.
    pub limited_until: i64,
    /// Until then, the cluster cannot know all its requests. An exceeded limit is refused, but breaks no invariant.
    pub forgives_until: i64,
    /// Certificates from before this time are revoked five days later.
    pub incident_at: i64,
    /// Until `lags_until`, a certificate is not found for this many seconds after its issue.
    pub replica_lag: i64,
    pub lags_until: i64,
    pub deleted_accounts: usize,
    pub accounts: usize,
    pub issued: Vec<IssuedCertificate>,
    pub orders: Vec<SimulatedOrder>,
    /// The times of the requests, by the name of their limit.
    requests: BTreeMap<String, Vec<i64>>,
    /// The time of the first failure and the number of failures since each host's last success.
    consecutive_failures: BTreeMap<String, (i64, i64)>,
    /// The certificates that a pending or valid order replaces.
    replaced: BTreeSet<String>,
}

pub struct SimulatedOrder {
    pub request: OrderRequest,
    pub created_at: i64,
    state: OrderState,
}

enum OrderState {
    Pending,
    Invalid,
    Valid { key: String, certificate: usize },
}

impl SimulatedCa {
    pub fn new(directory: &str, has_renewal_info: bool) -> Self {
        Self { directory: directory.to_owned(), has_renewal_info, ..Self::default() }
    }

    fn count(&mut self, limit: String, max: usize, window: i64, now: i64) -> Result<(), CertificateFailure> {
        self.check(&limit, max, window, now)?;
        self.requests.entry(limit).or_default().push(now);
        Ok(())
    }

    fn check(&mut self, limit: &str, max: usize, window: i64, now: i64) -> Result<(), CertificateFailure> {
        let Some(times) = self.requests.get_mut(limit) else { return Ok(()) };
        times.retain(|time| now - time < window);
        if times.len() < max {
            return Ok(());
        }
        assert!(now < self.forgives_until, "invariant 1: more than {max} {limit} at {now}: {times:?}");
        Err(CertificateFailure { retry_at: Some(times[0] + window), ..Cause::RateLimited.into() })
    }

    pub fn create_account(&mut self, now: i64) -> Result<String, CertificateFailure> {
        self.count("accounts".to_owned(), 10, 3 * HOUR, now)?;
        self.accounts += 1;
        Ok(format!("{} {}", self.directory, self.accounts))
    }

    pub fn authenticate(&self, account: &str) -> Result<(), CertificateFailure> {
        let (directory, number) = account.split_once(' ').unwrap();
        assert_eq!(directory, self.directory, "the account belongs to another CA");
        if number.parse::<usize>().unwrap() > self.deleted_accounts {
            Ok(())
        } else {
            Err(Cause::AccountUnknown.into())
        }
    }

    /// The time at which the certificate expires or is revoked.
    pub fn valid_until(&self, certificate: &IssuedCertificate) -> i64 {
        let is_revoked = certificate.not_before + HOUR < self.incident_at;
        if is_revoked { certificate.not_after.min(self.incident_at + 5 * DAY) } else { certificate.not_after }
    }

    pub fn renewal_window(&self, id: &str) -> Option<RenewalWindow> {
        let certificate = self.issued.iter().rfind(|certificate| certificate.id == id).unwrap();
        let lifetime = certificate.not_after - certificate.not_before;
        let middle = if certificate.not_before + HOUR < self.incident_at {
            self.incident_at - DAY
        } else {
            certificate.not_after - lifetime / if lifetime < WEEK { 2 } else { 3 }
        };
        self.has_renewal_info
            .then_some(RenewalWindow { start: middle - lifetime / 100, end: middle + lifetime / 100 })
    }

    fn is_renewal(&self, hosts: &[String], now: i64) -> bool {
        self.issued
            .iter()
            .rev()
            .take_while(|earlier| now - earlier.not_before < 120 * DAY)
            .any(|earlier| earlier.hosts == hosts)
    }

    pub fn create_order(&mut self, request: &OrderRequest, now: i64) -> Result<usize, CertificateFailure> {
        self.count("orders".to_owned(), 300, 3 * HOUR, now)?;
        if request.replaces.as_ref().is_some_and(|id| self.replaced.contains(id)) {
            return Err(Cause::AlreadyReplaced.into());
        }
        if now < self.limited_until {
            return Err(CertificateFailure {
                retry_at: Some(self.limited_until),
                ..Cause::RateLimited.into()
            });
        }
        self.check(&format!("certificates for {:?}", request.hosts), 5, WEEK, now)?;
        if !self.is_renewal(&request.hosts, now) {
            self.check("certificates of the domain", 50, WEEK, now)?;
        }
        for host in &request.hosts {
            self.check(&format!("failed validations of {host}"), 5, HOUR, now)?;
        }
        self.replaced.extend(request.replaces.clone());
        self.orders.push(SimulatedOrder {
            request: request.clone(),
            created_at: now,
            state: OrderState::Pending,
        });
        Ok(self.orders.len() - 1)
    }

    pub fn is_finalized(&self, index: usize) -> bool {
        matches!(self.orders[index].state, OrderState::Valid { .. })
    }

    pub fn invalidate(&mut self, index: usize) {
        self.orders[index].state = OrderState::Invalid;
    }

    pub fn is_invalid(&self, index: usize) -> bool {
        matches!(self.orders[index].state, OrderState::Invalid)
    }

    pub fn is_missing_in_replica(&self, certificate: &IssuedCertificate, now: i64) -> bool {
        now < self.lags_until && now < certificate.not_before + HOUR + self.replica_lag
    }

    pub fn validate(
        &mut self,
        index: usize,
        is_broken: impl Fn(&str) -> bool,
        now: i64,
    ) -> Result<(), CertificateFailure> {
        let order = &self.orders[index];
        match order.state {
            _ if now - order.created_at > WEEK => return Err(Cause::OrderFailed.into()),
            OrderState::Invalid => return Err(Cause::OrderFailed.into()),
            OrderState::Valid { .. } => return Ok(()),
            OrderState::Pending => {}
        }
        let mut failure = CertificateFailure::from(Cause::NameNotFound);
        for host in order.request.hosts.clone() {
            if !is_broken(&host) {
                self.consecutive_failures.remove(&host);
                continue;
            }
            let order = &mut self.orders[index];
            order.state = OrderState::Invalid;
            if let Some(id) = &order.request.replaces {
                self.replaced.remove(id);
            }
            let (since, failures) = self.consecutive_failures.entry(host.clone()).or_insert((now, 0));
            *failures += 1;
            assert!(
                *failures <= 1152 + (now - *since) / DAY,
                "invariant 1: {host} is paused after {failures} failures"
            );
            self.count(format!("failed validations of {host}"), 5, HOUR, now)?;
            failure.hosts.push(host);
        }
        if failure.hosts.is_empty() { Ok(()) } else { Err(failure) }
    }

    pub fn finalize(
        &mut self,
        index: usize,
        key: String,
        lifetime: i64,
        now: i64,
    ) -> Result<IssuedCertificate, CertificateFailure> {
        if let OrderState::Valid { key: signed_key, certificate } = &self.orders[index].state {
            return if *signed_key == key {
                Ok(self.issued[*certificate].clone())
            } else {
                Err(Cause::OrderFailed.into())
            };
        }
        let hosts = self.orders[index].request.hosts.clone();
        if !self.is_renewal(&hosts, now) {
            self.count("certificates of the domain".to_owned(), 50, WEEK, now)?;
        }
        self.count(format!("certificates for {hosts:?}"), 5, WEEK, now)?;
        self.orders[index].state = OrderState::Valid { key, certificate: self.issued.len() };
        let certificate = IssuedCertificate {
            hosts,
            not_before: now - HOUR,
            not_after: now - HOUR + lifetime,
            issuer: self.directory.clone(),
            id: format!("{now}.{index}"),
        };
        self.issued.push(certificate.clone());
        Ok(certificate)
    }
}
