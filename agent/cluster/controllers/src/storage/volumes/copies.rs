//! Tells the nodes which local volumes to copy, and where to. Continues their moves and recoveries.

use std::time::Duration;

use api_client::ApiEvent;
use api_client::node::{has_failed_disk, is_node_ready};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, ProblemKind, Remedy};
use resources::rules::storage::{bound_volume_name, storage_class_name};
use serde_json::json;
use volume_rules::{
    COPY_INTERVAL_ANNOTATION, COPY_NODE_ANNOTATION, DEFAULT_COPY_INTERVAL_ANNOTATION,
    KEEP_DELETED_ANNOTATION, LocalVolume, RECOVER_AFTER_ANNOTATION, TRANSFER_ANNOTATION, VolumeSettings,
    choose_copy_node, has_opted_out, list_setting_annotations,
};

use super::automatic_recovery::recover_if_due;
use super::is_local_path;
use super::transfer_requests::{COMPONENT, CachedVolume, patch_volume};
use super::transfers::CachedCluster;
use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::nodes::conditions::ready_condition;

/// A default copy goes to another node when its node has not been ready for this long. An update takes less.
const COPY_NODE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The node that has kept the copy until it left or stayed off. The copy goes back when a node of that name accepts pods.
const FORMER_COPY_NODE_ANNOTATION: &str = "bramble.io/former-copy-node";

pub(crate) static VOLUME_COPY_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: |_, name, cx| reconcile_volume(name, cx),
    kind: Some(PersistentVolume::KIND),
    owns: &[],
    watches: &[
        &Watch(volume_of_claim),
        &Watch(volumes_of_class),
        &Watch(volumes_affected_by_node),
        &Watch(volumes_in_transfer),
        &Watch(volumes_of_same_transfer),
    ],
};

fn volume_of_claim(change: &ObjectChange<'_, PersistentVolumeClaim>) -> Vec<ObjectName> {
    bound_volume_name(change.object).map(|volume| ObjectName::new("", volume)).into_iter().collect()
}

fn volumes_of_class(change: &ObjectChange<'_, StorageClass>) -> Vec<ObjectName> {
    let has_class = |volume: &&PersistentVolume| {
        volume.spec.as_ref().is_some_and(|spec| spec.storage_class_name == change.object.metadata.name)
    };
    names_of(change.cluster.persistent_volumes.all().filter(has_class))
}

fn volumes_affected_by_node(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    let is_unchanged = |other: &Node| {
        is_node_ready(other) == is_node_ready(change.object) && other.spec == change.object.spec
    };
    if change.other_version.is_some_and(is_unchanged) {
        return Vec::new();
    }
    names_of(change.cluster.persistent_volumes.all().filter(|volume| is_local_path(volume)))
}

/// Returns the volumes with a transfer when a pod is deleted, because a transfer can wait for the end of a pod.
fn volumes_in_transfer(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let volumes = change.cluster.persistent_volumes.all().filter(|_| change.is_deleted);
    names_of(volumes.filter(|volume| volume.annotations().contains_key(TRANSFER_ANNOTATION)))
}

/// The first volume of a transfer waits for the others, and they wait for its end.
fn volumes_of_same_transfer(change: &ObjectChange<'_, PersistentVolume>) -> Vec<ObjectName> {
    let transfers = LocalVolume::parse(change.object).and_then(|volume| volume.transfer).into_iter();
    transfers.flat_map(|transfer| transfer.volume_names()).map(|name| ObjectName::new("", &name)).collect()
}

