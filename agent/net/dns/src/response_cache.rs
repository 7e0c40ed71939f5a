//! Caches the responses of upstream servers. Their number and age are limited. Callers pass the current time.

use std::{
    collections::{HashMap, VecDeque},
    rc::Rc,
    time::Duration,
};

use tokio::time::Instant;

use crate::encoded_response::EncodedResponse;

const MAX_CACHED_RESPONSES: usize = 1024;

/// A response, and how many seconds ago it was received.
#[derive(Clone, Debug)]
pub(crate) struct AgedResponse {
    pub(crate) response: Rc<EncodedResponse>,
    pub(crate) age: u32,
}

impl AgedResponse {
    pub(crate) fn new(response: EncodedResponse) -> Self {
        Self { response: Rc::new(response), age: 0 }
    }
}

struct CachedResponse {
    response: Rc<EncodedResponse>,
    received_at: Instant,
    expires_at: Instant,
}

/// Responses by the cache keys of their queries.
#[derive(Default)]
pub(crate) struct ResponseCache {
    responses: HashMap<Vec<u8>, CachedResponse>,
    insertion_order: VecDeque<Vec<u8>>,
}

impl ResponseCache {
    /// Returns a cached response that has not expired.
    pub(crate) fn get(&self, key: &[u8], now: Instant) -> Option<AgedResponse> {
        let cached = self.responses.get(key).filter(|response| now < response.expires_at)?;
        let age = now.saturating_duration_since(cached.received_at).as_secs();
        Some(AgedResponse { response: cached.response.clone(), age: u32::try_from(age).unwrap_or(u32::MAX) })
    }

    /// Adds a response, unless it must not be cached.
    pub(crate) fn insert(&mut self, key: Vec<u8>, response: Rc<EncodedResponse>, now: Instant) {
        let Some(ttl) = response.cache_ttl() else { return };
        let expires_at = now + Duration::from_secs(u64::from(ttl));
        let cached_response = CachedResponse { response, received_at: now, expires_at };
        if self.responses.insert(key.clone(), cached_response).is_none() {
            self.insertion_order.push_back(key);
        }
        while self.insertion_order.len() > MAX_CACHED_RESPONSES {
            if let Some(oldest) = self.insertion_order.pop_front() {
                self.responses.remove(&oldest);
            }
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}
