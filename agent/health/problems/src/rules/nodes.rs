//! Finds the problems of the cluster and its nodes, and the pods and claims that wait for a node.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use problem_kinds::{FaultImpact, NodeFault, ProblemKind, ProblemSeverity, UpdateImpact};
use volume_rules::{CopyState, StoredVolumeKind, StrandedClaim, find_newest_copy};

use super::{ProblemSources, add_pod_with_workload};
use crate::cluster_cache::ClusterCache;
use crate::collector::{ProblemCause, ProblemCollector};
use crate::diagnosis::cluster::{diagnose_lost_leader, diagnose_voters};
use crate::diagnosis::node::{
    LargestVolume, NodeTrouble, diagnose_answering_node, diagnose_cordoned_node, diagnose_full_volume,
    diagnose_lost_node, diagnose_removed_node,
};
use crate::diagnosis::{Diagnosis, diagnose_fault};
use crate::machines::MachineCache;
use crate::object_key::ObjectKey;
use crate::rows::{ClaimRow, NodeRow, PodRow, VolumeRow};
use crate::text::ObjectTime;

/// A node restarts for its upgrade within a few minutes, also if it returns to its previous system.
const MAX_UPGRADE_DOWNTIME: SignedDuration = SignedDuration::from_mins(15);
/// `kube-config upgrade --cluster` gives up a node before this time.
const MAX_UPGRADE_DURATION: SignedDuration = SignedDuration::from_hours(1);
/// A volume is named as the cause of a full disk if it has at least the disk's size divided by this number.
const LARGE_VOLUME_DIVISOR: u64 = 10;
/// A disk is nearly full if its free space is below its size divided by this number.
const FULL_DISK_DIVISOR: u64 = 5;
/// These checks fail on several nodes for the same cause, so they are one problem.
const CLUSTER_WIDE_KINDS: [ProblemKind; 4] = [
    ProblemKind::NoTimeServer,
    ProblemKind::StoreQuota,
    ProblemKind::RangeOverlap,
    ProblemKind::FloatingAddressHolder,
];

/// Needs no object of the API, which is unavailable without a leader.
pub(super) fn add_leader_problem(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, raft, machines, now, .. } = *sources;
    let is_restarting = |name: &String| cache.nodes.get("", name).is_some_and(NodeRow::is_restart_expected);
    let is_planned = matches!(&raft.voters[..], [voter] if is_restarting(voter))
        && ObjectTime(cache.leaderless_since()).is_within(MAX_UPGRADE_DOWNTIME, now);
    // A leader has refused a removed node, whose owner must not start a second cluster from its copy.
    let is_removed = machines
        .machine(&raft.this_node)
        .is_some_and(|own| own.find_fault(ProblemKind::MembershipLost).is_some());
    if raft.leader.is_some() || is_planned || is_removed {
        return;
    }
    let cluster = ObjectKey::default();
    let cause = problems.add_blocking_problem(ProblemKind::NoLeader, cluster, diagnose_lost_leader(raft));
    for voter in raft.voters.iter().filter(|voter| machines.silent_nodes().contains(*voter)) {
        problems.add_named_object(cause, ObjectKey::node(voter));
    }
}

pub(super) fn add_majority_problem(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, raft, now, .. } = *sources;
    let voters = raft.voters.iter().filter_map(|name| cache.nodes.get("", name));
    let silent_voters =
        voters.filter(|node| node.trouble == Some(NodeTrouble::Silent) && !is_planned_absence(node, now));
    let names = Vec::from_iter(silent_voters.clone().map(|node| node.name.as_str()));
    if raft.leader.is_some()
        && let Some(mut diagnosis) = diagnose_voters(raft.voters.len(), &names)
    {
        if !names.is_empty() && silent_voters.clone().all(|node| node.is_off_on_purpose) {
            diagnosis = diagnosis.with_severity(ProblemSeverity::Advice);
        }
        problems.add_blocking_problem(ProblemKind::NoSpareVoter, ObjectKey::default(), diagnosis);
    }
}

