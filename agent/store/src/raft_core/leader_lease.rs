//! The leader lease: while a majority follows this leader, no other can be elected, and reads are up to date.
//!
//! After each heartbeat, a follower ignores other candidates for an election timeout. The leader does not know
//! when a heartbeat arrived, only when it was sent. So it writes the tick into the heartbeat's context, which
//! followers return with their response.

use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, StateRole};

use super::RaftCore;

impl RaftCore {
    /// Writes the current tick into heartbeats that are about to be sent.
    pub(super) fn add_tick_to_heartbeats(&self, messages: &mut [Message]) {
        for message in messages.iter_mut().filter(|m| m.msg_type() == MessageType::MsgHeartbeat) {
            message.context = self.current_tick.to_le_bytes().to_vec();
        }
    }

    /// Records which heartbeat a follower has answered.
    pub(super) fn record_heartbeat_response(&mut self, message: &mut Message) {
        if message.msg_type() != MessageType::MsgHeartbeatResponse {
            return;
        }
        // Raft would look for a read request with this context.
        let context = std::mem::take(&mut message.context);
        let raft = &self.raw_node.raft;
        if raft.state == StateRole::Leader
            && message.term == raft.term
            && raft.prs().get(message.from).is_some()
            && let Ok(sent_tick) = context.try_into().map(u64::from_le_bytes)
        {
            let confirmed_tick = self.confirmed_heartbeats.entry(message.from).or_default();
            *confirmed_tick = sent_tick.min(self.current_tick).max(*confirmed_tick);
        }
    }

    /// Whether this message asks for a vote that could break a promise from before a restart. Raft ignores
    /// candidates only while it knows a leader. But a node that has just started may have answered a heartbeat
    /// of a leader that it no longer knows.
    pub(super) fn may_have_confirmed_lease(&self, message: &Message) -> bool {
        let is_vote_request =
            matches!(message.msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        // A leader gives up its lease before it transfers its leadership.
        is_vote_request
            && message.context != CAMPAIGN_TRANSFER
            && self.current_tick < self.config.election_ticks as u64
    }

    /// How many ticks ago this leader sent the last heartbeats that a majority has answered. `None` if another
    /// member may lead already.
    pub(crate) fn ticks_since_confirmation(&self) -> Option<u64> {
        let raft = &self.raw_node.raft;
        // The next leader does not wait for the end of the lease if this one transfers its leadership.
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return None;
        }
        let confirmed_tick = |id: u64| match id {
            id if id == self.config.id => Some(self.current_tick),
            id => self.confirmed_heartbeats.get(&id).copied(),
        };
        let mut ticks: Vec<u64> = raft.prs().iter().filter_map(|(id, _)| confirmed_tick(*id)).collect();
        ticks.sort_unstable_by(|a, b| b.cmp(a));
        ticks.dedup();
        let is_confirmed_by_majority = |tick: &u64| {
            let members = raft.prs().iter().map(|(id, _)| *id);
            raft.prs().has_quorum(&members.filter(|id| confirmed_tick(*id) >= Some(*tick)).collect())
        };
        ticks.into_iter().find(is_confirmed_by_majority).map(|tick| self.current_tick - tick)
    }

    /// Whether this node is the only possible leader until its next tick.
    pub(super) fn has_leader_lease(&self) -> bool {
        let lease_ticks = self.config.election_ticks as u64 - 2;
        self.ticks_since_confirmation().is_some_and(|ticks| ticks <= lease_ticks)
    }
}
