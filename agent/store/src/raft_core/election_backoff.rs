//! Makes election timeouts longer while leaders change too often. Normally a dead leader is replaced within
//! about a second. But an overloaded node, or a node whose SD card takes a second to write a vote, can be
//! silent for just as long while it is alive. Without longer timeouts, the members would elect one leader
//! after another and write nothing.

/// A leader that lasts this many ticks is stable. If an earlier election was unnecessary, it doubles the election
/// timeout. After as many ticks without an unnecessary election, the timeout is halved.
const STABLE_LEADER_TICKS: u64 = 300;
/// An election was unnecessary if the replaced leader was silent for at most this many ticks, which is about the
/// longest election timeout. Leaders that are silent for longer have failed.
const MAX_SILENCE_TICKS: u64 = 50;
/// The longest election timeout, as a multiple of the normal one. This is about five seconds, as etcd uses
/// with slow disks.
const MAX_TIMEOUT_FACTOR: u64 = 8;

/// Makes election timeouts longer by not counting all ticks.
#[derive(Debug)]
pub(super) struct ElectionBackoff {
    own_id: u64,
    /// Only one of this many ticks counts towards the election timeout.
    timeout_factor: u64,
    /// Ticks that did not happen, because this node was busy or frozen. All other fields include them.
    missed_ticks: u64,
    /// The tick at which `timeout_factor` is halved.
    halved_at: u64,
    term: u64,
    /// The leader of this term, if it is known.
    leader: Option<u64>,
    /// The last tick at which this node was the leader, or received a message from it.
    leader_active_at: u64,
    /// If the term changes before this tick, the leader was not stable.
    stable_at: u64,
    /// A leader that was not stable, and the tick until which a message shows that it is alive.
    replaced_leader: Option<(u64, u64)>,
    /// The term of the last election for which a leader had asked.
    transfer_term: u64,
}

impl ElectionBackoff {
    pub(super) fn new(own_id: u64, term: u64) -> Self {
        Self {
            own_id,
            timeout_factor: 1,
            missed_ticks: 0,
            halved_at: 0,
            term,
            leader: None,
            leader_active_at: 0,
            stable_at: 0,
            replaced_leader: None,
            transfer_term: 0,
        }
    }

    /// Whether this tick counts towards the election timeout.
    pub(super) fn counts_tick(&mut self, tick: u64, term: u64, leader: Option<u64>) -> bool {
        let now = tick + self.missed_ticks;
        let is_early = now < self.stable_at;
        if term == self.transfer_term && term != self.term {
            (self.term, self.leader) = (term, None);
        } else if term != self.term {
            match self.leader.take() {
                _ if !is_early => {}
                Some(leader) if leader != self.own_id => {
                    self.replaced_leader = Some((leader, self.leader_active_at + MAX_SILENCE_TICKS));
                }
                // This node was the leader, and was disconnected for long.
                Some(_) if now > self.leader_active_at + MAX_SILENCE_TICKS => {}
                // This node was the leader, or the previous election had no winner.
                _ => self.double_timeout(now),
            }
            (self.term, self.stable_at) = (term, now + STABLE_LEADER_TICKS);
        }
        if self.timeout_factor > 1 && now >= self.halved_at {
            (self.timeout_factor, self.halved_at) = (self.timeout_factor / 2, now + STABLE_LEADER_TICKS);
        }
        if leader.is_some() && (self.leader != leader || leader == Some(self.own_id)) {
            (self.leader, self.leader_active_at) = (leader, now);
        }
        tick.is_multiple_of(self.timeout_factor)
    }

    /// Records that a member sent a message.
    pub(super) fn record_message(&mut self, tick: u64, sender: u64) {
        let now = tick + self.missed_ticks;
        if self.leader == Some(sender) {
            self.leader_active_at = now;
        }
        if let Some((_, until)) = self.replaced_leader.take_if(|(leader, _)| *leader == sender)
            && now <= until
        {
            self.double_timeout(now);
        }
    }

    /// Records that a leader has asked another member to start an election in this term.
    pub(super) fn record_transfer(&mut self, term: u64) {
        self.transfer_term = term;
    }

    /// Records that some ticks are missing. If this process was frozen for long, others must have replaced it, if it was
    /// the leader.
    pub(super) fn record_pause(&mut self, ticks: u64) {
        self.missed_ticks += ticks;
        if ticks > MAX_SILENCE_TICKS {
            self.stable_at = 0;
        }
    }

