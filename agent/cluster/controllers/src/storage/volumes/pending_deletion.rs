//! Keeps a deleted claim unless a user ends its pods.
//!
//! A deleted claim works for as long as its pod runs, so the deletion is easily forgotten. An update, an eviction or a
//! failed node would then erase the data weeks later. All of these end in the removal of the claim's finalizer, so they
//! are stopped here. A pod can vanish without a trace, so an annotation of the claim records what has been seen.

use std::time::Duration;

use api_client::node::is_node_ready;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim, Pod};
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use resources::DISRUPTION_TARGET;
use resources::rules::storage::{bound_volume_name, pod_claim_names};
use scheduler::{CLAIM_DELETION_ANNOTATION, CLAIM_DELETION_POSTPONED};
use serde_json::json;
use volume_rules::{LocalVolume, is_ephemeral_claim};

use super::protection::{protecting_pods, unprotect_claim};
use super::{claim_reference, patch_unless_changed};
use crate::framework::controller::{ObjectChange, ObjectName, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::ReconcileOutcome;
use crate::pod;
use crate::workloads::shared::ownership::is_namespace_terminating;

/// Until a deletion has this age, it continues if the pod ends for an unknown reason, as scripts expect.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(600);
/// A Job that succeeded earlier does not explain why the last pod of its claim has ended.
const RECENT_JOB_AGE: Duration = Duration::from_secs(60);
/// The value of the annotation while a pod runs. The deletion continues only if a user is seen to delete the pod.
const WAITING: &str = "waiting";
/// The value of the annotation that lets the deletion continue. Users can set it.
const CONFIRMED: &str = "confirmed";

/// What the pods of a claim do. If they differ, the first variant counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClaimUse {
    Running,
    StoppedByCluster,
    StoppedByUser,
    EndedByCluster,
    Unused,
}

pub(super) fn deleted_claims_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let namespace = change.object.metadata.namespace.as_deref().unwrap_or_default();
    let names = pod_claim_names(change.object);
    let claims = names.filter_map(|name| change.cluster.persistent_volume_claims.get(namespace, name));
    names_of(claims.filter(|claim| claim.metadata.deletion_timestamp.is_some()))
}

pub(super) fn claims_of_deleted_namespace(change: &ObjectChange<'_, Namespace>) -> Vec<ObjectName> {
    let (name, is_deleted) = (change.object.name_any(), change.object.metadata.deletion_timestamp.is_some());
    names_of(change.cluster.persistent_volume_claims.in_namespace(&name).filter(|_| is_deleted))
}

pub(super) fn reconcile_deleted_claim(
    claim: &PersistentVolumeClaim,
    cx: &ReconcileContext<'_>,
) -> ReconcileOutcome {
    let namespace = claim.namespace().unwrap_or_default();
    let is_intended = is_ephemeral_claim(claim) || is_namespace_terminating(cx.cluster, &namespace);
    let is_lost = claim.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Lost"));
    let (Some(volume_name), Some(deleted_at), false) =
        (bound_volume_name(claim), &claim.metadata.deletion_timestamp, is_intended || is_lost)
    else {
        return ReconcileOutcome::new(unprotect_claim(claim, cx.cluster));
    };
    let volume = cx.cluster.persistent_volumes.get("", volume_name);
    // A volume that does not refer to the claim's UID is not reclaimed with the claim.
    let is_volume_kept = volume.is_some_and(|volume| {
        claim_reference(volume).is_none_or(|reference| reference.uid != claim.metadata.uid)
    });
    let age = Duration::try_from(cx.wall_time.duration_since(deleted_at.0)).unwrap_or_default();
    let old_state = claim.annotations().get(CLAIM_DELETION_ANNOTATION).map(String::as_str);
    let claim_use = find_claim_use(claim, volume, cx);
    let has_undeleted_pod =
        protecting_pods(claim, cx.cluster).any(|p| p.metadata.deletion_timestamp.is_none());
    let state = match (claim_use, old_state) {
        (ClaimUse::Running, None) if age < FORGOTTEN_AFTER => None,
        (ClaimUse::Running, _) => Some(WAITING),
        // Finished pods can stay for weeks. They would block the claim's name, and their removal would erase the data by surprise.
        (ClaimUse::StoppedByUser | ClaimUse::Unused, None) => {
            (has_undeleted_pod && age >= FORGOTTEN_AFTER).then_some(CONFIRMED)
        }
        // A cancelled move leaves a pod that only looks as if a user had deleted it. The state is then not `WAITING`.
        (ClaimUse::StoppedByUser, Some(WAITING)) | (_, Some(CONFIRMED)) => Some(CONFIRMED),
        _ if is_volume_kept => Some(CONFIRMED),
        _ => Some(CLAIM_DELETION_POSTPONED),
    };
    let is_in_use = claim_use == ClaimUse::Running || (state.is_none() && has_undeleted_pod);
    let is_pending = is_in_use || state == Some(CLAIM_DELETION_POSTPONED);
    let mut outcome = ReconcileOutcome::default();
    if state != old_state {
        let metadata = json!({"annotations": {CLAIM_DELETION_ANNOTATION: state}});
        outcome.writes.push(patch_unless_changed(claim, metadata, json!({})));
    } else if !is_pending {
        outcome.writes = unprotect_claim(claim, cx.cluster);
    } else if state.is_none() {
        outcome.requeue_within(FORGOTTEN_AFTER.saturating_sub(age));
    }
    outcome.fault = volume
        .filter(|_| is_pending)
        .map(|volume| Box::new(describe_pending_deletion(claim, volume, is_in_use, cx)));
    outcome
}

