//! Checks received Raft messages. The `raft` crate trusts other members, and panics on some messages that no
//! correct member sends.

use raft::Raft;
use raft::eraftpb::{EntryType, Message, MessageType, Snapshot};

use crate::replication::in_memory_log::{InMemoryLog, LogPosition};

/// A leader tells a member only to commit what it has acknowledged. So the member's disk has lost entries.
pub(crate) const LOST_ENTRIES: &str =
    "this node's log lacks entries that it had acknowledged, or contradicts the leader's";

/// Means that the leader's disk has lost entries. A node with such a log can be elected only as the sole voter.
pub(crate) const CONFLICTING_ENTRY: &str = "conflicts with a committed entry";
pub(crate) const UNKNOWN_ENTRIES: &str = "acknowledges entries that this node does not have";

/// Maximum number of members in a received snapshot.
pub(crate) const MAX_MEMBERS: usize = 1000;

/// Checks whether it is safe to pass a message to Raft. `is_installing_snapshot` is true while a received
/// snapshot is being written to disk.
pub(crate) fn validate_message(
    raft: &Raft<InMemoryLog>,
    is_installing_snapshot: bool,
    message: &Message,
) -> Result<(), &'static str> {
    let log = &raft.raft_log;
    let kind = MessageType::from_i32(message.msg_type).ok_or("unknown message type")?;
    if message.to != raft.id || message.from == 0 || message.from == raft.id {
        return Err("wrong sender or recipient");
    }
    match kind {
        MessageType::MsgAppend => validate_entries(raft, message),
        MessageType::MsgHeartbeat if message.commit > log.last_index() && message.term >= raft.term => {
            Err(LOST_ENTRIES)
        }
        MessageType::MsgAppendResponse if message.index > log.last_index() => Err(UNKNOWN_ENTRIES),
        MessageType::MsgTimeoutNow if is_installing_snapshot => Err("still installing a snapshot"),
        MessageType::MsgSnapshot => validate_snapshot(message.get_snapshot()),
        MessageType::MsgRequestVote
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVoteResponse
            if message.term == 0 =>
        {
            Err("a vote without a term")
        }
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader
        | MessageType::MsgReadIndex
        | MessageType::MsgReadIndexResp => Err("not sent between members"),
        _ => Ok(()),
    }
}

fn validate_entries(raft: &Raft<InMemoryLog>, message: &Message) -> Result<(), &'static str> {
    let log = &raft.raft_log;
    let mut previous = LogPosition { index: message.index, term: message.log_term };
    for entry in &message.entries {
        if EntryType::from_i32(entry.entry_type).is_none() {
            return Err("unknown entry type");
        }
        if previous.index.checked_add(1) != Some(entry.index)
            || entry.term < previous.term
            || entry.term > message.term
        {
            return Err("entries out of order");
        }
        let local_term = log.term(entry.index).unwrap_or(0);
        if entry.index <= log.committed && local_term != 0 && local_term != entry.term {
            return Err(CONFLICTING_ENTRY);
        }
        previous = LogPosition { index: entry.index, term: entry.term };
    }
    Ok(())
}

fn validate_snapshot(snapshot: &Snapshot) -> Result<(), &'static str> {
    let metadata = snapshot.get_metadata();
    let conf = metadata.get_conf_state();
    let members = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
    if metadata.index == 0 || metadata.term == 0 || conf.voters.is_empty() {
        return Err("empty snapshot");
    }
    for (i, set) in members.iter().enumerate() {
        let mut unique_ids = std::collections::BTreeSet::new();
        if set.len() > MAX_MEMBERS || !set.iter().all(|id| *id != 0 && unique_ids.insert(*id)) {
            return Err("invalid members");
        }
        // Current learners are not voters. Members in `learners_next` are voters until the change ends.
        if i == 1 && set.iter().any(|id| conf.voters.contains(id) || conf.voters_outgoing.contains(id)) {
            return Err("invalid members");
        }
        if i == 3 && set.iter().any(|id| conf.voters.contains(id) || !conf.voters_outgoing.contains(id)) {
            return Err("invalid members");
        }
    }
    Ok(())
}
