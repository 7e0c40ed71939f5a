//! The user deletes the application and wants its data back, while the nodes erase deleted data.

use super::disk::{DeletedData, Files, deleted_name};
use super::{Simulation, node_index};
use crate::{VolumeTransfer, new_undeletion};

impl Simulation {
    /// Deletes the claims in any step of their transfers, and creates them again.
    pub(super) fn delete_claims(&mut self) {
        for (index, volume) in self.list_volumes().iter().enumerate() {
            self.keep_all_writes(index, |simulation| {
                let own_node = node_index(&volume.placement.node);
                // The leader repeats its request until the volume's node has answered.
                while simulation.with_keeper(own_node, index, |keeper| keeper.retain_directory()).is_err() {
                    simulation.repair_node(own_node);
                }
                // A node that misses the deletion, or loses its power, keeps a former copy.
                for node in 0..3 {
                    if simulation.nodes[node].is_reachable() {
                        drop(simulation.with_keeper(node, index, |keeper| keeper.retain_copy()));
                    }
                }
            });
        }
        self.lose_claims();
    }

    /// Types `volume undelete`, which first moves the volume to the node of the data.
    pub(super) fn undelete_volume(&mut self, index: usize) {
        let (volume, survey) = (self.list_volumes().remove(index), self.survey_nodes());
        let choices: Vec<_> =
            survey.data.iter().filter(|data| data.stored.volume == deleted_name(&volume.name)).collect();
        if choices.is_empty() || volume.transfer.is_some() {
            return;
        }
        let data = choices[self.choose(choices.len())];
        let (node, id) = (node_index(&data.node), self.new_id().to_string());
        let deleted =
            self.nodes[node].disks[index].deleted.iter_mut().find(|own| own.id == data.stored.id()).unwrap();
        deleted.retention.hold();
        deleted.requested_at = Some(deleted.hours);
        if data.node != volume.placement.node {
            return self.move_volume(index, node);
        }
        if deleted.copy.is_none() {
            self.requested_writes.insert(id.clone(), deleted.files.writes);
        }
        self.request_transfer(index, new_undeletion(id, &survey, &volume, data));
    }

    /// Invariant 5, for the directory that a claim has got back.
    pub(super) fn check_undeletion(&mut self, transfer: &VolumeTransfer, directory: &Files) {
        let Some(writes) = self.requested_writes.remove(&transfer.id) else { return };
        assert!(
            directory.writes == writes,
            "invariant 5: the claim has {:#x} instead of {writes:#x}",
            directory.writes
        );
        self.counts.undeletions += 1;
    }

    /// Lets a node run for up to four days. A full node erases all data that it may erase. Checks invariant 5.
    pub(super) fn erase_deleted_data(&mut self, node: usize) {
        let is_idle = self.list_volumes().iter().all(|volume| volume.transfer.is_none());
        let hours = if is_idle { self.choose(96) } else { 0 };
        let node = &mut self.nodes[node];
        for disk in node.disks.iter_mut().filter(|disk| disk.find_installing_files().is_none()) {
            disk.deleted.retain_mut(|DeletedData { retention, hours: age, requested_at, .. }| {
                for _ in 0..hours {
                    retention.count_hour();
                    *age += 1;
                }
                let is_erased = retention.is_expired() || (node.is_full && !retention.is_held());
                let is_promised =
                    (*age <= 7 * 24 && !node.is_full) || requested_at.is_some_and(|time| *age < time + 48);
                assert!(!(is_erased && is_promised), "invariant 5: data is erased after {age} hours");
                !is_erased
            });
        }
    }
}
