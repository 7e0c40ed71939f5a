//! Takes the volumes of an application through the steps of a move or a recovery.
//!
//! The step is stored in the PersistentVolumes, so a new leader continues it. One write to the first volume decides that
//! all of them change their node: until then the old node has all data, and afterwards the new one.

use std::collections::BTreeMap;

use resources::values::time::format_human_duration;
use serde_json::{Value, json};

#[cfg(test)]
use crate::injected_bugs::InjectedBug;
use crate::transfer::{
    StepReport, TransferKind, TransferProgress, TransferStep, TransferredVolume, VolumePlacement,
    VolumeTransfer,
};
use crate::volume::{
    LocalVolume, TRANSFER_ANNOTATION, TRANSFER_ERROR_ANNOTATION, TRANSFER_WARNING_ANNOTATION,
};

/// The leader's cache of the cluster, which can be behind.
pub trait TransferCluster {
    /// In seconds since 1970.
    fn now(&self) -> u64;
    fn find_volume(&self, name: &str) -> Option<LocalVolume>;
    fn is_node_ready(&self, node: &str) -> bool;
    /// Such a node is ready and can send its volumes, but cannot run their pods.
    fn has_failed_disk(&self, _node: &str) -> bool {
        false
    }
    /// Returns this volume and the local volumes that pods use together with it, sorted by name.
    fn list_application(&self, volume: &LocalVolume) -> Vec<LocalVolume>;
    /// Returns why the pods of these volumes would not run again after the volumes have changed to `node`.
    fn explain_obstacle(&self, volumes: &[String], node: &str) -> Option<String>;
    /// Whether these volumes have pods on other nodes than `node`. Pods that are ending count if `counts_ending` is set.
    /// While a volume takes over a former copy, the pods on `node` that may have its directory count too.
    fn has_pods_elsewhere(&self, volumes: &[String], node: &str, counts_ending: bool) -> bool;
}

/// The new annotations of a volume. The write must fail unless the API still has the cached versions of this volume, and
/// of the first volume of its transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeChange {
    pub volume: String,
    pub transfer: Option<VolumeTransfer>,
    pub placement: Option<VolumePlacement>,
    pub error: Option<String>,
    pub warning: Option<String>,
}

impl VolumeChange {
    /// A transfer that has been committed also changes the volume's node.
    pub fn set_transfer(volume: &LocalVolume, transfer: VolumeTransfer) -> Self {
        let part =
            transfer.volumes.iter().find(|part| part.name == volume.name && transfer.step.is_committed());
        let placement = part.map(|part| VolumePlacement { node: transfer.node.clone(), epoch: part.epoch });
        Self {
            placement: placement.filter(|placement| *placement != volume.placement),
            transfer: Some(transfer),
            ..Self::end_transfer(volume, None)
        }
    }

    pub fn end_transfer(volume: &LocalVolume, error: Option<String>) -> Self {
        let transfer = volume.transferred().and_then(|part| part.interrupted.as_deref().cloned());
        Self { volume: volume.name.clone(), transfer, placement: None, error, warning: None }
    }

    /// Returns the annotations for a merge patch, without those of the placement.
    pub fn to_annotations(&self) -> Value {
        json!({TRANSFER_ANNOTATION: self.transfer.as_ref().map(VolumeTransfer::to_annotation),
            TRANSFER_ERROR_ANNOTATION: self.error, TRANSFER_WARNING_ANNOTATION: self.warning})
    }
}

#[derive(Debug)]
pub enum LeaderAction {
    /// Only a change in the cluster lets the transfer continue.
    Wait,
    Write(Box<VolumeChange>),
    /// Deletes the pods of the transfer's volumes that are not on the new node.
    DeletePods,
    Ask(Box<StepRequest>),
}

impl LeaderAction {
    fn write(change: VolumeChange) -> Self {
        Self::Write(Box::new(change))
    }
}

