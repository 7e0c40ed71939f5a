//! What the pods and volumes of a node use, as the node reports it.

use machine_monitor::{CurrentPodUsage, MAX_MEASURED_PODS, PodUsageSample};
use serde::{Deserialize, Serialize};
use volume_rules::StoredVolume;

/// The maximum number of claims, and of volumes, that are kept from one node's report.
const MAX_VOLUMES: usize = 500;

/// Nodes with other versions of the agent read this report, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeUsageReport {
    pub pods: Vec<CurrentPodUsage>,
    pub mounted_claims: Vec<MountedClaimUsage>,
    /// The local volumes and the copies on the node.
    pub stored_volumes: Vec<StoredVolume>,
}

/// A claim that a pod on the node uses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MountedClaimUsage {
    pub namespace: String,
    pub name: String,
    pub used_bytes: u64,
}

impl NodeUsageReport {
    /// Limits what another node has sent, and sorts the pods for `pod_usage`.
    pub fn normalized(mut self) -> Self {
        self.pods.truncate(MAX_MEASURED_PODS);
        self.pods.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
        self.mounted_claims.truncate(MAX_VOLUMES);
        self.stored_volumes.truncate(MAX_VOLUMES);
        self
    }

    pub fn pod_usage(&self, namespace: &str, name: &str) -> Option<PodUsageSample> {
        let index = self
            .pods
            .binary_search_by_key(&(namespace, name), |pod| (pod.namespace.as_str(), pod.name.as_str()));
        Some(self.pods[index.ok()?].usage)
    }
}
