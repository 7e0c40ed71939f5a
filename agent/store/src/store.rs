//! [`Store`], the handle to a running replicated key-value store.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_text::MetricsText;
use tokio::sync::{Semaphore, oneshot, watch};

use crate::disk::open_error::StoreOpenError;
use crate::disk::reserve::DiskGauge;
use crate::disk::space::{DiskSpace, StoreSpace};
use crate::disk::storage::{DiskFaultInjector, DiskStorage};
use crate::disk::writer::DiskWriter;
use crate::keyspace::{Keyspace, WatchLimits};
use crate::kv::{CommitError, CompactedError, Kv, KvRecord, RecordPage, Revision, Txn, Watch};
use crate::metrics::StoreMetrics;
use crate::raft_core::{RaftCore, RaftCoreConfig};
use crate::replication::lease_clock::{LeaseClock, LeaseExpiry};
use crate::replication::membership_change::{BootstrapError, MembershipChangeError, RaftMembershipChange};
use crate::replication::raft_thread::{DiskHealth, PendingRequests, RaftThread, UNWRITABLE_MAJORITY};
use crate::replication::thread_messages::{Proposal, RaftCommand};
use crate::replication::thread_priority;
use crate::replication::transport::{MAX_MESSAGE_BYTES, RaftTransport, ReceiveError, is_snapshot_message};
use crate::status::{RaftRole, StoreStatus};
use crate::wire;

const WRITER_THREAD: &str = "store-writer";
const RAFT_THREAD: &str = "store-raft";
/// The names of the threads that write the log. The Raft thread writes it while this node is the only member.
pub const LOG_THREADS: [&str; 2] = [WRITER_THREAD, RAFT_THREAD];

/// Maximum size of a message without a snapshot. Raft can merge several appends for a member into one
/// message.
const MAX_APPEND_MESSAGE_BYTES: usize = 16 << 20;
/// Maximum total size of the received messages that wait for the Raft thread, besides a snapshot.
const MAX_QUEUED_MESSAGE_BYTES: usize = 32 << 20;
/// All members accept a snapshot of this size, whatever their version and quota.
const MIN_SNAPSHOT_LIMIT_BYTES: usize = 128 << 20;
const TXN_TOO_LARGE_FOR_RESERVE: &str =
    "the leader's disk is full, and has room only for smaller writes: delete other objects or files first";
const MAX_PENDING_COMMITS: usize = 1024;
/// How often a waiting read checks the leader lease.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum total size of pending commits.
const MAX_PENDING_COMMIT_KIB: usize = 8 << 10;
/// Enough for some hundred writes. A new leader sends a snapshot to a member that lacks more.
const RETAINED_LOG_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub struct StoreConfig {
    /// The store's own directory. It must not contain other files.
    pub dir: PathBuf,
    /// This node's Raft id. It is never 0, and never reused after the directory was lost.
    pub id: u64,
    /// Whether a store with this id has been opened in this directory before. Then a missing directory counts
    /// as damage, because the node may have voted.
    pub has_been_opened: bool,
    /// Length of a Raft tick, the unit of all Raft timeouts.
    pub tick_interval: Duration,
    /// Followers replace a leader that is silent for this many ticks, or a few more.
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Number of past events that are kept for new watches.
    pub history_events: usize,
    /// Maximum total size of the past events that are kept for new watches.
    pub history_bytes: usize,
    /// A watcher with more unread events than this is dropped.
    pub max_unread_events: usize,
    /// Number of log entries after which a snapshot is written and the log is shortened.
    pub snapshot_entries: u64,
    /// Size of the log after which a snapshot is written and the log is shortened.
    pub snapshot_bytes: usize,
    pub max_txn_bytes: usize,
    /// Disk space that is allocated for the log in advance, so that deletions work on a full disk.
    pub log_reserve_bytes: u64,
    /// Makes disk operations fail in tests.
    #[doc(hidden)]
    pub disk_fault: Option<DiskFaultInjector>,
}

impl StoreConfig {
    /// The default settings. They replace a dead leader after about 0.7 seconds.
    pub fn new(dir: impl Into<PathBuf>, id: u64) -> Self {
        Self {
            dir: dir.into(),
            id,
            has_been_opened: false,
            tick_interval: Duration::from_millis(100),
            election_ticks: 6,
            heartbeat_ticks: 2,
            history_events: 10_000,
            history_bytes: 8 << 20,
            max_unread_events: 4096,
            snapshot_entries: 10_000,
            snapshot_bytes: 4 << 20,
            max_txn_bytes: 2 << 20,
            // Twice the size of the commits that can be pending when the disk becomes full.
            log_reserve_bytes: 16 << 20,
            disk_fault: None,
        }
    }
}