/// Returns what the leader does next for a volume. `revision` is the volume's revision in the cache.
pub fn continue_transfer(volume: &LocalVolume, revision: u64, cluster: &dyn TransferCluster) -> LeaderAction {
    let Some(transfer) = &volume.transfer else { return LeaderAction::Wait };
    let change = match transfer.first_volume() {
        None => plan_move(volume, transfer, cluster),
        Some(first) if first != volume.name => {
            follow_first_volume(volume, transfer, cluster.find_volume(first))
        }
        Some(_) => return lead_transfer(volume, transfer, revision, cluster),
    };
    change.map_or(LeaderAction::Wait, LeaderAction::write)
}

fn plan_move(
    volume: &LocalVolume,
    request: &VolumeTransfer,
    cluster: &dyn TransferCluster,
) -> Option<VolumeChange> {
    let refuse = |reason: String| Some(VolumeChange::end_transfer(volume, Some(reason)));
    let mut volumes = cluster.list_application(volume);
    #[cfg(test)]
    volumes.retain(|other| other.name == volume.name || !InjectedBug::VolumesMoveAlone.is_active());
    let other_transfers = volumes.iter().filter_map(|other| other.transfer.as_ref());
    if let Some(other) = other_transfers.clone().find(|other| other.node != request.node) {
        return refuse(format!("another volume of its pods is moving to {}", other.node));
    }
    // The request waits while another volume's transfer runs. That transfer either adds this volume or ends first.
    if other_transfers.clone().any(|other| !other.volumes.is_empty()) {
        return None;
    }
    if volumes.iter().all(|other| other.placement.node == request.node) {
        return Some(VolumeChange::end_transfer(volume, None));
    }
    // A volume that is already there is still listed, so that its request ends with the move of the others.
    volumes.retain(|other| other.placement.node != request.node || other.transfer.is_some());
    let parts = volumes.iter().map(|other| TransferredVolume {
        name: other.name.clone(),
        from: other.placement.clone(),
        epoch: other.placement.epoch,
        ..TransferredVolume::default()
    });
    let transfer = VolumeTransfer {
        step: TransferStep::Check,
        volumes: parts.collect(),
        step_started_at: Some(cluster.now()),
        ..VolumeTransfer::new_move(request.id.clone(), &request.node)
    };
    let obstacle = || cluster.explain_obstacle(&transfer.volume_names(), &transfer.node);
    match explain_failed_node(&transfer, cluster).or_else(obstacle) {
        Some(reason) => refuse(reason),
        None => Some(VolumeChange::set_transfer(&volumes[0], transfer)),
    }
}

/// Ends the transfer of a further volume after the first volume's transfer has ended or was replaced.
fn follow_first_volume(
    volume: &LocalVolume,
    transfer: &VolumeTransfer,
    first: Option<LocalVolume>,
) -> Option<VolumeChange> {
    let first = first.unwrap_or_default();
    if first.transfer.as_ref().is_some_and(|other| other.id == transfer.id) {
        return None;
    }
    Some(if let Some(activation) = volume.own_activation() {
        // The volume already belongs to the new node, so its activation continues without the other volumes.
        VolumeChange::set_transfer(volume, activation)
    } else {
        let reason = (!transfer.step.is_committed()).then(|| "the transfer was cancelled".to_owned());
        let change = VolumeChange::end_transfer(volume, first.transfer_error.or(reason));
        VolumeChange { warning: first.transfer_warning, ..change }
    })
}

/// Returns why the nodes do not allow a transfer that has not been committed.
fn explain_failed_node(transfer: &VolumeTransfer, cluster: &dyn TransferCluster) -> Option<String> {
    let old_nodes = transfer.volumes.iter().map(|part| &part.from.node);
    let needed_nodes = old_nodes.clone().filter(|_| transfer.kind == TransferKind::Move);
    if let Some(node) = needed_nodes.chain([&transfer.node]).find(|node| !cluster.is_node_ready(node)) {
        return Some(format!("the node {node} is not ready"));
    }
    let mut lost_nodes = old_nodes.filter(|_| transfer.kind == TransferKind::AutomaticRecovery);
    lost_nodes
        .find(|node| cluster.is_node_ready(node) && !cluster.has_failed_disk(node))
        .map(|node| format!("the node {node} has returned"))
}

