//! The replicated state of the key-value store: records, revision, recent events and watchers.
//!
//! One lock protects all of it. It is held for one batch of transactions or for one read, so reads never wait
//! for the disk or the network.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::RwLock;
use tokio::sync::mpsc;

use crate::disk::space::record_size;
use crate::kv::{CompactedError, KvEvent, KvRecord, Precondition, RecordPage, Revision, Txn, Watch};
use crate::wire::KeyspaceSnapshot;

/// Past events of any age may use [`WatchLimits::max_bytes`] divided by this number.
const RETAINED_HISTORY_DIVISOR: usize = 8;
/// Limits the memory for collections that no longer exist, such as the kinds of deleted definitions.
const MAX_COMPACTED_COLLECTIONS: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub(crate) struct WatchLimits {
    /// Number of past events that are kept for new watches.
    pub history_events: usize,
    /// Maximum total size of the past events. The events that wait for one watcher have the same limit.
    pub max_bytes: usize,
    /// A watcher with more unread events than this is dropped.
    pub max_unread_events: usize,
}

/// The precondition of a transaction did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxnConflict {
    pub key: String,
    /// The key's record, or `None` if the key does not exist.
    pub current: Option<KvRecord>,
}

pub(crate) struct Keyspace {
    inner: RwLock<KeyspaceState>,
    /// All events up to this revision are in the queues of the watchers.
    published_revision: AtomicU64,
}

struct KeyspaceState {
    records: BTreeMap<Arc<str>, KvRecord>,
    /// The sum of [`record_size`] of all records.
    used_bytes: u64,
    revision: Revision,
    history: WatchHistory,
    watchers: WatcherGroup,
    limits: WatchLimits,
}

impl Keyspace {
    pub(crate) fn new(revision: Revision, limits: WatchLimits) -> Arc<Self> {
        let history = WatchHistory::new(revision);
        let inner = KeyspaceState {
            records: BTreeMap::new(),
            used_bytes: 0,
            revision,
            history,
            watchers: WatcherGroup::default(),
            limits,
        };
        Arc::new(Self { inner: RwLock::new(inner), published_revision: AtomicU64::new(revision) })
    }

    // If a thread panicked while it held the lock, reads still work.
    pub(crate) fn get(&self, key: &str) -> Option<KvRecord> {
        self.inner.read().records.get(key).cloned()
    }

    pub(crate) fn revision(&self) -> Revision {
        self.inner.read().revision
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.inner.read().used_bytes
    }

    pub(crate) fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage {
        let inner = self.inner.read();
        build_page(inner.records_after(prefix, after_key), limit, inner.revision)
    }

