//! Decides which blobs garbage collection deletes. It uses the monotonic clock, because the system clock of a
//! Pi is wrong until a time server responds.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

/// A blob without an image is kept for this long, because an image's manifest is pushed last, and clients
/// skip blobs that the registry has.
const NEW_BLOB_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The same for a blob whose last image was deleted.
const DELETED_BLOB_LIFETIME: Duration = Duration::from_secs(10 * 60);

/// The blobs that no image uses, since when, and how long they are kept.
#[derive(Debug, Default)]
pub(crate) struct UnusedBlobs {
    unused: HashMap<String, (Instant, Duration)>,
    previously_used: HashSet<String>,
}

impl UnusedBlobs {
    /// Returns the blobs to delete now, and when to check again. `last_used` returns when a client last
    /// needed a blob for a new image.
    pub(crate) fn select_expired(
        &mut self,
        stored: Vec<String>,
        used: HashSet<String>,
        last_used: impl Fn(&str) -> Option<Instant>,
        now: Instant,
    ) -> (Vec<String>, Option<Instant>) {
        let mut still_unused = HashMap::new();
        let (mut expired, mut next_check) = (Vec::new(), None);
        for digest in stored.into_iter().filter(|digest| !used.contains(digest)) {
            let is_deleted = self.previously_used.contains(&digest);
            let lifetime = if is_deleted { DELETED_BLOB_LIFETIME } else { NEW_BLOB_LIFETIME };
            let (since, lifetime) = self.unused.remove(&digest).unwrap_or((now, lifetime));
            let since = last_used(&digest).map_or(since, |last_used| last_used.max(since));
            if since + lifetime <= now {
                expired.push(digest);
            } else {
                next_check = next_check.into_iter().chain([since + lifetime]).min();
                still_unused.insert(digest, (since, lifetime));
            }
        }
        self.unused = still_unused;
        self.previously_used = used;
        (expired, next_check)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blobs_are_kept_while_an_image_could_need_them() {
        let mut blobs = UnusedBlobs::default();
        let start = Instant::now();
        let digests = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let mut select = |used: &[&str], last_used: Option<Instant>, now| {
            let used = digests(used).into_iter().collect();
            blobs.select_expired(
                digests(&["a", "new"]),
                used,
                |digest| last_used.filter(|_| digest == "a"),
                now,
            )
        };
        assert_eq!(select(&["a"], None, start), (vec![], Some(start + NEW_BLOB_LIFETIME)));
        // The image with "a" is deleted.
        let deleted_at = start + Duration::from_secs(5);
        let next_check = deleted_at + DELETED_BLOB_LIFETIME;
        assert_eq!(select(&[], None, deleted_at), (vec![], Some(next_check)));
        // A client that pushes another image finds the blob.
        let found_at = next_check - Duration::from_secs(1);
        let later_check = found_at + DELETED_BLOB_LIFETIME;
        assert_eq!(select(&[], Some(found_at), next_check), (vec![], Some(later_check)));
        assert_eq!(select(&[], Some(found_at), later_check).0, ["a"]);
        assert_eq!(select(&["a"], None, start + NEW_BLOB_LIFETIME).0, ["new"]);
    }
}
