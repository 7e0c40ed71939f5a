//! When a follower replaces a silent leader.
//!
//! Raft's random timeouts often take almost twice the election timeout. And if two voters start at the same
//! moment, neither may win, and the next attempt takes as long again. So the followers of a leader start in
//! turn, in the order of their ids.

use raft::{INVALID_ID, StateRole};

use super::RaftCore;

/// Ticks between the attempts of a voter to get the permission for an election. Others refuse while they have
/// heard from the leader within the election timeout, but do not change their state.
const PRE_VOTE_INTERVAL_TICKS: usize = 2;

impl RaftCore {
    /// Sets how long this node waits for a leader. Without a known leader, Raft chooses a random timeout.
    pub(super) fn update_election_timeout(&mut self) {
        let has_leader = self.raw_node.raft.leader_id != INVALID_ID;
        let timeout = match self.config.election_seed {
            _ if has_leader && self.raw_node.raft.state == StateRole::Follower => self.follower_timeout(),
            Some(seed) => self.seeded_timeout(seed),
            None => self.raw_node.raft.randomized_election_timeout(),
        };
        let raft = &mut self.raw_node.raft;
        raft.set_randomized_election_timeout(timeout);
        if raft.state == StateRole::PreCandidate && raft.election_elapsed == 0 {
            raft.election_elapsed = timeout.saturating_sub(PRE_VOTE_INTERVAL_TICKS);
        }
    }

    /// The first voter waits one tick longer than the election timeout. Then the others no longer defend the
    /// leader, although their ticks are not simultaneous.
    fn follower_timeout(&self) -> usize {
        let is_earlier = |id: &&u64| **id < self.config.id && **id != self.raw_node.raft.leader_id;
        let earlier_voters = self.conf_state.voters.iter().filter(is_earlier).count();
        // Raft allows no longer timeout.
        (self.config.election_ticks + 1 + earlier_voters).min(2 * self.config.election_ticks - 1)
    }

    /// Depends only on the seed, the node and the term, so that tests can repeat a simulation.
    fn seeded_timeout(&self, seed: u64) -> usize {
        let mix = (seed ^ self.config.id.wrapping_mul(0x9e37_79b9) ^ (self.raw_node.raft.term << 17))
            .wrapping_mul(0xff51_afd7_ed55_8ccd);
        self.config.election_ticks + (mix >> 33) as usize % self.config.election_ticks
    }
}
