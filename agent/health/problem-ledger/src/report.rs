//! Combines what the rules find now with what the leader remembers. Every node does this for each list.

use std::time::Duration;

use agent_socket::{HistoryEntry, ListedProblem, ProblemList, ProblemObject};
use problem_kinds::{ProblemSeverity, Remedy, scale_problem_delay};
use serde::{Deserialize, Serialize};

use crate::mutes::MutedProblems;

/// After a restart of its agent or a change of the leader, a part needs up to this time to find a fault again.
const NODE_FAULT_WARM_UP: Duration = Duration::from_secs(3 * 60);
const OBJECT_FAULT_WARM_UP: Duration = Duration::from_secs(10 * 60);
/// Other nodes refuse a report of more than 256 KiB.
const MAX_SHARED_PROBLEMS: usize = 100;

/// What the current objects and the reports of the nodes say about a problem that the rules no longer find.
pub trait RecoveryEvidence {
    /// Whether the object works or was deleted. An object that is starting does not work yet.
    fn is_working(&self, object: &ProblemObject) -> bool;
    /// Whether the object is stopped, no longer exists, or is a claim that was created again after this Unix time.
    fn was_given_up(&self, object: &ProblemObject, since: i64) -> bool;
    /// Whether a node that can report the problem says that it has no result yet.
    fn is_unjudged(&self, problem: &ListedProblem) -> bool;
    /// Returns `None` if the node's agent is too old to tell.
    fn agent_uptime(&self, node: &str) -> Option<Duration>;
}

/// What the leader tells the other nodes. Other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LedgerReport {
    pub(crate) open_problems: Vec<OpenProblemReport>,
    /// The last 30 days, newest first.
    pub history: Vec<HistoryEntry>,
    pub muted_ids: MutedProblems,
    /// When a test restore of the nightly backups last succeeded, in seconds since 1970.
    pub restore_proved_at: Option<i64>,
    pub are_backups_off: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct OpenProblemReport {
    pub(crate) problem: ListedProblem,
    /// The time since the leader has last seen the problem, or since its election.
    pub(crate) unseen_for: Duration,
    /// True if only an earlier leader has seen the problem.
    pub(crate) is_inherited: bool,
    /// True if the thing has worked since, and the leader only waits whether the problem returns.
    pub(crate) has_worked: bool,
}

impl LedgerReport {
    /// Keeps the worst problems, so that the report can be sent to another node.
    #[must_use]
    pub fn shortened(mut self) -> Self {
        self.open_problems.sort_by_key(|open| open.problem.severity);
        self.open_problems.truncate(MAX_SHARED_PROBLEMS);
        self
    }

    /// Adds the history, marks muted problems, and keeps the open problems whose end nothing shows.
    pub fn apply_to(&self, list: &mut ProblemList, evidence: &impl RecoveryEvidence) {
        // The node that has seen the repair of a site forgets it, and the node that has seen the failure never learns of it.
        let is_open =
            |id: &str| self.open_problems.iter().any(|open| open.problem.id == id && !open.has_worked);
        list.problems.retain(|problem| !problem.is_stale || is_open(&problem.id));
        let mut absent_problems = Vec::new();
        for open in &self.open_problems {
            match list.problems.iter_mut().find(|listed| listed.id == open.problem.id) {
                Some(listed) => listed.since = open.problem.since,
                None => absent_problems.push(open),
            }
        }
        let mut unconfirmed = Vec::new();
        for open in absent_problems {
            let is_absorbed = list.problems.iter().any(|listed| absorbs(listed, &open.problem, list));
            let may_last = is_absorbed || may_last(&open.problem, list, evidence);
            if may_last {
                list.unproven_ids.insert(open.problem.id.clone());
            }
            if open.has_lost_an_object(evidence) {
                list.given_up_ids.insert(open.problem.id.clone());
            }
            if !is_absorbed && !open.has_worked && (may_last || open.is_reporter_warming_up(evidence)) {
                let is_expiring = open.problem.is_expiring || open.is_forgotten_by_reporter();
                unconfirmed.push(ListedProblem { is_expiring, ..to_unconfirmed(&open.problem) });
            }
        }
        list.problems.extend(unconfirmed);
        for problem in &mut list.problems {
            problem.is_muted = self.muted_ids.covers(&problem.id, problem.severity);
        }
        list.problems.sort_by_key(|problem| problem.severity);
        list.history.clone_from(&self.history);
        list.restore_proved_at = self.restore_proved_at;
    }
}

