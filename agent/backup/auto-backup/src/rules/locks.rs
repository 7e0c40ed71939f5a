//! Decides whether the locks in a repository belong to programs that have ended.

use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;

/// restic replaces its lock every five minutes. The rest is for a slow target and for the difference between clocks.
pub(crate) const MAX_LOCK_SILENCE: Duration = Duration::from_secs(8 * 60);

/// A lock that cannot be read has only its ID.
#[derive(Clone, Default, Deserialize)]
pub(crate) struct RepositoryLock {
    #[serde(skip)]
    pub id: String,
    /// A power cut can leave such a file. It never expires, and makes restic refuse each new lock.
    #[serde(skip)]
    pub is_damaged: bool,
    pub hostname: String,
    pub time: Timestamp,
}

impl RepositoryLock {
    /// The host name of a session ends with a digest of its node's identity and a random number.
    pub(crate) fn is_from_node(&self) -> bool {
        let mut parts = self.hostname.rsplit('-');
        [8, 12]
            .into_iter()
            .all(|length| parts.next().is_some_and(|part| part.len() == length && hex::decode(part).is_ok()))
    }

    /// `observed_for` also ends the wait of a new card whose clock is behind. The user's laptop may only be asleep, so
    /// its lock has to expire.
    pub(crate) fn is_abandoned(&self, now: Timestamp, observed_for: Duration) -> bool {
        let age = Duration::try_from(now.duration_since(self.time)).unwrap_or_default();
        self.is_from_node() && age.max(observed_for) >= MAX_LOCK_SILENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_that_has_missed_a_renewal_loses_its_lock() {
        let node = "node-1-0123456789ab-01234567";
        for (hostname, age_minutes, observed_minutes, expected) in [
            (node, 5, 5, false),
            (node, 8, 0, true),
            (node, -900, 5, false),
            (node, -900, 8, true),
            ("my-laptop", 20, 20, false),
            ("", 20, 20, false),
        ] {
            let lock = RepositoryLock { hostname: hostname.to_owned(), ..Default::default() };
            let now = Timestamp::from_second(age_minutes * 60).unwrap();
            let is_abandoned = lock.is_abandoned(now, Duration::from_secs(observed_minutes * 60));
            assert_eq!(is_abandoned, expected, "{hostname} {age_minutes} {observed_minutes}");
        }
    }
}