/// Whether a transfer that is just beginning may take a further volume.
fn may_add_volume(transfer: &VolumeTransfer, part: &TransferredVolume, volume: &LocalVolume) -> bool {
    let is_replaceable = |other: &VolumeTransfer| match transfer.kind {
        TransferKind::Move => other.volumes.is_empty(),
        _ => other.step.is_committed(),
    };
    matches!(transfer.step, TransferStep::Check | TransferStep::Recover)
        && volume.placement == part.from
        && volume.transfer.as_ref().is_none_or(is_replaceable)
}

fn lead_transfer(
    volume: &LocalVolume,
    transfer: &VolumeTransfer,
    revision: u64,
    cluster: &dyn TransferCluster,
) -> LeaderAction {
    let write = |volume, transfer| LeaderAction::write(VolumeChange::set_transfer(volume, transfer));
    let give_up = |reason| LeaderAction::write(VolumeChange::end_transfer(volume, Some(reason)));
    let Some(started_at) = transfer.step_started_at else {
        return write(volume, VolumeTransfer { step_started_at: Some(cluster.now()), ..transfer.clone() });
    };
    for part in &transfer.volumes[1..] {
        let other = cluster.find_volume(&part.name).unwrap_or_default();
        let own_transfer = other.transfer.as_ref().filter(|own| own.id == transfer.id);
        if own_transfer == Some(transfer) {
            continue;
        }
        if own_transfer.is_some() || may_add_volume(transfer, part, &other) {
            return LeaderAction::write(VolumeChange::set_transfer(&other, transfer.clone()));
        }
        if !transfer.step.is_committed() {
            return give_up("another volume of its pods has changed".to_owned());
        }
        let mut remaining = transfer.clone();
        remaining.volumes.retain(|other| other.name != part.name);
        return write(volume, remaining);
    }

    let (names, limit) = (transfer.volume_names(), transfer.step.time_limit().as_secs());
    let lateness = (cluster.now().saturating_sub(started_at) > limit).then(|| {
        format!(
            "the step {:?} has taken more than {}",
            transfer.step,
            format_human_duration(limit.cast_signed())
        )
    });
    let mut request =
        StepRequest { volume: volume.clone(), transfer: transfer.clone(), revision, warning: None };
    match transfer.step {
        TransferStep::Activate if cluster.has_pods_elsewhere(&names, &transfer.node, false) => {
            return LeaderAction::DeletePods;
        }
        // A late activation is reported but not cancelled, because the volumes already belong to the new node. Only a
        // recovery ends this step early.
        TransferStep::Activate if lateness.is_some() && volume.transfer_error.is_none() => {
            return LeaderAction::write(VolumeChange { error: lateness, ..request.keep_step() });
        }
        TransferStep::Activate if !cluster.is_node_ready(&transfer.node) => return LeaderAction::Wait,
        TransferStep::Activate if transfer.kind == TransferKind::Recovery => {
            request.warning = cluster.explain_obstacle(&names, &transfer.node);
        }
        TransferStep::Activate => {}
        TransferStep::Release
            if transfer.volumes.iter().any(|part| cluster.has_failed_disk(&part.from.node)) =>
        {
            return LeaderAction::write(request.keep_old_directory("its disk has failed"));
        }
        TransferStep::Release => {
            if let Some(reason) = lateness.or_else(|| explain_failed_node(transfer, cluster)) {
                return LeaderAction::write(request.keep_old_directory(&reason));
            }
        }
        step => {
            if let Some(reason) = explain_failed_node(transfer, cluster).or(lateness) {
                return give_up(reason);
            }
            // Other applications of the lost node can be on their way to the same node.
            let obstacle = (transfer.kind == TransferKind::AutomaticRecovery)
                .then(|| cluster.explain_obstacle(&names, &transfer.node));
            #[cfg(test)]
            let obstacle = obstacle.filter(|_| !InjectedBug::RecoveryIgnoresPods.is_active());
            if let Some(reason) = obstacle.flatten() {
                return give_up(reason);
            }
            if step == TransferStep::Stop && cluster.has_pods_elsewhere(&names, &transfer.node, true) {
                // The copy can have taken hours, in which the new node has filled up.
                let has_running_pods = cluster.has_pods_elsewhere(&names, &transfer.node, false);
                let obstacle = has_running_pods.then(|| cluster.explain_obstacle(&names, &transfer.node));
                return obstacle.flatten().map_or(LeaderAction::DeletePods, give_up);
            }
        }
    }
    LeaderAction::Ask(Box::new(request))
}

