//! The seccomp filter of a confined thread.

use libseccomp::error::SeccompError;
use libseccomp::{ScmpAction, ScmpArgCompare, ScmpCompareOp, ScmpFilterContext, ScmpSyscall};

/// What a program with threads and sockets needs on x86-64, 64-bit ARM and 32-bit ARM.
const ALLOWED_CALLS: &str = "
    brk madvise membarrier mmap mmap2 mprotect mremap munmap
    exit exit_group futex futex_time64 getpid gettid prctl restart_syscall rseq set_robust_list tgkill
    sched_getaffinity sched_setaffinity sched_yield
    rt_sigaction rt_sigprocmask rt_sigreturn sigaltstack sigreturn
    clock_getres clock_gettime clock_gettime64 clock_nanosleep clock_nanosleep_time64 gettimeofday nanosleep
    getegid getegid32 geteuid geteuid32 getgid getgid32 getrandom getuid getuid32 sysinfo uname
    close dup dup2 dup3 fcntl fcntl64 pipe2 pread64 pwrite64 read readv splice write writev
    _llseek fdatasync fstat fstat64 fstatat64 ftruncate ftruncate64 lseek newfstatat openat stat64 statx
    epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd2 poll ppoll ppoll_time64
    accept accept4 bind connect getpeername getsockname getsockopt listen setsockopt shutdown socketpair
    recv recvfrom recvmmsg recvmmsg_time64 recvmsg send sendmmsg sendmsg sendto";
/// The type of a socket without the flags that share its argument.
const SOCKET_TYPE_MASK: u64 = 0xf;

/// Other calls fail with `ENOSYS`, so that the C library uses `clone` instead of `clone3`, whose flags no filter can read.
pub(crate) fn load_filter() -> Result<(), SeccompError> {
    let mut filter = ScmpFilterContext::new(ScmpAction::Errno(libc::ENOSYS))?;
    let mut allow = |name: &str, conditions: &[ScmpArgCompare]| {
        filter.add_rule_conditional(ScmpAction::Allow, ScmpSyscall::from_name(name)?, conditions).map(drop)
    };
    let masked = |index, mask, value| ScmpArgCompare::new(index, ScmpCompareOp::MaskedEqual(mask), value);
    let equal = |index, value| masked(index, u32::MAX.into(), value);
    for name in ALLOWED_CALLS.split_whitespace() {
        allow(name, &[])?;
    }
    allow("clone", &[masked(0, libc::CLONE_THREAD as u64, libc::CLONE_THREAD as u64)])?;
    // Raw sockets, netlink and other requests would let the capabilities read or redirect the node's traffic.
    for family in [libc::AF_INET, libc::AF_INET6, libc::AF_UNIX] {
        for kind in [libc::SOCK_STREAM, libc::SOCK_DGRAM] {
            allow("socket", &[equal(0, family as u64), masked(1, SOCKET_TYPE_MASK, kind as u64)])?;
        }
    }
    #[allow(clippy::useless_conversion, reason = "the requests have 32 bits on 32-bit ARM")]
    for request in [libc::FIONBIO, libc::FIONREAD, libc::SIOCGIFNAME, libc::TIOCOUTQ] {
        allow("ioctl", &[equal(1, request.into())])?;
    }
    filter.load()
}
