//! Finds the nodes that are ready but cannot start pods, usually because their card has failed.

use problem_kinds::{PhysicalTask, ProblemKind, Remedy, RemedyCommand};

use super::nodes::local_claims;
use super::{ProblemSources, add_pod_with_workload};
use crate::cluster_cache::ClusterCache;
use crate::collector::ProblemCollector;
use crate::diagnosis::{Diagnosis, diagnose_fault};
use crate::machines::MachineSummary;
use crate::object_key::ObjectKey;
use crate::rows::{ClaimRow, NodeRow, PodRow, VolumeRow};

/// A remedy has to fit into a notification. The next volumes appear when these have moved.
const MAX_LISTED_VOLUMES: usize = 4;

pub(super) fn add_failed_nodes(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let cache = sources.cache;
    for machine in sources.machines.machines() {
        let name = machine.name.as_str();
        let (kind, diagnosis) = if machine.has_failed_disk() {
            (ProblemKind::ReadOnlyDisk, diagnose_failed_disk(machine, sources))
        } else if let Some(fault) = machine.find_fault(ProblemKind::PodStartFails) {
            let diagnosis = diagnose_fault(fault).with_remedy(fault.remedy().on_node(name));
            (ProblemKind::PodStartFails, diagnosis.with_headline(format!("{name} cannot start pods")))
        } else {
            continue;
        };
        let cause = problems.add_blocking_problem(kind, ObjectKey::node(name), diagnosis);
        problems.add_reporting_node(cause, name);
        for pod in cache.pods.rows().filter(|pod| is_waiting_for(pod, name, cache)) {
            add_pod_with_workload(problems, cause, sources, pod);
        }
        for (claim, _) in local_claims(cache, name).filter(|_| kind == ProblemKind::ReadOnlyDisk) {
            problems.add_named_object(cause, ObjectKey::claim(&claim.namespace, &claim.name));
        }
    }
}

fn is_waiting_for(pod: &PodRow, node_name: &str, cache: &ClusterCache) -> bool {
    if !pod.is_active() || !pod.node_name.is_empty() {
        return pod.is_active() && !pod.is_ready && pod.node_name == node_name;
    }
    let mut volumes = pod.claim_names.iter().filter_map(|name| cache.volume_of_claim(&pod.namespace, name));
    let candidates = || cache.nodes.rows().filter(|node| pod.may_be_scheduled_on(node));
    volumes.any(|volume| volume.node_name == node_name)
        || (candidates().any(|node| node.name == node_name) && !candidates().any(accepts_pods))
}

fn accepts_pods(node: &NodeRow) -> bool {
    node.trouble.is_none() && !node.is_cordoned && !node.has_failed_self_test
}

fn diagnose_failed_disk(machine: &MachineSummary, sources: &ProblemSources<'_>) -> Diagnosis {
    let name = &machine.name;
    let disk = machine.report.storage.faulty_disks.iter().find(|disk| disk.has_data_directory).cloned();
    let headline = format!("{name} cannot write to its {}", disk.clone().unwrap_or_default());
    let explanation = match machine.find_fault(ProblemKind::ReadOnlyDisk) {
        Some(fault) => diagnose_fault(fault).explanation,
        None => format!("{headline}, which has become read-only."),
    };
    let replacement = disk.map(|disk| disk.replacement_remedy()).unwrap_or_else(|| {
        Remedy::new().physical("If the errors return, replace that card or disk", PhysicalTask::ReplaceCard)
    });
    let (mut moves, mut recoveries, mut has_stranded_volume) = (Remedy::new(), Remedy::new(), false);
    for (claim, volume) in local_claims(sources.cache, name).take(MAX_LISTED_VOLUMES) {
        let Some(target) = choose_new_node(claim, volume, sources) else {
            has_stranded_volume = true;
            continue;
        };
        let claim = format!("{}/{}", claim.namespace, claim.name);
        let command = RemedyCommand::new("kube-config volume move").arg(&claim).arg(target);
        moves = moves.run(format!("Move {claim} with its newest data"), command);
        if volume.has_failed_transfer && volume.copy_node_name == target {
            let command = RemedyCommand::new("kube-config volume recover").arg(&claim).words("--from");
            let text = format!("If {claim} still cannot move, continue with its last copy");
            recoveries = recoveries.run(text, command.arg(format!("{target}/copy")));
        }
    }
    if local_claims(sources.cache, name).count() > MAX_LISTED_VOLUMES && !moves.is_empty() {
        let remedy = moves.followed_by(recoveries).inspect("See the next volumes", "kube-config info");
        return Diagnosis::new(explanation, remedy).with_headline(headline);
    }
    if has_stranded_volume {
        moves =
            moves.advise("Save the volumes that cannot move as \"A failed card\" in the manual describes");
    }
    // A node may not start again, so the volumes leave first. But only a reboot makes a stopped file system readable.
    let reboot = Remedy::new().run("Restart the node, which repairs the file system", "reboot").on_node(name);
    let remedy = moves.followed_by(reboot).followed_by(recoveries).followed_by(replacement.on_node(name));
    Diagnosis::new(explanation, remedy).with_headline(headline)
}

/// Prefers the node of the copy, which needs only the changes.
fn choose_new_node<'a>(
    claim: &ClaimRow,
    volume: &VolumeRow,
    sources: &ProblemSources<'a>,
) -> Option<&'a str> {
    let ProblemSources { cache, raft, machines, .. } = *sources;
    let can_write = |name: &str| machines.machine(name).is_some_and(|machine| !machine.has_failed_disk());
    // A move is a write to the cluster's state.
    if raft.voters.iter().filter(|voter| can_write(voter)).count() * 2 <= raft.voters.len() {
        return None;
    }
    let waits_for_claim = |pod: &&PodRow| {
        pod.node_name.is_empty() && pod.namespace == claim.namespace && pod.claim_names.contains(&claim.name)
    };
    let nodes = cache.nodes.rows().filter(|node| accepts_pods(node) && can_write(&node.name));
    let nodes = nodes
        .filter(|node| cache.pods.rows().filter(waits_for_claim).all(|pod| pod.may_be_scheduled_on(node)));
    nodes.min_by_key(|node| node.name != volume.copy_node_name).map(|node| node.name.as_str())
}
