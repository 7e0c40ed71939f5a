//! Moves the least recently used pages of containers into zram, with `memory.reclaim` of cgroup v2.
//!
//! The kernel cannot limit the sum of a cgroup's memory and swap, so a container that may swap would never be killed at its
//! limit. A container with a limit therefore has swap only while this module compresses its pages.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use parking_lot::Mutex;

use super::background::BACKGROUND_CGROUP;
use super::stats::parse_pressure;
use super::zram::{CompressionObstacle, ZramSwap};
use super::{CGROUP_MOUNT_POINT, PARENT_LIMITS_LOCK, parse_value_of_key, read_number, read_value_of_key};

/// The gain is measured after each step, so that little time is spent on incompressible data.
const STEP_BYTES: u64 = 1 << 20;
/// The caller has to notice in time that memory runs out faster than it is compressed.
const MAX_ROUND_TIME: Duration = Duration::from_millis(500);
/// A container that waits for memory for a larger part of its time needs the pages that it has.
const MAX_IDLE_STALL_PERCENT: f64 = 1.0;
/// A container's memory divided by this number stays uncompressed, for its next request and as room for a backup.
const RESIDENT_DIVISOR: u64 = 6;
/// The swap space divided by this number stays free, so that a backup can compress those pages too.
const SPARE_SWAP_DIVISOR: u64 = 8;
/// The kernel may swap this much until the agent renews the allowance. Without a limit, the kernel would spend minutes on moving
/// an incompressible leak into zram, where the leak occupies as much memory and belongs to no cgroup.
const SWAP_ALLOWANCE_BYTES: u64 = 16 << 20;

/// Without this lock, the check of limits could count a page twice while another thread compresses it.
static COMPRESSION_LOCK: Mutex<()> = Mutex::new(());

/// Which memory may be compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompressionScope {
    IdleContainers,
    AllContainers,
    /// Includes the part that otherwise stays uncompressed. A container that answers a request would lose these pages again
    /// and again, so it is skipped.
    AllPagesOfIdleContainers,
}

/// What a container has lost for lack of memory since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PagingCounters {
    /// The time in which all of the container's active threads waited for memory.
    pub memory_stall: Duration,
    /// The time in which all of the container's active threads waited for a CPU.
    pub cpu_stall: Duration,
    pub swapped_in_bytes: u64,
    /// Pages of files that were dropped from the cache and read again.
    pub reread_bytes: u64,
    /// How often the container's pod has reached one of its own memory limits.
    pub limit_events: u64,
}

/// The memory of a container that has no file behind it.
struct AnonymousMemory {
    dir: PathBuf,
    resident_bytes: u64,
    swapped_bytes: u64,
    limit_bytes: Option<u64>,
}

impl AnonymousMemory {
    fn read(dir: PathBuf) -> Option<Self> {
        let statistics = fs::read_to_string(dir.join("memory.stat")).ok()?;
        let value = |key| parse_value_of_key(&statistics, key);
        let swap_bytes = read_number(&dir.join("memory.swap.current"))?;
        Some(Self {
            resident_bytes: value("active_anon")? + value("inactive_anon")?,
            swapped_bytes: swap_bytes.saturating_sub(value("swapcached")?),
            limit_bytes: read_number(&dir.join("memory.max")),
            dir,
        })
    }

    fn total_bytes(&self) -> u64 {
        self.resident_bytes + self.swapped_bytes
    }

    fn compressible_bytes(&self, scope: CompressionScope) -> u64 {
        let is_idle = || {
            read_pressure(&self.dir, "memory.pressure")
                .is_some_and(|stall| stall.some.avg10 < MAX_IDLE_STALL_PERCENT)
        };
        match scope {
            _ if scope != CompressionScope::AllContainers && !is_idle() => 0,
            CompressionScope::AllPagesOfIdleContainers => self.resident_bytes,
            _ => self.resident_bytes.saturating_sub(self.total_bytes() / RESIDENT_DIVISOR),
        }
    }

    fn reclaim_step(&self) -> io::Result<()> {
        let file = self.dir.join("memory.reclaim");
        // Cached files stay if possible, because a card is slow. Linux before 6.11 refuses this option.
        match fs::write(&file, format!("{STEP_BYTES} swappiness=200")) {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => fs::write(&file, STEP_BYTES.to_string()),
            result => result,
        }
    }

    fn allow_swap(&self) -> io::Result<()> {
        let limit = self.limit_bytes.map_or_else(|| "max".to_owned(), |bytes| bytes.to_string());
        fs::write(self.dir.join("memory.swap.max"), limit)
    }

