//! Runs the [`ProblemLedger`] while this node leads, and gives every node the leader's report.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::ControlPlane;
use bramble_control_plane::health::node_health::NodeHealth;
use bramble_control_plane::peers::member_client::MemberClient;
use cluster::raft_status::RaftStatus;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use notifications::{MessageFilter, SETTINGS_STORE_KEY, StoredNotificationRecord};
use parking_lot::Mutex;
use problem_finder::{ClusterObservation, ProblemFinder};
use problem_kinds::scale_problem_delay;
use problem_ledger::{ClockReading, ClusterFact, LedgerReport, ProblemLedger};
use store::{Kv, Store, run_while_leading};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::down_times::DownTimes;
use super::store_records::{read_record, write_record};

const RECORD_STORE_KEY: &str = "/bramble/problems";
const NODE_KEY_PREFIX: &str = "/registry/core/nodes/";
/// The paths on the kubelet's port.
const REPORT_PATH: &str = "/machine/ledger";
const LEADERLESS_TIME_PATH: &str = "/machine/leaderless-time";
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// Each list of problems costs a TLS handshake with each node.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while only the history needs the list. After 75 s, the watches would stop and have to list everything again.
const RELAXED_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Lets the API and the controllers of a new leader start before the lists of the ledger compete with them.
const START_DELAY: Duration = Duration::from_secs(10);
/// A time without a leader that has ended earlier than this belongs to an earlier election.
const RECENT_ELECTION: Duration = Duration::from_secs(10);

/// It is cheap to clone.
#[derive(Clone)]
pub struct LedgerService {
    store: Store,
    members: MemberClient,
    node_health: NodeHealth,
    raft_status: watch::Receiver<RaftStatus>,
    clock_origin: Instant,
    state: Arc<Mutex<LedgerServiceState>>,
}

#[derive(Default)]
struct LedgerServiceState {
    /// Exists while this node leads.
    ledger: Option<ProblemLedger>,
    leader_lost_at: Option<Instant>,
    leader_found_at: Option<Instant>,
}

/// Drops the ledger at the end of the leadership.
struct LedgerGuard<'a>(&'a LedgerService);

impl Drop for LedgerGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().ledger = None;
    }
}

impl LedgerService {
    pub fn new(plane: &ControlPlane, raft_status: &watch::Receiver<RaftStatus>) -> Self {
        Self {
            store: plane.store.clone(),
            members: plane.members.clone(),
            node_health: plane.node_health.clone(),
            raft_status: raft_status.clone(),
            clock_origin: Instant::now(),
            state: Arc::default(),
        }
    }

    pub fn router(&self) -> Router {
        let (for_report, for_time) = (self.clone(), self.clone());
        Router::new()
            .route(REPORT_PATH, get(move || std::future::ready(Json(for_report.own_report().shortened()))))
            .route(
                LEADERLESS_TIME_PATH,
                get(move || std::future::ready(Json(for_time.own_leaderless_time()))),
            )
    }

    /// Without an answer of the leader, the report comes from this node's replica, so that sent problems stay listed.
    pub async fn fetch_report(self) -> LedgerReport {
        let leader = self.raft_status.borrow().leader.clone();
        if let Some(leader) = leader.filter(|leader| *leader != self.members.own_name)
            && let Ok(Ok(report)) = timeout(PEER_TIMEOUT, self.members.get_report(&leader, REPORT_PATH)).await
        {
            return report;
        }
        self.own_report()
    }

    /// Returns `None` if this node does not lead.
    pub(super) fn with_ledger<T>(&self, access: impl FnOnce(&mut ProblemLedger) -> T) -> Option<T> {
        self.state.lock().ledger.as_mut().map(access)
    }

    pub(super) fn read_message_filter(&self) -> MessageFilter {
        let settings = self.store.get(cluster_settings::OBJECT_STORE_KEY);
        settings.map(|stored| MessageFilter::parse(&stored.value)).unwrap_or_default()
    }

    pub async fn run(self, finder: ProblemFinder) {
        let lead = run_while_leading(self.store.status(), || self.follow_problems(&finder));
        tokio::join!(lead, self.measure_leaderless_times());
    }

    fn own_report(&self) -> LedgerReport {
        let report_now = |ledger: &mut ProblemLedger| ledger.report(self.clock_origin.elapsed());
        let mut report = self.with_ledger(report_now).unwrap_or_else(|| report_now(&mut self.load_ledger()));
        report.muted_ids = self.read_message_filter().mutes;
        report.restore_proved_at =
            auto_backup::read_test_restore_time(|key| self.store.get(key).map(|stored| stored.value));
        // A node without a replica has no objects, and knows nothing of the backups.
        report.are_backups_off = self.store.get(cluster_settings::OBJECT_STORE_KEY).is_some()
            && self.store.get(auto_backup::SETTINGS_STORE_KEY).is_none();
        report
    }

