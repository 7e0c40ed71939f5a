//! The [`ContainerRuntime`] trait that the kubelet uses, and its types.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::IpAddr;
use std::path::PathBuf;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::cgroup_stats::{CgroupStats, StatsDetail};

/// An image that is stored and unpacked on this node.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Image {
    /// Digest of the image's config, `sha256:...`.
    pub id: String,
    /// Tags that refer to the image, such as `docker.io/library/nginx:1.27`.
    pub tags: Vec<String>,
    /// References by manifest digest, such as `docker.io/library/nginx@sha256:...`.
    pub digests: Vec<String>,
    /// Whether the image was loaded from an archive. If so, possibly no registry has it.
    #[serde(default)]
    pub loaded: bool,
    /// Whether the image is kept although no pod uses it and the disk fills up.
    #[serde(default)]
    pub pinned: bool,
    /// Unpacked size in bytes, including layers that are shared with other images.
    pub size: u64,
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// Environment variables in the form `KEY=value`.
    pub env: Vec<String>,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// The user, as `user`, `uid`, `uid:gid` or `user:group`. Empty means root.
    pub user: String,
    /// Name of the signal that stops a container of the image. Empty means SIGTERM.
    pub stop_signal: String,
}

/// Files of the namespaces that a pod's containers share, below the runtime's `run_dir`.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PodSandbox {
    /// The network namespace, or `None` for a pod on the host's network.
    pub net: Option<PathBuf>,
    /// The IPC namespace, or `None` for a pod that uses the host's.
    pub ipc: Option<PathBuf>,
    /// The UTS namespace, or `None` for a pod that uses the host's hostname.
    pub uts: Option<PathBuf>,
    /// The directory that is mounted at `/dev/shm` in all containers of the pod.
    pub shm: Option<PathBuf>,
    /// The user namespace that owns the others, or `None` for a pod with the host's users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<UserNamespace>,
}

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct UserNamespace {
    pub path: PathBuf,
    /// The ID on the host of the pod's user and group 0.
    pub first_id: u32,
}

/// Describes the namespaces that [`ContainerRuntime::create_sandbox`] creates for a pod.
#[derive(Clone, Debug)]
pub struct PodSandboxSpec {
    pub pod_uid: String,
    pub hostname: String,
    /// Whether the pod uses the host's network namespace and hostname.
    pub host_network: bool,
    pub host_ipc: bool,
    /// False gives the pod a user namespace.
    pub host_users: bool,
}

/// Whether mounts that are made while a container runs are visible on both sides of a volume mount. Same as
/// `mountPropagation` in the Kubernetes API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum MountPropagation {
    #[default]
    None,
    /// The container sees what is mounted in the volume later, by the node or by other containers.
    HostToContainer,
    /// In addition, the node sees what the container mounts in the volume.
    Bidirectional,
}

/// A mount option that forbids a use of the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum MountRestriction {
    NoExec,
    NoSuid,
    NoDev,
}

impl MountRestriction {
    pub(crate) fn mount_option(self) -> &'static str {
        match self {
            Self::NoExec => "noexec",
            Self::NoSuid => "nosuid",
            Self::NoDev => "nodev",
        }
    }
}

/// A bind mount of a file or directory into a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Mount {
    /// Path on the node. If `image` is set, a path in that image.
    pub host_path: PathBuf,
    /// The mount point in the container. It is created if it does not exist.
    pub container_path: PathBuf,
    /// Mounts of images are read-only in any case.
    pub read_only: bool,
    /// Whether `read_only` also applies to file systems that are mounted below the volume.
    #[serde(default)]
    pub recursive_read_only: bool,
    /// These restrictions apply in addition to the restrictions of the node's mount.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restrictions: Vec<MountRestriction>,
    #[serde(default)]
    pub propagation: MountPropagation,
    /// `Image::id` of the image that contains `host_path`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum DeviceAccess {
    ReadWrite,
    ReadOnly,
    WriteOnly,
}

