//! Connects [`UpdateDirector`] to this node's replica, clock, list of problems and backups. While automatic updates are
//! off, the task only waits for a change of one key in the replica, and of its own Node.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::{AutoBackupRequest, ProblemList, ProgressReporter};
use anyhow::{Context, Result, anyhow, ensure};
use api_client::ApiClient;
use auto_backup::BackupService;
use bramble_control_plane::keys::administrator_access::AdministratorAccess;
use bramble_control_plane::recovery::state_backup::{StateFetcher, decode_backup};
use bramble_control_plane::recovery::state_copies::StateCopies;
use bramble_control_plane::state::system_clock::TIMESYNC_FLAG_FILE;
use cluster::raft_status::RaftStatus;
use jiff::Timestamp;
use machine_monitor::MachineReport;
use problem_finder::ProblemFinder;
use problem_kinds::FaultRegistry;
use store::{Kv, run_while_leading, wait_for_change};
use tokio::sync::watch;
use update_bundle::TrustedKeys;
use upgrade::manual::direct_manual_upgrades;
use upgrade::window::{
    HostError, UPDATE_WINDOW_STORE_KEY, UpdateBackup, UpdateDirector, UpdateHost, UpdateWindowError,
    UpdateWindowRecord, failing_window_fault, invalid_record_fault, list_all_problems,
};

use crate::config::AgentConfig;

/// A step can fail briefly after a change of the leader.
const STEP_FAULT_DELAY: Duration = Duration::from_secs(10 * 60);

pub struct UpdateWindowTask {
    pub config: Arc<AgentConfig>,
    pub node_name: String,
    pub node_client: ApiClient,
    pub access: AdministratorAccess,
    pub raft_status: watch::Receiver<RaftStatus>,
    pub problems: ProblemFinder,
    pub faults: FaultRegistry,
    pub backups: Arc<BackupService>,
    pub state_fetcher: StateFetcher,
    pub state_copies: StateCopies,
}

fn read_record(kv: &dyn Kv) -> Result<UpdateWindowRecord, UpdateWindowError> {
    let record =
        kv.get(UPDATE_WINDOW_STORE_KEY).map(|stored| UpdateWindowRecord::from_stored_value(&stored.value));
    Ok(record.transpose()?.unwrap_or_default())
}

impl UpdateWindowTask {
    pub async fn run(self) {
        let automatic_updates =
            run_while_leading(self.state_fetcher.store.status(), || self.direct_updates());
        tokio::join!(automatic_updates, direct_manual_upgrades(&self, self.node_client.clone()));
    }

    async fn direct_updates(&self) {
        let kv = &self.access.cluster_keys.kv;
        let fault_kv = kv.clone();
        let _finder = self.faults.add_finder(move || match read_record(&fault_kv) {
            Ok(record) => Vec::from_iter(record.find_fault(Timestamp::now())),
            Err(error) => vec![invalid_record_fault(sys::format_error_chain(&error))],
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
            step_faults
                .set(result.err().map(|error: anyhow::Error| failing_window_fault(format!("{error:#}"))));
            let revision = kv.revision();
            let record = read_record(kv).unwrap_or_default();
            let next_step_at =
                record.next_step_delay(&before, self.now()).map(|delay| tokio::time::Instant::now() + delay);
            tokio::select! {
                () = wait_for_change(kv, UPDATE_WINDOW_STORE_KEY, revision) => {}
                () = sys::sleep_until_deadline(next_step_at) => {}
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

    async fn load_index_and_keys(&self, setting: Option<String>) -> Result<(String, TrustedKeys), HostError> {
        let load = || {
            let index = upgrade::select_update_index(setting, Path::new("/"))?;
            let index = index.context("it has no update index; set the window again with --index ADDRESS")?;
            let keys = TrustedKeys::load_directory(Path::new(upgrade::UPDATE_KEYS_DIRECTORY));
            anyhow::Ok((index, keys.context("it needs the public key of the updates")?))
        };
        Ok(sys::run_blocking(load)
            .await
            .map_err(|error| anyhow!("{} leads, but {error:#}", self.node_name))?)
    }

    async fn list_problems(&self) -> ProblemList {
        list_all_problems(|| self.problems.list()).await
    }

    async fn create_client(&self) -> Result<ApiClient, HostError> {
        self.access.create_client().await.map_err(Into::into)
    }

    async fn back_up(&self) -> Result<UpdateBackup, HostError> {
        let progress = ProgressReporter::silent();
        let backup = async {
            // The leader is asked, because this node may have no replica with the settings.
            if self.backups.run_command(AutoBackupRequest::Status, &progress).await?.into_status().is_none() {
                return self.copy_state().await.map(|()| UpdateBackup::StateOnly);
            }
            self.backups.run_command(AutoBackupRequest::Run, &progress).await?;
            Ok(UpdateBackup::StateAndVolumes)
        };
        backup.await.map_err(Into::into)
    }

    async fn back_up_state(&self) -> Result<(), HostError> {
        self.copy_state().await.map_err(Into::into)
    }

    fn report_progress(&self, message: &str) {
        tracing::info!(progress = message, "directing update");
    }
}
