//! The backups of a node in a cluster: its tasks, and on the leader also the schedule and the user's commands.

mod commands;
mod connections;
mod downloads;
mod history;
mod locks;
mod maintenance;
pub(crate) mod node_data;
mod runs;
mod settings_section;
pub(crate) mod source;

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use agent_socket::{AutoBackupRequest, AutoBackupResponse, BackupSnapshot, ProgressReporter};
use api_client::ApiClient;
use bytes::Bytes;
use local_volumes::{PeerStream, VolumeCopyService};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Notify};

pub use self::commands::SETTINGS_STORE_KEY;
use self::connections::{LeaderRequest, NodeRequest};
pub use self::runs::read_test_restore_time;
use crate::error::{AutoBackupError, Result};
use crate::node_data::sources::NodeDataSources;
use crate::repository::session::ResticHost;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::settings::BackupSettings;

/// Returns the records of this node's replica whose keys have a prefix.
pub type StoreLister = Box<dyn Fn(&str) -> Vec<store::KvRecord> + Send>;

/// What backups need from the control plane.
#[async_trait::async_trait]
pub trait BackupControlPlane: Send + Sync {
    fn own_name(&self) -> &str;
    fn cluster_id(&self) -> &str;
    fn incarnation(&self) -> u64;
    /// Whether a restored cluster answers at the address of another member.
    async fn is_superseded(&self) -> bool;
    fn leader(&self) -> Option<String>;
    /// The members that did not join with `--no-vote`. The backups contain the cluster's keys, so only these nodes take part.
    fn trusted_nodes(&self) -> Vec<String>;
    /// Returns at once if this node does not lead.
    async fn wait_for_end_of_leadership(&self);
    /// Reads from this node's replica.
    fn read_store(&self, key: &str) -> Option<Bytes>;
    fn create_store_lister(&self) -> StoreLister;
    async fn write_store(&self, key: &str, value: Bytes) -> io::Result<()>;
    /// Returns the state in the format of `kube-config backup`.
    async fn export_state(&self) -> io::Result<Bytes>;
    /// Fails unless a cluster could start from this result of [`Self::export_state`].
    async fn verify_state(&self, state: Vec<u8>) -> io::Result<()>;
    async fn create_administrator_client(&self) -> io::Result<ApiClient>;
    /// The other node passes the authenticated stream to [`BackupService::serve_node`].
    async fn connect(&self, node: &str) -> io::Result<Box<dyn PeerStream>>;
}

pub struct BackupService {
    cluster: Box<dyn BackupControlPlane>,
    host: ResticHost,
    pub(crate) sources: NodeDataSources,
    volumes: Arc<VolumeCopyService>,
    /// The leader holds it while any node uses the repository, so a restore never meets the pruning.
    repository_lock: Mutex<()>,
    /// Ends backups and checks. They can take days, and a restore or a new target must not wait for them.
    interruption: Notify,
    /// True after the object ClusterSettings has set a target, whose first backup begins without a delay.
    has_new_target: AtomicBool,
    /// The settings of a command that waits for their publication. The command has opened their target.
    checked_settings: parking_lot::Mutex<Weak<BackupSettings>>,
}

impl BackupService {
    pub fn new(
        cluster: Box<dyn BackupControlPlane>,
        host: ResticHost,
        sources: NodeDataSources,
        volumes: Arc<VolumeCopyService>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            host,
            sources,
            volumes,
            repository_lock: Mutex::default(),
            interruption: Notify::new(),
            has_new_target: AtomicBool::new(false),
            checked_settings: parking_lot::Mutex::default(),
        })
    }

    /// Only the leader's answer is current.
    pub fn is_enabled(&self) -> bool {
        self.cluster.read_store(SETTINGS_STORE_KEY).is_some()
    }

    pub async fn run_command(
        &self,
        request: AutoBackupRequest,
        progress: &ProgressReporter,
    ) -> Result<AutoBackupResponse> {
        let saves_data = matches!(request, AutoBackupRequest::Run);
        let command = self.ask_leader(LeaderRequest::Command(request), progress);
        if saves_data { self.with_progress(progress, command).await } else { command.await }
    }

    /// Interrupts a running backup. The oldest backup comes first.
    pub(crate) async fn list_for_restore(&self, progress: &ProgressReporter) -> Result<Vec<BackupSnapshot>> {
        self.ask_leader(LeaderRequest::ListForRestore, progress).await
    }

    /// Lets a restored cluster reach its backups as this node has reached them. Does nothing the second time.
    pub(crate) async fn continue_after_restore(
        &self,
        key: RecoveryKey,
        state: &BackupSnapshot,
    ) -> Result<()> {
        self.ask_leader(
            LeaderRequest::ContinueAfterRestore { key, state_saved_at: state.time },
            &ProgressReporter::silent(),
        )
        .await
    }

    async fn ask_leader<T: DeserializeOwned>(
        &self,
        request: LeaderRequest,
        progress: &ProgressReporter,
    ) -> Result<T> {
        let leader = self.cluster.leader().ok_or(AutoBackupError::NoLeader)?;
        self.ask_node(&leader, NodeRequest::ForLeader(request), progress).await
    }
}
