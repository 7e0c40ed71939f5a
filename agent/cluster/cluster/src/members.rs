//! Selects the Raft voters: a pure function from the state of all members to the next membership change.
//!
//! The leader calls [`plan_membership_change`] after every relevant change and applies the result. A cluster
//! has one voter for up to two members, three for up to six, and five for more. A voter that is unreachable
//! is replaced only once another healthy member can take over. Next to an only voter, one member is a learner, so
//! that the current state outlives the voter's card.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The record of one node in the replicated store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    pub name: String,
    /// The node's Raft id. Each join creates a new one, so that a node whose disk was wiped cannot vote
    /// twice.
    pub id: u64,
    /// The addresses at which the other nodes reach this node.
    pub addresses: Vec<IpAddr>,
    /// The port of the API and of Raft.
    pub port: u16,
    /// Whether the node may become a Raft voter.
    pub vote: bool,
    /// SHA-256 of the node's public key in hexadecimal. It identifies the node.
    pub key: String,
    /// The newest log format that the node's agent supports, see `store::LOG_FORMAT_VERSION`. It is 0 for agents that do
    /// not report it.
    #[serde(default)]
    pub format: u32,
}

/// Returns a Raft id for a node that has no state of the cluster yet.
pub fn new_raft_id() -> u64 {
    rand::random_range(1..=u64::MAX >> 1)
}

/// The newest log format that all members support. The cluster writes its log in this format.
pub fn newest_common_log_format(members: &[ClusterMember]) -> u32 {
    members.iter().map(|member| member.format).min().unwrap_or(0)
}

/// How long a member must have been healthy before it becomes a voter.
pub const HEALTHY_TIME_BEFORE_VOTING: Duration = Duration::from_secs(2);
/// The default for how long a voter may be unhealthy before another member replaces it. Each replacement writes
/// the whole state to another card, and a reboot or an upgrade takes a few minutes.
pub const DEFAULT_VOTER_REPLACEMENT_DELAY: Duration = Duration::from_secs(300);

/// The state of a member as far as it matters for the selection of voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VoterCandidate {
    pub raft_id: u64,
    pub may_vote: bool,
    /// `None` if the member is unhealthy.
    pub healthy_for: Option<Duration>,
    /// `None` if the member is healthy.
    pub unhealthy_for: Option<Duration>,
    /// Whether the member's Raft log has caught up with the leader's.
    pub is_log_caught_up: bool,
}

impl VoterCandidate {
    fn is_stable(&self) -> bool {
        self.healthy_for.is_some_and(|d| d >= HEALTHY_TIME_BEFORE_VOTING)
    }
}

/// The current Raft configuration and the state of all members.
#[derive(Clone, Debug)]
pub struct RaftMembership {
    /// The Raft id of the leader, which makes the plan.
    pub leader_id: u64,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    /// All members, including the leader.
    pub candidates: Vec<VoterCandidate>,
    /// How long a voter may be unhealthy before another member replaces it.
    pub voter_replacement_delay: Duration,
}

/// One change of the Raft configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipChange {
    /// Start to replicate the log to this member.
    AddLearner(u64),
    /// Make exactly these members voters, in one joint-consensus change. Former voters become learners or are
    /// removed.
    SetVoters(BTreeSet<u64>),
    RemoveLearner(u64),
}

/// How many voters a cluster of this size should have.
pub fn target_voter_count(member_count: usize) -> usize {
    match member_count {
        0..=2 => 1,
        3..=6 => 3,
        _ => 5,
    }
}

