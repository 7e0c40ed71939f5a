//! The priority of the threads that Raft depends on. If they waited behind other work of a busy node, followers
//! would replace a leader that is alive.

use std::io;

use nix::libc;

/// Nice value of the threads that run Raft, write its log and carry its messages. They need little CPU time,
/// but need it soon. Only the kernel's own threads use lower values.
const RAFT_NICE_VALUE: i32 = -15;
/// `IOPRIO_PRIO_VALUE(IOPRIO_CLASS_RT, 4)` of ioprio_set(2). `mq-deadline`, the scheduler of SD cards, ignores
/// the levels within a class.
const REALTIME_IO_PRIORITY: libc::c_int = (1 << 13) | 4;
/// `IOPRIO_CLASS_NONE`: the priority follows from the nice value.
const DEFAULT_IO_PRIORITY: libc::c_int = 0;
const IOPRIO_WHO_PROCESS: libc::c_int = 1;

/// Lets the kernel prefer the current thread to all normal ones. This needs `CAP_SYS_NICE`.
pub(crate) fn prioritize_current_thread() -> io::Result<()> {
    // On Linux, this changes only the calling thread.
    Ok(rustix::process::setpriority_process(None, RAFT_NICE_VALUE)?)
}

/// Lets the disk serve the current thread before other threads, which may have queued seconds of work on an SD
/// card. This needs `CAP_SYS_NICE` or `CAP_SYS_ADMIN`.
pub(crate) fn prioritize_io_of_current_thread() -> io::Result<()> {
    set_io_priority(REALTIME_IO_PRIORITY)
}

/// Gives the current thread the normal priority for the CPU and the disk.
pub(crate) fn reset_priority_of_current_thread() -> io::Result<()> {
    rustix::process::setpriority_process(None, 0)?;
    set_io_priority(DEFAULT_IO_PRIORITY)
}

#[allow(unsafe_code)]
fn set_io_priority(priority: libc::c_int) -> io::Result<()> {
    // SAFETY: the system call takes only integers. 0 selects the calling thread.
    let result = unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, priority) };
    nix::errno::Errno::result(result)?;
    Ok(())
}
