//! The `shim` helper process. It creates one container, is the parent of its main process, owns its log and
//! terminal, and records its exit on disk. So containers keep running while the agent restarts.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

use libcontainer::container::Container;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use rustix::process::{Pid, PidfdFlags};

use crate::api::{ContainerExit, ProcessUser};
use crate::cgroup::CgroupHierarchy;
use crate::cgroup::device_filter::{AllowedDevice, DeviceFilter};
use crate::cgroup::service_connections::{keep_service_addresses, open_cgroup_beside_v1};
use crate::container::bundle::{ContainerBundle, ProcessIdentity, ShimJob, ShimState};
use crate::container::image_volumes;
use crate::container::log::ContainerLog;
use crate::container::process_start_error::{ProcessStartError, failed_step};
use crate::container::spec::host_devices::{allowed_devices, find_assigned_devices};
use crate::container::spec::runtime_spec;
use crate::helper::bundle_setup::{OciConfig, create_oci_config, mount_image_volumes, mount_rootfs};
use crate::helper::container_executor::ContainerExecutor;
use crate::helper::control_socket::{self, HelperReport, StartRequest};
use crate::helper::error_recorder::RecordedErrors;
use crate::helper::process_stdio::ProcessStdio;
use crate::helper::shim_io::StreamRelay;
use crate::helper::{dev_mounts, process_isolation};

/// Socket in the container's directory, on which libcontainer sends the terminal.
const CONSOLE_SOCKET: &str = "console.sock";
/// Exit code of a container that could not be started, as in containerd.
pub(crate) const START_ERROR_EXIT_CODE: i32 = 128;

/// Entry point of the helper. `control` is the socket to the agent.
pub(crate) fn run_shim(
    bundle: &ContainerBundle,
    recorded_errors: &RecordedErrors,
    control: OwnedFd,
) -> io::Result<()> {
    let job = bundle.read_shim_job()?;
    process_isolation::set_open_files_limit(job.spec.open_files_limit)?;
    let shim = ProcessIdentity::from_pid(std::process::id())
        .ok_or_else(|| io::Error::other("cannot read /proc/self/stat"))?;
    let mut state =
        ShimState { boot_id: sys::read_boot_id(), shim, init: None, started_at: None, user: None };
    bundle.write_state(&state)?;
    control_socket::send_message(control.as_fd(), &HelperReport::Ready, &[])?;
    if control_socket::receive_message::<StartRequest>(control.as_fd())?.is_none() {
        // The agent stopped before it requested the start. The next agent reports that the container was not
        // started.
        return Ok(());
    }
    let hierarchy = CgroupHierarchy::detect()?;
    match SupervisedContainer::create_and_start(bundle, &job, &hierarchy) {
        Ok(container) => {
            let started_at = sys::now_rfc3339();
            state.init = ProcessIdentity::from_pid(container.pid);
            state.started_at = Some(started_at.clone());
            state.user = Some(container.user.clone());
            bundle.write_state(&state)?;
            // If the agent has stopped, the next one reads the container's PID from `state.json`.
            let _ = control_socket::send_message(
                control.as_fd(),
                &HelperReport::Started { pid: container.pid, at: started_at },
                &[],
            );
            drop(control);
            sys::heap_trim::trim_memory();
            container.supervise_until_exit(bundle, &job, &hierarchy)
        }
        Err(error) => {
            let reason = recorded_errors.add_cause(sys::format_error_chain(&error));
            let exit = ContainerExit {
                code: START_ERROR_EXIT_CODE,
                signal: None,
                oom_killed: false,
                finished_at: sys::now_rfc3339(),
                error: Some(reason.clone()),
            };
            let _ = hierarchy.kill_all_processes(&job.cgroup);
            let _ = hierarchy.remove_cgroup(&job.cgroup);
            job.remove_volatile_files();
            bundle.write_exit(&job, &exit)?;
            let _ = control_socket::send_message(control.as_fd(), &HelperReport::Failed(reason), &[]);
            Ok(())
        }
    }
}

struct SupervisedContainer {
    pid: u32,
    pidfd: OwnedFd,
    user: ProcessUser,
    container: Container,
    stream_relay: StreamRelay,
}