    /// Returns a page as it was at an earlier revision, by undoing the later events.
    pub(crate) fn list_at(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError> {
        let inner = self.inner.read();
        let mut previous_records: BTreeMap<&str, Option<&KvRecord>> = BTreeMap::new();
        for event in inner.history.events_after(revision)?.filter(|event| event.key.starts_with(prefix)) {
            previous_records.entry(&event.key).or_insert(event.previous.as_ref());
        }
        if previous_records.is_empty() {
            return Ok(build_page(inner.records_after(prefix, after_key), limit, revision));
        }
        let mut records: BTreeMap<&str, &KvRecord> =
            inner.records_after(prefix, after_key).map(|record| (&*record.key, record)).collect();
        for (key, record) in previous_records {
            match record {
                Some(record) if after_key.is_none_or(|last_key| key > last_key) => {
                    records.insert(key, record);
                }
                _ => {
                    records.remove(key);
                }
            }
        }
        Ok(build_page(records.into_values(), limit, revision))
    }

    /// Applies transactions in order, and sends their events to the watchers.
    pub(crate) fn apply(&self, txns: impl IntoIterator<Item = Txn>) -> Vec<Result<Revision, TxnConflict>> {
        let mut inner = self.inner.write();
        let results = txns.into_iter().map(|txn| inner.apply_txn(txn)).collect();
        self.published_revision.store(inner.revision, Ordering::Release);
        results
    }

    pub(crate) fn snapshot(&self) -> KeyspaceSnapshot {
        let inner = self.inner.read();
        KeyspaceSnapshot { revision: inner.revision, records: inner.records.values().cloned().collect() }
    }

    /// Replaces the whole state. All watches end, because the changes in between are unknown.
    pub(crate) fn restore(&self, snapshot: KeyspaceSnapshot) {
        let mut inner = self.inner.write();
        inner.watchers = WatcherGroup::default();
        inner.history = WatchHistory::new(snapshot.revision);
        inner.revision = snapshot.revision;
        inner.records = snapshot.records.into_iter().map(|r| (Arc::clone(&r.key), r)).collect();
        inner.used_bytes = inner.records.values().map(|r| record_size(&r.key, &r.value)).sum();
        self.published_revision.store(snapshot.revision, Ordering::Release);
    }

    /// Removes the past events from before the previous call, so that a burst of writes does not keep its memory.
    /// A small history stays, with which clients of a quiet cluster resume their watches after a long time.
    pub(crate) fn compact_history(&self) {
        let KeyspaceState { history, revision, limits, .. } = &mut *self.inner.write();
        let expired_revision = std::mem::replace(&mut history.next_expired_revision, *revision);
        history.remove_oldest_while(|history| {
            history.bytes > limits.max_bytes / RETAINED_HISTORY_DIVISOR
                && history.events.front().is_some_and(|event| event.revision <= expired_revision)
        });
    }

    /// Ends all watches. Their readers get the events that are still queued, then `None`.
    pub(crate) fn end_watches(&self) {
        self.inner.write().watchers = WatcherGroup::default();
    }

    pub(crate) fn watch(
        self: &Arc<Self>,
        prefix: &str,
        after_revision: Revision,
    ) -> Result<Box<dyn Watch>, CompactedError> {
        let mut inner = self.inner.write();
        let past_events = inner.history.events_under_prefix(prefix, after_revision)?;
        let (sender, queue) = mpsc::channel(inner.limits.max_unread_events.max(1));
        let prefix: Arc<str> = Arc::from(prefix);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let id = inner.watchers.add_watcher(
            Arc::clone(&prefix),
            after_revision,
            sender,
            Arc::clone(&queued_bytes),
        );
        let keyspace = Arc::clone(self);
        Ok(Box::new(KeyspaceWatch {
            keyspace,
            prefix,
            id,
            past_events,
            queue,
            queued_bytes,
            last_returned_revision: after_revision,
        }))
    }
}

/// Returns a page with the first `limit` of these records, or all if it is 0.
fn build_page<'a>(
    mut matching_records: impl Iterator<Item = &'a KvRecord>,
    limit: usize,
    revision: Revision,
) -> RecordPage {
    let mut page = RecordPage { revision, ..RecordPage::default() };
    if limit == 0 {
        page.records.extend(matching_records.cloned());
    } else {
        page.records.extend(matching_records.by_ref().take(limit).cloned());
        page.remaining = matching_records.count();
        page.has_more = page.remaining > 0;
    }
    page
}

impl KeyspaceState {
    /// Iterates over the records under a prefix, starting after a key.
    fn records_after<'a>(
        &'a self,
        prefix: &'a str,
        after_key: Option<&str>,
    ) -> impl Iterator<Item = &'a KvRecord> {
        let start = match after_key {
            Some(key) if key >= prefix => Bound::Excluded(key),
            _ => Bound::Included(prefix),
        };
        let range = self.records.range::<str, _>((start, Bound::Unbounded));
        range.take_while(move |(key, _)| key.starts_with(prefix)).map(|(_, record)| record)
    }

    fn apply_txn(&mut self, txn: Txn) -> Result<Revision, TxnConflict> {
        for write in &txn.writes {
            let current = self.records.get(write.key.as_str());
            let holds = match write.precondition {
                Precondition::Any => true,
                Precondition::Absent => current.is_none(),
                Precondition::ModRevision(revision) | Precondition::CheckOnly(revision) => {
                    current.is_some_and(|r| r.mod_revision == revision)
                }
            };
            if !holds {
                return Err(TxnConflict { key: write.key.clone(), current: current.cloned() });
            }
        }
        let revision = self.revision + 1;
        let changes =
            txn.writes.into_iter().filter(|write| !matches!(write.precondition, Precondition::CheckOnly(_)));
        for write in changes {
            let event = match write.value {
                Some(value) => self.put_record(&write.key, value, revision),
                None => self.delete_record(&write.key, revision),
            };
            if let Some(event) = event {
                let size =
                    |record: &Option<KvRecord>| record.as_ref().map_or(0, |r| record_size(&r.key, &r.value));
                self.used_bytes = self.used_bytes + size(&event.current) - size(&event.previous);
                self.revision = revision;
                let event = Arc::new(event);
                self.watchers.publish(&event, &self.limits);
                self.history.push_event(event, &self.limits);
            }
        }
        Ok(self.revision)
    }

    fn put_record(&mut self, key: &str, value: bytes::Bytes, revision: Revision) -> Option<KvEvent> {
        let previous = self.records.get(key).cloned();
        let key = previous.as_ref().map_or_else(|| Arc::from(key), |p| Arc::clone(&p.key));
        let create_revision = previous.as_ref().map_or(revision, |p| p.create_revision);
        let record = KvRecord { key: Arc::clone(&key), value, create_revision, mod_revision: revision };
        self.records.insert(Arc::clone(&key), record.clone());
        Some(KvEvent { revision, key, current: Some(record), previous })
    }

    fn delete_record(&mut self, key: &str, revision: Revision) -> Option<KvEvent> {
        let previous = self.records.remove(key)?;
        Some(KvEvent { revision, key: Arc::clone(&previous.key), current: None, previous: Some(previous) })
    }
}

