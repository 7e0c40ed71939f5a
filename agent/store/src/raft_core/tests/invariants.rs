//! What must hold in a simulated cluster at all times, besides the checks of [`Simulation`] itself: log matching,
//! saved acknowledgements, state machine safety, leader completeness, linearizable reads, and ordered and complete watches.

use futures::FutureExt;

use super::*;
use crate::kv::Watch;

/// An entry that a node considered committed.
struct CommittedEntry {
    term: u64,
    /// The lowest term in which a node knew that the entry is committed. Leaders of later terms must have it.
    known_in_term: u64,
}

/// A client that follows the changes of one node, as an informer does.
struct WatchClient {
    watch: Box<dyn Watch>,
    records: BTreeMap<Arc<str>, KvRecord>,
    last_revision: Revision,
}

/// Everything that the cluster has promised so far.
#[derive(Default)]
pub(super) struct ClusterHistory {
    /// The data of each log entry by index and term, and the term of the entry before it.
    entries: BTreeMap<(u64, u64), (Vec<u8>, Option<u64>)>,
    committed: BTreeMap<u64, CommittedEntry>,
    /// Up to which index each node's committed entries were checked.
    checked_indexes: BTreeMap<u64, u64>,
    /// The newest revision that a client has seen, in the answer to a write or to a read.
    newest_seen_revision: Revision,
    watch_clients: BTreeMap<u64, WatchClient>,
}

impl ClusterHistory {
    /// Executes the next job of a node's disk. Asserts log matching: entries with the same index and term are equal,
    /// and so are those before them. An entry that never reached a disk may differ: an only voter that crashes
    /// before its vote is on disk can lead the same term again.
    pub(super) fn run_disk_job(&mut self, node_id: u64, disk: &mut FakeDisk) -> Option<FinishedJob> {
        let entries = match disk.queue.front() {
            Some(DiskJob::Append { entries, .. }) => entries.clone(),
            _ => Vec::new(),
        };
        let finished_job = disk.run_next_job();
        for entry in entries {
            let previous_term = persisted_term(&disk.saved, entry.index - 1);
            let value = (entry.data.clone(), previous_term);
            let expected_value =
                self.entries.entry((entry.index, entry.term)).or_insert_with(|| value.clone());
            assert!(
                expected_value.0 == value.0
                    && (expected_value.1.is_none() || value.1.is_none() || expected_value.1 == value.1),
                "log matching: entry {} of term {} differs on node {node_id}",
                entry.index,
                entry.term,
            );
        }
        finished_job
    }

    /// Asserts state machine safety: all nodes commit the same entry at each index.
    pub(super) fn check_committed_entries(&mut self, core: &RaftCore) {
        let (id, known_in_term) = (core.config.id, core.raw_node.raft.term);
        let committed_index = core.raw_node.raft.raft_log.committed;
        let first_index = self.checked_indexes.get(&id).map_or(0, |index| index + 1);
        for index in first_index.max(core.raw_node.store().base().index)..=committed_index {
            let Some(term) = core.raw_node.store().term_at(index) else { continue };
            let entry = self.committed.entry(index).or_insert(CommittedEntry { term, known_in_term });
            entry.known_in_term = entry.known_in_term.min(known_in_term);
            assert_eq!(
                entry.term, term,
                "state machine safety: node {id} committed a different entry {index}"
            );
        }
        self.checked_indexes.insert(id, committed_index);
    }

    /// Asserts leader completeness: a new leader has all entries that were committed in earlier terms.
    pub(super) fn check_new_leader(&self, core: &RaftCore) {
        let (id, term) = (core.config.id, core.raw_node.raft.term);
        let log = core.raw_node.store();
        for (index, entry) in self.committed.range(log.base().index.max(1)..) {
            assert!(
                entry.known_in_term >= term || log.term_at(*index) == Some(entry.term),
                "leader completeness: leader {id} of term {term} lacks committed entry {index}"
            );
        }
    }

    pub(super) fn record_acknowledged_write(&mut self, revision: Revision) {
        self.newest_seen_revision = self.newest_seen_revision.max(revision);
    }

    /// Asserts that a read, which a node answers now, is linearizable: it returns at least what any client has
    /// seen before. Replicas with equal revisions are equal, so comparing revisions is enough.
    pub(super) fn check_read(&mut self, node_id: u64, revision: Revision) {
        assert!(
            revision >= self.newest_seen_revision,
            "linearizable reads: node {node_id} answered with revision {revision} after a client had seen {}",
            self.newest_seen_revision
        );
        self.newest_seen_revision = revision;
    }

    /// Asserts that a watch delivers all changes, in order. `loses_events` injects a fault.
    pub(super) fn check_watch(&mut self, node_id: u64, keyspace: &Arc<Keyspace>, loses_events: bool) {
        if let Some(client) = self.watch_clients.get_mut(&node_id) {
            loop {
                match client.watch.next().now_or_never() {
                    Some(Some(event)) if loses_events && event.revision % 16 == 0 => {}
                    Some(Some(event)) => client.apply_event(node_id, &event),
                    Some(None) => break,
                    None => return client.assert_complete(node_id, keyspace),
                }
            }
        }
        // The node was restarted, its state was replaced, or the client was too slow.
        self.watch_clients.insert(node_id, WatchClient::new(keyspace));
    }

    /// Forgets what is not valid after a restart of a node.
    pub(super) fn on_node_started(&mut self, node_id: u64) {
        self.checked_indexes.remove(&node_id);
        self.watch_clients.remove(&node_id);
    }
}

fn persisted_term(state: &PersistedState, index: u64) -> Option<u64> {
    if index == state.base.index {
        return Some(state.base.term);
    }
    state.entries.iter().find(|entry| entry.index == index).map(|entry| entry.term)
}

impl WatchClient {
    fn new(keyspace: &Arc<Keyspace>) -> Self {
        let snapshot = keyspace.snapshot();
        Self {
            watch: keyspace.watch("/", snapshot.revision).unwrap(),
            records: snapshot.records.into_iter().map(|r| (Arc::clone(&r.key), r)).collect(),
            last_revision: snapshot.revision,
        }
    }

    fn apply_event(&mut self, node_id: u64, event: &crate::kv::KvEvent) {
        let old_record = match &event.current {
            Some(record) => self.records.insert(Arc::clone(&event.key), record.clone()),
            None => self.records.remove(&event.key),
        };
        assert!(
            event.revision > self.last_revision && old_record == event.previous,
            "ordered watches: node {node_id} sent revision {} of {} after {}",
            event.revision,
            event.key,
            self.last_revision
        );
        self.last_revision = event.revision;
    }

    fn assert_complete(&self, node_id: u64, keyspace: &Keyspace) {
        let records = keyspace.snapshot().records;
        assert!(
            self.records.values().eq(records.iter()),
            "complete watches: a client of node {node_id} lacks changes up to revision {}",
            keyspace.revision()
        );
    }
}

/// Asserts that the log on a node's disk reaches each index that the node acknowledges, unless a later leader shortened it.
pub(super) fn check_acknowledgements(messages: &[Message], saved: &PersistedState) {
    let last_index = saved.last_entry_index();
    for message in messages.iter().filter(|m| m.msg_type() == MessageType::MsgAppendResponse && !m.reject) {
        assert!(
            message.index <= last_index || message.term < saved.hard_state.term,
            "saved acknowledgements: node {} acknowledges entry {}, but has {last_index}",
            message.from,
            message.index,
        );
    }
}