/// A replicated key-value store with revisions. Clones are handles to the same store.
#[derive(Clone)]
pub struct Store {
    inner: Arc<StoreInner>,
}

/// A handle that does not keep the store open. The store's own [`RaftTransport`] needs it: with a [`Store`], the
/// store would own itself, and keep its directory locked.
pub struct WeakStore {
    inner: Weak<StoreInner>,
}

impl WeakStore {
    /// Returns `None` if no other handle is left.
    pub fn upgrade(&self) -> Option<Store> {
        self.inner.upgrade().map(|inner| Store { inner })
    }
}

struct StoreInner {
    id: u64,
    entry_limit: usize,
    max_election_timeout: Duration,
    commands: Sender<RaftCommand>,
    keyspace: Arc<Keyspace>,
    /// The newest log format that all members support.
    supported_format: AtomicU32,
    /// 0 if there is no quota.
    quota_bytes: AtomicU64,
    disk_gauge: DiskGauge,
    status: watch::Receiver<StoreStatus>,
    /// Limits the number of pending commits.
    commit_permits: Arc<Semaphore>,
    /// Limits the size of pending commits, with one permit per KiB.
    commit_size_permits: Arc<Semaphore>,
    queued_message_bytes: Arc<AtomicUsize>,
    leader_lease: LeaseExpiry,
    closing: Arc<AtomicBool>,
    metrics: Arc<StoreMetrics>,
    threads: Mutex<StoreThreads>,
}

#[derive(Default)]
struct StoreThreads {
    raft: Option<JoinHandle<()>>,
    writer: Option<JoinHandle<()>>,
}

impl Store {
    /// Opens the store in `config.dir` and starts its threads. A store without state waits until a leader
    /// adds it to a cluster, or until [`Store::bootstrap`] is called.
    pub async fn open(
        config: StoreConfig,
        transport: Arc<dyn RaftTransport>,
    ) -> Result<Store, StoreOpenError> {
        let (dir, fault) = (config.dir.clone(), config.disk_fault.clone());
        let (has_been_opened, reserve_bytes) = (config.has_been_opened, config.log_reserve_bytes);
        let open = move || {
            let (mut disk, state) = DiskStorage::open(&dir, has_been_opened, fault)?;
            disk.keep_reserve(reserve_bytes);
            Ok::<_, StoreOpenError>((disk, state))
        };
        let open_result = tokio::task::spawn_blocking(open).await;
        let (disk, state) = open_result.map_err(|e| StoreOpenError::InvalidConfig(e.to_string()))??;
        let limits = WatchLimits {
            history_events: config.history_events,
            max_bytes: config.history_bytes,
            max_unread_events: config.max_unread_events,
        };
        let keyspace = Keyspace::new(0, limits);
        let core_config = RaftCoreConfig {
            id: config.id,
            election_ticks: config.election_ticks,
            heartbeat_ticks: config.heartbeat_ticks,
            snapshot_entries: config.snapshot_entries.max(1),
            snapshot_bytes: config.snapshot_bytes.max(1),
            retained_log_bytes: RETAINED_LOG_BYTES,
            election_seed: None,
            supported_format: wire::LOG_FORMAT_VERSION,
        };
        if config.id == 0 {
            return Err(StoreOpenError::InvalidConfig("0 is not a valid Raft id".into()));
        }
        let core = RaftCore::new(core_config.clone(), state, Arc::clone(&keyspace))
            .map_err(|e| StoreOpenError::InvalidConfig(e.to_string()))?;
        Self::start_threads(config, core_config, disk, core, keyspace, transport)
    }

