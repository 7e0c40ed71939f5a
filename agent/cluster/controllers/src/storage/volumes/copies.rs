//! Tells the nodes which local volumes to copy, and where to. Recovers a volume from its copy if its claim asks for that.

use std::time::Duration;

use api_client::ApiEvent;
use api_client::node::is_node_ready;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube_core::ResourceExt;
use resources::rules::storage::{bound_volume_name, is_volume_reserved_for, storage_class_name};
use serde_json::json;
use volume_rules::{
    COPY_INTERVAL_ANNOTATION, COPY_NODE_ANNOTATION, LocalVolume, TRANSFER_ANNOTATION, VolumeSettings,
    choose_copy_node, list_setting_annotations,
};

use super::transfer_requests::{COMPONENT, patch_volume};
use super::transfers::TransferContext;
use super::{claim_reference, is_local_path};
use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};

pub(crate) static VOLUME_COPY_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: |_, name, cx| reconcile_volume(name, cx),
    kind: Some(PersistentVolume::KIND),
    owns: &[],
    watches: &[&Watch(volume_of_claim), &Watch(volumes_affected_by_node), &Watch(volumes_in_transfer)],
};

fn volume_of_claim(change: &ObjectChange<'_, PersistentVolumeClaim>) -> Vec<ObjectName> {
    bound_volume_name(change.object).map(|volume| ObjectName::new("", volume)).into_iter().collect()
}

fn volumes_affected_by_node(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    let is_unchanged =
        |old: &Node| is_node_ready(old) == is_node_ready(change.object) && old.spec == change.object.spec;
    if change.old.is_some_and(is_unchanged) {
        return Vec::new();
    }
    names_of(change.cluster.persistent_volumes.all().filter(|volume| is_local_path(volume)))
}

/// A transfer can wait for the end of a pod.
fn volumes_in_transfer(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let volumes = change.cluster.persistent_volumes.all().filter(|_| change.is_deleted);
    names_of(volumes.filter(|volume| volume.annotations().contains_key(TRANSFER_ANNOTATION)))
}

fn reconcile_volume(name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(object) = cx.cluster.persistent_volumes.get("", name) else {
        return ReconcileOutcome::default();
    };
    let claim = claim_reference(object).and_then(|reference| {
        cx.cluster.persistent_volume_claims.get(reference.namespace.as_deref()?, reference.name.as_deref()?)
    });
    let claim = claim.filter(|claim| is_volume_reserved_for(object, claim));
    let Some(volume) = LocalVolume::parse(object) else {
        let warning = claim.and_then(|claim| {
            let annotation = list_setting_annotations(claim).next()?;
            Some(warn(
                claim,
                format!("{annotation} applies only to volumes of the provisioner rancher.io/local-path"),
            ))
        });
        return warning.unwrap_or_default();
    };
    let context = TransferContext { object, volume: &volume, claim, cx };
    if let Some(outcome) = volume.transfer.as_ref().and_then(|transfer| context.continue_transfer(transfer)) {
        return outcome;
    }
    let Some(claim) = claim else { return ReconcileOutcome::default() };
    let class = cx.cluster.storage_classes.get("", storage_class_name(claim));
    // The copies continue if the class that has asked for them is deleted.
    if class.is_none() && list_setting_annotations(claim).next().is_none() {
        return ReconcileOutcome::default();
    }
    match VolumeSettings::parse(claim, class) {
        Ok(settings) => apply_settings(&context, claim, &settings),
        // The copies continue as before, and a mistake in another setting must not prevent a recovery.
        Err(error) => {
            let recover_after = VolumeSettings::parse_recover_after(claim).unwrap_or_default();
            let mut outcome = recover_if_due(&context, claim, recover_after);
            outcome.writes.extend(warn(claim, error.to_string()).writes);
            outcome
        }
    }
}

