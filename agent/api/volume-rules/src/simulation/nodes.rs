//! What the simulated nodes do: run the pod, send copies, and answer the leader.

use std::cell::{Cell, RefCell};

use super::disk::{Files, NodeError, SimulatedCopy, SimulatedStorage, VolumeDisk, Writes, former_name};
use super::{INITIAL_REVISION, NODE_NAMES, Simulation, VOLUME_NAMES, node_index};
use crate::{
    DataHistory, DirectoryRecord, LocalVolume, NodeData, RecordsStart, SnapshotCounter, StepReport,
    TransferKind, TransferProgress, TransferStep, VolumeKeeper, VolumePriorUse, VolumeSurvey, VolumeTransfer,
};

#[derive(Debug, Default)]
pub(super) struct SimulatedNode {
    pub disks: [VolumeDisk; 2],
    pub records_start: Option<RecordsStart>,
    /// The pod that has links to the volumes. The links outlast a power cut.
    pub linked_pod: Option<u64>,
    pub is_off: bool,
    pub is_disconnected: bool,
    pub is_full: bool,
    /// The disk can be read, and refuses all writes.
    pub has_failed_disk: bool,
    pub remaining_writes: Cell<Option<u32>>,
    pub memory: NodeMemory,
}

/// A power cut clears this.
#[derive(Debug, Default)]
pub(super) struct NodeMemory {
    pub is_pod_running: bool,
    pub snapshots: [SnapshotCounter; 2],
    pub answers: [Option<(VolumeTransfer, TransferProgress)>; 2],
}

impl SimulatedNode {
    pub(super) fn is_reachable(&self) -> bool {
        !self.is_off && !self.is_disconnected
    }

    pub(super) fn cut_power(&mut self) {
        (self.is_off, self.memory) = (true, NodeMemory::default());
        self.remaining_writes.set(None);
    }
}

impl Simulation {
    pub(super) fn with_keeper<T>(
        &mut self,
        node: usize,
        volume: usize,
        run: impl FnOnce(&mut VolumeKeeper<'_, SimulatedStorage<'_>>) -> Result<T, NodeError>,
    ) -> Result<T, NodeError> {
        let (cluster, own) = (self.cluster_name(), &mut self.nodes[node]);
        if own.is_off {
            return Err(NodeError::Unreachable);
        }
        let storage = SimulatedStorage {
            disk: RefCell::new(&mut own.disks[volume]),
            remaining_writes: &own.remaining_writes,
            last_id: &self.last_id,
            is_full: own.is_full,
            has_failed: own.has_failed_disk,
            is_used_by_pod: own.linked_pod.is_some(),
        };
        let snapshots = &mut own.memory.snapshots[volume];
        let result = run(&mut VolumeKeeper {
            storage: &storage,
            node: NODE_NAMES[node],
            cluster: &cluster,
            snapshots,
        });
        if own.remaining_writes.get() == Some(0) {
            own.cut_power();
            return Err(NodeError::Unreachable);
        }
        result
    }

    pub(super) fn survey_nodes(&self) -> VolumeSurvey {
        let mut survey = VolumeSurvey::default();
        for (node, name) in self.nodes.iter().zip(NODE_NAMES) {
            if !node.is_reachable() {
                survey.silent_nodes.push(name.to_owned());
                continue;
            }
            for (disk, volume) in node.disks.iter().zip(VOLUME_NAMES) {
                let entries = disk.report(volume, &self.cluster_name(), self.now).into_iter();
                survey.data.extend(entries.map(|stored| NodeData { node: name.to_owned(), stored }));
            }
        }
        survey
    }

    pub(super) fn run_kubelet(&mut self, node: usize) {
        if self.nodes[node].is_off {
            return;
        }
        let (linked_pod, is_connected) = (self.nodes[node].linked_pod, self.nodes[node].is_reachable());
        let wanted_pod =
            self.pod.as_ref().filter(|pod| pod.node == Some(node) && !pod.is_deleted).map(|pod| pod.uid);
        if is_connected && (wanted_pod.is_none() || linked_pod.is_some_and(|uid| Some(uid) != wanted_pod)) {
            (self.nodes[node].linked_pod, self.nodes[node].memory.is_pod_running) = (None, false);
            self.pod.take_if(|pod| pod.node == Some(node) && pod.is_deleted);
        } else if self.nodes[node].memory.is_pod_running {
            if !self.nodes[node].has_failed_disk {
                (0..2).for_each(|volume| self.write_to_volume(node, volume));
            }
        } else if self.nodes[node].has_failed_disk {
            // No container starts on such a disk.
        } else if is_connected {
            self.nodes[node].memory.is_pod_running = self.start_pod(node, wanted_pod).is_ok();
        } else if linked_pod.is_some() {
            // A node that boots without the API starts the pods that it had.
            let can_resume =
                (0..2).all(|volume| self.with_keeper(node, volume, |keeper| keeper.begin_use(0)).is_ok());
            self.nodes[node].memory.is_pod_running = can_resume;
        }
    }

