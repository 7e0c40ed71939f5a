//! Decides what happens to a disk, and in which order. It does no I/O.

#[cfg(test)]
mod tests;

/// The kubelet evicts pods by default if less than a tenth of the disk, or at most this much, is free.
const MAX_RESERVE_BYTES: u64 = 1 << 30;

/// What is on a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskContent {
    /// The disk is blank, or has a copy that was never complete.
    Nothing,
    /// Partitions or file systems, with a description.
    Other(String),
    /// The complete data of a node.
    NodeData { node: String, uuid: String },
    /// Something that may be the only copy of a node's data but cannot be adopted, with a description.
    Protected(String),
}

/// What the user allows to be erased.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErasePermission {
    Nothing,
    /// Everything but the data of a node. A `bramble.toml` is often used again for the next card.
    OtherData,
    Everything,
}

/// Why a disk is neither formatted nor adopted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskRefusal {
    #[error("it has {0}. To erase that, add --erase, or erase = true in bramble.toml")]
    HasOtherData(String),
    #[error("it has {0}. To erase that, run `kube-config data-disk` with --erase")]
    HasProtectedData(String),
    #[error(
        "it has the data of the node {0}. To continue as that node, give this machine that name. To erase the \
         data, run `kube-config data-disk` with --erase"
    )]
    BelongsToOtherNode(String),
    #[error(
        "both the disk and this node have a cluster's state or volumes, and they cannot be merged. To keep this \
         node's data, run `kube-config data-disk` with --erase. To use the disk's data, type `kube-config \
         disable-node` and delete what is left in data_dir"
    )]
    BothHaveData,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveKind {
    /// Formats the disk and moves the data there.
    Format,
    /// Uses the data that is on the disk.
    Adopt,
    /// Moves the data back from the disk.
    Undo,
    /// Continues without a disk that is lost.
    Forget,
}

/// A step of a move. Each is on disk before the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveStep {
    FormatDisk,
    /// Stops the pods and the agent, and unmounts the volumes of the pods.
    StopNode,
    /// Fails if the node has got data since the disk was examined.
    RequireNoNodeData,
    /// Mounts the disk outside of the data directory.
    MountAside,
    UnmountAside,
    CopyToDisk,
    CopyToSpare,
    MarkIncomplete,
    MarkComplete,
    MarkOutdated,
    /// Keeps other cards from adopting the disk, whose data is outdated if the node continues on its card.
    CreateMovingFlag,
    RemoveMovingFlag,
    /// Creates a placeholder in the spare directory.
    CreatePlaceholder,
    RemovePlaceholder,
    RemoveDropIn,
    /// Exchanges the data directory with the spare one, which commits the move.
    Exchange,
    MountInPlace,
    UnmountInPlace,
    RemoveSpare,
    /// Moves the logs of containers to where the kubelet keeps them from now on.
    MoveLogs,
}

impl MoveKind {
    pub fn steps(self) -> &'static [MoveStep] {
        use MoveStep::*;
        match self {
            // If the card is full or read-only, the first steps fail before the disk is erased and the pods stop.
            Self::Format => &[
                RemoveSpare,
                CreatePlaceholder,
                FormatDisk,
                MountAside,
                MarkIncomplete,
                StopNode,
                CopyToDisk,
                CreateMovingFlag,
                MarkComplete,
                Exchange,
                UnmountAside,
                MountInPlace,
                RemoveMovingFlag,
                RemoveSpare,
                MoveLogs,
            ],
            Self::Adopt => &[
                StopNode,
                RequireNoNodeData,
                RemoveSpare,
                CreatePlaceholder,
                Exchange,
                MountInPlace,
                RemoveSpare,
            ],
            Self::Undo => &[
                StopNode,
                RemoveSpare,
                CopyToSpare,
                CreateMovingFlag,
                UnmountInPlace,
                Exchange,
                MountAside,
                MarkOutdated,
                UnmountAside,
                RemoveDropIn,
                RemoveSpare,
                MoveLogs,
            ],
            Self::Forget => &[StopNode, RemovePlaceholder, RemoveDropIn],
        }
    }
}

/// The node that is to use a disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MovingNode<'a> {
    pub(crate) name: &'a str,
    /// Whether it has a cluster's state or volumes.
    pub(crate) has_data: bool,
}

pub(crate) fn choose_move(
    content: &DiskContent,
    node: MovingNode<'_>,
    permission: ErasePermission,
) -> Result<MoveKind, DiskRefusal> {
    match (content, permission) {
        (DiskContent::Nothing, _)
        | (_, ErasePermission::Everything)
        | (DiskContent::Other(_), ErasePermission::OtherData) => Ok(MoveKind::Format),
        (DiskContent::Other(description), _) => Err(DiskRefusal::HasOtherData(description.clone())),
        (DiskContent::Protected(description), _) => Err(DiskRefusal::HasProtectedData(description.clone())),
        (DiskContent::NodeData { node: owner, .. }, _) if owner != node.name => {
            Err(DiskRefusal::BelongsToOtherNode(owner.clone()))
        }
        (DiskContent::NodeData { .. }, _) if node.has_data => Err(DiskRefusal::BothHaveData),
        (DiskContent::NodeData { .. }, _) => Ok(MoveKind::Adopt),
    }
}

/// Returns how much data fits into a file system without causing evictions.
pub(crate) fn usable_bytes(total_bytes: u64, free_bytes: u64) -> u64 {
    free_bytes.saturating_sub((total_bytes / 10).min(MAX_RESERVE_BYTES))
}

/// Estimates the free space of a new ext4 file system. The journal and the inodes need the rest.
pub(crate) fn free_bytes_after_format(device_bytes: u64) -> u64 {
    device_bytes / 100 * 92
}
