//! The Raft status of a node and, on the leader, of the other members.

use crate::disk::space::DiskSpace;

/// A node's role in Raft. The status page shows the variants' names in lower case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RaftRole {
    /// The node belongs to no cluster yet, and waits to be bootstrapped or added.
    #[default]
    Dormant,
    /// Receives the log but does not vote.
    Learner,
    Follower,
    Candidate,
    Leader,
    /// The node does not take part: the log contains entries that need a newer agent, or this node has lost
    /// entries.
    Halted,
}

/// What the leader knows about another member's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    pub id: u64,
    /// The last entry that the member is known to have on disk.
    pub matched: u64,
    /// Whether the leader received a message from the member within two election timeouts.
    pub recent_active: bool,
}

/// A node's Raft status. It is published immediately when a role or the members change, and twice a second
/// when only log positions change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatus {
    pub id: u64,
    pub role: RaftRole,
    /// The leader's Raft id, or `None` if no leader is known.
    pub leader: Option<u64>,
    /// Whether this node is the leader and has applied an entry of its own term. Only then does it know all
    /// committed writes and may serve requests.
    pub leading: bool,
    /// Whether this node holds the leader lease: a majority has answered it so recently that no other leader
    /// can exist. What it reads is then up to date.
    pub has_leader_lease: bool,
    pub term: u64,
    /// Index of the last log entry that is known to be committed.
    pub committed: u64,
    /// Index of the last log entry that this node has applied.
    pub applied: u64,
    pub first_index: u64,
    pub last_index: u64,
    /// The newest revision of the key-value store, which is not a log index.
    pub revision: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// Voters that the current membership change removes. Until it ends, decisions also need a majority of
    /// the old voters.
    pub outgoing_voters: Vec<u64>,
    /// Those of `voters` that the current membership change adds. They cannot replace an old voter yet.
    pub incoming_voters: Vec<u64>,
    /// What the leader knows about the logs of the other members. Empty on all other nodes.
    pub progress: Vec<MemberProgress>,
    /// The last write error, until a write succeeds again.
    pub disk_error: Option<DiskWriteFailure>,
    pub disk_space: DiskSpace,
    /// The best state that the disks of a majority of the voters have. Only the leader knows it.
    pub majority_disk_space: Option<DiskSpace>,
    /// Why this node no longer takes part: the log needs a newer agent, or this node has lost entries.
    pub halt_reason: Option<String>,
    /// Whether this node no longer takes part because its disk lost log entries that it had acknowledged. It
    /// needs a new Raft id and an empty directory.
    pub has_lost_entries: bool,
}

/// An I/O error that can be cloned and compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskWriteFailure {
    pub kind: std::io::ErrorKind,
    pub message: String,
}

impl StoreStatus {
    /// Whether two statuses differ in more than log positions.
    pub(crate) fn differs_beyond_positions(&self, other: &StoreStatus) -> bool {
        let progress =
            |s: &StoreStatus| s.progress.iter().map(|p| (p.id, p.recent_active)).collect::<Vec<_>>();
        self.role != other.role
            || self.leader != other.leader
            || self.leading != other.leading
            || self.has_leader_lease != other.has_leader_lease
            || self.term != other.term
            || self.voters != other.voters
            || self.learners != other.learners
            || self.outgoing_voters != other.outgoing_voters
            || self.incoming_voters != other.incoming_voters
            || self.disk_error != other.disk_error
            || self.disk_space != other.disk_space
            || self.majority_disk_space != other.majority_disk_space
            || self.halt_reason != other.halt_reason
            || progress(self) != progress(other)
    }
}
