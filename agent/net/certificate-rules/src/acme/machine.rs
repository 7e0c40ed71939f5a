//! The state machine that the leader and the simulation drive.

use std::time::Duration;

use super::budgets::{CountedRequest, RequestKind};
use super::ca_clock::{CaClock, CaClockReading};
use super::next_order::{CertificateState, NextOrder};
use super::record::{AcmeRecord, FailedHost, OpenOrder, OrderAttempt, RetryState};
use crate::certificate::{
    DAY, HOUR, IssuedCertificate, RenewalWindow, SecretContent, SecretContents, UnixSeconds,
};
use crate::failure::{CertificateFailure, CertificateFailureCause as Cause};
use crate::plan::{AcmePolicy, WantedCertificate};
use crate::published::{CertificateIssuer, ListedCertificate};
use crate::secrets::TlsSecretName;

/// Let's Encrypt asks clients to fetch renewal information twice a day.
const POLL_INTERVAL: i64 = 12 * HOUR;
/// An order that is interrupted more often counts as a failure.
const MAX_SILENT_ATTEMPTS: u32 = 5;
/// Shorter lifetimes come from private CAs, and need more renewals than the weekly limits of Let's Encrypt allow.
const SHORTEST_PUBLIC_LIFETIME: i64 = 5 * DAY;

#[derive(Clone, PartialEq, Eq)]
pub enum AcmeStep {
    /// Ends early if the policy, a site or a Secret changes.
    Wait(Duration),
    /// Ends with `directory_checked`.
    CheckDirectory,
    /// Ends with `account_created`.
    CreateAccount,
    /// Ends with `renewal_info_received`.
    AskRenewalInfo { secret: TlsSecretName, certificate_id: String },
    /// Continues with `order_created` and `order_finalizing`, and ends with `order_finished`.
    Order(OrderRequest),
}

#[derive(Clone, PartialEq, Eq)]
pub struct OrderRequest {
    pub secret: TlsSecretName,
    pub hosts: Vec<String>,
    /// The ID of the certificate that a new order renews.
    pub replaces: Option<String>,
    /// The URL of an order that has to be resumed.
    pub url: Option<String>,
    /// The private key with which the resumed order may have been finalized.
    pub key: Option<String>,
}

/// Runs one step at a time. After each call, the caller saves a changed record before it sends the next request.
#[derive(Clone, Default)]
pub struct AcmeMachine {
    record: AcmeRecord,
    policy: AcmePolicy,
    clock: CaClock,
    /// The monotonic time at which the renewal information is outdated.
    next_poll: i64,
    renewal_infos: Vec<RenewalInfo>,
    /// The ID of the certificate that was issued last, until the next poll.
    newest_certificate: Option<String>,
    running: Option<RunningOrder>,
}

#[derive(Clone)]
struct RenewalInfo {
    secret: TlsSecretName,
    certificate_id: String,
    window: Option<RenewalWindow>,
    is_current: bool,
}

/// Belongs to the last attempt in the record.
#[derive(Clone)]
struct RunningOrder {
    wanted: WantedCertificate,
    is_resumed: bool,
    validation: CountedRequest,
    certificate: CountedRequest,
    max_retry_delay: i64,
    delay_after_restore: i64,
    /// The certificate in the Secret, or an expired certificate without hosts.
    predecessor: IssuedCertificate,
}

fn wait(seconds: i64) -> AcmeStep {
    AcmeStep::Wait(Duration::from_secs(seconds.max(1).unsigned_abs()))
}

impl AcmeMachine {
    pub fn new(record: AcmeRecord) -> Self {
        Self { record, ..Self::default() }
    }

    pub fn record(&self) -> &AcmeRecord {
        &self.record
    }

    /// The credentials that were passed to `account_created`.
    pub fn account(&self) -> Option<&str> {
        self.record.account.as_deref()
    }

