//! The part of a backup that surveys the nodes, and saves their files, their images and hand-made volumes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_socket::ProgressReporter;
use api_client::{ApiClient, ResourceApi};
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume};
use kube_core::ResourceExt;
use kube_core::params::Patch;
use local_volumes::{awaited_data_annotation, is_application_path};
use problem_kinds::ObjectFault;
use serde_json::{Value, json};
use volume_rules::{LocalVolume, read_backup_time};

use super::BackupService;
use super::connections::{LeaderRequest, NodeDataRequest, NodeRequest};
use crate::error::{Result, io_error};
use crate::node_data::host_paths::{HostPaths, find_host_paths};
use crate::node_data::inventory::{
    HostPathContent, INVENTORY_STORE_KEY, NodeInventory, NodeSurvey, join_names,
};
use crate::node_data::restored_state::{NODE_PREFIX, RestoreNotes};
use crate::repository::node_data::path_error;
use crate::repository::process::ResticSession;
use crate::rules::failure::FailureCause;
use crate::rules::settings::BackupTarget;
use crate::rules::snapshots::SnapshotOrigin;

const SURVEY_TIMEOUT: Duration = Duration::from_secs(120);

/// One backup, with what the nodes had when it began.
pub(super) struct SurveyedBackup<'a> {
    service: &'a BackupService,
    target: &'a BackupTarget,
    origin: &'a SnapshotOrigin,
    progress: &'a ProgressReporter,
    paths: HostPaths,
    inventory: NodeInventory,
}

pub(crate) async fn read_restore_notes(client: &ApiClient) -> Result<RestoreNotes> {
    Ok(RestoreNotes::parse(
        ResourceApi::<Namespace>::all(client.clone()).get("kube-system").await?.annotations(),
    ))
}

/// The path of a hand-made volume can lead through links.
pub(crate) fn ensure_application_path(path: &Path) -> Result<()> {
    let existing = path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path);
    let rest = path.strip_prefix(existing).unwrap_or(path);
    match is_application_path(&existing.canonicalize().map_err(path_error(path))?.join(rest)) {
        true => Ok(()),
        false => Err(FailureCause::SystemPath.with_detail(path.display().to_string()).into()),
    }
}

impl BackupService {
    pub(super) async fn execute_for_node_data(&self, request: NodeDataRequest) -> Result<Value> {
        Ok(match request {
            NodeDataRequest::Survey(paths) => json!(self.sources.survey(paths).await),
            NodeDataRequest::SaveNode { origin, target, with_images } => {
                let (node, sources) = (self.cluster.own_name().to_owned(), self.sources.clone());
                json!(
                    self.run_restic(&target, move |restic| restic.save_node(
                        &origin,
                        &node,
                        &sources,
                        with_images
                    ))
                    .await?
                )
            }
            NodeDataRequest::SaveHostVolume { origin, target, volume, claim, path } => {
                let source = self.volumes.open_host_volume(LocalVolume {
                    claim,
                    path,
                    ..LocalVolume::from_name(&volume)
                });
                let save = move |restic: &ResticSession| {
                    ensure_application_path(&source.volume.path)?;
                    restic.save_volume(&origin, &source)
                };
                json!(self.run_restic(&target, save).await?)
            }
        })
    }

    /// Interrupts a running backup or check.
    pub(crate) async fn request_target(&self) -> Result<BackupTarget> {
        self.ask_leader(LeaderRequest::TargetForRestore, &ProgressReporter::silent()).await
    }

    pub(super) fn read_inventory(&self) -> NodeInventory {
        let stored = self.cluster.read_store(INVENTORY_STORE_KEY);
        stored.and_then(|stored| serde_json::from_slice(&stored).ok()).unwrap_or_default()
    }

    pub(super) fn list_gaps(&self) -> Vec<ObjectFault> {
        self.read_settings()
            .map(|settings| self.read_inventory().list_faults(settings.schedule.images))
            .unwrap_or_default()
    }

    pub(super) async fn survey_nodes<'a>(
        &'a self,
        target: &'a BackupTarget,
        origin: &'a SnapshotOrigin,
        progress: &'a ProgressReporter,
    ) -> Result<SurveyedBackup<'a>> {
        let list = self.cluster.create_store_lister();
        let (nodes, paths) = sys::run_blocking(move || (list(NODE_PREFIX), find_host_paths(list))).await;
        let inventory = NodeInventory {
            time: origin.time.as_second(),
            failures: self.read_inventory().failures,
            ..NodeInventory::default()
        };
        let mut backup = SurveyedBackup { service: self, target, origin, progress, paths, inventory };
        let names: Vec<String> =
            nodes.iter().map(|node| node.key.trim_start_matches(NODE_PREFIX).to_owned()).collect();
        let surveys = join_all(names.iter().map(|node| backup.survey_node(node))).await;
        backup.inventory.nodes = names.into_iter().zip(surveys).collect();
        backup.inventory.record_unsaved_paths(&backup.paths);
        backup.stop_awaiting_returned_data().await?;
        backup.write_inventory().await?;
        Ok(backup)
    }
}

