//! Rolling updates of deployments: computes the next sizes of the new and the old replica sets.

use k8s_openapi::api::apps::v1::ReplicaSet;

use super::{
    Rollout, available_replicas, create_replica_set, get_annotation, requested_replicas, scale_replica_set,
};
use crate::framework::write::ApiWrite;
use crate::workloads::shared::ownership::creation_time;

/// Returns the next step of a rolling update. It first scales up the new replica set, as far as maxSurge
/// allows, and then scales down the old ones, as far as maxUnavailable allows.
pub(super) fn roll_out_rolling_update(rollout: &Rollout<'_>) -> Vec<ApiWrite> {
    let Some(current) = rollout.current_replica_set else {
        return vec![create_replica_set(rollout, next_size_of_new_replica_set(rollout))];
    };
    let next_size = next_size_of_new_replica_set(rollout);
    if next_size != requested_replicas(current) {
        return vec![scale_replica_set(rollout, current, next_size)];
    }
    scale_down_old_replica_sets(rollout, current)
}

/// Returns the next number of replicas of the new replica set.
fn next_size_of_new_replica_set(rollout: &Rollout<'_>) -> i32 {
    let current_size = rollout.current_replica_set.map_or(0, requested_replicas);
    if current_size >= rollout.desired_replicas {
        return rollout.desired_replicas;
    }
    let total: i32 = rollout.replica_sets().map(requested_replicas).sum();
    let room = (rollout.max_pods() - total).max(0);
    current_size + room.min(rollout.desired_replicas - current_size)
}

fn scale_down_old_replica_sets(rollout: &Rollout<'_>, current: &ReplicaSet) -> Vec<ApiWrite> {
    let total: i32 = rollout.replica_sets().map(requested_replicas).sum();
    let new_unavailable = requested_replicas(current) - available_replicas(current);
    let mut room = total - rollout.min_available() - new_unavailable;
    let mut sizes: Vec<i32> = rollout.old_replica_sets.iter().map(|rs| requested_replicas(rs)).collect();
    // Scale down unavailable replicas first, as they serve no requests.
    for (rs, size) in rollout.old_replica_sets.iter().zip(&mut sizes) {
        let reduction = (*size - available_replicas(rs)).min(room).max(0);
        *size -= reduction;
        room -= reduction;
    }
    let available_count: i32 = rollout.replica_sets().map(available_replicas).sum();
    let mut spare = (available_count - rollout.min_available()).min(room);
    for (rs, size) in rollout.old_replica_sets.iter().zip(&mut sizes) {
        // The loop above has already handled the replicas that are not available.
        let reduction = (*size).min(available_replicas(rs)).min(spare).max(0);
        *size -= reduction;
        spare -= reduction;
    }
    rollout
        .old_replica_sets
        .iter()
        .zip(sizes)
        .filter(|(rs, size)| requested_replicas(rs) != *size)
        .map(|(rs, size)| scale_replica_set(rollout, rs, size))
        .collect()
}

/// Scales all replica sets in proportion, after the deployment was scaled during a rollout or while it is
/// paused.
pub(super) fn scale_proportionally(rollout: &Rollout<'_>) -> Vec<ApiWrite> {
    let active_replica_sets: Vec<&ReplicaSet> =
        rollout.replica_sets().filter(|rs| requested_replicas(rs) > 0).collect();
    if let [] | [_] = active_replica_sets[..] {
        let single_replica_set = active_replica_sets.first().copied().or(rollout.replica_sets().last());
        let Some(rs) = single_replica_set else { return Vec::new() };
        return if requested_replicas(rs) == rollout.desired_replicas
            && is_annotated_with_desired_replicas(rs, rollout.desired_replicas)
        {
            Vec::new()
        } else {
            vec![scale_replica_set(rollout, rs, rollout.desired_replicas)]
        };
    }
    // The new replica set is complete, so the old ones are no longer needed.
    if let Some(current) = rollout.current_replica_set
        && requested_replicas(current) == rollout.desired_replicas
        && is_annotated_with_desired_replicas(current, rollout.desired_replicas)
        && available_replicas(current) == rollout.desired_replicas
    {
        let old_replica_sets = rollout.old_replica_sets.iter().filter(|rs| requested_replicas(rs) > 0);
        return old_replica_sets.map(|rs| scale_replica_set(rollout, rs, 0)).collect();
    }
    if rollout.is_recreate() {
        return Vec::new();
    }
    distribute_replicas(rollout, active_replica_sets)
}

fn distribute_replicas(rollout: &Rollout<'_>, mut active_replica_sets: Vec<&ReplicaSet>) -> Vec<ApiWrite> {
    let total: i32 = active_replica_sets.iter().map(|rs| requested_replicas(rs)).sum();
    let new_max_replicas = if rollout.desired_replicas > 0 { rollout.max_pods() } else { 0 };
    let mut remaining = new_max_replicas - total;
    // The largest one comes first, as it gets the remainder of the rounding. If several have the same size,
    // the newest one is scaled up first and the oldest one is scaled down first, as in upstream.
    active_replica_sets.sort_by_key(|&rs| (creation_time(&rs.metadata), rs.metadata.name.as_deref()));
    if remaining > 0 {
        active_replica_sets.reverse();
    }
    active_replica_sets.sort_by_key(|rs| std::cmp::Reverse(requested_replicas(rs)));
    let mut sizes: Vec<i32> = Vec::with_capacity(active_replica_sets.len());
    for rs in &active_replica_sets {
        let old_max_replicas = get_annotation(&rs.metadata, super::MAX_REPLICAS_ANNOTATION)
            .and_then(|s| s.parse().ok())
            .unwrap_or(total)
            .max(1);
        let exact_size =
            f64::from(requested_replicas(rs)) * f64::from(new_max_replicas) / f64::from(old_max_replicas);
        #[allow(clippy::cast_possible_truncation)]
        let change = exact_size.round() as i32 - requested_replicas(rs);
        let change = match remaining {
            0 => 0,
            1.. => change.min(remaining),
            _ => change.max(remaining),
        };
        remaining -= change;
        sizes.push(requested_replicas(rs) + change);
    }
    if let Some(first) = sizes.first_mut() {
        *first = (*first + remaining).max(0);
    }
    active_replica_sets
        .into_iter()
        .zip(sizes)
        .filter(|(rs, size)| {
            requested_replicas(rs) != *size
                || !is_annotated_with_desired_replicas(rs, rollout.desired_replicas)
        })
        .map(|(rs, size)| scale_replica_set(rollout, rs, size))
        .collect()
}

fn is_annotated_with_desired_replicas(rs: &ReplicaSet, desired_replicas: i32) -> bool {
    get_annotation(&rs.metadata, super::DESIRED_REPLICAS_ANNOTATION)
        == Some(desired_replicas.to_string().as_str())
}
