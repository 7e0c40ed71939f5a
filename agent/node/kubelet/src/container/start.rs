//! Starts a container: pulls its images, resolves its environment, builds its spec and runs it. Also reads
//! how a container ended.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, Service};
use kube_core::ResourceExt;
use runtime::{ContainerExit, ContainerSpec, Image, PodSandbox, PodSandboxSpec, ProcessUser, RuntimeError};
use tokio_util::sync::CancellationToken;

use crate::container::env::{self, EnvironmentError};
use crate::container::image_pull;
use crate::container::spec::{self, ContainerSpecError, ContainerSpecInput, container_start_time, label};
use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::node::pod_cgroups;
use crate::pod::files::{self, HostnameTooLong, InvalidHostnameOverride, PodDir};
use crate::pod::security::{self, PodSecurityError};
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::types::{
    ContainerInstance, ContainerStartError, ContainerTermination, KubernetesEvent, NODE_SHUTDOWN_REASON,
};
use crate::volumes::sync::volume_mounter;
use crate::volumes::{BindMountOptions, MountVolumeError};
use crate::{KubeletConfig, PodNetworkError};

pub const SIGKILL: i32 = 9;
pub const SIGTERM: i32 = 15;
/// Longer termination messages are truncated, as upstream.
const MAX_TERMINATION_MESSAGE_BYTES: u64 = 4096;
const START_ERROR_EXIT_CODE: i32 = 128;

pub struct StartContainerJob {
    pub node: Arc<LocalNode>,
    pub pod: Arc<Pod>,
    pub pod_dir: PodDir,
    pub container: Container,
    /// Restart count of the container.
    pub attempt: u32,
    pub sandbox: PodSandbox,
    pub pod_ips: Vec<IpAddr>,
    /// Ends the start while it waits for images. Later steps are short, and always complete.
    pub pull_cancellation: CancellationToken,
}

impl StartContainerJob {
    fn log_path(&self) -> PathBuf {
        self.node.config.log_directories.container_log_path(&self.pod, &self.container.name, self.attempt)
    }
}

