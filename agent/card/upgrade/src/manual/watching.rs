//! Follows a manual upgrade for the command.

use std::time::Duration;

use agent_socket::ProgressReporter;
use api_client::ApiClient;
use kube_core::ResourceExt;
use tokio::time::{Instant, sleep};

use super::outcome::{ClusterUpgradeOutcome, PendingUpgrade};
use super::record::{ManualUpgrade, ManualUpgradeResult};
use crate::cluster_upgrade::{ClusterUpgradeError, NODE_UPGRADE_TIMEOUT, list_nodes, unfinished_request_id};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Eq)]
pub enum UpgradeEvent {
    /// The directing node has got its request. Its reboot ends a command that runs there.
    LastNodeStarted(ClusterUpgradeOutcome),
    Ended(ManualUpgradeResult),
}

pub struct UpgradeWatcher<'a> {
    upgrade: &'a ManualUpgrade,
    next_message: u32,
    has_seen_last_node: bool,
}

impl<'a> UpgradeWatcher<'a> {
    pub fn new(upgrade: &'a ManualUpgrade) -> Self {
        let has_seen_last_node = upgrade.update.requested_nodes.contains(&upgrade.directing_node);
        Self { upgrade, next_message: 0, has_seen_last_node }
    }

    /// Passes on the director's messages until the next event.
    pub async fn next_event(
        &mut self,
        client: &ApiClient,
        progress: &ProgressReporter,
    ) -> Result<UpgradeEvent, ClusterUpgradeError> {
        let mut answered_at = Instant::now();
        loop {
            match self.poll(client, progress).await {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => answered_at = Instant::now(),
                // The only voter may be rebooting.
                Err(ClusterUpgradeError::ListNodes(_)) if answered_at.elapsed() < NODE_UPGRADE_TIMEOUT => {}
                Err(error) => return Err(error),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(
        &mut self,
        client: &ApiClient,
        progress: &ProgressReporter,
    ) -> Result<Option<UpgradeEvent>, ClusterUpgradeError> {
        let (nodes, node) = (list_nodes(client).await?, self.upgrade.directing_node.clone());
        let object = nodes.iter().find(|object| object.name_any() == node);
        let stored = object.and_then(ManualUpgrade::of_node).filter(|stored| stored.id == self.upgrade.id);
        let Some(stored) = stored else { return Err(ClusterUpgradeError::Replaced { node }) };
        for (number, line) in stored.messages.range(self.next_message..) {
            progress.report(line);
            self.next_message = number.saturating_add(1);
        }
        if let Some(result) = stored.result {
            return Ok(Some(UpgradeEvent::Ended(result)));
        }
        if let Some(request_id) = object.and_then(unfinished_request_id)
            && stored.update.current_node.as_ref() == Some(&node)
            && !std::mem::replace(&mut self.has_seen_last_node, true)
        {
            let pending = Some(PendingUpgrade { node, request_id });
            return Ok(Some(UpgradeEvent::LastNodeStarted(ClusterUpgradeOutcome::new(
                &nodes,
                &stored.known_nodes,
                pending,
            ))));
        }
        Ok(None)
    }
}