fn reconcile_volume(name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let cluster = CachedCluster(cx);
    let claim = cluster.find_claim(name);
    let Some(cached) = cluster.find_cached_volume(name) else {
        let volume = cx.cluster.persistent_volumes.get("", name);
        let write = volume.zip(claim).and_then(|(volume, claim)| reconcile_other_volume(volume, claim));
        return ReconcileOutcome::new(Vec::from_iter(write));
    };
    let outcome =
        cached.volume.transfer.as_ref().map(|transfer| cluster.continue_transfer(&cached, transfer));
    let outcome = outcome.unwrap_or_default();
    let Some(claim) =
        claim.filter(|_| cached.volume.transfer.as_ref().is_none_or(|transfer| transfer.step.is_committed()))
    else {
        return outcome;
    };
    // A volume can wait for a new node that is lost, and then needs a recovery.
    let mut outcome = if outcome.writes.is_empty() {
        let recovery = recover_if_due(&cached, &cluster);
        ReconcileOutcome {
            requeue_after: recovery.requeue_after.into_iter().chain(outcome.requeue_after).min(),
            ..recovery
        }
    } else if cached.volume.allows_regular_copies() {
        outcome
    } else {
        return outcome;
    };
    let class = cx.cluster.storage_classes.get("", storage_class_name(claim));
    // The copies continue if the class that has asked for them is deleted.
    let has_own_interval = cached.object.annotations().contains_key(COPY_INTERVAL_ANNOTATION);
    if class.is_none() && has_own_interval && list_setting_annotations(claim).next().is_none() {
        return outcome;
    }
    let settings = VolumeSettings::parse(claim, class, cx.config.volume_defaults);
    // Invalid settings keep the data, and a volume whose class is gone stays as it is.
    let is_erased = settings.as_ref().is_ok_and(|settings| settings.is_erased_with_claim);
    if class.is_some() && is_erased != cached.volume.is_erased_with_claim {
        let annotations = json!({KEEP_DELETED_ANNOTATION: is_erased.then_some("false")});
        return ReconcileOutcome::new(vec![patch_volume(&cached.object, annotations, json!({}))]);
    }
    let warning = match settings {
        Ok(settings) => match apply_settings(&cached, &settings, cx) {
            // This write changes the volume, so the other writes would fail.
            Some(write) => return ReconcileOutcome::new(vec![write]),
            None => explain_unused_settings(&cached.volume, &settings),
        },
        // With invalid settings, the volume keeps its previous settings for copies.
        Err(error) => {
            outcome.fault = Some(Box::new(describe_invalid_settings(claim, error.to_string())));
            Some(error.to_string())
        }
    };
    let wait = time_until_new_copy_node(&cached.volume, cx).filter(|time| !time.is_zero());
    outcome.requeue_after = outcome.requeue_after.into_iter().chain(wait).min();
    outcome.writes.extend(warning.map(|message| warn(claim, message)));
    outcome
}

/// A volume that Bramble has not provisioned gets no copies. Nodes cannot read the annotations of claims, so the volume
/// tells them whether its claim has opted out of the problem about unprotected data.
fn reconcile_other_volume(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<ApiWrite> {
    let is_off = has_opted_out(&claim.metadata);
    if is_off != has_opted_out(&volume.metadata) {
        return Some(patch_volume(
            volume,
            json!({COPY_INTERVAL_ANNOTATION: is_off.then_some("off")}),
            json!({}),
        ));
    }
    let name = list_setting_annotations(claim).find(|name| !(is_off && *name == COPY_INTERVAL_ANNOTATION))?;
    Some(warn(claim, format!("{name} applies only to volumes of the provisioner rancher.io/local-path")))
}

/// The volume's node reports the faults of copies, but does not see the settings of the claim.
fn describe_invalid_settings(claim: &PersistentVolumeClaim, detail: String) -> ObjectFault {
    let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
    let fault =
        ObjectFault::new(ProblemKind::InvalidCopySettings, "PersistentVolumeClaim", &namespace, &name);
    let correction = format!(
        "Correct the annotations that begin with bramble.io/ with `{}`, or the claim's StorageClass.",
        fault.kubectl_command("edit", "pvc")
    );
    let remedy = Remedy::new().correct_object(correction, &fault.kind, &namespace, &name);
    let explanation = format!(
        "The settings for copies of the volume {namespace}/{name} have a mistake, and are not applied."
    );
    fault.with_explanation(explanation).with_remedy(remedy).with_detail(detail).blocking_updates()
}

fn warn(claim: &PersistentVolumeClaim, message: String) -> ApiWrite {
    ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, claim, "VolumeCopyFailed", message))
}

/// Returns `None` if the volume already has these settings.
fn apply_settings(
    CachedVolume { object, volume, .. }: &CachedVolume,
    settings: &VolumeSettings,
    cx: &ReconcileContext<'_>,
) -> Option<ApiWrite> {
    let former_node = object.annotations().get(FORMER_COPY_NODE_ANNOTATION);
    let copy_node = settings.copy_interval.and_then(|_| select_copy_node(volume, former_node, settings, cx));
    let former_node =
        find_former_copy_node(volume, copy_node.as_ref(), cx).or(former_node.cloned()).filter(|node| {
            settings.copy_node.is_none()
                && copy_node.as_ref().is_some_and(|current| current != node)
                && *node != volume.placement.node
        });
    let format = |time: Option<Duration>| time.map(|time| format!("{}s", time.as_secs_f64()));
    let (own_interval, default_interval) = match settings.uses_default_interval {
        true => (None, format(settings.copy_interval).filter(|_| copy_node.is_some())),
        false => (format(settings.copy_interval).or(Some("off".to_owned())), None),
    };
    let annotations = [
        (COPY_INTERVAL_ANNOTATION, own_interval),
        (DEFAULT_COPY_INTERVAL_ANNOTATION, default_interval),
        (COPY_NODE_ANNOTATION, copy_node),
        (FORMER_COPY_NODE_ANNOTATION, former_node),
        (RECOVER_AFTER_ANNOTATION, format(settings.recover_after)),
    ];
    let has_changed =
        annotations.iter().any(|(name, value)| object.annotations().get(*name) != value.as_ref());
    has_changed.then(|| patch_volume(object, annotations.into_iter().collect(), json!({})))
}

