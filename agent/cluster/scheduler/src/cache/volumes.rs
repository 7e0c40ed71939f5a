//! The claims, volumes and storage classes that the scheduler watches, and the nodes that are selected for
//! new volumes.

mod driver_limits;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::watch::{ObjectEvent, namespaced_name};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
};
use resources::rules::storage::{
    ClaimNotOwnedByPod, bound_volume_name, check_claim_belongs_to_pod, is_volume_reserved_for,
    pod_claim_names, requested_storage_bytes, reserved_volume_satisfies_claim, selected_node, storage_bytes,
    storage_class_name, volume_satisfies_claim, waits_for_first_consumer,
};

use crate::cache::objects::{NamespacedName, ObjectCache};
use crate::reasons::{CLAIM, CLAIM_IN_USE, UNBOUND_CLAIMS};
use crate::rules::pod_volumes::{PodVolumes, UnboundClaim, VolumePlan};

/// The controllers record in this annotation why a deleted claim still exists.
pub const CLAIM_DELETION_ANNOTATION: &str = "bramble.io/deletion";
/// The cluster has stopped the pod of the deleted claim, so a replacement may use the claim.
pub const CLAIM_DELETION_POSTPONED: &str = "postponed";

/// Why a pod has to wait for its volumes. The texts are upstream's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PodVolumesError {
    #[error("{CLAIM} \"{0}\" not found")]
    ClaimNotFound(String),
    #[error(transparent)]
    ClaimNotOwned(#[from] ClaimNotOwnedByPod),
    #[error("{CLAIM} \"{0}\" is being deleted")]
    ClaimBeingDeleted(String),
    #[error("{CLAIM_IN_USE}")]
    ClaimInUse,
    #[error("persistentvolume \"{0}\" not found")]
    VolumeNotFound(String),
    #[error("{UNBOUND_CLAIMS}")]
    UnboundImmediateClaims,
}

#[derive(Default)]
pub(crate) struct VolumeCache {
    claims: ObjectCache<PersistentVolumeClaim>,
    volumes: ObjectCache<PersistentVolume>,
    pub(crate) classes: ObjectCache<StorageClass>,
    pub(crate) drivers: ObjectCache<CSIDriver>,
    pub(crate) csi_nodes: ObjectCache<CSINode>,
    pub(crate) capacities: ObjectCache<CSIStorageCapacity>,
    /// The nodes that the scheduler is writing to claims, until the watch confirms it.
    assumed_selected_nodes: BTreeMap<NamespacedName, String>,
    /// The claims for which the scheduler is reserving volumes, by volume, until the watch shows a change of it. Otherwise
    /// pods with several claims would select the same volumes, and each could get only some of those that it needs.
    assumed_reservations: BTreeMap<NamespacedName, NamespacedName>,
    /// Claims from which the provisioner removed the selected node, because it cannot create a volume there.
    provisioning_failures: BTreeMap<NamespacedName, ProvisioningFailures>,
}

/// How often a provisioner removed the selected node from a claim, and from which nodes.
#[derive(Clone, Debug, Default)]
struct ProvisioningFailures {
    count: u32,
    nodes: BTreeSet<String>,
}

impl VolumeCache {
    pub(crate) fn has_synced(&self) -> bool {
        self.claims.has_synced
            && self.volumes.has_synced
            && self.classes.has_synced
            && self.drivers.has_synced
            && self.csi_nodes.has_synced
            && self.capacities.has_synced
    }

    pub(crate) fn apply_claim_event(&mut self, event: ObjectEvent<PersistentVolumeClaim>) {
        match &event {
            ObjectEvent::InitApply(claim) | ObjectEvent::Apply(claim) => self.update_selected_node(claim),
            ObjectEvent::Delete(_) | ObjectEvent::Init | ObjectEvent::InitDone => {}
        }
        let may_delete_claims = matches!(event, ObjectEvent::Delete(_) | ObjectEvent::InitDone);
        self.claims.apply_event(event);
        if may_delete_claims {
            let exists = |(namespace, name): &NamespacedName| self.claims.get(namespace, name).is_some();
            self.assumed_selected_nodes.retain(|key, _| exists(key));
            self.provisioning_failures.retain(|key, _| exists(key));
        }
    }