pub(super) fn add_node_problems(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, now, .. } = *sources;
    let mut waiting_pods = find_waiting_pods(cache);
    for node in cache.nodes.rows() {
        let pods = waiting_pods.remove(node.name.as_str()).unwrap_or_default();
        let has_overdue_pod = pods.iter().any(|pod| {
            pod.node_name.is_empty() && !pod.creation_timestamp.is_within(MAX_UPGRADE_DURATION, now)
        });
        let duplicate_address = sources.machines.object_faults().find(|(_, fault)| {
            node.trouble == Some(NodeTrouble::Silent)
                && fault.is(ProblemKind::DuplicateNodeAddress)
                && fault.name == node.name
        });
        let cause = if is_planned_absence(node, now) && !(node.ready && has_overdue_pod) {
            ProblemCause::PlannedAbsence
        } else if let Some((reporter, fault)) = duplicate_address {
            super::reported::add_reported_problem(problems, reporter, fault)
        } else if let Some((reason, diagnosis)) = diagnose_node_with_volumes(node, &pods, sources) {
            add_node_problem(problems, &node.name, reason, diagnosis)
        } else {
            continue;
        };
        add_dependents(problems, cause, sources, &node.name, &pods);
    }
    // Pods that are still bound to a removed node are deleted within a minute, but its volumes stay.
    let volume_nodes = cache.volumes.rows().filter(|volume| volume.claim.is_some());
    let volume_nodes = volume_nodes.map(|volume| volume.node_name.as_str());
    let removed_nodes: BTreeSet<&str> = volume_nodes.chain(waiting_pods.keys().copied()).collect();
    for name in removed_nodes.into_iter().filter(|name| cache.is_node_removed(name)) {
        // A removed node keeps the id of a silent node, because the removal does not bring back the node's volumes.
        let (reason, diagnosis) =
            find_reported_cause(name, sources.machines, |fault| fault.is(ProblemKind::NodeDeleted))
                .unwrap_or_else(|| {
                    (
                        ProblemKind::NodeLost.reason(),
                        diagnose_removed_node(name, &stranded_claims(name, sources)),
                    )
                });
        let cause = add_node_problem(problems, name, reason, diagnosis);
        add_dependents(problems, cause, sources, name, waiting_pods.get(name).map_or(&[], Vec::as_slice));
    }
}

pub(super) fn add_machine_problems(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    for machine in sources.machines.machines() {
        let is_restarting =
            sources.cache.nodes.get("", &machine.name).is_some_and(NodeRow::is_restart_expected);
        for condition in machine.conditions() {
            let Some(diagnosis) = condition.problem else { continue };
            let mut diagnosis = locate_remedy(diagnosis, &condition.check, &machine.name);
            if (is_restarting && machine.is_start_fault(&condition.check))
                || machine.is_symptom_of_failed_disk(&condition.check)
            {
                continue;
            }
            if condition.check == ProblemKind::DiskFull.reason() {
                diagnosis = blame_largest_volume(diagnosis, &machine.name, sources);
            }
            let cause = add_node_problem(problems, &machine.name, &condition.check, diagnosis);
            problems.add_reporting_node(cause, &machine.name);
        }
    }
}

fn add_node_problem(
    problems: &mut ProblemCollector,
    name: &str,
    reason: &str,
    diagnosis: Diagnosis,
) -> ProblemCause {
    let node = ObjectKey::node(name);
    let key = if is_cluster_wide(reason) {
        ObjectKey::default().problem_key(reason)
    } else {
        node.problem_key(reason)
    };
    // An overlap that stops no pods can last for years.
    let is_tolerable =
        reason == ProblemKind::RangeOverlap.reason() && diagnosis.severity != Some(ProblemSeverity::Down);
    let cause = problems.add_problem_with_key(key, node, diagnosis);
    // An update needs only the leader's clock, which the leader checks itself.
    if reason != ProblemKind::NoTimeServer.reason() && !is_tolerable {
        problems.set_update_impact(cause, UpdateImpact::Blocks);
    }
    cause
}

fn is_cluster_wide(reason: &str) -> bool {
    CLUSTER_WIDE_KINDS.iter().any(|kind| kind.reason() == reason)
}

