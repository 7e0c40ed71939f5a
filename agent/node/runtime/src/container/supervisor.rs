//! Starts, recovers, signals and removes the containers of this node.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use sys::remove_tree;
use sys::{run_blocking, run_file_operation};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle};

use crate::api::{ContainerExit, ContainerSpec, ProcessUser, RuntimeContainer, RuntimeError};
use crate::cgroup::{CgroupHierarchy, join_cgroup_path};
use crate::config::RuntimeConfig;
use crate::container::bundle::{ContainerBundle, ProcessIdentity, ShimJob, ShimState};
use crate::helper::control_socket::{ControlSocket, HelperReport, StartRequest};
use crate::helper::shim::START_ERROR_EXIT_CODE;
use crate::helper::shim_spawner::{ShimSpawner, SpawnedShim, SpawnerProcess};

/// If a container has not started after this time, its shim is killed.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// How often `state.json` is read while a container starts whose shim is connected to an earlier agent.
const START_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time for each signal. The pod's grace period is unknown, and the start of the agent waits.
const DAMAGED_CONTAINER_STOP_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };
const MAX_CONTAINER_ID_LENGTH: usize = 128;
/// Exit code of a container whose shim ended without recording one: 128 plus SIGKILL, because the container
/// is killed too.
const LOST_CONTAINER_EXIT_CODE: i32 = 137;

/// A container with its files and its current state.
#[derive(Debug)]
pub(crate) struct ContainerEntry {
    pub(crate) job: ShimJob,
    pub(crate) dir: ContainerBundle,
    run_state: watch::Sender<ContainerRunState>,
}

/// The part of a container's state that changes while it runs.
#[derive(Clone, Debug, Default)]
struct ContainerRunState {
    init: Option<ProcessIdentity>,
    started_at: Option<String>,
    user: Option<ProcessUser>,
    exit: Option<ContainerExit>,
}

impl ContainerEntry {
    fn new(dir: ContainerBundle, job: ShimJob) -> Arc<Self> {
        Arc::new(Self { job, dir, run_state: watch::Sender::default() })
    }

    pub(crate) fn to_runtime_container(&self) -> RuntimeContainer {
        let run_state = self.run_state.borrow();
        RuntimeContainer {
            id: self.job.spec.id.clone(),
            image_id: self.job.spec.image.clone(),
            mounted_image_ids: self.job.spec.mounted_image_ids().cloned().collect(),
            labels: self.job.spec.labels.clone(),
            pid: run_state.init.filter(|_| run_state.exit.is_none()).map(|p| p.pid),
            started_at: run_state.started_at.clone(),
            user: run_state.user.clone(),
            exit: run_state.exit.clone(),
            log_path: self.job.spec.log_path.clone(),
        }
    }

    /// Returns a pidfd of the main process, or `None` if it does not run.
    pub(crate) fn init_pidfd(&self) -> Option<OwnedFd> {
        let run_state = self.run_state.borrow();
        if run_state.exit.is_some() { None } else { run_state.init?.open_pidfd() }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.run_state.borrow().exit.is_some()
    }

    /// Waits until the container has ended.
    pub(crate) async fn wait_for_exit(&self) -> Result<ContainerExit, RuntimeError> {
        let mut run_state = self.run_state.subscribe();
        let exit = run_state.wait_for(|l| l.exit.is_some()).await.ok().and_then(|l| l.exit.clone());
        exit.ok_or_else(|| RuntimeError::NodeFailure("the runtime is shutting down".into()))
    }
}

/// All containers that the runtime manages.
pub(crate) struct ContainerSupervisor {
    config: RuntimeConfig,
    hierarchy: Arc<CgroupHierarchy>,
    shim_spawner: ShimSpawner,
    entries: Mutex<HashMap<String, Arc<ContainerEntry>>>,
}

