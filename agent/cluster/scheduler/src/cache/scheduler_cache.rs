//! The scheduler's cache and queue: all objects that it watches, the pods that need a node, and unconfirmed
//! bindings.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use api_client::pod::{assigned_node, is_pod_finished};
use api_client::watch::{ObjectEvent, namespaced_name};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service},
    policy::v1::PodDisruptionBudget,
    storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass},
};
use resources::rules::storage::pod_claim_names;
use tokio::time::Instant;

use crate::cache::image_variants::{ARCHITECTURE_LABEL, MissingImageVariants, images_without_variant};
use crate::cache::objects::ObjectCache;
use crate::cache::snapshot::{ClusterSnapshot, NodeInfo, ServiceSelector, is_not_ready};
use crate::cache::volumes::{PodVolumesError, VolumeCache};
use crate::metrics::SchedulingAttempt;
use crate::preemption::pod_priority;
use crate::rules::pod_resources::reserved_requests;
use crate::rules::pod_volumes::{PodVolumes, VolumePlan};

pub(crate) use crate::cache::objects::NamespacedName;

/// A change that one of the scheduler's watches reports.
#[derive(Debug)]
// Large variants need no box, because the whole event is boxed while it is queued.
#[allow(clippy::large_enum_variant)]
pub(crate) enum ClusterEvent {
    Pod(ObjectEvent<Arc<Pod>>),
    Node(ObjectEvent<Node>),
    Service(ObjectEvent<Service>),
    PodDisruptionBudget(ObjectEvent<PodDisruptionBudget>),
    PersistentVolumeClaim(ObjectEvent<PersistentVolumeClaim>),
    PersistentVolume(ObjectEvent<PersistentVolume>),
    StorageClass(ObjectEvent<StorageClass>),
    CsiDriver(ObjectEvent<CSIDriver>),
    CsiNode(ObjectEvent<CSINode>),
    CsiStorageCapacity(ObjectEvent<CSIStorageCapacity>),
    Namespace(ObjectEvent<Namespace>),
}

/// A pod that is counted as running on its node, although the API has not confirmed the binding yet.
#[derive(Clone, Debug)]
struct AssumedPod {
    uid: String,
    node: String,
}

#[derive(Default)]
pub(crate) struct SchedulerCache {
    scheduler_name: String,
    pods: BTreeMap<NamespacedName, Arc<Pod>>,
    nodes: BTreeMap<String, Node>,
    /// The nodes of the last snapshot, except those that have changed since, or whose pods have.
    unchanged_nodes: BTreeMap<String, Arc<NodeInfo>>,
    services: ObjectCache<ServiceSelector>,
    namespaces: ObjectCache<Namespace>,
    budgets: ObjectCache<PodDisruptionBudget>,
    volume_cache: VolumeCache,
    missing_image_variants: MissingImageVariants,
    assumed_pods: BTreeMap<NamespacedName, AssumedPod>,
    /// Pods that are scheduled next.
    active_pods: BTreeSet<NamespacedName>,
    /// Pods that fit on no node, or whose binding failed. They wait for a change in the cluster.
    unschedulable: BTreeSet<NamespacedName>,
    /// The nodes that are reserved for pods while other pods there are preempted.
    nominated_nodes: BTreeMap<NamespacedName, String>,
    /// The last attempt for each pod that has no node yet.
    attempts: BTreeMap<NamespacedName, SchedulingAttempt>,
    /// Number of failed bindings of each pod that has no node.
    bind_failures: BTreeMap<NamespacedName, u32>,
    /// UIDs of pods that the scheduler is deleting, until the API confirms it.
    pods_being_deleted: BTreeSet<String>,
    /// The keys in the current initial lists of pods and of nodes.
    initial_lists: [Option<HashSet<NamespacedName>>; 2],
    /// Whether all pods and all nodes were listed once.
    has_listed: [bool; 2],
}

impl SchedulerCache {
    pub(crate) fn new(scheduler_name: String) -> Self {
        Self { scheduler_name, ..Self::default() }
    }

    /// Whether the initial lists of all watched objects are complete.
    pub(crate) fn has_synced(&self) -> bool {
        self.has_listed == [true; 2]
            && self.services.has_synced
            && self.namespaces.has_synced
            && self.budgets.has_synced
            && self.volume_cache.has_synced()
    }