    fn start_threads(
        config: StoreConfig,
        core_config: RaftCoreConfig,
        disk: DiskStorage,
        core: RaftCore,
        keyspace: Arc<Keyspace>,
        transport: Arc<dyn RaftTransport>,
    ) -> Result<Store, StoreOpenError> {
        let (commands, command_queue) = mpsc::channel();
        let (task_sender, task_queue) = mpsc::channel();
        let (status_sender, status) = watch::channel(core.status());
        let queued_message_bytes = Arc::new(AtomicUsize::new(0));
        let closing = Arc::new(AtomicBool::new(false));
        let leader_lease = LeaseExpiry::new();
        let metrics = Arc::new(StoreMetrics::default());
        let disk_gauge = disk.gauge();
        let disk = Arc::new(Mutex::new(disk));
        let writer = DiskWriter {
            disk: Arc::clone(&disk),
            tasks: task_queue,
            raft_thread: commands.clone(),
            is_closing: Arc::clone(&closing),
            is_disk_failing: false,
            snapshot_thread: None,
            last_check: Instant::now(),
            metrics: Arc::clone(&metrics),
        };
        let raft_thread = RaftThread {
            lease_clock: LeaseClock::new(
                leader_lease.clone(),
                config.tick_interval,
                core_config.election_ticks,
            ),
            tick_delay: Duration::ZERO,
            config: core_config,
            tick_interval: config.tick_interval,
            core,
            keyspace: Arc::clone(&keyspace),
            commands: command_queue,
            disk,
            writer: task_sender,
            transport,
            status: status_sender,
            queued_message_bytes: Arc::clone(&queued_message_bytes),
            requests: PendingRequests::default(),
            disk_health: DiskHealth::default(),
            disk_gauge: disk_gauge.clone(),
            max_snapshot_bytes: MIN_SNAPSHOT_LIMIT_BYTES as u64,
            metrics: Arc::clone(&metrics),
        };
        let threads = StoreThreads {
            writer: Some(spawn_thread(WRITER_THREAD, || run_writer(writer), &config.dir)?),
            raft: Some(spawn_thread(RAFT_THREAD, || raft_thread.run(), &config.dir)?),
        };
        let inner = StoreInner {
            id: config.id,
            entry_limit: config.max_txn_bytes,
            max_election_timeout: config.tick_interval
                * 2
                * u32::try_from(config.election_ticks).unwrap_or(u32::MAX),
            commands,
            keyspace,
            supported_format: AtomicU32::new(0),
            quota_bytes: AtomicU64::new(0),
            disk_gauge,
            status,
            commit_permits: Arc::new(Semaphore::new(MAX_PENDING_COMMITS)),
            commit_size_permits: Arc::new(Semaphore::new(MAX_PENDING_COMMIT_KIB)),
            queued_message_bytes,
            leader_lease,
            closing,
            metrics,
            threads: Mutex::new(threads),
        };
        Ok(Store { inner: Arc::new(inner) })
    }

    /// Creates a cluster with this node as the only voter. Fails if the node already has state. After a power
    /// failure, the node either has the cluster or is unchanged.
    pub async fn bootstrap(&self) -> Result<(), BootstrapError> {
        let (reply, response) = oneshot::channel();
        self.send_command(RaftCommand::Bootstrap(reply)).map_err(|_| BootstrapError::Closed)?;
        response.await.unwrap_or(Err(BootstrapError::Closed))
    }

    /// Handles a message that another member sent with its [`RaftTransport`]. Never blocks. `sender` is the
    /// member at the other end of the connection, if that is known.
    pub fn receive_message(&self, message: Bytes, sender: Option<u64>) -> Result<(), ReceiveError> {
        let size = message.len();
        let limit =
            if is_snapshot_message(&message) { self.max_snapshot_bytes() } else { MAX_APPEND_MESSAGE_BYTES };
        if size > limit {
            return Err(ReceiveError::TooLarge(size));
        }
        if self.inner.queued_message_bytes.load(Ordering::Relaxed) + size
            > self.max_snapshot_bytes() + MAX_QUEUED_MESSAGE_BYTES
        {
            return Err(ReceiveError::QueueFull);
        }
        let message = wire::decode_message(message).map_err(|e| ReceiveError::Undecodable(e.to_string()))?;
        if message.to != self.inner.id {
            return Err(ReceiveError::WrongRecipient(message.to));
        }
        if sender.is_some_and(|id| id != message.from) {
            return Err(ReceiveError::WrongSender(message.from));
        }
        self.inner.queued_message_bytes.fetch_add(size, Ordering::Relaxed);
        self.send_command(RaftCommand::Receive(Box::new(message), size)).map_err(|_| ReceiveError::Closed)
    }

    /// Tells Raft that the transport could not reach a member.
    pub fn report_unreachable(&self, peer: u64) {
        let _ = self.send_command(RaftCommand::Unreachable(peer));
    }