fn find_claim_use(
    claim: &PersistentVolumeClaim,
    volume: Option<&PersistentVolume>,
    cx: &ReconcileContext<'_>,
) -> ClaimUse {
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let classify_pod = |p: &Pod| {
        let node = cx.cluster.nodes.get("", pod::assigned_node(p)?);
        let disruption =
            pod::pod_condition(p, DISRUPTION_TARGET).filter(|condition| condition.status == "True");
        // A pod that was evicted before the deletion has never delayed the deletion.
        let is_disrupted = disruption
            .is_some_and(|condition| condition.last_transition_time >= claim.metadata.deletion_timestamp);
        if disruption.is_none() && has_just_completed_job(p, cx) {
            Some(ClaimUse::StoppedByUser)
        } else if pod::is_pod_finished(p) {
            is_disrupted.then_some(ClaimUse::EndedByCluster)
        } else if is_disrupted {
            Some(ClaimUse::StoppedByCluster)
        } else if p.metadata.deletion_timestamp.is_none() {
            Some(ClaimUse::Running)
        } else {
            // Controllers also delete the pods of a failed node without the condition.
            (disruption.is_none() && node.is_some_and(is_node_ready)).then_some(ClaimUse::StoppedByUser)
        }
    };
    let pods =
        cx.cluster.pods.in_namespace(&namespace).filter(|p| pod_claim_names(p).any(|used| used == name));
    let claim_use = pods.filter_map(classify_pod).min().unwrap_or(ClaimUse::Unused);
    // Moves, recoveries and restores delete pods without the condition.
    let is_transferred = volume.and_then(LocalVolume::parse).is_some_and(|volume| volume.is_stopped());
    let has_waited = claim.annotations().contains_key(CLAIM_DELETION_ANNOTATION);
    if is_transferred && (has_waited || claim_use != ClaimUse::Unused) {
        ClaimUse::StoppedByCluster
    } else {
        claim_use
    }
}

/// The success of a Job is the end that its user has planned.
fn has_just_completed_job(p: &Pod, cx: &ReconcileContext<'_>) -> bool {
    let ended_at =
        pod::pod_condition(p, "Ready").and_then(|condition| condition.last_transition_time.as_ref());
    pod::pod_phase(p) == "Succeeded"
        && pod::controller_of(&p.metadata).is_some_and(|owner| owner.kind == "Job")
        && ended_at.is_some_and(|time| cx.wall_time.duration_since(time.0).unsigned_abs() < RECENT_JOB_AGE)
}