impl SupervisedContainer {
    fn create_and_start(
        bundle: &ContainerBundle,
        job: &ShimJob,
        hierarchy: &CgroupHierarchy,
    ) -> Result<Self, ProcessStartError> {
        let assigned_devices = find_assigned_devices(&job.spec).map_err(failed_step("find the devices"))?;
        let device_access =
            DeviceAccessControl::new(job, &allowed_devices(&job.spec.mounts, &assigned_devices), hierarchy);
        mount_rootfs(bundle, job, device_access.allow_device_nodes())
            .map_err(failed_step("mount the root file system"))?;
        let mut spec = mount_image_volumes(bundle, job)?;
        image_volumes::add_image_volumes(bundle, job, &mut spec)?;
        let OciConfig { json, late_mounts, user } = create_oci_config(
            bundle,
            job,
            &mut spec,
            &assigned_devices,
            hierarchy,
            device_access.allow_device_nodes(),
        )?;
        bundle
            .link_volatile_files(job)
            .map_err(failed_step(format!("create {}", job.volatile_dir().display())))?;
        fs::write(bundle.join("config.json"), json).map_err(failed_step("write config.json"))?;
        std::env::set_current_dir(bundle.path())?;
        let log = ContainerLog::open(&job.spec.log_path)
            .map_err(failed_step(format!("open log {}", job.spec.log_path.display())))?;
        let attach_listener = listen_for_attach(&job.socket)
            .map_err(failed_step(format!("listen at {}", job.socket.display())))?;

        let stdio = ProcessStdio::create(job.spec.tty.then_some(CONSOLE_SOCKET), job.spec.stdin)
            .map_err(failed_step("make pipes"))?;
        let (exec_error_reader, exec_error_writer) =
            rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).map_err(io::Error::from)?;
        let cgroup = open_cgroup_beside_v1(hierarchy, &job.cgroup);
        let mut builder = ContainerBuilder::new(job.spec.id.clone(), SyscallType::Linux)
            .with_root_path(bundle.libcontainer_dir())?
            .with_executor(ContainerExecutor::new(exec_error_writer, None, cgroup));
        let pending_stdio = stdio.pass_to_builder(&mut builder);
        if job.spec.tty {
            builder = builder.with_console_socket(Some(bundle.join(CONSOLE_SOCKET)));
        }
        let (mut container, _) = builder.as_init(bundle.path()).with_systemd(false).build()?;
        let pid =
            container.pid().map(|p| p.as_raw()).and_then(Pid::from_raw).ok_or(ProcessStartError::NoPid)?;
        let pidfd =
            rustix::process::pidfd_open(pid, PidfdFlags::empty()).map_err(failed_step("open the pidfd"))?;
        let raw_pid = pid.as_raw_nonzero().get().unsigned_abs();
        let result = set_oom_score_adj(job, raw_pid)
            .and_then(|()| device_access.attach_device_filter(job, hierarchy))
            .map(|()| keep_service_addresses(job, hierarchy))
            .and_then(|()| Ok(dev_mounts::attach_dev_mounts(raw_pid, &late_mounts, job.spec.tty)?))
            .and_then(|()| pending_stdio.receive_console().map_err(failed_step("receive the terminal")))
            .and_then(|stdio| {
                container.start()?;
                wait_for_exec(exec_error_reader)?;
                StreamRelay::new(stdio, log, attach_listener).map_err(failed_step("set up streams"))
            });
        match result {
            Ok(stream_relay) => Ok(Self { pid: raw_pid, pidfd, user, container, stream_relay }),
            Err(error) => {
                let _ = rustix::process::pidfd_send_signal(&pidfd, rustix::process::Signal::KILL);
                let _ = reap_child(&pidfd);
                let _ = container.delete(true);
                Err(error)
            }
        }
    }

    fn supervise_until_exit(
        mut self,
        bundle: &ContainerBundle,
        job: &ShimJob,
        hierarchy: &CgroupHierarchy,
    ) -> io::Result<()> {
        // If the container has its own PID namespace, its init reaps orphans. Otherwise they become children
        // of the shim.
        let reaps_orphans = job.spec.host_pid || job.spec.pid_of.is_some();
        self.stream_relay.forward_until_exit(&self.pidfd, reaps_orphans.then_some(self.pid))?;
        let (code, signal) = reap_child(&self.pidfd)?;
        if let Err(e) = hierarchy.kill_all_processes(&job.cgroup) {
            eprintln!("shim: kill the container's processes: {e}");
        }
        let oom_killed = hierarchy.count_oom_kills(&job.cgroup) > 0;
        self.stream_relay.drain_output();
        let exit = ContainerExit { code, signal, oom_killed, finished_at: sys::now_rfc3339(), error: None };
        bundle.remove_overlay_directories();
        bundle.write_exit(job, &exit)?;
        // The deletion comes last, because it removes the cgroup, whose OOM counter was read above.
        if let Err(e) = self.container.delete(true) {
            eprintln!("shim: delete: {}", sys::format_error_chain(&e));
        }
        hierarchy.remove_cgroup(&job.cgroup)?;
        job.remove_volatile_files();
        Ok(())
    }
}

