//! Builds the runtime's spec of a container from its pod. The only side effect is that subPaths are
//! bind-mounted.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use devices::DeviceAllocation;
use k8s_openapi::api::core::v1::{
    Container, Pod, PodSecurityContext, PodSpec, SecurityContext, Volume, VolumeDevice, VolumeMount,
};
use resources::rules::failure_texts::{NON_ROOT_REQUIRED, NON_ROOT_VIOLATED};
use runtime::{ContainerDevice, ContainerSpec, DeviceAccess, Image, Mount, MountPropagation, PodSandbox};

use crate::container::env::{self, EnvironmentError};
use crate::container::resource_limits;
use crate::pod::files::PodDir;
use crate::pod::security::SecurityProfiles;
use crate::volumes::atomic_writer::{RelativePathError, parse_relative_path};
use crate::volumes::subpath::{SubpathError, prepare_safe_subpath};
use crate::volumes::{BindMountOptions, consists_of_api_objects, may_be_csi_volume};

/// Labels of the runtime's containers. After a restart, the agent recognizes its containers by them.
pub mod label {
    pub const POD_NAME_LABEL: &str = "io.kubernetes.pod.name";
    pub const POD_NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";
    pub const POD_UID_LABEL: &str = "io.kubernetes.pod.uid";
    pub const CONTAINER_NAME_LABEL: &str = "io.kubernetes.container.name";
    pub const RESTART_COUNT_LABEL: &str = "io.kubernetes.container.restartCount";
    pub const STOP_SIGNAL_LABEL: &str = "io.kubernetes.container.stopSignal";
    /// Holds the image as the pod's spec named it. Containers of earlier agents lack this label.
    pub const IMAGE_LABEL: &str = "io.kubernetes.container.image";
    /// Holds the image ID that the pod's status shows.
    pub const IMAGE_ID_LABEL: &str = "io.kubernetes.container.imageID";
    /// Holds the pod's termination grace period in seconds.
    pub const GRACE_PERIOD_LABEL: &str = "io.kubernetes.pod.terminationGracePeriod";
    pub const POD_CGROUP_LABEL: &str = "io.kubernetes.pod.cgroup";
}

/// Returns how often the container had been restarted before this run.
pub fn restart_count_of(container: &runtime::RuntimeContainer) -> u32 {
    container.labels.get(label::RESTART_COUNT_LABEL).and_then(|attempt| attempt.parse().ok()).unwrap_or(0)
}

pub fn container_start_time(container: &runtime::RuntimeContainer) -> Option<jiff::Timestamp> {
    container.started_at.as_deref()?.parse().ok()
}

/// Everything that a container's spec is built from.
pub struct ContainerSpecInput<'a> {
    pub pod: &'a Pod,
    pub container: &'a Container,
    /// Restart count of the container.
    pub attempt: u32,
    pub container_id: &'a str,
    pub image: &'a Image,
    /// Images that the container mounts as volumes, by volume name.
    pub volume_images: &'a BTreeMap<String, Image>,
    pub sandbox: PodSandbox,
    pub hostname: String,
    pub env_vars: Vec<(String, String)>,
    pub pod_dir: &'a PodDir,
    pub log_path: PathBuf,
    /// Memory of the node in bytes, which determines `oom_score_adj`.
    pub node_memory_bytes: u64,
    /// Whether subPaths may be bind-mounted. Only tests run without mounts.
    pub can_mount: bool,
    /// Process whose PID namespace the container joins.
    pub pid_namespace_target: Option<u32>,
    pub devices: DeviceAllocation,
    pub profiles: SecurityProfiles,
    pub open_files_limit: u64,
}

/// Returns the image ID for the pod's status: the digest of the manifest if it is known.
pub fn image_id_for_status(image: &Image) -> String {
    image.digests.first().cloned().unwrap_or_else(|| image.id.clone())
}

