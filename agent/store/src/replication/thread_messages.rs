//! What the threads of a store send to each other.

use std::io;

use raft::eraftpb::Message;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::kv::{CommitError, Revision};
use crate::raft_core::DiskJob;
use crate::replication::in_memory_log::LogPosition;
use crate::replication::membership_change::{BootstrapError, MembershipChangeError, RaftMembershipChange};
use crate::wire::StoreSnapshot;

/// What the Raft thread receives.
pub(crate) enum RaftCommand {
    Propose(Proposal),
    /// A message from another member, and its encoded size.
    Receive(Box<Message>, usize),
    Unreachable(u64),
    SnapshotSent(u64, bool),
    ChangeMembership(RaftMembershipChange, oneshot::Sender<Result<(), MembershipChangeError>>),
    TransferLeader(u64),
    Bootstrap(oneshot::Sender<Result<(), BootstrapError>>),
    WriterReport(WriterReport),
    /// The size of the largest state that is sent to a follower.
    LimitSnapshots(u64),
    Close,
}

pub(crate) struct Proposal {
    pub data: Vec<u8>,
    pub reply: oneshot::Sender<Result<Revision, CommitError>>,
    /// These permits limit the number and size of pending commits. They are released when the proposal is
    /// answered.
    pub permits: [OwnedSemaphorePermit; 2],
}

/// What the writer receives.
pub(crate) enum WriterTask {
    Job(DiskJob),
    /// Write the first snapshot of a new cluster.
    Bootstrap(StoreSnapshot),
}

/// What the writer reports to the Raft thread.
pub(crate) enum WriterReport {
    /// All jobs up to this number are on disk.
    Persisted(u64),
    /// A snapshot is being written. Entries can be appended meanwhile.
    SnapshotStarted,
    /// The position of a new snapshot.
    SnapshotWritten(io::Result<LogPosition>),
    Bootstrapped(io::Result<()>),
    /// The files on disk are damaged, while the state in memory is complete.
    FilesDamaged,
    /// The error of a failed write, or `None` when writes succeed again.
    DiskError(Option<crate::status::DiskWriteFailure>),
}
