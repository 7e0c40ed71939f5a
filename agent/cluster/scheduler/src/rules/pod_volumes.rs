//! Checks which nodes a pod's volumes allow, and plans how its claims get volumes on the selected node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api_client::selector::{label_selector_matches, node_selector_matches};
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::{CSIStorageCapacity, StorageClass},
};
use resources::rules::storage::{is_locally_provisioned, requested_storage_bytes};
use volume_rules::LocalVolume;

use crate::cache::snapshot::NodeInfo;
use crate::reasons;
use crate::rules::quantity::quantity_to_milli;

/// The provisioner of storage classes whose volumes are created manually.
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// What a pod's claims require of its node.
#[derive(Clone, Debug, Default)]
pub(crate) struct PodVolumes {
    /// The volumes of claims that are already bound.
    pub(crate) bound_volumes: Vec<Arc<PersistentVolume>>,
    /// Claims that get a volume when the pod has a node.
    pub(crate) unbound_claims: Vec<UnboundClaim>,
    /// The names of all claims whose phase is not `Bound` yet. A kubelet cannot mount them.
    pub(crate) pending_claims: Vec<String>,
    /// The nodes on which a CSI driver cannot mount the pod's volumes, with the reason.
    pub(crate) driver_conflicts: BTreeMap<String, &'static str>,
}

/// A claim that gets its volume when the first pod that uses it is scheduled.
#[derive(Clone, Debug)]
pub(crate) struct UnboundClaim {
    pub(crate) claim: Arc<PersistentVolumeClaim>,
    pub(crate) class: Arc<StorageClass>,
    /// The node on which the claim's volume must be created, if it is already decided.
    pub(crate) selected_node: Option<String>,
    /// Whether the selected node is written in the claim itself.
    pub(crate) is_node_in_claim: bool,
    /// How often the provisioner removed the selected node from the claim.
    pub(crate) provisioning_failures: u32,
    /// Nodes on which the provisioner could not create the volume.
    pub(crate) failed_nodes: BTreeSet<String>,
    /// The free capacity that the CSI driver reports for the storage class. `None` if it reports none.
    pub(crate) capacities: Option<Vec<Arc<CSIStorageCapacity>>>,
    /// Existing volumes that satisfy the claim, the smallest first.
    pub(crate) candidates: Vec<Arc<PersistentVolume>>,
}

/// The changes to volumes and claims that bring a pod's volumes to its node.
#[derive(Clone, Debug, Default)]
pub(crate) struct VolumePlan {
    /// Claims with the free volumes that they get.
    pub(crate) bindings: Vec<(Arc<PersistentVolumeClaim>, Arc<PersistentVolume>)>,
    /// Claims for which Bramble creates a volume on the node, and which do not name the node yet.
    pub(crate) claims_to_provision: Vec<String>,
    /// Claims of external provisioners, and local ones that have no volume although they name a node. This can take
    /// long, so the pod is scheduled again once these claims are bound.
    pub(crate) external_claims: Vec<ExternalClaim>,
}

/// A claim whose volume is not created during the binding of its pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExternalClaim {
    pub(crate) name: String,
    pub(crate) provisioner: String,
    /// Whether the claim already names the selected node.
    pub(crate) is_node_in_claim: bool,
}

impl PodVolumes {
    /// Returns the nodes that the pod's volumes exclude, with the reason. `retry` allows nodes on which a
    /// provisioner has failed before.
    pub(crate) fn excluded_nodes(&self, nodes: &[Arc<NodeInfo>], retry: bool) -> BTreeMap<String, String> {
        let reason = |node: &NodeInfo| {
            let has_failed_here = |claim: &UnboundClaim| claim.failed_nodes.contains(&node.name);
            let is_failed_node = !retry && self.unbound_claims.iter().any(has_failed_here);
            let driver_conflict = self.driver_conflicts.get(&node.name).copied();
            self.plan_for_node(node)
                .err()
                .or(driver_conflict)
                .or(is_failed_node.then_some(reasons::PROVISIONING_FAILED))
        };
        nodes.iter().filter_map(|node| Some((node.name.clone(), reason(node)?.to_owned()))).collect()
    }

