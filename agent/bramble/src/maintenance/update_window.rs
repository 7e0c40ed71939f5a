//! Connects [`upgrade::window`] to the leader's replica, clock, list of problems and backups. While automatic updates are
//! off, the task only waits for a change of one key in the replica.

use std::future::pending;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::{AutoBackupRequest, ProblemList, ProgressReporter};
use anyhow::{Context, Result, ensure};
use auto_backup::BackupService;
use bramble_control_plane::keys::administrator_access::AdministratorAccess;
use bramble_control_plane::recovery::state_backup::{StateFetcher, decode_backup};
use bramble_control_plane::recovery::state_copies::StateCopies;
use bramble_control_plane::state::system_clock::TIMESYNC_FLAG_FILE;
use cluster::raft_status::RaftStatus;
use dashboard::ProblemFinder;
use jiff::Timestamp;
use machine_monitor::{MachineReport, ObjectFault, ObjectFaultRegistry};
use store::Kv;
use tokio::sync::watch;
use tokio::time::sleep;
use update_bundle::TrustedKeys;
use upgrade::window::{
    UPDATE_WINDOW_STORE_KEY, UpdateBackup, UpdateDirector, UpdateHost, UpdateOutcome, UpdateResult,
    UpdateWindowError, UpdateWindowRecord,
};

use super::store_waits::{run_while_leading, wait_for_change};
use crate::config::AgentConfig;

/// A timer until the window would miss that a time server sets the clock.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RUNNING_STEP_INTERVAL: Duration = Duration::from_secs(10);
/// Each attempt to begin an update requests the update index.
const RETRY_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// On a slow board, the first lists of the API take longer than one call waits for them.
const PROBLEM_LIST_ATTEMPTS: u32 = 10;
/// A step can fail briefly after a change of the leader.
const STEP_FAULT_DELAY: Duration = Duration::from_secs(10 * 60);

pub struct UpdateWindowTask {
    pub config: Arc<AgentConfig>,
    pub node_name: String,
    pub access: AdministratorAccess,
    pub raft_status: watch::Receiver<RaftStatus>,
    pub problems: ProblemFinder,
    pub faults: ObjectFaultRegistry,
    pub backups: Arc<BackupService>,
    pub state_fetcher: StateFetcher,
    pub state_copies: StateCopies,
}

fn read_record(kv: &dyn Kv) -> Result<UpdateWindowRecord, UpdateWindowError> {
    let record =
        kv.get(UPDATE_WINDOW_STORE_KEY).map(|stored| UpdateWindowRecord::from_stored_value(&stored.value));
    Ok(record.transpose()?.unwrap_or_default())
}

/// Returns the last automatic update if it has succeeded within the last three days. A failure reaches the owner as a problem.
pub fn read_installed_update(kv: &dyn Kv) -> Option<UpdateResult> {
    read_record(kv).ok()?.state.last_result.filter(|result| {
        result.outcome == UpdateOutcome::Installed
            && Timestamp::now().duration_since(result.time).as_hours() < 72
    })
}

fn describe_error(error: anyhow::Error) -> ObjectFault {
    ObjectFault {
        reason: "UpdateWindowFailing".to_owned(),
        explanation: "Automatic updates do not work, because the leader cannot read or store their state."
            .to_owned(),
        next_step:
            "Run `kube-config upgrade --window`, and read the leader's log with `journalctl -u bramble`."
                .to_owned(),
        detail: format!("{error:#}"),
        update_impact: machine_monitor::UpdateImpact::Harmless,
        ..ObjectFault::default()
    }
}

impl UpdateWindowTask {
    pub async fn run(self) {
        run_while_leading(self.state_fetcher.store.status(), || self.direct_updates()).await;
    }

