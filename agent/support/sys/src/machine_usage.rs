//! The machine's memory and CPU time, from `/proc/meminfo` and `/proc/stat`.

use std::path::Path;

use procfs::{FromRead, FromReadSI, KernelStats, Meminfo};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineMemory {
    pub total_bytes: u64,
    /// Includes the page cache that the kernel can reclaim. `None` if the kernel does not report it.
    pub available_bytes: Option<u64>,
}

impl MachineMemory {
    /// Reads `meminfo` in the mount point of procfs. `None` if the file is missing or invalid.
    pub fn read(proc_dir: &Path) -> Option<Self> {
        let meminfo = Meminfo::from_file(proc_dir.join("meminfo")).ok()?;
        Some(Self { total_bytes: meminfo.mem_total, available_bytes: meminfo.mem_available })
    }
}

/// The time of all CPUs since the boot, in hundredths of a second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CpuTicks {
    /// The time in which a CPU was neither idle nor waiting for I/O.
    pub busy: u64,
    pub total: u64,
}

impl CpuTicks {
    /// Reads `stat` in the mount point of procfs. `None` if the file is missing or invalid.
    pub fn read(proc_dir: &Path) -> Option<Self> {
        let time = KernelStats::from_file(proc_dir.join("stat"), procfs::current_system_info()).ok()?.total;
        // The time of guests is part of `user` and `nice`.
        let other_work: u64 = [time.irq, time.softirq, time.steal].into_iter().flatten().sum();
        let busy = time.user + time.nice + time.system + other_work;
        Some(Self { busy, total: busy + time.idle + time.iowait.unwrap_or(0) })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn memory_and_cpu_time_are_parsed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!((MachineMemory::read(dir.path()), CpuTicks::read(dir.path())), (None, None));

        let other_fields = "MemFree Buffers Cached SwapCached Active Inactive SwapTotal SwapFree Dirty Writeback \
                            Mapped Slab Committed_AS VmallocTotal VmallocUsed VmallocChunk";
        let mut meminfo = "MemTotal:         948304 kB\nMemAvailable:     474152 kB\n".to_owned();
        meminfo.extend(other_fields.split(' ').map(|name| format!("{name}: 100 kB\n")));
        fs::write(dir.path().join("meminfo"), meminfo).unwrap();
        let memory = MachineMemory { total_bytes: 948_304 * 1024, available_bytes: Some(474_152 * 1024) };
        assert_eq!(MachineMemory::read(dir.path()), Some(memory));

        let stat =
            "cpu  10 1 5 100 20 0 2 2 7 0\ncpu0 10 1 5 100 20 0 2 2 7 0\nctxt 1\nbtime 1\nprocesses 1\n";
        fs::write(dir.path().join("stat"), stat).unwrap();
        assert_eq!(CpuTicks::read(dir.path()), Some(CpuTicks { busy: 20, total: 140 }));
    }

    #[test]
    fn files_of_the_running_kernel_are_understood() {
        assert!(MachineMemory::read(Path::new("/proc")).unwrap().total_bytes > 0);
        assert!(CpuTicks::read(Path::new("/proc")).unwrap().total > 0);
    }
}
