//! Collects the local volumes of the cluster, and the data that the nodes have of them.

use std::time::Duration;

use agent_socket::{ClaimName, OtherVolumeData, VolumeCopySummary, VolumeList, VolumeSummary};
use anyhow::{Context, Result};
use api_client::node::is_node_ready;
use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use resources::rules::storage::storage_bytes;
use volume_rules::{
    LocalVolume, StoredVolume, StoredVolumeKind, TRANSFER_ERROR_ANNOTATION, VolumePlacement, find_newest_copy,
};

/// A node may have to measure its volumes before it responds.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct ClaimedVolume {
    pub claim: ClaimName,
    pub volume: LocalVolume,
    pub object: PersistentVolume,
}

pub(super) async fn list_volumes(client: &ApiClient) -> Result<Vec<ClaimedVolume>> {
    let objects = ResourceApi::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await;
    let parse = |object: PersistentVolume| {
        let reference = object.spec.as_ref()?.claim_ref.clone().unwrap_or_default();
        let claim = ClaimName {
            namespace: reference.namespace.unwrap_or_default(),
            name: reference.name.unwrap_or_default(),
        };
        Some(ClaimedVolume { claim, volume: LocalVolume::parse(&object)?, object })
    };
    let mut volumes: Vec<ClaimedVolume> =
        objects.context("cannot list the volumes")?.into_iter().filter_map(parse).collect();
    volumes.sort_by(|a, b| a.claim.cmp(&b.claim));
    Ok(volumes)
}

pub(super) async fn list_nodes(client: &ApiClient) -> Result<Vec<Node>> {
    Ok(ResourceApi::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .context("cannot list the nodes")?
        .items)
}

/// What the nodes have on their disks.
#[derive(Default)]
pub(super) struct StoredData {
    /// With the name of the node.
    pub entries: Vec<(String, StoredVolume)>,
    pub silent_nodes: Vec<String>,
}

impl StoredData {
    pub(super) async fn fetch(client: &ApiClient, needs_usage: bool) -> Result<Self> {
        let fetch = async |node: &Node| {
            let request = http::Request::get(format!(
                "/api/v1/nodes/{}/proxy/volumes?usage={needs_usage}",
                node.name_any()
            ))
            .body(Vec::new());
            let response = client.request::<Vec<StoredVolume>>(request.ok().filter(|_| is_node_ready(node))?);
            tokio::time::timeout(NODE_RESPONSE_TIMEOUT, response).await.ok()?.ok()
        };
        let (nodes, mut data) = (list_nodes(client).await?, Self::default());
        let responses = futures::future::join_all(nodes.iter().map(fetch).collect::<Vec<_>>()).await;
        for (node, response) in nodes.iter().zip(responses) {
            match response {
                Some(entries) => {
                    data.entries.extend(entries.into_iter().map(|entry| (node.name_any(), entry)))
                }
                None => data.silent_nodes.push(node.name_any()),
            }
        }
        Ok(data)
    }

    pub(super) fn find_directory(&self, volume: &LocalVolume) -> Option<&StoredVolume> {
        self.entries
            .iter()
            .find(|(node, entry)| is_current_directory(volume, node, entry))
            .map(|(_, entry)| entry)
    }

    /// Returns the node, and the age in seconds.
    pub(super) fn find_newest_copy(&self, volume: &LocalVolume) -> Option<(&str, u64)> {
        find_newest_copy(self.entries_of(volume).map(|(node, entry)| (node, entry.kind)))
    }

    /// Returns a node that had the volume earlier, if no copy is newer than its directory.
    pub(super) fn find_earlier_directory(&self, volume: &LocalVolume) -> Option<VolumePlacement> {
        let candidates = self.entries_of(volume).filter_map(|(node, entry)| match entry.kind {
            StoredVolumeKind::Directory { epoch: Some(epoch) } if node != volume.placement.node => {
                Some((epoch, Some(node)))
            }
            StoredVolumeKind::Copy { epoch, .. } => Some((epoch, None)),
            _ => None,
        });
        let (epoch, node) = candidates.max()?;
        Some(VolumePlacement { node: node?.to_owned(), epoch })
    }

