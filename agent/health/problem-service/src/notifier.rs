//! Connects the state machines of the crate `notifications` to this node's replica, the ledger and the other
//! nodes. While notifications are off, it only waits for a change of one key in the replica.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::ListedProblem;
use axum::routing::get;
use axum::{Json, Router};
use bramble_control_plane::peers::member_client::MemberClient;
use cluster::raft_status::RaftStatus;
use futures::future::join_all;
use notifications::{
    DeliveryError, Notification, NotificationDestination, NotificationRecord, NotificationSettings,
    OutageNotifier, OutageReport, ProblemNotifier, SETTINGS_STORE_KEY, SecretUrl, StoredNotificationRecord,
    send_heartbeat, send_notification,
};
use parking_lot::Mutex;
use problem_kinds::{
    FaultRegistry, ObjectFault, OwnerInput, ProblemKind, Remedy, RemedyCommand, problem_clock_speed,
    scale_problem_delay,
};
use store::{Kv, StoreStatus, run_while_leading, wait_for_change};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use upgrade::window::{UPDATE_WINDOW_STORE_KEY, UpdateResult, UpdateWindowRecord};

use super::ledger::LedgerService;
use super::store_records::{read_record, write_record};

/// The path on the kubelet's port.
const OUTAGE_REPORT_PATH: &str = "/machine/outage";
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// For the report of another node.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Leaves out the texts of libraries, which can quote a server's certificate. Users see faults without signing in.
fn describe_failure(
    kind: ProblemKind,
    summary: &str,
    set_url: RemedyCommand,
    error: &DeliveryError,
) -> ObjectFault {
    let cause = match error {
        DeliveryError::Connection(_) => "the connection to the server has failed".to_owned(),
        error => error.to_string(),
    };
    let remedy = Remedy::new()
        .advise("Check the internet connection and the server")
        .run("If the URL has changed, set the new URL", set_url);
    ObjectFault::of_cluster(kind).with_explanation(format!("{summary}: {cause}.")).with_remedy(remedy)
}

fn set_url_command() -> RemedyCommand {
    RemedyCommand::new("kube-config notify").input(OwnerInput::NotificationUrl)
}

fn delivery_fault(error: &DeliveryError) -> ObjectFault {
    describe_failure(
        ProblemKind::NotificationsFailing,
        "Notifications cannot be sent",
        set_url_command(),
        error,
    )
}

fn heartbeat_fault(error: &DeliveryError) -> ObjectFault {
    let set_url = RemedyCommand::new("kube-config notify --heartbeat").input(OwnerInput::HeartbeatUrl);
    describe_failure(ProblemKind::HeartbeatFailing, "The heartbeat cannot be sent", set_url, error)
}

fn settings_fault() -> ObjectFault {
    ObjectFault::of_cluster(ProblemKind::NotificationSettingsInvalid)
        .with_explanation(
            "The Secret kube-system/bramble-notifications is invalid, so notifications are off.",
        )
        .with_remedy(Remedy::new().run("Set the URL again", set_url_command()))
}

/// Whether the problem says that messages or heartbeats are not sent.
pub fn is_notifier_problem(problem: &ListedProblem) -> bool {
    use ProblemKind::{HeartbeatFailing, NotificationSettingsInvalid, NotificationsFailing};
    let kind = ProblemKind::from_reason(&problem.key.reason);
    !problem.is_unconfirmed
        && matches!(kind, Some(HeartbeatFailing | NotificationSettingsInvalid | NotificationsFailing))
}

/// What this node answers when another node finds no leader. Clones share it.
#[derive(Clone, Default)]
pub struct OwnOutageReport(Arc<Mutex<OutageReport>>);

impl OwnOutageReport {
    pub fn into_router(self) -> Router {
        Router::new().route(OUTAGE_REPORT_PATH, get(move || std::future::ready(Json(*self.0.lock()))))
    }
}

