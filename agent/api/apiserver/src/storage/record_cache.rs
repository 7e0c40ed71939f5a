//! A cache of values that were parsed from records of the store. An entry is valid until its record changes.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use store::{KvRecord, Revision};

pub(crate) struct RecordCache<T: ?Sized>(Mutex<CachedRecords<T>>);

type CachedRecords<T> = HashMap<Arc<str>, (Revision, Arc<T>)>;

impl<T: ?Sized> Default for RecordCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: ?Sized> RecordCache<T> {
    /// Returns the cached value of a record, or calls `read` if the record is new or has changed.
    pub fn get_or_read(&self, record: &KvRecord, read: impl FnOnce() -> Arc<T>) -> Arc<T> {
        if let Some((_, cached_value)) =
            self.0.lock().get(&record.key).filter(|(revision, _)| *revision == record.mod_revision)
        {
            return Arc::clone(cached_value);
        }
        // Do not hold the lock here, because large records take long to parse.
        let value = read();
        let mut entries = self.0.lock();
        let entry = entries
            .entry(Arc::clone(&record.key))
            .or_insert_with(|| (record.mod_revision, Arc::clone(&value)));
        // If another call has read the same record in the meantime, both return its value, because callers
        // compare kinds by address.
        if entry.0 != record.mod_revision {
            *entry = (record.mod_revision, value);
        }
        Arc::clone(&entry.1)
    }

    /// Removes the entries of deleted records. `records` are all that still exist.
    pub fn retain_existing(&self, records: &[KvRecord]) {
        let mut entries = self.0.lock();
        if entries.len() > records.len() {
            entries.retain(|key, _| records.iter().any(|record| record.key == *key));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_read_again_only_after_a_change() {
        let cache: RecordCache<str> = RecordCache::default();
        let record = |key: &str, mod_revision| KvRecord {
            key: key.into(),
            value: key.to_owned().into(),
            create_revision: 1,
            mod_revision,
        };
        let read = |record: &KvRecord, value: &str| cache.get_or_read(record, || value.into()).to_string();
        assert_eq!(read(&record("a", 1), "first"), "first");
        assert_eq!(read(&record("a", 1), "second"), "first");
        assert_eq!(read(&record("a", 2), "second"), "second");
        assert_eq!(read(&record("b", 2), "other"), "other");
        cache.retain_existing(&[record("b", 2)]);
        assert_eq!(read(&record("a", 2), "third"), "third");
        assert_eq!(read(&record("b", 2), "third"), "other");
    }

    #[test]
    fn concurrent_reads_return_the_same_value() {
        let cache: RecordCache<str> = RecordCache::default();
        let mut record =
            KvRecord { key: "a".into(), value: "a".to_owned().into(), create_revision: 1, mod_revision: 1 };
        for revision in [1, 2] {
            record.mod_revision = revision;
            let mut concurrent_value = None;
            let value = cache.get_or_read(&record, || {
                concurrent_value = Some(cache.get_or_read(&record, || "value".into()));
                "value".into()
            });
            assert!(Arc::ptr_eq(&value, &concurrent_value.unwrap()));
        }
    }
}
