//! Joins the problems that the rules find with those that the leader remembers.

use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList, ProblemObject};
use cluster::raft_status::RaftStatus;
use jiff::Timestamp;
use problem_ledger::{LedgerReport, RecoveryEvidence};

use crate::cluster_cache::ClusterCache;
use crate::machines::MachineCache;
use crate::{ClusterProblem, ObjectKey, is_proven_working};

pub fn build_problem_list(
    observed: &[ClusterProblem],
    cache: &ClusterCache,
    raft: &RaftStatus,
    machines: &MachineCache,
    ledger: &LedgerReport,
) -> ProblemList {
    let mut list = ProblemList {
        problems: observed.iter().map(to_listed_problem).collect(),
        is_complete: raft.leader.is_some() && cache.current_outage().is_none(),
        silent_nodes: machines.silent_nodes().iter().cloned().collect(),
        ..ProblemList::default()
    };
    ledger.apply_to(&mut list, &CachedEvidence { cache, raft, machines });
    list
}

struct CachedEvidence<'a> {
    cache: &'a ClusterCache,
    raft: &'a RaftStatus,
    machines: &'a MachineCache,
}

impl RecoveryEvidence for CachedEvidence<'_> {
    fn is_working(&self, object: &ProblemObject) -> bool {
        is_proven_working(
            &ObjectKey::new(&object.kind, &object.namespace, &object.name),
            self.cache,
            Timestamp::now(),
        )
    }

    fn is_unjudged(&self, problem: &ListedProblem) -> bool {
        // The part that has reported a fault may have moved with the leadership.
        let nodes = problem.reporting_nodes.iter().chain(&self.raft.leader);
        let mut machines = nodes.filter_map(|node| self.machines.machine(node));
        problem.key.is_reported
            && machines.any(|machine| machine.report.unjudged_reasons.contains(&problem.key.reason))
    }

    fn agent_uptime(&self, node: &str) -> Option<Duration> {
        self.machines.machine(node)?.report.agent_uptime_seconds.map(Duration::from_secs)
    }
}

/// The detail of the diagnosis is left out, because the list leaves the cluster in notifications.
fn to_listed_problem(problem: &ClusterProblem) -> ListedProblem {
    let problem = problem.clone();
    let objects = problem.objects.into_iter().map(|object| match object.namespace.as_str() {
        "" => object.name,
        namespace => format!("{namespace}/{}", object.name),
    });
    let to_object = |ObjectKey { kind, namespace, name }| ProblemObject { kind, namespace, name };
    ListedProblem {
        id: problem.id,
        key: problem.key,
        severity: problem.severity,
        headline: problem.headline,
        update_impact: problem.update_impact,
        objects: objects.collect(),
        affected_objects: problem.affected.into_iter().map(to_object).collect(),
        explanation: problem.diagnosis.explanation,
        next_step: problem.diagnosis.next_step,
        remedy: problem.diagnosis.remedy,
        is_expiring: problem.diagnosis.is_expiring,
        reporting_nodes: problem.reporting_nodes.into_iter().collect(),
        ..ListedProblem::default()
    }
}
