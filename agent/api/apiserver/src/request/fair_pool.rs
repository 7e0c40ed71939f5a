//! Shares a number of bytes between clients.
//!
//! A client gets at most half of what the others leave, so there is room for the next client. Each client has its own queue,
//! and free bytes go to the waiting client that uses the fewest. Of the clients that wait without using anything, the first has
//! its bytes reserved. Otherwise a large request would wait for as long as other clients send small ones.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A client's only request ignores a reservation if it needs at most the capacity divided by this number. The reserved bytes
/// may be those of responses that are never read, and a reservation must not stop all clients then.
const SMALL_REQUEST_DIVISOR: usize = 16;

pub(super) struct FairPool {
    capacity: usize,
    /// The total length of the queues. Clients share it like the bytes.
    max_waiting: usize,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    granted_bytes: usize,
    waiting: usize,
    last_ticket: u64,
    clients: HashMap<Arc<str>, ClientUsage>,
}

#[derive(Default)]
struct ClientUsage {
    granted_bytes: usize,
    /// What permits have needed beyond their grant. It delays only this client, which could otherwise fill the pool.
    excess_bytes: usize,
    queue: VecDeque<PoolWaiter>,
}

struct PoolWaiter {
    ticket: u64,
    bytes: usize,
    granted: oneshot::Sender<()>,
}

/// Bytes that a client uses. Dropping the permit returns them.
pub(crate) struct PoolPermit {
    pool: Arc<FairPool>,
    client: Arc<str>,
    granted_bytes: usize,
    excess_bytes: usize,
    /// Set while the permit may still be in the queue.
    ticket: Option<u64>,
}

impl ClientUsage {
    fn used_bytes(&self) -> usize {
        self.granted_bytes + self.excess_bytes
    }
}

impl PoolState {
    /// Returns the waiter whose bytes are reserved.
    fn reservation(&self) -> Option<&PoolWaiter> {
        if self.waiting == 0 {
            return None;
        }
        let idle_clients = self.clients.values().filter(|usage| usage.used_bytes() == 0);
        idle_clients.filter_map(|usage| usage.queue.front()).min_by_key(|waiter| waiter.ticket)
    }
}

impl FairPool {
    pub fn new(capacity: usize, max_waiting: usize) -> Arc<Self> {
        Arc::new(Self { capacity, max_waiting, state: Mutex::default() })
    }

    /// Returns `None` if the bytes are not available now.
    pub fn try_acquire(self: &Arc<Self>, client: &Arc<str>, bytes: usize) -> Option<PoolPermit> {
        self.grant_or_enqueue(client, bytes, None)
    }

    /// Returns `None` if the client's queue is full, or if the bytes are not available in time.
    pub async fn acquire(
        self: &Arc<Self>,
        client: &Arc<str>,
        bytes: usize,
        max_wait: Duration,
    ) -> Option<PoolPermit> {
        if let Some(permit) = self.try_acquire(client, bytes) {
            return Some(permit);
        }
        let (sender, granted) = oneshot::channel();
        let mut permit = self.grant_or_enqueue(client, bytes, Some(sender))?;
        if permit.ticket.is_some() {
            tokio::time::timeout(max_wait, granted).await.ok()?.ok()?;
            permit.ticket = None;
        }
        Some(permit)
    }

    /// Returns the client that uses the most bytes.
    pub fn largest_client(&self) -> Option<Arc<str>> {
        let state = self.state.lock();
        state.clients.iter().max_by_key(|(_, usage)| usage.used_bytes()).map(|(name, _)| Arc::clone(name))
    }