/// The requests of one step to the nodes. A node repeats its answer until the step changes.
#[derive(Clone, Debug)]
pub struct StepRequest {
    /// The first volume of the transfer.
    pub volume: LocalVolume,
    pub transfer: VolumeTransfer,
    revision: u64,
    warning: Option<String>,
}

impl StepRequest {
    /// Returns pairs of a volume and a node.
    pub fn list_tasks(&self) -> Vec<(&str, &str)> {
        let mut tasks = Vec::new();
        for part in self.transfer.volumes.iter().filter(|part| self.transfer.changes(part)) {
            let (old_node, new_node) = (part.from.node.as_str(), self.transfer.node.as_str());
            let nodes = match self.transfer.step {
                TransferStep::Check | TransferStep::Copy | TransferStep::Stop => vec![old_node, new_node],
                TransferStep::Release => vec![old_node],
                // A stored recovery of an earlier format names no data. Its node builds the directory during the activation.
                TransferStep::Recover if part.history.is_none() => Vec::new(),
                TransferStep::Recover | TransferStep::Activate => vec![new_node],
            };
            tasks.extend(nodes.into_iter().map(|node| (part.name.as_str(), node)));
        }
        tasks
    }

    /// Returns the task that follows these answers. A node is asked only after all earlier nodes have finished.
    pub fn next_task(&self, answers: &[TransferProgress]) -> Option<(&str, &str)> {
        let has_finished =
            |answer: &_| matches!(answer, TransferProgress::Done | TransferProgress::Finished(_));
        self.list_tasks().get(answers.len()).copied().filter(|_| answers.iter().all(has_finished))
    }

    /// `answers` belong to the tasks from [`Self::next_task`]. Returns `None` if nothing changes.
    pub fn conclude(&self, answers: Vec<TransferProgress>) -> Option<VolumeChange> {
        let (tasks, mut reports) = (self.list_tasks(), Vec::new());
        for ((_, node), answer) in tasks.iter().zip(answers) {
            match answer {
                TransferProgress::Running => return None,
                TransferProgress::Failed(reason) => return self.handle_failure(format!("{node}: {reason}")),
                TransferProgress::Done => reports.push(StepReport::default()),
                TransferProgress::Finished(report) => reports.push(report),
            }
        }
        (reports.len() == tasks.len()).then(|| self.finish_step(&reports))
    }

    fn keep_step(&self) -> VolumeChange {
        VolumeChange::set_transfer(&self.volume, self.transfer.clone())
    }

    fn keep_old_directory(&self, reason: &str) -> VolumeChange {
        let warning = Some(format!("the old directory was not compared and not deleted: {reason}"));
        VolumeChange { warning, ..VolumeChange::end_transfer(&self.volume, None) }
    }

