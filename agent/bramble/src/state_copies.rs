//! Automatic copies of the cluster's state. Every node keeps some, so that the cluster can be restored if the
//! cards of all voters fail.
//!
//! A copy has the format of a backup. Its modification time says when the cluster last had this state.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use bytes::Bytes;
use cluster::state_file;
use serde::Deserialize;
use tokio::sync::watch;

use crate::cluster_restore;
use crate::node_files::NodeMembershipState;
use crate::node_tls::NodeCredentials;
use crate::state_backup::{self, StateFetcher};

/// How long a node waits until it makes its first copy, and between checks of an overdue one.
const FIRST_COPY_DELAY: Duration = Duration::from_secs(30);
/// The longest interval while a node has fewer copies than it should keep. A new cluster changes often.
const FIRST_COPIES_INTERVAL: Duration = Duration::from_secs(3600);
/// Pause after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const FILE_EXTENSION: &str = ".tar.gz";

/// The table `[state_copies]` of the configuration file.
#[derive(Clone, Debug, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(deny_unknown_fields, default)]
pub struct StateCopiesConfig {
    pub interval_hours: u32,
    /// Number of copies to keep. 0 disables them.
    pub count: usize,
}

impl Default for StateCopiesConfig {
    fn default() -> Self {
        Self { interval_hours: 24, count: 3 }
    }
}

impl StateCopiesConfig {
    fn is_enabled(&self) -> bool {
        self.interval_hours > 0 && self.count > 0
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(u64::from(self.interval_hours) * 3600)
    }

    /// How long to wait until the next copy. `newest_age` is the time since the newest copy was up to date.
    /// `jitter` is a random number from 0 to 1, so that the nodes do not ask the leader at the same time.
    fn delay_until_next_copy(
        &self,
        copy_count: usize,
        newest_age: Option<Duration>,
        jitter: f64,
    ) -> Duration {
        let interval = match newest_age {
            None => Duration::ZERO,
            Some(_) if copy_count < self.count => self.interval().min(FIRST_COPIES_INTERVAL),
            Some(_) => self.interval(),
        };
        let interval = interval.mul_f64(1.0 + jitter / 12.0);
        interval.saturating_sub(newest_age.unwrap_or_default()).max(FIRST_COPY_DELAY.mul_f64(1.0 + jitter))
    }
}

/// The copies of one cluster's state on this node. Their names contain the cluster's id, its incarnation and the
/// revision.
#[derive(Clone, Debug)]
pub struct StateCopies {
    directory: PathBuf,
    cluster_id: String,
    incarnation: u64,
}

/// One copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateCopy {
    pub path: PathBuf,
    /// When the cluster last had this state.
    pub confirmed: SystemTime,
}

impl StateCopy {
    pub fn age(&self) -> Duration {
        // The time is in the future if the clock was set back.
        self.confirmed.elapsed().unwrap_or_default()
    }
}

impl StateCopies {
    pub fn new(directory: PathBuf, state: &NodeMembershipState) -> Self {
        Self { directory, cluster_id: state.cluster_id.clone(), incarnation: state.incarnation }
    }

    /// Returns the copies, with the newest one last. Those of later incarnations belong to another cluster: this
    /// node has tested a backup before it joined.
    pub fn list(&self) -> Result<Vec<StateCopy>> {
        let mut copies = Vec::new();
        for path in list_files(&self.directory)? {
            if self.incarnation_of(&path).is_some_and(|incarnation| incarnation <= self.incarnation) {
                let confirmed = std::fs::metadata(&path)?.modified()?;
                copies.push(StateCopy { path, confirmed });
            }
        }
        // The names contain both numbers with a fixed number of digits. Unlike the time, they always grow.
        copies.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(copies)
    }

    /// Returns `None` if the file is not a copy of a cluster with this id.
    fn incarnation_of(&self, path: &Path) -> Option<u64> {
        let name = path.file_name()?.to_str()?.strip_suffix(FILE_EXTENSION)?;
        let (incarnation, _revision) =
            name.strip_prefix(&self.cluster_id)?.strip_prefix('-')?.split_once('-')?;
        incarnation.parse().ok()
    }

    pub fn newest(&self) -> Result<Option<StateCopy>> {
        Ok(self.list()?.pop())
    }

