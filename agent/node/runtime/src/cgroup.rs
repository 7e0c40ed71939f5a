//! Reads, changes and removes cgroups of both versions. libcontainer's statistics are not used because they
//! fail if a single file is missing.

pub(crate) mod background;
pub(crate) mod compression;
pub(crate) mod device_filter;
pub(crate) mod freezer;
pub(crate) mod node_resources;
pub(crate) mod service_connections;
pub(crate) mod stats;
pub(crate) mod zram;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::api::{CgroupUsage, LinuxContainerResources, RuntimeError};

pub(crate) const CGROUP_MOUNT_POINT: &str = "/sys/fs/cgroup";
const MOUNTINFO_PATH: &str = "/proc/self/mountinfo";
const CGROUP2_SUPER_MAGIC: u64 = 0x6367_7270;
/// Controllers that containers need.
const REQUIRED_V1_CONTROLLERS: &[&str] = &["cpu", "cpuacct", "memory", "pids", "devices"];
const REQUIRED_V2_CONTROLLERS: &[&str] = &["cpu", "memory", "pids"];
/// The controllers whose limits also apply to cgroups above those of containers.
const LIMITING_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// Only privileged containers see these hierarchies. Docker needs a mount for each line of `/proc/self/cgroup`.
const PRIVILEGED_V1_CONTROLLERS: [&str; 10] = [
    "blkio",
    "devices",
    "freezer",
    "hugetlb",
    "misc",
    "name=systemd",
    "net_cls",
    "net_prio",
    "perf_event",
    "rdma",
];
/// The period of CPU quotas in microseconds. This is the kernel's default.
pub(crate) const CPU_PERIOD_MICROSECONDS: i64 = 100_000;
/// Written together with the memory limit of a container or pod: disables swap.
pub(crate) const V2_SWAP_SETTING: (&str, &str) = ("memory.swap.max", "0");
/// Disables swap on cgroup v1, where new cgroups inherit the setting. The kernel ignores it when the whole machine is out of
/// memory.
const V1_SWAP_SETTING: (&str, &str) = ("memory.swappiness", "0");
/// Makes the OOM killer end a whole container, as upstream's kubelet does. A container that leaks processes would otherwise
/// replace each killed process, and keep the node out of memory.
pub(crate) const V2_OOM_GROUP_SETTING: (&str, &str) = ("memory.oom.group", "1");
/// How often `kill_all_processes` sends SIGKILL before it reports an error.
const MAX_KILL_ATTEMPTS: usize = 200;

/// Keeps memory compression from overwriting the limits that all pods have just got because of a new swap file.
static PARENT_LIMITS_LOCK: Mutex<()> = Mutex::new(());

/// The controller, name and content of a file in a cgroup.
type CgroupSetting = (&'static str, &'static str, String);

/// The mount points of the node's cgroup hierarchies.
#[derive(Clone, Debug)]
pub(crate) enum CgroupHierarchy {
    /// The controllers and the mount point of each hierarchy. A v2 hierarchy beside them has no controllers here.
    V1(Vec<(Vec<String>, PathBuf)>),
    /// The mount point of the single hierarchy.
    V2(PathBuf),
}

impl CgroupHierarchy {
    pub(crate) fn detect() -> io::Result<Self> {
        // libcontainer uses the same check to choose the cgroup version.
        let is_unified = rustix::fs::statfs(CGROUP_MOUNT_POINT)?.f_type as u64 == CGROUP2_SUPER_MAGIC;
        Ok(if is_unified {
            Self::V2(CGROUP_MOUNT_POINT.into())
        } else {
            Self::from_v1_mounts(&fs::read_to_string(MOUNTINFO_PATH)?)
        })
    }

    /// Finds the cgroup v1 hierarchies in the content of a mountinfo file, and a v2 hierarchy beside them.
    fn from_v1_mounts(mounts: &str) -> Self {
        let hierarchies = sys::parse_mountinfo(mounts).filter_map(|mount| match mount.file_system_type {
            "cgroup" => {
                Some((mount.superblock_options.split(',').map(str::to_owned).collect(), mount.mount_point))
            }
            // Inside a container, it can be read-only.
            "cgroup2" if !mount.is_read_only() => Some((Vec::new(), mount.mount_point)),
            _ => None,
        });
        Self::V1(hierarchies.collect())
    }

