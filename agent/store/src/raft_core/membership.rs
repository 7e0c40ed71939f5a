//! Changes of the Raft membership: proposes them as the leader, and applies committed ones.

use prost::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChange, ConfChangeV2, Entry, EntryType};

use super::{PendingProposal, RaftCore, RequestToken};
use crate::replication::in_memory_log::{LogPosition, is_joint_configuration};
use crate::replication::membership_change::{MembershipChangeError, RaftMembershipChange};

impl RaftCore {
    /// Starts a change of the members. It fails if this node is not the leader.
    pub(crate) fn change_membership(&mut self, token: RequestToken, change: &RaftMembershipChange) {
        match self.propose_conf_change(change) {
            Ok(Some(position)) => {
                self.pending_membership_change = Some(PendingProposal { at: position, token })
            }
            Ok(None) => self.output.membership_results.push((token, Ok(()))),
            Err(error) => self.output.membership_results.push((token, Err(error))),
        }
    }

    fn propose_conf_change(
        &mut self,
        change: &RaftMembershipChange,
    ) -> Result<Option<LogPosition>, MembershipChangeError> {
        let raft = &self.raw_node.raft;
        if self.halt_reason.is_some() || raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return Err(MembershipChangeError::NotLeader);
        }
        if self.pending_membership_change.is_some()
            || raft.has_pending_conf()
            || is_joint_configuration(&self.conf_state)
        {
            return Err(MembershipChangeError::InProgress);
        }
        let changes = change.conf_changes(&self.conf_state)?;
        if changes.is_empty() {
            return Ok(None);
        }
        let change = ConfChangeV2 { changes, ..ConfChangeV2::default() };
        self.raw_node
            .propose_conf_change(Vec::new(), change)
            .map_err(|_| MembershipChangeError::NotLeader)?;
        let index = self.raw_node.raft.raft_log.last_index();
        Ok(Some(LogPosition { index, term: self.raw_node.raft.term }))
    }

    pub(super) fn apply_conf_change(&mut self, entry: &Entry) {
        let change = match entry.entry_type() {
            EntryType::EntryConfChange => {
                ConfChange::decode(entry.data.as_slice()).map(|c| to_conf_change_v2(&c))
            }
            _ => ConfChangeV2::decode(entry.data.as_slice()),
        };
        match change.map(|change| self.raw_node.apply_conf_change(&change)) {
            Ok(Ok(conf_state)) => self.conf_state = conf_state,
            Ok(Err(error)) => tracing::error!(%error, index = entry.index, "Raft refused membership change"),
            Err(error) => {
                tracing::error!(%error, index = entry.index, "skipped undecodable membership change")
            }
        }
        let members: Vec<u64> = self.raw_node.raft.prs().iter().map(|(id, _)| *id).collect();
        self.snapshot_sent_at.retain(|id, _| members.contains(id));
    }

    pub(super) fn answer_membership_change(&mut self) {
        let is_applied =
            self.pending_membership_change.as_ref().is_some_and(|c| c.at.index <= self.applied.index);
        if is_applied
            && !is_joint_configuration(&self.conf_state)
            && let Some(change) = self.pending_membership_change.take()
        {
            self.output.membership_results.push((change.token, Ok(())));
        }
    }

    pub(super) fn step_down_if_removed(&mut self) {
        let raft = &mut self.raw_node.raft;
        let is_voter = self.conf_state.voters.contains(&self.config.id)
            || self.conf_state.voters_outgoing.contains(&self.config.id);
        if raft.state == StateRole::Leader && !is_voter {
            let term = raft.term;
            raft.become_follower(term, 0);
        }
    }
}

fn to_conf_change_v2(change: &ConfChange) -> ConfChangeV2 {
    let single = raft::eraftpb::ConfChangeSingle { change_type: change.change_type, node_id: change.node_id };
    ConfChangeV2 { changes: vec![single], ..ConfChangeV2::default() }
}