    /// Returns how often provisioners removed the selected node from claims of this pod.
    pub(crate) fn provisioning_failures(&self) -> u32 {
        self.unbound_claims.iter().map(|claim| claim.provisioning_failures).sum()
    }

    /// Returns the changes that are necessary if the pod goes to this node, or the reason why it cannot.
    pub(crate) fn plan_for_node(&self, node: &NodeInfo) -> Result<VolumePlan, &'static str> {
        if !self.bound_volumes.iter().all(|volume| is_volume_reachable(volume, node)) {
            return Err(reasons::NODE_CONFLICT);
        }
        if self
            .bound_volumes
            .iter()
            .filter_map(|volume| LocalVolume::parse(volume))
            .any(|volume| volume.is_stopped())
        {
            return Err(reasons::VOLUME_MOVING);
        }
        let mut plan = VolumePlan::default();
        let mut used_volumes: BTreeSet<Option<&String>> = BTreeSet::new();
        for unbound_claim in &self.unbound_claims {
            if unbound_claim.selected_node.as_ref().is_some_and(|selected_node| *selected_node != node.name) {
                return Err(reasons::BIND_CONFLICT);
            }
            let mut free_volumes =
                unbound_claim.candidates.iter().filter(|v| !used_volumes.contains(&v.metadata.name.as_ref()));
            match free_volumes
                .find(|volume| !unbound_claim.is_node_in_claim && is_volume_reachable(volume, node))
            {
                Some(volume) => {
                    used_volumes.insert(volume.metadata.name.as_ref());
                    plan.bindings.push((unbound_claim.claim.clone(), volume.clone()));
                }
                None => unbound_claim.plan_provisioning(node, &mut plan)?,
            }
        }
        Ok(plan)
    }
}

impl UnboundClaim {
    fn plan_provisioning(&self, node: &NodeInfo, plan: &mut VolumePlan) -> Result<(), &'static str> {
        let provisioner = self.class.provisioner.as_str();
        if provisioner.is_empty() || provisioner == NO_PROVISIONER || !is_topology_allowed(&self.class, node)
        {
            return Err(reasons::BIND_CONFLICT);
        }
        if !self.has_enough_capacity(node) {
            return Err(reasons::NOT_ENOUGH_SPACE);
        }
        let name = self.claim.metadata.name.clone().unwrap_or_default();
        if self.is_node_in_claim || !is_locally_provisioned(Some(&self.class)) {
            let provisioner = provisioner.to_owned();
            plan.external_claims.push(ExternalClaim {
                name,
                provisioner,
                is_node_in_claim: self.is_node_in_claim,
            });
        } else {
            plan.claims_to_provision.push(name);
        }
        Ok(())
    }

    /// Whether storage that the node can reach has enough space for the volume, as far as the CSI driver
    /// reports it.
    fn has_enough_capacity(&self, node: &NodeInfo) -> bool {
        let requested_size = i128::from(requested_storage_bytes(&self.claim)).saturating_mul(1000);
        let suffices = |capacity: &Arc<CSIStorageCapacity>| {
            let max_size = capacity.maximum_volume_size.as_ref().or(capacity.capacity.as_ref());
            max_size.is_some_and(|size| quantity_to_milli(size) >= requested_size)
                && label_selector_matches(capacity.node_topology.as_ref(), Some(&node.labels))
        };
        self.capacities.as_ref().is_none_or(|all| all.iter().any(suffices))
    }
}

/// Whether the volume's node affinity allows the node.
fn is_volume_reachable(volume: &PersistentVolume, node: &NodeInfo) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|node_selector| node_selector_matches(node_selector, &node.name, &node.labels))
}

/// Whether the `allowedTopologies` of a storage class include the node.
fn is_topology_allowed(class: &StorageClass, node: &NodeInfo) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    terms.is_empty()
        || terms.iter().any(|term| {
            let expressions = term.match_label_expressions.as_deref().unwrap_or_default();
            let has_label = |key: &String, values: &Vec<String>| {
                node.labels.get(key).is_some_and(|value| values.contains(value))
            };
            !expressions.is_empty() && expressions.iter().all(|e| has_label(&e.key, &e.values))
        })
}