/// A device of the node that a container can open. The device file in the container belongs to the container's user.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ContainerDevice {
    /// A device file, or a directory of them.
    pub host_path: PathBuf,
    pub container_path: PathBuf,
    pub access: DeviceAccess,
}

/// Resource limits of a container or a pod. `None` means unlimited, or the kernel's default.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LinuxContainerResources {
    /// Relative CPU weight on cgroup v1's scale of 2 to 262144.
    pub cpu_shares: Option<u64>,
    /// Microseconds of CPU time per period of 100 ms.
    pub cpu_quota: Option<i64>,
    /// Memory limit in bytes.
    pub memory_limit: Option<i64>,
    /// Whether a cgroup with a memory limit can use swap. This does not apply to containers.
    #[serde(default)]
    pub allow_swap: bool,
    /// Leaves the limits of memory and swap to [`crate::MemoryCompressor::limit_growth_of_pods`]. This does not apply to containers.
    #[serde(skip)]
    pub keeps_memory_limits: bool,
    /// Maximum number of processes and threads.
    pub pids_limit: Option<i64>,
    /// Written to the `oom_score_adj` file of the container's main process.
    pub oom_score_adj: Option<i32>,
    /// Limits of huge pages in bytes, by page size in bytes. A container cannot use pages of other sizes.
    #[serde(default)]
    pub huge_page_limits: BTreeMap<u64, u64>,
}

/// Describes a container to create.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct ContainerSpec {
    /// Never used twice on a node. Up to 128 letters, digits, `-`, `_` and `.`.
    pub id: String,
    /// `Image::id` of the image that contains the root file system.
    pub image: String,
    /// Namespaces of the container's pod.
    pub sandbox: PodSandbox,
    /// Whether the container uses the host's PID namespace.
    pub host_pid: bool,
    /// Pid of a process whose PID namespace the container joins, for `shareProcessNamespace`.
    pub pid_of: Option<u32>,
    /// The complete command line. The caller has applied the image's entrypoint and command.
    pub args: Vec<String>,
    /// `KEY=value`. The caller has added the image's variables. The runtime adds `PATH` if it is missing.
    pub env: Vec<String>,
    /// The working directory of the main process. It is created if it does not exist.
    pub working_dir: String,
    /// Same format as `Image::user`. Names are looked up in the container's `/etc/passwd` and `/etc/group`.
    pub user: String,
    pub supplemental_groups: Vec<u32>,
    /// True if the user does not get the groups that the container's `/etc/group` lists for it.
    #[serde(default)]
    pub ignores_image_groups: bool,
    /// The mounts can be in any order. A mount point inside another mount is always mounted after it.
    pub mounts: Vec<Mount>,
    #[serde(default)]
    pub devices: Vec<ContainerDevice>,
    /// Cgroup path below `RuntimeConfig::cgroup_root`, such as `/kubepods/burstable/pod<uid>/<id>`.
    pub cgroup: String,
    pub resources: LinuxContainerResources,
    /// Whether the container gets all capabilities and devices, and neither a seccomp profile nor masked
    /// paths.
    pub privileged: bool,
    pub read_only_root: bool,
    /// Sets `no_new_privs`, so that setuid programs gain no privileges.
    pub no_new_privileges: bool,
    /// Capabilities that are added to the default ones, such as `NET_ADMIN` or `ALL`.
    pub add_capabilities: Vec<String>,
    /// Capabilities that are removed from the default ones, such as `NET_RAW` or `ALL`.
    pub drop_capabilities: Vec<String>,
    /// Disables the default seccomp profile.
    pub seccomp_unconfined: bool,
    /// Replaces the default seccomp profile. The format is that of `linux.seccomp` in the OCI runtime specification.
    #[serde(default)]
    pub seccomp_profile: Option<serde_json::Value>,
    /// The name of an AppArmor profile that the kernel has loaded.
    #[serde(default)]
    pub apparmor_profile: Option<String>,
    /// Whether all of `/proc` and `/sys` is visible.
    #[serde(default)]
    pub has_unmasked_proc: bool,
    /// The soft limit of open files. `None` means 1024, the default of systemd.
    #[serde(default)]
    pub open_files_limit: Option<u64>,
    /// Whether a connection to a service keeps the service's address until it leaves the container. Otherwise, the
    /// kernel can replace the address by that of an endpoint.
    #[serde(default)]
    pub keeps_service_addresses: bool,
    /// Kernel parameters that are set in the pod's namespaces.
    pub sysctls: BTreeMap<String, String>,
    /// Whether the main process gets a terminal.
    pub tty: bool,
    /// Whether the main process's standard input stays open for clients that attach later.
    pub stdin: bool,
    /// Whether the end of an attached client's input detaches that client instead of closing standard input.
    #[serde(default)]
    pub keeps_stdin_open: bool,
    /// Log file in the CRI format, `<RFC 3339 time> stdout|stderr F|P <line>`. A file of 10 MiB is renamed to
    /// `<log_path>.<time>`, which replaces the previously renamed file.
    pub log_path: PathBuf,
    /// Metadata that the runtime stores but does not interpret, such as the pod's name and namespace.
    pub labels: BTreeMap<String, String>,
}

