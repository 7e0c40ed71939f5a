//! A restored backup can name this node for a volume that has left it since. So the node asks all others for their data
//! before a pod gets the directory.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api_client::ResourceApi;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use sys::{Backoff, format_error_chain};
use volume_rules::{DataHistory, LocalVolume, NodeData, StoredVolumeKind};

use super::VolumeCopyService;
use super::copy_faults::CopyFault;
use crate::error::LocalVolumeError;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

impl VolumeCopyService {
    /// Also repairs the volume's record. Returns at once unless the cluster was restored since that record was written.
    pub(super) async fn wait_until_confirmed(self: &Arc<Self>, volume: &LocalVolume) {
        let (mut backoff, mut reporter) = (RETRY_BACKOFF, None);
        while let Err(error) = self.confirm_directory(volume).await {
            self.report_fault(&mut reporter, volume, &CopyFault::Unconfirmed(&error));
            let message = format_error_chain(&error);
            if self.copy_problems.lock().insert(volume.name.clone(), message.clone()).as_ref()
                != Some(&message)
            {
                tracing::warn!(volume = volume.name, error = message, "cannot confirm data of volume");
            }
            backoff.wait().await;
        }
        self.copy_problems.lock().remove(&volume.name);
    }

    /// Returns the history if it is not confirmed.
    fn update_record(
        &self,
        volume: &LocalVolume,
        path: &Path,
    ) -> Result<Option<DataHistory>, LocalVolumeError> {
        self.volumes.with_keeper(volume, path, |keeper| {
            match self.volumes.directories.check_directory(path) {
                Ok(()) | Err(LocalVolumeError::DirectoryMissing(_)) => {
                    keeper.storage.record_file().repair(path)?
                }
                Err(error) => return Err(error),
            }
            keeper.find_unconfirmed_history(volume.placement.epoch)
        })
    }

    /// A directory that a volume has left under an earlier version also has to name its cluster before the next restore.
    pub(super) fn update_records_of_directories(&self) {
        for stored in self.list_stored_volumes(false) {
            let volume = LocalVolume::from_name(&stored.volume);
            if matches!(stored.kind, StoredVolumeKind::Directory { epoch: Some(_) })
                && let Err(error) = self.update_record(&volume, &stored.path)
            {
                tracing::warn!(
                    volume = volume.name,
                    error = format_error_chain(&error),
                    "cannot update record of volume"
                );
            }
        }
    }

    async fn confirm_directory(self: &Arc<Self>, volume: &LocalVolume) -> Result<(), LocalVolumeError> {
        if self.run_on_files(volume, Self::update_record).await?.is_none() {
            return Ok(());
        }
        let other_data = self.request_data_of_other_nodes(volume).await?;
        let confirm = move |service: &Self, volume: &LocalVolume, path: &Path| {
            service
                .volumes
                .with_keeper(volume, path, |keeper| keeper.confirm(volume.placement.epoch, &other_data))
        };
        self.run_on_files(volume, confirm).await?;
        tracing::info!(volume = volume.name, "confirmed data of volume after restore");
        Ok(())
    }

    async fn request_data_of_other_nodes(
        &self,
        volume: &LocalVolume,
    ) -> Result<Vec<NodeData>, LocalVolumeError> {
        let nodes = ResourceApi::<Node>::all(self.client.clone()).list(&ListParams::default()).await;
        let (own_name, mut data) = (self.volumes.node_name(), Vec::new());
        let names: Vec<String> = nodes.map_err(LocalVolumeError::Api)?.iter().map(Node::name_any).collect();
        for node in names.into_iter().filter(|node| node != own_name) {
            match tokio::time::timeout(RESPONSE_TIMEOUT, self.request_data_of_node(&node, &volume.name)).await
            {
                Ok(Ok(entries)) => data.extend(entries),
                result => {
                    let source = result.ok().and_then(Result::err).map(Box::new);
                    return Err(LocalVolumeError::UnknownDataOfNode {
                        node,
                        own_node: own_name.to_owned(),
                        claim: volume.claim.clone(),
                        source,
                    });
                }
            }
        }
        Ok(data)
    }
}
