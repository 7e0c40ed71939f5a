//! An index of the metadata of all objects, by uid, name, owner and namespace. It also rejects outdated
//! versions of objects.
//!
//! Watches of different kinds and the responses to our own writes arrive in any order. Resource versions of
//! one kind are comparable numbers, so an older version never replaces a newer one, and a deleted object does
//! not come back.

use std::{
    borrow::Borrow,
    collections::{BTreeMap, BTreeSet, HashSet, VecDeque},
    hash::{Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use tokio::time::Instant;

use crate::cache::kind::{KindId, Object};

/// Number of deleted objects that are remembered, so that a late response does not bring one of them back.
const MAX_DELETED_UIDS: usize = 8192;
/// A write times out long before this time. With only the limit above, the heap of a quiet leader would grow for months.
const DELETED_UID_LIFETIME: Duration = Duration::from_secs(300);

/// The metadata of an object that the garbage collector and the namespace controller need.
#[derive(Clone, Debug)]
pub(crate) struct MetadataEntry {
    pub(crate) kind: KindId,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) revision: u64,
    pub(crate) resource_version: String,
    pub(crate) owners: Vec<OwnerReference>,
    pub(crate) finalizers: Vec<String>,
    pub(crate) deleting: bool,
}

impl MetadataEntry {
    /// Returns an object with the identity and the owners of this entry.
    pub(super) fn to_object(&self) -> Object {
        let meta = ObjectMeta {
            name: Some(self.name.clone()),
            namespace: Some(self.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            uid: Some(self.uid.clone()),
            owner_references: Some(self.owners.clone()),
            ..ObjectMeta::default()
        };
        Object::Meta(self.kind, Box::new(meta))
    }
}

/// A version of an object is not newer than the version in the index.
pub(crate) struct OutdatedVersion;

/// Kind, namespace and name of an object.
pub(crate) type ObjectKey = (KindId, String, String);

/// An entry that is found by its uid.
struct EntryByUid(Arc<MetadataEntry>);

impl Borrow<str> for EntryByUid {
    fn borrow(&self) -> &str {
        &self.0.uid
    }
}

// Sets need the same hashes and comparisons as for `str`.

impl Hash for EntryByUid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.uid.as_str().hash(state);
    }
}

impl PartialEq for EntryByUid {
    fn eq(&self, other: &Self) -> bool {
        self.0.uid == other.0.uid
    }
}

impl Eq for EntryByUid {}

#[derive(Default)]
pub(crate) struct MetadataIndex {
    by_key: BTreeMap<ObjectKey, Arc<MetadataEntry>>,
    by_uid: HashSet<EntryByUid>,
    /// The uids of owners, each with the uid of a dependent.
    dependents: BTreeSet<(Box<str>, Box<str>)>,
    delete_accepted: HashSet<String>,
    /// A hash table would double its size after hours, because removed uids leave tombstones.
    deleted_uids: BTreeSet<Arc<str>>,
    deleted_uids_order: VecDeque<(Instant, Arc<str>)>,
}

impl MetadataIndex {
    /// Stores a version of an object. Returns the previous entry of this name.
    pub(crate) fn apply(
        &mut self,
        kind: KindId,
        meta: &ObjectMeta,
    ) -> Result<Option<Arc<MetadataEntry>>, OutdatedVersion> {
        let entry = metadata_entry(kind, meta).ok_or(OutdatedVersion)?;
        if self.deleted_uids.contains(entry.uid.as_str())
            || (self.delete_accepted.contains(&entry.uid) && !entry.deleting)
        {
            return Err(OutdatedVersion);
        }
        let key = object_key(&entry);
        if self.by_key.get(&key).is_some_and(|old| old.revision >= entry.revision) {
            return Err(OutdatedVersion);
        }
        let old_entry = self.remove(&key);
        self.dependents.extend(entry.owners.iter().map(|owner| dependent_pair(owner, &entry)));
        self.insert(key, entry);
        Ok(old_entry)
    }

    /// Removes a deleted object. Returns `false` if the index did not contain it.
    pub(crate) fn delete(&mut self, kind: KindId, meta: &ObjectMeta, now: Instant) -> bool {
        let Some(uid) = &meta.uid else { return false };
        self.remember_deleted(uid, now);
        let Some(key) = self.get(uid).map(object_key) else { return false };
        key.0 == kind && self.remove(&key).is_some()
    }

    /// Returns the objects that a list at resource version `version` does not contain. Objects that are newer
    /// than the list are not missing.
    pub(crate) fn find_missing(
        &self,
        kind: KindId,
        version: u64,
        listed_names: &HashSet<(String, String)>,
    ) -> Vec<ObjectKey> {
        let is_listed =
            |entry: &MetadataEntry| listed_names.contains(&(entry.namespace.clone(), entry.name.clone()));
        self.of_kind(kind)
            .filter(|entry| entry.revision <= version && !is_listed(entry))
            .map(object_key)
            .collect()
    }

    pub(crate) fn of_kind(&self, kind: KindId) -> impl Iterator<Item = &MetadataEntry> {
        let entries = self.by_key.range((kind, String::new(), String::new())..);
        entries.take_while(move |(key, _)| key.0 == kind).map(|(_, entry)| entry.as_ref())
    }