/// The steps in a node's report are meant for that node, unless the fault concerns the whole cluster.
fn locate_remedy(diagnosis: Diagnosis, reason: &str, node_name: &str) -> Diagnosis {
    let remedy = diagnosis.remedy.clone().on_node(node_name);
    if is_cluster_wide(reason) { diagnosis } else { diagnosis.with_remedy(remedy) }
}

/// Returns the reason and the diagnosis of the first reported fault that explains why a node runs no pods.
fn find_reported_cause<'a>(
    name: &str,
    machines: &'a MachineCache,
    explains: fn(&NodeFault) -> bool,
) -> Option<(&'a str, Diagnosis)> {
    let fault = machines.machine(name)?.report.faults.iter().find(|fault| explains(fault))?;
    Some((&fault.name, locate_remedy(diagnose_fault(fault), &fault.name, name)))
}

/// Whether a diagnosis needs the volumes and copies that the nodes store. Measuring them reads their directories.
pub fn needs_stored_volumes(cache: &ClusterCache, machines: &MachineCache) -> bool {
    cache.volumes.rows().any(|volume| volume.claim.is_some() && cache.is_node_down(&volume.node_name))
        || cache.nodes.rows().any(|node| node.trouble == Some(NodeTrouble::DiskPressure))
        || machines
            .machines()
            .flat_map(|machine| &machine.report.faults)
            .any(|fault| fault.is(ProblemKind::DiskFull))
}

fn is_planned_absence(node: &NodeRow, now: Timestamp) -> bool {
    let is_restarting = !node.ready && node.ready_transition_time.is_within(MAX_UPGRADE_DOWNTIME, now);
    node.has_planned_stop || (node.is_upgrading && (node.trouble.is_none() || is_restarting))
}

/// Returns the reason for the problem's id, and the diagnosis. A cordon is intended unless pods wait for the node.
fn diagnose_node_with_volumes<'a>(
    node: &NodeRow,
    waiting_pods: &[&PodRow],
    sources: &ProblemSources<'a>,
) -> Option<(&'a str, Diagnosis)> {
    let ProblemSources { cache, machines, .. } = *sources;
    let Some((trouble, diagnosis)) = node.trouble.zip(node.problem.clone()) else {
        let is_awaited = |(claim, _): &(&ClaimRow, _)| cache.pods_waiting_for_claim(claim).next().is_some();
        return (!waiting_pods.is_empty()).then(|| {
            let claims = local_claims(cache, &node.name).filter(is_awaited);
            let claims: Vec<_> =
                claims.map(|(claim, _)| ObjectKey::claim(&claim.namespace, &claim.name)).collect();
            (
                ProblemKind::NodeCordoned.reason(),
                diagnose_cordoned_node(&node.name, &claims, find_emptiest_node(&[&node.name], 0, sources)),
            )
        });
    };
    Some(match trouble {
        NodeTrouble::Silent => {
            let explains = |fault: &NodeFault| fault.is(ProblemKind::MembershipLost);
            find_reported_cause(&node.name, machines, explains).unwrap_or_else(|| {
                let claims = stranded_claims(&node.name, sources);
                let diagnosis = match machines.machine(&node.name) {
                    Some(_) => diagnose_answering_node(&node.name),
                    // Applications that stop with the node raise the severity further.
                    None if node.is_off_on_purpose => {
                        let has_unscheduled_pods = waiting_pods.iter().any(|pod| pod.node_name.is_empty());
                        let severity = if has_unscheduled_pods {
                            ProblemSeverity::AtRisk
                        } else {
                            ProblemSeverity::Advice
                        };
                        diagnose_lost_node(&node.name, diagnosis, &claims)
                            .with_headline(format!("{} is cordoned and off", node.name))
                            .with_severity(severity)
                    }
                    None => diagnose_lost_node(&node.name, diagnosis, &claims),
                };
                (ProblemKind::NodeLost.reason(), diagnosis)
            })
        }
        NodeTrouble::NotReady => {
            find_reported_cause(&node.name, machines, |fault| fault.impact == FaultImpact::Pods)
                .unwrap_or((ProblemKind::NodeNotReady.reason(), diagnosis))
        }
        NodeTrouble::DiskPressure => {
            let diagnosis = add_refused_writes(diagnosis, &node.name, sources.machines);
            (ProblemKind::DiskFull.reason(), blame_largest_volume(diagnosis, &node.name, sources))
        }
        NodeTrouble::MemoryPressure => (ProblemKind::MemoryPressure.reason(), diagnosis),
        NodeTrouble::PidPressure => (ProblemKind::PidPressure.reason(), diagnosis),
    })
}