    pub fn next_step(
        &mut self,
        policy: &AcmePolicy,
        wanted: &[WantedCertificate],
        contents: &SecretContents,
        now: CaClockReading,
    ) -> AcmeStep {
        self.running = None;
        if wanted.is_empty() {
            return wait(POLL_INTERVAL);
        }
        if self.policy != *policy || now.monotonic >= self.next_poll {
            self.begin_poll(policy, wanted, now);
        }
        match self.clock.pending_check(now) {
            Some(0) => return AcmeStep::CheckDirectory,
            Some(seconds) => return wait(seconds),
            None => {}
        }
        // The directory has answered by now, so a mistyped URL does not discard the account.
        let time = self.clock.time(now);
        self.record.reconcile(policy, time);

        let mut wake_at = time + (self.next_poll - now.monotonic);
        let mut ready = Vec::new();
        for state in wanted.iter().filter_map(|wanted| self.certificate_state(policy, wanted, contents, time))
        {
            if let Some(issued) = state.issued
                && state.is_from_directory()
                && time < issued.not_after
                && !self.renewal_info(&issued.id).is_some_and(|info| info.is_current)
            {
                // The ACME library sends this request only with an account.
                if self.record.account.is_none() {
                    return self.begin_account(now);
                }
                return AcmeStep::AskRenewalInfo {
                    secret: state.wanted.secret.clone(),
                    certificate_id: issued.id.clone(),
                };
            }
            match state.next_order(&self.record) {
                NextOrder::Now { hosts } => ready.push((state, hosts)),
                NextOrder::Later(time) | NextOrder::OverBudget(time) => wake_at = wake_at.min(time),
            }
        }
        // Renewals come first. Among equals, an order that keeps failing comes last.
        let first = ready
            .into_iter()
            .min_by_key(|(state, hosts)| (!state.is_due(), self.count_attempts(&state.wanted.secret, hosts)));
        let Some((state, hosts)) = first else { return wait(wake_at - time) };
        if self.record.account.is_none() {
            return self.begin_account(now);
        }
        if !self.clock.is_check_recent(now) {
            return AcmeStep::CheckDirectory;
        }
        self.record.forget_old_entries(wanted, time);
        AcmeStep::Order(self.begin_order(&state, hosts))
    }

    /// Takes the time in the response's `Date` header, if it has one.
    pub fn directory_checked(
        &mut self,
        date: Result<Option<UnixSeconds>, CertificateFailure>,
        now: CaClockReading,
    ) {
        self.clock.record_check(date, now);
    }

    pub fn account_created(&mut self, credentials: Result<String, CertificateFailure>, now: CaClockReading) {
        match credentials {
            Ok(credentials) => {
                self.record.account = Some(credentials);
                self.record.account_retry = RetryState::default();
            }
            Err(failure) => self.record.account_retry.record_failure(failure, 6 * HOUR, self.clock.time(now)),
        }
    }

    /// Takes `None` if the request failed, or if the CA has no renewal information.
    pub fn renewal_info_received(
        &mut self,
        secret: &TlsSecretName,
        certificate_id: &str,
        window: Option<RenewalWindow>,
        now: CaClockReading,
    ) {
        // A CA that wants each new certificate renewed at once would cause a loop of orders.
        let is_newest = self.newest_certificate.as_deref() == Some(certificate_id);
        let window = window.filter(|window| !is_newest || window.start > self.clock.time(now));
        let window = window.or_else(|| self.renewal_info(certificate_id)?.window);
        self.renewal_infos.retain(|info| info.secret != *secret && info.certificate_id != certificate_id);
        let certificate_id = certificate_id.to_owned();
        self.renewal_infos.push(RenewalInfo {
            secret: secret.clone(),
            certificate_id,
            window,
            is_current: true,
        });
    }

    pub fn order_created(&mut self, secret: &TlsSecretName, url: String) {
        if let Some(running) = &self.running
            && let Some(attempt) = self.record.attempts.last_mut().filter(|attempt| attempt.secret == *secret)
        {
            attempt.order =
                Some(OpenOrder { url, created_at: running.certificate.at, ..OpenOrder::default() });
        }
    }

