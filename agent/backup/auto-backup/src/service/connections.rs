//! The requests between nodes. A connection carries one request and its replies, as lines of JSON. The work ends when
//! the connection closes, so no restic continues for a leader that is gone.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use agent_socket::{AutoBackupRequest, ByteProgress, ProgressReporter};
use futures::future::{BoxFuture, join_all};
use local_volumes::PeerStream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;

use super::BackupService;
use crate::error::{AutoBackupError, Result};
use crate::repository::directory::RepositoryDirectory;
use crate::repository::process::ResticSession;
use crate::repository::progress::read_restic_progress;
use crate::repository::rest_server::serve_repository;
use crate::repository::session::{RepositoryNode, wait_until_restic_has_ended};
use crate::rules::download::{DownloadRequest, NodeDownload};
use crate::rules::failure::{BackupFailure, FailureCause};
use crate::rules::location::RepositoryPath;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::settings::BackupTarget;
use crate::rules::snapshots::SnapshotOrigin;

/// A list of 50,000 snapshots.
const MAX_MESSAGE_BYTES: u64 = 16 << 20;

type NodeConnection = BufReader<Box<dyn PeerStream>>;

#[derive(Serialize, Deserialize)]
pub(super) enum LeaderRequest {
    Command(AutoBackupRequest),
    ContinueAfterRestore {
        key: RecoveryKey,
        state_saved_at: i64,
    },
    ListForRestore,
    TargetForRestore,
    NoteDamage,
    /// An agent of 25db34d3 also uses the alias.
    #[serde(alias = "ScopedDownload")]
    Download(Box<DownloadRequest>),
}

#[derive(Serialize, Deserialize)]
pub(super) enum NodeRequest {
    ForLeader(LeaderRequest),
    SaveVolume {
        origin: SnapshotOrigin,
        target: BackupTarget,
        volume: String,
    },
    /// An agent of 25db34d3 also uses the alias.
    #[serde(alias = "ScopedDownload")]
    DownloadVolume(NodeDownload),
    NodeData(NodeDataRequest),
    /// The reply proves that the node's locks are stale.
    WaitForRestic,
    /// Only this request is answered with [`NodeReply::Bytes`], which an agent of 25db34d3 would refuse. It has no end.
    FollowProgress,
}

#[derive(Serialize, Deserialize)]
pub(super) enum NodeDataRequest {
    Survey(Vec<PathBuf>),
    SaveNode {
        origin: SnapshotOrigin,
        target: BackupTarget,
        with_images: bool,
    },
    SaveHostVolume {
        origin: SnapshotOrigin,
        target: BackupTarget,
        volume: String,
        claim: String,
        path: PathBuf,
    },
}

#[derive(Serialize, Deserialize)]
enum FirstMessage {
    Request(Box<NodeRequest>),
    /// After the reply, the connection carries restic's REST protocol.
    OpenRepository(RepositoryPath),
}

#[derive(Serialize, Deserialize)]
enum NodeReply {
    Progress(String),
    Bytes(Option<ByteProgress>),
    Done(Value),
    Failed(BackupFailure),
}

async fn write_message(connection: &mut NodeConnection, message: Value) -> io::Result<()> {
    connection.write_all(format!("{message}\n").as_bytes()).await?;
    connection.flush().await
}

async fn read_message<T: DeserializeOwned>(connection: &mut NodeConnection) -> io::Result<T> {
    let mut line = Vec::new();
    match connection.take(MAX_MESSAGE_BYTES).read_until(b'\n', &mut line).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(serde_json::from_slice(&line)?),
    }
}

struct NodeOfTarget<'a>(&'a BackupService, &'a str);

#[async_trait::async_trait]
impl RepositoryNode for NodeOfTarget<'_> {
    async fn connect(&self, location: &RepositoryPath) -> Result<Box<dyn PeerStream>> {
        let Self(service, node) = *self;
        if node == service.cluster.own_name() {
            return service.host.connect(location).await;
        }
        match service
            .exchange(node, FirstMessage::OpenRepository(location.clone()), &ProgressReporter::silent())
            .await
        {
            Ok((_, connection)) => Ok(Box::new(connection)),
            Err(error @ AutoBackupError::Connection { .. }) => {
                Err(FailureCause::TargetNodeSilent.with_detail(error.to_string()).into())
            }
            Err(error) => Err(error),
        }
    }
}

impl BackupService {
    /// Serves a connection of an authenticated member.
    pub async fn serve_node(&self, node: &str, stream: Box<dyn PeerStream>) -> io::Result<()> {
        let mut connection = BufReader::new(stream);
        let result = match read_message(&mut connection).await? {
            _ if !self.is_trusted(node) => Err(FailureCause::NodeWithoutVote.into()),
            FirstMessage::Request(request) => {
                self.execute_while_connected(node, *request, &mut connection).await?
            }
            FirstMessage::OpenRepository(location) => {
                match RepositoryDirectory::open(location, &self.host.data_dir).await {
                    Ok(directory) => {
                        write_message(&mut connection, json!(NodeReply::Done(Value::Null))).await?;
                        serve_repository(Box::new(connection), Arc::new(directory)).await;
                        return Ok(());
                    }
                    Err(error) => Err(error),
                }
            }
        };
        let reply = result.map_or_else(|error| NodeReply::Failed(error.to_failure()), NodeReply::Done);
        write_message(&mut connection, json!(reply)).await?;
        connection.shutdown().await
    }