    /// Tells Raft whether the transport could send a snapshot (see [`is_snapshot_message`]). Without this
    /// report, Raft sends the snapshot again after ten seconds.
    pub fn report_snapshot(&self, peer: u64, ok: bool) {
        let _ = self.send_command(RaftCommand::SnapshotSent(peer, ok));
    }

    pub fn status(&self) -> watch::Receiver<StoreStatus> {
        self.inner.status.clone()
    }

    /// Appends the metrics of Raft and its log.
    pub fn append_metrics(&self, text: &mut MetricsText) {
        let pending_commits = MAX_PENDING_COMMITS - self.inner.commit_permits.available_permits();
        let space = self.space();
        self.inner.metrics.append_to(text, &self.inner.status.borrow(), space, pending_commits);
    }

    /// Sets the quota that [`Kv::space`] reports. The store opens and commits whatever its size is.
    pub fn set_quota(&self, bytes: u64) {
        if self.inner.quota_bytes.swap(bytes, Ordering::Relaxed) != bytes {
            let _ = self.send_command(RaftCommand::LimitSnapshots(self.max_snapshot_bytes() as u64));
        }
    }

    /// The size of the largest state that this member sends or receives as a whole, which needs memory for two
    /// further copies.
    pub fn max_snapshot_bytes(&self) -> usize {
        let bytes = self.inner.quota_bytes.load(Ordering::Relaxed).saturating_mul(2);
        usize::try_from(bytes).unwrap_or(usize::MAX).clamp(MIN_SNAPSHOT_LIMIT_BYTES, MAX_MESSAGE_BYTES)
    }

    /// Waits until reads on this node are up to date, or until it no longer leads. A leader without contact to
    /// the majority may already have a successor.
    pub async fn wait_for_leader_lease(&self) {
        let mut status = self.status();
        while status.borrow_and_update().leading && !self.inner.leader_lease.is_valid() {
            // The status does not always change when the lease is renewed.
            let _ = tokio::time::timeout(LEASE_CHECK_INTERVAL, status.changed()).await;
        }
    }

    /// Sets the newest log format that all members support. This node writes no newer one as leader. The
    /// initial value is the oldest format.
    pub fn set_supported_format(&self, format: u32) {
        self.inner.supported_format.store(format.min(wire::LOG_FORMAT_VERSION), Ordering::Relaxed);
    }

    /// Changes the members of the cluster, and waits until the change is applied.
    pub async fn change_membership(&self, change: RaftMembershipChange) -> Result<(), MembershipChangeError> {
        let (reply, response) = oneshot::channel();
        self.send_command(RaftCommand::ChangeMembership(change, reply))
            .map_err(|_| MembershipChangeError::Closed)?;
        response.await.unwrap_or(Err(MembershipChangeError::Closed))
    }

    /// Transfers leadership to another voter. Returns when this node is no longer the leader, or after an
    /// election timeout. Pending commits are answered first and new ones wait, so none fails with
    /// [`CommitError::OutcomeUnknown`].
    pub async fn transfer_leader(&self, transferee: u64) {
        let all_permits = u32::try_from(MAX_PENDING_COMMITS).unwrap_or(u32::MAX);
        let commits = Arc::clone(&self.inner.commit_permits).acquire_many_owned(all_permits);
        // Without a majority, pending commits get no answer, and no other member can become the leader.
        let _no_commits = tokio::time::timeout(self.inner.max_election_timeout, commits).await;
        if self.send_command(RaftCommand::TransferLeader(transferee)).is_ok() {
            let mut status = self.status();
            let role_change = status.wait_for(|status| status.role != RaftRole::Leader);
            let _ = tokio::time::timeout(self.inner.max_election_timeout, role_change).await;
        }
    }

    pub fn downgrade(&self) -> WeakStore {
        WeakStore { inner: Arc::downgrade(&self.inner) }
    }

    /// Stops the store. Acknowledged writes are on disk, pending ones fail with [`CommitError::OutcomeUnknown`],
    /// and watches end.
    pub async fn close(self) {
        let inner = Arc::clone(&self.inner);
        drop(self);
        // This fails only while the Tokio runtime shuts down.
        let _ = tokio::task::spawn_blocking(move || inner.stop_threads()).await;
    }

    fn send_command(&self, command: RaftCommand) -> Result<(), mpsc::SendError<RaftCommand>> {
        self.inner.commands.send(command)
    }
}

fn run_writer(writer: DiskWriter) {
    // The Raft thread logs it if this process may not change priorities.
    let _ = thread_priority::prioritize_current_thread();
    let _ = thread_priority::prioritize_io_of_current_thread();
    writer.run();
}

