//! Plans the upgrade of a cluster: one node at a time, the local node last, and only while the other voters
//! have a majority.

use crate::annotations::UpgradeProgress;

/// The state of a node in the current upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeUpgradeState {
    pub(crate) name: String,
    pub(crate) is_ready: bool,
    /// Whether the node votes in the Raft cluster.
    pub(crate) is_voter: bool,
    /// Whether the node directs the upgrade.
    pub(crate) is_local: bool,
    pub(crate) is_requested: bool,
    pub(crate) progress: Option<UpgradeProgress>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UpgradeStep {
    /// Drain this node and request its upgrade.
    Upgrade(String),
    /// Wait for this node, which is being upgraded.
    Wait(String),
    /// Stop the whole upgrade, for this reason.
    Stop(UpgradeStopReason),
    Done,
}

/// Why no further node is upgraded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpgradeStopReason {
    #[error("{node}: {reason}")]
    NodeFailed { node: String, reason: String },
    #[error("{node} is not Ready: no node is upgraded while another one is not Ready")]
    NodeNotReady { node: String },
    #[error("without {node} the cluster's state would have no majority")]
    NoMajority { node: String },
}

pub(crate) fn next_step(nodes: &[NodeUpgradeState]) -> UpgradeStep {
    let failure = nodes.iter().find_map(|node| match &node.progress {
        Some(UpgradeProgress::Failed(reason)) => {
            Some(UpgradeStopReason::NodeFailed { node: node.name.clone(), reason: reason.clone() })
        }
        _ => None,
    });
    if let Some(reason) = failure {
        return UpgradeStep::Stop(reason);
    }
    let is_done = |node: &NodeUpgradeState| node.progress == Some(UpgradeProgress::Done);
    let is_in_progress = |node: &&NodeUpgradeState| node.is_requested && !(is_done(node) && node.is_ready);
    if let Some(node) = nodes.iter().find(is_in_progress) {
        return UpgradeStep::Wait(node.name.clone());
    }
    let mut remaining: Vec<&NodeUpgradeState> = nodes.iter().filter(|node| !is_done(node)).collect();
    // Nodes without a vote are first, because a broken update does the least harm there.
    remaining.sort_by_key(|node| (node.is_local, node.is_voter, &node.name));
    let Some(node) = remaining.first() else { return UpgradeStep::Done };
    if let Some(unready) = nodes.iter().find(|node| !node.is_ready) {
        return UpgradeStep::Stop(UpgradeStopReason::NodeNotReady { node: unready.name.clone() });
    }
    let voters = nodes.iter().filter(|node| node.is_voter).count();
    // A cluster with one or two nodes has only one voter. Its API is unavailable while that node reboots.
    if node.is_voter && voters > 1 && (voters - 1) * 2 <= voters {
        return UpgradeStep::Stop(UpgradeStopReason::NoMajority { node: node.name.clone() });
    }
    UpgradeStep::Upgrade(node.name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn node_state(name: &str, is_voter: bool, is_local: bool) -> NodeUpgradeState {
        NodeUpgradeState {
            name: name.to_owned(),
            is_ready: true,
            is_voter,
            is_local,
            is_requested: false,
            progress: None,
        }
    }

    fn cluster_of_four() -> Vec<NodeUpgradeState> {
        vec![
            node_state("n1", true, true),
            node_state("n2", true, false),
            node_state("n3", true, false),
            node_state("n4", false, false),
        ]
    }

    #[test]
    fn nodes_are_upgraded_one_by_one_and_the_local_node_last() {
        let mut nodes = cluster_of_four();
        let mut order = Vec::new();
        loop {
            match next_step(&nodes) {
                UpgradeStep::Upgrade(name) => {
                    let node = nodes.iter_mut().find(|node| node.name == name).unwrap();
                    node.is_requested = true;
                    order.push(name.clone());
                    assert_eq!(next_step(&nodes), UpgradeStep::Wait(name.clone()));
                    let node = nodes.iter_mut().find(|node| node.name == name).unwrap();
                    (node.progress, node.is_ready) = (Some(UpgradeProgress::Done), false);
                    assert_eq!(
                        next_step(&nodes),
                        UpgradeStep::Wait(name.clone()),
                        "the next node has to wait until this one is Ready"
                    );
                    nodes.iter_mut().for_each(|node| node.is_ready = true);
                }
                UpgradeStep::Done => break,
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(order, ["n4", "n2", "n3", "n1"]);
    }

    #[test]
    fn first_failure_stops_the_upgrade() {
        let mut nodes = cluster_of_four();
        nodes[3].is_requested = true;
        nodes[3].progress = Some(UpgradeProgress::Failed("no space".to_owned()));
        let reason = UpgradeStopReason::NodeFailed { node: "n4".into(), reason: "no space".into() };
        assert_eq!(next_step(&nodes), UpgradeStep::Stop(reason));
    }

    #[test]
    fn no_node_is_upgraded_while_another_is_not_ready() {
        let mut nodes = cluster_of_four();
        nodes[1].is_ready = false;
        assert_eq!(
            next_step(&nodes),
            UpgradeStep::Stop(UpgradeStopReason::NodeNotReady { node: "n2".into() })
        );
    }

    #[test]
    fn single_voter_is_upgraded_but_not_one_of_two() {
        assert_eq!(next_step(&[node_state("n1", true, true)]), UpgradeStep::Upgrade("n1".to_owned()));
        let nodes = [node_state("n1", true, true), node_state("n2", false, false)];
        assert_eq!(next_step(&nodes), UpgradeStep::Upgrade("n2".to_owned()));
        let mut voters = [node_state("n1", true, true), node_state("n2", true, false)];
        assert!(matches!(next_step(&voters), UpgradeStep::Stop(UpgradeStopReason::NoMajority { .. })));
        voters[1].is_voter = false;
        assert_eq!(next_step(&voters), UpgradeStep::Upgrade("n2".to_owned()));
    }

    proptest! {
        /// In any cluster, an upgrade only begins while all other nodes are ready and keep a majority.
        #[test]
        fn other_nodes_keep_a_majority_during_an_upgrade(bits in proptest::collection::vec(any::<(bool, bool, bool, u8)>(), 1..8)) {
            let nodes: Vec<NodeUpgradeState> = bits.iter().enumerate().map(|(index, (ready, voter, requested, progress_kind))| {
                let progress = match progress_kind % 4 {
                    0 => Some(UpgradeProgress::Done),
                    1 => Some(UpgradeProgress::Failed("x".to_owned())),
                    2 => Some(UpgradeProgress::Running),
                    _ => None,
                };
                NodeUpgradeState {
                    name: format!("n{index}"), is_ready: *ready, is_voter: *voter, is_local: index == 0,
                    is_requested: *requested || progress.is_some(), progress,
                }
            }).collect();
            if let UpgradeStep::Upgrade(name) = next_step(&nodes) {
                let others = nodes.iter().filter(|node| node.name != name);
                prop_assert!(others.clone().all(|n| n.is_ready && (!n.is_requested || n.progress == Some(UpgradeProgress::Done))));
                let voters = nodes.iter().filter(|node| node.is_voter).count();
                let ready_voters = others.filter(|node| node.is_voter && node.is_ready).count();
                prop_assert!(voters <= 1 || ready_voters * 2 > voters);
            }
        }
    }
}
