//! Socket options that `rustix` lacks, and the names of the agent's network interfaces.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::libc;

/// The names of all network interfaces that the agent creates on the host begin with this: the bridge, the tunnels and the
/// links of pods.
pub const CLUSTER_INTERFACE_PREFIX: &str = "bram";

/// Sets a socket option whose value is an integer.
#[allow(unsafe_code)]
pub fn set_socket_option(
    socket: impl AsFd,
    level: libc::c_int,
    option: libc::c_int,
    value: u32,
) -> io::Result<()> {
    // SAFETY: the kernel reads an integer of that size, which outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_fd().as_raw_fd(),
            level,
            option,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    Errno::result(result)?;
    Ok(())
}

/// Lets the kernel select the port of a bound socket when it connects, so that one port can serve many endpoints.
pub fn defer_port_selection(socket: impl AsFd) -> io::Result<()> {
    set_socket_option(socket, libc::SOL_IP, libc::IP_BIND_ADDRESS_NO_PORT, 1)
}
