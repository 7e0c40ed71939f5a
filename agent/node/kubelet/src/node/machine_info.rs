//! Reads the resources of the machine.

use std::sync::Arc;

use runtime::{HugePages, NodeResources};

use crate::KubeletConfig;
use crate::container::resource_limits::PODS_CGROUP;

/// The resources of this node, and how much of them is available.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineInfo {
    pub cpus: u64,
    pub memory_bytes: u64,
    /// The working set of all processes.
    pub used_memory_bytes: u64,
    /// The size of the file system that holds the kubelet's state directory.
    pub disk_bytes: u64,
    pub max_pids: u64,
    /// The processes and threads that run, and those that are reserved for the system.
    pub used_pids: u64,
    pub huge_pages: Vec<HugePages>,
    pub has_memory_compression: bool,
    pub is_64_bit: bool,
}

impl MachineInfo {
    /// Reads the node's resources and the statistics of the file system that holds the state directory.
    pub fn read(config: &KubeletConfig) -> MachineInfo {
        let resources = NodeResources::read(&config.cgroup_root, PODS_CGROUP);
        let disk = rustix::fs::statvfs(&config.state_dir).ok();
        MachineInfo {
            cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            memory_bytes: resources.memory.capacity,
            used_memory_bytes: resources.memory.used(),
            disk_bytes: disk.map_or(0, |disk| disk.f_blocks * disk.f_frsize),
            max_pids: resources.pids.capacity,
            used_pids: resources.pids.capacity.saturating_sub(resources.available_to_pods.pids),
            huge_pages: resources.huge_pages,
            has_memory_compression: config.detect_memory_compressor().is_some(),
            is_64_bit: cfg!(target_pointer_width = "64"),
        }
    }

    /// Reads on a thread for blocking work, because dozens of files take more than a millisecond.
    pub async fn read_without_blocking(config: &Arc<KubeletConfig>) -> MachineInfo {
        let config = config.clone();
        sys::run_blocking(move || MachineInfo::read(&config)).await
    }

    /// The memory that is set aside for huge pages.
    pub fn huge_page_bytes(&self) -> u64 {
        self.huge_pages.iter().map(|pages| pages.page_bytes * pages.count).sum()
    }
}