    pub(crate) fn is_v2(&self) -> bool {
        matches!(self, Self::V2(_))
    }

    pub(crate) fn controller_dir(&self, controller: &str, path: &str) -> Option<PathBuf> {
        let relative_path = path.trim_start_matches('/');
        match self {
            Self::V2(root) => Some(root.join(relative_path)),
            Self::V1(mounts) => {
                let (_, root) = mounts.iter().find(|(options, _)| options.iter().any(|o| o == controller))?;
                Some(root.join(relative_path))
            }
        }
    }

    /// Returns the directories of a cgroup of version 1 that its container sees, by controller. The Java virtual machine
    /// ignores all limits unless it finds the first four.
    pub(crate) fn visible_v1_cgroups(&self, path: &str, is_privileged: bool) -> Vec<(&'static str, PathBuf)> {
        let privileged_controllers = PRIVILEGED_V1_CONTROLLERS.into_iter().filter(|_| is_privileged);
        let controllers = ["cpu", "cpuacct", "cpuset", "memory", "pids"]
            .into_iter()
            .chain(privileged_controllers)
            .filter(|_| !self.is_v2());
        controllers
            .filter_map(|name| Some((name.trim_start_matches("name="), self.controller_dir(name, path)?)))
            .collect()
    }

    /// Returns the directory of a cgroup in the v2 hierarchy, which can also exist beside those of version 1.
    pub(crate) fn unified_dir(&self, path: &str) -> Option<PathBuf> {
        let root = match self {
            Self::V2(root) => root,
            Self::V1(mounts) => &mounts.iter().find(|(controllers, _)| controllers.is_empty())?.1,
        };
        Some(root.join(path.trim_start_matches('/')))
    }

    /// Returns the directories of one cgroup in all hierarchies.
    fn cgroup_dirs(&self, path: &str) -> Vec<PathBuf> {
        let relative_path = path.trim_start_matches('/');
        match self {
            Self::V2(root) => vec![root.join(relative_path)],
            Self::V1(mounts) => mounts.iter().map(|(_, root)| root.join(relative_path)).collect(),
        }
    }

    /// Returns how often the OOM killer killed a process in a cgroup.
    pub(crate) fn count_oom_kills(&self, path: &str) -> u64 {
        self.read_oom_kills(path).unwrap_or(0)
    }

    fn read_oom_kills(&self, path: &str) -> Option<u64> {
        let file = if self.is_v2() { "memory.events" } else { "memory.oom_control" };
        read_value_of_key(&self.controller_dir("memory", path)?.join(file), "oom_kill")
    }

    pub(crate) fn read_usage(&self, path: &str) -> Result<CgroupUsage, RuntimeError> {
        let not_found_error = || RuntimeError::NotFound(format!("cgroup {path}"));
        let dir = |controller| self.controller_dir(controller, path).filter(|d| d.is_dir());
        let (memory_usage, memory_dir, names, cpu) = if self.is_v2() {
            let dir = dir("").ok_or_else(not_found_error)?;
            let memory_usage = read_number(&dir.join("memory.current"));
            let cpu = read_value_of_key(&dir.join("cpu.stat"), "usage_usec").map(|us| us * 1000);
            (memory_usage, dir, ["inactive_file", "active_file"], cpu)
        } else {
            let memory_dir = dir("memory").ok_or_else(not_found_error)?;
            let memory_usage = read_number(&memory_dir.join("memory.usage_in_bytes"));
            let cpu = dir("cpuacct").and_then(|d| read_number(&d.join("cpuacct.usage")));
            let names = ["total_inactive_file", "total_active_file"];
            (memory_usage, memory_dir, names, cpu)
        };
        let statistics = fs::read_to_string(memory_dir.join("memory.stat")).unwrap_or_default();
        let [inactive_file_bytes, active_file_bytes] =
            names.map(|name| parse_value_of_key(&statistics, name).unwrap_or(0));
        let swap_bytes = self.is_v2().then(|| read_number(&memory_dir.join("memory.swap.current")));
        let swap_bytes = swap_bytes.flatten().unwrap_or(0);
        Ok(CgroupUsage {
            cpu_nanos: cpu.unwrap_or(0),
            working_set_bytes: memory_usage.unwrap_or(0).saturating_sub(inactive_file_bytes),
            active_file_bytes,
            swapped_bytes: swap_bytes
                .saturating_sub(parse_value_of_key(&statistics, "swapcached").unwrap_or(0)),
            pids: self.count_processes(path),
        })
    }