/// The newest events, limited in number and size. New watches can start with them.
#[derive(Default)]
struct WatchHistory {
    events: VecDeque<Arc<KvEvent>>,
    bytes: usize,
    /// Events up to this revision may have been removed.
    compacted_revision: Revision,
    /// The newest removed event of each collection. A client without bookmarks resumes its watch at the last event that
    /// it got, which must not expire because of writes to other kinds.
    compacted_collections: HashMap<Box<str>, Revision>,
    /// `compacted_collections` covers all removed events after this revision.
    collections_known_since: Revision,
    /// The revision at the last [`Keyspace::compact_history`].
    next_expired_revision: Revision,
}

impl WatchHistory {
    fn new(revision: Revision) -> Self {
        Self { compacted_revision: revision, collections_known_since: revision, ..Self::default() }
    }

    fn push_event(&mut self, event: Arc<KvEvent>, limits: &WatchLimits) {
        self.bytes += event_size(&event);
        self.events.push_back(event);
        self.remove_oldest_while(|history| {
            history.events.len() > limits.history_events || history.bytes > limits.max_bytes
        });
    }

    fn remove_oldest_while(&mut self, condition: impl Fn(&Self) -> bool) {
        while condition(self) {
            let Some(oldest_event) = self.events.pop_front() else { break };
            self.bytes -= event_size(&oldest_event);
            self.compacted_revision = oldest_event.revision;
            if let Some(collection) = collection_prefix(&oldest_event.key) {
                self.compacted_collections.insert(collection.into(), oldest_event.revision);
            }
            if self.compacted_collections.len() > MAX_COMPACTED_COLLECTIONS {
                self.compacted_collections.clear();
                self.collections_known_since = oldest_event.revision;
            }
        }
    }

    fn events_under_prefix(
        &self,
        prefix: &str,
        after_revision: Revision,
    ) -> Result<VecDeque<Arc<KvEvent>>, CompactedError> {
        let has_all_events = collection_prefix(prefix).is_some_and(|collection| {
            after_revision
                >= *self.compacted_collections.get(collection).unwrap_or(&self.collections_known_since)
        });
        let start = if has_all_events { after_revision.max(self.compacted_revision) } else { after_revision };
        Ok(self.events_after(start)?.filter(|event| event.key.starts_with(prefix)).cloned().collect())
    }

    fn events_after(
        &self,
        after_revision: Revision,
    ) -> Result<impl Iterator<Item = &Arc<KvEvent>>, CompactedError> {
        if after_revision < self.compacted_revision {
            return Err(CompactedError { requested: after_revision, oldest: self.compacted_revision });
        }
        let start = self.events.partition_point(|event| event.revision <= after_revision);
        Ok(self.events.range(start..))
    }
}

/// Returns the first three segments of a key, such as `/registry/core/pods/`.
fn collection_prefix(key: &str) -> Option<&str> {
    key.get(..=key.match_indices('/').nth(3)?.0)
}

/// Estimates the memory that an event uses.
fn event_size(event: &KvEvent) -> usize {
    let value = |record: &Option<KvRecord>| record.as_ref().map_or(0, |r| r.value.len());
    event.key.len() + value(&event.current) + value(&event.previous) + 128
}

/// Watchers by the prefix that they watch. Publishing an event takes one lookup for each distinct prefix
/// length.
#[derive(Default)]
struct WatcherGroup {
    by_prefix: HashMap<Arc<str>, Vec<Watcher>>,
    /// Number of watched prefixes for each prefix length.
    prefixes_by_length: BTreeMap<usize, usize>,
    next_id: u64,
}