    async fn execute_while_connected(
        &self,
        node: &str,
        request: NodeRequest,
        connection: &mut NodeConnection,
    ) -> io::Result<Result<Value>> {
        let (sender, mut lines) = mpsc::unbounded_channel();
        let byte_sender = sender.clone();
        let mut progress =
            ProgressReporter::new(move |line| drop(sender.send(json!(NodeReply::Progress(line)))));
        if matches!(request, NodeRequest::FollowProgress) {
            progress =
                progress.sending_bytes(move |bytes| drop(byte_sender.send(json!(NodeReply::Bytes(bytes)))));
        }
        let mut work = self.execute(node, request, &progress);
        let result = loop {
            tokio::select! {
                result = &mut work => break result,
                Some(line) = lines.recv() => write_message(connection, line).await?,
                _ = connection.read_u8() => return Err(io::ErrorKind::ConnectionAborted.into()),
            }
        };
        while let Ok(line) = lines.try_recv() {
            write_message(connection, line).await?;
        }
        Ok(result)
    }

    /// The future is boxed, because a request to the leader leads to further requests.
    fn execute<'a>(
        &'a self,
        sender: &'a str,
        request: NodeRequest,
        progress: &'a ProgressReporter,
    ) -> BoxFuture<'a, Result<Value>> {
        Box::pin(async move {
            Ok(match request {
                NodeRequest::ForLeader(request) => tokio::select! {
                    biased;
                    () = self.cluster.wait_for_end_of_leadership() => return Err(AutoBackupError::Interrupted),
                    result = self.execute_as_leader(sender, request, progress) => result?,
                },
                NodeRequest::SaveVolume { origin, target, volume } => {
                    let volume = self.volumes.open_for_backup(&volume).await?;
                    self.run_restic(&target, move |restic| restic.save_volume(&origin, &volume)).await?;
                    Value::Null
                }
                NodeRequest::DownloadVolume(download) => {
                    json!(self.download_here(download, progress).await?)
                }
                NodeRequest::NodeData(request) => self.execute_for_node_data(request).await?,
                NodeRequest::FollowProgress => {
                    json!(progress.poll_bytes(|| async { read_restic_progress() }).await)
                }
                NodeRequest::WaitForRestic => {
                    wait_until_restic_has_ended().await;
                    Value::Null
                }
            })
        })
    }

    /// Runs `work`, and meanwhile shows how far restic has come. The leader decides on which node restic runs, so this asks
    /// all nodes.
    pub(crate) async fn with_progress<T>(
        &self,
        progress: &ProgressReporter,
        work: impl Future<Output = T>,
    ) -> T {
        let follow = |node: String| async move {
            // A node that is off, or has an older version, shows no progress.
            let _ = self.ask_node::<()>(&node, NodeRequest::FollowProgress, progress).await;
            progress.report_bytes(None);
        };
        progress.with_bytes(join_all(self.cluster.trusted_nodes().into_iter().map(follow)), work).await
    }

    pub(super) async fn run_restic<T: Send + 'static>(
        &self,
        target: &BackupTarget,
        work: impl FnOnce(&ResticSession) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let owner = self.lock_owner(self.cluster.own_name());
        Box::pin(self.host.run_session(&target.key, &owner, &NodeOfTarget(self, &target.node), work)).await
    }

    /// Fails if new backups would be lost together with the node that has the repository.
    pub(super) async fn ensure_target_is_separate(&self, target: &BackupTarget) -> Result<()> {
        let Some(location) = target.key.local_path() else { return Ok(()) };
        let location = RepositoryPath { is_for_new_backups: true, ..location };
        NodeOfTarget(self, &target.node).connect(&location).await.map(drop)
    }

    /// Returns the beginning of the host name in a node's locks. A restored cluster has other names, because the original
    /// cluster may still run.
    pub(super) fn lock_owner(&self, node: &str) -> String {
        let identity = format!("{}/{}/{node}", self.cluster.cluster_id(), self.cluster.incarnation());
        let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
        format!("{node:.30}-{}", hex::encode(&digest.as_ref()[..6]))
    }

    fn is_trusted(&self, node: &str) -> bool {
        self.cluster.trusted_nodes().iter().any(|name| name == node)
    }

    pub(super) async fn ask_node<T: DeserializeOwned>(
        &self,
        node: &str,
        request: NodeRequest,
        progress: &ProgressReporter,
    ) -> Result<T> {
        let result = match node == self.cluster.own_name() {
            true => self.execute(node, request, progress).await?,
            false => self.exchange(node, FirstMessage::Request(Box::new(request)), progress).await?.0,
        };
        Ok(serde_json::from_value(result)?)
    }

    /// One attempt has only a few seconds, which a busy Pi can miss.
    async fn connect_with_retries(&self, node: &str) -> io::Result<Box<dyn PeerStream>> {
        const RETRIES: usize = 2;
        for _ in 0..RETRIES {
            if let Ok(stream) = self.cluster.connect(node).await {
                return Ok(stream);
            }
        }
        self.cluster.connect(node).await
    }

    async fn exchange(
        &self,
        node: &str,
        message: FirstMessage,
        progress: &ProgressReporter,
    ) -> Result<(Value, NodeConnection)> {
        let connection_error = |source| AutoBackupError::Connection { node: node.to_owned(), source };
        let mut connection = BufReader::new(self.connect_with_retries(node).await.map_err(connection_error)?);
        if !self.is_trusted(node) {
            return Err(FailureCause::NodeWithoutVote.into());
        }
        write_message(&mut connection, json!(message)).await.map_err(connection_error)?;
        loop {
            match read_message(&mut connection).await.map_err(connection_error)? {
                NodeReply::Progress(line) => progress.report(line),
                NodeReply::Bytes(bytes) => progress.report_bytes(bytes),
                NodeReply::Done(result) => return Ok((result, connection)),
                NodeReply::Failed(failure) => return Err(failure.into()),
            }
        }
    }
}