fn warn(claim: &PersistentVolumeClaim, message: String) -> ReconcileOutcome {
    ReconcileOutcome::new(vec![ApiWrite::RecordEvent(ApiEvent::warning(
        COMPONENT,
        claim,
        "VolumeCopyFailed",
        message,
    ))])
}

fn apply_settings(
    context: &TransferContext<'_>,
    claim: &PersistentVolumeClaim,
    settings: &VolumeSettings,
) -> ReconcileOutcome {
    let TransferContext { object, volume, cx, .. } = context;
    let copy_node = settings.copy_interval.and_then(|_| select_copy_node(volume, settings, cx));
    if (settings.copy_interval, &copy_node) != (volume.copy_interval, &volume.copy_node) {
        let interval = settings.copy_interval.map(|interval| format!("{}s", interval.as_secs_f64()));
        let annotations = json!({COPY_INTERVAL_ANNOTATION: interval, COPY_NODE_ANNOTATION: copy_node});
        return ReconcileOutcome::new(vec![patch_volume(object, annotations, json!({}))]);
    }
    if let Some(name) = settings.unused_setting {
        return warn(claim, format!("{name} has no effect without {COPY_INTERVAL_ANNOTATION}"));
    }
    if settings.copy_interval.is_some() && copy_node.is_none() {
        return warn(claim, "no other node that accepts pods can keep a copy".to_owned());
    }
    recover_if_due(context, claim, settings.recover_after)
}

fn recover_if_due(
    context: &TransferContext<'_>,
    claim: &PersistentVolumeClaim,
    limit: Option<Duration>,
) -> ReconcileOutcome {
    let TransferContext { volume, cx, .. } = context;
    let delay = limit.and_then(|limit| time_until_recovery(&volume.placement.node, limit, cx));
    let Some((delay, copy_node)) = delay.zip(volume.copy_node.as_ref()) else {
        return ReconcileOutcome::default();
    };
    if !delay.is_zero() {
        return ReconcileOutcome { requeue_after: Some(delay), ..ReconcileOutcome::default() };
    }
    // The pods would not even run again when their node returns.
    if volume.unconfirmed_move().is_none() && !context.allows_pods(copy_node) {
        return warn(
            claim,
            format!(
                "the volume is not recovered: the nodeSelector or affinity of its pods excludes {copy_node}"
            ),
        );
    }
    context.recover_automatically(copy_node)
}

/// A node that is only switched off keeps its task, because another one would need a complete copy.
fn select_copy_node(
    volume: &LocalVolume,
    settings: &VolumeSettings,
    cx: &ReconcileContext<'_>,
) -> Option<String> {
    let own_node = &volume.placement.node;
    let current_node = volume.copy_node.iter().filter(|node| cx.cluster.nodes.get("", node).is_some());
    if let Some(node) = settings.copy_node.iter().chain(current_node).find(|node| *node != own_node) {
        return Some(node.clone());
    }
    let volumes = cx.cluster.persistent_volumes.all().filter_map(LocalVolume::parse);
    let used_nodes: Vec<String> = volumes
        .filter(|other| other.placement.node == *own_node)
        .filter_map(|other| other.copy_node)
        .collect();
    choose_copy_node(own_node, &cx.cluster.nodes.all().collect::<Vec<_>>(), &used_nodes).map(str::to_owned)
}

/// Counts only the time in which this leader has heard nothing from the node. After a power cut of the whole cluster,
/// the node thus has the whole time to boot.
fn time_until_recovery(node: &str, limit: Duration, cx: &ReconcileContext<'_>) -> Option<Duration> {
    let Some(object) = cx.cluster.nodes.get("", node) else { return Some(Duration::ZERO) };
    let last_heartbeat = cx.cluster.heartbeats.get(node).filter(|_| !is_node_ready(object))?.last_change;
    let silent_since =
        cx.cluster.monitoring_resumed.map_or(last_heartbeat, |resumed| resumed.max(last_heartbeat));
    Some((silent_since + limit).saturating_duration_since(cx.now))
}

#[cfg(test)]
mod tests;
