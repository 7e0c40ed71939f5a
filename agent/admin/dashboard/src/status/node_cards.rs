//! Joins the Node objects with the reports of their machines.

use std::collections::BTreeMap;

use problem_kinds::{ProblemKind, ProblemSeverity};
use problems::MachineCondition;
use problems::machines::MachineSummary;
use problems::rows::{NodeRow, StatusStyle};

use super::DashboardStatus;

/// A node that is off has no report, and no node has an object before the API has answered.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct NodeCard<'a> {
    pub(crate) name: &'a str,
    pub(crate) node: Option<&'a NodeRow>,
    pub(crate) machine: Option<&'a MachineSummary>,
}

/// Advice is grey, so that a healthy node does not look broken.
pub(crate) fn condition_style(condition: &MachineCondition) -> StatusStyle {
    match ProblemKind::from_reason(&condition.check).map(ProblemKind::severity) {
        Some(ProblemSeverity::Advice) => StatusStyle::Inactive,
        _ => condition.style,
    }
}

impl DashboardStatus {
    /// Sorted by name.
    pub(crate) fn node_cards(&self) -> Vec<NodeCard<'_>> {
        let mut cards = BTreeMap::<&str, NodeCard<'_>>::new();
        for node in &self.nodes.rows {
            cards.entry(&node.name).or_default().node = Some(node);
        }
        for machine in &self.machines {
            cards.entry(&machine.name).or_default().machine = Some(machine);
        }
        if self.nodes.rows.is_empty() {
            // Without a majority there is no list, and only Raft knows the voters that are off.
            for name in self.raft.voters.iter().chain(&self.raft.learners) {
                cards.entry(name).or_default();
            }
        }
        cards.into_iter().map(|(name, card)| NodeCard { name, ..card }).collect()
    }
}
