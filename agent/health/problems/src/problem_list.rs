//! Joins the problems that the rules find with those that the leader remembers.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemKey, ProblemList, ProblemObject};
use cluster::raft_status::RaftStatus;
use jiff::Timestamp;
use problem_kinds::{ProblemKind, ProblemSeverity};
use problem_ledger::{LedgerReport, MutedProblems, RecoveryEvidence};

use crate::cluster_cache::ClusterCache;
use crate::machines::MachineCache;
use crate::rules::{collect_problems, is_proven_working, was_given_up};
use crate::{AffectedObject, ClusterProblem, ObjectKey};

/// Returns the list, and the problems that the rules find now with their details and links.
pub fn build_problem_list(
    cache: &ClusterCache,
    raft: &RaftStatus,
    machines: &MachineCache,
    ledger: &LedgerReport,
    now: Timestamp,
) -> (ProblemList, Vec<ClusterProblem>) {
    let observed = merge_equal_advice(collect_problems(cache, raft, machines, now), &ledger.muted_ids);
    let mut list = ProblemList {
        problems: observed.iter().map(to_listed_problem).collect(),
        is_complete: raft.leader.is_some() && cache.current_outage().is_none(),
        silent_nodes: machines.silent_nodes().iter().cloned().collect(),
        ..ProblemList::default()
    };
    ledger.apply_to(&mut list, &CachedEvidence { cache, machines, now });
    (list, observed)
}

/// Advice is equal if its headlines differ only in the name of the object. Muted advice gets an entry of its own.
fn merge_equal_advice(problems: Vec<ClusterProblem>, mutes: &MutedProblems) -> Vec<ClusterProblem> {
    let (mut merged, mut indexes) = (Vec::<ClusterProblem>::new(), BTreeMap::new());
    for problem in problems {
        let ProblemKey { kind, namespace, name, reason, .. } = problem.key.clone();
        let words =
            problem.headline.split([' ', ',', ':', '/']).filter(|word| *word != name && *word != namespace);
        let identity = (kind, reason, String::from_iter(words), mutes.covers(&problem.id, problem.severity));
        let index = match problem.severity {
            ProblemSeverity::Advice if !problem.diagnosis.is_stale => {
                *indexes.entry(identity).or_insert(merged.len())
            }
            _ => merged.len(),
        };
        let Some(first) = merged.get_mut(index) else {
            merged.push(problem);
            continue;
        };
        first.merged_ids.push(problem.id);
        first.objects.extend(problem.objects.into_iter().take(1));
        first.affected.extend(problem.affected);
    }
    for problem in merged.iter_mut().filter(|problem| !problem.merged_ids.is_empty()) {
        problem.headline = format!("{} (and {} more)", problem.headline, problem.merged_ids.len());
    }
    merged
}

struct CachedEvidence<'a> {
    cache: &'a ClusterCache,
    machines: &'a MachineCache,
    now: Timestamp,
}

impl RecoveryEvidence for CachedEvidence<'_> {
    fn is_working(&self, object: &ProblemObject) -> bool {
        is_proven_working(
            &ObjectKey::new(&object.kind, &object.namespace, &object.name),
            self.cache,
            self.now,
        )
    }

    fn was_given_up(&self, object: &ProblemObject, since: i64) -> bool {
        let key = ObjectKey::new(&object.kind, &object.namespace, &object.name);
        let mut silent_sites =
            self.machines.object_faults().filter(|(_, fault)| fault.is(ProblemKind::ExternalServerSilent));
        was_given_up(&key, self.cache, since)
            || silent_sites
                .any(|(_, fault)| ObjectKey::new(&fault.kind, &fault.namespace, &fault.name) == key)
    }

    fn is_unjudged(&self, problem: &ListedProblem) -> bool {
        // The part that has reported a fault may have moved to another node, with a pod or with the leadership.
        let ProblemKey { kind, name, .. } = &problem.key;
        let mut machines = self.machines.machines().filter(|machine| kind != "Node" || machine.name == *name);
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
    ListedProblem {
        id: problem.id,
        key: problem.key,
        severity: problem.severity,
        headline: problem.headline,
        update_impact: problem.update_impact,
        objects: list_distinct_names(problem.objects),
        affected_objects: problem.affected.into_iter().map(Into::into).collect(),
        endangered_claims: problem.diagnosis.endangered_claims,
        explanation: problem.diagnosis.explanation,
        next_step: problem.diagnosis.next_step,
        remedy: problem.diagnosis.remedy,
        is_expiring: problem.diagnosis.is_expiring,
        is_stale: problem.diagnosis.is_stale,
        merged_ids: problem.merged_ids,
        reporting_nodes: problem.reporting_nodes.into_iter().collect(),
        ..ListedProblem::default()
    }
}

/// A Deployment, its Service and its claim often have one name.
fn list_distinct_names(objects: Vec<AffectedObject>) -> Vec<String> {
    let mut names = Vec::new();
    for AffectedObject { namespace, name, .. } in objects {
        let name = if namespace.is_empty() { name } else { format!("{namespace}/{name}") };
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_of_one_name_are_named_once() {
        let objects = [("Deployment", "default", "shop"), ("Node", "", "a"), ("Service", "default", "shop")]
            .map(|(kind, namespace, name)| ObjectKey::new(kind, namespace, name).into());
        assert_eq!(list_distinct_names(objects.into()), ["default/shop", "a"]);
    }
}
