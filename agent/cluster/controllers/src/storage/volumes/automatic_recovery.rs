//! Begins the recovery of an application whose claims all ask for it, after their node has been silent for long enough.
//! A node with a failed disk can usually still read the newest data, so a move is tried first.

use std::sync::Arc;
use std::time::Duration;

use api_client::node::{failed_self_test, has_failed_disk, has_planned_stop, is_node_ready};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube_core::ResourceExt;
use resources::rules::storage::storage_class_name;
use serde_json::json;
use volume_rules::{
    AutomaticRecovery, DueVolume, LocalVolume, RECOVER_AFTER_ANNOTATION, TransferCluster, TransferStep,
    VolumeChange, VolumeSettings, VolumeTransfer,
};

use super::transfer_requests::{CachedVolume, RecoveryAction, patch_volume, report_refused_recovery};
use super::transfers::CachedCluster;
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::nodes::conditions::ready_condition;
use crate::nodes::lifecycle::evacuation::failing_since;

const FAILED_RECOVERY_DELAY: Duration = Duration::from_secs(60);
/// A move can also fail because its new node restarts, and a recovery loses the newest writes.
const MAX_RESCUE_ATTEMPTS: usize = 3;
/// A JSON list of Unix times: the failure of the disk, and then each move that the leader has tried.
const RESCUE_ANNOTATION: &str = "bramble.io/rescued-after";

/// Counts only the time in which this leader has heard nothing from the node. After a power cut of the whole cluster,
/// the node thus has the whole time to boot.
fn time_until_recovery(volume: &LocalVolume, cluster: &CachedCluster<'_>) -> Option<Duration> {
    let (cx, node) = (cluster.0, &volume.placement.node);
    // A mistake in another setting must not prevent a recovery.
    let claim = cluster.find_claim(&volume.name)?;
    let class = cx.cluster.storage_classes.get("", storage_class_name(claim));
    let limit = VolumeSettings::parse_recover_after(claim, class, cx.config.volume_defaults).ok()??;
    let Some(object) = cx.cluster.nodes.get("", node) else { return Some(Duration::ZERO) };
    if has_failed_disk(object) {
        return Some((failing_since(object, cx)? + limit).saturating_duration_since(cx.now));
    }
    let last_heartbeat = cx.cluster.heartbeats.get(node).filter(|_| !is_node_ready(object))?.last_change;
    if has_planned_stop(object) {
        // The end of a planned stop causes no reconcile of the volume.
        return Some(FAILED_RECOVERY_DELAY);
    }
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

/// Returns `None` unless the volume's disk has failed and a move is still worth trying. No writes mean a pause.
fn request_rescue(cached: &CachedVolume, target: &str, cx: &ReconcileContext<'_>) -> Option<Vec<ApiWrite>> {
    let failure = failed_self_test(cx.cluster.nodes.get("", &cached.volume.placement.node)?)?;
    if let Some(transfer) = &cached.volume.transfer {
        // Only a recovery ends an activation that fails.
        return (transfer.step != TransferStep::Activate).then(Vec::new);
    }
    let (failed_at, now) = (failure.last_transition_time.as_ref()?.0.as_second(), cx.wall_time.as_second());
    let record = cached.object.annotations().get(RESCUE_ANNOTATION);
    let record = record.and_then(|text| serde_json::from_str::<Vec<i64>>(text).ok());
    let mut times =
        record.filter(|times| times.first() == Some(&failed_at)).unwrap_or_else(|| vec![failed_at]);
    let attempts = &times[1..];
    if attempts.len() >= MAX_RESCUE_ATTEMPTS {
        return None;
    }
    if attempts.last().is_some_and(|time| now.abs_diff(*time) < FAILED_RECOVERY_DELAY.as_secs()) {
        return Some(Vec::new());
    }
    times.push(now);
    let transfer = VolumeTransfer::new_move(cached.object.resource_version()?, target);
    let mut annotations = VolumeChange::set_transfer(&cached.volume, transfer).to_annotations();
    annotations[RESCUE_ANNOTATION] = json!(json!(times).to_string());
    Some(vec![patch_volume(&cached.object, annotations, json!({}))])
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
        && let Some(writes) = request_rescue(cached, target, cx)
    {
        return wait(writes, FAILED_RECOVERY_DELAY);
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
