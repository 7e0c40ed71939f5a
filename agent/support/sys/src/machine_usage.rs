//! The machine's memory, CPU time and network traffic, from `/proc/meminfo`, `/proc/stat` and `/proc/net/dev`.

use std::path::Path;

use procfs::net::InterfaceDeviceStatus;
use procfs::{FromRead, FromReadSI, KernelStats, Meminfo};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineMemory {
    pub total_bytes: u64,
    /// Includes the page cache that the kernel can reclaim. `None` if the kernel does not report it.
    pub available_bytes: Option<u64>,
    pub total_swap_bytes: u64,
    pub free_swap_bytes: u64,
}

impl MachineMemory {
    /// Reads `meminfo` in the mount point of procfs. `None` if the file is missing or invalid.
    pub fn read(proc_dir: &Path) -> Option<Self> {
        let meminfo = Meminfo::from_file(proc_dir.join("meminfo")).ok()?;
        Some(Self {
            total_bytes: meminfo.mem_total,
            available_bytes: meminfo.mem_available,
            total_swap_bytes: meminfo.swap_total,
            free_swap_bytes: meminfo.swap_free,
        })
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficCounters {
    pub bytes: u64,
    pub packets: u64,
    pub errors: u64,
    pub dropped_packets: u64,
}

/// The traffic of a network interface since it was created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceStats {
    pub name: String,
    pub received: TrafficCounters,
    pub transmitted: TrafficCounters,
}

impl InterfaceStats {
    /// Reads all interfaces except the loopback interface, sorted by name. `proc_dir` is the mount point of procfs, or
    /// `/proc/PID` for the network namespace of a process. `None` if its `net/dev` is missing or invalid.
    pub fn read_all(proc_dir: &Path) -> Option<Vec<Self>> {
        let devices = InterfaceDeviceStatus::from_file(proc_dir.join("net/dev")).ok()?.0.into_values();
        let interfaces = devices.filter(|device| device.name != "lo").map(|device| Self {
            name: device.name,
            received: TrafficCounters {
                bytes: device.recv_bytes,
                packets: device.recv_packets,
                errors: device.recv_errs,
                dropped_packets: device.recv_drop,
            },
            transmitted: TrafficCounters {
                bytes: device.sent_bytes,
                packets: device.sent_packets,
                errors: device.sent_errs,
                dropped_packets: device.sent_drop,
            },
        });
        let mut interfaces: Vec<Self> = interfaces.collect();
        interfaces.sort_by(|a, b| a.name.cmp(&b.name));
        Some(interfaces)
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

        let other_fields = "MemFree Buffers Cached SwapCached Active Inactive Dirty Writeback \
                            Mapped Slab Committed_AS VmallocTotal VmallocUsed VmallocChunk";
        let mut meminfo =
            "MemTotal:         948304 kB\nMemAvailable:     474152 kB\nSwapTotal: 8 kB\nSwapFree: 2 kB\n"
                .to_owned();
        meminfo.extend(other_fields.split(' ').map(|name| format!("{name}: 100 kB\n")));
        fs::write(dir.path().join("meminfo"), meminfo).unwrap();
        let memory = MachineMemory {
            total_bytes: 948_304 * 1024,
            available_bytes: Some(474_152 * 1024),
            total_swap_bytes: 8192,
            free_swap_bytes: 2048,
        };
        assert_eq!(MachineMemory::read(dir.path()), Some(memory));

        let stat =
            "cpu  10 1 5 100 20 0 2 2 7 0\ncpu0 10 1 5 100 20 0 2 2 7 0\nctxt 1\nbtime 1\nprocesses 1\n";
        fs::write(dir.path().join("stat"), stat).unwrap();
        assert_eq!(CpuTicks::read(dir.path()), Some(CpuTicks { busy: 20, total: 140 }));
    }

    #[test]
    fn interface_counters_are_parsed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(InterfaceStats::read_all(dir.path()), None);

        let lines = [
            "Inter-|   Receive",
            " face |bytes    packets",
            "    lo: 500 1 0 0 0 0 0 0 500 1 0 0 0 0 0 0",
            "  eth0: 1296 16 1 2 0 0 0 3 4096 17 5 6 0 0 0 0",
        ];
        fs::create_dir(dir.path().join("net")).unwrap();
        fs::write(dir.path().join("net/dev"), lines.join("\n")).unwrap();
        let expected = InterfaceStats {
            name: "eth0".into(),
            received: TrafficCounters { bytes: 1296, packets: 16, errors: 1, dropped_packets: 2 },
            transmitted: TrafficCounters { bytes: 4096, packets: 17, errors: 5, dropped_packets: 6 },
        };
        assert_eq!(InterfaceStats::read_all(dir.path()), Some(vec![expected]));
    }

    #[test]
    fn files_of_the_running_kernel_are_understood() {
        assert!(MachineMemory::read(Path::new("/proc")).unwrap().total_bytes > 0);
        assert!(CpuTicks::read(Path::new("/proc")).unwrap().total > 0);
        assert!(InterfaceStats::read_all(Path::new("/proc/self")).is_some());
    }
}