    fn start_pod(&mut self, node: usize, uid: Option<u64>) -> Result<(), NodeError> {
        let (volumes, own) = (self.list_volumes(), &mut self.nodes[node]);
        let revision = self.api.last().unwrap().revision;
        own.records_start = Some(RecordsStart::update(own.records_start.as_ref(), "cluster", revision));
        for (index, volume) in volumes.iter().enumerate() {
            if volume.placement.node != NODE_NAMES[node] || volume.is_stopped() {
                return Err(NodeError::NotAssigned);
            }
            let own = &mut self.nodes[node];
            let is_new = volume.placement.epoch == 0
                && VolumePriorUse::Unknown { revision: INITIAL_REVISION }
                    .is_new(own.records_start.as_ref(), "cluster");
            if is_new && !own.disks[index].has_had_directory {
                self.create_empty_directory(node, index);
            }
            self.with_keeper(node, index, |keeper| keeper.check_use(volume.placement.epoch))?;
        }
        self.nodes[node].linked_pod = uid;
        for (index, volume) in volumes.iter().enumerate() {
            self.with_keeper(node, index, |keeper| keeper.begin_use(volume.placement.epoch))?;
        }
        (0..2).for_each(|volume| self.check_start(node, volume));
        Ok(())
    }

    pub(super) fn create_empty_directory(&mut self, node: usize, volume: usize) {
        let (id, disk) = (self.new_id(), &mut self.nodes[node].disks[volume]);
        disk.directory.get_or_insert(Files { id, ..Files::default() });
        disk.has_had_directory = true;
    }

    fn write_to_volume(&mut self, node: usize, volume: usize) {
        let write = Writes::checked_shl(1, self.write_counts[volume]).unwrap_or(0);
        self.write_counts[volume] += 1;
        let Some(directory) = &mut self.nodes[node].disks[volume].directory else { return };
        directory.writes |= write;
        if self.lines[volume].directory == directory.id {
            self.lines[volume].writes |= write;
        }
    }

    /// Does what the volume's node does in the background.
    pub(super) fn maintain_volume(&mut self, index: usize) -> Result<(), NodeError> {
        let volume = self.list_volumes().remove(index);
        let (node, epoch) = (node_index(&volume.placement.node), volume.placement.epoch);
        if !self.nodes[node].is_reachable() {
            return Err(NodeError::Unreachable);
        }
        if self.with_keeper(node, index, |keeper| keeper.find_unconfirmed_history(epoch))?.is_some() {
            let survey = self.survey_nodes();
            let other_data: Vec<NodeData> =
                survey.data_of(&volume).filter(|data| data.node != NODE_NAMES[node]).cloned().collect();
            if survey.silent_nodes.is_empty() {
                self.with_keeper(node, index, |keeper| keeper.confirm(epoch, &other_data))?;
            }
        } else if let Some(receiver) = volume.expected_receiver().filter(|_| volume.allows_regular_copies()) {
            self.send_copy(index, &volume, node_index(receiver), false)?;
        }
        Ok(())
    }

    fn send_copy(
        &mut self,
        index: usize,
        volume: &LocalVolume,
        receiver: usize,
        is_last: bool,
    ) -> Result<DataHistory, NodeError> {
        let (sender, now) = (node_index(&volume.placement.node), self.now);
        if !self.nodes[receiver].is_reachable() {
            return Err(NodeError::Unreachable);
        }
        let history = self.with_keeper(sender, index, |keeper| keeper.begin_copy(volume, is_last))?;
        let source = self.nodes[sender].disks[index].directory.clone().unwrap();
        let verifies_first =
            volume.transfer.as_ref().is_some_and(|transfer| transfer.step == TransferStep::Copy);
        self.nodes[receiver].memory.answers[index] = None;
        self.with_keeper(receiver, index, |keeper| {
            keeper.accept_copy(&history)?;
            keeper.storage.allocate(|disk| {
                let unrepaired = disk.copy.take().filter(|copy| !copy.is_damage_known && !verifies_first);
                let damaged = unrepaired.map_or(0, |copy| copy.files.damaged) & source.intact();
                let files = Files { id: source.id, writes: source.intact(), damaged };
                disk.copy = Some(SimulatedCopy {
                    history: history.clone(),
                    files,
                    made_at: now,
                    is_damage_known: false,
                    is_former: false,
                });
            })
        })?;
        Ok(history)
    }