/// Why a container's spec cannot be built. Users see the text as `CreateContainerConfigError`.
#[derive(Debug, thiserror::Error)]
pub enum ContainerSpecError {
    #[error("the pod has no spec")]
    NoPodSpec,
    #[error("no command specified")]
    NoCommand,
    #[error("{NON_ROOT_VIOLATED}")]
    RunsAsRoot,
    #[error("{NON_ROOT_REQUIRED} and image will run as root")]
    ImageRunsAsRoot,
    #[error("{NON_ROOT_REQUIRED} and image has non-numeric user ({0}), cannot verify user is non-root")]
    NonNumericUser(String),
    #[error("volume {0:?} is not in the pod's spec")]
    UnknownVolume(String),
    #[error("volume {volume:?}: mountPropagation {value:?} is unknown")]
    UnknownMountPropagation { volume: String, value: String },
    #[error("volume {volume:?} requested recursive read-only mode, but {reason}")]
    RecursiveReadOnly { volume: String, reason: &'static str },
    #[error("volume {volume:?}")]
    ClaimedVolume { volume: String, source: io::Error },
    #[error("volume {0:?} is in volumeDevices, but is not a block device: its claim needs volumeMode: Block")]
    NotBlockVolume(String),
    #[error(transparent)]
    SubpathExpression(#[from] EnvironmentError),
    #[error(transparent)]
    ImagePath(#[from] RelativePathError),
    #[error(transparent)]
    Subpath(#[from] SubpathError),
}

/// Builds a container's spec.
pub fn build_container_spec(input: ContainerSpecInput<'_>) -> Result<ContainerSpec, ContainerSpecError> {
    let spec = input.pod.spec.as_ref().ok_or(ContainerSpecError::NoPodSpec)?;
    let container_context = input.container.security_context.clone().unwrap_or_default();
    let pod_context = spec.security_context.clone().unwrap_or_default();
    let vars: BTreeMap<String, String> = input.env_vars.iter().cloned().collect();
    let uid = input.pod.metadata.uid.as_deref().unwrap_or_default();
    let pod_cgroup = resource_limits::pod_cgroup_path(Some(spec), uid);
    let args = env::container_command_line(input.container, input.image, &vars);
    if args.is_empty() {
        return Err(ContainerSpecError::NoCommand);
    }
    let caps = container_context.capabilities.clone().unwrap_or_default();
    let profile = container_context.seccomp_profile.as_ref().or(pod_context.seccomp_profile.as_ref());
    let sysctls = pod_context.sysctls.iter().flatten().map(|s| (s.name.clone(), s.value.clone())).collect();
    let working_dir = input.container.working_dir.clone().filter(|dir| !dir.is_empty());
    Ok(ContainerSpec {
        id: input.container_id.to_owned(),
        image: input.image.id.clone(),
        host_pid: spec.host_pid == Some(true),
        pid_of: input.pid_namespace_target,
        args,
        env: merge_env(&merge_env(&default_env(&input), &input.devices.env_vars), &input.env_vars),
        working_dir: working_dir.unwrap_or_else(|| input.image.working_dir.clone()),
        user: container_user(&container_context, &pod_context, input.image)?,
        supplemental_groups: supplemental_groups(&pod_context),
        ignores_image_groups: pod_context.supplemental_groups_policy.as_deref() == Some("Strict"),
        mounts: make_mounts(&input, spec, &vars)?,
        devices: [make_block_devices(&input, spec)?, input.devices.devices.clone()].concat(),
        cgroup: format!("{pod_cgroup}/{}", input.container_id),
        resources: resource_limits::container_cgroup_settings(spec, input.container, input.node_memory_bytes),
        privileged: container_context.privileged == Some(true),
        read_only_root: container_context.read_only_root_filesystem == Some(true),
        no_new_privileges: container_context.allow_privilege_escalation == Some(false),
        add_capabilities: strip_capability_prefixes(caps.add),
        drop_capabilities: strip_capability_prefixes(caps.drop),
        seccomp_unconfined: profile.is_some_and(|profile| profile.type_ == "Unconfined"),
        seccomp_profile: input.profiles.seccomp.clone(),
        apparmor_profile: input.profiles.apparmor.clone(),
        has_unmasked_proc: container_context.proc_mount.as_deref() == Some("Unmasked"),
        open_files_limit: Some(input.open_files_limit),
        keeps_service_addresses: can_filter_packets(spec),
        sysctls,
        tty: input.container.tty == Some(true),
        stdin: input.container.stdin == Some(true),
        keeps_stdin_open: input.container.stdin == Some(true) && input.container.stdin_once != Some(true),
        log_path: input.log_path.clone(),
        labels: container_labels(&input, spec, &pod_cgroup),
        sandbox: input.sandbox,
    })
}

/// Whether a container of the pod can install packet filters. Service meshes and VPN clients select packets by the
/// address of the service, for all containers of the pod.
pub(crate) fn can_filter_packets(spec: &PodSpec) -> bool {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut contexts = containers.filter_map(|container| container.security_context.as_ref());
    contexts.any(|context| {
        let added = context.capabilities.as_ref().and_then(|capabilities| capabilities.add.clone());
        let added = strip_capability_prefixes(added);
        context.privileged == Some(true) || added.iter().any(|name| name == "NET_ADMIN" || name == "ALL")
    })
}

fn strip_capability_prefixes(names: Option<Vec<String>>) -> Vec<String> {
    let strip = |name: String| name.strip_prefix("CAP_").map_or(name.clone(), str::to_owned);
    names.into_iter().flatten().map(strip).collect()
}

fn container_labels(
    input: &ContainerSpecInput<'_>,
    spec: &PodSpec,
    cgroup: &str,
) -> BTreeMap<String, String> {
    let meta = &input.pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let pairs = [
        (label::POD_NAME_LABEL, text(&meta.name)),
        (label::POD_NAMESPACE_LABEL, text(&meta.namespace)),
        (label::POD_UID_LABEL, text(&meta.uid)),
        (label::CONTAINER_NAME_LABEL, input.container.name.clone()),
        (label::RESTART_COUNT_LABEL, input.attempt.to_string()),
        (label::STOP_SIGNAL_LABEL, input.image.stop_signal.clone()),
        (label::IMAGE_LABEL, text(&input.container.image)),
        (label::IMAGE_ID_LABEL, image_id_for_status(input.image)),
        (label::GRACE_PERIOD_LABEL, spec.termination_grace_period_seconds.unwrap_or(30).to_string()),
        (label::POD_CGROUP_LABEL, cgroup.to_owned()),
    ];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

/// As with containerd, an image can replace the variable `HOSTNAME`.
fn default_env(input: &ContainerSpecInput<'_>) -> Vec<String> {
    let mut env = input.image.env.clone();
    if !env.iter().any(|entry| entry.starts_with("HOSTNAME=")) {
        env.push(format!("HOSTNAME={}", input.hostname));
    }
    env
}

fn merge_env(image_env: &[String], vars: &[(String, String)]) -> Vec<String> {
    let is_not_overridden =
        |entry: &&String| !vars.iter().any(|(name, _)| entry.split('=').next() == Some(name));
    let spec_entries = vars.iter().map(|(name, value)| format!("{name}={value}"));
    image_env.iter().filter(is_not_overridden).cloned().chain(spec_entries).collect()
}

fn container_user(
    container_context: &SecurityContext,
    pod_context: &PodSecurityContext,
    image: &Image,
) -> Result<String, ContainerSpecError> {
    let uid = container_context.run_as_user.or(pod_context.run_as_user);
    let gid = container_context.run_as_group.or(pod_context.run_as_group);
    if container_context.run_as_non_root.or(pod_context.run_as_non_root) == Some(true) {
        verify_run_as_non_root(uid, &image.user)?;
    }
    let image_user = image.user.split(':').next().filter(|name| !name.is_empty());
    Ok(match (uid, gid) {
        (Some(uid), Some(gid)) => format!("{uid}:{gid}"),
        (Some(uid), None) => uid.to_string(),
        (None, Some(gid)) => format!("{}:{gid}", image_user.unwrap_or("0")),
        (None, None) => image.user.clone(),
    })
}

fn verify_run_as_non_root(uid: Option<i64>, image_user: &str) -> Result<(), ContainerSpecError> {
    let name = image_user.split(':').next().unwrap_or_default();
    match (uid, name) {
        (Some(0), _) => Err(ContainerSpecError::RunsAsRoot),
        (Some(_), _) => Ok(()),
        (None, "" | "root") => Err(ContainerSpecError::ImageRunsAsRoot),
        (None, name) => match name.parse::<u32>() {
            Ok(0) => Err(ContainerSpecError::ImageRunsAsRoot),
            Ok(_) => Ok(()),
            Err(_) => Err(ContainerSpecError::NonNumericUser(name.to_owned())),
        },
    }
}

fn supplemental_groups(context: &PodSecurityContext) -> Vec<u32> {
    let groups = context.supplemental_groups.iter().flatten().chain(context.fs_group.iter());
    groups.filter_map(|group| u32::try_from(*group).ok()).collect()
}

fn find_volume<'a>(spec: &'a PodSpec, name: &str) -> Result<&'a Volume, ContainerSpecError> {
    let volume = spec.volumes.iter().flatten().find(|volume| volume.name == name);
    volume.ok_or_else(|| ContainerSpecError::UnknownVolume(name.to_owned()))
}

fn make_block_devices(
    input: &ContainerSpecInput<'_>,
    spec: &PodSpec,
) -> Result<Vec<ContainerDevice>, ContainerSpecError> {
    let to_device = |device: &VolumeDevice| {
        let volume = find_volume(spec, &device.name)?;
        let host_path = std::fs::read_link(input.pod_dir.claimed_volume_link(&volume.name)).ok();
        let host_path = host_path
            .filter(|path| path.metadata().is_ok_and(|metadata| metadata.file_type().is_block_device()));
        let options = BindMountOptions::load(input.pod_dir, &volume.name)
            .map_err(|source| ContainerSpecError::ClaimedVolume { volume: volume.name.clone(), source })?;
        let is_read_only = options.read_only || has_read_only_claim(volume);
        Ok(ContainerDevice {
            host_path: host_path.ok_or_else(|| ContainerSpecError::NotBlockVolume(volume.name.clone()))?,
            container_path: absolute_mount_path(&device.device_path),
            access: if is_read_only { DeviceAccess::ReadOnly } else { DeviceAccess::ReadWrite },
        })
    };
    input.container.volume_devices.iter().flatten().map(to_device).collect()
}

fn has_read_only_claim(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true))
}

fn make_mounts(
    input: &ContainerSpecInput<'_>,
    spec: &PodSpec,
    vars: &BTreeMap<String, String>,
) -> Result<Vec<Mount>, ContainerSpecError> {
    let mut mounts = input.devices.mounts.clone();
    let volume_mounts = input.container.volume_mounts.as_deref().unwrap_or_default();
    for (index, mount) in volume_mounts.iter().enumerate() {
        let volume = find_volume(spec, &mount.name)?;
        let image = input.volume_images.get(&volume.name).map(|image| image.id.clone());
        let options = BindMountOptions::load(input.pod_dir, &volume.name)
            .map_err(|source| ContainerSpecError::ClaimedVolume { volume: volume.name.clone(), source })?;
        mounts.push(Mount {
            host_path: resolve_mount_source(input, volume, mount, index, vars)?,
            container_path: absolute_mount_path(&mount.mount_path),
            read_only: mount.read_only == Some(true)
                || options.read_only
                || consists_of_api_objects(volume)
                || has_read_only_claim(volume)
                || volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only == Some(true))
                || image.is_some(),
            recursive_read_only: is_recursive_read_only(mount)?,
            restrictions: options.restrictions,
            propagation: mount_propagation(mount)?,
            image,
        });
    }
    let context = input.container.security_context.as_ref();
    let has_read_only_root = context.is_some_and(|context| context.read_only_root_filesystem == Some(true));
    let files = [("/etc/hosts", "hosts"), ("/etc/resolv.conf", "resolv.conf"), ("/etc/hostname", "hostname")];
    for (path, name) in files {
        // A volume that the container mounts at this path takes precedence.
        if !volume_mounts.iter().any(|mount| absolute_mount_path(&mount.mount_path) == Path::new(path)) {
            let (host_path, container_path) = (input.pod_dir.etc_file(name), PathBuf::from(path));
            // As upstream, /etc/hosts is always writable.
            let read_only = has_read_only_root && name != "hosts";
            mounts.push(Mount { host_path, container_path, read_only, ..Mount::default() });
        }
    }
    let path = input.container.termination_message_path.as_deref().filter(|path| path.starts_with('/'));
    mounts.push(Mount {
        host_path: input.pod_dir.termination_message_path(input.container_id),
        container_path: PathBuf::from(path.unwrap_or("/dev/termination-log")),
        ..Mount::default()
    });
    Ok(mounts)
}