impl SurveyedBackup<'_> {
    async fn survey_node(&self, node: &str) -> Option<NodeSurvey> {
        let request = NodeRequest::NodeData(NodeDataRequest::Survey(self.paths.keys().cloned().collect()));
        tokio::time::timeout(SURVEY_TIMEOUT, self.service.ask_node(node, request, self.progress))
            .await
            .ok()?
            .ok()
    }

    async fn write_inventory(&self) -> Result<()> {
        let write = self
            .service
            .cluster
            .write_store(INVENTORY_STORE_KEY, serde_json::to_vec(&self.inventory)?.into());
        write.await.map_err(io_error("store the inventory of the nodes"))
    }

    /// An application may empty its directory later, and must still start then.
    async fn stop_awaiting_returned_data(&self) -> Result<()> {
        let client = self.service.create_client().await?;
        for data in read_restore_notes(&client).await?.awaited {
            let has_data = |node: &&String| {
                matches!(
                    self.inventory.content(node, &data.path),
                    HostPathContent::Data | HostPathContent::DataOnSeparateDisk
                )
            };
            if self.inventory.nodes.keys().filter(has_data).count() >= data.nodes.len() {
                let patch = json!({"metadata": {"annotations": {awaited_data_annotation(&data.path): null}}});
                ResourceApi::<Namespace>::all(client.clone())
                    .patch("kube-system", &Patch::Merge(patch))
                    .await?;
            }
        }
        Ok(())
    }

    pub(super) async fn save_host_volume(&self, claim: &str, volume: &str, path: PathBuf) -> Result<()> {
        let client = self.service.create_client().await?;
        let object = ResourceApi::<PersistentVolume>::all(client.clone()).get(volume).await?;
        let mut usage = self.paths.get(&path).cloned().unwrap_or_default();
        if let Some(nodes) = usage.nodes_of_claims.remove(claim) {
            usage.nodes = nodes;
        }
        let nodes = self.inventory.locate(&path, &usage);
        let is_awaited = read_restore_notes(&client).await?.awaited.iter().any(|data| data.path == path);
        let node = match Vec::from_iter(&nodes)[..] {
            [node] => node,
            [] if read_backup_time(&object).is_none() && !is_awaited => {
                self.progress.report(format!("Leaving out {claim}: its directory has no files yet"));
                return Ok(());
            }
            [] => return Err(FailureCause::EmptyHostVolume.with_detail(path.display().to_string()).into()),
            _ => return Err(FailureCause::AmbiguousHostVolume.with_detail(join_names(&nodes)).into()),
        };
        self.progress.report(format!("Saving {claim} on {node}"));
        let (origin, target) = (self.origin.clone(), self.target.clone());
        let request = NodeDataRequest::SaveHostVolume {
            origin,
            target,
            volume: volume.to_owned(),
            claim: claim.to_owned(),
            path,
        };
        self.service.ask_node::<()>(node, NodeRequest::NodeData(request), self.progress).await?;
        self.service.change_backup_time(volume, |_| Some(self.origin.time)).await
    }

    /// Only a full target fails the backup. A node without volumes may be off, or lack restic or its memory.
    pub(super) async fn save_nodes(mut self) -> Result<()> {
        let saves_images = self.service.read_settings()?.schedule.images;
        let earlier_failures = std::mem::take(&mut self.inventory.failures);
        for (node, survey) in &self.inventory.nodes {
            let Some(survey) = survey else { continue };
            let with_images = saves_images == Some(true) && survey.has_images();
            self.progress.report(format!(
                "Saving the files{} of {node}",
                if with_images { " and images" } else { "" }
            ));
            let request = NodeDataRequest::SaveNode {
                origin: self.origin.clone(),
                target: self.target.clone(),
                with_images,
            };
            match self.service.ask_node::<()>(node, NodeRequest::NodeData(request), self.progress).await {
                Ok(()) => {}
                Err(error) if error.cause() == FailureCause::TargetFull => return Err(error),
                Err(error) => {
                    tracing::warn!(node, error = %error.to_failure(), "cannot back up files of node");
                    self.inventory.failures.insert(node.clone(), error.to_failure());
                    self.service.remove_stale_locks(self.target).await?;
                }
            }
        }
        for data in self.inventory.describe_unsaved(saves_images) {
            self.progress.report(format!("warning: the backup lacks {data}"));
        }
        if self.inventory.failures == earlier_failures { Ok(()) } else { self.write_inventory().await }
    }
}
