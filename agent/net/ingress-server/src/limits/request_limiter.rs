//! Counts requests for the limits of routes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::memory_budget::client_network;
use crate::routing::filters::request_limit::{LimitRule, RequestLimit};

/// This many counters take about 1.5 MiB. With more, the clients that are closest to their full burst are forgotten.
const MAX_RATE_COUNTERS: usize = 14_000;

#[derive(Clone, PartialEq, Eq, Hash)]
struct CounterKey {
    zone: Arc<str>,
    rule: LimitRule,
    client: Option<IpAddr>,
}

type ActiveRequests = Arc<Mutex<HashMap<CounterKey, RequestCounter>>>;

#[derive(Default)]
struct RequestCounter {
    count: u32,
    last_refusal: Option<Instant>,
}

#[derive(Default)]
pub struct RequestLimiter {
    /// When each client will have its full burst again (generic cell rate algorithm).
    recovery_times: Mutex<HashMap<CounterKey, Instant>>,
    active_requests: ActiveRequests,
}

/// A request counts as in progress until this is dropped.
pub struct RequestPermit {
    key: CounterKey,
    active_requests: ActiveRequests,
}

#[derive(Debug, PartialEq, Eq)]
pub struct LimitExceeded {
    pub retry_after: Duration,
}

impl RequestLimiter {
    pub fn admit(
        &self,
        limit: &RequestLimit,
        client: IpAddr,
    ) -> Result<Option<RequestPermit>, LimitExceeded> {
        if limit.exempt_networks.iter().any(|network| network.contains(&client)) {
            return Ok(None);
        }
        let key =
            CounterKey { zone: limit.zone.clone(), rule: limit.rule, client: Some(client_network(client)) };
        match limit.rule {
            LimitRule::Rate { interval, burst } => self.count_request(key, interval, burst).map(|()| None),
            LimitRule::ClientRequests(maximum) => self.begin_request(key, maximum).map(Some),
            LimitRule::TotalRequests(maximum) => {
                self.begin_request(CounterKey { client: None, ..key }, maximum).map(Some)
            }
        }
    }

    fn count_request(&self, key: CounterKey, interval: Duration, burst: u32) -> Result<(), LimitExceeded> {
        let now = Instant::now();
        let mut times = self.recovery_times.lock();
        let debt = times.get(&key).map_or(Duration::ZERO, |time| *time - now) + interval;
        let retry_after = debt.saturating_sub(interval.saturating_mul(burst));
        if !retry_after.is_zero() {
            return Err(LimitExceeded { retry_after });
        }
        if times.len() >= MAX_RATE_COUNTERS {
            let mut all: Vec<Instant> = times.values().copied().collect();
            let median = *all.select_nth_unstable(MAX_RATE_COUNTERS / 2).1;
            times.retain(|_, time| *time > median.max(now));
        }
        times.insert(key, now + debt);
        Ok(())
    }

    fn begin_request(&self, key: CounterKey, maximum: u32) -> Result<RequestPermit, LimitExceeded> {
        let mut requests = self.active_requests.lock();
        if requests.get(&key).map_or(0, |counter| counter.count) >= maximum {
            requests.entry(key).and_modify(|counter| counter.last_refusal = Some(Instant::now()));
            return Err(LimitExceeded { retry_after: Duration::from_secs(1) });
        }
        requests.entry(key.clone()).or_default().count += 1;
        Ok(RequestPermit { key, active_requests: self.active_requests.clone() })
    }
}

impl RequestPermit {
    /// Whether the limit has refused another request within this time.
    pub fn was_needed_within(&self, time: Duration) -> bool {
        let last_refusal =
            self.active_requests.lock().get(&self.key).and_then(|counter| counter.last_refusal);
        last_refusal.is_some_and(|refusal| refusal.elapsed() < time)
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut requests = self.active_requests.lock();
        if let Entry::Occupied(mut counter) = requests.entry(self.key.clone()) {
            counter.get_mut().count -= 1;
            if counter.get().count == 0 {
                counter.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clients_regain_their_burst_and_stay_limited_among_many_others() {
        let (limiter, interval) = (RequestLimiter::default(), Duration::from_secs(2));
        let limit = RequestLimit {
            zone: "a".into(),
            rule: LimitRule::Rate { interval, burst: 3 },
            exempt_networks: Vec::new(),
        };
        let admitted =
            |client: &str| (0..10).filter(|_| limiter.admit(&limit, client.parse().unwrap()).is_ok()).count();
        assert_eq!(["fd00::1", "fd00::2", "fd01::1"].map(admitted), [3, 0, 3]);
        let error = limiter.admit(&limit, "fd00::1".parse().unwrap()).err();
        assert_eq!(error, Some(LimitExceeded { retry_after: interval }));
        tokio::time::advance(interval).await;
        assert_eq!(admitted("fd00::1"), 1);
        tokio::time::advance(interval * 100).await;
        assert_eq!(admitted("fd00::1"), 3);
        for number in 0..2 * MAX_RATE_COUNTERS as u32 {
            assert!(limiter.admit(&limit, Ipv4Addr::from_bits(number).into()).is_ok());
        }
        assert!(limiter.recovery_times.lock().len() <= MAX_RATE_COUNTERS);
        assert_eq!(admitted("fd00::1"), 0);
    }
}
