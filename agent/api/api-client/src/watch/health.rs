//! Tracks the failing watches of a node, for its Ready condition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The watches of a node that currently fail. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct WatchHealth(Arc<Mutex<BTreeMap<Arc<str>, WatchFailure>>>);

#[derive(Debug)]
struct WatchFailure {
    since: Instant,
    reason: String,
}

impl WatchHealth {
    /// Describes, for users, the first watch that has failed for at least `limit`. Time before
    /// `reachable_since` does not count: no watch works while the API server is unreachable.
    pub fn describe_stalled_watch(&self, reachable_since: Instant, limit: Duration) -> Option<String> {
        let failures = self.0.lock();
        let is_stalled = |failure: &WatchFailure| failure.since.max(reachable_since).elapsed() >= limit;
        let (watch_name, failure) = failures.iter().find(|(_, failure)| is_stalled(failure))?;
        Some(format!("the watch of {watch_name} does not work: {}", failure.reason))
    }

    pub(crate) fn new_reporter(&self, watch_name: &str) -> WatchReporter {
        WatchReporter { health: self.clone(), watch_name: watch_name.into() }
    }
}

/// Reports whether one watch works. Dropping it removes the watch from `WatchHealth`.
pub(crate) struct WatchReporter {
    health: WatchHealth,
    watch_name: Arc<str>,
}

impl WatchReporter {
    pub(crate) fn report_failure(&self, reason: String) {
        let mut failures = self.health.0.lock();
        match failures.get_mut(&self.watch_name) {
            Some(failure) => failure.reason = reason,
            None => {
                failures.insert(self.watch_name.clone(), WatchFailure { since: Instant::now(), reason });
            }
        }
    }

    pub(crate) fn report_success(&self) {
        let failure = self.health.0.lock().remove(&self.watch_name);
        if let Some(failure) = failure {
            let after = format_args!("{:.1?}", failure.since.elapsed());
            tracing::debug!(watch = %self.watch_name, after, "resumed watch");
        }
    }
}

impl Drop for WatchReporter {
    fn drop(&mut self) {
        self.health.0.lock().remove(&self.watch_name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL_LIMIT: Duration = Duration::from_secs(20);

    #[tokio::test(start_paused = true)]
    async fn a_watch_is_stalled_only_while_the_server_is_reachable() {
        let health = WatchHealth::default();
        let pods = health.new_reporter("pods (kubelet)");
        pods.report_failure("410".to_owned());
        tokio::time::advance(STALL_LIMIT).await;
        let (long_ago, now) = (Instant::now() - STALL_LIMIT, Instant::now());
        assert_eq!(
            health.describe_stalled_watch(now, STALL_LIMIT),
            None,
            "the server has only just answered"
        );
        let description = Some("the watch of pods (kubelet) does not work: 410".to_owned());
        assert_eq!(health.describe_stalled_watch(long_ago, STALL_LIMIT), description);
        pods.report_success();
        assert_eq!(health.describe_stalled_watch(long_ago, STALL_LIMIT), None);
        pods.report_failure("503".to_owned());
        tokio::time::advance(STALL_LIMIT).await;
        drop(pods);
        assert_eq!(
            health.describe_stalled_watch(long_ago, STALL_LIMIT),
            None,
            "a dropped reporter is forgotten"
        );
    }
}
