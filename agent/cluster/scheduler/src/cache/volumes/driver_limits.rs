//! Finds the nodes on which a CSI driver cannot mount the volumes of a pod.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use resources::rules::storage::{CsiVolumeId, bound_volume_name, pod_claim_names, storage_class_name};

use super::VolumeCache;

const REASON_VOLUME_LIMIT: &str = "node(s) exceed max volume count";
const REASON_DRIVER_MISSING: &str = "node(s) do not have the CSI driver of a volume";

impl VolumeCache {
    /// Returns the excluded nodes with the reason. `placed_pods` are the other pods, with their nodes.
    pub(crate) fn find_driver_conflicts<'a>(
        &self,
        pod: &Pod,
        nodes: impl Iterator<Item = &'a String>,
        placed_pods: impl Iterator<Item = (&'a str, &'a Pod)>,
    ) -> BTreeMap<String, &'static str> {
        let own_volumes: BTreeSet<CsiVolumeId> = self.csi_volumes(pod).collect();
        if own_volumes.is_empty() {
            return BTreeMap::new();
        }
        let mut volumes_by_node: BTreeMap<&str, BTreeSet<CsiVolumeId>> = BTreeMap::new();
        for (node, other) in placed_pods {
            volumes_by_node.entry(node).or_default().extend(self.csi_volumes(other));
        }
        let find_conflict = |node: &String| {
            let present_volumes = volumes_by_node.remove(node.as_str()).unwrap_or_default();
            let mut new_volumes = own_volumes.difference(&present_volumes);
            let reason = new_volumes.find_map(|new| {
                let count =
                    present_volumes.union(&own_volumes).filter(|volume| volume.driver == new.driver).count();
                self.check_driver(node, &new.driver, count).err()
            });
            Some((node.clone(), reason?))
        };
        nodes.filter_map(find_conflict).collect()
    }

    fn check_driver(&self, node: &str, driver: &str, volume_count: usize) -> Result<(), &'static str> {
        let mut drivers = self.csi_nodes.get("", node).into_iter().flat_map(|node| &node.spec.drivers);
        let Some(entry) = drivers.find(|entry| entry.name == driver) else {
            let is_required =
                self.drivers.get("", driver).and_then(|driver| driver.spec.prevent_pod_scheduling_if_missing);
            return if is_required == Some(true) { Err(REASON_DRIVER_MISSING) } else { Ok(()) };
        };
        let limit =
            entry.allocatable.as_ref().and_then(|allocatable| usize::try_from(allocatable.count?).ok());
        if limit.is_some_and(|limit| volume_count > limit) { Err(REASON_VOLUME_LIMIT) } else { Ok(()) }
    }

    /// A claim without a volume counts as a volume of its provisioner.
    fn csi_volumes(&self, pod: &Pod) -> impl Iterator<Item = CsiVolumeId> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        pod_claim_names(pod).filter_map(move |name| {
            let claim = self.claims.get(namespace, name)?;
            match bound_volume_name(claim) {
                Some(volume) => CsiVolumeId::of_volume(self.volumes.get("", volume)?),
                None => {
                    let driver = self.classes.get("", storage_class_name(claim))?.provisioner.clone();
                    Some(CsiVolumeId { driver, handle: format!("{namespace}/{name}") })
                }
            }
        })
    }
}