/// Why a pod's sandbox cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum PodSandboxError {
    #[error("the pod has no spec")]
    NoPodSpec,
    #[error(transparent)]
    Hostname(#[from] HostnameTooLong),
    #[error(transparent)]
    HostnameOverride(#[from] InvalidHostnameOverride),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("cannot connect to the pod network")]
    Network(#[source] PodNetworkError),
    #[error(transparent)]
    CreateDirectory(io::Error),
    #[error("write /etc/{name}")]
    WriteFile { name: &'static str, source: io::Error },
}

fn sandbox_hostname(node: &LocalNode, pod: &Pod) -> Result<String, HostnameTooLong> {
    if pod.spec.as_ref().is_some_and(|spec| spec.host_network == Some(true)) {
        return Ok(node.config.hostname.clone());
    }
    files::kernel_hostname(pod, &node.config.cluster_domain)
}

/// Creates the pod's sandbox, connects it to the pod network and writes the pod's /etc/hosts, /etc/hostname
/// and /etc/resolv.conf.
pub async fn create_pod_sandbox(
    node: &LocalNode,
    pod: &Arc<Pod>,
    dir: &PodDir,
) -> Result<(PodSandbox, Vec<IpAddr>), PodSandboxError> {
    let spec = pod.spec.as_ref().ok_or(PodSandboxError::NoPodSpec)?;
    let uid = pod.uid().unwrap_or_default();
    let host_network = spec.host_network == Some(true);
    files::check_hostname_override(spec)?;
    let hostname = sandbox_hostname(node, pod)?;
    let sandbox_spec = PodSandboxSpec {
        pod_uid: uid.clone(),
        hostname: hostname.clone(),
        host_network,
        host_ipc: spec.host_ipc == Some(true),
        host_users: spec.host_users != Some(false),
    };
    let sandbox = node.runtime.create_sandbox(sandbox_spec).await?;
    let pod_ips = match &sandbox.net {
        Some(netns) if !host_network => node
            .network
            .attach(&uid, netns, super::spec::can_filter_packets(spec))
            .await
            .map_err(PodSandboxError::Network)?,
        _ => node.config.current_addresses(),
    };
    let (config, pod, dir, ips) = (node.config.clone(), pod.clone(), dir.clone(), pod_ips.clone());
    sys::run_blocking(move || write_etc_files(&config, &pod, &dir, &hostname, &ips)).await?;
    Ok((sandbox, pod_ips))
}

fn write_etc_files(
    config: &KubeletConfig,
    pod: &Pod,
    dir: &PodDir,
    hostname: &str,
    pod_ips: &[IpAddr],
) -> Result<(), PodSandboxError> {
    let spec = pod.spec.as_ref().ok_or(PodSandboxError::NoPodSpec)?;
    let domain = &config.cluster_domain;
    let hosts = if spec.host_network == Some(true) {
        files::host_network_hosts_file(pod, &std::fs::read_to_string("/etc/hosts").unwrap_or_default())
    } else {
        files::pod_hosts_file(pod, pod_ips, domain)
    };
    let namespace = pod.namespace().unwrap_or_default();
    let resolv_conf = files::pod_resolv_conf(
        spec,
        &namespace,
        config.cluster_dns,
        domain,
        &(config.read_node_resolv_conf)(),
    );
    let files = [("hosts", hosts), ("resolv.conf", resolv_conf), ("hostname", format!("{hostname}\n"))];
    std::fs::create_dir_all(dir.path().join("etc")).map_err(PodSandboxError::CreateDirectory)?;
    for (name, text) in files {
        // After a restart of the agent, a running pod has to continue also on a read-only disk.
        if std::fs::read(dir.etc_file(name)).is_ok_and(|content| content == text.as_bytes()) {
            continue;
        }
        // Overwrite the file instead of replacing it, because a container may have mounted it.
        let result = std::fs::write(dir.etc_file(name), text);
        result.map_err(|source| PodSandboxError::WriteFile { name, source })?;
    }
    Ok(())
}

/// Why a container's settings cannot be applied. Users see the text as `CreateContainerConfigError`.
#[derive(Debug, thiserror::Error)]
enum ContainerConfigError {
    #[error(transparent)]
    Hostname(#[from] HostnameTooLong),
    #[error(transparent)]
    Environment(#[from] EnvironmentError),
    #[error(transparent)]
    CreateFiles(io::Error),
    #[error("unable to find target container {0}")]
    TargetContainerNotFound(String),
    #[error("open {subpaths}")]
    OpenSubpaths { subpaths: String, source: io::Error },
    #[error(transparent)]
    Security(#[from] PodSecurityError),
    #[error(transparent)]
    Spec(#[from] ContainerSpecError),
    #[error(transparent)]
    Devices(#[from] devices::DeviceError),
    #[error(transparent)]
    Volume(#[from] MountVolumeError),
}

/// What the pod's status shows of a container that has started.
pub struct StartedContainer {
    pub instance: ContainerInstance,
    pub user: Option<ProcessUser>,
}

pub async fn start_container(job: StartContainerJob) -> Result<StartedContainer, ContainerStartError> {
    let job = Arc::new(job);
    let ensure_images = async {
        // Images of volumes come first, as upstream: the container cannot start without them.
        let volumes = image_pull::ensure_volume_images(&job.node, &job.pod, &job.container).await?;
        Ok((volumes, image_pull::ensure_container_image(&job.node, &job.pod, &job.container).await?))
    };
    let images = job.pull_cancellation.run_until_cancelled(ensure_images).await;
    let (volumes, image) = images.unwrap_or(Err(ContainerStartError::PullCancelled))?;
    let id = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
    let image_id = spec::image_id_for_status(&image);
    let spec = prepare_container(&job, &id, image, volumes).await.map_err(|error| {
        let message = ErrorMessage::new(&error).to_string();
        record_container_event(&job, true, "Failed", format!("Error: {message}"));
        ContainerStartError::NotCreated { reason: "CreateContainerConfigError", message }
    })?;
    remove_old_containers(&job).await;
    if let Err(error) = pod_cgroups::limit_pod(&job.node, &job.pod).await {
        let message = format!("Error: failed to limit the resources of the pod: {error}");
        record_container_event(&job, true, "FailedToLimitPod", message);
    }
    let name = &job.container.name;
    match job.node.runtime.start_container(spec).await {
        Ok(container) => {
            let (logs, log_owner) = (job.node.config.log_directories.clone(), container.clone());
            if let Err(error) = sys::run_blocking(move || logs.link_container_log(&log_owner)).await {
                tracing::warn!(pod = namespaced_name(&job.pod), container = name, %error, "failed to link container log");
            }
            record_container_event(&job, false, "Created", format!("Created container: {name}"));
            record_container_event(&job, false, "Started", format!("Started container {name}"));
            let started_at = container_start_time(&container).unwrap_or_else(Timestamp::now);
            let instance = ContainerInstance { id: container.id, image_id, started_at };
            Ok(StartedContainer { instance, user: container.user })
        }
        Err(RuntimeError::StartFailed(message)) => {
            record_container_event(&job, true, "Failed", format!("Error: {message}"));
            let now = Some(Timestamp::now());
            Err(ContainerStartError::ProcessNotStarted(Box::new(ContainerTermination {
                container_id: id,
                image_id,
                exit_code: START_ERROR_EXIT_CODE,
                signal: None,
                reason: "StartError".to_owned(),
                message,
                started_at: now,
                finished_at: now,
            })))
        }
        Err(error) => {
            record_container_event(&job, true, "Failed", format!("Error: {error}"));
            Err(ContainerStartError::NotCreated {
                reason: "CreateContainerError",
                message: error.to_string(),
            })
        }
    }
}

async fn report_ignored_mount_options(job: &StartContainerJob) {
    for mount in job.container.volume_mounts.iter().flatten() {
        let (pod_dir, volume) = (job.pod_dir.clone(), mount.name.clone());
        // An unreadable file is reported when the container's spec is built.
        let options = sys::run_blocking(move || BindMountOptions::load(&pod_dir, &volume)).await;
        let ignored_options = options.unwrap_or_default().ignored_options.join(",");
        if !ignored_options.is_empty() {
            let message = format!(
                "volume {:?}: mountOptions {ignored_options} have no effect on a directory: set them where the node \
                 mounts its disk",
                mount.name
            );
            record_container_event(job, true, "MountOptionsIgnored", message);
        }
    }
}

/// Creates the container's files and its spec.
async fn prepare_container(
    job: &Arc<StartContainerJob>,
    id: &str,
    image: Image,
    volume_images: BTreeMap<String, Image>,
) -> Result<ContainerSpec, ContainerConfigError> {
    let load_profiles = {
        let job = job.clone();
        move || security::load_security_profiles(&job.pod, &job.container, &job.node.config.kubelet_dir)
    };
    let profiles = sys::run_blocking(load_profiles).await?;
    if let Some(warning) = security::selinux_warning(&job.pod, &job.container) {
        record_container_event(job, true, "SELinuxNotSupported", warning.to_owned());
    }
    let mut ephemeral_containers =
        job.pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    if ephemeral_containers.any(|container| container.name == job.container.name) {
        let host_ip = job.node.host_ip();
        let mounter = volume_mounter(&job.node, &job.pod, &job.pod_dir, &host_ip);
        mounter.mount_for_added_container(&job.container).boxed().await?;
    }
    report_ignored_mount_options(job).await;
    // Only the first start checks the RuntimeClass, because a restart must not depend on the API.
    if job.attempt == 0 {
        security::check_runtime_class(&job.node.client, &job.pod).await?;
    }
    let hostname = sandbox_hostname(&job.node, &job.pod)?;
    let env_vars = make_container_environment(job).await?;
    let create_files = {
        let (job, id) = (job.clone(), id.to_owned());
        move || create_container_files(&job, &id)
    };
    sys::run_blocking(create_files).await.map_err(ContainerConfigError::CreateFiles)?;
    let devices = job.node.devices.allocate_devices(&job.pod, &job.container.name).boxed().await?;
    let pid_namespace_target = find_pid_namespace_target(job).await?;
    let build = {
        let (job, id) = (job.clone(), id.to_owned());
        move || {
            spec::build_container_spec(ContainerSpecInput {
                pod: &job.pod,
                container: &job.container,
                attempt: job.attempt,
                container_id: &id,
                image: &image,
                volume_images: &volume_images,
                sandbox: job.sandbox.clone(),
                hostname,
                env_vars,
                pod_dir: &job.pod_dir,
                log_path: job.log_path(),
                node_memory_bytes: u64::try_from(job.node.capacity.memory_bytes).unwrap_or(0),
                can_mount: job.node.config.can_mount,
                pid_namespace_target,
                devices,
                profiles,
                open_files_limit: job.node.config.pod_open_files_limit,
            })
        }
    };
    // Building the spec opens the directories of subPaths, which can be on an unresponsive NFS server.
    let result =
        sys::run_file_operation(&job.pod_dir.subpath_mount_point(&job.container.name, 0), build).await;
    let result = result.map_err(|source| ContainerConfigError::OpenSubpaths {
        subpaths: describe_subpaths(&job.container),
        source,
    });
    Ok(result??)
}

/// Lists the subPaths that a container mounts, for an error message.
fn describe_subpaths(container: &Container) -> String {
    let mounts = container.volume_mounts.iter().flatten();
    let paths = mounts.filter_map(|mount| {
        let path =
            mount.sub_path_expr.as_ref().or(mount.sub_path.as_ref()).filter(|path| !path.is_empty())?;
        Some(format!("subPath {path:?} of volume {:?}", mount.name))
    });
    paths.collect::<Vec<_>>().join(" or ")
}

fn record_container_event(job: &StartContainerJob, is_warning: bool, reason: &'static str, message: String) {
    let container = Some(job.container.name.clone());
    job.node.record_pod_event(
        &job.pod,
        KubernetesEvent { is_warning, reason: reason.into(), message, container },
    );
}

/// Creates the directory of the container's log and the file for its termination message.
fn create_container_files(job: &StartContainerJob, id: &str) -> io::Result<()> {
    let message_path = job.pod_dir.termination_message_path(id);
    let log_path = job.log_path();
    for path in [&message_path, &log_path] {
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
    }
    std::fs::write(&message_path, b"")?;
    // The container must be able to write the file, regardless of the user that it runs as.
    std::fs::set_permissions(&message_path, std::fs::Permissions::from_mode(0o666))
}

async fn make_container_environment(
    job: &StartContainerJob,
) -> Result<Vec<(String, String)>, EnvironmentError> {
    let services = services_for_environment(job);
    let host_ips = env::join_addresses(&job.node.config.current_addresses());
    let pod_ips = env::join_addresses(&job.pod_ips);
    let context = env::EnvironmentContext {
        pod: &job.pod,
        pod_dir: &job.pod_dir,
        container: &job.container,
        services: &services,
        host_ips: &host_ips,
        pod_ips: &pod_ips,
        node_capacity: job.node.capacity,
    };
    env::make_environment_variables(&context, &*job.node.sources).await
}

/// Services that the container gets environment variables for: `kubernetes`, and those of the pod's namespace
/// unless `enableServiceLinks` is false.
fn services_for_environment(job: &StartContainerJob) -> Vec<Service> {
    let namespace = job.pod.namespace().unwrap_or_default();
    let has_service_links = job.pod.spec.as_ref().is_none_or(|spec| spec.enable_service_links != Some(false));
    let services = job.node.services.state();
    let is_api_service = |service: &Service| {
        service.metadata.namespace.as_deref() == Some("default") && service.name_any() == "kubernetes"
    };
    let is_linked_service = |service: &Service| {
        has_service_links && service.metadata.namespace.as_deref() == Some(namespace.as_str())
    };
    services
        .iter()
        .filter(|service| is_api_service(service) || is_linked_service(service))
        .map(|service| (**service).clone())
        .collect()
}

/// Returns the process whose PID namespace the container joins: the pod's oldest process with
/// `shareProcessNamespace`, or the process of an ephemeral container's target.
async fn find_pid_namespace_target(job: &StartContainerJob) -> Result<Option<u32>, ContainerConfigError> {
    let Some(spec) = job.pod.spec.as_ref() else { return Ok(None) };
    let ephemeral_container =
        spec.ephemeral_containers.iter().flatten().find(|e| e.name == job.container.name);
    let target = ephemeral_container.and_then(|e| e.target_container_name.clone());
    if spec.share_process_namespace != Some(true) && target.is_none() {
        return Ok(None);
    }
    let uid = job.pod.uid().unwrap_or_default();
    let mut running_containers = job.node.runtime.list_containers().await;
    running_containers.retain(|c| c.labels.get(label::POD_UID_LABEL) == Some(&uid) && c.pid.is_some());
    running_containers.sort_by(|a, b| a.started_at.cmp(&b.started_at));
    let is_target = |name: Option<&String>| target.is_none() || name == target.as_ref();
    let pid = running_containers
        .iter()
        .find(|c| is_target(c.labels.get(label::CONTAINER_NAME_LABEL)))
        .and_then(|c| c.pid);
    match target {
        Some(name) if pid.is_none() => Err(ContainerConfigError::TargetContainerNotFound(name)),
        _ => Ok(pid),
    }
}

/// Removes ended containers of the same name. The last one is retained for `kubectl logs --previous`.
async fn remove_old_containers(job: &StartContainerJob) {
    let uid = job.pod.uid().unwrap_or_default();
    for container in job.node.runtime.list_containers().await {
        let is_same_container = container.labels.get(label::POD_UID_LABEL) == Some(&uid)
            && container.labels.get(label::CONTAINER_NAME_LABEL) == Some(&job.container.name);
        let attempt = spec::restart_count_of(&container);
        if !is_same_container || container.exit.is_none() || attempt + 1 >= job.attempt {
            continue;
        }
        if let Err(error) = job.node.runtime.remove_container(&container.id).await {
            tracing::debug!(container = container.id, %error, "failed to remove container");
            continue;
        }
        let logs = job.node.config.log_directories.clone();
        let message_path = job.pod_dir.termination_message_path(&container.id);
        let shutdown_marker = job.pod_dir.node_shutdown_marker(&container.id);
        let remove_files = move || {
            logs.remove_container_log(&container);
            // Most containers lack one of these files.
            let _ = std::fs::remove_file(message_path);
            let _ = std::fs::remove_file(shutdown_marker);
        };
        sys::run_blocking(remove_files).await;
    }
}

/// Returns the stop signal of the container's image, or SIGTERM.
pub fn stop_signal(container: &runtime::RuntimeContainer) -> i32 {
    parse_signal(container.labels.get(label::STOP_SIGNAL_LABEL).map(String::as_str).unwrap_or_default())
}

fn parse_signal(name: &str) -> i32 {
    let table = [
        ("HUP", 1),
        ("INT", 2),
        ("QUIT", 3),
        ("ABRT", 6),
        ("KILL", 9),
        ("USR1", 10),
        ("USR2", 12),
        ("TERM", 15),
        ("CONT", 18),
        ("STOP", 19),
        ("WINCH", 28),
        ("PWR", 30),
    ];
    if let Ok(number) = name.parse::<i32>() {
        return if (1..=64).contains(&number) { number } else { SIGTERM };
    }
    let uppercase_name = name.to_uppercase();
    let short_name = uppercase_name.strip_prefix("SIG").unwrap_or(&uppercase_name);
    if let Some(offset) = short_name.strip_prefix("RTMIN+").and_then(|n| n.parse::<i32>().ok()) {
        return (34 + offset).clamp(34, 64);
    }
    table.iter().find(|(name, _)| *name == short_name).map_or(SIGTERM, |(_, number)| *number)
}

/// Describes how a container ended, for the pod's status.
pub async fn describe_termination(
    node: &LocalNode,
    dir: &PodDir,
    container: Option<&Container>,
    id: &str,
    exit: Result<ContainerExit, RuntimeError>,
) -> ContainerTermination {
    let exit = exit.unwrap_or_else(|error| ContainerExit {
        code: 255,
        signal: None,
        oom_killed: false,
        finished_at: Timestamp::now().to_string(),
        error: Some(format!("the runtime lost the container: {error}")),
    });
    let runtime_container = node.runtime.get_container(id).await.ok();
    let shutdown_marker = dir.node_shutdown_marker(id);
    let is_stopped_by_shutdown = sys::run_blocking(move || shutdown_marker.exists()).await;
    let reason = match &exit {
        ContainerExit { oom_killed: true, .. } => "OOMKilled",
        ContainerExit { error: Some(_), .. } if exit.code == START_ERROR_EXIT_CODE => "StartError",
        ContainerExit { error: Some(_), .. } => "ContainerStatusUnknown",
        _ if is_stopped_by_shutdown => NODE_SHUTDOWN_REASON,
        ContainerExit { code: 0, .. } => "Completed",
        _ => "Error",
    };
    let uses_log_fallback = exit.code != 0
        && container.and_then(|c| c.termination_message_policy.as_deref()) == Some("FallbackToLogsOnError");
    let log_path = runtime_container.as_ref().map(|container| container.log_path.clone());
    let (log_path, message_path) = (log_path.filter(|_| uses_log_fallback), dir.termination_message_path(id));
    let message = match &exit.error {
        Some(error) => error.clone(),
        None => sys::run_blocking(move || read_termination_message(&message_path, log_path)).await,
    };
    let image_id =
        runtime_container.as_ref().and_then(|container| container.labels.get(label::IMAGE_ID_LABEL).cloned());
    ContainerTermination {
        container_id: id.to_owned(),
        image_id: image_id.unwrap_or_default(),
        exit_code: exit.code,
        signal: exit.signal,
        reason: reason.to_owned(),
        message,
        started_at: runtime_container.as_ref().and_then(container_start_time),
        finished_at: exit.finished_at.parse().ok(),
    }
}

/// Reads the message that a container has written. If there is none, returns the end of its log, if `log_path` is set.
fn read_termination_message(message_path: &Path, log_path: Option<PathBuf>) -> String {
    use std::io::Read;
    let mut bytes = Vec::new();
    // A missing or unreadable file counts as an empty message.
    if let Ok(file) = std::fs::File::open(message_path) {
        let _ = file.take(MAX_TERMINATION_MESSAGE_BYTES).read_to_end(&mut bytes);
    }
    match log_path {
        Some(log_path) if bytes.is_empty() => crate::server::read_log_tail(&log_path),
        _ => String::from_utf8_lossy(&bytes).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signals_are_parsed_by_name_and_number() {
        let table = [
            ("SIGQUIT", 3),
            ("", 15),
            ("WINCH", 28),
            ("10", 10),
            ("SIGRTMIN+3", 37),
            ("NONSENSE", 15),
            ("99", 15),
        ];
        for (name, number) in table {
            assert_eq!(parse_signal(name), number, "{name}");
        }
    }
}