    fn grant_or_enqueue(
        self: &Arc<Self>,
        client: &Arc<str>,
        bytes: usize,
        granted: Option<oneshot::Sender<()>>,
    ) -> Option<PoolPermit> {
        // Work of any size can run. It counts as less than a share, so that small requests of its client run beside it.
        let bytes = bytes.min(self.capacity / 5 * 2);
        let (state, unused) = (&mut *self.state.lock(), ClientUsage::default());
        let usage = state.clients.get(client).unwrap_or(&unused);
        let reserved_bytes = || state.reservation().map_or(0, |waiter| waiter.bytes);
        let ticket = if usage.queue.is_empty() && self.has_room(state, usage, bytes, reserved_bytes()) {
            state.granted_bytes += bytes;
            state.clients.entry(Arc::clone(client)).or_default().granted_bytes += bytes;
            None
        } else {
            let max_length = (self.max_waiting - (state.waiting - usage.queue.len())) / 2;
            let granted = granted.filter(|_| usage.queue.len() < max_length)?;
            state.waiting += 1;
            state.last_ticket += 1;
            let waiter = PoolWaiter { ticket: state.last_ticket, bytes, granted };
            state.clients.entry(Arc::clone(client)).or_default().queue.push_back(waiter);
            Some(state.last_ticket)
        };
        let (pool, client) = (Arc::clone(self), Arc::clone(client));
        Some(PoolPermit { pool, client, granted_bytes: bytes, excess_bytes: 0, ticket })
    }

    fn has_room(&self, state: &PoolState, usage: &ClientUsage, bytes: usize, reserved_bytes: usize) -> bool {
        let left_by_others = self.capacity - (state.granted_bytes - usage.granted_bytes);
        let unreserved_bytes = left_by_others.saturating_sub(reserved_bytes);
        let share = match usage.used_bytes() {
            0 if bytes <= self.capacity / SMALL_REQUEST_DIVISOR => left_by_others,
            0 => unreserved_bytes,
            _ => unreserved_bytes / 2,
        };
        usage.used_bytes() + bytes <= share
    }

    fn grant_to_waiters(&self, state: &mut PoolState) {
        while state.waiting > 0 {
            let reservation = state.reservation();
            let candidates = state.clients.iter().filter_map(|(name, usage)| {
                let waiter = usage.queue.front()?;
                let reserved_bytes =
                    reservation.filter(|first| first.ticket != waiter.ticket).map_or(0, |first| first.bytes);
                let has_room = self.has_room(state, usage, waiter.bytes, reserved_bytes);
                has_room.then_some((usage.used_bytes(), waiter.ticket, name))
            });
            let name = candidates.min().map(|(_, _, name)| Arc::clone(name));
            let Some(usage) = name.and_then(|name| state.clients.get_mut(&name)) else { return };
            let Some(waiter) = usage.queue.pop_front() else { return };
            usage.granted_bytes += waiter.bytes;
            state.granted_bytes += waiter.bytes;
            state.waiting -= 1;
            // If the wait has just ended, its permit returns the bytes.
            let _ = waiter.granted.send(());
        }
    }
}

impl PoolPermit {
    pub fn bytes(&self) -> usize {
        self.granted_bytes + self.excess_bytes
    }

    /// Corrects an estimate, without waiting.
    pub fn set_bytes(&mut self, bytes: usize) {
        let state = &mut *self.pool.state.lock();
        let usage = state.clients.entry(Arc::clone(&self.client)).or_default();
        let position =
            self.ticket.take().and_then(|ticket| usage.queue.iter().position(|w| w.ticket == ticket));
        if position.and_then(|position| usage.queue.remove(position)).is_some() {
            state.waiting -= 1;
            self.granted_bytes = 0;
        }
        let returned_bytes = self.granted_bytes.saturating_sub(bytes);
        self.granted_bytes -= returned_bytes;
        usage.granted_bytes -= returned_bytes;
        state.granted_bytes -= returned_bytes;
        usage.excess_bytes -= self.excess_bytes;
        self.excess_bytes = bytes - self.granted_bytes;
        usage.excess_bytes += self.excess_bytes;
        if usage.used_bytes() == 0 && usage.queue.is_empty() {
            state.clients.remove(&self.client);
        }
        self.pool.grant_to_waiters(state);
    }
}

