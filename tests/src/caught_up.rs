//! Waits until a node has applied the state of the API.

use crate::cluster::TestCluster;

impl TestCluster {
    /// Placeholder until the agent reports its revisions.
    pub fn wait_until_node_caught_up(&self, _node: usize) {
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
}
