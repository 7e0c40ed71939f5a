//! Does what the agent's issuer does with the steps of the state machine.

use rand::RngExt;

use super::Simulation;
use crate::acme::injected_bugs::InjectedBug;
use crate::certificate::{DAY, HOUR};
use crate::{
    AcmeMachine, AcmeStep, CertificateFailure, CertificateFailureCause as Cause, IssuedCertificate,
    OrderRequest, SecretContent,
};

pub enum Interruption {
    Crash,
    Failure(CertificateFailure),
}

impl From<CertificateFailure> for Interruption {
    fn from(failure: CertificateFailure) -> Self {
        Self::Failure(failure)
    }
}

impl Simulation {
    pub fn start_leader(&mut self, node: usize) {
        let node = if self.is_only_member { self.leader } else { node };
        self.leader = node;
        self.started_at = self.now;
        let mut record = self.store.record.clone();
        if !InjectedBug::RestoreForgetsBudgets.is_active() {
            record.budgets.merge(&self.budget_files[node]);
        }
        self.budget_files[node] = record.budgets.clone();
        self.machine = AcmeMachine::new(record);
    }

    /// Returns the seconds for which the leader sleeps.
    pub(super) fn run_step(&mut self) -> Result<i64, Interruption> {
        let step = self.machine.next_step(&self.policy, &self.wanted, &self.store.secrets, self.clock());
        if matches!(step, AcmeStep::CreateAccount | AcmeStep::Order(_)) {
            let error = self.clock().wall - self.now;
            assert!(
                error.abs() <= HOUR + 5,
                "invariant 3: an order although the clock is wrong by {error} s"
            );
            self.save_before_request()?;
        }
        match step {
            AcmeStep::Wait(duration) => {
                self.save()?;
                return Ok(duration.as_secs().try_into().unwrap());
            }
            AcmeStep::CheckDirectory => {
                let date = self.transmit().map(|()| Some(self.now));
                self.machine.directory_checked(date, self.clock());
            }
            AcmeStep::AskRenewalInfo { secret, certificate_id } => {
                let is_answered = self.transmit().is_ok() && !InjectedBug::RenewalInfoIsIgnored.is_active();
                let window = self.ca.renewal_window(&certificate_id).filter(|_| is_answered);
                self.machine.renewal_info_received(&secret, &certificate_id, window, self.clock());
            }
            AcmeStep::CreateAccount => {
                let account = self.transmit().and_then(|()| self.ca.create_account(self.now));
                let account = self.transmit().and(account);
                self.machine.account_created(account, self.clock());
                self.save()?;
            }
            AcmeStep::Order(request) => self.finish_order(&request)?,
        }
        Ok(0)
    }

    fn finish_order(&mut self, request: &OrderRequest) -> Result<(), Interruption> {
        let allowed_at = self.retry_after.remove(&request.hosts).unwrap_or(0);
        assert!(
            self.now >= allowed_at,
            "invariant 1: an order for {:?} before its Retry-After",
            request.hosts
        );
        match self.run_order(request) {
            Ok(issued) => {
                self.machine.order_finished(&request.secret, Ok(&issued), self.clock());
                self.save()
            }
            Err(Interruption::Failure(mut failure)) => {
                let retry_after = failure.retry_at;
                failure.retry_at.take_if(|_| InjectedBug::RetryAfterIsIgnored.is_active());
                self.machine.order_finished(&request.secret, Err(failure), self.clock());
                self.save()?;
                self.retry_after.extend(retry_after.map(|time| (request.hosts.clone(), time)));
                Ok(())
            }
            Err(Interruption::Crash) => Err(Interruption::Crash),
        }
    }

    fn run_order(&mut self, request: &OrderRequest) -> Result<IssuedCertificate, Interruption> {
        self.transmit()?;
        self.ca.authenticate(self.machine.account().unwrap())?;
        let order = match &request.url {
            Some(url) => url.parse().unwrap(),
            None => {
                let denied_at = self.denied_at.remove(&request.hosts).unwrap_or(0);
                assert!(
                    self.now - denied_at > HOUR / 2,
                    "invariant 5: another order for {:?}",
                    request.hosts
                );
                let order = self.ca.create_order(request, self.now)?;
                self.transmit()?;
                self.machine.order_created(&request.secret, order.to_string());
                self.save_before_request()?;
                order
            }
        };
        self.now += self.rng.random_range(1..60);
        let is_broken = |host: &str| self.broken_until.get(host).is_some_and(|until| self.now < *until);
        let validation = self.ca.validate(order, is_broken, self.now);
        self.transmit()?;
        if self.ca.is_invalid(order) {
            self.machine.order_became_invalid();
            self.denied_at.remove(&request.hosts);
        }
        validation?;
        let key = request.key.clone().unwrap_or_else(|| self.now.to_string());
        if !self.ca.is_finalized(order) {
            self.machine.order_finalizing(&request.secret, key.clone(), self.clock());
            self.save_before_request()?;
        }
        self.transmit()?;
        let issued = self.ca.finalize(order, key, self.lifetime(), self.now)?;
        self.transmit()?;
        if self.ca.is_missing_in_replica(&issued, self.now) {
            // An order is given up after three days in any case.
            if self.now - self.ca.orders[order].created_at < 2 * DAY {
                self.denied_at.insert(request.hosts.clone(), self.now);
            }
            return Err(Interruption::Failure(Cause::OrderFailed.into()));
        }
        self.denied_at.remove(&request.hosts);
        self.maybe_crash()?;
        if self.now < self.crash_loop_until {
            return Err(Interruption::Crash);
        }
        if self.now < self.read_only_until {
            return Err(Interruption::Failure(Cause::SecretNotWritten.into()));
        }
        self.write_secret(request, &issued);
        Ok(issued)
    }

    fn write_secret(&mut self, request: &OrderRequest, issued: &IssuedCertificate) {
        let wanted = self.wanted.iter().find(|wanted| wanted.secret == request.secret).unwrap();
        let previous =
            self.store.secrets.insert(request.secret.clone(), SecretContent::Issued(issued.clone()));
        assert!(previous.as_ref().is_some_and(|previous| *previous != SecretContent::Foreign));
        if let Some(SecretContent::Issued(old)) = previous
            && old.issuer == issued.issuer
            && old.not_after - self.now > 3 * DAY
        {
            let lost =
                old.hosts.iter().find(|host| wanted.hosts.contains(host) && !issued.hosts.contains(host));
            assert!(lost.is_none(), "invariant 4: {lost:?} has lost a valid certificate");
        }
    }

    /// Sends a request or a response, which may get lost.
    fn transmit(&mut self) -> Result<(), CertificateFailure> {
        self.now += 1;
        let is_lost = self.now < self.ca.down_until || self.rng.random_bool(self.fault_probability);
        if is_lost { Err(Cause::CaUnreachable.into()) } else { Ok(()) }
    }

    fn maybe_crash(&mut self) -> Result<(), Interruption> {
        if self.rng.random_bool(self.fault_probability) { Err(Interruption::Crash) } else { Ok(()) }
    }

    fn save_before_request(&mut self) -> Result<(), Interruption> {
        if InjectedBug::RecordIsSavedAfterOrder.is_active() { Ok(()) } else { self.save() }
    }

    fn save(&mut self) -> Result<(), Interruption> {
        if *self.machine.record() != self.store.record {
            self.maybe_crash()?;
            self.store.record = self.machine.record().clone();
            self.record_writes += 1;
            self.maybe_crash()?;
            self.budget_files[self.leader] = self.store.record.budgets.clone();
            self.maybe_crash()?;
        }
        self.is_only_member = false;
        Ok(())
    }
}