pub struct NotifierTask {
    /// The replica with readable Secrets.
    pub kv: Arc<dyn Kv>,
    pub store_status: watch::Receiver<StoreStatus>,
    pub raft_status: watch::Receiver<RaftStatus>,
    pub ledger: LedgerService,
    pub members: MemberClient,
    pub faults: FaultRegistry,
    pub own_report: OwnOutageReport,
    /// While this node has reported an outage but not its end, the file has the id of the destination.
    pub outage_file: PathBuf,
    pub clock_origin: Instant,
}

impl NotifierTask {
    pub async fn run(self) {
        loop {
            let revision = self.kv.revision();
            let stored = self.kv.get(SETTINGS_STORE_KEY);
            let run_with_settings = async {
                if let Some(stored) = stored {
                    let secret = serde_json::from_slice(&stored.value).ok();
                    let settings: Option<NotificationSettings> =
                        secret.as_ref().and_then(cluster_settings::parse_settings_secret);
                    let destination = settings.as_ref().and_then(|settings| settings.destination.as_ref());
                    let lead = run_while_leading(self.store_status.clone(), || {
                        self.run_as_leader(settings.as_ref())
                    });
                    tokio::select! {
                        _ = async { tokio::join!(lead, self.report_outages(destination)) } => {}
                        () = self.wait_for_decryption(&stored.value), if settings.is_none() => return,
                    }
                } else if self.kv.get(StoredNotificationRecord::STORE_KEY).is_some() {
                    // This succeeds only on the leader.
                    self.write_record(None).await;
                }
                pending().await
            };
            tokio::select! {
                () = wait_for_change(&*self.kv, SETTINGS_STORE_KEY, revision) => {}
                () = run_with_settings => {}
            }
            *self.own_report.0.lock() = OutageReport::default();
        }
    }

    /// The Secret becomes readable without a new revision when the node gets its lost storage keys back.
    async fn wait_for_decryption(&self, unreadable: &[u8]) {
        while self.kv.get(SETTINGS_STORE_KEY).is_some_and(|stored| stored.value[..] == *unreadable) {
            sleep(scale_problem_delay(POLL_INTERVAL)).await;
        }
    }

    /// `settings` is `None` if the Secret is invalid.
    async fn run_as_leader(&self, settings: Option<&NotificationSettings>) {
        let reporter = self.faults.add_reporter(Duration::ZERO);
        match settings {
            Some(NotificationSettings { destination, heartbeat, .. }) => {
                let problems = self.report_problems(destination.as_ref());
                tokio::join!(problems, self.send_heartbeats(heartbeat.as_ref()));
            }
            None => reporter.set([settings_fault()]),
        }
        pending().await
    }

    async fn report_problems(&self, destination: Option<&NotificationDestination>) {
        let Some(destination) = destination else { return };
        let stored = read_record::<StoredNotificationRecord>(&*self.kv, StoredNotificationRecord::STORE_KEY);
        let record = stored.filter(|stored| stored.destination == destination.id).map(|stored| stored.record);
        if record.is_none() {
            self.write_record(Some((destination, &NotificationRecord::default()))).await;
        }
        let mut notifier = ProblemNotifier::new(record.unwrap_or_default(), self.now());
        let reporter = self.faults.add_reporter(Duration::ZERO);
        loop {
            if let Some(update) = read_installed_update(&*self.kv) {
                notifier.observe_update(update.time.as_second(), &update.message);
            }
            let filter = self.ledger.read_message_filter();
            let notification =
                self.ledger.with_ledger(|ledger| notifier.observe(ledger, &filter, self.now()));
            if let Some(notification) = notification.flatten() {
                let result = deliver(destination, &notification).await;
                notifier.record_delivery(result.is_ok(), self.now());
                reporter.set(result.as_ref().err().map(delivery_fault));
                if let Err(DeliveryError::RateLimited { retry_after }) = result {
                    notifier.postpone_until(self.now() + retry_after);
                }
            } else if !notifier.has_waiting_changes() {
                reporter.set([]);
            }
            if let Some(record) = notifier.unsaved_record()
                && self.write_record(Some((destination, record))).await
            {
                notifier.mark_saved();
            }
            sleep(scale_problem_delay(POLL_INTERVAL)).await;
        }
    }