    pub(crate) fn apply_event(&mut self, event: ClusterEvent) {
        match event {
            ClusterEvent::Pod(event) => self.apply_pod_event(event),
            ClusterEvent::Node(event) => self.apply_node_event(event),
            ClusterEvent::Service(event) => {
                self.services.apply_event_with(event, ServiceSelector::from_service);
            }
            ClusterEvent::PodDisruptionBudget(event) => self.budgets.apply_event(event),
            ClusterEvent::PersistentVolumeClaim(event) => {
                self.volume_cache.apply_claim_event(event);
                self.move_all_to_active();
            }
            ClusterEvent::PersistentVolume(event) => {
                self.volume_cache.apply_volume_event(event);
                self.move_all_to_active();
            }
            ClusterEvent::StorageClass(event) => {
                self.volume_cache.classes.apply_event(event);
                self.move_all_to_active();
            }
            ClusterEvent::CsiDriver(event) => {
                self.volume_cache.drivers.apply_event(event);
                self.move_all_to_active();
            }
            ClusterEvent::CsiNode(event) => {
                self.volume_cache.csi_nodes.apply_event(event);
                self.move_all_to_active();
            }
            ClusterEvent::CsiStorageCapacity(event) => {
                self.volume_cache.capacities.apply_event(event);
                self.move_all_to_active();
            }
            ClusterEvent::Namespace(event) => {
                self.namespaces.apply_event(event);
                self.move_all_to_active();
            }
        }
    }

    fn apply_pod_event(&mut self, event: ObjectEvent<Arc<Pod>>) {
        match event {
            ObjectEvent::Init => self.initial_lists[0] = Some(HashSet::new()),
            ObjectEvent::InitApply(pod) => {
                let key = namespaced_name(&pod.metadata);
                self.upsert_pod(pod);
                self.initial_lists[0].get_or_insert_default().insert(key);
            }
            ObjectEvent::InitDone => {
                let listed_keys = self.initial_lists[0].take().unwrap_or_default();
                let removed_keys: Vec<NamespacedName> =
                    self.pods.keys().filter(|k| !listed_keys.contains(*k)).cloned().collect();
                removed_keys.iter().for_each(|key| self.remove_pod(key));
                self.has_listed[0] = true;
            }
            ObjectEvent::Apply(pod) => self.upsert_pod(pod),
            ObjectEvent::Delete(pod) => self.remove_pod(&namespaced_name(&pod.metadata)),
        }
    }

    fn upsert_pod(&mut self, pod: Arc<Pod>) {
        let key = namespaced_name(&pod.metadata);
        self.invalidate_node_of_pod(&key);
        let is_bound = assigned_node(&pod).is_some();
        let is_assumed_pod_replaced =
            self.assumed_pods.get(&key).is_some_and(|a| Some(&a.uid) != pod.metadata.uid.as_ref());
        if is_bound || is_assumed_pod_replaced {
            self.assumed_pods.remove(&key);
        }
        let is_replaced = self.pods.get(&key).is_some_and(|old| old.metadata.uid != pod.metadata.uid);
        if is_bound || is_replaced || is_pod_finished(&pod) {
            self.nominated_nodes.remove(&key);
            self.attempts.remove(&key);
            self.bind_failures.remove(&key);
        } else if let Some(node) = nominated_node_in_status(&pod) {
            self.nominated_nodes.insert(key.clone(), node.to_owned());
        }
        let old_pod = self.pods.insert(key.clone(), pod);
        self.invalidate_node_of_pod(&key);
        let pod = &self.pods[&key];
        let has_changed_on_node = is_bound
            && old_pod.is_none_or(|old| {
                assigned_node(&old) != assigned_node(pod)
                    || old.metadata.labels != pod.metadata.labels
                    || old.metadata.deletion_timestamp != pod.metadata.deletion_timestamp
                    || reserved_requests(&old) != reserved_requests(pod)
            });
        if is_pod_finished(pod) || is_replaced || has_changed_on_node {
            // The pod can have released resources, or the affinity and spread rules of other pods count it differently.
            self.move_all_to_active();
        }
        let pod = &self.pods[&key];
        if (self.needs_node(pod) && !self.assumed_pods.contains_key(&key)) || self.is_on_unsuitable_node(pod)
        {
            self.unschedulable.remove(&key);
            self.active_pods.insert(key);
        } else {
            self.active_pods.remove(&key);
            self.unschedulable.remove(&key);
        }
    }

    fn invalidate_node_of_pod(&mut self, key: &NamespacedName) {
        let bound_node = self.pods.get(key).and_then(|pod| assigned_node(pod));
        if let Some(node) = bound_node.or_else(|| Some(&self.assumed_pods.get(key)?.node)) {
            self.unchanged_nodes.remove(node);
        }
    }

