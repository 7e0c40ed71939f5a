//! Passes a download from the user's node through the leader to the node that gets the files.

use std::path::Path;

use agent_socket::{BackupLosses, ProgressReporter};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use volume_commands::delete_pods_of_claim;

use super::BackupService;
use super::connections::NodeRequest;
use crate::error::{AutoBackupError, Result};
use crate::repository::download::VolumeDownload;
use crate::rules::download::{DownloadRequest, NodeDownload, RestoreScope};
use crate::rules::failure::FailureCause;

/// Has the name of the former volume, as whose copy the node lists a downloaded volume.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum DownloadReply {
    Intact(String),
    Damaged(String, BackupLosses),
}

impl BackupService {
    pub(super) async fn download_on_node(
        &self,
        request: DownloadRequest,
        progress: &ProgressReporter,
    ) -> Result<DownloadReply> {
        let (target, time) =
            (self.read_settings()?.target, Timestamp::from_second(request.snapshot.time).ok());
        let (node, volume) = (request.node.clone(), request.volume.clone());
        let is_whole_volume = !matches!(request.scope, RestoreScope::Path(_));
        let reply = self
            .ask_node(&node, NodeRequest::DownloadVolume(NodeDownload { target, request }), progress)
            .await;
        match &reply {
            // A restored state is older than the backups of its volumes.
            Ok(DownloadReply::Intact(_)) if is_whole_volume => {
                self.change_backup_time(&volume, |present| present.max(time)).await?
            }
            Ok(DownloadReply::Damaged(..)) => self.note_damage().await,
            Err(error) if error.cause() == FailureCause::Damaged => self.note_damage().await,
            _ => {}
        }
        reply
    }

    pub(super) async fn download_here(
        &self,
        download: NodeDownload,
        progress: &ProgressReporter,
    ) -> Result<DownloadReply> {
        let NodeDownload { target, request: DownloadRequest { snapshot, volume, scope, .. } } = download;
        let (volume, client) = (self.volumes.open_for_backup(&volume).await?, self.create_client().await?);
        let (progress, own_volume) = (progress.clone(), volume.clone());
        // The pods are stopped outside of restic's thread, whose namespaces a new thread of the runtime would inherit.
        let (requests, mut received) = mpsc::unbounded_channel::<oneshot::Sender<_>>();
        let serve_requests = async {
            while let Some(reply) = received.recv().await {
                let delete_pods =
                    async { Ok(delete_pods_of_claim(&client, &own_volume.volume.claim).await?) };
                drop(reply.send(own_volume.stop_pods(delete_pods).await));
            }
        };
        let session = self.run_restic(&target, move |restic| {
            let stop_pods = || {
                let (reply, stopped) = oneshot::channel();
                drop(requests.send(reply));
                stopped.blocking_recv().unwrap_or(Err(AutoBackupError::Interrupted))
            };
            let target = volume.begin_restore(&snapshot.id, Path::new(&snapshot.claim))?;
            let name = target.former_volume();
            let lost = VolumeDownload {
                restic,
                snapshot: &snapshot,
                target,
                stop_pods: &stop_pods,
                progress: &progress,
            }
            .run(&scope)?;
            Ok(if lost.is_empty() { DownloadReply::Intact(name) } else { DownloadReply::Damaged(name, lost) })
        });
        tokio::join!(session, serve_requests).0
    }
}
