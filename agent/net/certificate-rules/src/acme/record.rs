//! The state that survives a change of leader. All its times come from the CA's clock.

use serde::{Deserialize, Serialize};

use super::budgets::{CountedRequest, RequestBudgets};
use crate::certificate::{DAY, HOUR, MINUTE, UnixSeconds, WEEK};
use crate::failure::{CertificateFailure, CertificateFailureCause as Cause};
use crate::plan::{AcmePolicy, WantedCertificate};
use crate::secrets::TlsSecretName;

/// Limits the attempts and the failed hosts, so that the record fits into a Secret. The budgets apply without these entries too.
const MAX_ENTRIES: usize = 200;

/// Does not implement `Debug`, because it contains private keys.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AcmeRecord {
    pub budgets: RequestBudgets,
    pub(super) directory: String,
    revision: String,
    pub(super) account: Option<String>,
    pub(super) account_retry: RetryState,
    /// The latest attempt is last.
    pub(super) attempts: Vec<OrderAttempt>,
    pub(super) failed_hosts: Vec<FailedHost>,
}

/// The unfinished work on one set of hosts for one Secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct OrderAttempt {
    pub secret: TlsSecretName,
    pub hosts: Vec<String>,
    pub retry: RetryState,
    pub order: Option<OpenOrder>,
    pub omits_replaces: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct OpenOrder {
    pub url: String,
    pub created_at: UnixSeconds,
    pub key: Option<String>,
    /// The certificate's entry in the budgets. It is set together with the key.
    pub counted: Option<CountedRequest>,
    /// Until this time, a finalized order is resumed after a failure. The first failure sets the time.
    pub resumed_until: Option<UnixSeconds>,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FailedHost {
    pub host: String,
    pub retry: RetryState,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct RetryState {
    pub attempts: u32,
    pub retry_at: UnixSeconds,
    /// Its `retry_at` is the CA's `Retry-After`.
    pub failure: Option<CertificateFailure>,
}

/// Grows fivefold, so that automatic attempts leave two of the five validations of the first hour to the owner.
pub(super) fn retry_delay(first: i64, attempts: u32, max: i64) -> i64 {
    first.saturating_mul(5_i64.saturating_pow(attempts.saturating_sub(1))).min(max)
}

impl RetryState {
    /// Sets a delay in advance, since an attempt that crashes the agent reports no failure.
    pub fn begin_attempt(&mut self, now: UnixSeconds) {
        self.attempts = self.attempts.saturating_add(1);
        self.retry_at = now + retry_delay(1, self.attempts, HOUR);
    }

    pub fn record_failure(&mut self, mut failure: CertificateFailure, max_delay: i64, now: UnixSeconds) {
        failure.retry_at = failure.retry_at.filter(|time| *time > now).map(|time| time.min(now + WEEK));
        let delay = match failure.cause {
            Cause::RateLimited if failure.retry_at.is_none() => {
                retry_delay(HOUR, self.attempts, max_delay.max(HOUR))
            }
            // These failures use up no validation, and often end without the owner.
            Cause::RateLimited
            | Cause::CaUnreachable
            | Cause::SecretNotWritten
            | Cause::AccountUnknown
            | Cause::ResolverUnreachable
            | Cause::DnsProviderUnreachable => retry_delay(5, self.attempts, max_delay.min(HOUR)),
            _ => retry_delay(2 * MINUTE, self.attempts, max_delay),
        };
        self.retry_at = failure.retry_at.unwrap_or(0).max(now + delay);
        self.failure = Some(failure);
    }

    /// Allows the next attempt as soon as the CA does. The failure stays visible until an attempt succeeds.
    pub fn end_backoff(&mut self, now: UnixSeconds) {
        self.attempts = self.attempts.min(1);
        self.retry_at = self.failure.as_ref().and_then(|failure| failure.retry_at).unwrap_or(0).max(now);
    }
}

impl OpenOrder {
    /// True during the first hour of a finalized order's failures. A CA can deny an order or a certificate that it has just
    /// created, and a new order would cost another certificate.
    pub fn outlasts_failure(&mut self, now: UnixSeconds) -> bool {
        #[cfg(test)]
        if super::injected_bugs::InjectedBug::FinalizedOrderIsDropped.is_active() {
            return false;
        }
        self.counted.is_some() && now < *self.resumed_until.get_or_insert(now + HOUR)
    }
}

impl OrderAttempt {
    /// An old order is given up, since the CA may be unable to finish it.
    pub fn resumable_order(&self, now: UnixSeconds) -> Option<&OpenOrder> {
        let order = self.order.as_ref()?;
        // A finalized order is kept longer, since its successor would cost another certificate.
        let max_age = if order.counted.is_some() { 3 * DAY } else { 6 * HOUR };
        (now - max_age..now + HOUR).contains(&order.created_at).then_some(order)
    }
}

impl AcmeRecord {
    pub(super) fn attempt(&self, secret: &TlsSecretName, hosts: &[String]) -> Option<&OrderAttempt> {
        self.attempts.iter().find(|attempt| attempt.secret == *secret && attempt.hosts == hosts)
    }

    pub(super) fn host_retry(&self, host: &str) -> Option<&RetryState> {
        self.failed_hosts.iter().find(|failed| failed.host == host).map(|failed| &failed.retry)
    }

    /// Applies changed settings, and removes times that only a wrong clock can have written.
    pub(super) fn reconcile(&mut self, policy: &AcmePolicy, now: UnixSeconds) {
        if self.directory != policy.directory {
            let budgets = std::mem::take(&mut self.budgets);
            *self = Self { budgets, directory: policy.directory.clone(), ..Self::default() };
        }
        self.budgets.forget_future_requests(now);
        let attempts = self.attempts.iter_mut().map(|attempt| &mut attempt.retry);
        let hosts = self.failed_hosts.iter_mut().map(|failed| &mut failed.retry);
        for retry in attempts.chain(hosts).chain([&mut self.account_retry]) {
            if retry.retry_at > now + WEEK + HOUR {
                *retry = RetryState::default();
            } else if self.revision != policy.revision {
                retry.end_backoff(now);
            }
        }
        self.revision.clone_from(&policy.revision);
    }

    /// Runs only before an order, so that an idle cluster writes nothing.
    pub(super) fn forget_old_entries(&mut self, wanted: &[WantedCertificate], now: UnixSeconds) {
        self.budgets.forget_old_requests(now);
        // A site that is deleted and created again keeps its back-off.
        let is_recent = |retry: &RetryState| retry.retry_at > now - 6 * HOUR;
        let is_wanted = |host: &String| wanted.iter().any(|wanted| wanted.hosts.contains(host));
        self.attempts.retain(|attempt| is_recent(&attempt.retry) || attempt.hosts.iter().all(is_wanted));
        self.failed_hosts.retain(|failed| is_recent(&failed.retry) || is_wanted(&failed.host));
        self.attempts.drain(..self.attempts.len().saturating_sub(MAX_ENTRIES));
        self.failed_hosts.drain(..self.failed_hosts.len().saturating_sub(MAX_ENTRIES));
    }
}