    /// Pages that are already compressed stay compressed.
    fn forbid_swap(&self) {
        // An error means that the container has ended.
        let _ = fs::write(self.dir.join("memory.swap.max"), "0");
    }
}

/// Exists only on a node that can compress the memory of pods. Swap can change, so a value is for immediate use. All methods
/// block.
#[derive(Debug)]
pub struct MemoryCompressor {
    root: PathBuf,
    zram: ZramSwap,
    pods_dir: PathBuf,
    background_dir: PathBuf,
}

impl MemoryCompressor {
    /// `pods_cgroup` is below `cgroup_root`. It contains the Guaranteed pods, and a cgroup for each other class of pods.
    pub fn detect(cgroup_root: &str, pods_cgroup: &str) -> Option<Self> {
        Self::detect_below(Path::new("/"), cgroup_root, pods_cgroup).ok()
    }

    /// `root` contains `proc` and `sys`. An obstacle in the swap is reported before the other obstacles.
    pub fn find_obstacle(root: &Path) -> Option<CompressionObstacle> {
        Self::detect_below(root, "", "").err()
    }

    fn detect_below(root: &Path, cgroup_root: &str, pods_cgroup: &str) -> Result<Self, CompressionObstacle> {
        let join = |dir: &Path, path: &str| dir.join(path.trim_start_matches('/'));
        let zram = ZramSwap::detect(root)?;
        let mount_point = join(root, CGROUP_MOUNT_POINT);
        let node_dir = join(&mount_point, cgroup_root);
        // Compressed pages would escape the limit of a node that is itself a container.
        let is_limited = node_dir.ancestors().take_while(|dir| dir.starts_with(&mount_point)).any(|dir| {
            ["memory.max", "memory.swap.max"].iter().any(|file| read_number(&dir.join(file)).is_some())
        });
        let is_supported = mount_point.join("memory.reclaim").exists()
            && read_pressure(&mount_point, "memory.pressure").is_some();
        if !is_supported {
            return Err(CompressionObstacle::Kernel);
        } else if is_limited {
            return Err(CompressionObstacle::LimitedCgroup);
        }
        Ok(Self {
            root: root.to_owned(),
            zram,
            pods_dir: join(&node_dir, pods_cgroup),
            background_dir: node_dir.join(BACKGROUND_CGROUP),
        })
    }

    /// Returns the average memory that one swapped byte occupies.
    pub fn cost_of_swapped_byte(&self) -> f64 {
        let usage = self.zram.read_usage().filter(|usage| usage.memory_bytes < usage.original_bytes);
        usage.map_or(1.0, |usage| usage.memory_bytes as f64 / usage.original_bytes as f64)
    }

    /// Returns the uncompressed memory of all pods, without cached files.
    pub fn read_memory_of_pods(&self) -> Option<u64> {
        read_memory_without_cache(&self.pods_dir)
    }

    /// Returns the memory of the [`crate::BackgroundCgroup`], without cached files.
    pub fn read_background_memory(&self) -> u64 {
        read_memory_without_cache(&self.background_dir).unwrap_or(0)
    }

    /// Limits the uncompressed memory of all pods, and how much more the kernel may swap. The kernel enforces both limits while
    /// the agent is late or restarts.
    pub fn limit_growth_of_pods(&self, memory_bytes: u64) -> io::Result<()> {
        self.write_limits_of_pods(Some(memory_bytes))
    }

    /// Unlimited swap stays unlimited.
    fn renew_swap_allowance(&self) -> io::Result<()> {
        read_number(&self.pods_dir.join("memory.swap.max"))
            .map_or(Ok(()), |_| self.write_limits_of_pods(None))
    }

    fn write_limits_of_pods(&self, memory_bytes: Option<u64>) -> io::Result<()> {
        let _lock = PARENT_LIMITS_LOCK.lock();
        let swapped_bytes = read_number(&self.pods_dir.join("memory.swap.current"));
        let Some(swapped_bytes) = ZramSwap::detect(&self.root).ok().and(swapped_bytes) else { return Ok(()) };
        fs::write(self.pods_dir.join("memory.swap.max"), (swapped_bytes + SWAP_ALLOWANCE_BYTES).to_string())?;
        memory_bytes.map_or(Ok(()), |bytes| fs::write(self.pods_dir.join("memory.max"), bytes.to_string()))
    }

