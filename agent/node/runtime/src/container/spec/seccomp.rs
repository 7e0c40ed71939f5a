//! The default seccomp profile. It allows all system calls except those that can affect the host, and rarely
//! used ones in which kernel bugs are likely. Some of them are allowed if the container has the matching
//! capability.

use serde_json::{Value, json};

/// Checks that a text is the JSON of a seccomp profile in the format of the OCI runtime specification.
pub fn check_seccomp_profile(text: &str) -> Result<(), serde_json::Error> {
    serde_json::from_str::<libcontainer::oci_spec::runtime::LinuxSeccomp>(text).map(drop)
}

/// System calls that are denied unless the container has the capability. `None` means that they are always
/// denied.
const DENIED_SYSCALLS: &[(Option<&str>, &[&str])] = &[
    (
        None,
        &[
            "_sysctl",
            "add_key",
            "create_module",
            "get_kernel_syms",
            "io_uring_enter",
            "io_uring_register",
            "io_uring_setup",
            "kcmp",
            "keyctl",
            "move_pages",
            "nfsservctl",
            "pidfd_getfd",
            "query_module",
            "request_key",
            "sysfs",
            "uselib",
            "userfaultfd",
            "ustat",
            "vm86",
            "vm86old",
        ],
    ),
    (
        Some("CAP_SYS_ADMIN"),
        &[
            "fanotify_init",
            "fsconfig",
            "fsmount",
            "fsopen",
            "fspick",
            "listmount",
            "lookup_dcookie",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "open_tree_attr",
            "pivot_root",
            "quotactl",
            "quotactl_fd",
            "setns",
            "statmount",
            "swapoff",
            "swapon",
            "umount",
            "umount2",
            "unshare",
        ],
    ),
    (Some("CAP_SYS_MODULE"), &["delete_module", "finit_module", "init_module"]),
    (Some("CAP_SYS_BOOT"), &["kexec_file_load", "kexec_load", "reboot"]),
    (Some("CAP_SYS_PACCT"), &["acct"]),
    (Some("CAP_SYS_RAWIO"), &["ioperm", "iopl"]),
    (Some("CAP_SYS_TIME"), &["clock_settime", "clock_settime64", "settimeofday", "stime"]),
    (Some("CAP_DAC_READ_SEARCH"), &["open_by_handle_at"]),
    (Some("CAP_BPF"), &["bpf"]),
    (Some("CAP_PERFMON"), &["perf_event_open"]),
    (Some("CAP_SYS_NICE"), &["mbind", "migrate_pages", "set_mempolicy", "set_mempolicy_home_node"]),
    (Some("CAP_SYSLOG"), &["syslog"]),
];

/// The flags of `clone(2)` that create namespaces: NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID, NEWNET.
const CLONE_NAMESPACE_FLAGS: &[u64] =
    &[0x0002_0000, 0x0200_0000, 0x0400_0000, 0x0800_0000, 0x1000_0000, 0x2000_0000, 0x4000_0000];
const AF_VSOCK: u64 = 40;
const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

const fn seccomp_architectures() -> &'static [&'static str] {
    if cfg!(target_arch = "x86_64") {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
    } else if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        &["SCMP_ARCH_NATIVE"]
    }
}

/// Returns the default profile for a container with these capabilities, in the format of the OCI runtime
/// specification.
pub(crate) fn default_seccomp_profile(capabilities: &[String]) -> Value {
    let has_capability = |required: &str| {
        capabilities
            .iter()
            .any(|c| c == required || c == "CAP_SYS_ADMIN" && is_included_in_sys_admin(required))
    };
    let mut rules: Vec<Value> = DENIED_SYSCALLS
        .iter()
        .filter(|(capability, _)| !capability.is_some_and(has_capability))
        .map(|(_, names)| json!({ "names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": EPERM }))
        .collect();
    if !has_capability("CAP_SYS_ADMIN") {
        for flag in CLONE_NAMESPACE_FLAGS {
            rules.push(json!({
                "names": ["clone"], "action": "SCMP_ACT_ERRNO", "errnoRet": EPERM,
                "args": [{ "index": 0, "value": flag, "valueTwo": flag, "op": "SCMP_CMP_MASKED_EQ" }],
            }));
        }
        // A seccomp filter cannot read the flags of `clone3`, because they are passed in memory. After
        // `ENOSYS`, C libraries use `clone` instead.
        rules.push(json!({ "names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS }));
    }
    rules.push(json!({
        "names": ["socket"], "action": "SCMP_ACT_ERRNO", "errnoRet": EPERM,
        "args": [{ "index": 0, "value": AF_VSOCK, "op": "SCMP_CMP_EQ" }],
    }));
    json!({ "defaultAction": "SCMP_ACT_ALLOW", "architectures": seccomp_architectures(), "syscalls": rules })
}

/// Whether the kernel split this capability off `CAP_SYS_ADMIN`, which still includes it.
fn is_included_in_sys_admin(capability: &str) -> bool {
    matches!(capability, "CAP_BPF" | "CAP_PERFMON" | "CAP_SYSLOG")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_denied(profile: &Value, name: &str) -> bool {
        profile["syscalls"].as_array().unwrap().iter().any(|rule| {
            rule.get("args").is_none() && rule["names"].as_array().unwrap().iter().any(|n| n == name)
        })
    }

    #[test]
    fn capabilities_allow_their_syscalls() {
        let without_capabilities = default_seccomp_profile(&[]);
        let with_sys_admin = default_seccomp_profile(&["CAP_SYS_ADMIN".into()]);
        for name in ["mount", "unshare", "bpf", "reboot", "keyctl", "clone3"] {
            assert!(is_denied(&without_capabilities, name), "{name}");
        }
        assert!(
            !is_denied(&with_sys_admin, "mount")
                && !is_denied(&with_sys_admin, "bpf")
                && !is_denied(&with_sys_admin, "clone3")
        );
        assert!(is_denied(&with_sys_admin, "reboot") && is_denied(&with_sys_admin, "keyctl"));
    }
}