    fn load_ledger(&self) -> ProblemLedger {
        ProblemLedger::new(
            read_record(&self.store, RECORD_STORE_KEY).unwrap_or_default(),
            self.read_clock(false),
        )
    }

    fn read_clock(&self, is_synchronized: bool) -> ClockReading {
        ClockReading {
            monotonic: self.clock_origin.elapsed(),
            unix_seconds: sys::unix_now(),
            is_synchronized,
        }
    }

    async fn follow_problems(&self, finder: &ProblemFinder) {
        let mut ledger = self.load_ledger();
        if let Some(StoredNotificationRecord { record, .. }) =
            read_record(&self.store, StoredNotificationRecord::STORE_KEY)
        {
            record.into_announced_problems().for_each(|problem| ledger.adopt(problem));
        }
        self.state.lock().ledger = Some(ledger);
        let _guard = LedgerGuard(self);
        let leaderless_time = self.fetch_leaderless_time().await;
        self.with_ledger(|ledger| ledger.record_time_without_leader(leaderless_time));
        sleep(scale_problem_delay(START_DELAY)).await;
        let mut down_times = DownTimes::new(finder.watcher.subscribe().0, self.node_health.clone());
        loop {
            let ClusterObservation { mut list, mut facts, is_clock_synchronized } =
                finder.observe(&self.own_report()).await;
            list.down_times = down_times.measure();
            facts.push(ClusterFact::Incarnation(self.members.roster.incarnation()));
            let nodes = self.store.list(NODE_KEY_PREFIX, None, 0).records;
            facts.extend(
                nodes.iter().filter_map(|stored| find_version(serde_json::from_slice(&stored.value).ok()?)),
            );
            let unsaved_record = self.with_ledger(|ledger| {
                ledger.observe(&list, &facts, self.read_clock(is_clock_synchronized));
                ledger.unsaved_record().cloned()
            });
            if let Some(record) = unsaved_record.flatten()
                && write_record(&self.store, RECORD_STORE_KEY, Some(record)).await
            {
                self.with_ledger(ProblemLedger::mark_saved);
            }
            let has_notifications = self.store.get(SETTINGS_STORE_KEY).is_some();
            down_times
                .wait_for_next_poll(if has_notifications { POLL_INTERVAL } else { RELAXED_POLL_INTERVAL })
                .await;
        }
    }

    async fn measure_leaderless_times(&self) {
        let mut status = self.raft_status.clone();
        while status.wait_for(|status| status.leader.is_none()).await.is_ok() {
            {
                let mut state = self.state.lock();
                (state.leader_lost_at, state.leader_found_at) = (Some(Instant::now()), None);
            }
            if status.wait_for(|status| status.leader.is_some()).await.is_err() {
                return;
            }
            self.state.lock().leader_found_at = Some(Instant::now());
        }
    }

    /// How long this node has found no leader before the current election.
    fn own_leaderless_time(&self) -> Duration {
        let state = self.state.lock();
        let found_at = state.leader_found_at.unwrap_or_else(Instant::now);
        let lost_at = state.leader_lost_at.filter(|_| found_at.elapsed() < RECENT_ELECTION);
        lost_at.map(|lost_at| found_at - lost_at).unwrap_or_default()
    }

    /// The other voters are asked, because the new leader may have been off during the outage.
    async fn fetch_leaderless_time(&self) -> Duration {
        let voters = self.raft_status.borrow().voters.clone();
        let mut nodes = self.members.other_nodes();
        nodes.retain(|node| voters.contains(node));
        let fetch = |node: String| async move {
            timeout(PEER_TIMEOUT, self.members.get_report::<Duration>(&node, LEADERLESS_TIME_PATH))
                .await
                .ok()?
                .ok()
        };
        join_all(nodes.into_iter().map(fetch))
            .await
            .into_iter()
            .flatten()
            .fold(self.own_leaderless_time(), Duration::max)
    }
}

/// Returns the version of the node's card, or of its agent if it runs on another system.
fn find_version(node: Node) -> Option<ClusterFact> {
    let runtime = &node.status.as_ref()?.node_info.as_ref()?.container_runtime_version;
    let version = upgrade::card_version(&node).or(runtime.strip_prefix("bramble://"))?.to_owned();
    Some(ClusterFact::NodeVersion { node: node.metadata.name?, version })
}
