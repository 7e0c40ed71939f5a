//! Until when this node holds the leader lease, by a clock that continues while the process is frozen. A leader
//! that was frozen may have a successor, but its status still says that it leads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Allows for differences between the clocks of two nodes.
const MAX_CLOCK_DRIFT: Duration = Duration::from_millis(5);

/// Tells other threads whether the leader lease is valid.
#[derive(Clone)]
pub(crate) struct LeaseExpiry {
    started_at: Instant,
    /// In microseconds since `started_at`.
    expires_at: Arc<AtomicU64>,
}

impl LeaseExpiry {
    pub(crate) fn new() -> Self {
        Self { started_at: Instant::now(), expires_at: Arc::default() }
    }

    pub(crate) fn is_valid(&self) -> bool {
        self.started_at.elapsed().as_micros() < u128::from(self.expires_at.load(Ordering::Acquire))
    }

    fn set(&self, time: Option<Instant>) {
        let since_start = time.map_or(Duration::ZERO, |time| time.saturating_duration_since(self.started_at));
        let microseconds = u64::try_from(since_start.as_micros()).unwrap_or(u64::MAX);
        self.expires_at.store(microseconds, Ordering::Release);
    }

    /// For the only voter of a cluster, which can have no successor.
    fn set_unlimited(&self) {
        self.expires_at.store(u64::MAX, Ordering::Release);
    }
}

/// Converts ticks to times. Only the Raft thread has it.
pub(crate) struct LeaseClock {
    expiry: LeaseExpiry,
    /// How long followers ignore other candidates after a heartbeat.
    lease_duration: Duration,
    /// The times of the last ticks, the newest last.
    tick_times: VecDeque<Instant>,
    max_ticks: usize,
}

impl LeaseClock {
    pub(crate) fn new(expiry: LeaseExpiry, tick_interval: Duration, election_ticks: usize) -> Self {
        // The first tick of a follower can come right after the heartbeat.
        let full_ticks = u32::try_from(election_ticks.saturating_sub(1)).unwrap_or(u32::MAX);
        let lease_duration = (tick_interval * full_ticks).saturating_sub(MAX_CLOCK_DRIFT);
        Self { expiry, lease_duration, tick_times: VecDeque::new(), max_ticks: election_ticks }
    }

    /// Must be called before the heartbeats of this tick are sent.
    pub(crate) fn record_tick(&mut self, now: Instant) {
        self.tick_times.push_back(now);
        if self.tick_times.len() > self.max_ticks {
            self.tick_times.pop_front();
        }
    }

    /// Extends the lease: a majority has answered heartbeats that were sent this many ticks ago. `None` ends
    /// it.
    pub(crate) fn renew(&self, confirmed_ticks_ago: Option<u64>) {
        let confirmed_at = confirmed_ticks_ago.and_then(|ticks| {
            let index = self.tick_times.len().checked_sub(usize::try_from(ticks).ok()? + 1)?;
            self.tick_times.get(index)
        });
        self.expiry.set(confirmed_at.map(|time| *time + self.lease_duration));
    }

    pub(crate) fn renew_without_limit(&self) {
        self.expiry.set_unlimited();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_lasts_from_the_confirmed_heartbeat() {
        let expiry = LeaseExpiry::new();
        let interval = Duration::from_secs(10);
        let mut clock = LeaseClock::new(expiry.clone(), interval, 6);
        clock.renew(Some(0));
        assert!(!expiry.is_valid(), "no heartbeat was sent yet");
        let now = Instant::now();
        for ticks_ago in (0..4).rev() {
            clock.record_tick(now.checked_sub(interval * ticks_ago).unwrap());
        }
        clock.renew(Some(3));
        assert!(expiry.is_valid(), "20 seconds are left");
        clock.renew(None);
        assert!(!expiry.is_valid());
        // The process was frozen for a minute, and has not ticked since.
        let mut clock = LeaseClock::new(expiry.clone(), interval, 6);
        clock.record_tick(now.checked_sub(interval * 6).unwrap());
        clock.renew(Some(0));
        assert!(!expiry.is_valid());
        clock.renew_without_limit();
        assert!(expiry.is_valid());
    }
}