    /// Adds a copy, and deletes all but the newest `count`. Those of other clusters may be their last ones. They
    /// are kept until this cluster has all its copies.
    fn add(&self, backup: &[u8], revision: u64, count: usize) -> Result<()> {
        let name = format!("{}-{:020}-{revision:020}{FILE_EXTENSION}", self.cluster_id, self.incarnation);
        state_file::write_atomically(&self.directory.join(name), backup, 0o600)?;
        self.delete_all_but(count)?;
        let copies = self.list()?;
        if copies.len() >= count {
            for path in list_files(&self.directory)? {
                if !copies.iter().any(|copy| copy.path == path) {
                    delete_file(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes all copies of this cluster but the newest `count`.
    fn delete_all_but(&self, count: usize) -> Result<()> {
        let copies = self.list()?;
        let old_copies = &copies[..copies.len().saturating_sub(count)];
        old_copies.iter().try_for_each(|copy| delete_file(&copy.path))
    }
}

fn delete_file(path: &Path) -> Result<()> {
    std::fs::remove_file(path).with_context(|| format!("cannot delete {}", path.display()))
}

fn list_files(directory: &Path) -> Result<Vec<PathBuf>> {
    match std::fs::read_dir(directory) {
        Ok(entries) => Ok(entries.map(|entry| Ok(entry?.path())).collect::<std::io::Result<_>>()?),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", directory.display())),
    }
}

/// Deletes the copies of all clusters.
pub fn delete_all_copies(directory: &Path) -> Result<()> {
    match std::fs::remove_dir_all(directory) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot delete {}", directory.display()))
        }
        _ => Ok(()),
    }
}

/// Makes the copies of this node.
pub struct StateCopyTask {
    pub copies: StateCopies,
    pub config: StateCopiesConfig,
    pub fetcher: StateFetcher,
    /// Contains the CAs that this node trusts.
    pub credentials: watch::Receiver<Arc<NodeCredentials>>,
    /// Nodes that joined with `--no-vote` never store the cluster's state.
    pub may_store_state: bool,
}

impl StateCopyTask {
    pub async fn run(mut self) {
        if !self.may_store_state {
            let directory = self.copies.directory.clone();
            if let Err(error) = runtime::run_blocking(move || delete_all_copies(&directory)).await {
                tracing::warn!(
                    error = format_args!("{error:#}"),
                    "cannot delete copies of the cluster's state"
                );
            }
            return;
        }
        if !self.config.is_enabled() {
            return;
        }
        let mut last_check: Option<Instant> = None;
        loop {
            self.credentials.mark_unchanged();
            let copies = self.copies.clone();
            let copies = runtime::run_blocking(move || copies.list()).await.unwrap_or_default();
            let has_dropped_ca = match copies.last() {
                // A damaged copy is replaced at the usual time.
                Some(copy) => self.has_dropped_ca(copy).await.unwrap_or(false),
                None => false,
            };
            let time_since_check = last_check.map_or(Duration::MAX, |check| check.elapsed());
            let newest_age = copies.last().map(|copy| copy.age().min(time_since_check));
            let delay = if has_dropped_ca {
                Duration::ZERO
            } else {
                self.config.delay_until_next_copy(copies.len(), newest_age, rand::random())
            };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                Ok(()) = self.credentials.changed() => continue,
            }
            let result = match self.copy_state(copies.last()).await {
                Ok(()) if has_dropped_ca => {
                    let copies = self.copies.clone();
                    runtime::run_blocking(move || copies.delete_all_but(1)).await
                }
                result => result,
            };
            if let Err(error) = result {
                tracing::debug!(error = format_args!("{error:#}"), "cannot copy the cluster's state now");
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                last_check = Some(Instant::now());
            }
        }
    }

    /// Reads a copy, unless that could use up the memory. Such a copy is replaced like a damaged one.
    async fn read_if_small(&self, copy: &StateCopy) -> Result<cluster::backup::StateBackup> {
        let (path, space) = (copy.path.clone(), self.fetcher.exporter.kv.space());
        runtime::run_blocking(move || crate::store_space::ensure_memory_for_copy(&path, space)).await?;
        read_copy(copy).await
    }

    async fn has_dropped_ca(&self, copy: &StateCopy) -> Result<bool> {
        let (backup, files) = (self.read_if_small(copy).await?, self.fetcher.exporter.files.clone());
        let credentials = self.credentials.borrow().clone();
        let check = move || cluster_restore::has_dropped_ca(&files, &backup, &credentials.trusted_cas);
        runtime::run_blocking(check).await
    }

    /// Copies the cluster's state, unless it has not changed since the newest copy.
    async fn copy_state(&self, newest_copy: Option<&StateCopy>) -> Result<()> {
        let known_revision = match newest_copy {
            // A damaged copy is replaced.
            Some(copy) => {
                let manifest = self.read_if_small(copy).await.ok().map(|backup| backup.manifest);
                let manifest = manifest.filter(|m| m.incarnation == self.fetcher.exporter.incarnation);
                manifest.map(|manifest| manifest.revision)
            }
            None => None,
        };
        match (self.fetcher.fetch_if_changed(known_revision).await?, newest_copy) {
            (Some(bytes), _) => {
                let manifest = state_backup::decode_backup(bytes.clone()).await?.manifest;
                let (copies, count) = (self.copies.clone(), self.config.count);
                runtime::run_blocking(move || copies.add(&bytes, manifest.revision, count)).await?;
                tracing::debug!(revision = manifest.revision, "copied the cluster's state");
            }
            // Each change of the time is a write to the card, so there is at most one per interval.
            (None, Some(copy)) if copy.age() >= self.config.interval() => {
                let file = tokio::fs::File::options().append(true).open(&copy.path).await?.into_std().await;
                runtime::run_blocking(move || file.set_modified(SystemTime::now())).await?;
            }
            (None, _) => {}
        }
        Ok(())
    }
}

/// Reads and verifies a copy.
pub async fn read_copy(copy: &StateCopy) -> Result<cluster::backup::StateBackup> {
    let bytes = Bytes::from(tokio::fs::read(&copy.path).await?);
    state_backup::decode_backup(bytes).await.with_context(|| copy.path.display().to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn copies_of(dir: &tempfile::TempDir, cluster_id: &str, incarnation: u64) -> StateCopies {
        let directory = dir.path().join("copies");
        StateCopies { directory, cluster_id: cluster_id.to_owned(), incarnation }
    }

    fn contents(copies: &StateCopies) -> Vec<String> {
        let copies = copies.list().unwrap();
        copies.iter().map(|copy| std::fs::read_to_string(&copy.path).unwrap()).collect()
    }

    #[test]
    fn copies_of_another_cluster_are_kept_until_this_one_has_all() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (copies_of(&dir, "a", 0), copies_of(&dir, "b", 0));
        assert_eq!(b.newest().unwrap(), None);
        a.add(b"other", 5, 2).unwrap();
        b.add(b"999", 999, 2).unwrap();
        assert_eq!(contents(&a), ["other"]);
        b.add(b"1000", 1000, 2).unwrap();
        assert_eq!(contents(&a), [""; 0]);
        b.add(b"1001", 1001, 2).unwrap();
        assert_eq!(contents(&b), ["1000", "1001"]);
        let newest = b.newest().unwrap().unwrap();
        assert_eq!(std::fs::metadata(newest.path).unwrap().permissions().mode() & 0o777, 0o600);
        b.delete_all_but(1).unwrap();
        assert_eq!(contents(&b), ["1001"]);
        delete_all_copies(&b.directory).unwrap();
        assert_eq!(b.newest().unwrap(), None);
    }

    #[test]
    fn restored_cluster_has_newer_copies_than_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let (lost, restored) = (copies_of(&dir, "a", 8), copies_of(&dir, "a", 9));
        lost.add(b"lost", 5_000, 3).unwrap();
        restored.add(b"restored", 4_000, 3).unwrap();
        assert_eq!(contents(&restored), ["lost", "restored"]);
        // The restore was a test, and the node is in its old cluster again.
        assert_eq!(contents(&lost), ["lost"]);
    }

    #[test]
    fn first_copies_follow_soon_and_later_ones_daily() {
        let config = StateCopiesConfig::default();
        let delay = |count, newest_age: Option<u64>, jitter| {
            config.delay_until_next_copy(count, newest_age.map(Duration::from_secs), jitter).as_secs()
        };
        assert_eq!((delay(0, None, 0.0), delay(0, None, 1.0)), (30, 60));
        assert_eq!((delay(1, Some(600), 0.0), delay(2, Some(0), 0.0)), (3000, 3600));
        assert_eq!((delay(3, Some(0), 0.0), delay(3, Some(0), 1.0)), (24 * 3600, 26 * 3600));
        // The node was off for days.
        assert_eq!(delay(3, Some(1_000_000), 0.0), 30);
    }
}
