//! The faults in the agent's answer to `GET /info`.

use machine_monitor::{FaultImpact, NodeFault};

use crate::AgentInfo;

pub fn no_leader_fault(node: &str, voters: &[String]) -> NodeFault {
    let remedy = format!("more than half of these nodes have to run: {}", voters.join(", "));
    NodeFault::new("leader", FaultImpact::Api, format!("{node} finds no leader"), remedy)
}

impl AgentInfo {
    /// Returns the faults, also of an older agent that still runs after an upgrade of the package.
    pub fn all_faults(&self) -> Vec<NodeFault> {
        match (&self.faults, &self.problem) {
            (Some(faults), _) => faults.clone(),
            (None, Some(problem)) => vec![NodeFault::with_log_remedy("agent", FaultImpact::Api, problem)],
            (None, None) if self.role != "none" && self.leader.is_none() => {
                vec![no_leader_fault(&self.node, &self.voters)]
            }
            (None, None) => Vec::new(),
        }
    }
}
