//! Opens the page of a node without a cluster, and hands its port to the status pages.

use anyhow::Result;

use super::{NodeAgent, START_RETRY_DELAY};
use crate::ports::listeners::NodeListeners;
use crate::ports::setup_port::SetupPort;

impl NodeAgent {
    /// Opens the page at the start, and whenever the node has left a cluster or has failed to join one.
    pub async fn keep_setup_page(&self) {
        loop {
            if self.open_setup_page().await.is_err() {
                // The status pages close their port in the background.
                tokio::time::sleep(START_RETRY_DELAY).await;
                if let Err(error) = self.open_setup_page().await {
                    tracing::warn!(port = self.config.status_port, %error, "cannot serve the page of this node");
                }
            }
            self.cluster_files_deleted.notified().await;
        }
    }

    async fn open_setup_page(&self) -> Result<()> {
        let _change = self.change_lock.lock().await;
        let is_in_no_cluster = self.running_node().is_none() && matches!(self.files.load_state(), Ok(None));
        let mut port = self.setup_port.lock();
        // A node without a cluster has no sign-in.
        if is_in_no_cluster && self.config.status_page.anonymous && port.is_none() {
            *port = Some(SetupPort::start(self.config.clone())?);
        }
        Ok(())
    }

    pub(super) fn bind_ports(&self) -> Result<NodeListeners> {
        let status_port = self.setup_port.lock().as_ref().map(SetupPort::share_listener).transpose()?;
        NodeListeners::bind_all(&self.config, status_port)
    }
}
