//! The scheduler without its connection to the API. Tests of other crates use it in simulated clusters, which have
//! pods and nodes, but no volumes.

use std::sync::Arc;

use api_client::watch::ObjectEvent;
use k8s_openapi::api::core::v1::{Node, Pod};
use rand::{SeedableRng, rngs::StdRng};

use crate::cache::scheduler_cache::{ClusterEvent, SchedulerCache};
use crate::scheduling_cycle::choose_node;

pub struct SimulatedScheduler {
    cache: SchedulerCache,
    rng: StdRng,
}

/// The decision to run a pod on a node.
#[derive(Clone, Debug)]
pub struct PodBinding {
    pub namespace: String,
    pub pod: String,
    pub uid: String,
    pub node: String,
}

impl SimulatedScheduler {
    /// Creates a scheduler that has just listed all objects.
    pub fn new(seed: u64, pods: Vec<Pod>, nodes: Vec<Node>) -> Self {
        let mut cache = SchedulerCache::new("default-scheduler".to_owned());
        pods.into_iter().for_each(|pod| cache.apply_event(pod_event(ObjectEvent::InitApply(pod))));
        nodes
            .into_iter()
            .for_each(|node| cache.apply_event(ClusterEvent::Node(ObjectEvent::InitApply(node))));
        for event in [
            ClusterEvent::Pod(ObjectEvent::InitDone),
            ClusterEvent::Node(ObjectEvent::InitDone),
            ClusterEvent::Service(ObjectEvent::InitDone),
            ClusterEvent::PodDisruptionBudget(ObjectEvent::InitDone),
            ClusterEvent::PersistentVolumeClaim(ObjectEvent::InitDone),
            ClusterEvent::PersistentVolume(ObjectEvent::InitDone),
            ClusterEvent::StorageClass(ObjectEvent::InitDone),
            ClusterEvent::CsiDriver(ObjectEvent::InitDone),
            ClusterEvent::CsiNode(ObjectEvent::InitDone),
            ClusterEvent::CsiStorageCapacity(ObjectEvent::InitDone),
            ClusterEvent::Namespace(ObjectEvent::InitDone),
        ] {
            cache.apply_event(event);
        }
        Self { cache, rng: StdRng::seed_from_u64(seed) }
    }

    pub fn apply_pod_event(&mut self, event: ObjectEvent<Pod>) {
        self.cache.apply_event(pod_event(event));
    }

    pub fn apply_node_event(&mut self, event: ObjectEvent<Node>) {
        self.cache.apply_event(ClusterEvent::Node(event));
    }

    /// Selects nodes for all pods that need one.
    pub fn schedule_pods(&mut self) -> Vec<PodBinding> {
        let mut bindings = Vec::new();
        let mut snapshot = self.cache.snapshot();
        for (key, pod) in self.cache.take_active_pods() {
            let node = self.cache.pod_volumes(&key, &pod).ok().and_then(|volumes| {
                choose_node(&self.cache, &key, &pod, &volumes, &mut snapshot, &mut self.rng).ok()
            });
            let Some(node) = node else {
                self.cache.add_unschedulable(key);
                continue;
            };
            self.cache.assume_pod(key.clone(), &pod, &node);
            snapshot.add_pod(&node, pod.clone());
            let uid = pod.metadata.uid.clone().unwrap_or_default();
            bindings.push(PodBinding { namespace: key.0, pod: key.1, uid, node });
        }
        bindings
    }

    /// Tries a pod again after the API refused its binding, or did not answer.
    pub fn retry_failed_binding(&mut self, binding: &PodBinding) {
        let key = (binding.namespace.clone(), binding.pod.clone());
        if self.cache.forget_pod(&key, &binding.uid) {
            self.cache.activate_pod(key);
        }
    }
}

/// Returns the event as the watch of pods delivers it.
pub(crate) fn pod_event(event: ObjectEvent<Pod>) -> ClusterEvent {
    ClusterEvent::Pod(event.map(|mut pod| {
        resources::trim_pod_for_cache(&mut pod);
        Arc::new(pod)
    }))
}
