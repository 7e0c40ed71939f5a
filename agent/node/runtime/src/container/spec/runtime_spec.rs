//! Builds the OCI runtime specification (`config.json`) of a container. Does no I/O.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::api::{ContainerSpec, DeviceAccess, Mount, ProcessUser};
use crate::cgroup::device_filter::AllowedDevice;
use crate::cgroup::{self, CGROUP_MOUNT_POINT};
use crate::container::spec::exec_user::ExecUser;
use crate::container::spec::seccomp;

pub(crate) const MQUEUE_MOUNT_POINT: &str = "/dev/mqueue";
/// Value of `PATH` if neither the pod nor the image sets it.
pub(crate) const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

const DEFAULT_CAPABILITIES: &[&str] = &[
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];

/// All capabilities of Linux. The index is the capability's number.
const ALL_CAPABILITIES: &[&str] = &[
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];

const MASKED_PATHS: &[&str] = &[
    "/proc/acpi",
    "/proc/asound",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
];
const READONLY_PATHS: &[&str] = &["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// Character devices that every container may use: null, zero, full, random, urandom, tty, console, ptmx,
/// pts, and `/dev/net/tun`, which VPN clients create themselves.
pub(crate) const DEFAULT_ALLOWED_DEVICES: &[AllowedDevice] = &[
    AllowedDevice::character_device(1, Some(3)),
    AllowedDevice::character_device(1, Some(5)),
    AllowedDevice::character_device(1, Some(7)),
    AllowedDevice::character_device(1, Some(8)),
    AllowedDevice::character_device(1, Some(9)),
    AllowedDevice::character_device(5, Some(0)),
    AllowedDevice::character_device(5, Some(1)),
    AllowedDevice::character_device(5, Some(2)),
    AllowedDevice::character_device(136, None),
    AllowedDevice::character_device(10, Some(200)),
];

/// The data besides the [`ContainerSpec`] from which the specification is generated, mostly about the node.
#[derive(Clone, Debug)]
pub(crate) struct SpecContext {
    pub(crate) cgroup_v2: bool,
    pub(crate) has_memory_controller: bool,
    /// On cgroup v1, the controllers that the container sees, with the directory of its cgroup in each.
    pub(crate) visible_v1_cgroups: Vec<(&'static str, PathBuf)>,
    /// The sizes of huge pages in bytes whose use the kernel can limit.
    pub(crate) huge_page_sizes: Vec<u64>,
    /// Whether the container may create device nodes. It may if cgroup rules limit which devices it can open.
    pub(crate) allow_mknod: bool,
    pub(crate) cgroup_path: String,
    /// Capabilities of the shim. A container cannot get any others.
    pub(crate) available_capabilities: BTreeSet<String>,
    /// Devices of the node that the container may use besides the default ones. Only needed on cgroup v1.
    pub(crate) allowed_devices: Vec<AllowedDevice>,
    /// All devices of the node. Only privileged containers get them.
    pub(crate) host_devices: Vec<DeviceNode>,
    /// Device files that belong to the container's user, with their paths in the container.
    pub(crate) own_devices: Vec<DeviceNode>,
    /// Relative to the bundle, or absolute.
    pub(crate) rootfs: PathBuf,
    /// Whether the node has `/dev/mqueue`.
    pub(crate) host_has_mqueue: bool,
    pub(crate) user: ExecUser,
    /// Mount propagation of the container's root. Volumes cannot have a wider one.
    pub(crate) rootfs_propagation: &'static str,
}

#[derive(Clone, Debug)]
pub(crate) struct DeviceNode {
    pub(crate) path: PathBuf,
    pub(crate) is_block: bool,
    pub(crate) major: i64,
    pub(crate) minor: i64,
    pub(crate) mode: u32,
}

/// Converts the kernel's bit mask of capabilities to their names.
pub(crate) fn capability_names_from_mask(mask: u64) -> BTreeSet<String> {
    let capabilities = ALL_CAPABILITIES.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
    capabilities.map(|(_, name)| (*name).to_owned()).collect()
}

/// Generates the `config.json` of a container.
pub(crate) fn generate_oci_spec(spec: &ContainerSpec, context: &SpecContext) -> Value {
    let capabilities = container_capabilities(spec, context);
    let mut linux = json!({
        "cgroupsPath": context.cgroup_path,
        "namespaces": oci_namespaces(spec, context),
        "resources": oci_resources(spec, context),
        "sysctl": spec.sysctls,
        "rootfsPropagation": context.rootfs_propagation,
    });
    let is_own = |device: &&DeviceNode| context.own_devices.iter().any(|own| own.path == device.path);
    let host_devices =
        context.host_devices.iter().filter(|device| !is_own(device)).map(|device| oci_device(device, 0, 0));
    let own_devices =
        context.own_devices.iter().map(|device| oci_device(device, context.user.uid, context.user.gid));
    linux["devices"] = host_devices.chain(own_devices).collect();
    let mut readonly_paths = Vec::new();
    if !spec.privileged && !spec.has_unmasked_proc {
        linux["maskedPaths"] = json!(MASKED_PATHS);
        readonly_paths.extend_from_slice(READONLY_PATHS);
    }
    if has_v1_cgroup_mounts(spec, context) && !spec.privileged {
        readonly_paths.push(CGROUP_MOUNT_POINT);
    }
    linux["readonlyPaths"] = json!(readonly_paths);
    if !spec.privileged && !spec.seccomp_unconfined {
        let profile = spec.seccomp_profile.clone();
        linux["seccomp"] = profile.unwrap_or_else(|| seccomp::default_seccomp_profile(&capabilities));
    }
    json!({
        "ociVersion": "1.0.2",
        "root": { "path": context.rootfs, "readonly": spec.read_only_root },
        "process": oci_process(spec, context, &capabilities),
        "mounts": oci_mounts(spec, context),
        "linux": linux,
    })
}

pub(crate) fn process_user(spec: &ContainerSpec, context: &SpecContext) -> ProcessUser {
    // The primary group is included: a process that drops it could otherwise access files that deny access to
    // this group (CVE-2023-25173).
    let mut groups = vec![context.user.gid];
    let image_groups = context.user.supplementary_groups.iter().filter(|_| !spec.ignores_image_groups);
    for group in image_groups.chain(&spec.supplemental_groups) {
        if !groups.contains(group) {
            groups.push(*group);
        }
    }
    ProcessUser { uid: context.user.uid, gid: context.user.gid, supplemental_groups: groups }
}

fn oci_process(spec: &ContainerSpec, context: &SpecContext, capabilities: &[String]) -> Value {
    let user = process_user(spec, context);
    let mut process = json!({
        "terminal": spec.tty,
        "user": { "uid": user.uid, "gid": user.gid, "additionalGids": user.supplemental_groups },
        "args": spec.args,
        "env": process_environment(spec, &context.user),
        "cwd": absolute_working_dir(spec),
        "capabilities": {
            "bounding": capabilities, "effective": capabilities, "permitted": capabilities,
        },
    });
    if spec.no_new_privileges {
        process["noNewPrivileges"] = json!(true);
    }
    if let Some(profile) = &spec.apparmor_profile {
        process["apparmorProfile"] = json!(profile);
    }
    process
}

/// Returns the working directory of the main process as an absolute path.
pub(crate) fn absolute_working_dir(spec: &ContainerSpec) -> String {
    if spec.working_dir.starts_with('/') {
        spec.working_dir.clone()
    } else {
        format!("/{}", spec.working_dir)
    }
}

fn process_environment(spec: &ContainerSpec, user: &ExecUser) -> Vec<String> {
    let mut env = spec.env.clone();
    let mut add_if_missing = |key: &str, value: &str| {
        if !env.iter().any(|e| e.split('=').next() == Some(key)) {
            env.push(format!("{key}={value}"));
        }
    };
    add_if_missing("PATH", DEFAULT_PATH);
    add_if_missing("HOME", user.home.as_deref().filter(|h| !h.is_empty()).unwrap_or("/"));
    if spec.tty {
        add_if_missing("TERM", "xterm");
    }
    env
}

fn container_capabilities(spec: &ContainerSpec, context: &SpecContext) -> Vec<String> {
    let normalize_name = |name: &String| {
        let uppercase_name = name.to_ascii_uppercase();
        if uppercase_name.starts_with("CAP_") || uppercase_name == "ALL" {
            uppercase_name
        } else {
            format!("CAP_{uppercase_name}")
        }
    };
    let all_capabilities = || ALL_CAPABILITIES.iter().map(|c| (*c).to_owned()).collect::<BTreeSet<_>>();
    let mut set: BTreeSet<String> = if spec.privileged {
        all_capabilities()
    } else {
        DEFAULT_CAPABILITIES.iter().map(|c| (*c).to_owned()).collect()
    };
    let (added_capabilities, dropped_capabilities): (Vec<_>, Vec<_>) = (
        spec.add_capabilities.iter().map(normalize_name).collect(),
        spec.drop_capabilities.iter().map(normalize_name).collect(),
    );
    if added_capabilities.iter().any(|c| c == "ALL") {
        set = all_capabilities();
    }
    if dropped_capabilities.iter().any(|c| c == "ALL") {
        set.clear();
    }
    set.extend(added_capabilities.into_iter().filter(|c| ALL_CAPABILITIES.contains(&c.as_str())));
    set.retain(|c| !dropped_capabilities.contains(c));
    // Without device rules, the container could create a device node for the node's disk and open it.
    if !context.allow_mknod && !spec.privileged {
        set.remove("CAP_MKNOD");
    }
    set.into_iter().filter(|c| context.available_capabilities.contains(c)).collect()
}

fn oci_namespaces(spec: &ContainerSpec, context: &SpecContext) -> Vec<Value> {
    let mut list = vec![json!({ "type": "mount" })];
    list.extend(spec.sandbox.user.iter().map(|namespace| json!({ "type": "user", "path": namespace.path })));
    if let Some(pid) = spec.pid_of {
        list.push(json!({ "type": "pid", "path": format!("/proc/{pid}/ns/pid") }));
    } else if !spec.host_pid {
        list.push(json!({ "type": "pid" }));
    }
    let shared_namespaces =
        [("network", &spec.sandbox.net), ("ipc", &spec.sandbox.ipc), ("uts", &spec.sandbox.uts)];
    list.extend(
        shared_namespaces
            .iter()
            .filter_map(|(kind, path)| path.as_ref().map(|path| json!({ "type": kind, "path": path }))),
    );
    if context.cgroup_v2 && !spec.privileged {
        list.push(json!({ "type": "cgroup" }));
    }
    list
}

/// A volume can replace the hierarchies of cgroup v1.
fn has_v1_cgroup_mounts(spec: &ContainerSpec, context: &SpecContext) -> bool {
    let is_covered =
        spec.mounts.iter().any(|mount| Path::new(CGROUP_MOUNT_POINT).starts_with(&mount.container_path));
    !context.cgroup_v2 && !is_covered
}

fn oci_mounts(spec: &ContainerSpec, context: &SpecContext) -> Vec<Value> {
    let mount_entry = |path: &str, kind: &str, source: &str, options: &[&str]| json!({ "destination": path, "type": kind, "source": source, "options": options });
    let sysfs_options: &[&str] =
        if spec.privileged { &["nosuid", "noexec", "nodev"] } else { &["nosuid", "noexec", "nodev", "ro"] };
    let mut list = vec![
        mount_entry("/proc", "proc", "proc", &["nosuid", "noexec", "nodev"]),
        mount_entry("/dev", "tmpfs", "tmpfs", &["nosuid", "strictatime", "mode=755", "size=65536k"]),
        mount_entry(
            "/dev/pts",
            "devpts",
            "devpts",
            &["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5"],
        ),
        mount_entry("/sys", "sysfs", "sysfs", sysfs_options),
    ];
    let bind_mount = |source: &Path, target: &Path, options: &[&str]| json!({ "destination": target, "type": "bind", "source": source, "options": options });
    match &spec.sandbox.ipc {
        Some(_) => {
            list.push(mount_entry(MQUEUE_MOUNT_POINT, "mqueue", "mqueue", &["nosuid", "noexec", "nodev"]))
        }
        None if context.host_has_mqueue => {
            list.push(bind_mount(
                Path::new(MQUEUE_MOUNT_POINT),
                Path::new(MQUEUE_MOUNT_POINT),
                &["rbind", "nosuid", "noexec", "nodev"],
            ));
        }
        None => {}
    }
    match &spec.sandbox.shm {
        Some(shm) => {
            list.push(bind_mount(shm, Path::new("/dev/shm"), &["rbind", "nosuid", "noexec", "nodev"]))
        }
        None => list.push(bind_mount(
            Path::new("/dev/shm"),
            Path::new("/dev/shm"),
            &["rbind", "nosuid", "noexec", "nodev"],
        )),
    }
    let cgroup_access = if spec.privileged { "rw" } else { "ro" };
    if context.cgroup_v2 {
        list.push(mount_entry(
            CGROUP_MOUNT_POINT,
            "cgroup",
            "cgroup",
            &["nosuid", "noexec", "nodev", cgroup_access],
        ));
    } else if has_v1_cgroup_mounts(spec, context) {
        // For a mount of the type `cgroup`, libcontainer would ignore `ro`, and the container could raise its limits.
        let options = ["nosuid", "noexec", "nodev", "mode=755"];
        list.push(mount_entry(CGROUP_MOUNT_POINT, "tmpfs", "tmpfs", &options));
        list.extend(context.visible_v1_cgroups.iter().map(|(controller, directory)| {
            let target = Path::new(CGROUP_MOUNT_POINT).join(controller);
            bind_mount(directory, &target, &["bind", "nosuid", "noexec", "nodev", cgroup_access])
        }));
    }
    // No option sets the mount propagation, because libcontainer ignores it. A mount has the propagation of
    // its source.
    list.extend(spec.mounts.iter().map(|m| {
        let access_option = match m {
            Mount { read_only: false, .. } => "rw",
            Mount { recursive_read_only: false, .. } => "ro",
            _ => "rro",
        };
        let mut options = vec!["rbind", access_option];
        options.extend(m.restrictions.iter().map(|restriction| restriction.mount_option()));
        bind_mount(&m.host_path, &m.container_path, &options)
    }));
    list
}

fn oci_resources(spec: &ContainerSpec, context: &SpecContext) -> Value {
    let r = &spec.resources;
    let mut resources = json!({});
    let mut unified = serde_json::Map::new();
    let mut cpu = serde_json::Map::new();
    if let Some(shares) = r.cpu_shares.map(cgroup::clamp_cpu_shares) {
        // libcontainer converts shares to different weights than the kubelet.
        if context.cgroup_v2 {
            unified.insert("cpu.weight".into(), json!(cgroup::cpu_shares_to_weight(shares).to_string()));
        } else {
            cpu.insert("shares".into(), json!(shares));
        }
    }
    if let Some(quota) = r.cpu_quota {
        cpu.insert("quota".into(), json!(quota));
        cpu.insert("period".into(), json!(cgroup::CPU_PERIOD_MICROSECONDS));
    }
    if let Some(limit) = r.memory_limit {
        resources["memory"] = json!({ "limit": limit });
        if context.cgroup_v2 {
            // Otherwise libcontainer would leave swap unlimited.
            let (file, value) = cgroup::V2_SWAP_SETTING;
            unified.insert(file.to_owned(), json!(value));
        }
    }
    if context.cgroup_v2 && context.has_memory_controller {
        let (file, value) = cgroup::V2_OOM_GROUP_SETTING;
        unified.insert(file.to_owned(), json!(value));
    }
    if !cpu.is_empty() {
        resources["cpu"] = cpu.into();
    }
    if !unified.is_empty() {
        resources["unified"] = unified.into();
    }
    if let Some(limit) = r.pids_limit {
        resources["pids"] = json!({ "limit": limit });
    }
    if !context.huge_page_sizes.is_empty() {
        let limits = context.huge_page_sizes.iter().map(|size| {
            let limit = r.huge_page_limits.get(size).copied().unwrap_or(0);
            json!({ "pageSize": huge_page_size_name(*size), "limit": limit })
        });
        resources["hugepageLimits"] = limits.collect();
    }
    if !context.cgroup_v2 {
        resources["devices"] = device_cgroup_rules(spec.privileged, &context.allowed_devices);
    }
    resources
}

/// Returns the kernel's name for a size of huge pages, such as `2MB`.
fn huge_page_size_name(bytes: u64) -> String {
    match bytes {
        _ if bytes >= 1 << 30 => format!("{}GB", bytes >> 30),
        _ if bytes >= 1 << 20 => format!("{}MB", bytes >> 20),
        _ => format!("{}KB", bytes >> 10),
    }
}

fn device_cgroup_rules(privileged: bool, allowed_devices: &[AllowedDevice]) -> Value {
    if privileged {
        return json!([{ "allow": true, "access": "rwm" }]);
    }
    let mut rules = vec![json!({ "allow": false, "access": "rwm" })];
    rules.extend(DEFAULT_ALLOWED_DEVICES.iter().chain(allowed_devices).map(|device| {
        let kind = if device.is_block { "b" } else { "c" };
        let access = match device.access {
            DeviceAccess::ReadWrite => "rwm",
            DeviceAccess::ReadOnly => "rm",
            DeviceAccess::WriteOnly => "wm",
        };
        let mut rule = json!({ "allow": true, "type": kind, "major": device.major, "access": access });
        if let Some(minor) = device.minor {
            rule["minor"] = minor.into();
        }
        rule
    }));
    json!(rules)
}

fn oci_device(device: &DeviceNode, uid: u32, gid: u32) -> Value {
    json!({
        "path": device.path, "type": if device.is_block { "b" } else { "c" },
        "major": device.major, "minor": device.minor, "fileMode": device.mode, "uid": uid, "gid": gid,
    })
}

#[cfg(test)]
mod tests;
