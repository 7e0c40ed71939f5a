//! The result of a cluster upgrade.
//!
//! The program that runs the upgrade ends when its own node reboots. So the outcome only names the request of the local
//! node, and the result of that request is read later.

use std::collections::BTreeMap;
use std::fmt;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::plan::UpgradeStopReason;
use super::targets::NodeTarget;
use super::{ClusterUpgradeError, NODE_UPGRADE_TIMEOUT, POLL_INTERVAL};
use crate::annotations::{
    UPGRADE_REQUEST_ANNOTATION, UPGRADE_STATUS_ANNOTATION, UpgradeProgress, UpgradeRequest, UpgradeStatus,
    parse_annotation,
};

/// What a cluster upgrade did with each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterUpgradeOutcome {
    /// The nodes that were upgraded, or were up to date.
    pub done: Vec<String>,
    /// The nodes whose agent is from a Debian package, which the user has to upgrade.
    pub without_card: Vec<String>,
    /// The nodes that joined after the bundles were selected.
    pub joined: Vec<String>,
    /// The upgrade of the local node, if it was requested.
    pub pending: Option<PendingUpgrade>,
}

/// The upgrade of a node that was requested and has no result yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingUpgrade {
    pub node: String,
    pub request_id: String,
}

impl ClusterUpgradeOutcome {
    pub(super) fn new(
        nodes: &[Node],
        targets: &BTreeMap<String, NodeTarget>,
        pending: Option<PendingUpgrade>,
    ) -> Self {
        let mut outcome = Self { pending, ..Self::default() };
        for node in nodes {
            let name = node.name_any();
            let has_no_slot = parse_annotation::<UpgradeStatus>(node, UPGRADE_STATUS_ANNOTATION)
                .is_some_and(|status| status.progress == UpgradeProgress::Done && status.slot.is_empty());
            match targets.get(&name) {
                _ if outcome.pending.as_ref().is_some_and(|pending| pending.node == name) => {}
                None => outcome.joined.push(name),
                Some(target) if *target == NodeTarget::NoCard || has_no_slot => {
                    outcome.without_card.push(name)
                }
                Some(_) => outcome.done.push(name),
            }
        }
        outcome
    }

    /// Counts the node of the pending upgrade as done.
    pub fn complete_pending(&mut self) {
        self.done.extend(self.pending.take().map(|pending| pending.node));
    }
}

impl fmt::Display for ClusterUpgradeOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let done = self.done.len();
        let total = done + self.without_card.len() + self.joined.len() + self.pending.iter().count();
        if done == total {
            return write!(f, "All {total} nodes are done.");
        }
        write!(f, "{done} of {total} nodes are done.")?;
        if let Some(PendingUpgrade { node, .. }) = &self.pending {
            write!(f, " The last one is {node}.")?;
        }
        if !self.without_card.is_empty() {
            let names = self.without_card.join(", ");
            write!(
                f,
                "\nSome nodes have no Bramble card; install the next version's package on them: {names}"
            )?;
        }
        if !self.joined.is_empty() {
            let names = self.joined.join(", ");
            write!(f, "\nFor the nodes that joined during the upgrade, run the command again: {names}")?;
        }
        Ok(())
    }
}

impl PendingUpgrade {
    /// Reads the progress from the Node object. Returns `None` if the request was replaced or removed.
    ///
    /// # Errors
    /// If the Node object cannot be read.
    pub async fn read_progress(&self, client: &ApiClient) -> Result<Option<UpgradeProgress>, ApiError> {
        let node = ResourceApi::<Node>::all(client.clone()).get(&self.node).await?;
        let is_requested = parse_annotation::<UpgradeRequest>(&node, UPGRADE_REQUEST_ANNOTATION)
            .is_some_and(|request| request.id == self.request_id);
        let status = parse_annotation::<UpgradeStatus>(&node, UPGRADE_STATUS_ANNOTATION)
            .filter(|status| status.id == self.request_id);
        Ok(is_requested.then(|| status.map_or(UpgradeProgress::Running, |status| status.progress)))
    }

    /// Waits until the node reports a failure, or the time for its upgrade is over. If the node installs the update, its
    /// reboot comes first.
    pub async fn wait_for_failure(&self, client: &ApiClient) -> ClusterUpgradeError {
        let failure = async {
            loop {
                // The API is briefly unavailable while this node gives up leadership.
                if let Ok(Some(UpgradeProgress::Failed(reason))) = self.read_progress(client).await {
                    return UpgradeStopReason::NodeFailed { node: self.node.clone(), reason };
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        match timeout(NODE_UPGRADE_TIMEOUT, failure).await {
            Ok(reason) => ClusterUpgradeError::Stopped(reason),
            Err(_) => ClusterUpgradeError::TimedOut { node: self.node.clone() },
        }
    }
}
