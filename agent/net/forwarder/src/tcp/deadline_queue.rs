//! Deadlines of clients that wait for something that must happen within the same time for all of them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Since all deadlines are equally far away, they are in order, and one queue replaces a timer for each client.
#[derive(Debug)]
pub(crate) struct DeadlineQueue {
    timeout: Duration,
    deadlines: VecDeque<(Instant, u32)>,
}

impl DeadlineQueue {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, deadlines: VecDeque::new() }
    }

    /// Adds a client, and returns its deadline.
    pub(crate) fn add(&mut self, slot: u32, now: Instant) -> Instant {
        let deadline = now + self.timeout;
        self.deadlines.push_back((deadline, slot));
        deadline
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Removes and returns the next client whose deadline has passed. Callers check whether it still waits: clients
    /// that got what they waited for are not removed earlier.
    pub(crate) fn pop_expired(&mut self, now: Instant) -> Option<u32> {
        let has_expired = self.next_deadline().is_some_and(|deadline| deadline <= now);
        if has_expired { self.deadlines.pop_front().map(|(_, slot)| slot) } else { None }
    }
}
