//! The faults in the agent's answer to `GET /info`.

use machine_monitor::{FaultImpact, NodeFault};

use crate::AgentInfo;

/// `voters` is empty if the node has no replica, and has not reached a leader since it started.
pub fn no_leader_fault(node: &str, voters: &[String]) -> NodeFault {
    let first_step = match voters {
        [] => "start the other nodes. If the cards of the voters are lost".to_owned(),
        [voter] if voter == node => {
            "it is the only voter, so see its other problems. If they persist".to_owned()
        }
        [voter] => format!("the only voter, {voter}, has to run. If its card is lost or was written again"),
        _ => format!(
            "more than half of these nodes have to run: {}. If their cards are lost",
            voters.join(", ")
        ),
    };
    let remedy = format!(
        "{first_step}, run kube-config enable-master --from-copy on a remaining node, and then join new cards to that node"
    );
    NodeFault::new("leader", FaultImpact::Api, format!("{node} finds no leader"), remedy)
}

impl AgentInfo {
    /// The nodes that replicate the cluster's state without a vote.
    pub fn learners(&self) -> Vec<&str> {
        let names = self.raft.as_ref().and_then(|raft| raft["learners"].as_array());
        names.into_iter().flatten().filter_map(|name| name.as_str()).collect()
    }

    /// Returns the faults, also of an older agent that still runs after an upgrade of the package.
    pub fn all_faults(&self) -> Vec<NodeFault> {
        match (&self.faults, &self.problem) {
            (Some(faults), _) => faults.clone(),
            (None, Some(problem)) => vec![NodeFault::with_log_remedy("agent", FaultImpact::Api, problem)],
            (None, None) if self.role.is_in_cluster() && self.leader.is_none() => {
                vec![no_leader_fault(&self.node, &self.voters)]
            }
            (None, None) => Vec::new(),
        }
    }
}