    /// Counts the certificate, and keeps its key so that the next leader can finish the order.
    pub fn order_finalizing(&mut self, secret: &TlsSecretName, key_pem: String, now: CaClockReading) {
        if let Some(running) = &self.running
            && let Some(attempt) = self.record.attempts.last_mut().filter(|attempt| attempt.secret == *secret)
            && let Some(order) = &mut attempt.order
        {
            order.key = Some(key_pem);
            self.record.budgets.refund(&running.validation);
            let certificate = order
                .counted
                .take()
                .unwrap_or_else(|| self.record.budgets.spend(running.certificate.clone()));
            order.counted = Some(self.record.budgets.postpone(certificate, self.clock.time(now)));
        }
    }

    /// The status `invalid` is final, so the running order is not resumed even if it was finalized.
    pub fn order_became_invalid(&mut self) {
        if let Some(order) = self.record.attempts.last_mut().and_then(|attempt| attempt.order.as_mut()) {
            order.resumed_until = Some(0);
        }
    }

    /// Takes the certificate after it was written to its Secret.
    pub fn order_finished(
        &mut self,
        secret: &TlsSecretName,
        result: Result<&IssuedCertificate, CertificateFailure>,
        now: CaClockReading,
    ) {
        let Some(running) = self.running.take_if(|running| running.wanted.secret == *secret) else { return };
        let Some(attempt) = self.record.attempts.pop() else { return };
        let time = self.clock.time(now);
        self.record.budgets.refund(&running.validation);
        match result {
            Ok(issued)
                if issued.renewal_time(None) > time
                    && attempt.hosts.iter().all(|host| issued.hosts.contains(host)) =>
            {
                self.record_success(&running, attempt, issued, time);
            }
            // Without a back-off, the next order would follow at once.
            Ok(_) => self.record_failure(&running, attempt, Cause::InvalidCertificate.into(), time),
            Err(failure) => self.record_failure(&running, attempt, failure, time),
        }
    }

    /// The list does not change while nothing happens.
    pub fn list(
        &self,
        policy: &AcmePolicy,
        wanted: &[WantedCertificate],
        contents: &SecretContents,
        now: CaClockReading,
    ) -> Vec<ListedCertificate> {
        let list_certificate = |wanted: &WantedCertificate| {
            let mut listed = wanted.to_listed(policy.issuer(), contents);
            let Some(state) = self.certificate_state(policy, wanted, contents, self.clock.time(now)) else {
                return listed;
            };
            if let Some(issued) = state.issued.filter(|issued| issued.issuer.contains("://")) {
                listed.issuer = CertificateIssuer::Acme { directory: issued.issuer.clone() };
            }
            listed.renews_at = state.renewal_time();
            // A wrong clock may hide that a renewal is due.
            listed.failure = self
                .clock
                .failure
                .clone()
                .filter(|failure| state.needs_order() || failure.cause == Cause::WrongClock);
            if listed.failure.is_none() && state.needs_order() && self.record.directory == policy.directory {
                let is_running =
                    self.running.as_ref().is_some_and(|running| running.wanted.secret == wanted.secret);
                listed.failure = state.failure(&self.record, is_running);
            }
            listed
        };
        wanted.iter().map(list_certificate).collect()
    }

    fn renewal_info(&self, certificate_id: &str) -> Option<&RenewalInfo> {
        self.renewal_infos.iter().find(|info| info.certificate_id == certificate_id)
    }