    fn handle_failure(&self, reason: String) -> Option<VolumeChange> {
        match (self.transfer.step, self.transfer.kind) {
            (TransferStep::Release, _) => Some(self.keep_old_directory(&reason)),
            // A failed activation or automatic recovery keeps its step and is repeated. The node delays its next attempt.
            (TransferStep::Activate, _) | (_, TransferKind::AutomaticRecovery) => {
                let error = Some(reason);
                (self.volume.transfer_error != error).then(|| VolumeChange { error, ..self.keep_step() })
            }
            _ => Some(VolumeChange::end_transfer(&self.volume, Some(reason))),
        }
    }

    fn finish_step(&self, reports: &[StepReport]) -> VolumeChange {
        let end = |error| VolumeChange::end_transfer(&self.volume, error);
        let damage: Vec<&str> = reports.iter().filter_map(|report| report.damage.as_deref()).collect();
        let damage = (!damage.is_empty()).then(|| damage.join("; "));
        #[cfg(test)]
        let damage = damage.filter(|_| !InjectedBug::MoveIgnoresDamage.is_active());
        let mut next = VolumeTransfer { step_started_at: None, ..self.transfer.clone() };
        next.step = match (self.transfer.step, self.transfer.kind) {
            (TransferStep::Check, _) => match explain_lack_of_space(reports, &next.node) {
                Some(reason) => return end(Some(reason)),
                None => TransferStep::Copy,
            },
            (TransferStep::Copy, _) => TransferStep::Stop,
            (TransferStep::Recover, TransferKind::Recovery) => {
                next.damage = damage;
                TransferStep::Activate
            }
            (TransferStep::Stop | TransferStep::Recover, _) if damage.is_some() => return end(damage),
            (TransferStep::Recover, _) => TransferStep::Activate,
            (TransferStep::Stop, _) => {
                let parts = next.volumes.iter_mut().filter(|part| self.transfer.changes(part));
                for (part, [old, new]) in parts.zip(reports.as_chunks::<2>().0) {
                    let (sent, prepared) = (&old.history, &new.history);
                    let Some(history) = sent.clone().filter(|_| sent == prepared) else {
                        return end(Some(format!("{} does not have the last changes", next.node)));
                    };
                    history.cluster().clone_into(&mut next.cluster);
                    (part.epoch, part.history) = (part.epoch.max(history.epoch()), Some(history));
                }
                TransferStep::Activate
            }
            (TransferStep::Activate, TransferKind::Move) => TransferStep::Release,
            (TransferStep::Activate, _) => {
                return VolumeChange { warning: self.warning.clone(), ..end(next.damage) };
            }
            (TransferStep::Release, _) => return end(damage),
        };
        if next.step == TransferStep::Activate {
            for part in next.volumes.iter_mut().filter(|part| self.transfer.changes(part)) {
                (part.epoch, part.interrupted) = (self.next_epoch(part), None);
            }
        }
        VolumeChange::set_transfer(&self.volume, next)
    }

    /// Revisions also grow when a backup is restored, so an epoch is above those that the backup does not know.
    fn next_epoch(&self, part: &TransferredVolume) -> u64 {
        #[cfg(test)]
        if let Some(history) = part.history.as_ref().filter(|_| InjectedBug::UndoLowersEpoch.is_active())
            && self.transfer.kind != TransferKind::Move
            && history.epoch() < part.from.epoch
        {
            return history.epoch();
        }
        part.epoch.saturating_add(1).max(self.revision)
    }
}

/// `reports` has the answers of the old and of the new node for each volume.
fn explain_lack_of_space(reports: &[StepReport], node: &str) -> Option<String> {
    let mut needed_bytes: BTreeMap<u64, u64> = BTreeMap::new();
    reports.as_chunks::<2>().0.iter().find_map(|[old, new]| {
        let needed = needed_bytes.entry(new.disk).or_default();
        *needed += old.used_bytes.saturating_sub(new.used_bytes);
        (*needed > new.available_bytes).then(|| {
            let (needed, available) = (needed.div_ceil(1 << 20), new.available_bytes >> 20);
            format!(
                "the volumes need at least {needed} MiB on {node}, where only {available} MiB may be used"
            )
        })
    })
}
