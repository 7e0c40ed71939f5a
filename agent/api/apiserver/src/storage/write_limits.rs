//! Refuses writes when a store has reached its quota or the disks are full. Deletions continue, and so do the
//! writes that keep nodes and running applications alive.

use parking_lot::Mutex;
use store::{CommitError, DiskSpace, Kv, KvWrite, Revision, StoreSpace, Txn, record_size};
use tokio::sync::Semaphore;

use crate::authorization::User;
use crate::request::RequestContext;

/// The user of the controllers and the scheduler.
pub const CONTROLLER_USER: &str = "system:bramble";

/// Whether a user is a component of the agent, on the leader or on another node.
pub(crate) fn is_system_user(user: &User) -> bool {
    user.name == CONTROLLER_USER || user.node_name().is_some()
}
/// Larger additions to an existing object count as new data.
const MAX_MAINTENANCE_GROWTH_BYTES: i64 = 16 << 10;
/// Maintenance may exceed the quota by the quota divided by this number.
const HEADROOM_DIVISOR: u64 = 8;
/// Maximum total size of the writes that have passed the check and are not committed yet. It is much less than the
/// reserve of the log.
const MAX_PENDING_KIB: usize = 4 << 10;
const MIB: u64 = 1 << 20;

/// Decides how long a write is accepted while space runs out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WritePriority {
    /// Refused when the disks are full. At the quota, refused if it adds data.
    Ordinary,
    /// Keeps existing applications running. It may use a headroom above the quota, and half of the log's reserve.
    Maintenance,
    /// Frees space or keeps nodes alive. Only the store itself refuses it.
    Essential,
}

impl WritePriority {
    /// `growth` is the number of bytes that the write adds to the store.
    fn of_write(context: &RequestContext, change: WriteKind, growth: i64) -> Self {
        let (target, user) = (&context.target, &context.user);
        let is_system = is_system_user(user);
        let is_small = growth <= MAX_MAINTENANCE_GROWTH_BYTES;
        let is_small_update = change == WriteKind::Update && is_small;
        let resource = (&*target.kind.group, &*target.kind.plural);
        match resource {
            _ if context.is_internal || (change == WriteKind::Deletion && is_small) => Self::Essential,
            ("" | "events.k8s.io", "events") => Self::Ordinary,
            // Writes that shrink an object include the removal of finalizers and owners, which deletions wait for.
            _ if growth < 0 => Self::Essential,
            ("", "nodes") | ("coordination.k8s.io", "leases") if is_system && is_small => Self::Essential,
            ("", "nodes") | ("coordination.k8s.io", "leases") if is_small_update => Self::Maintenance,
            _ if is_system || (is_small_update && !target.subresource().is_empty()) => Self::Maintenance,
            _ => Self::Ordinary,
        }
    }
}

/// What a request does to its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Create,
    Update,
    /// Removes an object, marks it as being deleted, or changes one that is marked.
    Deletion,
}

/// The limits of one store.
pub(crate) struct WriteLimits {
    /// Names the content of the store in messages.
    content: &'static str,
    /// One permit for each KiB of pending writes.
    pending_writes: Semaphore,
    /// While the store is at its quota: the quota, and the smallest size since then. The headroom begins at this
    /// size, because a store can be far above its quota after an upgrade.
    exceeded_quota: Mutex<Option<(u64, u64)>>,
}

impl WriteLimits {
    pub fn new(content: &'static str) -> Self {
        Self { content, pending_writes: Semaphore::new(MAX_PENDING_KIB), exceeded_quota: Mutex::default() }
    }

    /// Commits the writes of a request if there is room for them.
    pub async fn commit(
        &self,
        kv: &dyn Kv,
        context: &RequestContext,
        change: WriteKind,
        writes: Vec<KvWrite>,
    ) -> Result<Revision, CommitError> {
        let growth = writes.iter().map(|write| growth_of_write(kv, write)).sum();
        let priority = WritePriority::of_write(context, change, growth);
        let bytes: usize = writes.iter().filter_map(|write| Some(write.value.as_ref()?.len())).sum();
        let kib =
            if priority == WritePriority::Essential { 0 } else { (bytes / 1024 + 1).min(MAX_PENDING_KIB) };
        let _permits = self.pending_writes.acquire_many(kib as u32).await.map_err(|_| CommitError::Closed)?;
        let space = kv.space();
        self.check(space, priority, growth)?;
        if priority == WritePriority::Ordinary && growth > 0 && space.is_near_quota() {
            context.add_warnings([format!(
                "{}: delete objects that are no longer needed",
                self.describe_usage(space)
            )]);
        }
        kv.commit(Txn { writes }).await
    }

