//! Executes a container's program, after libcontainer has set up the process.

use std::ffi::CString;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use libcontainer::capabilities;
use libcontainer::oci_spec::runtime::{LinuxSeccomp, Process, Spec};
use libcontainer::seccomp::{SeccompError, initialize_seccomp};
use libcontainer::syscall::SyscallError;
use libcontainer::syscall::syscall::create_syscall;
use libcontainer::workload::{Executor, ExecutorError, ExecutorSetEnvsError, ExecutorValidationError};
use nix::errno::Errno;
use nix::unistd::{Gid, Uid};
use resources::rules::failure_texts::{PROGRAM_MISSING, WRONG_PROGRAM_FORMAT};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::container::spec::runtime_spec::DEFAULT_PATH;

/// Executes the program of a container. If that fails, the error is written to a pipe. A successful `execve`
/// closes the pipe, so the parent process can tell both results apart.
#[derive(Clone)]
pub(crate) struct ContainerExecutor {
    error_pipe: Arc<OwnedFd>,
    identity: Option<ExecIdentity>,
    /// The file `cgroup.procs` of a cgroup that the process joins before it executes the program.
    cgroup: Option<Arc<File>>,
}

/// The user, capabilities and seccomp profile that a process started by `exec` applies to itself.
/// libcontainer would start it without a seccomp profile.
#[derive(Clone)]
pub(crate) struct ExecIdentity {
    /// The process with its final user and capabilities. libcontainer starts it as root with all
    /// capabilities.
    pub(crate) process: Process,
    pub(crate) seccomp: Option<LinuxSeccomp>,
    /// libcontainer joins all namespaces of the container except this one.
    pub(crate) user_namespace: Option<Arc<File>>,
}