    fn count_processes(&self, path: &str) -> u64 {
        self.controller_dir("pids", path).and_then(|d| read_number(&d.join("pids.current"))).unwrap_or(0)
    }

    /// Changes the limits of a container's cgroup.
    pub(crate) fn update_container(
        &self,
        path: &str,
        resources: &LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        let mut settings = self.resource_settings(resources);
        if self.is_v2() {
            let (file, value) = V2_OOM_GROUP_SETTING;
            settings.push(("memory", file, value.to_owned()));
        }
        let usage = self.read_usage(path)?;
        check_memory_limit(resources, usage.working_set_bytes + usage.swapped_bytes)?;
        self.write_settings(path, settings)
    }

    /// Changes the limits of a cgroup that contains other cgroups, and creates it if it does not exist.
    pub(crate) fn update_parent_cgroup(
        &self,
        path: &str,
        resources: &LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        self.create_parent_cgroup(path)
            .map_err(|e| RuntimeError::NodeFailure(format!("create cgroup {path}: {e}")))?;
        let _lock = PARENT_LIMITS_LOCK.lock();
        // Swap has to end even if the new memory limit is refused.
        let (swap_settings, other_settings) = self
            .resource_settings(resources)
            .into_iter()
            .partition(|(_, file, _)| *file == V2_SWAP_SETTING.0);
        self.write_settings(path, swap_settings)?;
        check_memory_limit(resources, self.read_usage(path)?.working_set_bytes)?;
        self.write_settings(path, other_settings)
    }

    fn create_parent_cgroup(&self, path: &str) -> io::Result<()> {
        let Self::V2(root) = self else {
            let mut dirs = LIMITING_CONTROLLERS.iter().filter_map(|name| self.controller_dir(name, path));
            return dirs.try_for_each(fs::create_dir_all);
        };
        let mut dir = root.clone();
        for part in path.split('/').filter(|part| !part.is_empty()) {
            // Without its controllers, a cgroup has no files for limits. Writing those then reports the error.
            for name in LIMITING_CONTROLLERS {
                let _ = fs::write(dir.join("cgroup.subtree_control"), format!("+{name}"));
            }
            dir.push(part);
            fs::create_dir_all(&dir)?;
        }
        Ok(())
    }

    fn write_settings(&self, path: &str, settings: Vec<CgroupSetting>) -> Result<(), RuntimeError> {
        for (controller, file, value) in settings {
            let dir = self.controller_dir(controller, path);
            let file = dir.ok_or_else(|| RuntimeError::NotFound(format!("cgroup {path}")))?.join(file);
            if (file.ends_with(V2_SWAP_SETTING.0) || file.ends_with(V1_SWAP_SETTING.0)) && !file.exists() {
                // The kernel does not account for swap.
                continue;
            }
            fs::write(&file, value)
                .map_err(|e| RuntimeError::NodeFailure(format!("{}: {e}", file.display())))?;
        }
        Ok(())
    }

    /// Returns the files to write for these resources.
    fn resource_settings(&self, resources: &LinuxContainerResources) -> Vec<CgroupSetting> {
        let format_limit = |limit: Option<i64>, no_limit_text: &str| {
            limit.map_or_else(|| no_limit_text.to_owned(), |l| l.to_string())
        };
        let shares = resources.cpu_shares.map(clamp_cpu_shares);
        let (weight, mut settings) = if self.is_v2() {
            let quota = format!("{} {CPU_PERIOD_MICROSECONDS}", format_limit(resources.cpu_quota, "max"));
            let memory = format_limit(resources.memory_limit, "max");
            let weight = shares.map(|shares| ("cpu", "cpu.weight", cpu_shares_to_weight(shares).to_string()));
            let mut settings = vec![("cpu", "cpu.max", quota), ("memory", "memory.max", memory)];
            if resources.memory_limit.is_some() {
                let swap = if resources.allow_swap { "max" } else { V2_SWAP_SETTING.1 };
                settings.push(("memory", V2_SWAP_SETTING.0, swap.to_owned()));
            }
            (weight, settings)
        } else {
            let memory = format_limit(resources.memory_limit, "-1");
            let quota = format_limit(resources.cpu_quota, "-1");
            let shares = shares.map(|shares| ("cpu", "cpu.shares", shares.to_string()));
            let mut settings =
                vec![("cpu", "cpu.cfs_quota_us", quota), ("memory", "memory.limit_in_bytes", memory)];
            if resources.memory_limit.is_some() && !resources.allow_swap {
                settings.push(("memory", V1_SWAP_SETTING.0, V1_SWAP_SETTING.1.to_owned()));
            }
            (shares, settings)
        };
        settings.retain(|(controller, ..)| !resources.keeps_memory_limits || *controller != "memory");
        settings.extend(weight);
        settings.extend(resources.pids_limit.map(|limit| ("pids", "pids.max", limit.to_string())));
        settings
    }

