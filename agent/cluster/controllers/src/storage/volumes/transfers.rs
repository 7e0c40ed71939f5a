//! Shows the cache to [`volume_rules::continue_transfer`], and turns its decisions about moves and recoveries into writes.

use std::sync::Arc;
use std::time::Duration;

use api_client::node::{has_failed_disk, is_node_ready};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube_core::ResourceExt;
use resources::rules::storage::{bound_volume_name, is_volume_reserved_for, pod_claim_names};
use volume_rules::{
    LeaderAction, LocalVolume, TransferCluster, VolumeTransfer, continue_transfer, has_started_container,
    is_ephemeral_claim,
};

use super::claim_reference;
use super::transfer_requests::{CachedVolume, StepAction};
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::nodes::lifecycle::replacement::ReplacementFinder;
use crate::pod;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting transfer is reconciled, so that the leader notices the transfer's deadline.
const WAIT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct CachedCluster<'a>(pub &'a ReconcileContext<'a>);

impl<'a> CachedCluster<'a> {
    pub(super) fn find_claim(&self, volume: &str) -> Option<&'a PersistentVolumeClaim> {
        let object = self.0.cluster.persistent_volumes.get("", volume)?;
        let reference = claim_reference(object)?;
        let claims = &self.0.cluster.persistent_volume_claims;
        let claim = claims.get(reference.namespace.as_deref()?, reference.name.as_deref()?);
        claim.filter(|claim| is_volume_reserved_for(object, claim))
    }

    pub(super) fn find_cached_volume(&self, name: &str) -> Option<CachedVolume> {
        let object = self.0.cluster.persistent_volumes.get("", name)?;
        let (volume, claim) = (LocalVolume::parse(object)?, self.find_claim(name).cloned());
        Some(CachedVolume { object: object.clone(), volume, claim })
    }

    /// Returns each pod once.
    fn list_pods(&self, volumes: &[String]) -> Vec<&'a Pod> {
        let mut pods: Vec<&Pod> = Vec::new();
        for claim in volumes.iter().filter_map(|volume| self.find_claim(volume)) {
            let (namespace, name) =
                (claim.metadata.namespace.as_deref().unwrap_or_default(), claim.name_any());
            for p in self.0.cluster.pods.in_namespace(namespace).filter(|p| !pod::is_pod_finished(p)) {
                if pod_claim_names(p).any(|claim| claim == name)
                    && !pods.iter().any(|known| std::ptr::eq(*known, p))
                {
                    pods.push(p);
                }
            }
        }
        pods
    }

    fn list_pods_elsewhere(&self, volumes: &[String], node: &str) -> Vec<&'a Pod> {
        let mut pods = self.list_pods(volumes);
        let mut local_volumes = volumes.iter().filter_map(|name| self.find_volume(name));
        let takeover =
            local_volumes.find(|volume| volume.former_volume().is_some()).and_then(|volume| volume.transfer);
        // A pod holds the directory before it has a container, for example while it waits for its image. A replacement
        // with a `nodeName` is on the node at once, but does not get the directory and is not deleted again.
        let may_hold_directory = |p: &Pod, transfer: &VolumeTransfer| {
            let created_at =
                p.metadata.creation_timestamp.as_ref().map(|time| time.0.as_second().unsigned_abs());
            has_started_container(p) || created_at <= transfer.step_started_at
        };
        pods.retain(|p| {
            pod::assigned_node(p).is_some_and(|own| {
                own != node || takeover.as_ref().is_some_and(|transfer| may_hold_directory(p, transfer))
            })
        });
        pods
    }

    /// Returns the pods that will need room on `node`. An ending pod counts only until its replacement exists.
    fn list_arriving_pods(&self, volumes: &[String], node: &str) -> Vec<&'a Pod> {
        let mut pods = self.list_pods(volumes);
        pods.retain(|p| pod::assigned_node(p) != Some(node));
        if pods.iter().any(|p| p.metadata.deletion_timestamp.is_none()) {
            pods.retain(|p| p.metadata.deletion_timestamp.is_none());
        }
        pods
    }

    /// Returns `None` if the pod has been deleted already. A node that is not ready would never confirm its end.
    fn delete_pod(&self, p: &Pod) -> Option<ApiWrite> {
        let target = TargetObject::from_object(p).in_any_version();
        if pod::assigned_node(p).is_some_and(|node| self.is_node_ready(node)) {
            p.metadata.deletion_timestamp.is_none().then(|| ApiWrite::delete(target))
        } else {
            (p.metadata.deletion_grace_period_seconds != Some(0)).then(|| ApiWrite::force_delete(target))
        }
    }

    pub(super) fn confirm_volume(&self, name: &str) -> ApiWrite {
        ApiWrite::confirm_cached(self.0.cluster, PersistentVolume::KIND, "", name)
    }

    pub(super) fn continue_transfer(
        &self,
        cached: &CachedVolume,
        transfer: &VolumeTransfer,
    ) -> ReconcileOutcome {
        let revision = api_client::resource_version_number(&cached.object);
        let (writes, delay) = match continue_transfer(&cached.volume, revision, self) {
            LeaderAction::Wait => (Vec::new(), WAIT_INTERVAL),
            LeaderAction::Write(change) => {
                let deciding_volume = transfer.first_volume().unwrap_or(&cached.volume.name);
                let confirmation =
                    (deciding_volume != change.volume).then(|| self.confirm_volume(deciding_volume));
                let write =
                    self.find_cached_volume(&change.volume).map(|changed| changed.write_change(*change));
                (confirmation.into_iter().chain(write).collect(), POLL_INTERVAL)
            }
            LeaderAction::DeletePods => {
                let pods = self.list_pods_elsewhere(&transfer.volume_names(), &transfer.node);
                let mut writes: Vec<ApiWrite> = pods.into_iter().filter_map(|p| self.delete_pod(p)).collect();
                if !writes.is_empty() {
                    writes.insert(0, self.confirm_volume(&cached.volume.name));
                }
                (writes, POLL_INTERVAL)
            }
            LeaderAction::Ask(request) => {
                let action = StepAction { cached: cached.clone(), request: *request };
                (vec![ApiWrite::Perform(Arc::new(action))], POLL_INTERVAL)
            }
        };
        ReconcileOutcome { writes, requeue_after: Some(delay), ..ReconcileOutcome::default() }
    }
}