impl ContainerSpec {
    /// Returns the ids of the images that are mounted as volumes.
    pub(crate) fn mounted_image_ids(&self) -> impl Iterator<Item = &String> {
        self.mounts.iter().filter_map(|mount| mount.image.as_ref())
    }
}

/// How a container ended.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ContainerExit {
    /// 0 to 255. If a signal ended the container, 128 plus the signal's number.
    pub code: i32,
    pub signal: Option<i32>,
    /// Whether the kernel's OOM killer killed a process of the container.
    pub oom_killed: bool,
    /// End time in RFC 3339 with nanoseconds.
    pub finished_at: String,
    /// Why the container failed to start, or why its real exit code is unknown.
    pub error: Option<String>,
}

/// The IDs with which a container's main process was started, as the container sees them.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ProcessUser {
    pub uid: u32,
    pub gid: u32,
    /// Includes `gid`.
    pub supplemental_groups: Vec<u32>,
}

/// State of a container that the runtime manages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuntimeContainer {
    pub id: String,
    /// `Image::id` of the image that contains the root file system.
    pub image_id: String,
    /// Ids of the images that are mounted as volumes.
    pub mounted_image_ids: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Pid of the main process on the host, while it runs.
    pub pid: Option<u32>,
    /// Start time in RFC 3339 with nanoseconds.
    pub started_at: Option<String>,
    /// `None` if the container has not started, or if an older agent has started it.
    pub user: Option<ProcessUser>,
    /// How the container ended, or `None` if it has not ended.
    pub exit: Option<ContainerExit>,
    pub log_path: PathBuf,
}

/// Progress of an image pull.
#[derive(Clone, Debug)]
pub struct PullProgress {
    /// Number of finished layers, and of all layers.
    pub layers: (usize, usize),
    /// Downloaded bytes, and bytes to download in total.
    pub bytes: (u64, u64),
}

/// A command to run inside a container.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct ExecSpec {
    pub command: Vec<String>,
    /// Whether the command gets a terminal.
    pub tty: bool,
    /// Whether the client sends standard input.
    pub stdin: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TerminalSize {
    /// Number of columns.
    pub width: u16,
    /// Number of rows.
    pub height: u16,
}

/// Standard streams of a container's main process, or of a command started by
/// [`ContainerRuntime::exec_in_container`].
pub struct ProcessStreams {
    /// Standard input. Dropping it closes the input of a command, but not that of a container's main process.
    pub stdin: Option<Box<dyn AsyncWrite + Send + Unpin>>,
    /// Standard output. With a terminal, it includes standard error.
    pub stdout: Option<Box<dyn AsyncRead + Send + Unpin>>,
    /// Standard error, or `None` with a terminal.
    pub stderr: Option<Box<dyn AsyncRead + Send + Unpin>>,
    /// Changes the size of the terminal.
    pub resize: Option<mpsc::Sender<TerminalSize>>,
    /// Receives the exit code. Dropping it kills a command that was started by
    /// [`ContainerRuntime::exec_in_container`].
    pub exit: tokio::sync::oneshot::Receiver<Result<i32, RuntimeError>>,
}