/// The next change of the Raft configuration, or `None` if none is necessary or possible now.
pub fn plan_membership_change(membership: &RaftMembership) -> Option<MembershipChange> {
    let target_voters = select_voters(membership);
    // No member may vote, for example because the leader has left. Raft does not work without voters, so
    // nothing changes.
    if target_voters.is_empty() {
        return None;
    }
    let candidate_by_id = |id: &u64| membership.candidates.iter().find(|c| c.raft_id == *id);
    // All voters change in one step, once every new voter has the log.
    if target_voters != membership.voters {
        let new_voters: Vec<u64> = target_voters.difference(&membership.voters).copied().collect();
        if let Some(new_voter) = new_voters.iter().find(|id| !membership.learners.contains(id)) {
            return Some(MembershipChange::AddLearner(*new_voter));
        }
        if new_voters.iter().all(|id| candidate_by_id(id).is_some_and(|c| c.is_log_caught_up)) {
            return Some(MembershipChange::SetVoters(target_voters));
        }
        return None;
    }
    let permanent_learner = select_permanent_learner(membership);
    // Other learners are removed: each log entry would wear out their SD cards for nothing.
    if let Some(id) = membership.learners.iter().find(|id| Some(**id) != permanent_learner) {
        return Some(MembershipChange::RemoveLearner(*id));
    }
    permanent_learner.filter(|id| !membership.learners.contains(id)).map(MembershipChange::AddLearner)
}

/// Selects the member that replicates the log of an only voter. The current learner stays, unless it is unhealthy
/// and another member is healthy.
fn select_permanent_learner(membership: &RaftMembership) -> Option<u64> {
    if membership.voters.len() > 1 {
        return None;
    }
    let is_learner = |c: &VoterCandidate| membership.learners.contains(&c.raft_id);
    let eligible = membership.candidates.iter().filter(|c| {
        c.may_vote && !membership.voters.contains(&c.raft_id) && (c.is_stable() || is_learner(c))
    });
    eligible.min_by_key(|c| (c.healthy_for.is_none(), !is_learner(c), c.raft_id)).map(|c| c.raft_id)
}