/// A relative `mountPath` starts at the root directory, as upstream.
fn absolute_mount_path(mount_path: &str) -> PathBuf {
    Path::new("/").join(mount_path).components().collect()
}

fn mount_propagation(mount: &VolumeMount) -> Result<MountPropagation, ContainerSpecError> {
    match mount.mount_propagation.as_deref() {
        None | Some("" | "None") => Ok(MountPropagation::None),
        Some("HostToContainer") => Ok(MountPropagation::HostToContainer),
        Some("Bidirectional") => Ok(MountPropagation::Bidirectional),
        Some(value) => Err(ContainerSpecError::UnknownMountPropagation {
            volume: mount.name.clone(),
            value: value.to_owned(),
        }),
    }
}

fn is_recursive_read_only(mount: &VolumeMount) -> Result<bool, ContainerSpecError> {
    if matches!(mount.recursive_read_only.as_deref(), None | Some("" | "Disabled")) {
        return Ok(false);
    }
    let read_only_error =
        |reason| ContainerSpecError::RecursiveReadOnly { volume: mount.name.clone(), reason };
    if mount.read_only != Some(true) {
        return Err(read_only_error("it is not read-only"));
    }
    if mount_propagation(mount)? != MountPropagation::None {
        return Err(read_only_error("mounts propagate to it"));
    }
    Ok(true)
}

