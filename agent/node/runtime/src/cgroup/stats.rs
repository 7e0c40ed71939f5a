//! Reads the statistics of a cgroup of either version. A value that the kernel does not provide is `None`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::api::RuntimeError;
use crate::cgroup::{CgroupHierarchy, parse_value_of_key, read_number};
use crate::cgroup_stats::{CgroupStats, CpuThrottling, DiskIo, PressureStall, StallTime, StatsDetail};

/// Instead of `max`, cgroup v1 shows a limit that no machine reaches: nearly 2^43 with a 32-bit kernel.
const V1_MIN_UNLIMITED_BYTES: u64 = 1 << 42;
const BLOCK_DEVICES_DIR: &str = "/sys/dev/block";

impl CgroupHierarchy {
    pub(crate) fn read_stats(&self, path: &str, detail: StatsDetail) -> Result<CgroupStats, RuntimeError> {
        if !self.controller_dir("memory", path).is_some_and(|dir| dir.is_dir()) {
            return Err(RuntimeError::NotFound(format!("cgroup {path}")));
        }
        let files = CgroupFiles { hierarchy: self, path };
        let mut stats = if self.is_v2() { files.read_v2_usage() } else { files.read_v1_usage() };
        if detail == StatsDetail::All {
            stats.processes = files.read("pids", "cgroup.procs").map(|pids| pids.lines().count() as u64);
            stats.threads = files.read_number("pids", "pids.current");
            stats.oom_kills = self.read_oom_kills(path);
            stats.cpu_throttling = files.read_cpu_throttling();
            stats.disk_io = files.read_disk_io();
            stats.cpu_pressure = files.read_pressure("cpu.pressure");
            stats.memory_pressure = files.read_pressure("memory.pressure");
            stats.io_pressure = files.read_pressure("io.pressure");
        }
        Ok(stats)
    }
}

/// The files of one cgroup in all hierarchies.
struct CgroupFiles<'a> {
    hierarchy: &'a CgroupHierarchy,
    path: &'a str,
}