    /// With version 1, the list also has the other options of the mounts.
    pub(crate) fn list_controllers(&self) -> io::Result<BTreeSet<String>> {
        Ok(match self {
            Self::V1(mounts) => mounts.iter().flat_map(|(options, _)| options.clone()).collect(),
            Self::V2(root) => {
                let text = fs::read_to_string(root.join("cgroup.controllers"))?;
                text.split_whitespace().map(str::to_owned).collect()
            }
        })
    }

    /// Kills all processes in a cgroup and below it, and waits until they have ended.
    pub(crate) fn kill_all_processes(&self, path: &str) -> io::Result<()> {
        for _ in 0..MAX_KILL_ATTEMPTS {
            let mut has_processes = false;
            for dir in self.cgroup_dirs(path) {
                for pid in list_processes(&dir) {
                    has_processes = true;
                    if let Some(pid) = rustix::process::Pid::from_raw(pid) {
                        // An error means that the process has ended in the meantime.
                        let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
                    }
                }
            }
            if !has_processes {
                return Ok(());
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        Err(io::Error::other(format!("processes in cgroup {path} still run after SIGKILL")))
    }

    /// Removes a cgroup and those below it from all hierarchies. Succeeds if it does not exist.
    pub(crate) fn remove_cgroup(&self, path: &str) -> io::Result<()> {
        if path.split('/').any(|part| part == "..") || path.trim_matches('/').is_empty() {
            return Err(io::Error::other(format!("cannot remove cgroup {path:?}: invalid path")));
        }
        self.cgroup_dirs(path).iter().try_for_each(|dir| remove_cgroup_tree(dir))
    }
}

/// Refuses a memory limit that would kill processes at once.
fn check_memory_limit(resources: &LinuxContainerResources, used_bytes: u64) -> Result<(), RuntimeError> {
    match resources.memory_limit {
        Some(limit) if i128::from(limit) < i128::from(used_bytes) => Err(RuntimeError::NodeFailure(format!(
            "attempting to set memory limit ({limit}) below current usage ({used_bytes})"
        ))),
        _ => Ok(()),
    }
}

/// Limits CPU shares to the range that the kernel accepts.
pub(crate) fn clamp_cpu_shares(shares: u64) -> u64 {
    shares.clamp(2, 262_144)
}

/// Converts CPU shares to `cpu.weight` of cgroup v2, which ranges from 1 to 10000.
pub(crate) fn cpu_shares_to_weight(shares: u64) -> u64 {
    1 + (shares - 2) * 9999 / 262_142
}

fn remove_cgroup_tree(dir: &Path) -> io::Result<()> {
    let Some(entries) = sys::ignore_missing(fs::read_dir(dir))? else { return Ok(()) };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_cgroup_tree(&entry.path())?;
        }
    }
    match fs::remove_dir(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(io::Error::other(format!("{}: {e}", dir.display())))
        }
        _ => Ok(()),
    }
}

fn list_processes(dir: &Path) -> Vec<i32> {
    let mut pids: Vec<i32> = fs::read_to_string(dir.join("cgroup.procs"))
        .map(|text| text.lines().filter_map(|l| l.parse().ok()).collect())
        .unwrap_or_default();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|t| t.is_dir()) {
            pids.extend(list_processes(&entry.path()));
        }
    }
    pids
}

pub(crate) fn read_number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Reads a value from a file with lines of the form `key number`.
fn read_value_of_key(path: &Path, key: &str) -> Option<u64> {
    parse_value_of_key(&fs::read_to_string(path).ok()?, key)
}

fn parse_value_of_key(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.trim().parse().ok())
}