fn resolve_mount_source(
    input: &ContainerSpecInput<'_>,
    volume: &Volume,
    mount: &VolumeMount,
    index: usize,
    vars: &BTreeMap<String, String>,
) -> Result<PathBuf, ContainerSpecError> {
    let subpath = match (&mount.sub_path_expr, &mount.sub_path) {
        (Some(text), _) if !text.is_empty() => env::expand_required_variables(text, vars)?,
        (_, Some(text)) => text.clone(),
        _ => String::new(),
    };
    if volume.image.is_some() {
        // The runtime prevents links from leading out of the image.
        return Ok(Path::new("/").join(parse_relative_path(&subpath)?));
    }
    let path = match &volume.host_path {
        Some(source) => PathBuf::from(&source.path),
        None if may_be_csi_volume(volume) => {
            let target = std::fs::read_link(input.pod_dir.claimed_volume_link(&volume.name));
            target
                .map_err(|source| ContainerSpecError::ClaimedVolume { volume: volume.name.clone(), source })?
        }
        None => input.pod_dir.volume_dir(&volume.name),
    };
    if subpath.is_empty() {
        return Ok(path);
    }
    let mount_point = input.pod_dir.subpath_mount_point(&input.container.name, index);
    Ok(prepare_safe_subpath(&path, &subpath, &mount_point, input.can_mount)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_image(user: &str) -> Image {
        Image {
            id: "sha256:1".into(),
            tags: vec![],
            digests: vec!["x@sha256:2".into()],
            loaded: false,
            pinned: false,
            size: 1,
            entrypoint: vec!["/app".into()],
            cmd: vec![],
            env: vec!["PATH=/bin".into(), "A=image".into()],
            working_dir: "/w".into(),
            user: user.into(),
            stop_signal: "SIGQUIT".into(),
        }
    }

    /// Builds the spec of the pod's first container. An error is returned as the text that users see.
    fn build_test_spec(spec: serde_json::Value, image: &Image) -> Result<ContainerSpec, String> {
        let pod = serde_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let container = pod.spec.as_ref().unwrap().containers[0].clone();
        let result = build_container_spec(ContainerSpecInput {
            pod: &pod,
            container: &container,
            hostname: "p".into(),
            attempt: 2,
            container_id: "c1",
            image,
            volume_images: &BTreeMap::from([(
                "i".to_owned(),
                Image { id: "sha256:9".into(), ..image.clone() },
            )]),
            sandbox: PodSandbox::default(),
            env_vars: vec![("A".into(), "own".into())],
            pod_dir: &PodDir::new(std::path::Path::new("/s"), "u"),
            log_path: "/log/0.log".into(),
            node_memory_bytes: 1 << 30,
            can_mount: false,
            pid_namespace_target: None,
            devices: DeviceAllocation::default(),
            profiles: SecurityProfiles::default(),
            open_files_limit: 1024,
        });
        result.map_err(|error| crate::error_message::ErrorMessage::new(&error).to_string())
    }

    #[test]
    fn image_and_spec_are_merged() {
        let spec = serde_json::json!({
            "containers": [{"name": "c", "args": ["$(A)"], "volumeMounts": [
                {"name": "v", "mountPath": "/data", "readOnly": true}, {"name": "h", "mountPath": "/etc/hosts"}]}],
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "h", "hostPath": {"path": "/x"}}],
            "securityContext": {"runAsUser": 5, "fsGroup": 7},
        });
        let container_spec = build_test_spec(spec, &test_image("")).unwrap();
        assert_eq!(container_spec.args, ["/app", "own"]);
        assert_eq!(container_spec.env, ["PATH=/bin", "HOSTNAME=p", "A=own"]);
        assert_eq!(
            (container_spec.user.as_str(), container_spec.supplemental_groups.as_slice()),
            ("5", &[7][..])
        );
        assert_eq!(container_spec.cgroup, "/kubepods/besteffort/podu/c1");
        let paths: Vec<_> =
            container_spec.mounts.iter().map(|m| (m.host_path.to_str().unwrap(), m.read_only)).collect();
        let expected_paths = [
            ("/s/pods/u/volumes/v", true),
            ("/x", false),
            ("/s/pods/u/etc/resolv.conf", false),
            ("/s/pods/u/etc/hostname", false),
            ("/s/pods/u/termination/c1", false),
        ];
        assert_eq!(paths, expected_paths);
        assert_eq!(container_spec.labels[label::RESTART_COUNT_LABEL], "2");
    }

    #[test]
    fn stdin_stays_open_without_stdin_once() {
        for (stdin_once, expected) in [(None, true), (Some(false), true), (Some(true), false)] {
            let spec =
                serde_json::json!({"containers": [{"name": "c", "stdin": true, "stdinOnce": stdin_once}]});
            assert_eq!(build_test_spec(spec, &test_image("")).unwrap().keeps_stdin_open, expected);
        }
    }

    #[test]
    fn pods_that_can_filter_packets_keep_service_addresses() {
        let keeps_addresses = |kind: &str, security_context: serde_json::Value| {
            let spec = serde_json::json!({"containers": [{"name": "c"}],
                kind: [{"name": "c"}, {"name": "proxy", "securityContext": security_context}]});
            build_test_spec(spec, &test_image("")).unwrap().keeps_service_addresses
        };
        let add = |name: &str| serde_json::json!({"capabilities": {"add": [name]}});
        assert!(!keeps_addresses("containers", add("NET_BIND_SERVICE")));
        assert!(!keeps_addresses("containers", serde_json::json!({"capabilities": {"drop": ["ALL"]}})));
        assert!(keeps_addresses("containers", serde_json::json!({"privileged": true})));
        assert!(keeps_addresses("initContainers", add("NET_ADMIN")));
        assert!(keeps_addresses("initContainers", add("CAP_NET_ADMIN")));
        assert!(keeps_addresses("containers", add("ALL")));
    }

    #[test]
    fn mount_options_follow_the_pod_spec() {
        let mount = |extra: serde_json::Value| {
            let mut mount = serde_json::json!({"name": "v", "mountPath": "data/x/"});
            mount.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            let spec = serde_json::json!({"containers": [{"name": "c", "volumeMounts": [mount]}],
                "volumes": [{"name": "v", "emptyDir": {}}]});
            build_test_spec(spec, &test_image("")).map(|mut spec| spec.mounts.remove(0))
        };
        let default_mount = mount(serde_json::json!({})).unwrap();
        assert_eq!(
            (default_mount.container_path.to_str(), default_mount.propagation),
            (Some("/data/x"), MountPropagation::None)
        );
        let shared_mount = mount(serde_json::json!({"mountPropagation": "Bidirectional"})).unwrap();
        assert_eq!(shared_mount.propagation, MountPropagation::Bidirectional);
        let mount_recursively = |read_only: bool| {
            mount(serde_json::json!({"readOnly": read_only, "recursiveReadOnly": "IfPossible"}))
        };
        assert!(mount_recursively(true).unwrap().recursive_read_only);
        assert!(mount_recursively(false).unwrap_err().contains("it is not read-only"));
    }

    #[test]
    fn image_volumes_are_mounted_by_the_runtime() {
        let spec = |mount: serde_json::Value| {
            serde_json::json!({"containers": [{"name": "c", "volumeMounts": [mount]}],
                "volumes": [{"name": "i", "image": {"reference": "data"}}]})
        };
        let whole_image = spec(serde_json::json!({"name": "i", "mountPath": "/i"}));
        let image_subpath =
            spec(serde_json::json!({"name": "i", "mountPath": "/i", "subPathExpr": "a/$(A)"}));
        for (spec, path) in [(whole_image, "/"), (image_subpath, "/a/own")] {
            let mount = build_test_spec(spec, &test_image("")).unwrap().mounts.remove(0);
            assert_eq!((mount.host_path.to_str(), mount.read_only), (Some(path), true));
            assert_eq!(mount.image.as_deref(), Some("sha256:9"));
        }
        let path_outside =
            spec(serde_json::json!({"name": "i", "mountPath": "/i", "subPathExpr": "../$(A)"}));
        assert!(build_test_spec(path_outside, &test_image("")).is_err());
        let unknown_variable =
            spec(serde_json::json!({"name": "i", "mountPath": "/i", "subPathExpr": "a/$(B)"}));
        assert_eq!(build_test_spec(unknown_variable, &test_image("")).unwrap_err(), "missing value for B");
    }

    #[test]
    fn run_as_non_root_is_verified() {
        let spec = |extra: serde_json::Value| {
            let mut context = serde_json::json!({"runAsNonRoot": true});
            context.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            serde_json::json!({"containers": [{"name": "c", "securityContext": context}]})
        };
        let no_fields = serde_json::json!({});
        assert!(
            build_test_spec(spec(no_fields.clone()), &test_image(""))
                .unwrap_err()
                .contains("will run as root")
        );
        assert!(
            build_test_spec(spec(no_fields.clone()), &test_image("www"))
                .unwrap_err()
                .contains("non-numeric user (www)")
        );
        assert!(build_test_spec(spec(serde_json::json!({"runAsUser": 0})), &test_image("5")).is_err());
        assert!(build_test_spec(spec(no_fields.clone()), &test_image("00")).is_err());
        assert_eq!(build_test_spec(spec(no_fields), &test_image("5:6")).unwrap().user, "5:6");
        assert_eq!(
            build_test_spec(spec(serde_json::json!({"runAsGroup": 9})), &test_image("5:6")).unwrap().user,
            "5:9"
        );
    }
}