    /// Returns `None` if the node does not respond.
    pub(super) fn answer_leader(
        &mut self,
        node: usize,
        index: usize,
        transfer: &VolumeTransfer,
    ) -> Option<TransferProgress> {
        let answer = self.nodes[node].memory.answers[index].clone().filter(|(own, _)| own == transfer);
        let progress = match answer {
            _ if !self.nodes[node].is_reachable() => return None,
            Some((_, progress)) => progress,
            None if self.happens(0.2) => TransferProgress::Running,
            None => {
                match self.keep_all_writes(index, |simulation| simulation.run_step(node, index, transfer)) {
                    Ok(Some(report)) => {
                        let progress = TransferProgress::from(report);
                        self.nodes[node].memory.answers[index] = Some((transfer.clone(), progress.clone()));
                        progress
                    }
                    Ok(None) => TransferProgress::Running,
                    Err(error) => TransferProgress::Failed(error.to_string()),
                }
            }
        };
        self.nodes[node].is_reachable().then_some(progress)
    }

    fn run_step(
        &mut self,
        node: usize,
        index: usize,
        transfer: &VolumeTransfer,
    ) -> Result<Option<StepReport>, NodeError> {
        let volume = self.list_volumes().remove(index);
        if volume.transfer.as_ref() != Some(transfer) {
            return Err(NodeError::NotAssigned);
        }
        let (new_node, mut report) = (node_index(&transfer.node), StepReport::default());
        match (transfer.step, node == new_node) {
            (TransferStep::Check, false) => report.used_bytes = 1,
            (TransferStep::Check, true) => {
                report.available_bytes = if self.nodes[node].is_full { 1 } else { 2 }
            }
            (TransferStep::Copy, false) => drop(self.send_copy(index, &volume, new_node, false)?),
            // The prebuilt directory only makes `prepare_directory` faster.
            (TransferStep::Copy, true) => {}
            (TransferStep::Stop, false) if self.nodes[node].linked_pod.is_some() => return Ok(None),
            (TransferStep::Stop, false) => {
                report.history = Some(self.send_copy(index, &volume, new_node, true)?)
            }
            (TransferStep::Stop | TransferStep::Recover, _) => {
                (report.history, report.damage) =
                    self.with_keeper(node, index, |keeper| keeper.prepare(&volume))?;
            }
            (TransferStep::Activate, _)
                if volume.former_volume().is_some() && self.nodes[node].linked_pod.is_some() =>
            {
                return Ok(None);
            }
            (TransferStep::Activate, _) => {
                let result = self.with_keeper(node, index, |keeper| keeper.activate(&volume));
                self.check_activation(index, &volume, transfer);
                result?;
            }
            (TransferStep::Release, _) => report.damage = self.release_directory(node, index, new_node)?,
        }
        Ok(Some(report))
    }

    fn release_directory(
        &mut self,
        node: usize,
        index: usize,
        new_node: usize,
    ) -> Result<Option<String>, NodeError> {
        let Some(history) = self.with_keeper(node, index, |keeper| keeper.find_moved_history())? else {
            return Ok(None);
        };
        if !self.nodes[new_node].is_reachable() {
            return Err(NodeError::Unreachable);
        }
        self.with_keeper(new_node, index, |keeper| keeper.check_continues(&history))?;
        if self.nodes[new_node].disks[index].directory.iter().any(|files| files.damaged != 0) {
            return Ok(Some("files differ".to_owned()));
        }
        self.with_keeper(node, index, |keeper| keeper.release(&history))?;
        self.counts.finished_moves += 1;
        Ok(None)
    }

    /// Invariant 1 for moves. The activated directory is the volume from now on.
    fn check_activation(&mut self, index: usize, volume: &LocalVolume, transfer: &VolumeTransfer) {
        let disk = &self.nodes[node_index(&transfer.node)].disks[index];
        // A directory counts as activated once its record is written, even if the power fails right afterwards.
        let is_new = |(record, _): &&(DirectoryRecord, u64)| record.history.epoch() == volume.placement.epoch;
        let record = disk.record.as_ref().filter(is_new).filter(|_| transfer.cluster == self.cluster_name());
        let Some(directory) = record.and(disk.find_installing_files().or(disk.directory.as_ref())).cloned()
        else {
            return;
        };
        let old_node = node_index(&volume.transferred().unwrap().from.node);
        self.check_named_loss(index, volume, transfer, &directory);
        if transfer.kind == TransferKind::Move {
            let old_directory = self.nodes[old_node].disks[index].directory.as_ref();
            let moved = old_directory.filter(|files| files.id == self.lines[index].directory);
            let lost = moved.map_or(0, Files::intact) & !directory.writes;
            assert!(lost == 0, "invariant 1: a move has lost the writes {lost:#x}");
            self.counts.moves_from_failed_disks += usize::from(self.nodes[old_node].has_failed_disk);
        } else {
            self.counts.recoveries += 1;
            self.counts.former_copies +=
                usize::from(volume.former_volume() == Some(&former_name(&volume.name)));
            self.check_undeletion(transfer, &directory);
        }
        self.continue_with(index, &directory);
    }
}