impl ContainerSupervisor {
    /// Reads the containers that an earlier agent started. Must be called in a tokio runtime, because it
    /// spawns tasks.
    pub(crate) fn open(
        config: &RuntimeConfig,
        hierarchy: Arc<CgroupHierarchy>,
    ) -> Result<Self, RuntimeError> {
        let node_error =
            |e: io::Error| RuntimeError::NodeFailure(format!("read the containers directory: {e}"));
        for dir in [config.containers_dir(), config.sockets_dir()] {
            fs::create_dir_all(&dir).map_err(node_error)?;
            // Containers' files can include secrets and setuid programs, so other users of the host must not
            // reach them.
            sys::ignore_disk_failure(fs::set_permissions(&dir, fs::Permissions::from_mode(0o700)))
                .map_err(node_error)?;
        }
        let shim_spawner = ShimSpawner::new(config.helper_program.clone());
        let supervisor = Self { config: config.clone(), hierarchy, shim_spawner, entries: Mutex::default() };
        for entry in fs::read_dir(config.containers_dir()).map_err(node_error)? {
            let dir = ContainerBundle::new(entry.map_err(node_error)?.path());
            match dir.read_shim_job() {
                Ok(job) => supervisor.recover_running(dir, job),
                Err(e) => {
                    // `job.json` is written first and deleted first. Unless it is damaged, the container never
                    // ran or is partly removed.
                    tracing::debug!(dir = %dir.path().display(), error = %e, "removing container without job.json");
                    stop_container_without_job(&dir, &e);
                    sys::ignore_disk_failure(remove_tree(dir.path())).map_err(node_error)?;
                }
            }
        }
        Ok(supervisor)
    }

    fn recover_running(&self, dir: ContainerBundle, job: ShimJob) {
        let state = dir.read_state();
        let exit = dir.read_exit(&job);
        let entry = ContainerEntry::new(dir, job);
        entry.run_state.send_modify(|run_state| {
            run_state.init = state.as_ref().filter(|s| s.boot_id == sys::read_boot_id()).and_then(|s| s.init);
            run_state.started_at = state.as_ref().and_then(|s| s.started_at.clone());
            run_state.user = state.as_ref().and_then(|s| s.user.clone());
            run_state.exit = exit.clone();
        });
        self.entries.lock().insert(entry.job.spec.id.clone(), entry.clone());
        // The shim can still run although `exit.json` exists, because it writes the file before it cleans up.
        let shim =
            state.as_ref().filter(|s| s.boot_id == sys::read_boot_id()).and_then(|s| s.shim.open_pidfd());
        match shim {
            Some(shim) => {
                if state.is_some_and(|state| state.init.is_none()) {
                    tokio::spawn(record_unreported_start(entry.clone()));
                }
                self.watch_shim(entry, shim, None);
            }
            None if exit.is_none() => {
                let hierarchy = self.hierarchy.clone();
                tokio::task::spawn_blocking(move || record_exit(&entry, &hierarchy, state.as_ref()));
            }
            None => {}
        }
    }

    /// Waits in the background until the shim has ended, and then records the container's exit.
    fn watch_shim(&self, entry: Arc<ContainerEntry>, shim: OwnedFd, spawner: Option<Arc<SpawnerProcess>>) {
        let hierarchy = Arc::downgrade(&self.hierarchy);
        tokio::spawn(async move {
            if let Err(e) = sys::wait_for_process_exit(shim).await {
                tracing::error!(container = entry.job.spec.id, error = %e, "failed to wait for shim");
            }
            drop(spawner);
            let record_task = tokio::task::spawn_blocking(move || {
                // If this runtime was closed in the meantime, the next one records the exit.
                if let Some(hierarchy) = hierarchy.upgrade() {
                    record_exit(&entry, &hierarchy, entry.dir.read_state().as_ref());
                }
            });
            if let Err(e) = record_task.await {
                tracing::error!(error = %e, "failed to record container exit");
            }
        });
    }

    pub(crate) fn get(&self, id: &str) -> Result<Arc<ContainerEntry>, RuntimeError> {
        self.entries.lock().get(id).cloned().ok_or_else(|| RuntimeError::NotFound(format!("container {id}")))
    }

    pub(crate) fn list(&self) -> Vec<Arc<ContainerEntry>> {
        self.entries.lock().values().cloned().collect()
    }

    pub(crate) fn is_image_in_use(&self, image: &str) -> bool {
        let uses =
            |spec: &ContainerSpec| spec.image == image || spec.mounted_image_ids().any(|id| id == image);
        self.entries.lock().values().any(|e| uses(&e.job.spec))
    }

