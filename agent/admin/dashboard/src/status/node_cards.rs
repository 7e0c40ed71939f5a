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

impl NodeCard<'_> {
    pub(crate) fn status_text(&self) -> &str {
        self.node.map_or("Unknown", |node| &node.status)
    }

    fn words(&self) -> Vec<String> {
        let mut words = vec![self.name.to_owned(), self.status_text().to_owned()];
        if let Some(node) = self.node {
            words.extend(
                [&node.kubelet_version].into_iter().chain(&node.roles).chain(&node.addresses).cloned(),
            );
        }
        if let Some(machine) = self.machine {
            words.extend(
                machine.conditions().into_iter().map(|condition| condition.text).chain([machine.board()]),
            );
        }
        words
    }
}

/// Advice is grey, so that a healthy node does not look broken.
pub(crate) fn condition_style(condition: &MachineCondition) -> StatusStyle {
    match ProblemKind::from_reason(&condition.check).map(ProblemKind::severity) {
        Some(ProblemSeverity::Advice) => StatusStyle::Inactive,
        _ => condition.style,
    }
}

impl DashboardStatus {
    /// The cards that match the filter, sorted by name.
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
        let cards = cards.into_iter().map(|(name, card)| NodeCard { name, ..card });
        cards.filter(|card| self.filter.matches("", card.words())).collect()
    }
}