impl Drop for PoolPermit {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{FutureExt, poll};

    const MAX_WAIT: Duration = Duration::from_secs(1);

    fn take_share(pool: &Arc<FairPool>, client: &str) -> Vec<PoolPermit> {
        std::iter::from_fn(|| pool.try_acquire(&client.into(), 10)).collect()
    }

    fn is_unused(pool: &FairPool) -> bool {
        let state = pool.state.lock();
        state.granted_bytes == 0 && state.waiting == 0 && state.clients.is_empty()
    }

    #[test]
    fn each_client_gets_half_of_what_others_leave() {
        let pool = FairPool::new(160, 0);
        let permits = ["a", "b", "c", "d", "e", "f"].map(|client| take_share(&pool, client));
        assert_eq!(permits.each_ref().map(Vec::len), [8, 4, 2, 1, 1, 0]);
        assert_eq!(pool.largest_client().as_deref(), Some("a"));
        drop(permits);
        assert!(is_unused(&pool));
    }

    #[test]
    fn work_beyond_the_capacity_runs_and_leaves_room() {
        let pool = FairPool::new(100, 0);
        let mut large_permit = pool.try_acquire(&"a".into(), usize::MAX).unwrap();
        assert_eq!(take_share(&pool, "a").len(), 1);
        large_permit.set_bytes(1000);
        assert_eq!((take_share(&pool, "a").len(), take_share(&pool, "b").len()), (0, 3));
        large_permit.set_bytes(10);
        assert_eq!(take_share(&pool, "a").len(), 4);
        drop(large_permit);
        assert!(is_unused(&pool));
    }

    #[tokio::test(start_paused = true)]
    async fn free_bytes_go_to_the_client_that_uses_least() {
        let pool = FairPool::new(40, 10);
        let [mut noisy_permits, _b, _c] = ["noisy", "b", "c"].map(|client| take_share(&pool, client));
        let (noisy, quiet) = ("noisy".into(), "quiet".into());
        let mut noisy_wait = pool.acquire(&noisy, 10, MAX_WAIT).boxed();
        let mut quiet_wait = pool.acquire(&quiet, 10, MAX_WAIT).boxed();
        assert!(poll!(&mut noisy_wait).is_pending() && poll!(&mut quiet_wait).is_pending());
        noisy_permits.pop();
        let quiet_permit = quiet_wait.await;
        assert!(quiet_permit.is_some() && noisy_wait.await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn large_request_does_not_starve_behind_small_ones() {
        let (pool, large_client) = (FairPool::new(160, 10), "large".into());
        let mut permits = ["a", "b"].map(|client| take_share(&pool, client));
        let mut large_wait = pool.acquire(&large_client, usize::MAX, MAX_WAIT).boxed();
        assert!(poll!(&mut large_wait).is_pending());
        assert_eq!(take_share(&pool, "quiet").len(), 1, "one small request passes the reservation");
        assert!(pool.try_acquire(&"later".into(), 40).is_none());
        // Each small request that ends is followed by the next one.
        for _ in 0..3 {
            for (client, permits) in ["a", "b"].into_iter().zip(&mut permits) {
                permits.pop();
                permits.extend(take_share(&pool, client));
            }
        }
        assert!(large_wait.await.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn queue_is_limited_and_cancelled_waits_return_their_bytes() {
        let (pool, client) = (FairPool::new(40, 4), "a".into());
        let mut permits = take_share(&pool, "a");
        let mut waits = [(); 2].map(|()| pool.acquire(&client, 10, MAX_WAIT).boxed());
        assert!(poll!(&mut waits[0]).is_pending() && poll!(&mut waits[1]).is_pending());
        assert!(pool.acquire(&client, 10, MAX_WAIT).now_or_never().unwrap().is_none());
        // The first wait is cancelled after its grant, and the second in the queue.
        permits.pop();
        waits.into_iter().rev().for_each(drop);
        drop(permits);
        assert!(is_unused(&pool));
    }
}
