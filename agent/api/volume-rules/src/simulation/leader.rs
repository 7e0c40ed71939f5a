//! The simulated leader, whose cache lags, and the user's commands.

use super::disk::former_name;
use super::{ApiState, NODE_NAMES, SimulatedPod, Simulation, VOLUME_NAMES, node_index, volume_index};
use crate::{
    AutomaticRecovery, DueVolume, LeaderAction, LocalVolume, NodeData, RecoveryError, TransferCluster,
    TransferKind, VolumeChange, VolumeSurvey, VolumeTransfer, continue_transfer, new_recovery,
};

struct LeaderCache<'a> {
    simulation: &'a Simulation,
    state: &'a ApiState,
}

impl TransferCluster for LeaderCache<'_> {
    fn now(&self) -> u64 {
        self.simulation.now
    }

    fn find_volume(&self, name: &str) -> Option<LocalVolume> {
        Some(self.state.volumes[volume_index(name)].0.clone())
    }

    fn is_node_ready(&self, node: &str) -> bool {
        self.simulation.not_ready_since[node_index(node)].is_none()
    }

    fn has_failed_disk(&self, node: &str) -> bool {
        self.simulation.nodes[node_index(node)].has_failed_disk
    }

    fn list_application(&self, _: &LocalVolume) -> Vec<LocalVolume> {
        self.state.volumes.iter().map(|(volume, _)| volume.clone()).collect()
    }

    fn explain_obstacle(&self, _: &[String], node: &str) -> Option<String> {
        (self.simulation.unsuitable_node == Some(node_index(node)))
            .then(|| "the pod needs a device".to_owned())
    }

    fn has_pods_elsewhere(&self, volumes: &[String], node: &str, counts_ending: bool) -> bool {
        let takes_former_copy =
            volumes.iter().any(|name| self.state.volumes[volume_index(name)].0.former_volume().is_some());
        self.simulation.pod.as_ref().is_some_and(|pod| {
            let has_started = self.simulation.nodes[node_index(node)].linked_pod == Some(pod.uid);
            pod.node.is_some_and(|own| own != node_index(node) || (takes_former_copy && has_started))
                && (counts_ending || !pod.is_deleted)
        })
    }
}

impl Simulation {
    /// Writes unless one of the volumes has changed since `cached`, as the controller's preconditions do.
    fn write_change(&mut self, cached: &ApiState, change: VolumeChange) {
        let (index, mut state) = (volume_index(&change.volume), self.api.last().unwrap().clone());
        let transfer = change.transfer.as_ref().or(cached.volumes[index].0.transfer.as_ref());
        let first = transfer.and_then(VolumeTransfer::first_volume).map_or(index, volume_index);
        if [index, first].iter().any(|index| state.volumes[*index].1 != cached.volumes[*index].1) {
            return;
        }
        state.revision += 1;
        let (volume, revision) = &mut state.volumes[index];
        *revision = state.revision;
        (volume.transfer, volume.transfer_error) = (change.transfer, change.error);
        if let Some(placement) = change.placement {
            if volume.copy_node.as_ref() == Some(&placement.node) {
                let next_node = NODE_NAMES[(node_index(&placement.node) + 1) % NODE_NAMES.len()];
                volume.copy_node = Some(next_node.to_owned());
            }
            volume.placement = placement;
        }
        self.api.push(state);
    }

    pub(super) fn run_leader(&mut self, index: usize) {
        let state = self.api[self.cached_index].clone();
        let (volume, revision) = &state.volumes[index];
        match continue_transfer(volume, *revision, &LeaderCache { simulation: self, state: &state }) {
            LeaderAction::Wait if index == 0 => self.recover_automatically(&state),
            LeaderAction::Wait => {}
            LeaderAction::Write(change) => self.write_change(&state, *change),
            LeaderAction::DeletePods if self.api.last().unwrap().volumes[index].1 != *revision => {}
            LeaderAction::DeletePods => self.delete_pod(),
            LeaderAction::Ask(request) => {
                let mut answers = Vec::new();
                while let Some((volume, node)) = request.next_task(&answers) {
                    let Some(answer) =
                        self.answer_leader(node_index(node), volume_index(volume), &request.transfer)
                    else {
                        return;
                    };
                    answers.push(answer);
                }
                // A leader can fail between the answers and its write.
                if let Some(change) = request.conclude(answers).filter(|_| !self.happens(0.1)) {
                    self.write_change(&state, change);
                }
            }
        }
    }

    pub(super) fn delete_pod(&mut self) {
        let has_ready_node =
            |pod: &SimulatedPod| pod.node.is_some_and(|node| self.not_ready_since[node].is_none());
        self.pod = self.pod.take().filter(has_ready_node).map(|pod| SimulatedPod { is_deleted: true, ..pod });
    }

    pub(super) fn schedule_pod(&mut self) {
        let uid = self.new_id();
        let [first, second] = self.api[self.cached_index].volumes.each_ref().map(|(volume, _)| volume);
        let node = node_index(&first.placement.node);
        let fits = first.placement.node == second.placement.node
            && !(first.is_stopped() || second.is_stopped())
            && self.not_ready_since[node].is_none()
            && self.unsuitable_node != Some(node);
        let pod = self.pod.get_or_insert(SimulatedPod { uid, node: None, is_deleted: false });
        pod.node = pod.node.or(fits.then_some(node));
    }

