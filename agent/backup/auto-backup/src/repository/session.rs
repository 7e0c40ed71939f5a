//! Prepares a thread in which restic runs, and connects restic to a repository on this or another node.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use agent_socket::{BackupSnapshot, ProgressReporter};
use futures::StreamExt;
use local_volumes::PeerStream;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::directory::RepositoryDirectory;
use super::process::{EvictionLimit, ResticSession, SessionConfig};
use super::rest_server::serve_repository;
use crate::error::{AutoBackupError, Result, io_error};
use crate::rules::location::RepositoryPath;
use crate::rules::recovery_key::{REPOSITORY_VARIABLE, RecoveryKey};

/// Held until restic has ended. It is static, because the thread of a session can outlast the services of a node.
static SESSION_LOCK: Mutex<()> = Mutex::const_new(());

/// Reaches the node that has the repository.
#[async_trait::async_trait]
pub(crate) trait RepositoryNode: Sync {
    /// Returns a stream on which that node speaks the REST protocol.
    async fn connect(&self, location: &RepositoryPath) -> Result<Box<dyn PeerStream>>;
}

/// The settings of the node on which restic runs.
#[derive(Clone)]
pub struct ResticHost {
    pub run_dir: PathBuf,
    pub data_dir: PathBuf,
    pub cgroup_root: String,
    pub memory_threshold: EvictionLimit,
    /// The cgroup of all pods, unless the settings forbid the compression of their memory.
    pub compressible_cgroup: Option<&'static str>,
}

#[async_trait::async_trait]
impl RepositoryNode for ResticHost {
    async fn connect(&self, location: &RepositoryPath) -> Result<Box<dyn PeerStream>> {
        let directory = RepositoryDirectory::open(location.clone(), &self.data_dir).await?;
        let (client, server) = tokio::io::duplex(64 << 10);
        sys::spawn_boxed(serve_repository(Box::new(server), Arc::new(directory)));
        Ok(Box::new(client))
    }
}

pub(crate) async fn wait_until_restic_has_ended() {
    drop(SESSION_LOCK.lock().await);
}

impl ResticHost {
    /// Lists the backups without a cluster. The oldest comes first.
    pub async fn list_snapshots(
        &self,
        key: &RecoveryKey,
        progress: &ProgressReporter,
    ) -> Result<Vec<BackupSnapshot>> {
        Ok(self
            .run_session(key, "bramble", self, ResticSession::list_snapshots)
            .await?
            .into_snapshots(progress))
    }

    /// Returns a backup of the state in the format of `kube-config backup`.
    pub async fn read_state(&self, key: &RecoveryKey, snapshot: &BackupSnapshot) -> Result<Vec<u8>> {
        let id = snapshot.id.clone();
        self.run_session(key, "bramble", self, move |restic| restic.read_state(&id)).await
    }

    /// Dropping the future kills restic. The host name in its locks begins with `lock_owner`.
    pub(crate) async fn run_session<T: Send + 'static>(
        &self,
        key: &RecoveryKey,
        lock_owner: &str,
        repository_node: &dyn RepositoryNode,
        work: impl FnOnce(&ResticSession) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (lock, prepare_error) = (SESSION_LOCK.lock().await, io_error("prepare the directory for restic"));
        let (directory, cancellation) = (self.run_dir.join("backup"), CancellationToken::new());
        let _cancel_on_drop = cancellation.clone().drop_guard();
        let (socket, location) = (directory.join("repository.sock"), key.local_path());
        let mut config = SessionConfig {
            key: key.clone(),
            directory: directory.join("files"),
            lock_owner: lock_owner.to_owned(),
            cgroup_root: self.cgroup_root.clone(),
            memory_threshold: self.memory_threshold.clone(),
            compressible_cgroup: self.compressible_cgroup,
            cancellation,
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&config.directory)
            .map_err(&prepare_error)?;
        if location.is_some() {
            config.key.set(REPOSITORY_VARIABLE, &format!("rest:http+unix://{}:/", socket.display()));
        }
        let session = async {
            let run = move || {
                let _lock = lock;
                work(&ResticSession::enter(config)?)
            };
            sys::run_at_low_priority("backup", run).await.map_err(io_error("start restic"))?
        };
        let Some(location) = location else { return session.await };
        // This connection keeps a disk mounted between two runs of restic.
        let _connection = repository_node.connect(&location).await?;
        sys::ignore_missing(fs::remove_file(&socket)).map_err(&prepare_error)?;
        let listener = UnixListener::bind(&socket).map_err(&prepare_error)?;
        tokio::select! {
            result = session => result,
            error = relay_connections(listener, repository_node, &location) => Err(error),
        }
    }
}

/// Returns when the repository cannot be reached. restic would try it for 15 minutes, and would not know the reason.
async fn relay_connections(
    listener: UnixListener,
    node: &dyn RepositoryNode,
    location: &RepositoryPath,
) -> AutoBackupError {
    let relay = |mut client: UnixStream| async move {
        // restic opens another connection if this one fails.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut node.connect(location).await?).await;
        Ok(())
    };
    let mut relays = futures::stream::FuturesUnordered::new();
    loop {
        let result = tokio::select! {
            client = listener.accept() => {
                client.map(|(client, _)| relays.push(relay(client))).map_err(io_error("accept a connection of restic"))
            }
            Some(result) = relays.next() => result,
        };
        if let Err(error) = result {
            return error;
        }
    }
}
