//! Sends and receives copies, comparisons and histories. Each has a thread of low priority, which a socket pair connects
//! to the other node.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::ByteActivity;
use sys::format_error_chain;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use volume_copy::{
    CopyChannel, CopyOrigin, CopyStatistics, PeerRequest, answer_comparison, receive_copy,
    receive_last_changes, send_last_changes, send_watched_copy,
};
use volume_rules::{DataHistory, LocalVolume, NodeData, StoredVolume, TransferStep};

use super::copy_space::make_room_for_copy;
use super::{VolumeCopyService, run_in_background, spawn_task};
use crate::error::LocalVolumeError;
use crate::pause::PodsOfVolume;
use crate::quota;
use crate::storage::{history_of_copy, origin_of_copy};
use crate::usage::{DirectoryUsage, measure_directory};

/// A node can read a large unchanged file for this long without sending. The connection notices lost nodes sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
const RELAY_BUFFER_BYTES: usize = 64 << 10;
/// The volumes of a pod need their connections at the same time, so a low limit would make them wait for each other.
const MAX_INCOMING_COPIES: usize = 256;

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

    /// Waits until another card has joined under the name of this node.
    async fn wait_for_new_card(&self, _node: &str) {
        std::future::pending().await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyPurpose {
    Update,
    /// The other node records the snapshot also if nothing has changed. The copy of a move that was given up would
    /// otherwise count as newer.
    FirstUpdate,
    /// The first copy of a move.
    Move,
    /// The second copy of a move. The other node reads back its whole copy first, and gets the damaged parts again.
    Repair,
    /// The last changes of a move.
    Handover,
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

/// Tells the other node why its request is refused.
fn refuse_on_error<T>(
    channel: &mut CopyChannel,
    result: Result<T, LocalVolumeError>,
) -> Result<T, LocalVolumeError> {
    if let Err(error) = &result {
        channel.refuse(format_error_chain(error))?;
    }
    result
}

pub(super) fn log_copy(volume: &LocalVolume, node: &str, statistics: &CopyStatistics, duration: Duration) {
    let (bytes, files) = (statistics.transferred_bytes, statistics.visited_files);
    let (pause_ms, took_ms) = (statistics.pause.as_millis(), duration.as_millis());
    tracing::debug!(volume = volume.name, node, bytes, files, pause_ms, took_ms, "copied volume");
}

impl VolumeCopyService {
    /// The channel fails when the returned task is dropped.
    pub(super) async fn open_channel(
        &self,
        node: &str,
    ) -> Result<(CopyChannel, AbortOnDropHandle<()>), LocalVolumeError> {
        let stream = self.peers.connect(node).await;
        let stream = stream.map_err(|source| LocalVolumeError::Connect { node: node.to_owned(), source })?;
        relay_to_thread(stream).map_err(LocalVolumeError::Start)
    }

    /// Runs `run` in a thread. Dropping the future closes the channel.
    pub(super) async fn run_with_channel<T: Send + 'static>(
        &self,
        node: &str,
        run: impl FnOnce(CopyChannel) -> Result<T, LocalVolumeError> + Send + 'static,
    ) -> Result<T, LocalVolumeError> {
        let (channel, _relay) = self.open_channel(node).await?;
        run_in_background(move || run(channel)).await
    }

    /// Sends a copy for a move, and returns the history of that copy.
    pub(super) async fn send_volume(
        self: &Arc<Self>,
        volume: &LocalVolume,
        node: &str,
        purpose: CopyPurpose,
    ) -> Result<DataHistory, LocalVolumeError> {
        let (service, own_volume, started_at) = (self.clone(), volume.clone(), Instant::now());
        let send = move |channel| service.send_files(&own_volume, purpose, channel);
        let (history, statistics) = self.run_with_channel(node, send).await?;
        log_copy(volume, node, &statistics, started_at.elapsed());
        Ok(history)
    }

    /// Gives the next copy its history. The caller holds the volume's transfer lock.
    pub(super) fn begin_sending(
        &self,
        volume: &LocalVolume,
        path: &Path,
        purpose: CopyPurpose,
    ) -> Result<(DataHistory, CopyOrigin), LocalVolumeError> {
        let (volumes, is_last) = (&self.volumes, purpose == CopyPurpose::Handover);
        volumes.directories.check_directory(path)?;
        let history = volumes.with_keeper(volume, path, |keeper| keeper.begin_copy(volume, is_last))?;
        // The versions from an earlier move are obsolete: that move can no longer delete a directory with a new history.
        volumes.files(volume, path).discard_sent_versions()?;
        let mut origin = origin_of_copy(&volume.name, &history, purpose != CopyPurpose::Update);
        origin.is_optional = volume.has_default_copy && volume.allows_regular_copies();
        // The measurement reads the whole tree, so a requested copy has one only after a failure.
        if matches!(purpose, CopyPurpose::Move | CopyPurpose::FirstUpdate)
            || origin.is_optional
            || (!is_last && self.copy_problems.lock().contains_key(&volume.name))
        {
            let used = measure_directory(path).map(DirectoryUsage::used).unwrap_or_default();
            (origin.source_bytes, origin.source_inodes) = (used.bytes, used.inodes);
        }
        Ok((history, origin))
    }

    fn send_files(
        &self,
        volume: &LocalVolume,
        purpose: CopyPurpose,
        mut channel: CopyChannel,
    ) -> Result<(DataHistory, CopyStatistics), LocalVolumeError> {
        self.measure_channel(&mut channel, volume, ByteActivity::Copying);
        let (volumes, path) = (&self.volumes, self.directory_of(volume)?);
        let (files, is_last) = (volumes.files(volume, &path), purpose == CopyPurpose::Handover);
        files.guards.wait_for_deletion();
        let _lock = files.guards.transfer.lock();
        let (history, origin) = self.begin_sending(volume, &path, purpose)?;
        let pods =
            PodsOfVolume { freezer: &self.freezer, directories: &volumes.directories, paths: vec![&path] };
        let (copy, _scratch) =
            files.guards.with_move(volume, |state| state.watched.take()).filter(|_| is_last).unzip();
        let statistics = if is_last {
            send_last_changes(&path, origin, copy, channel, &pods, &files.sent_versions_path())?
        } else {
            let (scratch, verifies_first) = (files.new_scratch_directory(), purpose == CopyPurpose::Repair);
            let (statistics, copy) = send_watched_copy(
                &path,
                origin,
                verifies_first,
                channel,
                &pods,
                &scratch.path.join("versions"),
            )?;
            files.guards.with_move(volume, |state| state.watched.replace((copy?, scratch)));
            statistics
        };
        Ok((history, statistics))
    }

    pub(super) async fn request_data_of_node(
        &self,
        node: &str,
        name: &str,
    ) -> Result<Vec<NodeData>, LocalVolumeError> {
        let name = name.to_owned();
        let bytes =
            self.run_with_channel(node, move |mut channel| Ok(channel.request_description(&name)?)).await?;
        let entries: Vec<StoredVolume> = serde_json::from_slice(&bytes)
            .map_err(|error| LocalVolumeError::Connect { node: node.to_owned(), source: error.into() })?;
        Ok(entries.into_iter().map(|stored| NodeData { node: node.to_owned(), stored }).collect())
    }

    pub(super) async fn serve_peers(self: &Arc<Self>, mut connections: mpsc::Receiver<PeerConnection>) {
        let connections = futures::stream::poll_fn(|context| connections.poll_recv(context));
        let serve = async |PeerConnection { node, stream }| {
            if let Err(error) = self.serve_peer(node.clone(), stream).await {
                // The requesting node reports the error, so this node needs no warning.
                tracing::debug!(node, error = format_error_chain(&error), "cannot serve request for volume");
            }
        };
        futures::StreamExt::for_each_concurrent(connections, MAX_INCOMING_COPIES, |connection| {
            serve(connection)
        })
        .await;
    }

    async fn serve_peer(
        self: &Arc<Self>,
        peer: String,
        stream: Box<dyn PeerStream>,
    ) -> Result<(), LocalVolumeError> {
        let (mut channel, relay) = relay_to_thread(stream).map_err(LocalVolumeError::Start)?;
        let (request, mut channel) =
            run_in_background(move || Ok((channel.read_peer_request()?, channel))).await?;
        let (PeerRequest::Copy { origin: CopyOrigin { volume: name, .. }, .. }
        | PeerRequest::Compare(CopyOrigin { volume: name, .. })
        | PeerRequest::Describe(name)) = &request;
        let (service, volume) = (self.clone(), self.read_volume(name).await);
        let serve = move || {
            let authorized = volume.and_then(|(_, volume)| {
                service.authorize_peer(&peer, &request, &volume)?;
                Ok((service.directory_of(&volume)?, volume))
            });
            let (path, volume) = refuse_on_error(&mut channel, authorized)?;
            service.answer_peer(request, &volume, &path, &mut channel)
        };
        let result = run_in_background(serve).await;
        // The relay needs time to send the last reply to the peer.
        let _ = tokio::time::timeout(Duration::from_secs(30), relay).await;
        result
    }

    /// Only a volume's node may send it, and only to the nodes that the API names.
    fn authorize_peer(
        &self,
        peer: &str,
        request: &PeerRequest,
        volume: &LocalVolume,
    ) -> Result<(), LocalVolumeError> {
        let own_name = self.volumes.node_name();
        let is_expected = match request {
            PeerRequest::Copy { .. } => {
                volume.placement.node == peer && volume.expected_receiver() == Some(own_name)
            }
            // The node of a copy asks before it deletes that copy. Only a member gets this far, and each member can list volumes.
            PeerRequest::Describe(_) => volume.placement.node == peer || volume.placement.node == own_name,
            PeerRequest::Compare(_) => {
                volume.placement.node == own_name
                    && volume.transfer.as_ref().is_some_and(|transfer| transfer.step == TransferStep::Release)
                    && volume.transferred().is_some_and(|part| part.from.node == peer)
            }
        };
        if is_expected { Ok(()) } else { Err(LocalVolumeError::NotAssigned) }
    }

    fn answer_peer(
        &self,
        request: PeerRequest,
        volume: &LocalVolume,
        path: &Path,
        channel: &mut CopyChannel,
    ) -> Result<(), LocalVolumeError> {
        match request {
            PeerRequest::Copy { mut origin, verifies_first, base } => {
                // The sender can be a node that is not trusted to decide what this node erases.
                origin.is_optional = volume.has_default_copy && volume.allows_regular_copies();
                let guards = self.volumes.guards(&volume.name);
                let _lock = guards.transfer.lock();
                self.forget_step_built_from_copy(&volume.name);
                let store = self.check_copy_location(volume, path).and_then(|_| {
                    self.volumes.with_keeper(volume, path, |keeper| {
                        keeper.accept_copy(&history_of_copy(&origin)).map(|()| keeper.storage.copy_store())
                    })
                });
                let store = store.and_then(|store| make_room_for_copy(&store, &origin).map(|()| store));
                let store = refuse_on_error(channel, store)?;
                let (claim, node) = (volume.claim.clone(), volume.placement.node.clone());
                let origin = CopyOrigin { claim, node, source_bytes: 0, source_inodes: 0, ..origin };
                match guards.with_move(volume, |state| state.prebuilt.take()).filter(|_| volume.is_stopped())
                {
                    Some((mut prebuilt, scratch)) => {
                        let result =
                            receive_last_changes(&store, origin, base.as_deref(), &mut prebuilt, channel);
                        guards.with_move(volume, |state| state.prebuilt.replace((prebuilt, scratch)));
                        result?;
                    }
                    None => {
                        self.measure_channel(channel, volume, ByteActivity::Verifying);
                        receive_copy(&store, origin, verifies_first, channel)?;
                    }
                }
                self.record_current_copy(&volume.name, &store);
            }
            PeerRequest::Compare(origin) => {
                let history = history_of_copy(&origin);
                refuse_on_error(
                    channel,
                    self.volumes.with_keeper(volume, path, |keeper| keeper.check_continues(&history)),
                )?;
                answer_comparison(path, channel)?;
            }
            PeerRequest::Describe(_) => {
                // Data whose record is damaged may be newer.
                let record = self.volumes.files(volume, path).record_file().read(path);
                refuse_on_error(channel, record)?;
                let mut entries = self.list_stored_volumes(true);
                entries.retain(|stored| stored.volume == volume.name);
                channel.send_description(serde_json::json!(entries).to_string().into_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns an existing directory on the disk to which the copy of a volume would be written.
    pub(super) fn check_copy_location(
        &self,
        volume: &LocalVolume,
        path: &Path,
    ) -> Result<PathBuf, LocalVolumeError> {
        let parent = path.parent().unwrap_or(path);
        // The copy of a large disk must not fill the card.
        self.volumes.directories.check_fstab_mounts(path)?;
        if !self.volumes.directories.is_in_default_location(path) && !parent.is_dir() {
            return Err(LocalVolumeError::ParentMissing(parent.to_owned()));
        }
        if volume.size_limit.is_some() && !quota::has_project_quotas(parent) {
            return Err(LocalVolumeError::NoProjectQuotas(parent.to_owned()));
        }
        Ok(parent.ancestors().find(|directory| directory.is_dir()).unwrap_or(parent).to_owned())
    }
}
