//! Restricts the devices that a container can open on cgroup v2. Like runc, this attaches a BPF program to
//! the container's cgroup. On cgroup v1, the devices controller does the same.
//!
//! Containers can create any device node (`CAP_MKNOD`), but they can only open the allowed devices.

use std::io;
use std::path::Path;

use bpf::{AttachMode, Hook, Instruction, Program, Register};

use crate::api::DeviceAccess;

// From linux/bpf.h.
const BPF_DEVCG_ACC_MKNOD: i32 = 1;
const BPF_DEVCG_ACC_READ: i32 = 2;
const BPF_DEVCG_ACC_WRITE: i32 = 4;
const BPF_DEVCG_DEV_BLOCK: i32 = 1;
const BPF_DEVCG_DEV_CHAR: i32 = 2;

/// A device that a container may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AllowedDevice {
    /// Whether this is a block device. Otherwise it is a character device.
    pub(crate) is_block: bool,
    pub(crate) major: i64,
    /// `None` allows all devices with the major number.
    pub(crate) minor: Option<i64>,
    pub(crate) access: DeviceAccess,
}

impl AllowedDevice {
    pub(crate) const fn character_device(major: i64, minor: Option<i64>) -> Self {
        Self { is_block: false, major, minor, access: DeviceAccess::ReadWrite }
    }
}

// Registers of the BPF program. The program starts with a pointer to `struct bpf_cgroup_dev_ctx` in `R1`.
const DEVICE_TYPE_REGISTER: Register = Register::R2;
const ACCESS_REGISTER: Register = Register::R3;
const MAJOR_REGISTER: Register = Register::R4;
const MINOR_REGISTER: Register = Register::R5;
const READ_REGISTER: Register = Register::R6;
const WRITE_REGISTER: Register = Register::R7;

/// Instructions that end the BPF program and allow or refuse the access.
const fn return_verdict(allow: bool) -> [Instruction; 2] {
    [Instruction::set(Register::R0, allow as i32), Instruction::exit()]
}

/// Instructions that allow the access if all registers have the given values. Otherwise the program continues
/// after them.
fn allow_if_registers_match(conditions: &[(Register, i32)]) -> Vec<Instruction> {
    let allow = return_verdict(true);
    let mut code = Vec::new();
    for (index, (register, value)) in conditions.iter().enumerate() {
        let skipped_instructions = conditions.len() - 1 - index + allow.len();
        let offset = i16::try_from(skipped_instructions).unwrap_or(i16::MAX);
        code.push(Instruction::jump_if_not_equal(*register, *value).over(offset));
    }
    code.extend(allow);
    code
}

/// Builds the BPF program. It allows creating any device node, and opening the given devices.
///
/// ```text
/// if request.access == MKNOD: allow
/// for device in devices:                     # unrolled: the program contains one test per device
///     if request.type == device.type and request.major == device.major
///             and (device.minor is None or request.minor == device.minor)
///             and device.access includes request.access: allow
/// refuse
/// ```
fn build_filter_program(devices: &[AllowedDevice]) -> Vec<Instruction> {
    let mut code = vec![
        Instruction::load_u32(DEVICE_TYPE_REGISTER, Register::R1, 0),
        Instruction::load_u32(MAJOR_REGISTER, Register::R1, 4),
        Instruction::load_u32(MINOR_REGISTER, Register::R1, 8),
        // The first word contains the access in its upper half and the device type in its lower half.
        Instruction::copy(ACCESS_REGISTER, DEVICE_TYPE_REGISTER),
        Instruction::shift_right(ACCESS_REGISTER, 16),
        Instruction::and(DEVICE_TYPE_REGISTER, 0xffff),
        Instruction::copy(READ_REGISTER, ACCESS_REGISTER),
        Instruction::and(READ_REGISTER, BPF_DEVCG_ACC_READ),
        Instruction::copy(WRITE_REGISTER, ACCESS_REGISTER),
        Instruction::and(WRITE_REGISTER, BPF_DEVCG_ACC_WRITE),
    ];
    code.extend(allow_if_registers_match(&[(ACCESS_REGISTER, BPF_DEVCG_ACC_MKNOD)]));
    for device in devices {
        let number = |number: i64| i32::try_from(number).unwrap_or(-1);
        let kind = if device.is_block { BPF_DEVCG_DEV_BLOCK } else { BPF_DEVCG_DEV_CHAR };
        let mut conditions = vec![(DEVICE_TYPE_REGISTER, kind), (MAJOR_REGISTER, number(device.major))];
        conditions.extend(device.minor.map(|minor| (MINOR_REGISTER, number(minor))));
        match device.access {
            DeviceAccess::ReadWrite => {}
            DeviceAccess::ReadOnly => conditions.push((WRITE_REGISTER, 0)),
            DeviceAccess::WriteOnly => conditions.push((READ_REGISTER, 0)),
        }
        code.extend(allow_if_registers_match(&conditions));
    }
    code.extend(return_verdict(false));
    code
}

