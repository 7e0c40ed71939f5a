//! How much a store contains and may contain, and whether its disks have room for further writes.

/// Whether a member's disk can take further writes, from best to worst. The log has reserved space, so it continues
/// on a full disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    #[default]
    Available,
    /// The file system is full, or has no room for a snapshot.
    Full,
    /// Half of the log's reserve is used, too. The rest is for deletions.
    ReserveLow,
    /// A write has not finished for about ten seconds. The store refuses all commits until the disk responds.
    Stalled,
    /// A write has failed, or the rest of the reserve is needed for elections. The store refuses all commits.
    Unwritable,
}

/// What a caller needs to decide which writes are worth the remaining space. The store itself enforces only
/// [`DiskSpace::Stalled`] and [`DiskSpace::Unwritable`], because it does not know what a write is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    /// The sum of [`record_size`] of all records.
    pub used_bytes: u64,
    /// `None` if the store has no quota.
    pub quota_bytes: Option<u64>,
    /// On the leader, the best state that the disks of a majority of the voters have. Elsewhere, the node's own.
    pub disk: DiskSpace,
}

impl StoreSpace {
    /// Whether the store uses at least 80 % of its quota.
    pub fn is_near_quota(&self) -> bool {
        self.quota_bytes.is_some_and(|quota| self.used_bytes >= quota - quota / 5)
    }
}

/// Estimates the memory that a record uses, including its place in the index.
pub fn record_size(key: &str, value: &[u8]) -> u64 {
    const OVERHEAD_BYTES: u64 = 160;
    key.len() as u64 + value.len() as u64 + OVERHEAD_BYTES
}