/// Why a process cannot take on its [`ExecIdentity`].
#[derive(Debug, thiserror::Error)]
enum ExecIdentityError {
    #[error("join the user namespace")]
    JoinUserNamespace(#[source] rustix::io::Errno),
    #[error("set groups")]
    SetGroups(#[source] SyscallError),
    #[error("set user")]
    SetUser(#[source] SyscallError),
    #[error("set capabilities")]
    SetCapabilities(#[source] SyscallError),
    #[error("set no_new_privs")]
    SetNoNewPrivileges(#[source] rustix::io::Errno),
    #[error(transparent)]
    InstallSeccompProfile(#[from] SeccompError),
}

impl ContainerExecutor {
    pub(crate) fn new(error_pipe: OwnedFd, identity: Option<ExecIdentity>, cgroup: Option<File>) -> Self {
        Self { error_pipe: Arc::new(error_pipe), identity, cgroup: cgroup.map(Arc::new) }
    }
}

impl Executor for ContainerExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let spec_process = spec.process().as_ref().ok_or(ExecutorError::InvalidArg)?;
        let process = self.identity.as_ref().map_or(spec_process, |i| &i.process);
        if let Some(cgroup) = &self.cgroup {
            // 0 stands for this process. If it cannot join, its connections to services are forwarded.
            let _ = (&**cgroup).write_all(b"0");
        }
        let result = self.identity.as_ref().map_or(Ok(()), ExecIdentity::apply_to_process);
        let reason = match result {
            Ok(()) => exec_program(process),
            Err(error) => sys::format_error_chain(&error),
        };
        // If the write fails, there is no other way to report the error.
        let _ = rustix::io::write(&*self.error_pipe, reason.as_bytes());
        Err(ExecutorError::Other(reason))
    }

    /// libcontainer's own check refuses some programs that would run. Errors are reported when the program is
    /// executed.
    fn validate(&self, _spec: &Spec) -> Result<(), ExecutorValidationError> {
        Ok(())
    }

    /// Does nothing, because `execve` gets the environment as an argument.
    fn setup_envs(&self, _: std::collections::HashMap<String, String>) -> Result<(), ExecutorSetEnvsError> {
        Ok(())
    }
}

impl ExecIdentity {
    /// Applies the user, groups, capabilities and seccomp profile to this process. Without `no_new_privs`,
    /// only a privileged process can install a seccomp profile, so this is done before dropping privileges.
    fn apply_to_process(&self) -> Result<(), ExecIdentityError> {
        if let Some(namespace) = &self.user_namespace {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::User))
                .map_err(ExecIdentityError::JoinUserNamespace)?;
        }
        let no_new_privileges = self.process.no_new_privileges() == Some(true);
        if !no_new_privileges {
            self.install_seccomp_profile()?;
        }
        let syscall = create_syscall();
        let user = self.process.user();
        let groups: Vec<Gid> =
            user.additional_gids().iter().flatten().map(|gid| Gid::from_raw(*gid)).collect();
        syscall.set_groups(&groups).map_err(ExecIdentityError::SetGroups)?;
        syscall
            .set_id(Uid::from_raw(user.uid()), Gid::from_raw(user.gid()))
            .map_err(ExecIdentityError::SetUser)?;
        capabilities::reset_effective(&*syscall).map_err(ExecIdentityError::SetCapabilities)?;
        if let Some(capability_set) = self.process.capabilities() {
            capabilities::drop_privileges(capability_set, &*syscall)
                .map_err(ExecIdentityError::SetCapabilities)?;
        }
        if no_new_privileges {
            rustix::thread::set_no_new_privs(true).map_err(ExecIdentityError::SetNoNewPrivileges)?;
            self.install_seccomp_profile()?;
        }
        Ok(())
    }

    fn install_seccomp_profile(&self) -> Result<(), ExecIdentityError> {
        if let Some(profile) = &self.seccomp {
            initialize_seccomp(profile)?;
        }
        Ok(())
    }
}

/// Replaces this process by the container's program. Returns only if that fails, with the reason.
fn exec_program(process: &Process) -> String {
    let args = process.args().clone().unwrap_or_default();
    let env = process.env().clone().unwrap_or_default();
    let Some(program) = args.first().filter(|p| !p.is_empty()) else { return "no command to run".into() };
    let c_strings =
        |list: &[String]| list.iter().map(|s| CString::new(s.as_str())).collect::<Result<Vec<_>, _>>();
    let (Ok(c_args), Ok(c_env)) = (c_strings(&args), c_strings(&env)) else {
        return "an argument or environment variable contains a null byte".into();
    };
    restore_default_sigpipe();
    let mut reported_errno = Errno::ENOENT;
    for candidate in program_candidates(program, &env) {
        let Ok(path) = CString::new(candidate) else { continue };
        let Err(errno) = nix::unistd::execve(&path, &c_args, &c_env);
        match errno {
            Errno::ENOENT | Errno::ENOTDIR => {}
            Errno::EACCES => reported_errno = errno,
            other => return exec_error_message(program, other),
        }
    }
    exec_error_message(program, reported_errno)
}

/// Returns the paths at which a program can be, according to `PATH` in `env`.
fn program_candidates(program: &str, env: &[String]) -> Vec<String> {
    if program.contains('/') {
        return vec![program.to_owned()];
    }
    let path = env.iter().find_map(|e| e.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH);
    path.split(':')
        .map(|dir| if dir.is_empty() { format!("./{program}") } else { format!("{dir}/{program}") })
        .collect()
}

fn exec_error_message(program: &str, errno: Errno) -> String {
    match errno {
        Errno::ENOENT if program.contains('/') => {
            format!("exec: {program:?}: no such file or directory (or its interpreter is missing)")
        }
        Errno::ENOENT => format!("exec: {program:?}: {PROGRAM_MISSING} in $PATH"),
        Errno::EACCES => format!("exec: {program:?}: permission denied"),
        Errno::ENOEXEC => {
            format!("exec: {program:?}: {WRONG_PROGRAM_FORMAT} (built for another architecture?)")
        }
        other => format!("exec: {program:?}: {}", other.desc()),
    }
}

/// Rust programs ignore SIGPIPE, and an ignored signal stays ignored after `execve`. The container's program
/// must start with the default action.
#[allow(unsafe_code)]
fn restore_default_sigpipe() {
    use nix::sys::signal::{SigHandler, Signal, signal};
    // SAFETY: this sets the default action, so no signal handler can run.
    let _ = unsafe { signal(Signal::SIGPIPE, SigHandler::SigDfl) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_searched_in_path() {
        let env = ["A=b".to_owned(), "PATH=/x:/y".to_owned()];
        assert_eq!(program_candidates("sh", &env), ["/x/sh", "/y/sh"]);
        assert_eq!(program_candidates("./sh", &env), ["./sh"]);
        assert_eq!(program_candidates("sh", &[]).len(), 6);
    }
}