    fn remove_pod(&mut self, key: &NamespacedName) {
        self.invalidate_node_of_pod(key);
        if let Some(uid) = self.pods.remove(key).and_then(|pod| pod.metadata.uid.clone()) {
            self.pods_being_deleted.remove(&uid);
        }
        self.nominated_nodes.remove(key);
        self.attempts.remove(key);
        self.bind_failures.remove(key);
        self.assumed_pods.remove(key);
        self.active_pods.remove(key);
        self.unschedulable.remove(key);
        self.move_all_to_active();
    }

    fn apply_node_event(&mut self, event: ObjectEvent<Node>) {
        match event {
            ObjectEvent::Init => self.initial_lists[1] = Some(HashSet::new()),
            ObjectEvent::InitApply(node) => {
                self.initial_lists[1].get_or_insert_default().insert(namespaced_name(&node.metadata));
                self.upsert_node(node);
            }
            ObjectEvent::InitDone => {
                let listed_keys = self.initial_lists[1].take().unwrap_or_default();
                self.nodes.retain(|name, _| listed_keys.contains(&(String::new(), name.clone())));
                self.unchanged_nodes.clear();
                self.has_listed[1] = true;
                self.move_all_to_active();
            }
            ObjectEvent::Apply(node) => self.upsert_node(node),
            ObjectEvent::Delete(node) => {
                let name = namespaced_name(&node.metadata).1;
                self.nodes.remove(&name);
                self.unchanged_nodes.remove(&name);
                self.move_all_to_active();
            }
        }
    }

    fn upsert_node(&mut self, node: Node) {
        let name = namespaced_name(&node.metadata).1;
        self.unchanged_nodes.remove(&name);
        let old_node = self.nodes.insert(name, node.clone());
        if old_node.is_none_or(|old| scheduling_properties(&old) != scheduling_properties(&node)) {
            self.move_all_to_active();
        }
    }

    fn needs_node(&self, pod: &Pod) -> bool {
        let Some(spec) = &pod.spec else { return false };
        let is_ours =
            spec.scheduler_name.as_deref().is_none_or(|name| name.is_empty() || name == self.scheduler_name);
        let is_gated = spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
        is_ours
            && !is_gated
            && assigned_node(pod).is_none()
            && pod.metadata.deletion_timestamp.is_none()
            && !is_pod_finished(pod)
    }

    fn node_architecture(&self, node: &str) -> Option<String> {
        self.nodes.get(node)?.metadata.labels.as_ref()?.get(ARCHITECTURE_LABEL).cloned()
    }

    /// Whether a pod is bound to a node for which one of its images has no variant.
    pub(crate) fn is_on_unsuitable_node(&self, pod: &Pod) -> bool {
        assigned_node(pod).is_some()
            && pod.metadata.deletion_timestamp.is_none()
            && !is_pod_finished(pod)
            && !self.is_being_deleted(pod)
            && images_without_variant(pod).next().is_some()
    }

    /// Moves all unschedulable pods back to the pods that are scheduled next.
    pub(crate) fn move_all_to_active(&mut self) {
        self.active_pods.append(&mut self.unschedulable);
    }

    /// Returns the pods that need a node, sorted by priority and then by age.
    pub(crate) fn take_active_pods(&mut self) -> Vec<(NamespacedName, Arc<Pod>)> {
        let keys = std::mem::take(&mut self.active_pods);
        let mut pods: Vec<_> =
            keys.into_iter().filter_map(|key| self.pods.get(&key).cloned().map(|pod| (key, pod))).collect();
        for (_, pod) in &pods {
            // First record, for all pods, which images have no variant for a node's architecture. Otherwise
            // another pod with the same image could be scheduled to a node of that architecture in this
            // round.
            if let Some(architecture) = assigned_node(pod).and_then(|node| self.node_architecture(node)) {
                let images = images_without_variant(pod);
                images.for_each(|image| {
                    self.missing_image_variants.record_missing_variant(image, &architecture, Instant::now())
                });
            }
        }
        pods.sort_by(|(_, a), (_, b)| {
            pod_priority(b)
                .cmp(&pod_priority(a))
                .then_with(|| a.metadata.creation_timestamp.cmp(&b.metadata.creation_timestamp))
        });
        pods
    }

    pub(crate) fn start_attempt(&mut self, key: &NamespacedName) -> SchedulingAttempt {
        let attempt = SchedulingAttempt::start(self.attempts.get(key));
        self.attempts.insert(key.clone(), attempt);
        attempt
    }

