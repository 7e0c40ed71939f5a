//! The `exec` helper process. It runs one command inside a running container and reports the exit code. When
//! the agent closes its end of the control socket, the helper kills the command.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::oci_spec::runtime::{LinuxSeccomp, Process, Spec};
use libcontainer::syscall::syscall::SyscallType;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, Signal};
use serde_json::{Value, json};

use crate::api::ExecSpec;
use crate::cgroup::CgroupHierarchy;
use crate::cgroup::service_connections::open_cgroup_beside_v1;
use crate::container::bundle::{ContainerBundle, ShimJob};
use crate::container::process_start_error::{ProcessStartError, failed_step};
use crate::helper::container_executor::{ContainerExecutor, ExecIdentity};
use crate::helper::control_socket::{self, HelperReport};
use crate::helper::error_recorder::RecordedErrors;
use crate::helper::process_isolation;
use crate::helper::process_stdio::{ParentStdio, ProcessStdio};
use crate::helper::shim::{reap_child, wait_for_exec};

pub(crate) fn run_exec_helper(
    dir: &ContainerBundle,
    library_errors: &RecordedErrors,
    control: OwnedFd,
) -> io::Result<()> {
    let Some((spec, _)) = control_socket::receive_message::<ExecSpec>(control.as_fd())? else {
        return Ok(());
    };
    let job = dir.read_shim_job()?;
    process_isolation::set_open_files_limit(job.spec.open_files_limit)?;
    if let Some(score) = job.spec.resources.oom_score_adj {
        // The command inherits this value. The kernel can refuse a lower one, and then the command has the
        // same value as the agent.
        let _ = fs::write("/proc/self/oom_score_adj", score.to_string());
    }
    match start_command(dir, &job, &spec) {
        Ok((pid, pidfd, stdio)) => {
            let fds: Vec<BorrowedFd<'_>> = [&stdio.terminal, &stdio.stdin, &stdio.stdout, &stdio.stderr]
                .into_iter()
                .flatten()
                .map(AsFd::as_fd)
                .collect();
            let report = HelperReport::Started {
                pid: pid.as_raw_nonzero().get().unsigned_abs(),
                at: sys::now_rfc3339(),
            };
            let result = control_socket::send_message(control.as_fd(), &report, &fds);
            drop(stdio);
            if result.is_err() || !wait_for_exit_or_disconnect(&control, &pidfd)? {
                // The process group includes the child processes of a shell.
                let _ = rustix::process::kill_process_group(pid, Signal::KILL);
                let _ = rustix::process::pidfd_send_signal(&pidfd, Signal::KILL);
            }
            let (code, _) = reap_child(&pidfd)?;
            let _ = control_socket::send_message(control.as_fd(), &HelperReport::Exited(code), &[]);
            Ok(())
        }
        Err(error) => {
            let reason = library_errors.add_cause(sys::format_error_chain(&error));
            control_socket::send_message(control.as_fd(), &HelperReport::Failed(reason), &[])
        }
    }
}

/// A temporary copy of libcontainer's state of one container. libcontainer leaves a socket next to the state for each
/// command, so exec probes would use up the inodes of the file system.
struct ExecStateDir(PathBuf);

impl ExecStateDir {
    fn create(bundle: &ContainerBundle, container_id: &str) -> io::Result<Self> {
        let original = bundle.libcontainer_dir();
        let copy = Self(original.join(format!(".exec-{}", std::process::id())));
        fs::create_dir_all(copy.0.join(container_id))?;
        for name in ["state.json", "youki_config.json"] {
            fs::copy(original.join(container_id).join(name), copy.0.join(container_id).join(name))?;
        }
        Ok(copy)
    }
}

