//! Builds the OCI runtime specification (`config.json`) of a container. Does no I/O.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::api::{ContainerSpec, Mount};
use crate::cgroup;
use crate::cgroup::device_filter::AllowedDevice;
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
    /// The sizes of huge pages in bytes whose use the kernel can limit.
    pub(crate) huge_page_sizes: Vec<u64>,
    /// Whether the container may create device nodes. It may if cgroup rules limit which devices it can open.
    pub(crate) allow_mknod: bool,
    pub(crate) cgroup_path: String,
    /// Capabilities of the shim. A container cannot get any others.
    pub(crate) available_capabilities: BTreeSet<String>,
    /// Devices of the node that the container mounts and may use. Only needed on cgroup v1.
    pub(crate) mounted_devices: Vec<AllowedDevice>,
    /// All devices of the node. Only privileged containers get them.
    pub(crate) host_devices: Vec<DeviceNode>,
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
    if spec.privileged {
        linux["devices"] = context.host_devices.iter().map(oci_device).collect();
    } else {
        linux["maskedPaths"] = json!(MASKED_PATHS);
        linux["readonlyPaths"] = json!(READONLY_PATHS);
        if !spec.seccomp_unconfined {
            linux["seccomp"] = seccomp::default_seccomp_profile(&capabilities);
        }
    }
    json!({
        "ociVersion": "1.0.2",
        "root": { "path": "rootfs", "readonly": spec.read_only_root },
        "process": oci_process(spec, context, &capabilities),
        "mounts": oci_mounts(spec, context),
        "linux": linux,
    })
}