/// The fault of a full disk has the id of disk pressure and is not listed again, but only the fault says that writes fail.
fn add_refused_writes(pressure: Diagnosis, node_name: &str, machines: &MachineCache) -> Diagnosis {
    let mut faults = machines.machine(node_name).into_iter().flat_map(|machine| &machine.report.faults);
    let Some(fault) = faults.find(|fault| fault.is(ProblemKind::DiskFull) && !fault.is_warning()) else {
        return pressure;
    };
    pressure.with_fact(diagnose_fault(fault).explanation)
}

/// Attributes the pods that wait for a node to its problem. While the node is down, its claims and copies belong there too.
fn add_dependents(
    problems: &mut ProblemCollector,
    cause: ProblemCause,
    sources: &ProblemSources<'_>,
    node_name: &str,
    pods: &[&PodRow],
) {
    let cache = sources.cache;
    problems.add_unnamed_object(cause, ObjectKey::node(node_name));
    for pod in pods {
        add_pod_with_workload(problems, cause, sources, pod);
    }
    if cache.is_node_down(node_name) {
        for (claim, _) in local_claims(cache, node_name) {
            problems.add_named_object(cause, ObjectKey::claim(&claim.namespace, &claim.name));
        }
    }
}

/// The pods that do not run because of a node, by the name of that node.
fn find_waiting_pods(cache: &ClusterCache) -> BTreeMap<&str, Vec<&PodRow>> {
    let mut pods = BTreeMap::<&str, Vec<&PodRow>>::new();
    for pod in cache.pods.rows() {
        if let Some(node_name) = find_blocking_node(cache, pod) {
            pods.entry(node_name).or_default().push(pod);
        }
    }
    pods
}

fn find_blocking_node<'a>(cache: &'a ClusterCache, pod: &'a PodRow) -> Option<&'a str> {
    if !pod.node_name.is_empty() {
        let node = cache.nodes.get("", &pod.node_name);
        let is_blocked = cache.is_pod_down(pod)
            || (pod.status == "Evicted" && node.is_some_and(|node| node.trouble.is_some()))
            || (pod.is_active() && node.is_some_and(|node| node.has_planned_stop));
        return is_blocked.then_some(pod.node_name.as_str());
    }
    // A pod has no diagnosis until the scheduler has refused it.
    pod.health.failure.as_ref().filter(|_| pod.is_active())?;
    let claims = pod.claim_names.iter().filter_map(|name| cache.volume_of_claim(&pod.namespace, name));
    let volume_node = claims.map(|volume| volume.node_name.as_str()).find(|name| !name.is_empty());
    if let Some(name) = volume_node.filter(|name| cache.is_node_down(name)) {
        return Some(name);
    }
    let candidates: Vec<&NodeRow> = cache
        .nodes
        .rows()
        .filter(|node| volume_node.is_none_or(|name| name == node.name) && pod.may_be_scheduled_on(node))
        .collect();
    if candidates.iter().all(|node| node.trouble.is_some() || node.is_cordoned) {
        return candidates.first().map(|node| node.name.as_str());
    }
    // The other nodes may lack room for the pods of a node that is drained for its upgrade.
    let is_drained_for_upgrade = |node: &&NodeRow| node.is_upgrading && node.is_cordoned;
    candidates.into_iter().find(is_drained_for_upgrade).map(|node| node.name.as_str())
}

pub(super) fn local_claims<'a>(
    cache: &'a ClusterCache,
    node_name: &'a str,
) -> impl Iterator<Item = (&'a ClaimRow, &'a VolumeRow)> {
    let volumes = cache.volumes.rows().filter(move |volume| volume.node_name == node_name);
    volumes.filter_map(|volume| Some((volume.claim.as_ref()?, volume)))
}