    fn check(&self, space: StoreSpace, priority: WritePriority, growth: i64) -> Result<(), CommitError> {
        let headroom_end = self.update_headroom(space);
        let (refusing_disk, is_above_limit) = match priority {
            WritePriority::Essential => return Ok(()),
            WritePriority::Maintenance => {
                (DiskSpace::ReserveLow, headroom_end.is_some_and(|end| space.used_bytes >= end))
            }
            WritePriority::Ordinary => (DiskSpace::Full, headroom_end.is_some()),
        };
        // A write to a stalled or unwritable disk passes here, because the store refuses it with a more exact error.
        if (refusing_disk..DiskSpace::Stalled).contains(&space.disk) {
            return Err(CommitError::NoSpace(
                "the disks of the voters are full. Reads and deletions still work: delete pods, volumes or \
                        files on the nodes that `kube-config info` lists as voters"
                    .to_owned(),
            ));
        }
        if is_above_limit && growth > 0 {
            return Err(CommitError::NoSpace(format!(
                "{}, which depends on the memory of the smallest voter or learner. Reads and deletions still work: \
                 delete objects that are no longer needed",
                self.describe_usage(space)
            )));
        }
        Ok(())
    }

    /// Returns the size up to which maintenance may add data, or `None` while the store is below its quota.
    fn update_headroom(&self, space: StoreSpace) -> Option<u64> {
        let mut exceeded = self.exceeded_quota.lock();
        let earlier_size =
            exceeded.filter(|(quota, _)| Some(*quota) == space.quota_bytes).map(|(_, size)| size);
        let smallest_size = earlier_size.unwrap_or(u64::MAX).min(space.used_bytes);
        *exceeded =
            space.quota_bytes.filter(|quota| space.used_bytes >= *quota).map(|quota| (quota, smallest_size));
        exceeded.map(|(quota, size)| size + quota / HEADROOM_DIVISOR)
    }

    fn describe_usage(&self, space: StoreSpace) -> String {
        let (used, quota) = (space.used_bytes / MIB, space.quota_bytes.unwrap_or_default() / MIB);
        format!("{} use {used} MiB of their quota of {quota} MiB", self.content)
    }
}

/// The number of bytes that a write adds to the store. It is negative if the store shrinks.
fn growth_of_write(kv: &dyn Kv, write: &KvWrite) -> i64 {
    if matches!(write.precondition, store::Precondition::CheckOnly(_)) {
        return 0;
    }
    let size = |value: Option<&[u8]>| value.map_or(0, |value| record_size(&write.key, value) as i64);
    size(write.value.as_deref()) - size(kv.get(&write.key).map(|record| record.value).as_deref())
}

#[cfg(test)]
mod tests {
    use super::WritePriority::{Essential, Maintenance, Ordinary};
    use super::*;

    #[test]
    fn headroom_begins_at_the_smallest_size_above_the_quota() {
        let limits = WriteLimits::new("objects");
        let accepted = |used_bytes, quota| {
            let space = StoreSpace { used_bytes, quota_bytes: Some(quota), disk: DiskSpace::Available };
            [Ordinary, Maintenance, Essential].map(|priority| limits.check(space, priority, 1).is_ok())
        };
        assert_eq!(accepted(79, 80), [true, true, true]);
        assert_eq!(accepted(80, 80), [false, true, true]);
        assert_eq!(accepted(90, 80), [false, false, true]);
        assert_eq!(accepted(90, 40), [false, true, true], "a smaller voter has joined");
        assert_eq!(accepted(60, 40), [false, true, true]);
        assert_eq!(accepted(65, 40), [false, false, true]);
        assert_eq!(accepted(39, 40), [true, true, true]);
    }
}