/// CPU time, memory and processes of one cgroup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupUsage {
    /// CPU time since the cgroup was created, in nanoseconds.
    pub cpu_nanos: u64,
    /// Memory that the kernel cannot easily reclaim: all memory except inactive file pages.
    pub working_set_bytes: u64,
    /// Cached files that were read repeatedly. They are part of the working set, but the kernel can reclaim them.
    pub active_file_bytes: u64,
    /// The original size of the pages that are only in swap. Zero with cgroup v1.
    pub swapped_bytes: u64,
    /// Number of processes and threads.
    pub pids: u64,
}

/// Credentials for one image registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryAuth {
    /// If this is empty or `<token>`, `password` is an identity token.
    pub username: String,
    /// Password, access token or identity token.
    pub password: String,
}

impl RegistryAuth {
    /// Whether `password` is an identity token, which the registry's token service exchanges for an access
    /// token.
    pub(crate) fn is_identity_token(&self) -> bool {
        matches!(self.username.as_str(), "" | "<token>")
    }
}

/// An error of the container runtime. Callers react differently to each variant.
///
/// Users see these texts in statuses and events, so they include the causes. Pulls of the same image share
/// one error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RuntimeError {
    #[error("invalid image reference {reference:?}: {why}")]
    InvalidReference { reference: String, why: String },
    /// The registry does not have the image.
    #[error("{reference}: not found")]
    ImageNotFound { reference: String },
    /// The image exists, but not for this node's platform.
    #[error("{reference}: no image for {wanted}; it has {offered}")]
    WrongArchitecture {
        reference: String,
        /// This node's platform, such as `linux/arm64`.
        wanted: String,
        /// Platforms that the image is available for.
        offered: String,
    },
    /// The registry has neither provided nor refused the image: the connection failed, the registry is busy or broken, or
    /// another server answered in its place.
    #[error("{reference}: {why}")]
    RegistryUnreachable { reference: String, why: String },
    /// The registry does not give the image to this client.
    #[error("{reference}: {why}")]
    PullRefused { reference: String, why: String },
    /// The registry sent invalid content, or the image cannot be stored.
    #[error("{reference}: {why}")]
    PullFailed { reference: String, why: String },
    /// No container, image or sandbox of this name exists on the node.
    #[error("{0}: not found")]
    NotFound(String),
    /// The container or command could not be started. Users see the text in the pod's status.
    #[error("{0}")]
    StartFailed(String),
    /// The operation failed because of the node, for example because of a full disk or a missing kernel
    /// feature.
    #[error("{0}")]
    NodeFailure(String),
}

impl RuntimeError {
    /// Some registries refuse a private image with "not found".
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::PullRefused { .. } | Self::ImageNotFound { .. })
    }

    /// Creates the error for an image that cannot be pulled or loaded.
    pub(crate) fn pull_failed(reference: &str, reason: impl Into<Box<dyn Error>>) -> Self {
        let why = sys::format_error_chain(&*reason.into());
        Self::PullFailed { reference: reference.to_owned(), why }
    }
}

