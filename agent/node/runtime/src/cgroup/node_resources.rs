//! How much memory and how many processes and huge pages the node has. This is what the machine has, or less if
//! the cgroup of all pods or one above it is limited, as in an LXC container.

use std::fs;
use std::path::Path;

use sys::MachineMemory;

use crate::cgroup::background::BACKGROUND_CGROUP;
use crate::cgroup::{self, CgroupHierarchy, join_cgroup_path};

const HUGE_PAGES_DIR: &str = "/sys/kernel/mm/hugepages";

/// The capacity of a resource, and how much of it is still available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceAmount {
    pub capacity: u64,
    pub available: u64,
}

impl ResourceAmount {
    pub fn used(self) -> u64 {
        self.capacity.saturating_sub(self.available)
    }

    /// Returns the smaller capacity and the smaller available amount, because both limits apply.
    fn limited_by(self, limit: ResourceAmount) -> ResourceAmount {
        ResourceAmount {
            capacity: self.capacity.min(limit.capacity),
            available: self.available.min(limit.available),
        }
    }
}

/// The preallocated huge pages of one size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HugePages {
    pub page_bytes: u64,
    pub count: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AvailableToPods {
    pub memory_bytes: u64,
    pub pids: u64,
}

/// The resources that all processes of a node share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeResources {
    /// Bytes. `available` includes the page cache of files, because the kernel can reclaim it at once.
    pub memory: ResourceAmount,
    /// Processes and threads.
    pub pids: ResourceAmount,
    /// How much memory and how many processes the pods can use in addition. This is less than what the node has
    /// available if their cgroup is nearly at its limit. It includes the memory of a [`crate::BackgroundCgroup`].
    pub available_to_pods: AvailableToPods,
    pub huge_pages: Vec<HugePages>,
}

impl NodeResources {
    /// Reads the current state. `cgroup_root` is that of the runtime's configuration, and `pods_cgroup` the cgroup
    /// below it that contains all pods.
    pub fn read(cgroup_root: &str, pods_cgroup: &str) -> NodeResources {
        let hierarchy = CgroupHierarchy::detect().ok();
        // The background cgroup is read first, because its owner kills its processes just when memory is scarce.
        let background = hierarchy
            .as_ref()
            .and_then(|h| h.memory_limit(&join_cgroup_path(cgroup_root, BACKGROUND_CGROUP)));
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let mut memory = machine_memory(MachineMemory::read(Path::new("/proc")).unwrap_or_default());
        let [pid_max, threads_max] = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"]
            .map(|path| read(path).trim().parse().unwrap_or(32768));
        let mut pids = machine_pids(pid_max, threads_max, &read("/proc/loadavg"));
        let apply_limits = |path: &str, memory: ResourceAmount, pids: ResourceAmount| {
            let (memory_limit, pids_limit) =
                hierarchy.as_ref().map_or((None, None), |h| (h.memory_limit(path), h.pids_limit(path)));
            (
                memory_limit.map_or(memory, |limit| memory.limited_by(limit)),
                pids_limit.map_or(pids, |limit| pids.limited_by(limit)),
            )
        };
        for path in cgroup_and_ancestors(cgroup_root) {
            (memory, pids) = apply_limits(path, memory, pids);
        }
        let available = memory.available + background.map_or(0, ResourceAmount::used);
        let (pods_memory, pods_pids) = apply_limits(
            &join_cgroup_path(cgroup_root, pods_cgroup),
            ResourceAmount { available, ..memory },
            pids,
        );
        let available_to_pods =
            AvailableToPods { memory_bytes: pods_memory.available, pids: pods_pids.available };
        let huge_pages = read_huge_pages(Path::new(HUGE_PAGES_DIR));
        NodeResources { memory, pids, available_to_pods, huge_pages }
    }
}

impl CgroupHierarchy {
    /// Returns the memory limit of a cgroup and how much is available below it. `None` if it has no limit.
    fn memory_limit(&self, path: &str) -> Option<ResourceAmount> {
        let file = if self.is_v2() { "memory.max" } else { "memory.limit_in_bytes" };
        let capacity = cgroup::read_number(&self.controller_dir("memory", path)?.join(file))?;
        let usage = self.read_usage(path).ok()?;
        // Files on tmpfs do not count as file pages here, so they stay in `used`.
        let used = usage.working_set_bytes.saturating_sub(usage.active_file_bytes);
        Some(ResourceAmount { capacity, available: capacity.saturating_sub(used) })
    }

    fn pids_limit(&self, path: &str) -> Option<ResourceAmount> {
        let dir = self.controller_dir("pids", path)?;
        // The file contains `max` if there is no limit.
        let capacity = cgroup::read_number(&dir.join("pids.max"))?;
        let used = cgroup::read_number(&dir.join("pids.current"))?;
        Some(ResourceAmount { capacity, available: capacity.saturating_sub(used) })
    }
}

/// Lists a cgroup and those above it: `/a/b`, `/a` and the root, which has limits in a container.
fn cgroup_and_ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path.trim_end_matches('/')), |path| {
        path.rsplit_once('/').map(|(parent, _)| parent)
    })
}

fn machine_memory(memory: MachineMemory) -> ResourceAmount {
    ResourceAmount {
        capacity: memory.total_bytes,
        available: memory.available_bytes.unwrap_or(memory.total_bytes),
    }
}