    /// Reclaims about `wanted_bytes`, from each container in proportion to its size. Returns the reclaimed bytes without those
    /// that were incompressible. Zero means that compression frees no more memory.
    pub fn compress(&self, wanted_bytes: u64, scope: CompressionScope) -> u64 {
        let _lock = COMPRESSION_LOCK.lock();
        self.zram.compact_if_fragmented();
        // With full swap, the kernel would drop the code of programs instead.
        let spare_bytes = match scope {
            CompressionScope::AllPagesOfIdleContainers => 4 * STEP_BYTES,
            _ => self.zram.size_bytes / SPARE_SWAP_DIVISOR,
        };
        let wanted_bytes = wanted_bytes.min(self.zram.free_bytes.saturating_sub(spare_bytes));
        let mut containers: Vec<_> = self
            .read_swappable_containers()
            .map(|container| (container.compressible_bytes(scope) / STEP_BYTES, container))
            .collect();
        containers.sort_by_key(|(steps, _)| Reverse(*steps));
        let all_steps = containers.iter().map(|(steps, _)| steps).sum::<u64>().max(1);
        let wanted_steps = wanted_bytes.div_ceil(STEP_BYTES).min(all_steps);
        let (start, mut reclaimed_bytes) = (Instant::now(), 0);
        for (steps, container) in containers {
            for _ in 0..(steps * wanted_steps).div_ceil(all_steps) {
                if reclaimed_bytes >= wanted_bytes || start.elapsed() > MAX_ROUND_TIME {
                    return reclaimed_bytes;
                }
                if !self.compress_step(&container) {
                    break;
                }
                reclaimed_bytes += STEP_BYTES;
            }
        }
        reclaimed_bytes
    }

    /// Returns false if the kernel found no pages, or if the pages were incompressible.
    fn compress_step(&self, container: &AnonymousMemory) -> bool {
        let before = self.zram.read_usage();
        let result = self
            .renew_swap_allowance()
            .and_then(|()| container.allow_swap())
            .and_then(|()| container.reclaim_step());
        let may_be_incompressible = before
            .zip(self.zram.read_usage())
            .is_none_or(|(before, after)| after.has_stored_incompressible_pages_since(before));
        // If the kernel swapped incompressible pages, each program that needs memory would wait for work that frees nothing.
        if container.limit_bytes.is_some() || may_be_incompressible {
            container.forbid_swap();
        }
        result.is_ok() && !may_be_incompressible
    }

    /// Kills each container that exceeds its memory limit together with its compressed pages.
    pub fn enforce_memory_limits(&self) {
        if read_number(&self.pods_dir.join("memory.swap.current")) == Some(0) {
            return;
        }
        let _lock = COMPRESSION_LOCK.lock();
        for container in self.read_swappable_containers().filter(|container| container.swapped_bytes > 0) {
            let Some(limit) = container.limit_bytes else { continue };
            // An agent that was killed during a step has left the swap open.
            container.forbid_swap();
            // The kernel updates its statistics in batches, so they can be slightly too high.
            if container.total_bytes() > limit + STEP_BYTES {
                let cgroup = container.dir.display();
                match invoke_oom_killer(&container.dir) {
                    Ok(()) => tracing::info!(%cgroup, "killed container over its memory limit"),
                    Err(error) => tracing::warn!(%cgroup, %error, "cannot enforce memory limit"),
                }
            }
        }
    }

    /// Kills the program in the [`crate::BackgroundCgroup`]. Returns false if no such program runs.
    pub fn kill_background_program(&self) -> bool {
        read_number(&self.background_dir.join("pids.current")).is_some_and(|count| count > 0)
            && invoke_oom_killer(&self.background_dir).is_ok()
    }

    /// Returns the counters of all containers, by the directory of their cgroup.
    pub fn read_paging_counters(&self) -> impl Iterator<Item = (PathBuf, PagingCounters)> {
        let guaranteed_pods = list_cgroups(self.pods_dir.clone()).filter(|dir| is_pod_cgroup(dir));
        let containers = guaranteed_pods.chain(self.list_other_pods()).flat_map(list_cgroups);
        containers.filter_map(|dir| read_paging_counters(&dir).map(|counters| (dir, counters)))
    }

    /// Lists the Burstable and BestEffort pods.
    fn list_other_pods(&self) -> impl Iterator<Item = PathBuf> {
        list_cgroups(self.pods_dir.clone()).filter(|dir| !is_pod_cgroup(dir)).flat_map(list_cgroups)
    }

