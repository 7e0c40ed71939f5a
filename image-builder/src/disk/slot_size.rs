//! Checks that a system fits into a card twice, as an update requires.

use crate::root_fs::file_tree::{FileKind, FileTree};
use crate::schema::{CardLayout, PartitionRole};
use boot_slots::Slot;

const MIB: u64 = 1024 * 1024;
/// No file system of a boot partition has larger clusters.
const CLUSTER_SIZE: u64 = 4096;
/// The two file allocation tables use at most the partition's size divided by this number: eight bytes for a
/// cluster of 512 bytes.
const TABLE_DIVISOR: u64 = 64;
/// Space of the boot partition for the files that nodes and users write to it.
const RESERVED_SIZE: u64 = 4 * MIB;

/// An update with this system could not be installed on a card of this layout.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "updates would not fit on a card: a slot has {} MiB for its {content}, but needs {} MiB; remove packages, \
     modules or container images",
    limit / MIB,
    size.div_ceil(MIB)
)]
pub struct SlotTooLarge {
    content: &'static str,
    size: u64,
    limit: u64,
}

/// `boot` has the files of the boot partition with slot A. A slot may use half of the space that the other
/// files leave, so that any two versions fit side by side.
pub fn check_slot_size(layout: &CardLayout, boot: &FileTree, root_size: u64) -> Result<(), SlotTooLarge> {
    let partition_size = |role| {
        let partition = layout.partitions.iter().find(|partition| *partition.role.get_ref() == role);
        partition.map_or(0, |partition| u64::from(*partition.size_mib.get_ref()) * MIB)
    };
    let slot_size = size_on_fat(boot, Slot::A.boot_directory());
    let boot_size = partition_size(PartitionRole::Boot);
    let shared_size = size_on_fat(boot, "") - slot_size + boot_size / TABLE_DIVISOR + RESERVED_SIZE;
    let root_limit = partition_size(PartitionRole::RootA).min(partition_size(PartitionRole::RootB));
    for (content, size, limit) in [
        ("boot files", slot_size, boot_size.saturating_sub(shared_size) / 2),
        ("root file system", root_size, root_limit),
    ] {
        if size > limit {
            return Err(SlotTooLarge { content, size, limit });
        }
    }
    Ok(())
}

fn size_on_fat(tree: &FileTree, directory: &str) -> u64 {
    let sizes = tree.descendants(directory).map(|(_, node)| match &node.kind {
        FileKind::File(bytes) => (bytes.len() as u64).next_multiple_of(CLUSTER_SIZE),
        FileKind::Directory | FileKind::Symlink(_) => CLUSTER_SIZE,
    });
    sizes.sum()
}
