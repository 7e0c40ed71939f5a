//! Judges the leader's clock by the `Date` header of the CA's directory.

#[cfg(test)]
use super::injected_bugs::InjectedBug;
use super::record::retry_delay;
use crate::certificate::{HOUR, MINUTE, UnixSeconds};
use crate::failure::{CertificateFailure, CertificateFailureCause};

/// Let's Encrypt backdates certificates by an hour. A clock that is further behind takes a new certificate for invalid.
const MAX_CLOCK_ERROR: i64 = HOUR;
/// An older check is repeated before a request, so that an outage of the CA uses up no budget.
const MAX_CHECK_AGE: i64 = 10 * MINUTE;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CaClockReading {
    pub wall: UnixSeconds,
    /// Seconds since any fixed instant.
    pub monotonic: i64,
}

#[derive(Clone, Default)]
pub(super) struct CaClock {
    checked_at: Option<CaClockReading>,
    /// The CA's time minus the monotonic time.
    offset: Option<i64>,
    failed_checks: u32,
    /// The monotonic time at which a failed check is repeated.
    retry_at: i64,
    pub failure: Option<CertificateFailure>,
}

impl CaClock {
    /// The CA's time, or the local time until the CA has answered.
    pub fn time(&self, now: CaClockReading) -> UnixSeconds {
        self.offset.map_or(now.wall, |offset| offset + now.monotonic)
    }

    pub fn record_check(
        &mut self,
        date: Result<Option<UnixSeconds>, CertificateFailure>,
        now: CaClockReading,
    ) {
        #[cfg(test)]
        let date = date.map(|date| date.filter(|_| !InjectedBug::DateIsIgnored.is_active()));
        self.checked_at = Some(now);
        self.failure = match date {
            Ok(date) => {
                let date = date.unwrap_or(now.wall);
                // The header has whole seconds. Its rounding must not move the time backwards.
                if self.offset.is_none() || !(0..=2).contains(&(self.time(now) - date)) {
                    self.offset = Some(date - now.monotonic);
                }
                ((date - now.wall).abs() > MAX_CLOCK_ERROR)
                    .then(|| CertificateFailureCause::WrongClock.into())
            }
            Err(failure) => Some(failure),
        };
        self.failed_checks = if self.failure.is_some() { self.failed_checks.saturating_add(1) } else { 0 };
        let retry_after = self.failure.as_mut().and_then(|failure| failure.retry_at.take());
        let requested_delay = retry_after.map_or(0, |time| time.saturating_sub(self.time(now)).min(HOUR));
        self.retry_at = now.monotonic + retry_delay(3, self.failed_checks, 30 * MINUTE).max(requested_delay);
    }

    pub fn require_check(&mut self) {
        self.checked_at = None;
        self.failed_checks = 0;
    }

    /// The seconds until the next check, or `None` if the last check succeeded and the clock was not set since.
    pub fn pending_check(&self, now: CaClockReading) -> Option<i64> {
        let step = |checked: CaClockReading| (now.wall - checked.wall) - (now.monotonic - checked.monotonic);
        if self.checked_at.is_none_or(|checked| step(checked).abs() > MINUTE) {
            return Some(0);
        }
        self.failure.as_ref().map(|_| (self.retry_at - now.monotonic).max(0))
    }

    pub fn is_check_recent(&self, now: CaClockReading) -> bool {
        self.checked_at.is_some_and(|checked| now.monotonic - checked.monotonic < MAX_CHECK_AGE)
    }
}
