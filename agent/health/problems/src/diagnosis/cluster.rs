//! Explains a cluster that has lost its leader, or would lose it with the next failure.

use agent_socket::no_leader_fault;
use cluster::raft_status::RaftStatus;
use problem_kinds::{PhysicalTask, Remedy};

use super::Diagnosis;

pub fn diagnose_lost_leader(raft: &RaftStatus) -> Diagnosis {
    let explanation = "The cluster has no leader, so its API does not work. Running pods continue, but failed pods are not replaced.";
    Diagnosis::new(explanation, no_leader_fault(&raft.this_node, &raft.voters).remedy())
        .with_headline("The cluster has no leader")
}

/// Returns `None` if the cluster keeps its majority after another failure. A cluster of one or two nodes has one voter
/// by design, which is no problem either.
pub fn diagnose_voters(voter_count: usize, silent_voters: &[&str]) -> Option<Diagnosis> {
    let running_count = voter_count.saturating_sub(silent_voters.len());
    let majority = voter_count / 2 + 1;
    if voter_count <= 1 || running_count > majority {
        return None;
    }
    let explanation = format!(
        "The cluster would not survive the failure of another node. It needs {majority} of its {voter_count} voters, and has none to spare."
    );
    let remedy = silent_voters.iter().fold(Remedy::new(), |remedy, name| {
        remedy.physical(format!("Bring {name} back"), PhysicalTask::PowerOn).on_node(name)
    });
    let step = "To have a spare voter otherwise, add a node. Add it before you delete a lost node, because a cluster of two nodes has only one voter";
    Some(
        Diagnosis::new(explanation, remedy.physical(step, PhysicalTask::AddNode))
            .with_headline("The cluster would not survive the failure of another node"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_needs_a_spare_voter_unless_it_has_only_one() {
        for (voter_count, silent_count, is_problem) in
            [(1, 0, false), (2, 0, true), (3, 0, false), (3, 1, true), (5, 1, false), (5, 2, true)]
        {
            let diagnosis = diagnose_voters(voter_count, &["a", "b"][..silent_count]);
            assert_eq!(diagnosis.is_some(), is_problem, "{silent_count} of {voter_count}");
        }
    }
}
