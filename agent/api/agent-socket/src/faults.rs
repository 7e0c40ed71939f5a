//! The faults in the agent's answer to `GET /info`.

use problem_kinds::{FaultImpact, NodeFault, PhysicalTask, ProblemKind, Remedy};

use crate::AgentInfo;

/// `voters` is empty if the node has no replica, and has not reached a leader since it started.
pub fn no_leader_fault(node: &str, voters: &[String]) -> NodeFault {
    let reach_voters = |text: &str| {
        Remedy::new().physical(text, PhysicalTask::PowerOn).physical(
            format!("Check the network between {node} and the other nodes."),
            PhysicalTask::CheckNetwork,
        )
    };
    let (first_steps, condition) = match voters {
        [] => (reach_voters("Start the other nodes."), "the cards of the voters are lost"),
        [voter] if voter == node => {
            (Remedy::new().advise("It is the only voter, so see its other problems."), "they persist")
        }
        [voter] => (
            reach_voters(&format!("The only voter, {voter}, has to run.")).on_node(voter),
            "the voter's card is lost or was written again",
        ),
        _ => (
            reach_voters(&format!("More than half of these nodes have to run: {}.", voters.join(", "))),
            "the cards of the missing voters are lost",
        ),
    };
    // In a larger cluster, a node without a vote has only a copy that can be a day old.
    let survivor = if voters.len() > 1 { "voter, or else on another node" } else { "node" };
    let remedy = first_steps
        .run(
            format!("Only if {condition}, continue on one remaining {survivor}"),
            "kube-config enable-master --from-copy",
        )
        .advise("Then join new cards to that node.");
    let mut fault =
        NodeFault::new(ProblemKind::NoLeader, FaultImpact::Api, format!("{node} finds no leader"), remedy);
    // Scripts know the fault of a node by this name, and the problem of the cluster by the kind's reason.
    fault.name = "leader".to_owned();
    fault
}

impl AgentInfo {
    /// The nodes that replicate the cluster's state without a vote.
    pub fn learners(&self) -> Vec<&str> {
        let names = self.raft.as_ref().and_then(|raft| raft["learners"].as_array());
        names.into_iter().flatten().filter_map(|name| name.as_str()).collect()
    }
}
