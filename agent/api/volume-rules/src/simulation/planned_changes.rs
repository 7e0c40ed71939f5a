//! Default copies yield their space, and the user removes nodes. Neither may cost a write.

use super::disk::Files;
use super::{NODE_NAMES, SimulatedNode, Simulation, node_index};
use crate::{LocalVolume, TransferKind, VolumeTransfer};

impl Simulation {
    /// A full node deletes the copies that it may delete. Checks invariant 2.
    pub(super) fn fill_disk(&mut self, node: usize) {
        self.nodes[node].is_full = true;
        for (index, volume) in self.list_volumes().iter().enumerate() {
            let (own, owner) = (&self.nodes[node], &self.nodes[node_index(&volume.placement.node)]);
            let Some(copy) = own.disks[index].copy.as_ref().filter(|copy| !copy.is_former) else { continue };
            let can_ask =
                own.is_reachable() && !own.has_failed_disk && owner.is_reachable() && !owner.has_failed_disk;
            if can_ask && self.survey_nodes().is_copy_dispensable(volume, &copy.history) {
                self.keep_all_writes(index, |simulation| simulation.nodes[node].disks[index].copy = None);
                self.counts.yielded_copies += 1;
            }
        }
    }

    /// Types `disable-node`, which first moves the node's volumes.
    pub(super) fn disable_node(&mut self, node: usize) {
        let is_on_node =
            |volume: &LocalVolume| volume.placement.node == NODE_NAMES[node] && volume.transfer.is_none();
        if self.list_volumes().iter().all(is_on_node) && self.incarnation == 0 {
            self.move_volume(0, (node + 1) % NODE_NAMES.len());
            self.leaving_node = Some(node);
        }
    }

    /// The node leaves if its moves have succeeded, and its card is then used for something else.
    pub(super) fn continue_departure(&mut self) {
        let Some(node) = self.leaving_node else { return };
        let volumes = self.list_volumes();
        if volumes.iter().any(|volume| {
            volume.transfer.as_ref().is_some_and(|transfer| transfer.kind != TransferKind::Move)
        }) {
            self.leaving_node = None;
        } else if volumes.iter().all(|volume| volume.transfer.is_none()) {
            self.leaving_node = None;
            let has_moved = |volume: &LocalVolume| {
                volume.placement.node != NODE_NAMES[node] && volume.transfer_error.is_none()
            };
            if volumes.iter().all(has_moved) && self.incarnation == 0 {
                for (index, volume) in volumes.iter().enumerate() {
                    let disks =
                        [node, node_index(&volume.placement.node)].map(|node| &self.nodes[node].disks[index]);
                    let [old, new] = disks.map(|disk| disk.directory.as_ref().map(|files| files.writes));
                    let lost = new.map_or(0, |new| old.unwrap_or(0) & !new);
                    assert!(lost == 0, "invariant 6: a node has left with the writes {lost:#x}");
                }
                let records_start = self.nodes[node].records_start.take();
                self.nodes[node] = SimulatedNode { records_start, ..SimulatedNode::default() };
                (self.needs_commands, self.counts.departures) = (true, self.counts.departures + 1);
            }
        }
    }

    /// Invariant 6, for the directory with which a transfer continues.
    pub(super) fn check_named_loss(
        &self,
        index: usize,
        volume: &LocalVolume,
        transfer: &VolumeTransfer,
        directory: &Files,
    ) {
        let part = volume.transferred().unwrap();
        let is_named = part.copy_age.is_some()
            || part.former_volume.is_some()
            || self.confirmed_choices.contains(&transfer.id);
        // A write that a card has taken with it is not lost by the command.
        let usable_files = self.nodes.iter().flat_map(|node| node.disks[index].list_usable_files());
        let existing = usable_files.fold(0, |writes, files| writes | files.intact());
        let lost = self.lines[index].writes & existing & !directory.writes & !self.silently_damaged[index];
        assert!(
            lost == 0 || is_named || self.incarnation > 0,
            "invariant 6: {transfer:?} loses {lost:#x} without saying so"
        );
    }
}