fn machine_pids(pid_max: u64, threads_max: u64, loadavg: &str) -> ResourceAmount {
    let capacity = pid_max.min(threads_max);
    // The fourth field has the running and all threads: `0.20 0.18 0.12 1/80 11206`.
    let threads = loadavg.split_whitespace().nth(3).and_then(|field| field.split_once('/')?.1.parse().ok());
    ResourceAmount { capacity, available: capacity.saturating_sub(threads.unwrap_or(0)) }
}

/// Returns the sizes of huge pages in bytes that the kernel supports.
pub(crate) fn huge_page_sizes() -> Vec<u64> {
    read_huge_pages(Path::new(HUGE_PAGES_DIR)).iter().map(|pages| pages.page_bytes).collect()
}

/// Reads the number of huge pages of each size. The directories have names such as `hugepages-2048kB`.
fn read_huge_pages(dir: &Path) -> Vec<HugePages> {
    let sizes = fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| {
        let name = entry.file_name();
        let kib: u64 = name.to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        let count = cgroup::read_number(&entry.path().join("nr_hugepages"))?;
        Some(HugePages { page_bytes: kib * 1024, count })
    });
    let mut sizes: Vec<HugePages> = sizes.collect();
    sizes.sort_by_key(|pages| pages.page_bytes);
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn write_files(dir: &Path, files: &[(&str, &str)]) {
        fs::create_dir_all(dir).unwrap();
        for (name, content) in files {
            fs::write(dir.join(name), content).unwrap();
        }
    }

    #[test]
    fn machine_resources_are_parsed() {
        let memory = machine_memory(MachineMemory {
            total_bytes: 948_304 << 10,
            available_bytes: Some(512_000 << 10),
            ..MachineMemory::default()
        });
        assert_eq!(memory, ResourceAmount { capacity: 948_304 << 10, available: 512_000 << 10 });
        assert_eq!(memory.used(), (948_304 - 512_000) << 10);
        let pids = machine_pids(32768, 7000, "0.20 0.18 0.12 1/80 11206\n");
        assert_eq!(pids, ResourceAmount { capacity: 7000, available: 6920 });
    }

    #[test]
    fn ancestors_include_the_root() {
        assert_eq!(cgroup_and_ancestors("/lab/n1/").collect::<Vec<_>>(), ["/lab/n1", "/lab", ""]);
        assert_eq!(cgroup_and_ancestors("/bramble").collect::<Vec<_>>(), ["/bramble", ""]);
    }

    #[test]
    fn limits_of_both_cgroup_versions_are_read() {
        let dir = tempfile::tempdir().unwrap();
        write_files(
            &dir.path().join("v2/lab/n1"),
            &[
                ("memory.max", "1073741824\n"),
                ("memory.current", "314572800\n"),
                (
                    "memory.stat",
                    "file 262144000\nshmem 104857600\ninactive_file 104857600\nactive_file 52428800\n",
                ),
                ("pids.max", "max\n"),
                ("pids.current", "7\n"),
            ],
        );
        let v2 = CgroupHierarchy::V2(dir.path().join("v2"));
        let expected_memory = ResourceAmount { capacity: 1024 * MIB, available: 874 * MIB };
        assert_eq!(v2.memory_limit("/lab/n1"), Some(expected_memory));
        assert_eq!(v2.pids_limit("/lab/n1"), None, "`max` is no limit");
        assert_eq!(v2.memory_limit("/lab"), None);

        write_files(
            &dir.path().join("memory/n1"),
            &[
                ("memory.limit_in_bytes", "1073741824\n"),
                ("memory.usage_in_bytes", "314572800\n"),
                ("memory.stat", "total_inactive_file 104857600\ntotal_active_file 52428800\n"),
            ],
        );
        write_files(&dir.path().join("pids/n1"), &[("pids.max", "100\n"), ("pids.current", "7\n")]);
        let mounts = ["memory", "pids"].map(|name| (vec![name.to_owned()], dir.path().join(name)));
        let v1 = CgroupHierarchy::V1(mounts.to_vec());
        assert_eq!(v1.memory_limit("/n1"), Some(expected_memory));
        assert_eq!(v1.pids_limit("/n1"), Some(ResourceAmount { capacity: 100, available: 93 }));
    }

    #[test]
    fn the_smallest_limit_applies() {
        let machine = ResourceAmount { capacity: 100, available: 10 };
        let limit = ResourceAmount { capacity: 50, available: 40 };
        assert_eq!(machine.limited_by(limit), ResourceAmount { capacity: 50, available: 10 });
    }

    #[test]
    fn huge_pages_are_listed_by_size() {
        let dir = tempfile::tempdir().unwrap();
        write_files(&dir.path().join("hugepages-1048576kB"), &[("nr_hugepages", "0\n")]);
        write_files(&dir.path().join("hugepages-2048kB"), &[("nr_hugepages", "16\n")]);
        assert_eq!(
            read_huge_pages(dir.path()),
            [HugePages { page_bytes: 2 * MIB, count: 16 }, HugePages { page_bytes: 1024 * MIB, count: 0 }]
        );
        assert_eq!(read_huge_pages(&dir.path().join("missing")), []);
    }
}