    /// Removes an object that a list did not contain.
    pub(crate) fn remove_missing(&mut self, key: &ObjectKey, now: Instant) -> Option<Arc<MetadataEntry>> {
        let entry = self.remove(key)?;
        self.remember_deleted(&entry.uid, now);
        Some(entry)
    }

    /// Marks an object as being deleted, once the API has accepted its deletion.
    pub(crate) fn mark_deleting(&mut self, uid: &str) -> Option<ObjectKey> {
        let entry = self.get(uid)?;
        let (key, entry) = (object_key(entry), MetadataEntry { deleting: true, ..entry.clone() });
        self.insert(key.clone(), entry);
        self.delete_accepted.insert(uid.to_owned());
        Some(key)
    }

    pub(crate) fn get(&self, uid: &str) -> Option<&MetadataEntry> {
        self.by_uid.get(uid).map(|entry| &*entry.0)
    }

    pub(crate) fn get_by_name(&self, kind: KindId, namespace: &str, name: &str) -> Option<&MetadataEntry> {
        self.by_key.get(&(kind, namespace.to_owned(), name.to_owned())).map(Arc::as_ref)
    }

    /// Returns the objects that have this uid in their owner references.
    pub(crate) fn dependents(&self, uid: &str) -> impl Iterator<Item = &MetadataEntry> {
        let pairs = self.dependents.range((Box::from(uid), Box::default())..);
        pairs.take_while(move |(owner, _)| **owner == *uid).filter_map(|(_, dependent)| self.get(dependent))
    }

    pub(crate) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &MetadataEntry> {
        let last_kind = self.by_key.last_key_value().map(|((kind, ..), _)| kind.0);
        let kinds = (0..=last_kind.unwrap_or_default()).map(KindId);
        kinds.flat_map(move |kind| {
            let entries = self.by_key.range((kind, namespace.to_owned(), String::new())..);
            let entries = entries.take_while(move |(key, _)| key.0 == kind && key.1 == namespace);
            entries.map(|(_, entry)| entry.as_ref())
        })
    }

    /// Inserts an entry, or replaces that with the same uid.
    fn insert(&mut self, key: ObjectKey, entry: MetadataEntry) {
        let entry = Arc::new(entry);
        self.by_uid.replace(EntryByUid(entry.clone()));
        self.by_key.insert(key, entry);
    }

    fn remember_deleted(&mut self, uid: &str, now: Instant) {
        self.delete_accepted.remove(uid);
        let uid: Arc<str> = Arc::from(uid);
        if !self.deleted_uids.insert(Arc::clone(&uid)) {
            return;
        }
        // The oldest uid is removed first, because one more element would double the capacity of the queue.
        while let Some((deleted_at, oldest)) = self.deleted_uids_order.front()
            && (self.deleted_uids_order.len() >= MAX_DELETED_UIDS
                || *deleted_at + DELETED_UID_LIFETIME <= now)
        {
            self.deleted_uids.remove(oldest);
            self.deleted_uids_order.pop_front();
        }
        self.deleted_uids_order.push_back((now, uid));
    }

    fn remove(&mut self, key: &ObjectKey) -> Option<Arc<MetadataEntry>> {
        let entry = self.by_key.remove(key)?;
        self.by_uid.remove(entry.uid.as_str());
        for owner in &entry.owners {
            self.dependents.remove(&dependent_pair(owner, &entry));
        }
        Some(entry)
    }
}

fn object_key(entry: &MetadataEntry) -> ObjectKey {
    (entry.kind, entry.namespace.clone(), entry.name.clone())
}

fn dependent_pair(owner: &OwnerReference, dependent: &MetadataEntry) -> (Box<str>, Box<str>) {
    (owner.uid.as_str().into(), dependent.uid.as_str().into())
}

fn metadata_entry(kind: KindId, meta: &ObjectMeta) -> Option<MetadataEntry> {
    let resource_version = meta.resource_version.clone()?;
    Some(MetadataEntry {
        kind,
        namespace: meta.namespace.clone().unwrap_or_default(),
        name: meta.name.clone()?,
        uid: meta.uid.clone()?,
        revision: parse_resource_version(&resource_version),
        resource_version,
        owners: meta.owner_references.clone().unwrap_or_default(),
        finalizers: meta.finalizers.clone().unwrap_or_default(),
        deleting: meta.deletion_timestamp.is_some(),
    })
}

/// Parses a resource version. One that is not a number counts as older than all others.
pub(crate) fn parse_resource_version(resource_version: &str) -> u64 {
    resource_version.parse().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_uids_stay_within_their_limit() {
        let mut index = MetadataIndex::default();
        for number in (0..=MAX_DELETED_UIDS).chain([MAX_DELETED_UIDS]) {
            index.remember_deleted(&number.to_string(), Instant::now());
        }
        assert_eq!(["0", "1"].map(|uid| index.deleted_uids.contains(uid)), [false, true]);
        assert!(index.deleted_uids_order.capacity() < 2 * MAX_DELETED_UIDS);
    }

    #[test]
    fn deleted_uids_expire() {
        let (mut index, start) = (MetadataIndex::default(), Instant::now());
        index.remember_deleted("a", start);
        index.remember_deleted("b", start + DELETED_UID_LIFETIME / 2);
        index.remember_deleted("c", start + DELETED_UID_LIFETIME);
        assert_eq!(["a", "b", "c"].map(|uid| index.deleted_uids.contains(uid)), [false, true, true]);
    }
}
