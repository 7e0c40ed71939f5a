//! Automatic copies of the cluster's state. Every node keeps some, so that the cluster can be restored if the
//! cards of all voters fail.
//!
//! A copy has the format of a backup. Its modification time says when the cluster last had this state.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use cluster::backup::StateBackup;
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use cluster::node_files::NodeMembershipState;
use cluster::pki;
use cluster::storage_keys::StorageKeys;
use serde::Deserialize;
use sys::Backoff;
use tokio::sync::watch;

use crate::keys::node_tls::NodeCredentials;
use crate::recovery::backup_verification::{VerifiedState, storage_keys_in_backup, verify_backup};
use crate::recovery::state_backup::{self, StateFetcher};

/// How long a node waits until it makes its first copy, and between checks of an overdue one.
const FIRST_COPY_DELAY: Duration = Duration::from_secs(30);
/// The longest interval while a node has fewer copies than it should keep. A new cluster changes often.
const FIRST_COPIES_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a node waits at least until it replaces an outdated copy. Several nodes often join together.
const RENEWAL_DELAY: Duration = Duration::from_secs(2);
/// The longest pause after a failed attempt. The first one is [`RENEWAL_DELAY`].
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
const FILE_EXTENSION: &str = ".tar.gz";

/// The table `[state_copies]` of the configuration file.
#[derive(Clone, Debug, Deserialize, serde::Serialize)]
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
    pub fn is_enabled(&self) -> bool {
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

    /// Returns the copies of this incarnation, with the newest one last. A cluster that continued with another one
    /// would compete with the current cluster for its nodes.
    pub fn list(&self) -> Result<Vec<StateCopy>> {
        let mut copies = self.list_all_incarnations()?;
        copies.retain(|copy| self.incarnation_of(&copy.path) == Some(self.incarnation));
        Ok(copies)
    }

    /// Also returns the copies from before a restore, and those of a restore that was only a test.
    fn list_all_incarnations(&self) -> Result<Vec<StateCopy>> {
        let mut copies = Vec::new();
        for path in list_files(&self.directory)? {
            if self.incarnation_of(&path).is_some() {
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
    pub fn add(&self, backup: &[u8], revision: u64, count: usize) -> Result<()> {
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

    /// Deletes all copies of this cluster but the newest one, also those of other incarnations.
    fn delete_all_but_newest(&self) -> Result<()> {
        let newest_copy = self.newest()?;
        let copies = self.list_all_incarnations()?;
        copies
            .iter()
            .filter(|copy| Some(*copy) != newest_copy.as_ref())
            .try_for_each(|copy| delete_file(&copy.path))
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

/// What decides whether the newest copy has to be replaced.
struct CopySummary {
    revision: u64,
    member_keys: BTreeSet<String>,
    /// The id of the CA that all nodes trust until it is dropped. They may not know others yet.
    oldest_ca: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyStatus {
    /// The next copy is made at the usual time.
    Current,
    /// The copy is damaged, or the current members would not all follow a cluster that continued with it.
    Outdated,
    /// No node would follow a cluster that continued with the copy, and a thief may have the key of its CA.
    HasDroppedCa,
}

impl CopySummary {
    /// Fails if reading the copy could use up the memory. Such a copy is replaced like a damaged one.
    async fn read(copy: &StateCopy, space: store::StoreSpace) -> Result<Self> {
        let path = copy.path.clone();
        sys::run_blocking(move || crate::health::store_space::ensure_memory_for_copy(&path, space)).await?;
        let (backup, state) = read_verified_copy(copy).await?;
        let oldest_ca = state.cas.serving_authority()?.id();
        Ok(Self { revision: backup.manifest.revision, member_keys: member_keys(&state.members), oldest_ca })
    }

    /// `trusted_cas` are in PEM.
    fn status(&self, member_keys: &BTreeSet<String>, trusted_cas: &str) -> CopyStatus {
        if !pki::ca_ids(trusted_cas).contains(&self.oldest_ca) {
            CopyStatus::HasDroppedCa
        } else if self.member_keys != *member_keys {
            CopyStatus::Outdated
        } else {
            CopyStatus::Current
        }
    }
}

fn member_keys(members: &[ClusterMember]) -> BTreeSet<String> {
    members.iter().map(|member| member.key.clone()).collect()
}

/// Makes the copies of this node.
pub struct StateCopyTask {
    pub copies: StateCopies,
    pub config: StateCopiesConfig,
    pub fetcher: StateFetcher,
    pub roster: MemberRoster,
    /// Contains the CAs that this node trusts.
    pub credentials: watch::Receiver<Arc<NodeCredentials>>,
    /// Nodes that joined with `--no-vote` never store the cluster's state.
    pub may_store_state: bool,
}

impl StateCopyTask {
    pub async fn run(mut self) {
        if !self.may_store_state {
            let directory = self.copies.directory.clone();
            if let Err(error) = sys::run_blocking(move || delete_all_copies(&directory)).await {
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
        let mut members = self.roster.subscribe();
        // The member list of a node without a replica may lag behind the newest copy. One copy per list is enough.
        let mut last_copied_members = None;
        // Reading a copy is expensive, and the member list changes with each of many nodes that join.
        let mut summary: Option<CopySummary> = None;
        let mut backoff = Backoff::new(RENEWAL_DELAY, MAX_RETRY_DELAY);
        loop {
            let trusted_cas = self.credentials.borrow_and_update().trusted_cas.clone();
            let current_members = member_keys(&members.borrow_and_update());
            let state_copies = self.copies.clone();
            let list = move || (state_copies.list(), state_copies.list_all_incarnations());
            let (copies, all_copies) = sys::run_blocking(list).await;
            let (copies, all_copies) = (copies.unwrap_or_default(), all_copies.unwrap_or_default());
            if summary.is_none()
                && let Some(copy) = copies.last().or(all_copies.last())
            {
                summary = CopySummary::read(copy, self.fetcher.exporter.kv.space()).await.ok();
            }
            let status = match summary.as_ref().map(|summary| summary.status(&current_members, &trusted_cas))
            {
                Some(CopyStatus::HasDroppedCa) => CopyStatus::HasDroppedCa,
                Some(CopyStatus::Current) if !copies.is_empty() => CopyStatus::Current,
                _ if all_copies.is_empty() || last_copied_members.as_ref() == Some(&current_members) => {
                    CopyStatus::Current
                }
                _ => CopyStatus::Outdated,
            };
            let time_since_check = last_check.map_or(Duration::MAX, |check| check.elapsed());
            let newest_age = copies.last().map(|copy| copy.age().min(time_since_check));
            let delay = match status {
                CopyStatus::HasDroppedCa => Duration::ZERO,
                CopyStatus::Outdated => RENEWAL_DELAY.mul_f64(1.0 + rand::random::<f64>()),
                CopyStatus::Current => {
                    self.config.delay_until_next_copy(copies.len(), newest_age, rand::random())
                }
            };
            let member_change =
                async { members.wait_for(|members| member_keys(members) != current_members).await.is_ok() };
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                Ok(()) = self.credentials.changed() => continue,
                true = member_change => continue,
            }
            summary = None;
            let result = match self.copy_state(copies.last()).await {
                Ok(()) if status == CopyStatus::HasDroppedCa => {
                    let copies = self.copies.clone();
                    sys::run_blocking(move || copies.delete_all_but_newest()).await
                }
                result => result,
            };
            if let Err(error) = result {
                tracing::debug!(error = format_args!("{error:#}"), "cannot copy the cluster's state now");
                backoff.wait().await;
            } else {
                (last_check, last_copied_members) = (Some(Instant::now()), Some(current_members));
                backoff.reset();
            }
        }
    }

    /// Copies the cluster's state, unless it has not changed since the newest copy.
    async fn copy_state(&self, newest_copy: Option<&StateCopy>) -> Result<()> {
        let known_revision = match newest_copy {
            // A damaged copy is replaced.
            Some(copy) => CopySummary::read(copy, self.fetcher.exporter.kv.space())
                .await
                .ok()
                .map(|summary| summary.revision),
            None => None,
        };
        match (self.fetcher.fetch_if_changed(known_revision).await?, newest_copy) {
            (Some(bytes), _) => {
                let manifest = state_backup::decode_backup(bytes.clone()).await?.0.manifest;
                ensure!(
                    manifest.incarnation == self.copies.incarnation,
                    "the leader has another incarnation"
                );
                let (copies, count) = (self.copies.clone(), self.config.count);
                sys::run_blocking(move || copies.add(&bytes, manifest.revision, count)).await?;
                tracing::debug!(revision = manifest.revision, "copied the cluster's state");
            }
            // Each change of the time is a write to the card, so there is at most one per interval.
            (None, Some(copy)) if copy.age() >= self.config.interval() => {
                let file = tokio::fs::File::options().append(true).open(&copy.path).await?.into_std().await;
                sys::run_blocking(move || file.set_modified(SystemTime::now())).await?;
            }
            (None, _) => {}
        }
        Ok(())
    }
}

/// Reads a copy, and verifies that it can be restored.
pub async fn read_verified_copy(copy: &StateCopy) -> Result<(StateBackup, VerifiedState)> {
    let path = copy.path.clone();
    let read = move || {
        let backup = read_copy(&path)?;
        let state = verify_backup(&backup)?;
        anyhow::Ok((backup, state))
    };
    sys::run_blocking(read).await.with_context(|| copy.path.display().to_string())
}

fn read_copy(path: &Path) -> Result<StateBackup> {
    Ok(StateBackup::read(&mut std::io::BufReader::new(std::fs::File::open(path)?))?)
}

/// Reads the storage keys in all copies in a directory, those of the newest copy first. This waits for the disk.
pub fn storage_keys_in_copies(directory: &Path) -> Vec<StorageKeys> {
    let mut paths = list_files(directory).unwrap_or_default();
    paths.sort();
    paths.iter().rev().filter_map(|path| storage_keys_in_backup(&read_copy(path).ok()?).ok()).collect()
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
        b.delete_all_but_newest().unwrap();
        assert_eq!(contents(&b), ["1001"]);
        delete_all_copies(&b.directory).unwrap();
        assert_eq!(b.newest().unwrap(), None);
    }

    #[test]
    fn copies_of_other_incarnations_are_kept_but_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let (lost, restored) = (copies_of(&dir, "a", 8), copies_of(&dir, "a", 9));
        lost.add(b"lost", 5_000, 3).unwrap();
        assert_eq!(restored.newest().unwrap(), None);
        restored.add(b"restored", 4_000, 3).unwrap();
        assert_eq!(contents(&restored), ["restored"]);
        // The restore was a test, and the node is in its old cluster again.
        assert_eq!(contents(&lost), ["lost"]);
        restored.delete_all_but_newest().unwrap();
        assert_eq!((contents(&lost).len(), contents(&restored).len()), (0, 1));
    }

    #[test]
    fn copy_is_outdated_when_the_members_or_the_ca_change() {
        let [old_ca, new_ca] = ["old", "new"].map(|name| pki::CertificateAuthority::create(name).unwrap());
        let keys = |keys: &[&str]| keys.iter().map(|key| (*key).to_owned()).collect::<BTreeSet<_>>();
        let copy = CopySummary { revision: 1, member_keys: keys(&["a", "b"]), oldest_ca: old_ca.id() };
        let [old_ca, new_ca] = [old_ca, new_ca].map(|ca| ca.certificate_and_key().certificate.clone());
        assert_eq!(copy.status(&keys(&["a", "b"]), &format!("{new_ca}{old_ca}")), CopyStatus::Current);
        assert_eq!(copy.status(&keys(&["a", "b"]), &new_ca), CopyStatus::HasDroppedCa);
        for members in [&["a"][..], &["a", "b", "c"], &["a", "b after a new join"]] {
            assert_eq!(copy.status(&keys(members), &old_ca), CopyStatus::Outdated, "{members:?}");
        }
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
