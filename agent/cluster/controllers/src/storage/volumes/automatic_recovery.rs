//! Begins the recovery of an application whose claims all ask for it, after their node has been silent for long enough.
//! A node with a failed disk can usually still read the newest data, so a move is tried first.

use std::sync::Arc;
use std::time::Duration;

use api_client::node::{failed_self_test, has_failed_disk, is_node_ready};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::ResourceExt;
use serde_json::json;
use volume_rules::{
    AutomaticRecovery, DueVolume, LocalVolume, RECOVER_AFTER_ANNOTATION, TransferCluster, VolumeChange,
    VolumeSettings, VolumeTransfer,
};

use super::transfer_requests::{CachedVolume, RecoveryAction, patch_volume, report_refused_recovery};
use super::transfers::CachedCluster;
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::nodes::conditions::ready_condition;
use crate::nodes::lifecycle::evacuation::failing_since;

const FAILED_RECOVERY_DELAY: Duration = Duration::from_secs(60);
/// Has the time of the disk failure after which the leader has tried to move the volume.
const RESCUE_ANNOTATION: &str = "bramble.io/rescued-after";

/// Counts only the time in which this leader has heard nothing from the node. After a power cut of the whole cluster,
/// the node thus has the whole time to boot.
fn time_until_recovery(volume: &LocalVolume, cluster: &CachedCluster<'_>) -> Option<Duration> {
    let (cx, node) = (cluster.0, &volume.placement.node);
    // A mistake in another setting must not prevent a recovery.
    let limit = VolumeSettings::parse_recover_after(cluster.find_claim(&volume.name)?).ok()??;
    let Some(object) = cx.cluster.nodes.get("", node) else { return Some(Duration::ZERO) };
    if has_failed_disk(object) {
        return Some((failing_since(object, cx)? + limit).saturating_duration_since(cx.now));
    }
    let last_heartbeat = cx.cluster.heartbeats.get(node).filter(|_| !is_node_ready(object))?.last_change;
    let silent_since =
        cx.cluster.monitoring_resumed.map_or(last_heartbeat, |resumed| resumed.max(last_heartbeat));
    Some((silent_since + limit).saturating_duration_since(cx.now))
}

/// Nothing tells when a deleted node has failed, so the whole age of its copy counts.
fn describe_failure(volume: LocalVolume, cx: &ReconcileContext<'_>) -> DueVolume {
    let node = cx.cluster.nodes.get("", &volume.placement.node);
    let condition = node.and_then(|node| failed_self_test(node).or_else(|| ready_condition(node)));
    let time_since = |time: Option<&Time>| {
        time.and_then(|time| cx.wall_time.duration_since(time.0).try_into().ok()).unwrap_or_default()
    };
    DueVolume {
        volume,
        not_ready_time: time_since(condition.and_then(|condition| condition.last_transition_time.as_ref())),
        silent_time: time_since(condition.and_then(|condition| condition.last_heartbeat_time.as_ref())),
    }
}

/// Returns `None` unless the volume's disk has failed, and no move has been tried since.
fn request_rescue(cached: &CachedVolume, target: &str, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let failure = failed_self_test(cx.cluster.nodes.get("", &cached.volume.placement.node)?)?;
    let failed_at = failure.last_transition_time.as_ref()?.0.to_string();
    if cached.volume.transfer.is_some()
        || cached.object.annotations().get(RESCUE_ANNOTATION) == Some(&failed_at)
    {
        return None;
    }
    let transfer = VolumeTransfer::new_move(cached.object.resource_version()?, target);
    let mut annotations = VolumeChange::set_transfer(&cached.volume, transfer).to_annotations();
    annotations[RESCUE_ANNOTATION] = json!(failed_at);
    Some(patch_volume(&cached.object, annotations, json!({})))
}

pub(super) fn recover_if_due(cached: &CachedVolume, cluster: &CachedCluster<'_>) -> ReconcileOutcome {
    let wait = |writes, delay| ReconcileOutcome {
        writes,
        requeue_after: Some(delay),
        ..ReconcileOutcome::default()
    };
    let (Some(claim), Some(delay)) = (&cached.claim, time_until_recovery(&cached.volume, cluster)) else {
        return ReconcileOutcome::default();
    };
    if !delay.is_zero() {
        return wait(Vec::new(), delay);
    }
    let (cx, lost_node) = (cluster.0, &cached.volume.placement.node);
    let mut volumes = cluster.list_application(&cached.volume);
    volumes.retain(|volume| volume.placement.node == *lost_node);
    for volume in &volumes {
        match time_until_recovery(volume, cluster) {
            _ if volume.transfer.as_ref().is_some_and(|transfer| !transfer.step.is_committed()) => {
                return wait(Vec::new(), FAILED_RECOVERY_DELAY);
            }
            Some(Duration::ZERO) => {}
            Some(delay) => return wait(Vec::new(), delay),
            None => {
                let other = cluster.find_claim(&volume.name).map(ResourceExt::name_any).unwrap_or_default();
                let reason =
                    format!("its pods also need the claim {other}, which has no {RECOVER_AFTER_ANNOTATION}");
                return wait(vec![report_refused_recovery(claim, &reason)], FAILED_RECOVERY_DELAY);
            }
        }
    }
    // The reconcile of the first volume recovers all of them.
    if volumes.first() != Some(&cached.volume) {
        return wait(Vec::new(), FAILED_RECOVERY_DELAY);
    }
    let names: Vec<String> = volumes.iter().map(|volume| volume.name.clone()).collect();
    let (ready_nodes, other_nodes): (Vec<String>, Vec<String>) = cx
        .cluster
        .nodes
        .all()
        .map(Node::name_any)
        .partition(|node| node != lost_node && cluster.is_node_ready(node));
    let can_take_over =
        |node: &&String| ready_nodes.contains(node) && cluster.explain_obstacle(&names, node).is_none();
    if let Some(target) = cached.volume.copy_node.as_ref().filter(can_take_over)
        && let Some(write) = request_rescue(cached, target, cx)
    {
        return wait(vec![write], FAILED_RECOVERY_DELAY);
    }
    let obstacles =
        ready_nodes.iter().filter_map(|node| Some((node.clone(), cluster.explain_obstacle(&names, node)?)));
    let recovery = AutomaticRecovery {
        id: cached.object.resource_version().unwrap_or_default(),
        volumes: volumes.into_iter().map(|volume| describe_failure(volume, cx)).collect(),
        obstacles: obstacles.collect(),
    };
    let action = RecoveryAction { cached: cached.clone(), recovery, ready_nodes, other_nodes };
    let confirmation = ApiWrite::confirm_cached(cx.cluster, Node::KIND, "", lost_node);
    wait(vec![confirmation, ApiWrite::Perform(Arc::new(action))], FAILED_RECOVERY_DELAY)
}