impl OpenProblemReport {
    fn has_lost_an_object(&self, evidence: &impl RecoveryEvidence) -> bool {
        let ListedProblem { key, affected_objects, endangered_claims, since, .. } = &self.problem;
        let claims = affected_objects.iter().filter(|object| object.kind == "PersistentVolumeClaim");
        claims
            .chain(endangered_claims)
            .chain([&key.to_object()])
            .any(|object| evidence.was_given_up(object, since.unwrap_or_default()))
    }

    /// Only the requests of an application show that it lacks access. A new leader cannot tell a repair from their absence.
    fn is_forgotten_by_reporter(&self) -> bool {
        self.is_inherited && self.problem.key.kind == "ServiceAccount"
    }

    fn is_reporter_warming_up(&self, evidence: &impl RecoveryEvidence) -> bool {
        let warm_up = scale_problem_delay(if self.problem.key.is_reported {
            OBJECT_FAULT_WARM_UP
        } else {
            NODE_FAULT_WARM_UP
        });
        self.problem.reporting_nodes.iter().any(|node| match evidence.agent_uptime(node) {
            Some(uptime) if uptime < self.unseen_for => uptime < warm_up,
            Some(_) if !self.is_inherited => false,
            _ => self.unseen_for < warm_up,
        })
    }
}

fn may_last(absent: &ListedProblem, list: &ProblemList, evidence: &impl RecoveryEvidence) -> bool {
    // An application that another problem names must not keep the problem of a repaired node open.
    let still_fails = |object: &ProblemObject| {
        !evidence.is_working(object) && !list.problems.iter().any(|listed| affects(listed, object))
    };
    let mut stopped_objects =
        absent.affected_objects.iter().filter(|_| absent.severity == ProblemSeverity::Down);
    !list.is_complete
        || absent.reporting_nodes.iter().any(|node| list.silent_nodes.contains(node))
        || evidence.is_unjudged(absent)
        || !evidence.is_working(&absent.key.to_object())
        || stopped_objects.any(still_fails)
}

fn affects(problem: &ListedProblem, object: &ProblemObject) -> bool {
    problem.severity != ProblemSeverity::Advice && problem.affected_objects.contains(object)
}

/// Whether a listed problem can have taken the place of an absent problem. For example, a crashing workload joins the
/// problem of its node when the node fails, and a certificate that expires soon becomes an expired certificate.
fn absorbs(listed: &ListedProblem, absent: &ListedProblem, list: &ProblemList) -> bool {
    let has_lost_claim =
        !listed.key.is_reported && absent.endangered_claims.iter().any(|claim| affects(listed, claim));
    if has_lost_claim || listed.merged_ids.contains(&absent.id) {
        return true;
    }
    let object = absent.key.to_object();
    let is_of_same_object = listed.key.to_object() == object;
    if object.namespace.is_empty() {
        // The problems of one node are independent of each other while the node answers.
        return is_of_same_object && list.silent_nodes.contains(&object.name);
    }
    if !is_of_same_object {
        return !listed.key.is_reported && affects(listed, &object);
    }
    listed.severity <= absent.severity && (listed.since.is_none() || listed.since > absent.since)
}

/// The earlier remedy is not repeated, because a step such as the recovery of a volume may do harm by now.
fn to_unconfirmed(problem: &ListedProblem) -> ListedProblem {
    let remedy =
        Remedy::new().advise("Wait a few minutes, until the cluster knows whether the problem has ended");
    ListedProblem { is_unconfirmed: true, next_step: remedy.to_string(), remedy, ..problem.clone() }
}