    /// Writes a new container to disk. Its images cannot be removed while it exists. See [`ShimJob`] for
    /// `mounted_image_layers` and `volumes`. The caller has checked the spec with
    /// [`validate_container_spec`].
    pub(crate) fn register_container(
        &self,
        spec: ContainerSpec,
        layers: Vec<String>,
        mounted_image_layers: BTreeMap<String, Vec<String>>,
        volumes: Vec<String>,
    ) -> Result<Arc<ContainerEntry>, RuntimeError> {
        let job = ShimJob {
            layers_dir: self.config.layers_dir(),
            layers,
            mounted: mounted_image_layers,
            volumes,
            cgroup: join_cgroup_path(&self.config.cgroup_root, &spec.cgroup),
            socket: self.config.sockets_dir().join(attach_socket_name(&spec.id)),
            spec,
        };
        let dir = ContainerBundle::new(self.config.containers_dir().join(&job.spec.id));
        fs::create_dir(dir.path()).map_err(|e| match e.kind() {
            io::ErrorKind::AlreadyExists => {
                RuntimeError::StartFailed(format!("container {} already exists", job.spec.id))
            }
            _ => RuntimeError::NodeFailure(format!("create {}: {e}", dir.path().display())),
        })?;
        if let Err(e) = dir.write_shim_job(&job) {
            let _ = fs::remove_dir_all(dir.path());
            return Err(RuntimeError::NodeFailure(format!("write the container's job.json: {e}")));
        }
        let entry = ContainerEntry::new(dir, job);
        self.entries.lock().insert(entry.job.spec.id.clone(), entry.clone());
        Ok(entry)
    }

    /// Starts a registered container. If that fails, the container stays in the list as ended until it is
    /// removed.
    pub(crate) async fn start_registered(
        &self,
        entry: Arc<ContainerEntry>,
    ) -> Result<RuntimeContainer, RuntimeError> {
        let handshake = match self.spawn_shim(&entry).await {
            Ok(handshake) => handshake,
            Err(e) => {
                let reason = format!("run {}: {e}", self.config.helper_program.display());
                record_start_failure(&entry, &reason);
                return Err(RuntimeError::StartFailed(reason));
            }
        };
        match handshake.await.unwrap_or_else(|e| Err(e.into())) {
            Ok(()) => Ok(entry.to_runtime_container()),
            Err(error) => {
                // Waits for the shim's end, because the container cannot be removed before.
                let _ = tokio::time::timeout(START_TIMEOUT, entry.wait_for_exit()).await;
                Err(RuntimeError::StartFailed(sys::format_error_chain(&error)))
            }
        }
    }

    /// Spawns a shim and starts the container in a background task, which continues if the caller stops
    /// waiting.
    async fn spawn_shim(&self, entry: &Arc<ContainerEntry>) -> io::Result<JoinHandle<Result<(), ShimError>>> {
        let log_path = entry.dir.join("shim.log");
        let log = run_blocking(move || fs::File::options().create(true).append(true).open(log_path)).await?;
        let SpawnedShim { control, pidfd, spawner } =
            self.shim_spawner.spawn_shim(entry.dir.path(), &log.into()).await?;
        let timeout_pidfd = pidfd.try_clone()?;
        self.watch_shim(entry.clone(), pidfd, Some(spawner));
        let entry = entry.clone();
        Ok(tokio::spawn(async move {
            let result = tokio::time::timeout(START_TIMEOUT, start_through_shim(&control, &entry)).await;
            result.unwrap_or_else(|_| {
                let _ = rustix::process::pidfd_send_signal(&timeout_pidfd, Signal::KILL);
                Err(ShimError::Timeout)
            })
        }))
    }

    /// Sends a signal to the container's main process. Succeeds if the process has ended.
    pub(crate) fn send_signal(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        let entry = self.get(id)?;
        let signal = Signal::from_named_raw(signal)
            .ok_or_else(|| RuntimeError::NodeFailure(format!("invalid signal number {signal}")))?;
        let Some(init) = entry.init_pidfd() else { return Ok(()) };
        match rustix::process::pidfd_send_signal(init, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(e) => Err(RuntimeError::NodeFailure(format!("signal container {id}: {e}"))),
        }
    }

    /// Removes the files and the cgroup of an ended container. Succeeds if the container does not exist.
    pub(crate) async fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        let Ok(entry) = self.get(id) else { return Ok(()) };
        let hierarchy = self.hierarchy.clone();
        remove_files_of_ended(entry, move |entry| remove_container_files(entry, &hierarchy)).await?;
        self.entries.lock().remove(id);
        Ok(())
    }

    /// Deletes the writable layer of an ended container.
    pub(crate) async fn remove_writable_layer(&self, id: &str) -> Result<(), RuntimeError> {
        let remove_layer = |entry: &ContainerEntry| {
            ["upper", "work"].iter().try_for_each(|name| remove_tree(&entry.dir.join(name)))
        };
        remove_files_of_ended(self.get(id)?, remove_layer).await
    }
}

