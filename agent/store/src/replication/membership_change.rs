//! Changes of the Raft membership, and the errors of creating a cluster.

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfState};

/// A change of the Raft members. Joint consensus applies it, so two majorities can never make different
/// decisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RaftMembershipChange {
    /// Adds a member that receives the log but does not vote.
    AddLearner(u64),
    /// Makes learners vote.
    Promote(Vec<u64>),
    Remove(Vec<u64>),
    /// Replaces the whole membership.
    Set {
        voters: Vec<u64>,
        learners: Vec<u64>,
    },
}

/// Why [`Store::bootstrap`](crate::Store::bootstrap) could not create a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The node belongs to a cluster, or has received messages from one.
    #[error("this node already has Raft state")]
    AlreadyInitialized,
    #[error("cannot write to disk: {0}")]
    Disk(String),
    #[error("the store is closed")]
    Closed,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipChangeError {
    /// This node is not the leader, or is transferring its leadership.
    #[error("this node is not the leader")]
    NotLeader,
    #[error("another membership change is under way")]
    InProgress,
    #[error("{0}")]
    Invalid(String),
    /// This node lost its leadership during the change, which may or may not be applied.
    #[error("the leader changed during the membership change, which may or may not be applied")]
    OutcomeUnknown,
    #[error("the store is closed")]
    Closed,
}

impl RaftMembershipChange {
    /// Returns the Raft changes that lead from `conf` to the new members, or none if there is nothing to
    /// change.
    pub(crate) fn conf_changes(
        &self,
        conf: &ConfState,
    ) -> Result<Vec<ConfChangeSingle>, MembershipChangeError> {
        let mut voters = conf.voters.clone();
        let mut learners = conf.learners.clone();
        match self {
            RaftMembershipChange::AddLearner(id) if voters.contains(id) || learners.contains(id) => {}
            RaftMembershipChange::AddLearner(id) => learners.push(*id),
            RaftMembershipChange::Promote(ids) => {
                for id in ids.iter().filter(|id| !conf.voters.contains(id)) {
                    if !learners.contains(id) {
                        return Err(MembershipChangeError::Invalid(format!("{id} is not a learner")));
                    }
                    learners.retain(|l| l != id);
                    voters.push(*id);
                }
            }
            RaftMembershipChange::Remove(ids) => {
                voters.retain(|id| !ids.contains(id));
                learners.retain(|id| !ids.contains(id));
            }
            RaftMembershipChange::Set { voters: new_voters, learners: new_learners } => {
                voters.clone_from(new_voters);
                learners.clone_from(new_learners);
            }
        }
        if voters.is_empty() {
            return Err(MembershipChangeError::Invalid("the cluster needs at least one voter".into()));
        }
        if voters.iter().chain(&learners).any(|id| *id == 0) {
            return Err(MembershipChangeError::Invalid("0 is not a valid Raft id".into()));
        }
        if let Some(id) = voters.iter().find(|id| learners.contains(id)) {
            return Err(MembershipChangeError::Invalid(format!("{id} cannot be both voter and learner")));
        }
        Ok(diff_members(conf, &voters, &learners))
    }
}

fn diff_members(conf: &ConfState, voters: &[u64], learners: &[u64]) -> Vec<ConfChangeSingle> {
    let step = |kind: ConfChangeType, id: u64| ConfChangeSingle { change_type: kind as i32, node_id: id };
    let mut steps = Vec::new();
    for id in voters.iter().filter(|id| !conf.voters.contains(id)) {
        steps.push(step(ConfChangeType::AddNode, *id));
    }
    for id in learners.iter().filter(|id| !conf.learners.contains(id)) {
        steps.push(step(ConfChangeType::AddLearnerNode, *id));
    }
    for id in conf.voters.iter().chain(&conf.learners) {
        if !voters.contains(id) && !learners.contains(id) {
            steps.push(step(ConfChangeType::RemoveNode, *id));
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_conf_changes(change: RaftMembershipChange, expected: Result<usize, &str>) {
        let conf = ConfState { voters: vec![1, 2], learners: vec![3], ..ConfState::default() };
        let steps = change.conf_changes(&conf).map(|s| s.len()).map_err(|e| e.to_string());
        assert_eq!(steps, expected.map_err(str::to_owned), "{change:?}");
    }

    #[test]
    fn unchanged_members_need_no_conf_change() {
        assert_conf_changes(RaftMembershipChange::AddLearner(3), Ok(0));
        assert_conf_changes(RaftMembershipChange::AddLearner(4), Ok(1));
        assert_conf_changes(RaftMembershipChange::AddLearner(0), Err("0 is not a valid Raft id"));
        assert_conf_changes(RaftMembershipChange::Promote(vec![1, 3]), Ok(1));
        assert_conf_changes(RaftMembershipChange::Promote(vec![9]), Err("9 is not a learner"));
        assert_conf_changes(
            RaftMembershipChange::Remove(vec![1, 2]),
            Err("the cluster needs at least one voter"),
        );
        assert_conf_changes(RaftMembershipChange::Remove(vec![2, 3, 7]), Ok(2));
        assert_conf_changes(RaftMembershipChange::Set { voters: vec![3], learners: vec![2] }, Ok(3));
        assert_conf_changes(
            RaftMembershipChange::Set { voters: vec![1, 3], learners: vec![3] },
            Err("3 cannot be both voter and learner"),
        );
    }
}