    async fn direct_updates(&self) {
        let kv = &self.access.cluster_keys.kv;
        let fault_kv = kv.clone();
        let _finder = self.faults.add_finder(move || match read_record(&fault_kv) {
            Ok(record) => Vec::from_iter(record.find_fault(Timestamp::now())),
            Err(error) => vec![describe_error(error.into())],
        });
        let step_faults = self.faults.add_reporter(STEP_FAULT_DELAY);
        let mut director = UpdateDirector::new(self);
        loop {
            let before = read_record(kv).unwrap_or_default();
            let mut result = Ok(());
            if before.needs_step(self.now()) {
                result = async { Ok(director.run_step(&self.access.create_client().await?).await?) }.await;
            }
            if let Err(error) = &result {
                tracing::warn!(error = format_args!("{error:#}"), "cannot continue automatic update");
            }
            step_faults.set(result.err().map(describe_error));
            let revision = kv.revision();
            let record = read_record(kv).unwrap_or_default();
            let wait_for_next_step = async {
                if record.settings != before.settings || record.state.running.is_some() {
                    sleep(RUNNING_STEP_INTERVAL).await;
                } else if record.is_off() {
                    pending::<()>().await;
                } else {
                    sleep(if record.needs_step(self.now()) { RETRY_INTERVAL } else { CLOCK_CHECK_INTERVAL })
                        .await;
                }
            };
            tokio::select! {
                () = wait_for_change(kv, UPDATE_WINDOW_STORE_KEY, revision) => {}
                () = wait_for_next_step => {}
            }
        }
    }

    async fn copy_state(&self) -> Result<()> {
        ensure!(
            self.config.state_copies.is_enabled(),
            "nightly backups are not set up, and state_copies is off in config.toml of {}",
            self.node_name
        );
        let bytes =
            self.state_fetcher.fetch_if_changed(None).await?.context("the leader has sent no state")?;
        let revision = decode_backup(bytes.clone()).await?.0.manifest.revision;
        let (copies, count) = (self.state_copies.clone(), self.config.state_copies.count);
        sys::run_blocking(move || copies.add(&bytes, revision, count)).await
    }
}

impl UpdateHost for UpdateWindowTask {
    fn node_name(&self) -> &str {
        &self.node_name
    }

    fn voters(&self) -> Vec<String> {
        self.raft_status.borrow().voters.clone()
    }

    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn monotonic_now(&self) -> Instant {
        Instant::now()
    }

    /// One answer of a time server since the boot is exact enough. The kernel's flag covers other NTP clients.
    async fn is_clock_set(&self) -> bool {
        let data_dir = self.config.data_dir.clone();
        sys::run_blocking(move || {
            Path::new(TIMESYNC_FLAG_FILE).exists()
                || MachineReport::read(Path::new("/"), &data_dir).is_clock_synchronized == Some(true)
        })
        .await
    }

    async fn load_index_and_keys(&self, setting: Option<String>) -> Result<(String, TrustedKeys), String> {
        let load = || {
            let index = upgrade::select_update_index(setting, Path::new("/"))?;
            let index = index.context("it has no update index; set the window again with --index ADDRESS")?;
            let keys = TrustedKeys::load_directory(Path::new(upgrade::UPDATE_KEYS_DIRECTORY));
            anyhow::Ok((index, keys.context("it needs the public key of the updates")?))
        };
        sys::run_blocking(load).await.map_err(|error| format!("{} leads, but {error:#}", self.node_name))
    }

    async fn list_problems(&self) -> ProblemList {
        let mut list = ProblemList::default();
        for _ in 0..PROBLEM_LIST_ATTEMPTS {
            list = self.problems.list().await;
            if list.is_complete {
                break;
            }
        }
        list
    }

    async fn back_up(&self) -> Result<UpdateBackup, String> {
        let result = if self.backups.is_enabled() {
            let result = self.backups.run_command(AutoBackupRequest::Run, &ProgressReporter::silent()).await;
            result.map(|_| UpdateBackup::StateAndVolumes).map_err(Into::into)
        } else {
            self.copy_state().await.map(|()| UpdateBackup::StateOnly)
        };
        result.map_err(|error| format!("{error:#}"))
    }

    fn report_progress(&self, message: &str) {
        tracing::info!(progress = message, "directing automatic update");
    }
}