struct Watcher {
    id: u64,
    /// The watcher gets only events after this revision.
    after: Revision,
    queue: mpsc::Sender<Arc<KvEvent>>,
    /// Size of the events in the queue.
    queued_bytes: Arc<AtomicUsize>,
}

impl Watcher {
    /// Queues an event. Returns false if the watcher has ended or is too slow.
    fn send_event(&self, event: &Arc<KvEvent>, limits: &WatchLimits) -> bool {
        let size = event_size(event);
        let queued_bytes = self.queued_bytes.fetch_add(size, Ordering::Relaxed);
        // The queue has the same limit as the history, so that slow watchers of large objects do not fill the
        // memory of a small node.
        (queued_bytes == 0 || queued_bytes + size <= limits.max_bytes)
            && self.queue.try_send(Arc::clone(event)).is_ok()
    }
}

impl WatcherGroup {
    fn add_watcher(
        &mut self,
        prefix: Arc<str>,
        after_revision: Revision,
        queue: mpsc::Sender<Arc<KvEvent>>,
        queued_bytes: Arc<AtomicUsize>,
    ) -> u64 {
        self.next_id += 1;
        let length = prefix.len();
        let watchers = self.by_prefix.entry(prefix).or_default();
        if watchers.is_empty() {
            *self.prefixes_by_length.entry(length).or_default() += 1;
        }
        watchers.push(Watcher { id: self.next_id, after: after_revision, queue, queued_bytes });
        self.next_id
    }

    fn remove_watcher(&mut self, prefix: &str, id: u64) {
        if let Some(watchers) = self.by_prefix.get_mut(prefix) {
            watchers.retain(|watcher| watcher.id != id);
            self.remove_prefix_if_empty(prefix);
        }
    }

    fn remove_prefix_if_empty(&mut self, prefix: &str) {
        if self.by_prefix.get(prefix).is_some_and(Vec::is_empty) {
            self.by_prefix.remove(prefix);
            if let Some(count) = self.prefixes_by_length.get_mut(&prefix.len()) {
                *count -= 1;
                if *count == 0 {
                    self.prefixes_by_length.remove(&prefix.len());
                }
            }
        }
    }

    fn publish(&mut self, event: &Arc<KvEvent>, limits: &WatchLimits) {
        let mut empty_prefixes = Vec::new();
        for &length in self.prefixes_by_length.keys() {
            let Some(prefix) = event.key.get(..length) else { continue };
            let Some(watchers) = self.by_prefix.get_mut(prefix) else { continue };
            // If the queue is full, the watch ends and the watcher has to list again.
            watchers.retain(|w| event.revision <= w.after || w.send_event(event, limits));
            if watchers.is_empty() {
                empty_prefixes.push(prefix);
            }
        }
        for prefix in empty_prefixes {
            self.remove_prefix_if_empty(prefix);
        }
    }
}

struct KeyspaceWatch {
    keyspace: Arc<Keyspace>,
    prefix: Arc<str>,
    id: u64,
    /// Past events, which are returned before those in `queue`.
    past_events: VecDeque<Arc<KvEvent>>,
    queue: mpsc::Receiver<Arc<KvEvent>>,
    /// Size of the events in the queue.
    queued_bytes: Arc<AtomicUsize>,
    /// Revision of the event that `next` returned last.
    last_returned_revision: Revision,
}

#[async_trait::async_trait]
impl Watch for KeyspaceWatch {
    async fn next(&mut self) -> Option<Arc<KvEvent>> {
        let event = match self.past_events.pop_front() {
            Some(event) => event,
            None => {
                let event = self.queue.recv().await?;
                self.queued_bytes.fetch_sub(event_size(&event), Ordering::Relaxed);
                event
            }
        };
        self.last_returned_revision = event.revision;
        Some(event)
    }

    fn progress_revision(&self) -> Revision {
        // The published revision must be read first: all events up to it are then already in the queue.
        let published_revision = self.keyspace.published_revision.load(Ordering::Acquire);
        let has_ended = self.queue.is_closed();
        if self.past_events.is_empty() && self.queue.is_empty() {
            return if has_ended {
                self.last_returned_revision
            } else {
                published_revision.max(self.last_returned_revision)
            };
        }
        // The next event may belong to the same transaction as the last one.
        self.last_returned_revision.saturating_sub(1)
    }
}

impl Drop for KeyspaceWatch {
    fn drop(&mut self) {
        self.keyspace.inner.write().watchers.remove_watcher(&self.prefix, self.id);
    }
}

#[cfg(test)]
mod tests;