impl CgroupFiles<'_> {
    fn file_path(&self, controller: &str, file: &str) -> Option<PathBuf> {
        Some(self.hierarchy.controller_dir(controller, self.path)?.join(file))
    }

    fn read(&self, controller: &str, file: &str) -> Option<String> {
        fs::read_to_string(self.file_path(controller, file)?).ok()
    }

    fn read_number(&self, controller: &str, file: &str) -> Option<u64> {
        read_number(&self.file_path(controller, file)?)
    }

    fn read_v2_usage(&self) -> CgroupStats {
        let memory = self.read("memory", "memory.stat").unwrap_or_default();
        let value = |key| parse_value_of_key(&memory, key);
        // The root cgroup has no file `memory.current`.
        let usage =
            self.read_number("memory", "memory.current").or_else(|| Some(value("anon")? + value("file")?));
        let cpu = self.read("cpu", "cpu.stat").unwrap_or_default();
        CgroupStats {
            cpu_nanos: parse_value_of_key(&cpu, "usage_usec").map(|micros| micros * 1000),
            memory_usage_bytes: usage,
            working_set_bytes: working_set(usage, value("inactive_file")),
            anonymous_memory_bytes: value("anon"),
            page_cache_bytes: value("file"),
            swap_bytes: self.read_number("memory", "memory.swap.current"),
            memory_limit_bytes: self.read_number("memory", "memory.max"),
            page_faults: value("pgfault"),
            major_page_faults: value("pgmajfault"),
            ..CgroupStats::default()
        }
    }

    fn read_v1_usage(&self) -> CgroupStats {
        let memory = self.read("memory", "memory.stat").unwrap_or_default();
        let value = |key| parse_value_of_key(&memory, key);
        let usage = self.read_number("memory", "memory.usage_in_bytes");
        let limit = self.read_number("memory", "memory.limit_in_bytes");
        CgroupStats {
            cpu_nanos: self.read_number("cpuacct", "cpuacct.usage"),
            memory_usage_bytes: usage,
            working_set_bytes: working_set(usage, value("total_inactive_file")),
            anonymous_memory_bytes: value("total_rss"),
            page_cache_bytes: value("total_cache"),
            swap_bytes: value("total_swap"),
            memory_limit_bytes: limit.filter(|limit| *limit < V1_MIN_UNLIMITED_BYTES),
            page_faults: value("total_pgfault"),
            major_page_faults: value("total_pgmajfault"),
            ..CgroupStats::default()
        }
    }

    /// Returns `None` without a quota, which the kernel shows as `max` or -1.
    fn read_cpu_throttling(&self) -> Option<CpuThrottling> {
        let (quota_micros, period_micros) = if self.hierarchy.is_v2() {
            let limit = self.read("cpu", "cpu.max")?;
            let (quota, period) = limit.trim().split_once(' ')?;
            (quota.parse().ok()?, period.parse().ok()?)
        } else {
            (self.read_number("cpu", "cpu.cfs_quota_us")?, self.read_number("cpu", "cpu.cfs_period_us")?)
        };
        let text = self.read("cpu", "cpu.stat")?;
        let value = |key| parse_value_of_key(&text, key);
        Some(CpuThrottling {
            quota_micros,
            period_micros,
            periods: value("nr_periods")?,
            throttled_periods: value("nr_throttled")?,
            throttled_nanos: value("throttled_time").or_else(|| Some(value("throttled_usec")? * 1000))?,
        })
    }

    fn read_disk_io(&self) -> Vec<DiskIo> {
        let mut disks = if self.hierarchy.is_v2() {
            parse_v2_disk_io(&self.read("io", "io.stat").unwrap_or_default())
        } else {
            let [bytes, operations] = ["io_service_bytes", "io_serviced"].map(|name| {
                self.read("blkio", &format!("blkio.throttle.{name}_recursive")).unwrap_or_default()
            });
            parse_v1_disk_io(&bytes, &operations)
        };
        disks.retain(|disk| disk.reads > 0 || disk.writes > 0);
        for disk in &mut disks {
            if let Some(path) = find_block_device(&disk.device) {
                disk.device = path;
            }
        }
        // Compressed memory would look like wear of the card.
        disks.retain(|disk| !disk.device.starts_with("/dev/zram"));
        disks
    }

    /// With cgroup v1, this needs a v2 hierarchy beside it.
    fn read_pressure(&self, file: &str) -> Option<PressureStall> {
        parse_pressure(&fs::read_to_string(self.hierarchy.unified_dir(self.path)?.join(file)).ok()?)
    }
}

fn working_set(usage_bytes: Option<u64>, inactive_file_bytes: Option<u64>) -> Option<u64> {
    Some(usage_bytes?.saturating_sub(inactive_file_bytes?))
}

/// Returns the path in `/dev` of the block device with a number such as `179:0`.
pub fn find_block_device(number: &str) -> Option<String> {
    let sysfs_dir = fs::read_link(Path::new(BLOCK_DEVICES_DIR).join(number)).ok()?;
    Some(format!("/dev/{}", sysfs_dir.file_name()?.to_str()?))
}

/// Finds a value in a line with fields of the form `key=value`.
fn parse_field<T: std::str::FromStr>(line: &str, key: &str) -> Option<T> {
    line.split(' ').find_map(|field| field.strip_prefix(key)?.strip_prefix('=')?.parse().ok())
}

fn parse_v2_disk_io(text: &str) -> Vec<DiskIo> {
    let parse_line = |line: &str| {
        // Some kernels omit the end of the line after a device without values.
        let device = line.split(' ').rfind(|field| field.contains(':'))?;
        Some(DiskIo {
            device: device.to_owned(),
            reads: parse_field(line, "rios")?,
            read_bytes: parse_field(line, "rbytes")?,
            writes: parse_field(line, "wios")?,
            written_bytes: parse_field(line, "wbytes")?,
        })
    };
    text.lines().filter_map(parse_line).collect()
}

