//! The statistics of a cgroup, for metrics.

/// Which statistics are read. Each further one costs a file for each cgroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatsDetail {
    /// CPU time, the amounts of memory and swap, and page faults.
    CpuAndMemory,
    All,
}

/// What a cgroup and those below it have used since its creation. `None` means that the value is unknown.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CgroupStats {
    pub cpu_nanos: Option<u64>,
    /// `None` if the cgroup has no CPU quota.
    pub cpu_throttling: Option<CpuThrottling>,
    /// All memory, including the page cache.
    pub memory_usage_bytes: Option<u64>,
    /// All memory except inactive file pages.
    pub working_set_bytes: Option<u64>,
    pub anonymous_memory_bytes: Option<u64>,
    pub page_cache_bytes: Option<u64>,
    pub swap_bytes: Option<u64>,
    /// `None` if the cgroup has no limit.
    pub memory_limit_bytes: Option<u64>,
    pub page_faults: Option<u64>,
    pub major_page_faults: Option<u64>,
    /// Processes that the OOM killer has ended. Cgroup v1 does not include the cgroups below.
    pub oom_kills: Option<u64>,
    /// Does not include the cgroups below.
    pub processes: Option<u64>,
    pub threads: Option<u64>,
    /// The disks that the cgroup has used. Cgroup v1 does not attribute the write-back of the page cache to a cgroup.
    pub disk_io: Vec<DiskIo>,
    pub cpu_pressure: Option<PressureStall>,
    pub memory_pressure: Option<PressureStall>,
    pub io_pressure: Option<PressureStall>,
}

/// A CPU quota, and how much it has slowed a cgroup down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuThrottling {
    pub quota_micros: u64,
    pub period_micros: u64,
    /// Periods in which the cgroup has run.
    pub periods: u64,
    pub throttled_periods: u64,
    pub throttled_nanos: u64,
}

/// The requests of a cgroup to one disk. They include those to its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskIo {
    /// The path in `/dev`, or `MAJOR:MINOR` if the path is unknown.
    pub device: String,
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
}

/// The kernel's pressure stall information (PSI) about one resource.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PressureStall {
    /// At least one task waited for the resource.
    pub some: StallTime,
    /// All tasks that were not idle waited for the resource.
    pub full: StallTime,
}

/// How long tasks have waited: in total, and in percent of the last 10, 60 and 300 seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StallTime {
    pub total_micros: u64,
    pub avg10: f64,
    pub avg60: f64,
    pub avg300: f64,
}