fn describe_pending_deletion(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    is_in_use: bool,
    cx: &ReconcileContext<'_>,
) -> ObjectFault {
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let fault = ObjectFault::new(ProblemKind::DeletionPending, "PersistentVolumeClaim", &namespace, &name);
    let (reason, completion) = if is_in_use {
        let has_only_finished_pods = protecting_pods(claim, cx.cluster).all(pod::is_pod_finished);
        let reason = if has_only_finished_pods {
            "a finished pod keeps it for ten minutes"
        } else {
            "a pod still uses it"
        };
        (reason, "only delete the pods".to_owned())
    } else {
        let annotate = fault.kubectl_command("annotate", "pvc");
        (
            "it is kept because you may not have stopped its pod yourself",
            format!("run `{annotate} --overwrite {CLAIM_DELETION_ANNOTATION}={CONFIRMED}`"),
        )
    };
    let rescue = if volume.metadata.deletion_timestamp.is_some() {
        Remedy::new().advise("The PersistentVolume was deleted too. To keep the data, copy it out of a pod that uses the claim.")
    } else {
        let patch = json!({"spec": {"claimRef": {"uid": null}}});
        let reserve = RemedyCommand::new("kubectl patch pv").arg(volume.name_any()).arg("-p").arg(patch);
        let mut rescue = Remedy::new().run("To keep the data, first reserve the volume", reserve);
        if is_in_use {
            let pods = protecting_pods(claim, cx.cluster);
            let delete = pods.fold(RemedyCommand::kubectl(&namespace, "delete pod"), |command, p| {
                command.arg(p.name_any())
            });
            rescue = rescue.then_run("Only then delete the pods that use the claim", delete);
        }
        rescue
            .correct_object("When the claim is gone, create it again.", &fault.kind, &namespace, &name)
            .continuing_previous_step()
    };
    fault
        .with_explanation(format!("The claim {namespace}/{name} was deleted, but {reason}."))
        .with_remedy(rescue.advise(format!("If you want to delete the data, {completion}.")))
        .with_update_impact(UpdateImpact::Harmless)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Node;
    use serde_json::Value;

    use super::super::tests::{add_claim, remove_pod, settle_volumes};
    use super::*;
    use crate::testing::SimulatedApi;

    /// The clock of these tests stands at the beginning of 1970.
    const LONG_AGO: &str = "1969-01-01T00:00:00Z";
    /// A time in the future has the age zero.
    const JUST_NOW: &str = "2100-01-01T00:00:00Z";

    /// Returns a cluster in which a running pod uses the deleted claim of a CSI volume.
    fn cluster_with_deleted_claim(deleted_at: &str) -> SimulatedApi {
        let mut sim = SimulatedApi::new();
        sim.add::<Node>(json!({"metadata": {"name": "n1"}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
        sim.add::<PersistentVolume>(json!({"metadata": {"name": "nas"}, "spec": {"storageClassName": "nas",
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": {"driver": "nas", "volumeHandle": "1"}}}));
        add_claim(&mut sim, "data", "nas", "1Gi");
        start_pod(&mut sim, "p");
        sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
            claim["metadata"]["deletionTimestamp"] = json!(deleted_at)
        });
        assert_eq!(settled_phase(&mut sim), "Bound");
        sim
    }

    fn start_pod(sim: &mut SimulatedApi, name: &str) {
        sim.add::<Pod>(json!({"metadata": {"name": name, "namespace": "d"}, "status": {"phase": "Running"}, "spec": {
            "nodeName": "n1", "containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
        settle_volumes(sim);
    }

    /// Returns the phase of the volume afterwards.
    fn end_pod(sim: &mut SimulatedApi, name: &str, stop: fn(&mut Value)) -> String {
        sim.edit::<Pod>("d", name, stop);
        settle_volumes(sim);
        sim.edit::<Pod>("d", name, |pod| pod["status"]["phase"] = json!("Failed"));
        settle_volumes(sim);
        if sim.get::<Pod>("d", name).unwrap().metadata.deletion_timestamp.is_some() {
            remove_pod(sim, name);
        }
        settled_phase(sim)
    }

    fn settled_phase(sim: &mut SimulatedApi) -> String {
        settle_volumes(sim);
        sim.get::<PersistentVolume>("", "nas").unwrap().status.unwrap().phase.unwrap()
    }

    fn delete(pod: &mut Value) {
        pod["metadata"]["deletionTimestamp"] = json!(JUST_NOW);
        pod["metadata"]["finalizers"] = json!(["test"]);
    }

    fn drain(pod: &mut Value) {
        evict_for_pressure(pod);
        pod["status"]["phase"] = json!("Running");
        delete(pod);
    }

    fn evict_for_pressure(pod: &mut Value) {
        let condition = json!({"type": DISRUPTION_TARGET, "status": "True", "lastTransitionTime": JUST_NOW});
        pod["status"] = json!({"phase": "Failed", "conditions": [condition]});
    }

    #[test]
    fn disruptions_postpone_the_deletion_until_a_user_deletes_the_pod() {
        for deleted_at in [LONG_AGO, JUST_NOW] {
            assert_eq!(end_pod(&mut cluster_with_deleted_claim(deleted_at), "p", delete), "Released");
            for stop in [drain, evict_for_pressure] {
                let sim = &mut cluster_with_deleted_claim(deleted_at);
                assert_eq!(end_pod(sim, "p", stop), "Bound");
                start_pod(sim, "replacement");
                assert_eq!(end_pod(sim, "replacement", delete), "Released");
            }
        }
    }

    #[test]
    fn unexplained_end_of_a_pod_completes_only_a_recent_deletion() {
        for (deleted_at, phase) in [(JUST_NOW, "Released"), (LONG_AGO, "Bound")] {
            let sim = &mut cluster_with_deleted_claim(deleted_at);
            assert_eq!(end_pod(sim, "p", |_| {}), "Bound");
            remove_pod(sim, "p");
            assert_eq!(settled_phase(sim), phase);
        }
        let sim = &mut cluster_with_deleted_claim(LONG_AGO);
        sim.edit::<Node>("", "n1", |node| node["status"] = json!({}));
        assert_eq!(end_pod(sim, "p", delete), "Bound");
    }

    #[test]
    fn finished_pod_keeps_a_claim_only_while_the_deletion_is_recent() {
        let sim = &mut cluster_with_deleted_claim(JUST_NOW);
        assert_eq!(end_pod(sim, "p", |_| {}), "Bound");
        sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
            claim["metadata"]["deletionTimestamp"] = json!(LONG_AGO)
        });
        assert_eq!(settled_phase(sim), "Released");
    }

    #[test]
    fn only_recent_success_of_a_job_completes_the_deletion() {
        for (ended_at, phase) in [("1970-01-01T00:00:00Z", "Released"), (LONG_AGO, "Bound")] {
            let sim = &mut cluster_with_deleted_claim(LONG_AGO);
            sim.edit::<Pod>("d", "p", |pod| {
                pod["metadata"]["ownerReferences"] =
                    json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true}]);
                pod["status"] = json!({"phase": "Succeeded",
                    "conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": ended_at}]});
            });
            assert_eq!(settled_phase(sim), phase);
        }
    }

    #[test]
    fn postponed_deletion_can_be_completed_or_undone() {
        let postpone = || {
            let mut sim = cluster_with_deleted_claim(LONG_AGO);
            assert_eq!(end_pod(&mut sim, "p", evict_for_pressure), "Bound");
            sim
        };
        let sim = &mut postpone();
        sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
            claim["metadata"]["annotations"][CLAIM_DELETION_ANNOTATION] = json!(CONFIRMED);
        });
        assert_eq!(settled_phase(sim), "Released");

        let sim = &mut postpone();
        sim.add::<Namespace>(
            json!({"metadata": {"name": "d", "deletionTimestamp": JUST_NOW, "finalizers": ["test"]}}),
        );
        assert_eq!(settled_phase(sim), "Released");

        let sim = &mut postpone();
        sim.edit::<PersistentVolume>("", "nas", |volume| volume["spec"]["claimRef"]["uid"] = Value::Null);
        assert_eq!(settled_phase(sim), "Available");
        add_claim(sim, "data", "nas", "1Gi");
        assert_eq!(settled_phase(sim), "Bound");
    }
}
