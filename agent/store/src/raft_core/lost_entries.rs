//! Stops members whose logs no longer fit the leader's, because a disk has lost entries. Such a member starts again with a
//! new Raft id and an empty replica.
//!
//! An only voter also leads with a log that has become shorter, for example after an older image was written to its card.
//! Its learner would then stop following, or continue on entries that the leader does not have.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::RaftCore;
use crate::replication::message_validation::LOST_ENTRIES;

impl RaftCore {
    /// Stops this node. If it voted, a leader without the lost entries could be elected.
    pub(super) fn halt_after_loss(&mut self, message: &Message) {
        let last_index = self.raw_node.raft.raft_log.last_index();
        tracing::error!(last_index, leader_commit = message.commit, "{LOST_ENTRIES}");
        self.halt_reason = Some(LOST_ENTRIES.to_owned());
        self.has_lost_entries = true;
        self.on_leadership_lost();
    }

    /// Stops the sender with a heartbeat whose commit index is beyond its log, which all versions treat as a loss.
    pub(super) fn halt_learner(&mut self, response: &Message) {
        let mut heartbeat = Message {
            from: self.config.id,
            to: response.from,
            term: response.term,
            commit: u64::MAX,
            ..Message::default()
        };
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        self.output.messages.push(heartbeat);
    }

    /// Whether another node can be the leader, as far as this node knows. A node without any state does not
    /// know the voters.
    pub(super) fn may_lead(&self, id: u64) -> bool {
        self.conf_state.voters.is_empty() || self.conf_state.voters.contains(&id)
    }

    /// Whether this node is a learner, and the message is from its current leader.
    pub(super) fn is_learner_of(&self, message: &Message) -> bool {
        self.conf_state.learners.contains(&self.config.id)
            && self.may_lead(message.from)
            && message.term >= self.raw_node.raft.term
    }

    /// Whether this node leads, and the message is from a learner in the current term.
    pub(super) fn is_leader_of_learner(&self, message: &Message) -> bool {
        let raft = &self.raw_node.raft;
        raft.state == StateRole::Leader
            && message.term == raft.term
            && self.conf_state.learners.contains(&message.from)
    }
}