impl Drop for ExecStateDir {
    fn drop(&mut self) {
        // After an error, the directory is removed with the container.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn start_command(
    dir: &ContainerBundle,
    job: &ShimJob,
    spec: &ExecSpec,
) -> Result<(Pid, OwnedFd, ParentStdio), ProcessStartError> {
    let state_dir =
        ExecStateDir::create(dir, &job.spec.id).map_err(failed_step("copy the container's state"))?;
    let process_file = state_dir.0.join("process.json");
    let (process, identity) = build_exec_process(dir, job, spec)?;
    fs::write(&process_file, process.to_string()).map_err(failed_step("write process.json"))?;
    std::env::set_current_dir(dir.path())?;
    let console = format!("exec-{}.sock", std::process::id());
    let stdio = ProcessStdio::create(spec.tty.then_some(console.as_str()), spec.stdin)
        .map_err(failed_step("make pipes"))?;
    let (errors, error_end) =
        rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(io::Error::from)?;
    let cgroup = open_cgroup_beside_v1(&CgroupHierarchy::detect()?, &job.cgroup);
    let mut builder = ContainerBuilder::new(job.spec.id.clone(), SyscallType::Linux)
        .with_root_path(&state_dir.0)?
        .with_executor(ContainerExecutor::new(error_end, Some(identity), cgroup));
    let pending_stdio = stdio.pass_to_builder(&mut builder);
    if spec.tty {
        builder = builder.with_console_socket(Some(dir.join(&console)));
    }
    // With `detach`, libcontainer sends the terminal to the console socket.
    let build_result = builder.as_tenant().with_process(Some(&process_file)).with_detach(spec.tty).build();
    let pid = match build_result {
        Ok((pid, _)) => Pid::from_raw(pid.as_raw()).ok_or(ProcessStartError::NoPid)?,
        Err(e) => {
            let _ = fs::remove_file(dir.join(&console));
            return Err(wait_for_exec(errors).err().unwrap_or_else(|| e.into()));
        }
    };
    let pidfd = rustix::process::pidfd_open(pid, PidfdFlags::empty()).map_err(failed_step("pidfd"))?;
    let parent_stdio = pending_stdio.receive_console().map_err(failed_step("receive the terminal"))?;
    wait_for_exec(errors)?;
    Ok((pid, pidfd, parent_stdio))
}

/// Returns the process description for libcontainer, and the identity that the process takes on before it
/// runs the command.
fn build_exec_process(
    dir: &ContainerBundle,
    job: &ShimJob,
    spec: &ExecSpec,
) -> Result<(Value, ExecIdentity), ProcessStartError> {
    let path = dir.join("config.json");
    let text = fs::read(&path).map_err(failed_step(format!("read {}", path.display())))?;
    let config: Spec = serde_json::from_slice(&text).map_err(failed_step(path.display().to_string()))?;
    let mut process: Process = config.process().clone().ok_or(ProcessStartError::NoProcessInSpec)?;
    process.set_args(Some(spec.command.clone()));
    process.set_terminal(Some(spec.tty));
    if spec.tty {
        let mut env = process.env().clone().unwrap_or_default();
        if !env.iter().any(|e| e.starts_with("TERM=")) {
            env.push("TERM=xterm".into());
        }
        process.set_env(Some(env));
    }
    let seccomp: Option<LinuxSeccomp> = config.linux().as_ref().and_then(|l| l.seccomp().clone());
    let initial_process = json!({
        "terminal": spec.tty,
        "user": { "uid": 0, "gid": 0 },
        "args": spec.command,
        "env": process.env(),
        "cwd": process.cwd(),
        "apparmorProfile": process.apparmor_profile(),
    });
    let user_namespace = job.spec.sandbox.user.as_ref().map(|namespace| fs::File::open(&namespace.path));
    let user_namespace =
        user_namespace.transpose().map_err(failed_step("open the user namespace"))?.map(Arc::new);
    Ok((initial_process, ExecIdentity { process, seccomp, user_namespace }))
}

/// Returns true when the command has ended, and false when the agent has closed its end of the control
/// socket.
fn wait_for_exit_or_disconnect(control: &OwnedFd, pidfd: &OwnedFd) -> io::Result<bool> {
    loop {
        let mut fds = [
            PollFd::new(pidfd, PollFlags::IN),
            // `poll` reports a hang-up in any case. No other event of the control socket matters.
            PollFd::new(control, PollFlags::RDHUP),
        ];
        match poll(&mut fds, None) {
            Err(rustix::io::Errno::INTR) => continue,
            other => other?,
        };
        if !fds[0].revents().is_empty() {
            return Ok(true);
        }
        if !fds[1].revents().is_empty() {
            return Ok(false);
        }
    }
}