fn spawn_thread(
    name: &str,
    run: impl FnOnce() + Send + 'static,
    dir: &std::path::Path,
) -> Result<JoinHandle<()>, StoreOpenError> {
    let result = std::thread::Builder::new().name(name.into()).spawn(run);
    result.map_err(|source| StoreOpenError::Io { path: dir.to_owned(), source })
}

impl StoreInner {
    fn stop_threads(&self) {
        self.closing.store(true, Ordering::Release);
        let _ = self.commands.send(RaftCommand::Close);
        let threads = std::mem::take(&mut *self.threads.lock());
        if let Some(raft_thread) = threads.raft {
            let _ = raft_thread.join();
        }
        if let Some(writer) = threads.writer {
            writer.thread().unpark();
            let _ = writer.join();
        }
    }
}

impl Drop for StoreInner {
    fn drop(&mut self) {
        // Tells the threads to end, without waiting for them.
        self.closing.store(true, Ordering::Release);
        let _ = self.commands.send(RaftCommand::Close);
    }
}

#[async_trait::async_trait]
impl Kv for Store {
    fn get(&self, key: &str) -> Option<KvRecord> {
        self.inner.keyspace.get(key)
    }

    fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage {
        self.inner.keyspace.list(prefix, after_key, limit)
    }

    fn list_at(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError> {
        self.inner.keyspace.list_at(prefix, after_key, limit, revision)
    }

    fn revision(&self) -> Revision {
        self.inner.keyspace.revision()
    }

    fn space(&self) -> StoreSpace {
        let (used_bytes, own_disk) = (self.inner.keyspace.used_bytes(), self.inner.disk_gauge.get().space);
        let status = self.inner.status.borrow();
        StoreSpace {
            used_bytes,
            quota_bytes: Some(self.inner.quota_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0),
            disk: status.majority_disk_space.unwrap_or(own_disk),
        }
    }

    fn leader_term(&self) -> Option<u64> {
        let status = self.inner.status.borrow();
        status.leading.then_some(status.term)
    }

    async fn confirm_leadership(&self, term: u64) -> bool {
        self.wait_for_leader_lease().await;
        self.leader_term() == Some(term)
    }

    async fn commit(&self, txn: Txn) -> Result<Revision, CommitError> {
        let inner = &self.inner;
        let (size, limit) = (wire::max_encoded_size(&txn), inner.entry_limit);
        if size > limit {
            return Err(CommitError::TooLarge { size, limit });
        }
        {
            let status = inner.status.borrow();
            if status.role != RaftRole::Leader {
                return Err(CommitError::NotLeader);
            }
            if let Some(error) = &status.disk_error {
                return Err(CommitError::Disk(error.message.clone()));
            }
            // An entry that does not fit would stay before all later ones, also before small deletions.
            let is_too_large = inner.disk_gauge.get().max_txn_bytes.is_some_and(|limit| size as u64 > limit);
            match status.majority_disk_space {
                Some(DiskSpace::Unwritable) => return Err(CommitError::Disk(UNWRITABLE_MAJORITY.to_owned())),
                Some(DiskSpace::Stalled) => return Err(CommitError::Stalled),
                Some(DiskSpace::Available) => {}
                _ if is_too_large => return Err(CommitError::Disk(TXN_TOO_LARGE_FOR_RESERVE.to_owned())),
                _ => {}
            }
        }
        let txn = if inner.supported_format.load(Ordering::Relaxed) < txn.required_format() {
            txn.into_format_0(|key| inner.keyspace.get(key))?
        } else {
            txn
        };
        let units = (size / 1024 + 1).min(MAX_PENDING_COMMIT_KIB) as u32;
        let closed = |_| CommitError::Closed;
        let permits = [
            Arc::clone(&inner.commit_permits).acquire_owned().await.map_err(closed)?,
            Arc::clone(&inner.commit_size_permits).acquire_many_owned(units).await.map_err(closed)?,
        ];
        let (reply, response) = oneshot::channel();
        let proposal = Proposal { data: wire::encode_txn(txn), reply, permits };
        self.send_command(RaftCommand::Propose(proposal)).map_err(|_| CommitError::Closed)?;
        response.await.unwrap_or(Err(CommitError::Closed))
    }

    fn watch(&self, prefix: &str, after_revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
        self.inner.keyspace.watch(prefix, after_revision)
    }
}