    /// Returns `None` if the Secret is foreign or has not been read.
    fn certificate_state<'a>(
        &self,
        policy: &'a AcmePolicy,
        wanted: &'a WantedCertificate,
        contents: &'a SecretContents,
        now: UnixSeconds,
    ) -> Option<CertificateState<'a>> {
        let issued =
            contents.get(&wanted.secret).filter(|content| **content != SecretContent::Foreign)?.certificate();
        let window = issued.and_then(|issued| self.renewal_info(&issued.id)?.window);
        Some(CertificateState { wanted, issued, window, directory: &policy.directory, now })
    }

    fn count_attempts(&self, secret: &TlsSecretName, hosts: &[String]) -> u32 {
        let of_hosts = hosts.iter().filter_map(|host| self.record.host_retry(host));
        let of_order = self.record.attempt(secret, hosts).map(|attempt| &attempt.retry);
        of_hosts.chain(of_order).map(|retry| retry.attempts).max().unwrap_or(0)
    }

    fn begin_poll(&mut self, policy: &AcmePolicy, wanted: &[WantedCertificate], now: CaClockReading) {
        self.policy.clone_from(policy);
        self.next_poll = now.monotonic + POLL_INTERVAL;
        self.clock.require_check();
        self.newest_certificate = None;
        self.renewal_infos.retain_mut(|info| {
            info.is_current = false;
            wanted.iter().any(|wanted| wanted.secret == info.secret)
        });
    }

    fn begin_account(&mut self, now: CaClockReading) -> AcmeStep {
        if !self.clock.is_check_recent(now) {
            return AcmeStep::CheckDirectory;
        }
        let now = self.clock.time(now);
        let AcmeRecord { budgets, directory, account_retry, .. } = &mut self.record;
        let allowed_at = account_retry.retry_at.max(budgets.account_allowed_at(directory));
        if allowed_at > now {
            return wait(allowed_at - now);
        }
        account_retry.begin_attempt(now);
        budgets.forget_old_requests(now);
        budgets.spend(CountedRequest::new(RequestKind::Account, directory, &[], now));
        AcmeStep::CreateAccount
    }

    fn begin_order(&mut self, state: &CertificateState<'_>, hosts: Vec<String>) -> OrderRequest {
        let AcmeRecord { budgets, directory, attempts, .. } = &mut self.record;
        let (secret, now) = (state.wanted.secret.clone(), state.now);
        let mut attempt =
            match attempts.iter().position(|attempt| attempt.secret == secret && attempt.hosts == hosts) {
                Some(index) => attempts.remove(index),
                None => OrderAttempt { secret: secret.clone(), hosts: hosts.clone(), ..Default::default() },
            };
        attempt.retry.begin_attempt(now);
        if attempt.retry.attempts > MAX_SILENT_ATTEMPTS {
            attempt.retry.failure.get_or_insert_default();
        }
        attempt.order = attempt.resumable_order(now).cloned();
        if attempt.order.is_none() {
            budgets.spend(CountedRequest::new(RequestKind::Order, directory, &[], now));
        }
        self.running = Some(RunningOrder {
            wanted: state.wanted.clone(),
            is_resumed: attempt.order.is_some(),
            validation: budgets.spend(CountedRequest::new(RequestKind::Validation, directory, &hosts, now)),
            certificate: state.certificate_request(&hosts),
            max_retry_delay: state.max_retry_delay(),
            delay_after_restore: state.delay_after_restore(),
            predecessor: state.issued.cloned().unwrap_or_default(),
        });
        let is_replacement = state.window.is_some()
            && state.is_due()
            && state.is_from_directory()
            && !attempt.omits_replaces
            && hosts.iter().any(|host| state.has_host(host));
        let replaces = state.issued.filter(|_| is_replacement).map(|issued| issued.id.clone());
        let (url, key) = attempt.order.clone().map_or((None, None), |order| (Some(order.url), order.key));
        attempts.push(attempt);
        OrderRequest { secret, hosts, replaces, url, key }
    }

    fn record_success(
        &mut self,
        running: &RunningOrder,
        attempt: OrderAttempt,
        issued: &IssuedCertificate,
        now: UnixSeconds,
    ) {
        let record = &mut self.record;
        self.newest_certificate = Some(issued.id.clone());
        if let Some(counted) = attempt.order.and_then(|order| order.counted)
            && issued.lifetime() < SHORTEST_PUBLIC_LIFETIME
        {
            record.budgets.refund(&counted);
        }
        // The back-off of other sets of hosts may be a `Retry-After`.
        record.attempts.retain(|other| other.secret != attempt.secret || other.retry.retry_at > now);
        let has_recovered = attempt.hosts.iter().any(|host| record.host_retry(host).is_some());
        record.failed_hosts.retain(|failed| !attempt.hosts.contains(&failed.host));
        // Hosts often fail for the same reason. If they returned one by one, each would cost a certificate.
        for failed in &mut record.failed_hosts {
            if has_recovered && running.wanted.hosts.contains(&failed.host) {
                failed.retry.end_backoff(now);
            }
        }
    }

    fn record_failure(
        &mut self,
        running: &RunningOrder,
        mut attempt: OrderAttempt,
        mut failure: CertificateFailure,
        now: UnixSeconds,
    ) {
        let record = &mut self.record;
        failure.hosts.retain(|host| attempt.hosts.contains(host));
        let counted = attempt.order.as_ref().and_then(|order| order.counted.clone());
        match &counted {
            // The CA checks CAA again before it signs.
            Some(counted) if failure.cause == Cause::CaaForbids => record.budgets.refund(counted),
            None if attempt.order.is_some() && may_be_failed_validation(&failure) => {
                let hosts = if failure.hosts.is_empty() { &attempt.hosts } else { &failure.hosts };
                record.budgets.spend(CountedRequest::new(
                    RequestKind::Validation,
                    &record.directory,
                    hosts,
                    now,
                ));
            }
            _ => {}
        }
        let keeps_order = match failure.cause {
            Cause::CaUnreachable | Cause::CaNotTrusted | Cause::WrongClock => {
                self.clock.require_check();
                true
            }
            Cause::SecretNotWritten => true,
            Cause::RateLimited => counted.is_some(),
            Cause::CaaForbids | Cause::HostRejected => false,
            _ => attempt.order.as_mut().is_some_and(|order| order.outlasts_failure(now)),
        };
        if !keeps_order {
            attempt.order = None;
        }
        match failure.cause {
            _ if keeps_order => attempt.retry.record_failure(failure, running.max_retry_delay.min(HOUR), now),
            Cause::AlreadyReplaced if !attempt.omits_replaces => {
                // Unless an earlier attempt explains the replacement, a restore has removed it from the record.
                let is_restored = attempt.retry.attempts == 1
                    && attempt.hosts.iter().all(|host| record.host_retry(host).is_none());
                attempt.retry.retry_at = if is_restored { now + running.delay_after_restore } else { now };
                attempt.omits_replaces = true;
            }
            // A new order shows the real cause, if there is one.
            Cause::OrderFailed if running.is_resumed => attempt.retry.retry_at = now,
            Cause::AccountUnknown => {
                record.account = None;
                record.attempts.iter_mut().for_each(|other| other.order = None);
                attempt.omits_replaces = true;
                attempt.retry.record_failure(failure, running.max_retry_delay, now);
            }
            _ if failure.hosts.is_empty() => {
                attempt.retry.record_failure(failure, running.max_retry_delay, now)
            }
            _ => {
                for host in std::mem::take(&mut failure.hosts) {
                    let mut retry = record.host_retry(&host).cloned().unwrap_or_default();
                    retry.begin_attempt(now);
                    let max_delay =
                        if running.predecessor.hosts.contains(&host) { running.max_retry_delay } else { DAY };
                    retry.record_failure(failure.clone(), max_delay, now);
                    record.failed_hosts.retain(|failed| failed.host != host);
                    record.failed_hosts.push(FailedHost { host, retry });
                }
                return;
            }
        }
        record.attempts.push(attempt);
    }
}

/// False if the DNS provider or the resolver failed before the CA was asked to validate. Of several hosts, only the first host's cause is known.
fn may_be_failed_validation(failure: &CertificateFailure) -> bool {
    use Cause::{
        DnsProviderUnreachable, DnsTokenMissing, DnsTokenRefused, DnsZoneNotFound, ResolverUnreachable,
    };
    !matches!(
        failure.cause,
        DnsTokenMissing | DnsTokenRefused | DnsZoneNotFound | DnsProviderUnreachable | ResolverUnreachable
    ) || failure.hosts.iter().filter(|host| !host.starts_with("*.")).count() > 1
}
