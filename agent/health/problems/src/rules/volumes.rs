//! Finds the local data that one failed card would destroy, and the volumes whose pods were stopped.

use problem_kinds::{OwnerInput, PhysicalTask, ProblemKind, Remedy, RemedyCommand};

use super::delays::start_delay;
use super::reported::add_reported_problem;
use super::{ProblemSources, add_pod_with_workload};
use crate::collector::ProblemCollector;
use crate::diagnosis::Diagnosis;
use crate::object_key::ObjectKey;
use crate::rows::{ClaimRow, VolumeRow};

/// The evicted pods and their waiting replacements belong to the problem of the volume.
pub(super) fn add_stopped_writers(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    for (node, fault) in
        sources.machines.object_faults().filter(|(_, fault)| fault.is(ProblemKind::VolumeExceedsClaim))
    {
        let cause = add_reported_problem(problems, node, fault);
        let pods = sources.cache.pods.rows_in(&fault.namespace);
        for pod in pods.filter(|pod| pod.claim_names.contains(&fault.name)) {
            add_pod_with_workload(problems, cause, sources, pod);
        }
    }
}

/// A requested copy that fails, a node that is down and an overdue backup are problems of their own.
fn is_unprotected(volume: &VolumeRow, claim: &ClaimRow, sources: &ProblemSources<'_>) -> bool {
    let ProblemSources { cache, machines, now, .. } = *sources;
    let faults = || machines.object_faults().map(|(_, fault)| fault);
    let has_copy_fault = |kind| {
        faults().any(|fault| fault.is(kind) && fault.namespace == claim.namespace && fault.name == claim.name)
    };
    let is_backup_reported =
        || faults().any(|fault| fault.is(ProblemKind::BackupFailed) || fault.is(ProblemKind::BackupOverdue));
    volume.needs_protection
        && !volume.creation_timestamp.is_within(start_delay(), now)
        && !volume.has_recent_backup(now)
        && (volume.copy_node_name.is_empty() || has_copy_fault(ProblemKind::VolumesUnprotected))
        && ![&volume.node_name, &volume.copy_node_name]
            .into_iter()
            .any(|node| !node.is_empty() && cache.is_node_down(node))
        && !has_copy_fault(ProblemKind::CopyHasNoNode)
        && !(volume.backup_age_seconds(now).is_some() && is_backup_reported())
}

/// The claims are no objects of this problem, which would then stand in for their other problems.
pub(super) fn add_unprotected_volumes(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let cache = sources.cache;
    let claims = cache
        .volumes
        .rows()
        .filter_map(|volume| volume.claim.as_ref().filter(|claim| is_unprotected(volume, claim, sources)));
    let mut claims = Vec::from_iter(claims);
    claims.sort_by_key(|claim| (&claim.namespace, &claim.name));
    let Some(first) = claims.first() else { return };
    let names = Vec::from_iter(claims.iter().map(|claim| format!("{}/{}", claim.namespace, claim.name)));
    let mut remedy = if cache.volumes.rows().any(|volume| volume.has_recent_backup(sources.now)) {
        Remedy::new().run("Make a backup now", "kube-config auto-backup run")
    } else {
        let command = RemedyCommand::new("kube-config auto-backup enable").input(OwnerInput::BackupTarget);
        Remedy::new().run("Make nightly backups to a NAS, a bucket or a USB disk", command)
    };
    let lacks_node = |claim: &&ClaimRow| {
        cache.volumes.get("", &claim.volume_name).is_some_and(|volume| volume.copy_node_name.is_empty())
    };
    if cache.nodes.rows().count() == 1 {
        remedy = remedy.physical("Or add a second node, which keeps copies", PhysicalTask::AddNode);
    } else if claims.iter().any(lacks_node) {
        remedy = remedy.advise(
            "For a copy, a volume needs a class such as local-path, an interval that is not off in ClusterSettings, and \
             another node that accepts pods and did not join with --no-vote",
        );
    }
    if !claims.iter().all(lacks_node) {
        remedy = remedy
            .inspect("Or see why the copies fail", "kube-config volume ls")
            .advise("To use a node with more room, name it in the claim's annotation bramble.io/copy-node");
    }
    let opt_out = RemedyCommand::kubectl(&first.namespace, "annotate --overwrite pvc").arg(&first.name);
    let remedy = remedy.run(
        format!("Only if you can do without {}, opt out", names[0]),
        opt_out.words("bramble.io/copy-interval=off"),
    );
    let explanation = format!(
        "These volumes have neither a current copy nor a recent backup, so one failed card or disk would destroy their data: {}.",
        names.join(", ")
    );
    let headline = match &names[..] {
        [name] => format!("The volume {name} has no copy and no backup"),
        _ => format!("{} volumes have no copy and no backup", names.len()),
    };
    let to_object = |claim: &&ClaimRow| ObjectKey::claim(&claim.namespace, &claim.name).into();
    let diagnosis = Diagnosis {
        endangered_claims: claims.iter().map(to_object).collect(),
        ..Diagnosis::new(explanation, remedy).with_headline(headline)
    };
    problems.add_harmless_problem(ProblemKind::VolumesUnprotected, ObjectKey::default(), diagnosis);
}
