//! Sends and receives copies. Each has a thread of low priority, which a socket pair connects to the other node.

use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sys::format_error_chain;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use volume_copy::{CopyChannel, CopyOrigin, CopyStore, receive_copy, send_copy};
use volume_rules::{LocalVolume, TransferStep};

use super::{VolumeCopyService, spawn_task};
use crate::error::LocalVolumeError;
use crate::pause::PodsOfVolume;
use crate::{handover, quota};

/// A node can read a large unchanged file for this long without sending. The connection notices lost nodes sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const RELAY_BUFFER_BYTES: usize = 64 << 10;
const MAX_INCOMING_COPIES: usize = 16;
const THREAD_NAME: &str = "volume-copy";

pub trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for T {}

/// A connection from a member of the cluster, which has been authenticated.
pub struct PeerConnection {
    pub node: String,
    pub stream: Box<dyn PeerStream>,
}

#[async_trait::async_trait]
pub trait VolumePeers: Send + Sync {
    /// Opens a connection on which both nodes have authenticated.
    async fn connect(&self, node: &str) -> io::Result<Box<dyn PeerStream>>;
}

/// When the task is dropped, the channel fails, which ends the thread that uses it.
fn relay_to_thread(mut stream: Box<dyn PeerStream>) -> io::Result<(CopyChannel, AbortOnDropHandle<()>)> {
    let (blocking_end, task_end) = UnixStream::pair()?;
    blocking_end.set_read_timeout(Some(IDLE_TIMEOUT))?;
    blocking_end.set_write_timeout(Some(IDLE_TIMEOUT))?;
    task_end.set_nonblocking(true)?;
    let mut task_end = tokio::net::UnixStream::from_std(task_end)?;
    let relay = async move {
        let size = RELAY_BUFFER_BYTES;
        let _ = tokio::io::copy_bidirectional_with_sizes(&mut stream, &mut task_end, size, size).await;
    };
    Ok((CopyChannel::new(blocking_end), spawn_task(relay)))
}

impl VolumeCopyService {
    pub(super) async fn send_volume(
        self: &Arc<Self>,
        volume: &LocalVolume,
        node: &str,
    ) -> Result<(), LocalVolumeError> {
        let stream = self.peers.connect(node).await;
        let stream = stream.map_err(|source| LocalVolumeError::Connect { node: node.to_owned(), source })?;
        let (channel, _relay) = relay_to_thread(stream).map_err(LocalVolumeError::Start)?;
        let (service, own_volume, started_at) = (self.clone(), volume.clone(), Instant::now());
        let send = move || {
            let (volumes, path) = (&service.volumes, service.directory_of(&own_volume)?);
            let guards = volumes.guards(&own_volume.name);
            let _lock = guards.transfer.lock();
            let origin = handover::origin_of_directory(&volumes.directories, &own_volume, &path)?;
            let pods =
                PodsOfVolume { freezer: &service.freezer, directories: &volumes.directories, path: &path };
            Ok::<_, LocalVolumeError>(send_copy(&path, origin, channel, &pods)?)
        };
        let statistics =
            sys::run_at_low_priority(THREAD_NAME, send).await.map_err(LocalVolumeError::Start)??;
        let (bytes, pause_ms, took_ms) =
            (statistics.transferred_bytes, statistics.pause.as_millis(), started_at.elapsed().as_millis());
        tracing::debug!(volume = volume.name, node, bytes, pause_ms, took_ms, "copied volume");
        Ok(())
    }

    pub(super) async fn receive_copies(self: &Arc<Self>, mut connections: mpsc::Receiver<PeerConnection>) {
        let connections = futures::stream::poll_fn(|context| connections.poll_recv(context));
        let receive = async |PeerConnection { node, stream }| {
            if let Err(error) = self.receive_volume(&node, stream).await {
                // The sender reports it.
                tracing::debug!(node, error = format_error_chain(&error), "cannot receive copy");
            }
        };
        futures::StreamExt::for_each_concurrent(connections, MAX_INCOMING_COPIES, |connection| {
            receive(connection)
        })
        .await;
    }

    async fn receive_volume(
        self: &Arc<Self>,
        sender: &str,
        stream: Box<dyn PeerStream>,
    ) -> Result<(), LocalVolumeError> {
        let (mut channel, relay) = relay_to_thread(stream).map_err(LocalVolumeError::Start)?;
        let read_origin = move || (channel.read_origin(), channel);
        let (origin, mut channel) =
            sys::run_at_low_priority(THREAD_NAME, read_origin).await.map_err(LocalVolumeError::Start)?;
        let origin = origin?;
        let (service, volume) = (self.clone(), self.authorize_sender(sender, &origin).await);
        let receive = move || {
            let guards = volume.as_ref().ok().map(|volume| service.volumes.guards(&volume.name));
            let _lock = guards.as_ref().map(|guards| guards.transfer.lock());
            match volume.and_then(|volume| service.open_store(&volume, &origin)) {
                Ok(store) => {
                    let name = origin.volume.clone();
                    receive_copy(&store, origin, &mut channel)?;
                    service.confirmed_copies.lock().insert(name, Instant::now());
                    Ok(())
                }
                Err(error) => {
                    channel.refuse(format_error_chain(&error)).map_err(LocalVolumeError::from).and(Err(error))
                }
            }
        };
        let result = sys::run_at_low_priority(THREAD_NAME, receive).await.map_err(LocalVolumeError::Start)?;
        // The relay still has the last reply.
        let _ = tokio::time::timeout(Duration::from_secs(30), relay).await;
        result
    }

    /// Only a volume's node may send it, and only to the nodes that the API names.
    async fn authorize_sender(
        &self,
        sender: &str,
        origin: &CopyOrigin,
    ) -> Result<LocalVolume, LocalVolumeError> {
        if !origin.volume.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(LocalVolumeError::NotAssigned);
        }
        let (_, volume) = self.read_volume(&origin.volume).await?;
        let expected_receiver = match &volume.transfer {
            Some(transfer) => Some(&transfer.node)
                .filter(|_| matches!(transfer.step, TransferStep::Copy | TransferStep::Stop)),
            None => volume.copy_node.as_ref(),
        };
        let is_expected = expected_receiver == Some(&self.node_name) && volume.placement.node == sender;
        if is_expected { Ok(volume) } else { Err(LocalVolumeError::NotAssigned) }
    }

    fn open_store(&self, volume: &LocalVolume, origin: &CopyOrigin) -> Result<CopyStore, LocalVolumeError> {
        let directory = self.directory_of(volume)?;
        let (store, parent) =
            (handover::copy_store(&directory, &volume.name), directory.parent().unwrap_or(&directory));
        // The copy of a large disk must not fill the card.
        if !self.volumes.directories.is_in_default_location(&directory) && !parent.is_dir() {
            return Err(LocalVolumeError::ParentMissing(parent.to_owned()));
        }
        if volume.size_limit.is_some() && !quota::has_project_quotas(parent) {
            return Err(LocalVolumeError::NoProjectQuotas(parent.to_owned()));
        }
        // This node may have got the volume while the transfer waited for its lock.
        if handover::has_newer_directory(&self.volumes.directories, origin, &directory)? {
            return Err(LocalVolumeError::CopyIsNewer(directory));
        }
        match store.read_info()? {
            Some(info) if !handover::may_replace_copy(origin, &info.origin) => {
                Err(LocalVolumeError::CopyIsNewer(store.path().to_owned()))
            }
            _ => Ok(store),
        }
    }
}