    pub(crate) fn apply_volume_event(&mut self, event: ObjectEvent<PersistentVolume>) {
        match &event {
            ObjectEvent::Apply(volume) | ObjectEvent::Delete(volume) => {
                self.assumed_reservations.remove(&namespaced_name(&volume.metadata));
            }
            ObjectEvent::InitDone => self.assumed_reservations.clear(),
            ObjectEvent::Init | ObjectEvent::InitApply(_) => {}
        }
        self.volumes.apply_event(event);
    }

    /// Records the volumes that are being reserved for the claims of a pod.
    pub(crate) fn assume_reservations(&mut self, plan: &VolumePlan) {
        for (claim, volume) in &plan.bindings {
            self.assumed_reservations
                .insert(namespaced_name(&volume.metadata), namespaced_name(&claim.metadata));
        }
    }

    /// Frees the volumes of a failed binding that the watch still shows unchanged. Returns whether there were any.
    pub(crate) fn forget_reservations(&mut self, plan: &VolumePlan) -> bool {
        let count = self.assumed_reservations.len();
        self.assumed_reservations.retain(|_, claim| {
            !plan.bindings.iter().any(|(planned, _)| namespaced_name(&planned.metadata) == *claim)
        });
        self.assumed_reservations.len() < count
    }

    /// A `Pending` volume is skipped: the volume controller is about to change it, which would make the reservation fail.
    fn can_reserve(&self, volume: &PersistentVolume, claim: &NamespacedName) -> bool {
        let is_new = volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Pending"));
        !is_new
            && self
                .assumed_reservations
                .get(&namespaced_name(&volume.metadata))
                .is_none_or(|other| other == claim)
    }

    fn update_selected_node(&mut self, claim: &PersistentVolumeClaim) {
        let key = namespaced_name(&claim.metadata);
        self.assumed_selected_nodes.remove(&key);
        let old_claim = self.claims.get(&key.0, &key.1).filter(|old| old.metadata.uid == claim.metadata.uid);
        // Without an earlier version, this is a new claim, which may have the name of a deleted one.
        if bound_volume_name(claim).is_some() || old_claim.is_none() {
            self.provisioning_failures.remove(&key);
            return;
        }
        if let Some(node) = old_claim.and_then(selected_node).filter(|_| selected_node(claim).is_none()) {
            let failures = self.provisioning_failures.entry(key).or_default();
            failures.count += 1;
            failures.nodes.insert(node.to_owned());
        }
    }

    /// Records the node that is being written to claims of a pod.
    pub(crate) fn assume_selected_node(&mut self, namespace: &str, claims: &[String], node: &str) {
        let keys = claims.iter().map(|name| (namespace.to_owned(), name.clone()));
        self.assumed_selected_nodes.extend(keys.map(|key| (key, node.to_owned())));
    }

    /// Forgets the node for these claims, because writing it failed.
    pub(crate) fn forget_selected_node(&mut self, namespace: &str, claims: &[String]) {
        for name in claims {
            self.assumed_selected_nodes.remove(&(namespace.to_owned(), name.clone()));
        }
    }