fn oci_process(spec: &ContainerSpec, context: &SpecContext, capabilities: &[String]) -> Value {
    // The primary group is included: a process that drops it could otherwise access files that deny access to
    // this group (CVE-2023-25173).
    let mut groups = vec![context.user.gid];
    let image_groups = context.user.supplementary_groups.iter().filter(|_| !spec.ignores_image_groups);
    for group in image_groups.chain(&spec.supplemental_groups) {
        if !groups.contains(group) {
            groups.push(*group);
        }
    }
    let mut process = json!({
        "terminal": spec.tty,
        "user": { "uid": context.user.uid, "gid": context.user.gid, "additionalGids": groups },
        "args": spec.args,
        "env": process_environment(spec, &context.user),
        "cwd": absolute_working_dir(spec),
        "capabilities": {
            "bounding": capabilities, "effective": capabilities, "permitted": capabilities,
        },
    });
    // `noNewPrivileges` is left out rather than set to `false`, because libcontainer would then not load the
    // seccomp profile.
    if spec.no_new_privileges {
        process["noNewPrivileges"] = json!(true);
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
    // On cgroup v1 the cgroups are not mounted, because libcontainer would ignore `ro` and mount them
    // writable.
    if context.cgroup_v2 {
        let options: &[&str] = if spec.privileged {
            &["nosuid", "noexec", "nodev"]
        } else {
            &["nosuid", "noexec", "nodev", "ro"]
        };
        list.push(mount_entry("/sys/fs/cgroup", "cgroup", "cgroup", options));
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
            let settings = [cgroup::V2_SWAP_SETTING, cgroup::V2_OOM_GROUP_SETTING];
            unified.extend(settings.map(|(file, value)| (file.to_owned(), json!(value))));
        }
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
        resources["devices"] = device_cgroup_rules(spec.privileged, &context.mounted_devices);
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

fn device_cgroup_rules(privileged: bool, mounted_devices: &[AllowedDevice]) -> Value {
    if privileged {
        return json!([{ "allow": true, "access": "rwm" }]);
    }
    let mut rules = vec![json!({ "allow": false, "access": "rwm" })];
    rules.extend(DEFAULT_ALLOWED_DEVICES.iter().chain(mounted_devices).map(|device| {
        let kind = if device.is_block { "b" } else { "c" };
        let mut rule = json!({ "allow": true, "type": kind, "major": device.major, "access": "rwm" });
        if let Some(minor) = device.minor {
            rule["minor"] = minor.into();
        }
        rule
    }));
    json!(rules)
}

fn oci_device(device: &DeviceNode) -> Value {
    json!({
        "path": device.path, "type": if device.is_block { "b" } else { "c" },
        "major": device.major, "minor": device.minor, "fileMode": device.mode, "uid": 0, "gid": 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{LinuxContainerResources, PodSandbox};

    fn container_spec() -> ContainerSpec {
        ContainerSpec {
            id: "c".into(),
            image: "sha256:0".into(),
            sandbox: PodSandbox { net: Some("/run/net".into()), ipc: None, uts: None, shm: None },
            host_pid: false,
            pid_of: None,
            args: vec!["sh".into()],
            env: vec!["A=b".into()],
            working_dir: String::new(),
            user: String::new(),
            supplemental_groups: vec![7],
            ignores_image_groups: false,
            mounts: vec![Mount {
                host_path: "/h".into(),
                container_path: "/c".into(),
                read_only: true,
                ..Mount::default()
            }],
            cgroup: "/p/c".into(),
            resources: LinuxContainerResources { memory_limit: Some(1 << 20), ..Default::default() },
            privileged: false,
            read_only_root: false,
            no_new_privileges: false,
            add_capabilities: vec![],
            drop_capabilities: vec![],
            seccomp_unconfined: false,
            keeps_service_addresses: false,
            sysctls: Default::default(),
            tty: false,
            stdin: false,
            log_path: "/l".into(),
            labels: Default::default(),
        }
    }

    fn spec_context(cgroup_v2: bool) -> SpecContext {
        SpecContext {
            cgroup_v2,
            huge_page_sizes: vec![],
            allow_mknod: true,
            mounted_devices: vec![],
            cgroup_path: "/bramble/p/c".into(),
            available_capabilities: ALL_CAPABILITIES.iter().map(|c| (*c).to_owned()).collect(),
            host_devices: vec![],
            host_has_mqueue: true,
            user: ExecUser { uid: 5, gid: 6, supplementary_groups: vec![9], home: None },
            rootfs_propagation: "private",
        }
    }

    #[test]
    fn generated_spec_can_be_parsed() {
        for v2 in [false, true] {
            let text = generate_oci_spec(&container_spec(), &spec_context(v2)).to_string();
            let config: oci_spec::runtime::Spec = serde_json::from_str(&text).unwrap();
            let process = config.process().as_ref().unwrap();
            assert_eq!(process.user().additional_gids().as_deref(), Some(&[6, 9, 7][..]));
            assert_eq!(process.no_new_privileges(), None, "false would disable seccomp");
            assert_eq!(process.cwd(), &PathBuf::from("/"));
            assert_eq!(process.oom_score_adj(), None, "libcontainer would change that of the shim");
            let linux = config.linux().as_ref().unwrap();
            assert!(linux.seccomp().is_some());
            assert!(config.hostname().is_none());
        }
    }

    #[test]
    fn resources_match_cgroup_version() {
        let (v1, v2) = (
            generate_oci_spec(&container_spec(), &spec_context(false)),
            generate_oci_spec(&container_spec(), &spec_context(true)),
        );
        assert_eq!(v2["linux"]["resources"]["unified"]["memory.swap.max"], "0");
        assert!(v1["linux"]["resources"].get("unified").is_none());
        let mut spec = container_spec();
        spec.resources.cpu_shares = Some(512);
        assert_eq!(
            generate_oci_spec(&spec, &spec_context(true))["linux"]["resources"]["unified"]["cpu.weight"],
            "20"
        );
        assert_eq!(
            generate_oci_spec(&spec, &spec_context(false))["linux"]["resources"]["cpu"]["shares"],
            512
        );
        let has_mount = |v: &Value| v["mounts"].as_array().unwrap().iter().any(|m| m["type"] == "cgroup");
        assert!(has_mount(&v2) && !has_mount(&v1));
        assert!(v2["linux"]["namespaces"].to_string().contains("cgroup"));
    }

    #[test]
    fn huge_pages_are_limited_for_each_size() {
        let mut spec = container_spec();
        spec.resources.huge_page_limits = [(2 << 20, 64 << 20)].into();
        let context = SpecContext { huge_page_sizes: vec![64 << 10, 2 << 20, 1 << 30], ..spec_context(true) };
        let config = generate_oci_spec(&spec, &context);
        assert_eq!(
            config["linux"]["resources"]["hugepageLimits"],
            json!([
                { "pageSize": "64KB", "limit": 0 },
                { "pageSize": "2MB", "limit": 64 << 20 },
                { "pageSize": "1GB", "limit": 0 },
            ])
        );
        serde_json::from_value::<oci_spec::runtime::Spec>(config).unwrap();
    }

    #[test]
    fn mknod_capability_requires_device_rules() {
        let can_mknod = |allow_mknod| {
            let capabilities =
                container_capabilities(&container_spec(), &SpecContext { allow_mknod, ..spec_context(true) });
            capabilities.contains(&"CAP_MKNOD".into())
        };
        assert!(can_mknod(true) && !can_mknod(false));
    }

    #[test]
    fn groups_of_the_image_can_be_ignored() {
        for (ignores_image_groups, expected) in [(false, json!([6, 9, 7])), (true, json!([6, 7]))] {
            let spec = ContainerSpec { ignores_image_groups, ..container_spec() };
            assert_eq!(oci_process(&spec, &spec_context(true), &[])["user"]["additionalGids"], expected);
        }
    }

    #[test]
    fn recursive_read_only_mounts_use_option_rro() {
        let access_option = |read_only, recursive_read_only| {
            let mut spec = container_spec();
            spec.mounts = vec![Mount { read_only, recursive_read_only, ..Mount::default() }];
            let config = generate_oci_spec(&spec, &spec_context(true));
            config["mounts"].as_array().unwrap().last().unwrap()["options"][1].clone()
        };
        assert_eq!(
            [access_option(false, false), access_option(true, false), access_option(true, true)],
            ["rw", "ro", "rro"]
        );
    }

    #[test]
    fn capabilities_are_added_and_dropped() {
        let capabilities_after = |change: fn(&mut ContainerSpec)| {
            let mut s = container_spec();
            change(&mut s);
            container_capabilities(&s, &spec_context(false))
        };
        assert!(!capabilities_after(|_| ()).contains(&"CAP_NET_ADMIN".into()));
        assert!(
            capabilities_after(|s| s.add_capabilities = vec!["net_admin".into()])
                .contains(&"CAP_NET_ADMIN".into())
        );
        assert_eq!(capabilities_after(|s| s.drop_capabilities = vec!["ALL".into()]), Vec::<String>::new());
        assert_eq!(
            capabilities_after(|s| {
                s.drop_capabilities = vec!["ALL".into()];
                s.add_capabilities = vec!["CHOWN".into(), "EVIL".into()];
            }),
            ["CAP_CHOWN"]
        );
        assert_eq!(capabilities_after(|s| s.privileged = true).len(), ALL_CAPABILITIES.len());
        let mut limited_context = spec_context(false);
        limited_context.available_capabilities.remove("CAP_SYS_RESOURCE");
        let mut privileged_spec = container_spec();
        privileged_spec.privileged = true;
        assert!(
            !container_capabilities(&privileged_spec, &limited_context).contains(&"CAP_SYS_RESOURCE".into())
        );
    }
}
