//! Loads programs and attaches them to cgroups.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::Path;

use nix::errno::Errno;
use nix::libc;

use crate::Instruction;
use crate::syscall::{call_bpf, open_with_bpf};

// From linux/bpf.h.
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_DETACH: libc::c_int = 9;

/// When a program runs. Its result 1 allows the operation, and 0 refuses it with `EPERM`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// A process creates or opens a device. The context is `struct bpf_cgroup_dev_ctx`.
    DeviceAccess,
    /// `connect(2)` of an IPv4 socket. The context is `struct bpf_sock_addr`.
    ConnectIpv4,
    /// `connect(2)` of an IPv6 socket, also to an IPv4 address in the form `::ffff:10.0.0.5`.
    ConnectIpv6,
    /// An event of a TCP connection. The context is `struct bpf_sock_ops`.
    TcpEvent,
}

impl Hook {
    /// `enum bpf_prog_type` and `enum bpf_attach_type` of linux/bpf.h.
    const fn numbers(self) -> (u32, u32) {
        match self {
            Self::DeviceAccess => (15, 6),
            Self::ConnectIpv4 => (18, 10),
            Self::ConnectIpv6 => (18, 11),
            Self::TcpEvent => (13, 3),
        }
    }
}

/// How a program relates to others for the same hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachMode {
    /// `BPF_F_ALLOW_MULTI`: it runs in addition to those of this cgroup and of those above it.
    Additional = 2,
    /// `BPF_F_ALLOW_OVERRIDE`: it replaces the one of this cgroup in one step, and applies to all cgroups below that
    /// have none of their own.
    Overridable = 1,
}

/// The first fields of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct LoadAttributes {
    program_type: u32,
    instruction_count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    expected_attach_type: u32,
}

/// The first fields of `union bpf_attr` for `BPF_PROG_ATTACH` and `BPF_PROG_DETACH`.
#[repr(C)]
struct AttachAttributes {
    cgroup: RawFd,
    program: RawFd,
    attach_type: u32,
    flags: u32,
}

/// A loaded program.
#[derive(Debug)]
pub struct Program {
    descriptor: OwnedFd,
    hook: Hook,
}

impl Program {
    /// Lets the kernel check and compile a program. Fails on kernels without `CONFIG_CGROUP_BPF`, and if the kernel
    /// lacks a function that the program calls.
    pub fn load(hook: Hook, code: &[Instruction]) -> io::Result<Self> {
        let (program_type, attach_type) = hook.numbers();
        let is_connect_hook = matches!(hook, Hook::ConnectIpv4 | Hook::ConnectIpv6);
        let license = c"Apache-2.0";
        let attributes = LoadAttributes {
            program_type,
            instruction_count: u32::try_from(code.len()).map_err(io::Error::other)?,
            instructions: code.as_ptr() as u64,
            license: license.as_ptr() as u64,
            // Only these programs have several hooks.
            expected_attach_type: if is_connect_hook { attach_type } else { 0 },
            ..LoadAttributes::default()
        };
        Ok(Self { descriptor: open_with_bpf(BPF_PROG_LOAD, &attributes)?, hook })
    }

    pub fn attach(&self, cgroup: &Path, mode: AttachMode) -> io::Result<()> {
        let directory = File::open(cgroup)?;
        let attributes = AttachAttributes {
            cgroup: directory.as_raw_fd(),
            program: self.descriptor.as_raw_fd(),
            attach_type: self.hook.numbers().1,
            flags: mode as u32,
        };
        call_bpf(BPF_PROG_ATTACH, &attributes).map(drop)
    }
}

/// Detaches the program that was attached with [`AttachMode::Overridable`]. It is not an error if there is none, if the
/// cgroup does not exist, or if the kernel does not support such programs.
pub fn detach_program(cgroup: &Path, hook: Hook) -> io::Result<()> {
    let detach = || {
        let directory = File::open(cgroup)?;
        let attributes = AttachAttributes {
            cgroup: directory.as_raw_fd(),
            // There is only one, so it does not have to be named.
            program: 0,
            attach_type: hook.numbers().1,
            flags: 0,
        };
        call_bpf(BPF_PROG_DETACH, &attributes).map(drop)
    };
    match detach() {
        Err(error) if !is_nothing_attached(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Kernels without `CONFIG_CGROUP_BPF` return `EINVAL`, those without `CONFIG_BPF_SYSCALL` `ENOSYS`.
fn is_nothing_attached(error: &io::Error) -> bool {
    let errors = [Errno::ENOENT, Errno::EINVAL, Errno::ENOSYS];
    errors.iter().any(|errno| error.raw_os_error() == Some(*errno as i32))
}