/// Both files have lines such as `179:0 Write 4096`.
fn parse_v1_disk_io(bytes: &str, operations: &str) -> Vec<DiskIo> {
    let devices: BTreeMap<&str, u64> = operations
        .lines()
        .filter_map(|line| {
            let (device, reads) = line.split_once(" Read ")?;
            Some((device, reads.parse().ok()?))
        })
        .collect();
    let parse_device = |(device, reads): (&str, u64)| {
        let value = |text, direction| parse_value_of_key(text, &format!("{device} {direction}"));
        Some(DiskIo {
            device: device.to_owned(),
            reads,
            read_bytes: value(bytes, "Read")?,
            writes: value(operations, "Write")?,
            written_bytes: value(bytes, "Write")?,
        })
    };
    devices.into_iter().filter_map(parse_device).collect()
}

pub(super) fn parse_pressure(text: &str) -> Option<PressureStall> {
    let parse_line = |kind: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(kind))?;
        Some(StallTime {
            total_micros: parse_field(line, "total")?,
            avg10: parse_field(line, "avg10")?,
            avg60: parse_field(line, "avg60")?,
            avg300: parse_field(line, "avg300")?,
        })
    };
    Some(PressureStall { some: parse_line("some ")?, full: parse_line("full ")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESSURE: &str = "some avg10=1.50 avg60=0.25 avg300=0.00 total=7000\n\
                            full avg10=0.50 avg60=0.00 avg300=0.00 total=3000\n";

    fn write_files(root: &Path, files: &[(&str, &str)]) {
        for (name, content) in files {
            fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            fs::write(root.join(name), content).unwrap();
        }
    }

    fn v1_hierarchy(root: &Path) -> CgroupHierarchy {
        let controllers = ["cpu", "cpuacct", "memory", "pids", "blkio"];
        let mounts = controllers.map(|name| (vec![name.to_owned()], root.join(name)));
        CgroupHierarchy::V1(mounts.into_iter().chain([(Vec::new(), root.join("unified"))]).collect())
    }

    fn expected_stats() -> CgroupStats {
        CgroupStats {
            cpu_nanos: Some(5_000_000),
            cpu_throttling: Some(CpuThrottling {
                quota_micros: 20_000,
                period_micros: 100_000,
                periods: 10,
                throttled_periods: 4,
                throttled_nanos: 9000,
            }),
            memory_usage_bytes: Some(1000),
            working_set_bytes: Some(700),
            anonymous_memory_bytes: Some(500),
            page_cache_bytes: Some(400),
            swap_bytes: Some(50),
            memory_limit_bytes: Some(4096),
            page_faults: Some(20),
            major_page_faults: Some(2),
            oom_kills: Some(1),
            processes: Some(2),
            threads: Some(7),
            disk_io: vec![DiskIo {
                device: "4000:0".into(),
                reads: 1,
                read_bytes: 512,
                writes: 3,
                written_bytes: 8192,
            }],
            cpu_pressure: None,
            memory_pressure: None,
            io_pressure: Some(PressureStall {
                some: StallTime { total_micros: 7000, avg10: 1.5, avg60: 0.25, avg300: 0.0 },
                full: StallTime { total_micros: 3000, avg10: 0.5, avg60: 0.0, avg300: 0.0 },
            }),
        }
    }

    #[test]
    fn stats_of_cgroup_v2_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let memory = "anon 500\nfile 400\nfile_mapped 9\ninactive_file 300\npgfault 20\npgmajfault 2\n";
        let io = "4000:2 rbytes=0 wbytes=0 rios=0 wios=0 dbytes=0 dios=0\n\
                  4000:1 4000:0 rbytes=512 wbytes=8192 rios=1 wios=3 dbytes=0 dios=0\n4000:3 \n";
        write_files(
            dir.path(),
            &[
                ("memory.stat", memory),
                ("c/cpu.stat", "usage_usec 5000\nnr_periods 10\nnr_throttled 4\nthrottled_usec 9\n"),
                ("c/cpu.max", "20000 100000\n"),
                ("c/memory.current", "1000\n"),
                ("c/memory.stat", memory),
                ("c/memory.swap.current", "50\n"),
                ("c/memory.max", "4096\n"),
                ("c/memory.events", "oom 3\noom_kill 1\noom_group_kill 0\n"),
                ("c/cgroup.procs", "11\n12\n"),
                ("c/pids.current", "7\n"),
                ("c/io.stat", io),
                ("c/io.pressure", PRESSURE),
            ],
        );
        let v2 = CgroupHierarchy::V2(dir.path().to_owned());
        assert_eq!(v2.read_stats("/c", StatsDetail::All), Ok(expected_stats()));
        assert_eq!(v2.read_stats("/c", StatsDetail::CpuAndMemory).unwrap().disk_io, []);
        assert_eq!(v2.read_stats("/", StatsDetail::All).unwrap().memory_usage_bytes, Some(900));
        assert!(v2.read_stats("/removed", StatsDetail::All).is_err());
    }

    #[test]
    fn stats_of_cgroup_v1_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let memory = "rss 1\ntotal_cache 400\ntotal_rss 500\ntotal_swap 50\ntotal_pgfault 20\n\
                      total_pgmajfault 2\ntotal_inactive_file 300\n";
        write_files(
            dir.path(),
            &[
                ("cpuacct/c/cpuacct.usage", "5000000\n"),
                ("cpu/c/cpu.stat", "nr_periods 10\nnr_throttled 4\nthrottled_time 9000\n"),
                ("cpu/c/cpu.cfs_quota_us", "20000\n"),
                ("cpu/c/cpu.cfs_period_us", "100000\n"),
                ("memory/c/memory.usage_in_bytes", "1000\n"),
                ("memory/c/memory.stat", memory),
                ("memory/c/memory.limit_in_bytes", "4096\n"),
                ("memory/c/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n"),
                ("pids/c/cgroup.procs", "11\n12\n"),
                ("pids/c/pids.current", "7\n"),
                (
                    "blkio/c/blkio.throttle.io_service_bytes_recursive",
                    "4000:0 Read 512\n4000:0 Write 8192\n4000:0 Total 8704\nTotal 8704\n",
                ),
                (
                    "blkio/c/blkio.throttle.io_serviced_recursive",
                    "4000:0 Read 1\n4000:0 Write 3\n4000:0 Total 4\nTotal 4\n",
                ),
                ("unified/c/io.pressure", PRESSURE),
            ],
        );
        assert_eq!(v1_hierarchy(dir.path()).read_stats("/c", StatsDetail::All), Ok(expected_stats()));
    }

    #[test]
    fn missing_files_and_limits_are_unknown() {
        let dir = tempfile::tempdir().unwrap();
        let cpu = "nr_periods 0\nnr_throttled 0\nthrottled_time 0\n";
        write_files(
            dir.path(),
            &[
                ("c/cpu.max", "max 100000\n"),
                ("c/cpu.stat", cpu),
                ("c/memory.max", "max\n"),
                ("cpu/c/cpu.cfs_quota_us", "-1\n"),
                ("cpu/c/cpu.cfs_period_us", "100000\n"),
                ("cpu/c/cpu.stat", cpu),
                ("memory/c/memory.limit_in_bytes", "8796093018112\n"),
                ("blkio/c/blkio.throttle.io_serviced_recursive", "Total 0\n"),
            ],
        );
        for hierarchy in [CgroupHierarchy::V2(dir.path().to_owned()), v1_hierarchy(dir.path())] {
            assert_eq!(hierarchy.read_stats("/c", StatsDetail::All), Ok(CgroupStats::default()));
        }
    }
}