/// Waits for a child process and reaps it. Returns the exit code and, if a signal ended the process, the
/// signal's number.
pub(crate) fn reap_child(pidfd: &OwnedFd) -> io::Result<(i32, Option<i32>)> {
    use rustix::process::{WaitId, WaitIdOptions, waitid};
    let status = loop {
        match waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED) {
            Err(rustix::io::Errno::INTR) => {}
            other => break other?,
        }
    };
    let status = status.ok_or_else(|| io::Error::other("waitid returned no status"))?;
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => Ok((code, None)),
        (None, Some(signal)) => Ok((128 + signal, Some(signal))),
        (None, None) => Err(io::Error::other("the child has neither exited nor been killed")),
    }
}

/// Waits until the container's program is executed, which closes the pipe. If that fails, the pipe has the
/// reason.
pub(crate) fn wait_for_exec(error_reader: OwnedFd) -> Result<(), ProcessStartError> {
    let mut reason = String::new();
    File::from(error_reader)
        .take(4096)
        .read_to_string(&mut reason)
        .map_err(failed_step("wait until the program starts"))?;
    if reason.is_empty() { Ok(()) } else { Err(ProcessStartError::ExecFailed(reason)) }
}

/// How a container's access to the node's devices is limited.
enum DeviceAccessControl {
    /// A privileged container may open all devices.
    None,
    /// The devices controller of cgroup v1 allows or denies each device.
    CgroupV1,
    /// On cgroup v2, a BPF program allows or denies each device.
    CgroupV2Filter(DeviceFilter),
    /// The kernel does not support BPF programs for devices, so on cgroup v2 the container gets no device
    /// nodes at all.
    NoDeviceNodes,
}

impl DeviceAccessControl {
    fn new(job: &ShimJob, devices: &[AllowedDevice], hierarchy: &CgroupHierarchy) -> Self {
        if job.spec.privileged {
            return Self::None;
        }
        if !hierarchy.is_v2() {
            return Self::CgroupV1;
        }
        let devices = [runtime_spec::DEFAULT_ALLOWED_DEVICES, devices].concat();
        DeviceFilter::load(&devices).map_or_else(
            |error| {
                eprintln!("shim: load device filter: {error}; dropping CAP_MKNOD");
                Self::NoDeviceNodes
            },
            Self::CgroupV2Filter,
        )
    }

    /// Whether the container may have device nodes. `false` if nothing can limit which devices it opens.
    fn allow_device_nodes(&self) -> bool {
        !matches!(self, Self::NoDeviceNodes)
    }

    /// Attaches the device filter, if there is one. Must be called after the container's cgroup is created
    /// and before its program starts.
    fn attach_device_filter(
        &self,
        job: &ShimJob,
        hierarchy: &CgroupHierarchy,
    ) -> Result<(), ProcessStartError> {
        let (Self::CgroupV2Filter(filter), CgroupHierarchy::V2(root)) = (self, hierarchy) else {
            return Ok(());
        };
        let cgroup = root.join(job.cgroup.trim_start_matches('/'));
        filter
            .attach_to_cgroup(&cgroup)
            .map_err(failed_step(format!("attach the device filter to {}", cgroup.display())))
    }
}

fn set_oom_score_adj(job: &ShimJob, pid: u32) -> Result<(), ProcessStartError> {
    let Some(score) = job.spec.resources.oom_score_adj else { return Ok(()) };
    match fs::write(format!("/proc/{pid}/oom_score_adj"), score.to_string()) {
        // A lower score needs `CAP_SYS_RESOURCE`, which the agent may not have. Then the container keeps the
        // inherited score.
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        other => other.map_err(failed_step("set oom_score_adj")),
    }
}

fn listen_for_attach(socket: &Path) -> io::Result<UnixListener> {
    if let Some(dir) = socket.parent() {
        fs::create_dir_all(dir)?;
    }
    sys::ignore_missing(fs::remove_file(socket))?;
    let listener = UnixListener::bind(socket)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}
