//! Requests what the pods and volumes of a node use.

use std::net::SocketAddr;

use machine_monitor::{PodUsageHistory, WorkloadHistory, WorkloadKey};
use problems::usage::NodeUsageReport;

/// Provides the usage of pods and volumes. Each method returns `None` if there is no answer, also if the node's agent
/// is too old.
#[async_trait::async_trait]
pub trait UsageSource: Send + Sync + 'static {
    async fn fetch_usage(&self, node_name: &str) -> Option<NodeUsageReport>;
    async fn fetch_pod_history(&self, node_name: &str, namespace: &str, pod: &str)
    -> Option<PodUsageHistory>;
    /// The inner `None` means that the node has nothing of this workload.
    async fn fetch_workload_history(
        &self,
        node_name: &str,
        key: &WorkloadKey,
    ) -> Option<Option<WorkloadHistory>>;
    /// Sends a GET request to the store of the monitoring add-on, and returns the body of a successful response.
    async fn query_monitoring(&self, address: SocketAddr, path_and_query: &str) -> Option<Vec<u8>>;
}