/// Checks that the node can run containers, and creates the root cgroup. Errors say what is missing and how
/// to fix it.
pub fn run_preflight_checks(cgroup_root: &str) -> Result<(), RuntimeError> {
    let node_error = |message: String| RuntimeError::NodeFailure(message);
    let has_overlayfs = || -> Result<bool, RuntimeError> {
        let file_systems = fs::read_to_string("/proc/filesystems");
        let file_systems = file_systems.map_err(|e| node_error(format!("/proc/filesystems: {e}")))?;
        Ok(file_systems.lines().any(|l| l.trim_start_matches("nodev").trim() == "overlay"))
    };
    if !has_overlayfs()? {
        // Debian builds overlayfs as a module. The systemd unit loads it, but the agent may have been started
        // from a terminal.
        load_kernel_module("overlay");
    }
    if !has_overlayfs()? {
        return Err(node_error(
            "the kernel has no overlayfs: `modprobe overlay`, or use a kernel with CONFIG_OVERLAY_FS".into(),
        ));
    }
    let hierarchy = CgroupHierarchy::detect().map_err(|e| node_error(format!("{MOUNTINFO_PATH}: {e}")))?;
    let controllers = hierarchy
        .list_controllers()
        .map_err(|e| node_error(format!("read cgroup.controllers: {e}; is cgroup2 mounted?")))?;
    let required_controllers =
        if hierarchy.is_v2() { REQUIRED_V2_CONTROLLERS } else { REQUIRED_V1_CONTROLLERS };
    let missing_controllers: Vec<&str> =
        required_controllers.iter().copied().filter(|name| !controllers.contains(*name)).collect();
    if !missing_controllers.is_empty() {
        let cmdline = fs::read_to_string("/proc/cmdline").unwrap_or_default();
        return Err(node_error(missing_controllers_message(&missing_controllers, &cmdline)));
    }
    for dir in hierarchy.cgroup_dirs(cgroup_root) {
        fs::create_dir_all(&dir).map_err(|e| node_error(format!("create cgroup {}: {e}", dir.display())))?;
    }
    Ok(())
}

/// Loads a kernel module. Errors are ignored, because the caller checks afterwards what the kernel supports.
fn load_kernel_module(name: &str) {
    let _ = std::process::Command::new("/sbin/modprobe").args(["--quiet", name]).status();
}

/// Describes missing cgroup controllers and how to enable them. `cmdline` is the kernel's command line.
fn missing_controllers_message(missing_controllers: &[&str], cmdline: &str) -> String {
    let remedy = if !missing_controllers.contains(&"memory") {
        ""
    } else if cmdline.contains("cgroup_enable=memory") {
        ", although its command line has `cgroup_enable=memory`; use a kernel with CONFIG_MEMCG"
    } else {
        "; add `cgroup_enable=memory cgroup_memory=1` to /boot/firmware/cmdline.txt and reboot"
    };
    format!("the kernel lacks the cgroup controllers {}{remedy}", missing_controllers.join(", "))
}

