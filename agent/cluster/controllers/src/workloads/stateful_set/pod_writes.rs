//! Creates missing pods in order, scales down in reverse order, and then updates old pods.

use api_client::ApiEvent;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Pod, Volume};
use kube_core::ResourceExt;
use serde_json::json;

use super::{COMPONENT, POD_INDEX_LABEL, POD_NAME_LABEL, StatefulSetView, claims, is_terminating};
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, DeletionPropagation, TargetObject};
use crate::pod;
use crate::workloads::shared::ownership::{self, BURST_REPLICAS, scale_int_or_percent};
use crate::workloads::shared::pending_limit::PendingPodBudget;
use crate::workloads::shared::revision::{self, CONTROLLER_REVISION_HASH_LABEL};

/// Returns the next writes for the pods and claims of a stateful set.
pub(super) fn next_pod_writes(
    view: &StatefulSetView<'_>,
    budget: &mut PendingPodBudget,
    cx: &ReconcileContext<'_>,
) -> Vec<ApiWrite> {
    let mut writes = claims::update_claim_owners(view, cx);
    if !writes.is_empty() {
        return writes;
    }
    for ordinal in view.ordinals() {
        // Only ordinals above the highest pod need budget. A lost pod is always replaced, because it may have been running.
        if view.pods.last_key_value().is_none_or(|(highest, _)| ordinal > *highest) && budget.take(1) == 0 {
            break;
        }
        writes.extend(process_replica(view, ordinal, cx));
        if (view.is_ordered() && !view.has_available_pod(ordinal, cx)) || writes.len() >= BURST_REPLICAS {
            return writes;
        }
    }
    let surplus_pods = select_pods_to_scale_down(view, cx);
    writes.extend(surplus_pods.iter().map(|p| delete_stateful_pod(view, p)));
    let is_scaling_down = view.pods.keys().any(|ordinal| !view.includes_ordinal(*ordinal));
    if !writes.is_empty() || (view.is_ordered() && is_scaling_down) || !view.is_rolling_update() {
        return writes;
    }
    select_pods_to_update(view, cx).into_iter().map(|p| delete_stateful_pod(view, p)).collect()
}

/// Creates a pod and its claims. If the pod has finished, deletes it first, as the new one needs its name.
fn process_replica(view: &StatefulSetView<'_>, ordinal: i64, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    match view.pods.get(&ordinal) {
        None if claims::has_stale_claim(view, ordinal, cx.cluster) => Vec::new(),
        None => {
            let mut writes = claims::create_missing_claims(view, ordinal, cx.cluster);
            writes.push(create_stateful_pod(view, ordinal));
            writes
        }
        Some(p) if pod::is_pod_finished(p) && !is_terminating(p) => {
            if !ownership::rejection_backoff(cx, view.set.metadata.uid.as_deref()).is_zero() {
                return Vec::new();
            }
            let name = p.metadata.name.as_deref().unwrap_or_default();
            let namespace = view.set.metadata.namespace.as_deref().unwrap_or_default();
            let message =
                format!("StatefulSet {namespace}/{} is recreating failed Pod {name}", view.set_name());
            let event = ApiEvent::warning(COMPONENT, view.set, "RecreatingFailedPod", message);
            vec![ApiWrite::RecordEvent(event), delete_stateful_pod(view, p)]
        }
        // The claim of a pod that has not started may have been deleted.
        Some(p) if pod::pod_phase(p) == "Pending" && !is_terminating(p) => {
            claims::create_missing_claims(view, ordinal, cx.cluster)
        }
        // The Service of a single replica selects this label, which an adopted pod may lack.
        Some(p) if !is_terminating(p) && p.labels().get(POD_NAME_LABEL) != p.metadata.name.as_ref() => {
            let patch =
                json!({"labels": {POD_NAME_LABEL: p.metadata.name, POD_INDEX_LABEL: ordinal.to_string()}});
            vec![ApiWrite::patch_metadata(
                TargetObject::from_object(*p),
                p.metadata.resource_version.as_deref(),
                patch,
            )]
        }
        Some(_) => Vec::new(),
    }
}

/// Returns the pods to delete for a scale-down, the last one first. With OrderedReady that is one at a time,
/// after the previous one has ended.
fn select_pods_to_scale_down<'a>(view: &StatefulSetView<'a>, cx: &ReconcileContext<'_>) -> Vec<&'a Pod> {
    let pods_out_of_range =
        view.pods.iter().rev().filter(|(ordinal, _)| !view.includes_ordinal(**ordinal)).map(|(_, p)| *p);
    if !view.is_ordered() {
        return pods_out_of_range.filter(|p| !is_terminating(p)).take(BURST_REPLICAS).collect();
    }
    let surplus_pods: Vec<&Pod> = pods_out_of_range.collect();
    let first_unavailable =
        surplus_pods.iter().rev().find(|p| is_terminating(p) || !view.is_available(p, cx));
    match surplus_pods.first() {
        Some(last) if is_terminating(last) => Vec::new(),
        // A pod that has finished, for example because it was evicted, does not become available again.
        Some(last) if pod::is_pod_finished(last) || view.is_available(last, cx) => vec![*last],
        // The last pod is unavailable. It is only deleted if no pod with a lower ordinal in the list is
        // unavailable as well.
        Some(last) if first_unavailable.is_some_and(|p| p.metadata.uid == last.metadata.uid) => vec![*last],
        _ => Vec::new(),
    }
}