    /// Stores or deletes the record, and returns whether that succeeded. Such a write also follows each change of the
    /// destination: a node that restarts without a leader applies only the writes that are followed by another.
    async fn write_record(&self, record: Option<(&NotificationDestination, &NotificationRecord)>) -> bool {
        let stored = record.map(|(destination, record)| StoredNotificationRecord {
            destination: destination.id,
            record: record.clone(),
        });
        write_record(&*self.kv, StoredNotificationRecord::STORE_KEY, stored).await
    }

    /// The time of the state machines. Tests with nodes make it run faster.
    fn now(&self) -> Duration {
        self.clock_origin.elapsed() * problem_clock_speed()
    }

    async fn send_heartbeats(&self, url: Option<&SecretUrl>) {
        let Some(url) = url else { return };
        let reporter = self.faults.add_reporter(Duration::ZERO);
        loop {
            let (result, ()) =
                tokio::join!(send_heartbeat(url), sleep(scale_problem_delay(HEARTBEAT_INTERVAL)));
            reporter.set(result.as_ref().err().map(heartbeat_fault));
        }
    }

    async fn report_outages(&self, destination: Option<&NotificationDestination>) {
        let Some(destination) = destination else { return };
        let file = self.outage_file.clone();
        let saved_id = sys::run_blocking(move || state_file::load_json::<Option<u32>>(&file)).await;
        let mut is_saved_as_announced = saved_id.ok().flatten().flatten() == Some(destination.id);
        let mut notifier =
            OutageNotifier::new(self.members.own_name.clone(), is_saved_as_announced, self.now());
        loop {
            let RaftStatus { leader, voters, .. } = self.raft_status.borrow().clone();
            let mut notification = notifier.observe(leader.is_some(), self.now());
            let can_send = self.is_in_raft_group();
            if can_send && notifier.needs_reports() {
                notification = notifier.decide(&self.fetch_outage_reports().await, &voters);
            }
            if let Some(notification) = notification {
                let result = deliver(destination, &notification).await;
                notifier.record_delivery(result.is_ok(), self.now());
            }
            let report = OutageReport { can_send, ..notifier.report() };
            *self.own_report.0.lock() = report;
            if report.has_announced != is_saved_as_announced {
                is_saved_as_announced = report.has_announced;
                let (file, id) = (self.outage_file.clone(), report.has_announced.then_some(destination.id));
                if let Err(error) = sys::run_blocking(move || state_file::save_json(&file, &id, 0o600)).await
                {
                    tracing::warn!(%error, "cannot save that outage was reported");
                }
            }
            sleep(scale_problem_delay(POLL_INTERVAL)).await;
        }
    }

    /// The replica of a former voter is no longer updated, so its URL may have been removed since.
    fn is_in_raft_group(&self) -> bool {
        let status = self.store_status.borrow();
        status.voters.contains(&status.id) || status.learners.contains(&status.id)
    }

    async fn fetch_outage_reports(&self) -> BTreeMap<String, OutageReport> {
        let fetch = |node: String| async move {
            let report = timeout(PEER_TIMEOUT, self.members.get_report(&node, OUTAGE_REPORT_PATH)).await;
            Some((node, report.ok()?.ok()?))
        };
        join_all(self.members.other_nodes().into_iter().map(fetch)).await.into_iter().flatten().collect()
    }
}

fn read_installed_update(kv: &dyn Kv) -> Option<UpdateResult> {
    let record = UpdateWindowRecord::from_stored_value(&kv.get(UPDATE_WINDOW_STORE_KEY)?.value);
    record.ok()?.into_recent_success(jiff::Timestamp::now())
}

async fn deliver(
    destination: &NotificationDestination,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    let result = send_notification(&destination.url, destination.format, notification).await;
    match &result {
        Ok(()) => tracing::info!("sent notification"),
        Err(error) => tracing::warn!(%error, "cannot send notification"),
    }
    result
}
