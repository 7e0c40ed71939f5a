//! The system call `bpf(2)`.

use nix::libc;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// Calls `bpf(2)`. `attributes` has the first fields of `union bpf_attr` for the command; the kernel treats the
/// missing ones as zero. Addresses in it must be valid during the call.
#[allow(unsafe_code)]
pub(crate) fn call_bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<RawFd> {
    // SAFETY: the kernel reads `size_of::<T>()` bytes of `attributes`, and the memory that its fields point to.
    // All callers keep that memory alive, and no command of this crate writes to it.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, attributes, size_of::<T>()) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    RawFd::try_from(result).map_err(io::Error::other)
}

/// Calls `bpf(2)` with a command that creates a file descriptor.
#[allow(unsafe_code)]
pub(crate) fn open_with_bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<OwnedFd> {
    let descriptor = call_bpf(command, attributes)?;
    // SAFETY: the kernel has just created this file descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}
