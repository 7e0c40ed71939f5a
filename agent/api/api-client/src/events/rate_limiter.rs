//! Limits the writes of events about each object with a token bucket, like the spam filter of client-go.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::ApiEvent;

/// A bucket allows this many writes at once, and one more after each refill interval.
const BURST: u32 = 25;
pub(crate) const REFILL_INTERVAL: Duration = Duration::from_secs(300);
/// Repetitions leave this many tokens to new events. In client-go, a standing error hides all later events.
const TOKENS_FOR_NEW_EVENTS: u32 = 10;
const MAX_BUCKETS: usize = 1024;

/// Identifies the events that share a bucket: those of one type, from one source, about one object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SpamKey {
    component: Option<String>,
    host: Option<String>,
    kind: Option<String>,
    namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    is_warning: bool,
}

impl SpamKey {
    pub(crate) fn of(event: &ApiEvent) -> Self {
        let object = &event.involved_object;
        Self {
            component: event.source.component.clone(),
            host: event.source.host.clone(),
            kind: object.kind.clone(),
            namespace: object.namespace.clone(),
            name: object.name.clone(),
            uid: object.uid.clone(),
            is_warning: event.is_warning,
        }
    }
}

#[derive(Default)]
pub(crate) struct EventRateLimiter {
    /// When each bucket is full again. A missing bucket is full.
    full_at: HashMap<SpamKey, Instant>,
}

impl EventRateLimiter {
    pub(crate) fn allows_new_event(&self, key: &SpamKey, now: Instant) -> bool {
        self.time_with_tokens(key, 1, now) <= now
    }

    /// Returns the first time from `earliest` on at which a repetition can be written.
    pub(crate) fn next_repetition_at(&self, key: &SpamKey, earliest: Instant) -> Instant {
        self.time_with_tokens(key, TOKENS_FOR_NEW_EVENTS + 1, earliest)
    }

    fn time_with_tokens(&self, key: &SpamKey, tokens: u32, earliest: Instant) -> Instant {
        let Some(full_at) = self.full_at.get(key) else { return earliest };
        let time_until_full = full_at.saturating_duration_since(earliest);
        earliest + time_until_full.saturating_sub(REFILL_INTERVAL * (BURST - tokens))
    }

    pub(crate) fn take_token(&mut self, key: &SpamKey, now: Instant) {
        self.full_at.retain(|_, full_at| *full_at > now);
        if self.full_at.len() >= MAX_BUCKETS && !self.full_at.contains_key(key) {
            // The fullest bucket is forgotten, so that the objects with many events stay limited.
            let fullest =
                self.full_at.iter().min_by_key(|(_, full_at)| **full_at).map(|(key, _)| key.clone());
            if let Some(fullest) = fullest {
                self.full_at.remove(&fullest);
            }
        }
        *self.full_at.entry(key.clone()).or_insert(now) += REFILL_INTERVAL;
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    #[test]
    fn empty_bucket_is_remembered_among_many_objects() {
        let (mut limiter, now) = (EventRateLimiter::default(), Instant::now());
        let noisy = SpamKey::of(&ApiEvent::normal("c", &Pod::default(), "Waiting", String::new()));
        (0..BURST).for_each(|_| limiter.take_token(&noisy, now));
        for number in 0..MAX_BUCKETS + 10 {
            limiter.take_token(&SpamKey { uid: Some(number.to_string()), ..noisy.clone() }, now);
        }
        assert_eq!(limiter.full_at.len(), MAX_BUCKETS);
        assert!(!limiter.allows_new_event(&noisy, now));
        assert!(limiter.allows_new_event(&noisy, now + REFILL_INTERVAL));
        limiter.take_token(&noisy, now + REFILL_INTERVAL);
        assert_eq!(limiter.full_at.len(), 1, "full buckets are forgotten");
    }
}
