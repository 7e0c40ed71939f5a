//! What the leader does about full and failing disks. Followers report the state of theirs in each response to a
//! heartbeat, in the field `reject_hint`, which Raft does not use there. Earlier versions send 0 and ignore it.

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::RaftCore;
use crate::disk::space::DiskSpace;

/// The states by their numbers in messages. A leader reads a number that it does not know as `Unwritable`.
const REPORTED_STATES: [DiskSpace; 5] =
    [DiskSpace::Available, DiskSpace::Full, DiskSpace::ReserveLow, DiskSpace::Unwritable, DiskSpace::Stalled];
/// Ticks between two attempts to transfer leadership because of the disk. Requests wait during each attempt, and
/// a member with an earlier version does not report that its disk is full, too.
const TRANSFER_RETRY_TICKS: u64 = 100;

impl RaftCore {
    pub(crate) fn set_disk_space(&mut self, space: DiskSpace) {
        self.disk_space = space;
    }

    pub(super) fn add_disk_space_to_responses(&self, messages: &mut [Message]) {
        let number = REPORTED_STATES.iter().position(|state| *state == self.disk_space).unwrap_or(0);
        for message in messages.iter_mut().filter(|m| m.msg_type() == MessageType::MsgHeartbeatResponse) {
            message.reject_hint = number as u64;
        }
    }

    pub(super) fn record_reported_disk_space(&mut self, message: &Message) {
        let progress = self.raw_node.raft.prs();
        if message.msg_type() == MessageType::MsgHeartbeatResponse && progress.get(message.from).is_some() {
            let state = usize::try_from(message.reject_hint).ok().and_then(|n| REPORTED_STATES.get(n));
            self.reported_disk_space.insert(message.from, state.copied().unwrap_or(DiskSpace::Unwritable));
        }
    }

    /// Returns `None` for a member that does not answer, or has not reported to this leader yet.
    fn disk_space_of(&self, id: u64) -> Option<DiskSpace> {
        if id == self.config.id {
            return Some(self.disk_space);
        }
        self.reported_disk_space.get(&id).copied().filter(|_| self.is_recently_active(id))
    }

    /// The best state that the disks of a majority have. `None` on a follower, or if no majority has reported.
    pub(crate) fn majority_disk_space(&self) -> Option<DiskSpace> {
        let raft = &self.raw_node.raft;
        if raft.state != StateRole::Leader {
            return None;
        }
        let is_reached_by_majority = |state: &DiskSpace| {
            let members = raft.prs().iter().map(|(id, _)| *id);
            let is_as_good = |id: &u64| self.disk_space_of(*id).is_some_and(|space| space <= *state);
            raft.prs().has_quorum(&members.filter(is_as_good).collect())
        };
        REPORTED_STATES.into_iter().filter(is_reached_by_majority).min()
    }

    /// Transfers leadership if this node's disk is about to fail, and the disk of another voter is better. Returns
    /// whether a transfer has begun.
    pub(crate) fn transfer_leader_to_better_disk(&mut self) -> bool {
        let worst_accepted_state = match self.disk_space {
            DiskSpace::Available | DiskSpace::Full => return false,
            DiskSpace::ReserveLow => DiskSpace::Available,
            DiskSpace::Stalled | DiskSpace::Unwritable => DiskSpace::Full,
        };
        // An election needs a majority that can store its votes. After a failed one, not even reads would work.
        if self.majority_disk_space().is_none_or(|space| space > DiskSpace::Full)
            || self.raw_node.raft.lead_transferee.is_some()
            || self.current_tick < self.transfer_retry_at
        {
            return false;
        }
        let members = self.raw_node.raft.prs().iter();
        let candidates = members.filter(|(id, _)| {
            self.conf_state.voters.contains(id)
                && self.disk_space_of(**id).is_some_and(|space| space <= worst_accepted_state)
        });
        let Some(transferee) = candidates.max_by_key(|(_, progress)| progress.matched).map(|(id, _)| *id)
        else {
            return false;
        };
        self.transfer_retry_at = self.current_tick + TRANSFER_RETRY_TICKS;
        self.raw_node.transfer_leader(transferee);
        true
    }
}