impl TransferCluster for CachedCluster<'_> {
    fn now(&self) -> u64 {
        self.0.wall_time.as_second().unsigned_abs()
    }

    fn find_volume(&self, name: &str) -> Option<LocalVolume> {
        LocalVolume::parse(self.0.cluster.persistent_volumes.get("", name)?)
    }

    fn is_node_ready(&self, node: &str) -> bool {
        self.0.cluster.nodes.get("", node).is_some_and(is_node_ready)
    }

    fn has_failed_disk(&self, node: &str) -> bool {
        self.0.cluster.nodes.get("", node).is_some_and(has_failed_disk)
    }

    fn list_application(&self, volume: &LocalVolume) -> Vec<LocalVolume> {
        let (mut volumes, mut next) = (vec![volume.clone()], 0);
        while let Some(name) = volumes.get(next).map(|volume| volume.name.clone()) {
            for p in self.list_pods(&[name]) {
                let namespace = p.metadata.namespace.as_deref().unwrap_or_default();
                let claims = pod_claim_names(p)
                    .filter_map(|name| self.0.cluster.persistent_volume_claims.get(namespace, name));
                for name in claims.filter(|claim| !is_ephemeral_claim(claim)).filter_map(bound_volume_name) {
                    if volumes.iter().all(|known| known.name != name) {
                        volumes.extend(self.find_volume(name));
                    }
                }
            }
            next += 1;
        }
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        volumes
    }

    fn explain_obstacle(&self, volumes: &[String], node: &str) -> Option<String> {
        if let Some(claim) =
            volumes.iter().filter_map(|name| self.find_claim(name)).find(|claim| is_ephemeral_claim(claim))
        {
            return Some(format!("the claim {} is ephemeral, and is deleted with its pod", claim.name_any()));
        }
        let pods = self.list_arriving_pods(volumes, node);
        let old_node = pods.iter().find_map(|p| pod::assigned_node(p)).unwrap_or_default();
        let (mut finder, object) =
            (ReplacementFinder::new(old_node, self.0), self.0.cluster.nodes.get("", node)?);
        // Of two transfers that do not fit together, the one with the lower name continues.
        let comes_first = |other: &LocalVolume| match &other.transfer {
            _ if volumes.contains(&other.name) => false,
            Some(transfer) if !transfer.step.is_committed() => {
                transfer.node == node
                    && transfer
                        .first_volume()
                        .is_some_and(|first| volumes.iter().all(|own| first < own.as_str()))
            }
            transfer => transfer.is_some() && other.placement.node == node,
        };
        let all_volumes = self.0.cluster.persistent_volumes.all().filter_map(LocalVolume::parse);
        let earlier_volumes: Vec<String> = all_volumes.filter(comes_first).map(|other| other.name).collect();
        for other in self.list_arriving_pods(&earlier_volumes, node) {
            if !pods.iter().any(|own| std::ptr::eq(*own, other)) {
                finder.assume_pod(other, node);
            }
        }
        pods.iter().find_map(|p| {
            let reason = finder.explain_obstacle(p, object, volumes);
            finder.assume_pod(p, node);
            Some(format!("the pod {} could not run on {node}: {}", p.name_any(), reason?))
        })
    }

    fn has_pods_elsewhere(&self, volumes: &[String], node: &str, counts_ending: bool) -> bool {
        self.list_pods_elsewhere(volumes, node).iter().any(|p| counts_ending || self.delete_pod(p).is_some())
    }
}