/// A container runtime, as the kubelet uses it.
#[async_trait::async_trait]
pub trait ContainerRuntime: Send + Sync + 'static {
    /// Downloads, verifies and unpacks an image. Concurrent pulls of the same reference share one download.
    /// If the image is already stored, only the current digest is requested from the registry.
    /// `progress` gets its first message when the registry has sent the manifest, or when the pull ends.
    async fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
        progress: Option<mpsc::Sender<PullProgress>>,
    ) -> Result<Image, RuntimeError>;
    /// Returns the stored image that a reference names. Does not contact a registry.
    async fn get_image(&self, reference: &str) -> Option<Image>;
    async fn list_images(&self) -> Vec<Image>;
    /// Removes an image and the layers that no other image needs. Fails while a container uses the image.
    async fn remove_image(&self, id: &str) -> Result<(), RuntimeError>;
    /// Imports the images of a `docker save` or OCI archive, which can be compressed with gzip or zstd.
    async fn load_image_archive(&self, archive: &std::path::Path) -> Result<Vec<Image>, RuntimeError>;

    /// Creates the namespaces that the containers of a pod share, or returns the existing ones.
    async fn create_sandbox(&self, spec: PodSandboxSpec) -> Result<PodSandbox, RuntimeError>;
    /// Removes the namespaces of a pod. Succeeds if it has none.
    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError>;
    /// Returns the UIDs of the pods that have a sandbox.
    async fn list_sandboxes(&self) -> Vec<String>;

    /// Creates a container and waits until its main process runs. A container that failed to start stays in
    /// the list, with `ContainerExit::error` set, until it is removed.
    async fn start_container(&self, spec: ContainerSpec) -> Result<RuntimeContainer, RuntimeError>;
    /// Returns running and ended containers, including those that an earlier agent started.
    async fn list_containers(&self) -> Vec<RuntimeContainer>;
    async fn get_container(&self, id: &str) -> Result<RuntimeContainer, RuntimeError>;
    /// Waits until a container has ended. Returns immediately if it has ended before.
    async fn wait_for_exit(&self, id: &str) -> Result<ContainerExit, RuntimeError>;
    /// Sends a signal to a container's main process. Succeeds if the container has ended.
    async fn signal_container(&self, id: &str, signal: i32) -> Result<(), RuntimeError>;
    /// Changes the CPU shares, CPU quota, memory limit and PID limit of a running container. A quota or memory limit of
    /// `None` is removed. The other resources are ignored. If the container uses more memory than the new
    /// limit, this fails without changing anything.
    async fn update_container_resources(
        &self,
        id: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError>;
    /// Removes an ended container, but not its log. Succeeds if the container does not exist.
    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError>;
    /// Deletes the files that an ended container has written outside its volumes, but keeps the container in the
    /// list.
    async fn remove_writable_layer(&self, id: &str) -> Result<(), RuntimeError>;
    /// Runs a command in a running container, with the namespaces, user, working directory, capabilities and
    /// seccomp profile of its main process.
    async fn exec_in_container(&self, id: &str, spec: ExecSpec) -> Result<ProcessStreams, RuntimeError>;
    /// Attaches to the standard streams of a container's main process. Shutting down `ProcessStreams::stdin`
    /// closes the container's standard input or, with `ContainerSpec::keeps_stdin_open`, ends the streams with the
    /// exit code 0. Dropping it keeps the input open for the next client.
    async fn attach_to_container(&self, id: &str, stdin: bool) -> Result<ProcessStreams, RuntimeError>;
    /// Returns the usage of a container's or pod's cgroup, whose path is relative to
    /// `RuntimeConfig::cgroup_root`.
    async fn get_cgroup_usage(&self, cgroup: &str) -> Result<CgroupUsage, RuntimeError>;
    /// Returns the statistics of a cgroup, whose path is relative to `RuntimeConfig::cgroup_root`. `None` selects the
    /// root cgroup of the machine.
    async fn get_cgroup_stats(
        &self,
        cgroup: Option<&str>,
        detail: StatsDetail,
    ) -> Result<CgroupStats, RuntimeError>;
    /// Removes a cgroup and those below it, from all hierarchies. Fails if processes run in them. Succeeds if
    /// the cgroup does not exist.
    async fn remove_cgroup(&self, cgroup: &str) -> Result<(), RuntimeError>;
    /// Changes the limits that apply to all containers below a cgroup together, such as that of a pod. The cgroup
    /// is created if it does not exist. `oom_score_adj` and `huge_page_limits` are ignored.
    async fn update_cgroup_resources(
        &self,
        cgroup: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError>;
    /// Connects to a TCP port in a network namespace, or in the host's if `netns` is `None`. Used for port
    /// forwarding.
    async fn connect_in_netns(
        &self,
        netns: Option<PathBuf>,
        address: IpAddr,
        port: u16,
    ) -> Result<tokio::net::TcpStream, RuntimeError>;
}
