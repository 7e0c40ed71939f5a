//! Waits until a node has applied the state of the API.

use agent_socket::{CatchUpReport, CatchUpRequest};

use crate::cluster::TestCluster;

/// How long the agent waits before it names the parts that are behind. The wait then continues with a new request.
const REPORT_TIMEOUT_SECONDS: u32 = 10;

impl TestCluster {
    /// Waits until a node's agent runs, and its peers, proxy, policies, DNS and ingress have applied everything that was
    /// written to the API before this call.
    #[track_caller]
    pub fn wait_until_node_caught_up(&self, node: usize) {
        let request = CatchUpRequest { timeout_seconds: REPORT_TIMEOUT_SECONDS };
        self.wait_until_ok(&format!("node {node} has caught up"), |cluster| {
            let report: CatchUpReport = cluster.call_agent(node, &request)?;
            report.describe_parts_behind().map_or(Ok(()), Err)
        });
    }
}