/// A loaded BPF program. After it is attached, it stays active for as long as the cgroup exists.
#[derive(Debug)]
pub(crate) struct DeviceFilter(Program);

impl DeviceFilter {
    /// Fails on kernels without `CONFIG_CGROUP_BPF`.
    pub(crate) fn load(devices: &[AllowedDevice]) -> io::Result<Self> {
        Program::load(Hook::DeviceAccess, &build_filter_program(devices)).map(Self)
    }

    /// Applies the filter to all processes in the cgroup and below it. The programs of parent cgroups stay active,
    /// for example those of systemd's `DevicePolicy`.
    pub(crate) fn attach_to_cgroup(&self, cgroup: &Path) -> io::Result<()> {
        self.0.attach(cgroup, AttachMode::Additional)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmatched_rule_continues_with_the_next_rule() {
        let code = allow_if_registers_match(&[(DEVICE_TYPE_REGISTER, 2), (MAJOR_REGISTER, 1)]);
        let expected = [
            Instruction::jump_if_not_equal(DEVICE_TYPE_REGISTER, 2).over(3),
            Instruction::jump_if_not_equal(MAJOR_REGISTER, 1).over(2),
            Instruction::set(Register::R0, 1),
            Instruction::exit(),
        ];
        assert_eq!(code, expected);
    }

    mod as_root {
        use super::*;
        use crate::cgroup::CgroupHierarchy;
        use crate::container::spec::runtime_spec::DEFAULT_ALLOWED_DEVICES;
        use std::fs;
        use std::process::Command;

        #[test]
        fn any_device_node_can_be_created_but_only_allowed_devices_opened() {
            let cgroup = format!("/bramble-device-filter-{}", std::process::id());
            let cgroup = CgroupHierarchy::detect().unwrap().unified_dir(&cgroup);
            let Some(cgroup) = cgroup else { panic!("no cgroup2 mount to test on") };
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(&cgroup).unwrap();
            let read_only_disk =
                AllowedDevice { is_block: true, major: 7, minor: Some(1), access: DeviceAccess::ReadOnly };
            DeviceFilter::load(&[DEFAULT_ALLOWED_DEVICES, &[read_only_disk]].concat())
                .unwrap()
                .attach_to_cgroup(&cgroup)
                .unwrap();
            // `disk` is a loop device, and `null` is /dev/null. The shell can open both until it enters the
            // cgroup.
            let script = "set -e; cd \"$1\"; mknod disk b 7 0; mknod null c 1 3; : < null; : < disk; rm disk null; \
                 echo $$ > \"$2/cgroup.procs\"; \
                 mknod disk b 7 0; mknod tun c 10 200; mknod null c 1 3; \
                 echo x > null; : < null; echo usable; (: < disk) || echo refused; \
                 mknod other b 7 1; : < other; (: >> other) || echo read-only";
            let output =
                Command::new("sh").args(["-c", script, "sh"]).arg(dir.path()).arg(&cgroup).output().unwrap();
            fs::remove_dir(&cgroup).unwrap();
            let (stdout, stderr) =
                (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            assert_eq!(stdout, "usable\nrefused\nread-only\n", "{stderr}");
            assert!(stderr.contains("not permitted"), "{stderr}");
        }
    }
}