    /// Returns what a pod's claims require of its node, or the reason why the pod has to wait for them.
    /// `node_using_claim` returns the node of another pod that uses a claim.
    pub(crate) fn pod_volumes(
        &self,
        pod: &Pod,
        node_using_claim: &dyn Fn(&str) -> Option<String>,
    ) -> Result<PodVolumes, PodVolumesError> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut pod_volumes = PodVolumes::default();
        for name in pod_claim_names(pod).collect::<BTreeSet<_>>() {
            let claim = self.claims.get_shared(namespace, name);
            let claim = claim.ok_or_else(|| PodVolumesError::ClaimNotFound(name.to_owned()))?;
            if is_claim_of_ephemeral_volume(pod, name) {
                check_claim_belongs_to_pod(&claim, pod)?;
            }
            let deletion =
                claim.metadata.annotations.as_ref().and_then(|map| map.get(CLAIM_DELETION_ANNOTATION));
            if claim.metadata.deletion_timestamp.is_some()
                && deletion.is_none_or(|state| state != CLAIM_DELETION_POSTPONED)
            {
                return Err(PodVolumesError::ClaimBeingDeleted(name.to_owned()));
            }
            let modes = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
            if modes.iter().any(|mode| mode == "ReadWriteOncePod") && node_using_claim(name).is_some() {
                return Err(PodVolumesError::ClaimInUse);
            }
            let is_bound = is_claim_bound(&claim);
            if !is_bound {
                pod_volumes.pending_claims.push(name.to_owned());
            }
            if let Some(name) = bound_volume_name(&claim) {
                let volume = self.volumes.get_shared("", name);
                let volume = volume.ok_or_else(|| PodVolumesError::VolumeNotFound(name.to_owned()))?;
                let has_claim = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_some());
                if !is_bound && has_claim && !is_volume_reserved_for(&volume, &claim) {
                    return Err(PodVolumesError::UnboundImmediateClaims);
                }
                pod_volumes.bound_volumes.push(volume);
                continue;
            }
            let class = self.classes.get_shared("", storage_class_name(&claim));
            let Some(class) = class.filter(|class| waits_for_first_consumer(Some(class))) else {
                return Err(PodVolumesError::UnboundImmediateClaims);
            };
            // The volume controller will soon write this volume into the claim.
            if let Some(volume) =
                self.volumes.all().into_iter().find(|v| reserved_volume_satisfies_claim(v, &claim))
            {
                pod_volumes.bound_volumes.push(volume);
                continue;
            }
            pod_volumes.unbound_claims.push(self.build_unbound_claim(claim, class, node_using_claim));
        }
        // As in upstream, small claims select volumes first, which leaves the larger volumes to the other
        // claims.
        pod_volumes.unbound_claims.sort_by_key(|unbound| requested_storage_bytes(&unbound.claim));
        Ok(pod_volumes)
    }

    fn build_unbound_claim(
        &self,
        claim: Arc<PersistentVolumeClaim>,
        class: Arc<StorageClass>,
        node_using_claim: &dyn Fn(&str) -> Option<String>,
    ) -> UnboundClaim {
        let key = namespaced_name(&claim.metadata);
        let mut candidates = self.volumes.all();
        candidates.retain(|volume| volume_satisfies_claim(volume, &claim) && self.can_reserve(volume, &key));
        candidates.sort_by_key(|volume| {
            (
                storage_bytes(volume.spec.as_ref().and_then(|s| s.capacity.as_ref())),
                volume.metadata.name.clone(),
            )
        });
        let node_of_claim = selected_node(&claim)
            .map(str::to_owned)
            .or_else(|| self.assumed_selected_nodes.get(&key).cloned());
        let failures = self.provisioning_failures.get(&key).cloned().unwrap_or_default();
        let reports_capacity = self.drivers.get("", &class.provisioner).and_then(|d| d.spec.storage_capacity);
        let is_of_class = |capacity: &Arc<CSIStorageCapacity>| {
            Some(&capacity.storage_class_name) == class.metadata.name.as_ref()
        };
        let capacities = || self.capacities.all().into_iter().filter(is_of_class).collect();
        UnboundClaim {
            // If another pod with this claim was assigned to a node just now, the volume will be created
            // there.
            selected_node: node_of_claim.clone().or_else(|| node_using_claim(&key.1)),
            is_node_in_claim: node_of_claim.is_some(),
            provisioning_failures: failures.count,
            failed_nodes: failures.nodes,
            capacities: (reports_capacity == Some(true)).then(capacities),
            claim,
            class,
            candidates,
        }
    }
}

pub(crate) fn is_claim_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
}

/// Whether a claim belongs to a generic ephemeral volume of the pod.
fn is_claim_of_ephemeral_volume(pod: &Pod, claim: &str) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut ephemeral_volumes = volumes.filter(|volume| volume.ephemeral.is_some());
    ephemeral_volumes
        .any(|volume| volume.persistent_volume_claim.as_ref().is_some_and(|c| c.claim_name == claim))
}

#[cfg(test)]
mod tests;