    fn entries_of<'a>(
        &'a self,
        volume: &LocalVolume,
    ) -> impl Iterator<Item = (&'a str, &'a StoredVolume)> + use<'a> {
        let name = volume.name.clone();
        let entries = self.entries.iter().filter(move |(_, entry)| entry.volume == name);
        entries.map(|(node, entry)| (node.as_str(), entry))
    }

    fn warn_of_deletion(
        &self,
        volume: &LocalVolume,
        node: &str,
        entry: &StoredVolume,
    ) -> Option<&'static str> {
        let is_newest_copy = matches!(entry.kind, StoredVolumeKind::Copy { .. })
            && self.find_newest_copy(volume).is_some_and(|(newest, _)| newest == node);
        if has_later_epoch(volume, node, entry) {
            Some("may be newer than the volume")
        } else if matches!(entry.kind, StoredVolumeKind::Directory { .. } | StoredVolumeKind::Replaced) {
            Some("may have changes that the volume lacks")
        } else {
            is_newest_copy.then_some("the newest copy")
        }
    }

    pub(super) fn describe(self, volumes: &[ClaimedVolume]) -> VolumeList {
        let other_data = self.entries.iter().filter_map(|(node, entry)| {
            let owner = volumes.iter().find(|owner| owner.volume.name == entry.volume);
            let is_used = owner.is_some_and(|owner| {
                is_current_directory(&owner.volume, node, entry)
                    || is_current_copy(&owner.volume, node, entry)
            });
            let claim = owner.map(|owner| owner.claim.clone());
            (!is_used).then(|| OtherVolumeData {
                node: node.clone(),
                path: entry.path.clone(),
                used_bytes: entry.used_bytes,
                claim,
                warning: owner
                    .and_then(|owner| self.warn_of_deletion(&owner.volume, node, entry))
                    .map(str::to_owned),
            })
        });
        let (other_data, volumes) =
            (other_data.collect(), volumes.iter().map(|volume| self.summarize(volume)).collect());
        VolumeList { volumes, other_data, silent_nodes: self.silent_nodes }
    }

    fn summarize(&self, ClaimedVolume { claim, volume, object }: &ClaimedVolume) -> VolumeSummary {
        let (node, directory) = (&volume.placement.node, self.find_directory(volume));
        let copy = volume.copy_node.clone().map(|copy_node| {
            let age_seconds = self.entries.iter().find_map(|(node, entry)| match entry.kind {
                StoredVolumeKind::Copy { age_seconds, .. }
                    if *node == copy_node && entry.volume == volume.name =>
                {
                    Some(age_seconds)
                }
                _ => None,
            });
            VolumeCopySummary { node: copy_node, age_seconds }
        });
        let later_data = self.entries_of(volume).find(|(node, entry)| has_later_epoch(volume, node, entry));
        let problem = match (&volume.transfer, directory) {
            (Some(transfer), _) => Some(match object.annotations().get(TRANSFER_ERROR_ANNOTATION) {
                Some(error) => format!("cannot move to {error}"),
                None => format!("moving to {}", transfer.node),
            }),
            _ if later_data.is_some() => {
                later_data.map(|(node, _)| format!("{node} has data that may be newer"))
            }
            (None, None) if self.silent_nodes.contains(node) => Some(format!("{node} does not respond")),
            (None, None) => Some(format!("the directory is missing on {node}")),
            (None, Some(_)) if volume.copy_interval.is_some() && copy.is_none() => {
                Some("no other node can keep a copy".to_owned())
            }
            (None, Some(directory)) => directory.problem.clone(),
        };
        VolumeSummary {
            claim: claim.clone(),
            volume: volume.name.clone(),
            node: node.clone(),
            size_bytes: storage_bytes(object.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
                .unsigned_abs(),
            is_size_enforced: volume.size_limit.is_some(),
            used_bytes: directory.and_then(|directory| directory.used_bytes),
            copy,
            problem,
        }
    }
}

fn is_current_directory(volume: &LocalVolume, node: &str, entry: &StoredVolume) -> bool {
    let is_current = matches!(entry.kind, StoredVolumeKind::Directory { epoch } if epoch.is_none_or(|epoch| epoch >= volume.placement.epoch));
    entry.volume == volume.name && node == volume.placement.node && is_current
}

/// The volume was on another node later than the API knows: a move was undone, or the cluster's state was restored.
fn has_later_epoch(volume: &LocalVolume, node: &str, entry: &StoredVolume) -> bool {
    let (StoredVolumeKind::Directory { epoch: Some(epoch) } | StoredVolumeKind::Copy { epoch, .. }) =
        entry.kind
    else {
        return false;
    };
    node != volume.placement.node && epoch > volume.placement.epoch
}

/// During a transfer, the data on all nodes may be needed.
fn is_current_copy(volume: &LocalVolume, node: &str, entry: &StoredVolume) -> bool {
    let is_copy = matches!(entry.kind, StoredVolumeKind::Copy { .. } | StoredVolumeKind::IncompleteCopy);
    volume.transfer.is_some() || (is_copy && volume.copy_node.as_deref() == Some(node))
}