/// Joins a cgroup path to the root cgroup. The result is absolute, because libcontainer hands relative paths
/// to systemd.
pub(crate) fn join_cgroup_path(root: &str, path: &str) -> String {
    let parts = root.split('/').chain(path.split('/')).filter(|p| !p.is_empty());
    parts.fold(String::new(), |path, part| format!("{path}/{part}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_cgroup_paths_are_absolute() {
        assert_eq!(join_cgroup_path("/bramble", "/kubepods//x/"), "/bramble/kubepods/x");
        assert_eq!(join_cgroup_path("bramble/", "x"), "/bramble/x");
    }

    #[test]
    fn v1_controllers_are_found_in_their_hierarchies() {
        let mounts = "30 21 0:26 / /c/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                      31 21 0:27 / /c/unified rw - cgroup2 cgroup2 rw\n";
        let hierarchy = CgroupHierarchy::from_v1_mounts(mounts);
        assert!(!hierarchy.is_v2());
        assert_eq!(hierarchy.controller_dir("cpuacct", "/a/b"), Some("/c/cpu,cpuacct/a/b".into()));
        assert_eq!(hierarchy.controller_dir("memory", "/a"), None);
        assert_eq!(hierarchy.unified_dir("/a/b"), Some("/c/unified/a/b".into()));
        assert_eq!(hierarchy.cgroup_dirs("/a"), ["/c/cpu,cpuacct/a", "/c/unified/a"].map(PathBuf::from));
        let read_only = CgroupHierarchy::from_v1_mounts(&mounts.replace("unified rw", "unified ro"));
        assert_eq!(read_only.unified_dir("/a/b"), None);
        assert_eq!(
            CgroupHierarchy::V2(CGROUP_MOUNT_POINT.into()).controller_dir("memory", "a"),
            Some("/sys/fs/cgroup/a".into())
        );
    }

    #[test]
    fn resources_are_converted_for_both_cgroup_versions() {
        let limited_resources = LinuxContainerResources {
            cpu_shares: Some(512),
            cpu_quota: Some(50_000),
            memory_limit: Some(1 << 20),
            pids_limit: Some(100),
            ..LinuxContainerResources::default()
        };
        let v2 = CgroupHierarchy::V2(CGROUP_MOUNT_POINT.into());
        let format_settings =
            |hierarchy: &CgroupHierarchy, resources: &LinuxContainerResources| -> Vec<String> {
                let settings = hierarchy.resource_settings(resources).into_iter();
                settings.map(|(_, file, value)| format!("{file}={value}")).collect()
            };
        assert_eq!(
            format_settings(&v2, &limited_resources),
            [
                "cpu.max=50000 100000",
                "memory.max=1048576",
                "memory.swap.max=0",
                "cpu.weight=20",
                "pids.max=100"
            ]
        );
        assert_eq!(
            format_settings(&v2, &LinuxContainerResources::default()),
            ["cpu.max=max 100000", "memory.max=max"]
        );
        let common_limit =
            LinuxContainerResources { memory_limit: Some(4096), allow_swap: true, ..Default::default() };
        assert_eq!(
            format_settings(&v2, &common_limit),
            ["cpu.max=max 100000", "memory.max=4096", "memory.swap.max=max"]
        );
        let adapted_limit = LinuxContainerResources { keeps_memory_limits: true, ..Default::default() };
        assert_eq!(format_settings(&v2, &adapted_limit), ["cpu.max=max 100000"]);
        let v1 = CgroupHierarchy::V1(Vec::new());
        assert_eq!(
            format_settings(&v1, &common_limit),
            ["cpu.cfs_quota_us=-1", "memory.limit_in_bytes=4096"]
        );
        let expected = [
            "cpu.cfs_quota_us=50000",
            "memory.limit_in_bytes=1048576",
            "memory.swappiness=0",
            "cpu.shares=512",
            "pids.max=100",
        ];
        assert_eq!(format_settings(&v1, &limited_resources), expected);
    }

    #[test]
    fn oom_killer_ends_whole_containers_but_not_all_pods() {
        let dir = tempfile::tempdir().unwrap();
        let v2 = CgroupHierarchy::V2(dir.path().to_owned());
        let resources = LinuxContainerResources { memory_limit: Some(1 << 20), ..Default::default() };
        v2.update_parent_cgroup("/bramble/kubepods", &resources).unwrap();
        let pods = dir.path().join("bramble/kubepods");
        assert_eq!(fs::read_to_string(pods.join("memory.max")).unwrap(), "1048576");
        assert!(!pods.join("memory.oom.group").exists());
        fs::create_dir(pods.join("c")).unwrap();
        v2.update_container("/bramble/kubepods/c", &resources).unwrap();
        assert_eq!(fs::read_to_string(pods.join("c/memory.oom.group")).unwrap(), "1");
    }

    #[test]
    fn removing_the_root_or_a_parent_cgroup_is_refused() {
        let v2 = CgroupHierarchy::V2("/nonexistent".into());
        assert!(v2.remove_cgroup("/").is_err());
        assert!(v2.remove_cgroup("/a/../..").is_err());
        assert!(v2.remove_cgroup("/a/b").is_ok());
    }

    #[test]
    fn missing_memory_controller_error_says_how_to_enable_it() {
        assert!(
            missing_controllers_message(&["memory"], "quiet")
                .contains("cgroup_enable=memory cgroup_memory=1")
        );
        assert!(
            missing_controllers_message(&["memory"], "quiet cgroup_enable=memory").contains("CONFIG_MEMCG")
        );
        assert!(!missing_controllers_message(&["pids"], "quiet").contains("cmdline"));
    }
}