    fn read_swappable_containers(&self) -> impl Iterator<Item = AnonymousMemory> {
        let pods = self.list_other_pods().filter(|pod| read_number(&pod.join("memory.swap.max")) != Some(0));
        pods.flat_map(list_cgroups).filter_map(AnonymousMemory::read)
    }
}

/// Unlike a signal, the OOM killer leaves a record in the cgroup, from which the reason `OOMKilled` is derived.
fn invoke_oom_killer(dir: &Path) -> io::Result<()> {
    ["memory.swap.max", "memory.max"].iter().try_for_each(|file| fs::write(dir.join(file), "0"))
}

/// Reads a single file, because a cache that shrinks between two reads would result in a limit below the usage.
fn read_memory_without_cache(dir: &Path) -> Option<u64> {
    let statistics = fs::read_to_string(dir.join("memory.stat")).ok()?;
    let keys = ["active_anon", "inactive_anon", "unevictable", "kernel", "sock"];
    let bytes: Option<u64> = keys.iter().map(|key| parse_value_of_key(&statistics, key)).sum();
    // This key exists if huge pages count towards the limit.
    Some(bytes? + parse_value_of_key(&statistics, "hugetlb").unwrap_or(0))
}

fn list_cgroups(parent: PathBuf) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

fn is_pod_cgroup(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"pod"))
}

fn read_pressure(dir: &Path, file: &str) -> Option<crate::cgroup_stats::PressureStall> {
    parse_pressure(&fs::read_to_string(dir.join(file)).ok()?)
}

