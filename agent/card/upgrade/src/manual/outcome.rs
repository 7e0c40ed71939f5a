//! The result of a cluster upgrade.
//!
//! The command ends when its own node reboots. So the outcome only names the request of the local
//! node, and the result of that request is read later.

use std::collections::BTreeSet;
use std::fmt;

use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use serde::{Deserialize, Serialize};

use crate::cluster_upgrade::card_version;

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
        known_nodes: &BTreeSet<String>,
        pending: Option<PendingUpgrade>,
    ) -> Self {
        let mut outcome = Self { pending, ..Self::default() };
        for node in nodes {
            let name = node.name_any();
            if !known_nodes.contains(&name) {
                outcome.joined.push(name);
            } else if card_version(node).is_none() {
                outcome.without_card.push(name);
            } else if outcome.pending.as_ref().is_none_or(|pending| pending.node != name) {
                outcome.done.push(name);
            }
        }
        outcome
    }

    /// Counts the node of the pending upgrade as done.
    pub(super) fn complete_pending(&mut self) {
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