    fn double_timeout(&mut self, now: u64) {
        tracing::debug!("doubling the election timeout, because a leader was replaced too early");
        self.timeout_factor = (2 * self.timeout_factor).min(MAX_TIMEOUT_FACTOR);
        self.halved_at = now + STABLE_LEADER_TICKS;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes time, and counts the ticks that count.
    struct Clock {
        backoff: ElectionBackoff,
        now: u64,
    }

    impl Clock {
        fn new() -> Self {
            Self { backoff: ElectionBackoff::new(1, 7), now: 0 }
        }

        fn counted_ticks(&mut self, ticks: u64, term: u64, leader: Option<u64>) -> usize {
            let range = self.now + 1..=self.now + ticks;
            self.now += ticks;
            range.filter(|tick| self.backoff.counts_tick(*tick, term, leader)).count()
        }
    }

    #[test]
    fn election_timeout_grows_while_leaders_change_and_shrinks_again() {
        let mut clock = Clock::new();
        assert_eq!(clock.counted_ticks(160, 7, None), 160);
        assert_eq!(clock.counted_ticks(160, 8, None), 160, "the first election changes nothing");
        assert_eq!(clock.counted_ticks(160, 9, None), 80, "nobody won the previous election");
        assert_eq!(clock.counted_ticks(160, 10, None), 40);
        assert_eq!((clock.counted_ticks(160, 11, None), clock.counted_ticks(160, 12, None)), (20, 20));
        clock.counted_ticks(10 * STABLE_LEADER_TICKS, 12, None);
        assert_eq!(clock.counted_ticks(160, 12, None), 160);
    }

    #[test]
    fn dead_leaders_are_always_replaced_quickly() {
        let mut clock = Clock::new();
        for (term, leader) in [(8, 2), (9, 3), (10, 2), (11, 3)] {
            assert_eq!(clock.counted_ticks(160, term, Some(leader)), 160);
            clock.backoff.record_message(clock.now, leader);
        }
        // The former leader 3 is alive.
        clock.counted_ticks(1, 12, Some(2));
        clock.backoff.record_message(clock.now, 2);
        clock.backoff.record_message(clock.now, 3);
        clock.backoff.record_message(clock.now, 3);
        assert_eq!(clock.counted_ticks(160, 12, Some(2)), 80);
    }

    #[test]
    fn election_timeout_shrinks_although_leaders_fail() {
        let mut clock = Clock::new();
        for term in 8..12 {
            clock.counted_ticks(10, term, None);
        }
        assert_eq!(clock.counted_ticks(160, 11, Some(2)), 20);
        for term in 12..18 {
            let (failed_leader, leader) = (2 + term % 2, 3 - term % 2);
            clock.backoff.record_message(clock.now, failed_leader);
            clock.counted_ticks(MAX_SILENCE_TICKS + 1, term - 1, None);
            clock.counted_ticks(10, term, Some(leader));
            // The failed leader is repaired.
            clock.backoff.record_message(clock.now, failed_leader);
            clock.counted_ticks(100, term, Some(leader));
        }
        assert_eq!(clock.counted_ticks(160, 17, Some(2)), 160);
    }

    #[test]
    fn requested_elections_and_long_pauses_change_no_timeout() {
        let mut clock = Clock::new();
        clock.counted_ticks(10, 8, Some(1));
        clock.backoff.record_transfer(9);
        clock.counted_ticks(10, 9, Some(2));
        clock.backoff.record_message(clock.now, 1);
        assert_eq!(clock.counted_ticks(160, 9, Some(2)), 160);

        let mut clock = Clock::new();
        clock.counted_ticks(10, 8, Some(1));
        clock.backoff.record_pause(MAX_SILENCE_TICKS + 1);
        clock.counted_ticks(1, 8, Some(1));
        assert_eq!(clock.counted_ticks(160, 9, Some(2)), 160);
        clock.backoff.record_pause(MAX_SILENCE_TICKS);
        assert_eq!(clock.counted_ticks(160, 10, Some(1)), 160);
        assert_eq!(clock.counted_ticks(160, 11, Some(2)), 80, "it was the leader, and paused shortly");
    }
}
