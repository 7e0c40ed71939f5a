//! Remembers which zeros the stored objects lack. The search would otherwise take almost half the time of each list.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use resources::KindDescriptor;
use resources::encoding::zero_fields::MissingZeroFields;
use store::{KvRecord, Revision};

use crate::storage::is_stored_as_served;

/// An entry needs about 130 bytes.
const MAX_CACHED_OBJECTS: usize = 4096;

/// Identifies a version of a stored object. The address of its key also tells the stores of one process apart.
#[derive(PartialEq, Eq, Hash)]
struct ObjectVersion {
    key_address: usize,
    mod_revision: Revision,
    /// The length differs for the event of a deletion whose `resourceVersion` has more digits.
    json_length: usize,
}

struct CachedSearch {
    /// Keeps the key's address from being reused.
    _key: Arc<str>,
    missing: MissingZeroFields,
}

static SEARCHES: LazyLock<Mutex<HashMap<ObjectVersion, Arc<CachedSearch>>>> = LazyLock::new(Mutex::default);

/// Adds the missing zeros to the JSON of `record`, which is the part of `json` from `start` on.
pub(super) fn insert_zero_fields(kind: &KindDescriptor, record: &KvRecord, json: &mut Vec<u8>, start: usize) {
    let search = |json: &[u8]| MissingZeroFields::find(&kind.api_version(), &kind.kind, &json[start..]);
    if !is_stored_as_served(kind) || kind.custom_version().is_some() {
        return search(json).insert_into(json, start);
    }
    let version = ObjectVersion {
        key_address: record.key.as_ptr().addr(),
        mod_revision: record.mod_revision,
        json_length: json.len() - start,
    };
    let cached = SEARCHES.lock().get(&version).cloned();
    let cached = cached.unwrap_or_else(|| {
        let result = Arc::new(CachedSearch { _key: record.key.clone(), missing: search(json) });
        let mut searches = SEARCHES.lock();
        if searches.len() >= MAX_CACHED_OBJECTS {
            searches.clear();
        }
        searches.insert(version, result.clone());
        result
    });
    cached.missing.insert_into(json, start);
}