fn read_paging_counters(dir: &Path) -> Option<PagingCounters> {
    let statistics = fs::read_to_string(dir.join("memory.stat")).ok()?;
    let bytes = |key| Some(parse_value_of_key(&statistics, key)? * rustix::param::page_size() as u64);
    let stall = |file| Some(Duration::from_micros(read_pressure(dir, file)?.full.total_micros));
    Some(PagingCounters {
        memory_stall: stall("memory.pressure")?,
        cpu_stall: stall("cpu.pressure")?,
        swapped_in_bytes: bytes("workingset_refault_anon")?,
        reread_bytes: bytes("workingset_refault_file")?,
        limit_events: read_value_of_key(&dir.parent()?.join("memory.events"), "max")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SWAPS: &str = "Filename Type Size Used Priority\n/dev/zram0   partition\t900000\t0\t100\n";
    const PODS_DIR: &str = "sys/fs/cgroup/bramble/kubepods";

    fn format_pressure(percent: u8) -> String {
        ["some", "full"].map(|kind| format!("{kind} avg10={percent} avg60=0 avg300=0 total=0\n")).concat()
    }

    struct FakeMachine(tempfile::TempDir);

    impl FakeMachine {
        fn new() -> Self {
            let machine = Self(tempfile::tempdir().unwrap());
            machine.write("proc/swaps", SWAPS);
            machine.write("sys/block/zram0/mm_stat", "  4000  950  1000 0 0");
            machine.write("sys/block/zram0/backing_dev", "none\n");
            machine.write("sys/fs/cgroup/memory.reclaim", "");
            machine.write("sys/fs/cgroup/memory.pressure", &format_pressure(0));
            machine
        }

        fn write(&self, path: &str, text: &str) {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        /// Adds a pod whose container has 60 MiB in memory, and a limit of 100 MiB.
        fn add_pod(&self, pod: &str, swapped_mib: u64, stall_percent: u8) {
            for (file, text) in [
                ("stat", format!("swapcached 0\ninactive_anon {}\nactive_anon 0\n", 60 << 20)),
                ("swap.current", (swapped_mib << 20).to_string()),
                ("max", (100 << 20).to_string()),
                ("pressure", format_pressure(stall_percent)),
            ] {
                self.write(&format!("{PODS_DIR}/{pod}/c/memory.{file}"), &text);
            }
        }

        fn container_file(&self, pod: &str, file: &str) -> PathBuf {
            self.0.path().join(format!("{PODS_DIR}/{pod}/c/{file}"))
        }

        fn detect(&self) -> Option<MemoryCompressor> {
            MemoryCompressor::detect_below(self.0.path(), "/bramble", "/kubepods").ok()
        }
    }

    #[test]
    fn compression_needs_swap_that_reaches_no_disk() {
        assert!(FakeMachine::new().detect().is_some());
        for (path, text) in [
            ("proc/swaps", "Filename Type Size Used Priority\n"),
            ("proc/swaps", &format!("{SWAPS}/var/swap file 1000 0 -2\n")),
            ("proc/swaps", &format!("{SWAPS}/dev/mmcblk0p3 partition 1000 0 -2\n")),
            ("sys/block/zram0/backing_dev", "/dev/loop0\n"),
            ("sys/block/zram0/mm_stat", ""),
            ("sys/fs/cgroup/memory.pressure", ""),
            ("sys/fs/cgroup/memory.max", "1000000\n"),
        ] {
            let machine = FakeMachine::new();
            machine.write(path, text);
            assert!(machine.detect().is_none(), "{path}: {text}");
        }
    }

    #[test]
    fn guaranteed_pods_are_never_compressed_and_stalling_containers_last() {
        let machine = FakeMachine::new();
        let pods = [("pod1", 0), ("burstable/pod2", 0), ("burstable/pod3", 5)];
        for (pod, stall_percent) in pods {
            machine.add_pod(pod, 0, stall_percent);
        }
        let compress = |scope| {
            machine.detect().unwrap().compress(2 * STEP_BYTES, scope);
            pods.map(|(pod, _)| machine.container_file(pod, "memory.reclaim").exists())
        };
        assert_eq!(compress(CompressionScope::IdleContainers), [false, true, false]);
        assert_eq!(compress(CompressionScope::AllPagesOfIdleContainers), [false, true, false]);
        assert_eq!(compress(CompressionScope::AllContainers), [false, true, true]);
        assert_eq!(read_number(&machine.container_file("burstable/pod2", "memory.swap.max")), Some(0));
    }

    #[test]
    fn only_a_backup_gets_the_last_swap_space() {
        let machine = FakeMachine::new();
        machine.add_pod("burstable/pod1", 0, 0);
        machine.write("proc/swaps", &SWAPS.replace("\t0\t", "\t800000\t"));
        let compress = |scope| machine.detect().unwrap().compress(STEP_BYTES, scope);
        assert_eq!(
            [CompressionScope::AllContainers, CompressionScope::AllPagesOfIdleContainers].map(compress),
            [0, STEP_BYTES]
        );
    }

    #[test]
    fn container_without_a_limit_loses_swap_while_the_gain_is_unknown() {
        let (machine, pod) = (FakeMachine::new(), "burstable/pod1");
        machine.add_pod(pod, 0, 0);
        fs::write(machine.container_file(pod, "memory.max"), "max").unwrap();
        let compressor = machine.detect().unwrap();
        for (statistics, swap_limit) in [("unreadable", "0"), ("4000 950 1000", "max")] {
            machine.write("sys/block/zram0/mm_stat", statistics);
            compressor.compress(STEP_BYTES, CompressionScope::AllPagesOfIdleContainers);
            assert_eq!(
                fs::read_to_string(machine.container_file(pod, "memory.swap.max")).unwrap(),
                swap_limit
            );
        }
    }

    #[test]
    fn swap_allowance_is_renewed_until_a_swap_file_appears() {
        let machine = FakeMachine::new();
        machine.add_pod("burstable/pod1", 0, 0);
        let set = |file, bytes: u64| machine.write(&format!("{PODS_DIR}/{file}"), &bytes.to_string());
        let read_limits = || {
            ["memory.max", "memory.swap.max"]
                .map(|file| read_number(&machine.0.path().join(PODS_DIR).join(file)).unwrap() >> 20)
        };
        let compressor = machine.detect().unwrap();
        set("memory.swap.current", 0);
        compressor.limit_growth_of_pods(500 << 20).unwrap();
        assert_eq!(read_limits(), [500, 16]);
        set("memory.swap.current", 16 << 20);
        compressor.compress(STEP_BYTES, CompressionScope::AllContainers);
        assert_eq!(read_limits(), [500, 32]);
        machine.write("proc/swaps", &format!("{SWAPS}/var/swap file 1000 0 -2\n"));
        set("memory.swap.max", 0);
        compressor.limit_growth_of_pods(600 << 20).unwrap();
        assert_eq!(read_limits(), [500, 0]);
    }

    #[test]
    fn compressed_pages_count_towards_the_limit() {
        let machine = FakeMachine::new();
        machine.add_pod("burstable/pod1", 40, 0);
        machine.add_pod("burstable/pod2", 42, 0);
        machine.detect().unwrap().enforce_memory_limits();
        let limit = |pod| read_number(&machine.container_file(pod, "memory.max"));
        assert_eq!((limit("burstable/pod1"), limit("burstable/pod2")), (Some(100 << 20), Some(0)));
    }
}
