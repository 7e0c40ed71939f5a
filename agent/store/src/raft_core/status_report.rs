//! The status that [`RaftCore`] reports.

use raft::StateRole;

use super::RaftCore;
use crate::replication::in_memory_log::is_joint_configuration;
use crate::status::{MemberProgress, RaftRole, StoreStatus};

/// A learner reports no leader after this many election timeouts without a message. Voters wait as long for a busy leader.
const LEARNER_ELECTION_TIMEOUTS: u64 = 8;

impl RaftCore {
    pub(crate) fn role(&self) -> RaftRole {
        if self.halt_reason.is_some() {
            return RaftRole::Halted;
        }
        match self.raw_node.raft.state {
            StateRole::Leader => RaftRole::Leader,
            StateRole::Candidate | StateRole::PreCandidate => RaftRole::Candidate,
            StateRole::Follower if self.conf_state.voters.contains(&self.config.id) => RaftRole::Follower,
            StateRole::Follower if self.conf_state.learners.contains(&self.config.id) => RaftRole::Learner,
            StateRole::Follower if self.conf_state.voters.is_empty() => RaftRole::Dormant,
            StateRole::Follower => RaftRole::Follower,
        }
    }

    /// The current term, and the Raft id of its leader if that is known.
    pub(crate) fn term_and_leader(&self) -> (u64, Option<u64>) {
        let raft = &self.raw_node.raft;
        (raft.term, Some(raft.leader_id).filter(|id| *id != 0))
    }

    /// Raft forgets a silent leader only by starting an election, which a learner never does.
    fn reported_leader(&self) -> Option<u64> {
        let raft = &self.raw_node.raft;
        let max_silent_ticks = LEARNER_ELECTION_TIMEOUTS * self.config.election_ticks as u64;
        let last_heard = self.last_heard.get(&raft.leader_id);
        let is_silent = last_heard.is_none_or(|tick| self.current_tick - tick > max_silent_ticks);
        let is_lost = raft.state == StateRole::Follower && !raft.promotable() && is_silent;
        Some(raft.leader_id).filter(|id| *id != 0 && !is_lost && self.halt_reason.is_none())
    }

    pub(crate) fn status(&self) -> StoreStatus {
        let raft = &self.raw_node.raft;
        let role = self.role();
        let mut progress = Vec::new();
        if role == RaftRole::Leader {
            progress.extend(raft.prs().iter().filter(|(id, _)| **id != self.config.id).map(|(id, p)| {
                MemberProgress { id: *id, matched: p.matched, recent_active: self.is_recently_active(*id) }
            }));
            progress.sort_by_key(|p| p.id);
        }
        let sorted = |ids: &[u64]| {
            let mut ids = ids.to_vec();
            ids.sort_unstable();
            ids
        };
        let conf = &self.conf_state;
        let outgoing_voters = conf.voters_outgoing.iter().filter(|id| !conf.voters.contains(id));
        let outgoing_ids: Vec<u64> = outgoing_voters.copied().collect();
        let is_incoming = |id: &u64| is_joint_configuration(conf) && !conf.voters_outgoing.contains(id);
        let incoming_ids: Vec<u64> = conf.voters.iter().copied().filter(is_incoming).collect();
        let leading = role == RaftRole::Leader && self.applied.term == raft.term;
        StoreStatus {
            id: self.config.id,
            role,
            leader: self.reported_leader(),
            leading,
            has_leader_lease: leading && self.has_leader_lease(),
            term: raft.term,
            committed: raft.raft_log.committed,
            applied: self.applied.index,
            first_index: self.raw_node.store().base().index + 1,
            last_index: raft.raft_log.last_index(),
            revision: self.keyspace.revision(),
            voters: sorted(&self.conf_state.voters),
            learners: sorted(&self.conf_state.learners),
            outgoing_voters: sorted(&outgoing_ids),
            incoming_voters: sorted(&incoming_ids),
            progress,
            disk_error: None,
            disk_space: self.disk_space,
            majority_disk_space: self.majority_disk_space(),
            halt_reason: self.halt_reason.clone(),
            has_lost_entries: self.has_lost_entries,
        }
    }
}