    /// Returns the number of the pod's failed bindings, including this one.
    pub(crate) fn count_bind_failure(&mut self, key: &NamespacedName) -> u32 {
        let failures = self.bind_failures.entry(key.clone()).or_default();
        *failures += 1;
        *failures
    }

    pub(crate) fn has_active_pods(&self) -> bool {
        !self.active_pods.is_empty()
    }

    pub(crate) fn add_unschedulable(&mut self, key: NamespacedName) {
        if self.pods.contains_key(&key) {
            self.unschedulable.insert(key);
        }
    }

    /// Counts a pod as running on a node, before the API has confirmed the binding.
    pub(crate) fn assume_pod(&mut self, key: NamespacedName, pod: &Pod, node: &str) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        self.invalidate_node_of_pod(&key);
        self.unchanged_nodes.remove(node);
        self.assumed_pods.insert(key, AssumedPod { uid, node: node.to_owned() });
    }

    /// Removes a pod from its assumed node after a failed binding. Returns whether the pod still needs a
    /// node.
    pub(crate) fn forget_pod(&mut self, key: &NamespacedName, uid: &str) -> bool {
        if self.assumed_pods.get(key).is_some_and(|a| a.uid == uid) {
            self.invalidate_node_of_pod(key);
            self.assumed_pods.remove(key);
        }
        self.pods.get(key).is_some_and(|pod| self.needs_node(pod))
    }

    /// Offers the volumes of a failed binding to the other pods.
    pub(crate) fn forget_reservations(&mut self, plan: &VolumePlan) {
        if self.volume_cache.forget_reservations(plan) {
            self.move_all_to_active();
        }
    }

    /// Reserves a node for a pod while other pods there are preempted, or ends the reservation.
    pub(crate) fn set_nominated_node(&mut self, key: &NamespacedName, node: Option<String>) {
        match node {
            Some(node) => self.nominated_nodes.insert(key.clone(), node),
            None => self.nominated_nodes.remove(key),
        };
    }

    pub(crate) fn nominated_node(&self, key: &NamespacedName) -> Option<&str> {
        self.nominated_nodes.get(key).map(String::as_str)
    }

    /// Returns all other nominated pods whose priority is not lower than this pod's, with their nodes.
    pub(crate) fn competing_nominated_pods(
        &self,
        key: &NamespacedName,
        pod: &Pod,
    ) -> Vec<(String, Arc<Pod>)> {
        let others = self
            .nominated_nodes
            .iter()
            .filter(|(other_key, _)| *other_key != key && !self.assumed_pods.contains_key(other_key));
        others
            .filter_map(|(other_key, node)| Some((node.clone(), self.pods.get(other_key)?.clone())))
            .filter(|(_, other)| pod_priority(other) >= pod_priority(pod) && assigned_node(other).is_none())
            .collect()
    }

    /// Whether pods with lower priority are terminating on the node that is reserved for this pod.
    pub(crate) fn is_waiting_for_victims(&self, key: &NamespacedName, pod: &Pod) -> bool {
        let Some(node) = self.nominated_node(key) else { return false };
        self.pods.values().any(|other| {
            assigned_node(other) == Some(node)
                && pod_priority(other) < pod_priority(pod)
                && !is_pod_finished(other)
                && (other.metadata.deletion_timestamp.is_some() || self.is_being_deleted(other))
        })
    }

    pub(crate) fn is_being_deleted(&self, pod: &Pod) -> bool {
        pod.metadata.uid.as_ref().is_some_and(|uid| self.pods_being_deleted.contains(uid))
    }

    /// Records whether the scheduler is deleting a pod.
    pub(crate) fn set_being_deleted(&mut self, pod: &Pod, is_being_deleted: bool) {
        let Some(uid) = pod.metadata.uid.clone() else { return };
        if is_being_deleted {
            self.pods_being_deleted.insert(uid);
        } else {
            self.pods_being_deleted.remove(&uid);
        }
    }

    /// Returns what the pod's volumes require of its node, or the reason why the pod has to wait for them.
    pub(crate) fn pod_volumes(&self, key: &NamespacedName, pod: &Pod) -> Result<PodVolumes, PodVolumesError> {
        let node_using_claim = |claim: &str| {
            let others = self.pods.iter().filter(|(other_key, pod)| {
                *other_key != key
                    && other_key.0 == key.0
                    && !is_pod_finished(pod)
                    && pod_claim_names(pod).any(|name| name == claim)
            });
            let assumed_node = |other_key| self.assumed_pods.get(other_key).map(|pod| pod.node.as_str());
            others
                .filter_map(|(other_key, pod)| assigned_node(pod).or_else(|| assumed_node(other_key)))
                .next()
                .map(str::to_owned)
        };
        let mut volumes = self.volume_cache.pod_volumes(pod, &node_using_claim)?;
        let other_pods = self.placed_pods().filter(|(_, other)| other.metadata.uid != pod.metadata.uid);
        let other_pods = other_pods.map(|(node, other)| (node, &**other));
        volumes.driver_conflicts =
            self.volume_cache.find_driver_conflicts(pod, self.nodes.keys(), other_pods);
        Ok(volumes)
    }

    pub(crate) fn volume_cache_mut(&mut self) -> &mut VolumeCache {
        &mut self.volume_cache
    }

    /// Returns the nodes for which an image of the pod has no variant, with the reason.
    pub(crate) fn nodes_excluded_by_images(
        &self,
        pod: &Pod,
        snapshot: &ClusterSnapshot,
    ) -> BTreeMap<String, String> {
        self.missing_image_variants.excluded_nodes(pod, snapshot, Instant::now())
    }

    pub(crate) fn disruption_budgets(&self) -> Vec<Arc<PodDisruptionBudget>> {
        self.budgets.all()
    }

    /// Moves a pod back to the pods that are scheduled next, if it still needs a node.
    pub(crate) fn activate_pod(&mut self, key: NamespacedName) {
        let Some(pod) = self.pods.get(&key) else { return };
        if (self.needs_node(pod) && !self.assumed_pods.contains_key(&key)) || self.is_on_unsuitable_node(pod)
        {
            self.unschedulable.remove(&key);
            self.active_pods.insert(key);
        }
    }

    /// Returns the unfinished pods that are bound to a node or assumed on it, with that node.
    fn placed_pods(&self) -> impl Iterator<Item = (&str, &Arc<Pod>)> {
        self.pods.iter().filter(|(_, pod)| !is_pod_finished(pod)).filter_map(|(key, pod)| {
            Some((assigned_node(pod).or_else(|| self.assumed_pods.get(key).map(|a| a.node.as_str()))?, pod))
        })
    }

    /// Returns the nodes with the pods that are bound to them or assumed on them.
    pub(crate) fn snapshot(&mut self) -> ClusterSnapshot {
        let placed_pods = self.placed_pods().map(|(node, pod)| (node, pod.clone()));
        let changed_nodes = self.nodes.iter().filter(|(name, _)| !self.unchanged_nodes.contains_key(*name));
        let live_nodes =
            changed_nodes.map(|(_, node)| node).filter(|n| n.metadata.deletion_timestamp.is_none());
        let changes = ClusterSnapshot::new(live_nodes, placed_pods, self.services.all());
        self.unchanged_nodes.extend(changes.nodes.into_iter().map(|node| (node.name.clone(), node)));
        let labels = |namespace: Arc<Namespace>| {
            let meta = &namespace.metadata;
            (meta.name.clone().unwrap_or_default(), meta.labels.clone().unwrap_or_default())
        };
        let namespaces = Arc::new(self.namespaces.all().into_iter().map(labels).collect());
        ClusterSnapshot {
            namespace_labels: namespaces,
            nodes: self.unchanged_nodes.values().cloned().collect(),
            ..changes
        }
    }
}

fn nominated_node_in_status(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the properties of a node that influence scheduling. Heartbeats do not change them.
fn scheduling_properties(node: &Node) -> impl PartialEq + '_ {
    let status = node.status.as_ref();
    (
        &node.metadata.labels,
        &node.spec,
        status.and_then(|s| s.allocatable.as_ref()),
        status.and_then(|s| s.capacity.as_ref()),
        is_not_ready(node),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_bindings_are_forgotten_when_the_pod_is_deleted_or_bound() {
        let (mut cache, key) = (SchedulerCache::default(), ("default".to_owned(), "web".to_owned()));
        assert_eq!([cache.count_bind_failure(&key), cache.count_bind_failure(&key)], [1, 2]);
        cache.remove_pod(&key);
        assert_eq!(cache.count_bind_failure(&key), 1);
        let pod = json!({"metadata": {"namespace": "default", "name": "web"}, "spec": {"nodeName": "pi", "containers": []}});
        cache.upsert_pod(Arc::new(serde_json::from_value(pod).unwrap()));
        assert!(cache.bind_failures.is_empty());
    }
}
