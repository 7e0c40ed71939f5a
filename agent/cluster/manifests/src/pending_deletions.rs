//! Delays the deletion of objects until a second scan of the files confirms that they were removed.

use std::collections::HashMap;
use std::mem;
use std::time::Duration;

use tokio::time::Instant;

use crate::object::ObjectId;

/// The minimum time between the two scans. A file is briefly missing, empty or incomplete while an editor, a shell or
/// `mv` from another file system replaces it.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(3);

/// Remembers since when each object has been missing in all scans of a source's files.
#[derive(Debug)]
pub struct PendingDeletions {
    scan_start: Instant,
    /// The objects that are missing in the current scan.
    missing_since: HashMap<ObjectId, Instant>,
    /// The objects that were missing in the previous scan.
    previously_missing_since: HashMap<ObjectId, Instant>,
}

impl Default for PendingDeletions {
    fn default() -> Self {
        Self {
            scan_start: Instant::now(),
            missing_since: HashMap::new(),
            previously_missing_since: HashMap::new(),
        }
    }
}

impl PendingDeletions {
    /// Must be called before the files are read. A scan that fails confirms nothing, so the delay begins again.
    pub fn begin_scan(&mut self, now: Instant) {
        self.scan_start = now;
        self.previously_missing_since = mem::take(&mut self.missing_since);
    }

    /// Records that the current scan did not find an object. Returns whether the object may be deleted.
    pub(crate) fn record_missing(&mut self, id: &ObjectId, now: Instant) -> bool {
        let since = self.previously_missing_since.get(id).copied().unwrap_or(now);
        self.missing_since.insert(id.clone(), since);
        since + CONFIRMATION_DELAY <= self.scan_start
    }

    /// Returns the earliest time at which another scan can confirm a deletion; `None` if no object waits for a scan.
    pub fn next_scan_time(&self) -> Option<Instant> {
        let deadlines = self.missing_since.values().map(|since| *since + CONFIRMATION_DELAY);
        deadlines.filter(|deadline| *deadline > self.scan_start).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the missing objects that may be deleted.
    fn scan(pending: &mut PendingDeletions, now: Instant, missing_names: &[&str]) -> Vec<String> {
        pending.begin_scan(now);
        let ids = missing_names.iter().map(|name| ObjectId {
            api_version: "v1".to_owned(),
            kind: "Secret".to_owned(),
            namespace: String::new(),
            name: (*name).to_owned(),
        });
        ids.filter(|id| pending.record_missing(id, now)).map(|id| id.name).collect()
    }

    #[test]
    fn deletion_needs_two_scans_with_the_delay_between_them() {
        let (mut pending, start) = (PendingDeletions::default(), Instant::now());
        let (early, due) = (start + CONFIRMATION_DELAY / 2, start + CONFIRMATION_DELAY);
        assert!(scan(&mut pending, start, &["a"]).is_empty());
        assert!(scan(&mut pending, early, &["a", "b"]).is_empty());
        assert_eq!(pending.next_scan_time(), Some(due));
        assert_eq!(scan(&mut pending, due, &["a", "b"]), ["a"]);
        assert_eq!(pending.next_scan_time(), Some(early + CONFIRMATION_DELAY));
        assert_eq!(scan(&mut pending, early + CONFIRMATION_DELAY, &["a", "b"]), ["a", "b"]);
        assert_eq!(pending.next_scan_time(), None, "a refused deletion must not cause a busy loop");
    }

    #[test]
    fn delay_begins_again_after_an_object_was_found() {
        let (mut pending, start) = (PendingDeletions::default(), Instant::now());
        assert!(scan(&mut pending, start, &["a"]).is_empty());
        assert!(scan(&mut pending, start, &[]).is_empty());
        assert_eq!(pending.next_scan_time(), None);
        assert!(scan(&mut pending, start + CONFIRMATION_DELAY, &["a"]).is_empty());
    }
}