    fn recover_automatically(&mut self, state: &ApiState) {
        let find_due = |(volume, _): &(LocalVolume, u64)| {
            let seconds = self.now - self.not_ready_since[node_index(&volume.placement.node)]?;
            let time = std::time::Duration::from_secs(seconds);
            let is_idle = volume.transfer.as_ref().is_none_or(|transfer| transfer.step.is_committed());
            let due = DueVolume { volume: volume.clone(), not_ready_time: time, silent_time: time };
            (seconds > 20 && is_idle && self.recovers_automatically).then_some(due)
        };
        let Some(volumes) = state.volumes.iter().map(find_due).collect() else { return };
        let cache = LeaderCache { simulation: self, state };
        let obstacle = |node: &str| Some((node.to_owned(), cache.explain_obstacle(&[], node)?));
        let obstacles = NODE_NAMES.into_iter().filter_map(obstacle).collect();
        let recovery = AutomaticRecovery { id: self.new_id().to_string(), volumes, obstacles };
        let survey = self.survey_nodes();
        if let Ok(transfer) = recovery.plan(&survey) {
            for (index, due) in recovery.volumes.iter().enumerate() {
                self.check_choice(index, survey.choose_newest(&due.volume, &transfer.node).unwrap());
            }
            self.write_change(state, VolumeChange::set_transfer(&state.volumes[0].0, transfer));
        }
    }

    pub(super) fn request_transfer(&mut self, index: usize, transfer: VolumeTransfer) {
        let state = self.api.last().unwrap().clone();
        self.write_change(&state, VolumeChange::set_transfer(&state.volumes[index].0, transfer));
    }

    pub(super) fn move_volume(&mut self, index: usize, node: usize) {
        if self.list_volumes()[index].transfer.is_none() {
            self.request_transfer(
                index,
                VolumeTransfer::new_move(self.new_id().to_string(), NODE_NAMES[node]),
            );
        }
    }

    pub(super) fn cancel_transfer(&mut self, index: usize) {
        let state = self.api.last().unwrap().clone();
        let transfer = state.volumes[index].0.transfer.as_ref();
        let first =
            &state.volumes[transfer.and_then(VolumeTransfer::first_volume).map_or(index, volume_index)].0;
        if first.transfer.as_ref().is_some_and(|transfer| !transfer.step.is_committed()) {
            self.write_change(&state, VolumeChange::end_transfer(first, Some("cancelled".to_owned())));
        }
    }

    /// Types `volume recover`, and then what its message suggests: `--from`, or `mkdir` if no node has data.
    pub(super) fn recover_volume(&mut self, index: usize) {
        let (volume, survey) = (self.list_volumes().remove(index), self.survey_nodes());
        let is_busy = volume.transfer.as_ref().is_some_and(|transfer| !transfer.step.is_committed());
        let is_stuck = volume.transfer.is_some() && volume.transfer_error.is_some();
        let has_data = survey.find_directory(&volume).is_some() && survey.find_conflict(&volume).is_none();
        if is_busy || (has_data && !is_stuck) {
            return;
        }
        let node = node_index(&volume.placement.node);
        let choices: Vec<&NodeData> = survey.data_of(&volume).filter(|data| data.is_usable()).collect();
        let data = match survey.choose_newest(&volume, "") {
            Ok(data) if survey.find_directory(&volume).is_none() => {
                self.check_choice(index, data);
                data
            }
            Err(RecoveryError::SilentNode(_)) => return,
            _ if !choices.is_empty() => {
                // `recover_from` takes the next ID.
                self.confirmed_choices.insert((self.last_id.get() + 1).to_string());
                choices[self.choose(choices.len())]
            }
            _ if survey.silent_nodes.is_empty() && self.nodes[node].disks[index].directory.is_none() => {
                self.create_empty_directory(node, index);
                self.continue_with(index, &self.nodes[node].disks[index].directory.clone().unwrap());
                return;
            }
            _ => return,
        };
        self.recover_from(index, &volume, &survey, data);
    }

    /// Types `volume recover --copy-of`, which first moves the volume to the node of the copy.
    pub(super) fn recover_former_copy(&mut self, index: usize) {
        let (volume, survey) = (self.list_volumes().remove(index), self.survey_nodes());
        let copy = survey.data.iter().find(|data| data.stored.is_of(&former_name(&volume.name)));
        if let Some(copy) =
            copy.filter(|_| volume.transfer.as_ref().is_none_or(|transfer| transfer.step.is_committed()))
        {
            if copy.node == volume.placement.node {
                self.recover_from(index, &volume, &survey, copy);
            } else {
                self.move_volume(index, node_index(&copy.node));
            }
        }
    }

    fn recover_from(&mut self, index: usize, volume: &LocalVolume, survey: &VolumeSurvey, data: &NodeData) {
        self.needs_commands = true;
        let transfer =
            new_recovery(self.new_id().to_string(), TransferKind::Recovery, survey, &[(volume, data)]);
        self.request_transfer(index, transfer);
    }

    /// Invariant 1 for recoveries: the chosen data has the writes of each intact copy of the volume that was seen.
    fn check_choice(&self, index: usize, data: &NodeData) {
        let disk = &self.nodes[node_index(&data.node)].disks[index];
        let chosen = match data.is_directory() {
            true => disk.directory.as_ref().or(disk.find_installing_files()),
            false => disk.copy.as_ref().map(|copy| &copy.files),
        };
        let copies = self
            .nodes
            .iter()
            .filter(|node| node.is_reachable())
            .filter_map(|node| node.disks[index].copy.as_ref());
        for copy in
            copies.filter(|copy| copy.files.id == self.lines[index].directory && copy.files.damaged == 0)
        {
            let lost = copy.files.writes & !chosen.unwrap().writes & !self.silently_damaged[index];
            assert!(lost == 0, "invariant 1: a recovery of {} loses {lost:#x}", VOLUME_NAMES[index]);
        }
    }
}
