//! The signals that show how much of the node's resources is available.

use std::collections::BTreeMap;
use std::path::Path;

use runtime::NodeResources;

use crate::KubeletConfig;
use crate::container::resource_limits::PODS_CGROUP;
use crate::node::pressure::PressureCondition;

/// An eviction signal of upstream's kubelet. The order is that in which resources are reclaimed if several
/// run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictionSignal {
    MemoryAvailable,
    PidAvailable,
    NodefsAvailable,
    NodefsInodesFree,
    ImagefsAvailable,
    ImagefsInodesFree,
}

impl EvictionSignal {
    pub const ALL: [EvictionSignal; 6] = [
        EvictionSignal::MemoryAvailable,
        EvictionSignal::PidAvailable,
        EvictionSignal::NodefsAvailable,
        EvictionSignal::NodefsInodesFree,
        EvictionSignal::ImagefsAvailable,
        EvictionSignal::ImagefsInodesFree,
    ];

    /// Returns the name that settings use.
    pub fn name(self) -> &'static str {
        match self {
            EvictionSignal::MemoryAvailable => "memory.available",
            EvictionSignal::PidAvailable => "pid.available",
            EvictionSignal::NodefsAvailable => "nodefs.available",
            EvictionSignal::NodefsInodesFree => "nodefs.inodesFree",
            EvictionSignal::ImagefsAvailable => "imagefs.available",
            EvictionSignal::ImagefsInodesFree => "imagefs.inodesFree",
        }
    }

    /// Returns the resource that pods have to free, as upstream's messages name it.
    pub(crate) fn resource(self) -> StarvedResource {
        match self {
            EvictionSignal::MemoryAvailable => StarvedResource::Memory,
            EvictionSignal::PidAvailable => StarvedResource::Pids,
            EvictionSignal::NodefsAvailable | EvictionSignal::ImagefsAvailable => {
                StarvedResource::EphemeralStorage
            }
            EvictionSignal::NodefsInodesFree | EvictionSignal::ImagefsInodesFree => StarvedResource::Inodes,
        }
    }
}

/// A resource that runs out on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StarvedResource {
    Memory,
    Pids,
    EphemeralStorage,
    Inodes,
}

impl StarvedResource {
    pub(crate) fn name(self) -> &'static str {
        match self {
            StarvedResource::Memory => "memory",
            StarvedResource::Pids => "pids",
            StarvedResource::EphemeralStorage => "ephemeral-storage",
            StarvedResource::Inodes => "inodes",
        }
    }

    /// Whether the resource is measured in bytes. Otherwise, it is counted.
    pub(crate) fn is_in_bytes(self) -> bool {
        matches!(self, StarvedResource::Memory | StarvedResource::EphemeralStorage)
    }

    pub(crate) fn group(self) -> ResourceGroup {
        self.condition().group()
    }

    pub(crate) fn condition(self) -> PressureCondition {
        match self {
            StarvedResource::Memory => PressureCondition::Memory,
            StarvedResource::Pids => PressureCondition::Pid,
            StarvedResource::EphemeralStorage | StarvedResource::Inodes => PressureCondition::Disk,
        }
    }
}

/// Resources that are observed and reclaimed together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResourceGroup {
    MemoryAndPids,
    /// Disk space and inodes.
    Disk,
}

impl PressureCondition {
    pub(crate) fn group(self) -> ResourceGroup {
        match self {
            PressureCondition::Memory | PressureCondition::Pid => ResourceGroup::MemoryAndPids,
            PressureCondition::Disk => ResourceGroup::Disk,
        }
    }
}

/// How much of a resource the node has, and how much of it is available. Bytes, or a number of inodes or
/// processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SignalValue {
    pub(crate) available: u64,
    pub(crate) capacity: u64,
}

pub(crate) type SignalValues = BTreeMap<EvictionSignal, SignalValue>;

/// Reads the signals of this node.
pub(crate) fn read_signals(config: &KubeletConfig, group: ResourceGroup) -> SignalValues {
    let signals = match group {
        ResourceGroup::MemoryAndPids => read_memory_and_pids(config),
        ResourceGroup::Disk => read_disk(config),
    };
    // Some file systems, such as Btrfs, do not limit the number of inodes and report zero.
    signals.into_iter().filter(|(_, value)| value.capacity > 0).collect()
}

fn read_memory_and_pids(config: &KubeletConfig) -> Vec<(EvictionSignal, SignalValue)> {
    let NodeResources { memory, pids, available_to_pods, .. } =
        NodeResources::read(&config.cgroup_root, PODS_CGROUP);
    let memory = SignalValue { available: available_to_pods.memory_bytes, capacity: memory.capacity };
    let pids = SignalValue { available: available_to_pods.pids, capacity: pids.capacity };
    vec![(EvictionSignal::MemoryAvailable, memory), (EvictionSignal::PidAvailable, pids)]
}

/// The signals of the image file system are missing if it is also the node's.
fn read_disk(config: &KubeletConfig) -> Vec<(EvictionSignal, SignalValue)> {
    let Some(node) = FileSystemStats::read(&config.state_dir) else { return Vec::new() };
    let mut signals =
        vec![(EvictionSignal::NodefsAvailable, node.bytes), (EvictionSignal::NodefsInodesFree, node.inodes)];
    let images = FileSystemStats::read(&config.layers_dir());
    if let Some(images) = images.filter(|images| images.id != node.id) {
        signals.push((EvictionSignal::ImagefsAvailable, images.bytes));
        signals.push((EvictionSignal::ImagefsInodesFree, images.inodes));
    }
    signals
}

/// The free space of a file system.
pub(crate) struct FileSystemStats {
    id: u64,
    pub(crate) bytes: SignalValue,
    pub(crate) inodes: SignalValue,
}

impl FileSystemStats {
    /// Returns `None` if the directory does not exist.
    pub(crate) fn read(path: &Path) -> Option<FileSystemStats> {
        let stats = rustix::fs::statvfs(path).ok()?;
        let to_bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        Some(FileSystemStats {
            id: stats.f_fsid,
            bytes: SignalValue { available: to_bytes(stats.f_bavail), capacity: to_bytes(stats.f_blocks) },
            inodes: SignalValue { available: stats.f_favail, capacity: stats.f_files },
        })
    }
}