/// Selects the members that should vote: the leader, and as many of the current voters as possible.
fn select_voters(membership: &RaftMembership) -> BTreeSet<u64> {
    let eligible: Vec<&VoterCandidate> =
        membership.candidates.iter().filter(|c| c.may_vote || c.raft_id == membership.leader_id).collect();
    let voter_count = target_voter_count(eligible.len());
    let is_current_voter = |c: &&&VoterCandidate| membership.voters.contains(&c.raft_id);
    let mut kept_voters: Vec<&VoterCandidate> = eligible.iter().filter(is_current_voter).copied().collect();
    // The order of preference: the leader, then healthy voters, then those that became unhealthy last.
    kept_voters.sort_by_key(|c| {
        (c.raft_id != membership.leader_id, c.healthy_for.is_none(), c.unhealthy_for, c.raft_id)
    });
    kept_voters.truncate(voter_count);
    let mut replacements: Vec<&VoterCandidate> = eligible
        .iter()
        .filter(|c| !membership.voters.contains(&c.raft_id) && c.is_stable())
        .copied()
        .collect();
    // Members that already replicate the log come first.
    replacements.sort_by_key(|c| (!membership.learners.contains(&c.raft_id), c.raft_id));
    let mut spare_members = replacements.into_iter();
    let is_lost = |c: &&VoterCandidate| {
        c.raft_id != membership.leader_id
            && c.unhealthy_for.is_some_and(|duration| duration >= membership.voter_replacement_delay)
    };
    while let Some(lost_index) = kept_voters.iter().position(is_lost) {
        let Some(spare) = spare_members.next() else { break };
        kept_voters[lost_index] = spare;
    }
    let mut voters: BTreeSet<u64> = kept_voters.iter().map(|c| c.raft_id).collect();
    let free_seats = voter_count.saturating_sub(voters.len());
    voters.extend(spare_members.take(free_seats).map(|c| c.raft_id));
    // An even number of voters tolerates no more failures than one voter fewer. So the newest voter is only
    // added together with another one.
    if voters.len() < voter_count && voters.len().is_multiple_of(2) {
        let newest = voters.iter().rev().find(|id| !membership.voters.contains(id)).copied();
        if let Some(id) = newest {
            voters.remove(&id);
        }
    }
    voters
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn healthy_candidate(id: u64) -> VoterCandidate {
        VoterCandidate {
            raft_id: id,
            may_vote: true,
            healthy_for: Some(HEALTHY_TIME_BEFORE_VOTING),
            unhealthy_for: None,
            is_log_caught_up: true,
        }
    }

    fn unhealthy_candidate(id: u64, seconds: u64) -> VoterCandidate {
        VoterCandidate {
            healthy_for: None,
            unhealthy_for: Some(Duration::from_secs(seconds)),
            is_log_caught_up: false,
            ..healthy_candidate(id)
        }
    }

    fn raft_membership(voters: &[u64], learners: &[u64], candidates: Vec<VoterCandidate>) -> RaftMembership {
        RaftMembership {
            leader_id: 1,
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            candidates,
            voter_replacement_delay: DEFAULT_VOTER_REPLACEMENT_DELAY,
        }
    }

    fn set_voters(ids: &[u64]) -> Option<MembershipChange> {
        Some(MembershipChange::SetVoters(ids.iter().copied().collect()))
    }

    #[test]
    fn voters_grow_from_one_to_three_in_one_step() {
        assert_eq!(plan_membership_change(&raft_membership(&[1], &[], vec![healthy_candidate(1)])), None);
        let three = || vec![healthy_candidate(1), healthy_candidate(2), healthy_candidate(3)];
        assert_eq!(
            plan_membership_change(&raft_membership(&[1], &[], three())),
            Some(MembershipChange::AddLearner(2))
        );
        assert_eq!(
            plan_membership_change(&raft_membership(&[1], &[2], three())),
            Some(MembershipChange::AddLearner(3))
        );
        assert_eq!(plan_membership_change(&raft_membership(&[1], &[2, 3], three())), set_voters(&[1, 2, 3]));
        assert_eq!(plan_membership_change(&raft_membership(&[1, 2, 3], &[], three())), None);
    }

    #[test]
    fn only_voter_has_one_learner() {
        let plan = |learners: &[u64], others: &[VoterCandidate]| {
            let candidates = [&[healthy_candidate(1)], others].concat();
            plan_membership_change(&raft_membership(&[1], learners, candidates))
        };
        assert_eq!(plan(&[], &[healthy_candidate(2)]), Some(MembershipChange::AddLearner(2)));
        assert_eq!(plan(&[2], &[healthy_candidate(2)]), None);
        assert_eq!(plan(&[], &[unhealthy_candidate(2, 5)]), None);
        assert_eq!(plan(&[2], &[unhealthy_candidate(2, 600)]), None);
        // The member has left, or has joined again with another Raft id.
        assert_eq!(plan(&[2], &[healthy_candidate(9)]), Some(MembershipChange::RemoveLearner(2)));
        // Three voters need two healthy members, but one is enough for a learner.
        let others = [unhealthy_candidate(2, 5), healthy_candidate(3)];
        assert_eq!(plan(&[2], &others), Some(MembershipChange::RemoveLearner(2)));
        assert_eq!(plan(&[], &others), Some(MembershipChange::AddLearner(3)));
        assert_eq!(plan(&[3], &others), None);
    }

    #[test]
    fn new_voters_need_the_log_and_stable_health() {
        let lagging = VoterCandidate { is_log_caught_up: false, ..healthy_candidate(3) };
        assert_eq!(
            plan_membership_change(&raft_membership(
                &[1],
                &[2, 3],
                vec![healthy_candidate(1), healthy_candidate(2), lagging]
            )),
            None
        );
        let just_healthy = VoterCandidate { healthy_for: Some(Duration::ZERO), ..healthy_candidate(3) };
        assert_eq!(
            plan_membership_change(&raft_membership(
                &[1],
                &[2],
                vec![healthy_candidate(1), healthy_candidate(2), just_healthy]
            )),
            None
        );
    }

    #[test]
    fn lost_voter_stays_until_there_is_a_replacement() {
        let members = |seconds, spare: Option<VoterCandidate>| {
            let mut all = vec![healthy_candidate(1), healthy_candidate(2), unhealthy_candidate(3, seconds)];
            all.extend(spare);
            all
        };
        assert_eq!(plan_membership_change(&raft_membership(&[1, 2, 3], &[], members(600, None))), None);
        assert_eq!(
            plan_membership_change(&raft_membership(
                &[1, 2, 3],
                &[],
                members(299, Some(healthy_candidate(4)))
            )),
            None
        );
        assert_eq!(
            plan_membership_change(&raft_membership(
                &[1, 2, 3],
                &[],
                members(300, Some(healthy_candidate(4)))
            )),
            Some(MembershipChange::AddLearner(4))
        );
        assert_eq!(
            plan_membership_change(&raft_membership(
                &[1, 2, 3],
                &[4],
                members(300, Some(healthy_candidate(4)))
            )),
            set_voters(&[1, 2, 4])
        );
    }

    #[test]
    fn rejoined_node_replaces_its_old_raft_id() {
        // The node with Raft id 3 has joined again with an empty disk, and has id 9 now.
        let members = || vec![healthy_candidate(1), healthy_candidate(2), healthy_candidate(9)];
        assert_eq!(
            plan_membership_change(&raft_membership(&[1, 2, 3], &[], members())),
            Some(MembershipChange::AddLearner(9))
        );
        assert_eq!(
            plan_membership_change(&raft_membership(&[1, 2, 3], &[9], members())),
            set_voters(&[1, 2, 9])
        );
    }

    #[test]
    fn members_that_may_not_vote_never_become_voters() {
        let non_voter = |id| VoterCandidate { may_vote: false, ..healthy_candidate(id) };
        assert_eq!(
            plan_membership_change(&raft_membership(
                &[1],
                &[],
                vec![healthy_candidate(1), non_voter(2), non_voter(3), non_voter(4)]
            )),
            None
        );
    }

    proptest! {
        /// Applying the planned changes always ends in a stable configuration. The leader keeps its vote, and
        /// new voters are healthy, may vote and have the log.
        #[test]
        fn planned_changes_converge(
            states in proptest::collection::vec((any::<bool>(), 0u8..4), 1..9),
            voters in proptest::collection::btree_set(1u64..9, 1..6),
        ) {
            let candidates: Vec<VoterCandidate> = states.iter().enumerate().map(|(i, (vote, health))| {
                let id = i as u64 + 1;
                let state = match health { 0 => unhealthy_candidate(id, 5), 1 => unhealthy_candidate(id, 600), _ => healthy_candidate(id) };
                VoterCandidate { may_vote: *vote, ..state }
            }).collect();
            let mut current = raft_membership(&[1], &[], candidates);
            current.voters = voters;
            current.voters.insert(1);
            if let Some(first) = current.candidates.first_mut() { *first = healthy_candidate(1); }
            for _ in 0..64 {
                match plan_membership_change(&current) {
                    None => return Ok(()),
                    Some(MembershipChange::AddLearner(id)) => {
                        prop_assert!(!current.voters.contains(&id) && current.learners.insert(id));
                    }
                    Some(MembershipChange::RemoveLearner(id)) => { prop_assert!(current.learners.remove(&id)); }
                    Some(MembershipChange::SetVoters(set)) => {
                        prop_assert!(set.contains(&1));
                        for id in set.difference(&current.voters) {
                            let c = current.candidates.iter().find(|c| c.raft_id == *id).unwrap();
                            prop_assert!(c.may_vote && c.is_log_caught_up && c.healthy_for.is_some());
                        }
                        current.learners.retain(|id| !set.contains(id));
                        current.voters = set;
                    }
                }
            }
            prop_assert!(false, "the plan does not converge: {current:?}");
        }
    }
}