async fn remove_files_of_ended(
    entry: Arc<ContainerEntry>,
    remove_files: impl FnOnce(&ContainerEntry) -> io::Result<()> + Send + 'static,
) -> Result<(), RuntimeError> {
    let id = entry.job.spec.id.clone();
    if !entry.has_ended() {
        return Err(RuntimeError::NodeFailure(format!("container {id} is still running")));
    }
    run_blocking(move || remove_files(&entry))
        .await
        .map_err(|e| RuntimeError::NodeFailure(format!("remove container {id}: {e}")))
}

/// Why a shim did not start its container.
#[derive(Debug, thiserror::Error)]
enum ShimError {
    #[error("read from the shim")]
    Read(#[source] io::Error),
    #[error("write to the shim")]
    Write(#[source] io::Error),
    #[error("the shim exited before it started the container: {log}")]
    Exited { log: String },
    /// The shim has reported why the container cannot start.
    #[error("{0}")]
    StartFailed(String),
    #[error("the shim sent its messages in the wrong order")]
    UnexpectedMessage,
    #[error("the container did not start within {timeout:?}", timeout = START_TIMEOUT)]
    Timeout,
    #[error(transparent)]
    Task(#[from] JoinError),
}

/// Records the main process of a container whose start an earlier agent has requested. The shim reports the start only
/// to that agent.
async fn record_unreported_start(entry: Arc<ContainerEntry>) {
    while !entry.has_ended() {
        tokio::time::sleep(START_POLL_INTERVAL).await;
        let reading_entry = entry.clone();
        let state = run_blocking(move || reading_entry.dir.read_state()).await;
        if let Some(ShimState { init: Some(init), started_at, user, .. }) = state {
            entry.run_state.send_modify(|run_state| {
                run_state.init = Some(init);
                run_state.started_at = started_at;
                run_state.user = user;
            });
            return;
        }
    }
}

async fn start_through_shim(control: &ControlSocket, entry: &ContainerEntry) -> Result<(), ShimError> {
    let early_exit_error = || {
        let log = fs::read_to_string(entry.dir.join("shim.log")).unwrap_or_default();
        ShimError::Exited { log: log.trim().to_owned() }
    };
    let next_report =
        || async { control.receive_report().await.map_err(ShimError::Read)?.ok_or_else(early_exit_error) };
    match next_report().await?.0 {
        HelperReport::Ready => {}
        HelperReport::Failed(reason) => return Err(ShimError::StartFailed(reason)),
        _ => return Err(ShimError::UnexpectedMessage),
    }
    control.send(&StartRequest, &[]).await.map_err(ShimError::Write)?;
    match next_report().await?.0 {
        HelperReport::Started { pid, at } => {
            let state = entry.dir.read_state();
            entry.run_state.send_modify(|run_state| {
                run_state.init = state.as_ref().and_then(|s| s.init).filter(|p| p.pid == pid);
                run_state.user = state.and_then(|s| s.user);
                run_state.started_at = Some(at);
            });
            Ok(())
        }
        HelperReport::Failed(reason) => Err(ShimError::StartFailed(reason)),
        _ => Err(ShimError::UnexpectedMessage),
    }
}

fn record_start_failure(entry: &ContainerEntry, reason: &str) {
    let exit = ContainerExit {
        code: START_ERROR_EXIT_CODE,
        signal: None,
        oom_killed: false,
        finished_at: sys::now_rfc3339(),
        error: Some(reason.to_owned()),
    };
    if let Err(e) = entry.dir.write_exit(&entry.job, &exit) {
        tracing::error!(container = entry.job.spec.id, error = %e, "failed to write container exit");
    }
    entry.run_state.send_modify(|run_state| run_state.exit = Some(exit));
}

/// Records the exit of a container whose shim has ended. If the shim left no exit code, kills the container's
/// remaining processes and records it as lost.
fn record_exit(entry: &ContainerEntry, hierarchy: &CgroupHierarchy, state: Option<&ShimState>) {
    let exit = entry.dir.read_exit(&entry.job).unwrap_or_else(|| {
        let oom_killed = hierarchy.count_oom_kills(&entry.job.cgroup) > 0;
        let message = match state {
            Some(state) if state.boot_id != sys::read_boot_id() => "the node was restarted",
            Some(ShimState { init: Some(_), .. }) => "the shim of the container ended unexpectedly",
            _ => "the container was not started: the agent or the shim was stopped",
        };
        if let Err(e) =
            hierarchy.kill_all_processes(&entry.job.cgroup).and_then(|()| hierarchy.remove_cgroup(&entry.job.cgroup))
        {
            tracing::error!(container = entry.job.spec.id, error = %e, "failed to remove cgroup of lost container");
        }
        let exit = ContainerExit {
            code: LOST_CONTAINER_EXIT_CODE,
            signal: None,
            oom_killed,
            finished_at: sys::now_rfc3339(),
            error: Some(message.to_owned()),
        };
        if let Err(e) = entry.dir.write_exit(&entry.job, &exit) {
            tracing::error!(container = entry.job.spec.id, error = %e, "failed to write container exit");
        }
        exit
    });
    entry.run_state.send_modify(|run_state| run_state.exit = Some(exit));
}

/// Stops a container whose `job.json` is damaged, if it runs. The kubelet cannot find it, and would start a second
/// one with the same volumes.
fn stop_container_without_job(dir: &ContainerBundle, error: &io::Error) {
    let Some(state) = dir.read_state().filter(|state| state.boot_id == sys::read_boot_id()) else { return };
    let Some(shim) = state.shim.open_pidfd() else { return };
    tracing::warn!(dir = %dir.path().display(), %error, "stopping container, because its job.json is damaged");
    let init = state.init.and_then(ProcessIdentity::open_pidfd);
    for signal in [Signal::TERM, Signal::KILL] {
        // An error means that the process has ended.
        let _ = rustix::process::pidfd_send_signal(init.as_ref().unwrap_or(&shim), signal);
        // The shim ends after it has killed the remaining processes and removed the cgroup.
        let wait = || poll(&mut [PollFd::new(&shim, PollFlags::IN)], Some(&DAMAGED_CONTAINER_STOP_TIMEOUT));
        if rustix::io::retry_on_intr(wait) == Ok(1) {
            return;
        }
    }
}

fn remove_container_files(entry: &ContainerEntry, hierarchy: &CgroupHierarchy) -> io::Result<()> {
    hierarchy.kill_all_processes(&entry.job.cgroup)?;
    hierarchy.remove_cgroup(&entry.job.cgroup)?;
    entry.job.remove_volatile_files();
    let _ = fs::remove_file(entry.job.fallback_exit_path());
    // `job.json` is deleted first. If the agent is killed here, the next one removes directories without that
    // file.
    sys::ignore_missing(fs::remove_file(entry.dir.join("job.json")))?;
    remove_tree(entry.dir.path())
}

/// Checks a container's specification, and whether the sources of its mounts can be accessed.
pub(crate) async fn validate_container_spec(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    validate_spec_fields(spec)?;
    for mount in spec.mounts.iter().filter(|mount| mount.image.is_none()) {
        let path = mount.host_path.clone();
        // A path can exist and be inaccessible, for example if the process behind a FUSE mount has ended.
        let metadata = run_file_operation(&mount.host_path, move || fs::metadata(path)).await;
        if let Err(error) = metadata.flatten() {
            return Err(RuntimeError::StartFailed(format!("mount {}: {error}", mount.host_path.display())));
        }
    }
    Ok(())
}

fn validate_spec_fields(spec: &ContainerSpec) -> Result<(), RuntimeError> {
    let invalid_spec = |message: String| Err(RuntimeError::StartFailed(message));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == '.';
    if spec.id.is_empty()
        || spec.id.len() > MAX_CONTAINER_ID_LENGTH
        || spec.id.starts_with('.')
        || !spec.id.chars().all(is_allowed)
    {
        return invalid_spec(format!("invalid container id {:?}", spec.id));
    }
    if spec.cgroup.split('/').any(|part| part == "..") || spec.cgroup.trim_matches('/').is_empty() {
        return invalid_spec(format!("invalid cgroup path {:?}", spec.cgroup));
    }
    if spec.args.is_empty() {
        return invalid_spec("no command specified".into());
    }
    for mount in &spec.mounts {
        if !mount.container_path.is_absolute() || !mount.host_path.is_absolute() {
            return invalid_spec(format!(
                "mount {} at {}: both paths must be absolute",
                mount.host_path.display(),
                mount.container_path.display()
            ));
        }
    }
    Ok(())
}

/// Hashes the container's id, because ids can be longer than the 108 bytes that a socket address allows.
fn attach_socket_name(id: &str) -> String {
    let hash = crate::image::manifest::sha256_digest(id.as_bytes());
    format!("{}.sock", &hash["sha256:".len()..][..16])
}