/// Returns the pods to update, the last one first. At most maxUnavailable pods may be unavailable.
fn select_pods_to_update<'a>(view: &StatefulSetView<'a>, cx: &ReconcileContext<'_>) -> Vec<&'a Pod> {
    let rolling_update = view.spec.update_strategy.as_ref().and_then(|s| s.rolling_update.as_ref());
    let total = i32::try_from(view.replica_count).unwrap_or(i32::MAX);
    let max_unavailable = rolling_update
        .and_then(|r| r.max_unavailable.as_ref())
        .map_or(1, |value| scale_int_or_percent(value, total, true));
    let mut room = usize::try_from(max_unavailable).unwrap_or(0).max(1);
    let mut selected_pods = Vec::new();
    for (ordinal, p) in view.pods.iter().rev() {
        if room == 0 || *ordinal < view.partition_ordinal() {
            break;
        }
        if !view.includes_ordinal(*ordinal) {
            continue;
        }
        let is_old = revision::revision_label(&p.metadata) != Some(view.update_revision);
        if is_old && !is_terminating(p) {
            selected_pods.push(*p);
            room -= 1;
        } else if is_terminating(p) || !view.is_available(p, cx) {
            room -= 1;
        }
    }
    selected_pods
}

fn create_stateful_pod(view: &StatefulSetView<'_>, ordinal: i64) -> ApiWrite {
    let name = format!("{}-{ordinal}", view.set_name());
    // A pod below the partition is created again from the old template.
    let uses_old_template = view.is_rolling_update() && ordinal < view.partition_ordinal();
    let (template, revision_name) = if uses_old_template {
        (&view.current_template, view.current_revision)
    } else {
        (&view.spec.template, view.update_revision)
    };
    let mut p = ownership::pod_from_template(view.set, template, name.clone());
    p.metadata.generate_name = Some(format!("{}-", view.set_name()));
    let labels = p.metadata.labels.get_or_insert_default();
    labels.insert(CONTROLLER_REVISION_HASH_LABEL.to_owned(), revision_name.to_owned());
    labels.insert(POD_NAME_LABEL.to_owned(), name.clone());
    labels.insert(POD_INDEX_LABEL.to_owned(), ordinal.to_string());
    let spec = p.spec.get_or_insert_default();
    spec.hostname = Some(name.clone());
    spec.subdomain = view.spec.service_name.clone().filter(|name| !name.is_empty());
    let templates = view.spec.volume_claim_templates.as_deref().unwrap_or_default();
    let volumes = spec.volumes.get_or_insert_default();
    for template in templates {
        let volume = template.metadata.name.clone().unwrap_or_default();
        volumes.retain(|v| v.name != volume);
        let claim_name = claims::claim_name(view, template, ordinal);
        volumes.push(Volume {
            name: volume,
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource { claim_name, read_only: None }),
            ..Volume::default()
        });
    }
    spec.volumes = spec.volumes.take().filter(|volumes| !volumes.is_empty());
    let set = view.set_name();
    let success_message = format!("create Pod {name} in StatefulSet {set} successful");
    let failure_message = format!("create Pod {name} in StatefulSet {set} failed error: ");
    ApiWrite::Create {
        object: p.wrap(),
        success_event: Some(ApiEvent::normal(COMPONENT, view.set, "SuccessfulCreate", success_message)),
        failure_event: Some(ApiEvent::warning(COMPONENT, view.set, "FailedCreate", failure_message)),
    }
}

fn delete_stateful_pod(view: &StatefulSetView<'_>, p: &Pod) -> ApiWrite {
    let (name, set) = (p.metadata.name.as_deref().unwrap_or_default(), view.set_name());
    let success_message = format!("delete Pod {name} in StatefulSet {set} successful");
    let failure_message = format!("delete Pod {name} in StatefulSet {set} failed error: ");
    ApiWrite::Delete {
        target: TargetObject::from_object(p),
        grace_seconds: None,
        propagation: DeletionPropagation::Background,
        success_event: Some(ApiEvent::normal(COMPONENT, view.set, "SuccessfulDelete", success_message)),
        failure_event: Some(ApiEvent::warning(COMPONENT, view.set, "FailedDelete", failure_message)),
    }
}