fn explain_unused_settings(volume: &LocalVolume, settings: &VolumeSettings) -> Option<String> {
    if let Some(name) = settings.unused_setting {
        return Some(format!(
            "{name} has no effect, because the claim gets no copies: set {COPY_INTERVAL_ANNOTATION} to a duration"
        ));
    }
    volume.lacks_copy_node()
        .then(|| "no other node that accepts pods can keep a copy; one that joined with --no-vote does so only if bramble.io/copy-node names it".to_owned())
}

/// Returns `None` unless the node of a default copy is off, and the volume's own node can send another copy.
fn time_until_new_copy_node(volume: &LocalVolume, cx: &ReconcileContext<'_>) -> Option<Duration> {
    cx.cluster
        .nodes
        .get("", &volume.placement.node)
        .filter(|node| volume.has_default_copy && is_node_ready(node))?;
    let node = cx.cluster.nodes.get("", volume.copy_node.as_ref()?).filter(|node| !is_node_ready(node))?;
    let time_off = cx.wall_time.duration_since(ready_condition(node)?.last_transition_time.as_ref()?.0);
    Some(COPY_NODE_TIMEOUT.saturating_sub(time_off.try_into().unwrap_or_default()))
}

/// Returns the absent node that `new_node` replaces. A first copy follows the other copies of its node, because a pod needs
/// its volumes together.
fn find_former_copy_node(
    volume: &LocalVolume,
    new_node: Option<&String>,
    cx: &ReconcileContext<'_>,
) -> Option<String> {
    let Some(old_node) = &volume.copy_node else {
        return cx.cluster.persistent_volumes.all().find_map(|object| {
            let former_node = object.annotations().get(FORMER_COPY_NODE_ANNOTATION)?;
            (LocalVolume::parse(object)?.placement.node == volume.placement.node).then(|| former_node.clone())
        });
    };
    (Some(old_node) != new_node && !cx.cluster.nodes.get("", old_node).is_some_and(is_node_ready))
        .then(|| old_node.clone())
}

/// A node that is only switched off keeps a requested copy, because another node would need a complete copy.
fn select_copy_node(
    volume: &LocalVolume,
    former_node: Option<&String>,
    settings: &VolumeSettings,
    cx: &ReconcileContext<'_>,
) -> Option<String> {
    let own_node = &volume.placement.node;
    let current_node = volume.copy_node.iter().filter(|node| cx.cluster.nodes.get("", node).is_some());
    let mut current_node = current_node.filter(|node| *node != own_node);
    let working_node =
        current_node.clone().filter(|node| !cx.cluster.nodes.get("", node).is_some_and(has_failed_disk));
    let working_node = working_node.filter(|_| time_until_new_copy_node(volume, cx) != Some(Duration::ZERO));
    let returned_node = former_node.filter(|name| {
        let nodes = Vec::from_iter(cx.cluster.nodes.get("", name));
        choose_copy_node(own_node, &nodes, &[], &*cx.config.joined_without_vote.0).is_some()
    });
    if let Some(node) =
        settings.copy_node.iter().chain(returned_node).chain(working_node).find(|node| *node != own_node)
    {
        return Some(node.clone());
    }
    let volumes = cx.cluster.persistent_volumes.all().filter_map(LocalVolume::parse);
    let used_nodes: Vec<String> = volumes
        .filter(|other| other.placement.node == *own_node)
        .filter_map(|other| other.copy_node)
        .collect();
    let nodes: Vec<_> = cx.cluster.nodes.all().collect();
    choose_copy_node(own_node, &nodes, &used_nodes, &*cx.config.joined_without_vote.0)
        .map(str::to_owned)
        .or_else(|| current_node.next().cloned())
}

#[cfg(test)]
mod tests;