fn stranded_claims(node_name: &str, sources: &ProblemSources<'_>) -> Vec<StrandedClaim> {
    let other_reports = || sources.machines.usage_reports().filter(|(name, _)| *name != node_name);
    let claims = local_claims(sources.cache, node_name).map(|(claim, volume)| {
        let stored_data = other_reports().flat_map(|(name, report)| {
            let stored = report.stored_volumes.iter().filter(|stored| stored.volume == claim.volume_name);
            stored.map(move |stored| (name, stored.kind))
        });
        let copy_node = volume.copy_node_name.as_str();
        let may_have_copy = sources.cache.nodes.get("", copy_node).is_some()
            && copy_node != node_name
            && other_reports().all(|(name, _)| name != copy_node);
        let copy = match find_newest_copy(stored_data) {
            Some((_, age_seconds)) => CopyState::Complete { age_seconds },
            None if may_have_copy => CopyState::Unknown,
            None => CopyState::Missing,
        };
        StrandedClaim {
            name: format!("{}/{}", claim.namespace, claim.name),
            copy,
            backup_age_seconds: volume.backup_age_seconds(sources.now),
        }
    });
    claims.collect()
}

/// Names the volume that has filled a node's disk. The diagnosis stays as it is if no volume is large.
fn blame_largest_volume(diagnosis: Diagnosis, node_name: &str, sources: &ProblemSources<'_>) -> Diagnosis {
    match find_largest_volume(node_name, sources) {
        Some(volume) => {
            let row = sources.cache.volume_of_claim(&volume.claim.namespace, &volume.claim.name);
            let volume_node = row.map_or("", |row| &row.node_name);
            diagnose_full_volume(
                diagnosis,
                &volume,
                find_emptiest_node(&[node_name, volume_node], volume.used_bytes, sources),
            )
        }
        None => diagnosis,
    }
}

fn find_largest_volume(node_name: &str, sources: &ProblemSources<'_>) -> Option<LargestVolume> {
    let amounts = sources.machines.machine(node_name)?.report.amounts;
    // The leader also has the fault of a full disk if the disks of the other voters are full.
    let disk_bytes = amounts.disk_bytes?;
    amounts.available_disk_bytes.filter(|bytes| *bytes < disk_bytes / FULL_DISK_DIVISOR)?;
    let (_, report) = sources.machines.usage_reports().find(|(name, _)| *name == node_name)?;
    let volumes = report.stored_volumes.iter().filter_map(|stored| {
        let is_copy = match stored.kind {
            StoredVolumeKind::Directory { .. } => false,
            StoredVolumeKind::Copy { .. } | StoredVolumeKind::IncompleteCopy => true,
            StoredVolumeKind::Replaced | StoredVolumeKind::Gone => return None,
        };
        let claim = sources.cache.volumes.get("", &stored.volume)?.claim.as_ref()?;
        let claim = ObjectKey::claim(&claim.namespace, &claim.name);
        Some(LargestVolume { claim, is_copy, used_bytes: stored.used_bytes?, disk_bytes })
    });
    let largest = volumes.max_by_key(|volume| volume.used_bytes)?;
    (largest.used_bytes >= disk_bytes / LARGE_VOLUME_DIVISOR).then_some(largest)
}

/// Returns the working node with the most free disk space, if the additional bytes would not nearly fill its disk.
fn find_emptiest_node<'a>(
    excluded_nodes: &[&str],
    bytes: u64,
    sources: &ProblemSources<'a>,
) -> Option<&'a str> {
    let nodes = sources.cache.nodes.rows().filter(|node| {
        node.trouble.is_none()
            && !node.is_cordoned
            && !node.has_failed_self_test
            && !excluded_nodes.contains(&node.name.as_str())
    });
    let spare_bytes = nodes.filter_map(|node| {
        let amounts = sources.machines.machine(&node.name)?.report.amounts;
        let needed_bytes = bytes.saturating_add(amounts.disk_bytes? / FULL_DISK_DIVISOR);
        Some((amounts.available_disk_bytes?.checked_sub(needed_bytes)?, node.name.as_str()))
    });
    spare_bytes.max().map(|(_, name)| name)
}
