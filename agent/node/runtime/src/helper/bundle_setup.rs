//! What the shim prepares for libcontainer: the root file system, the sources of mounts, and `config.json`.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{FileType, Mode};
use rustix::mount::MountFlags;

use crate::api::{ContainerSpec, Mount, ProcessUser};
use crate::cgroup::CgroupHierarchy;
use crate::cgroup::node_resources::huge_page_sizes;
use crate::container::bundle::{ContainerBundle, ShimJob};
use crate::container::process_start_error::{ProcessStartError, failed_step};
use crate::container::spec::host_devices::{AssignedDevice, allowed_devices, list_host_devices};
use crate::container::spec::runtime_spec::{self, DeviceNode, SpecContext};
use crate::container::spec::{exec_user, path_in_root};
use crate::helper::bind_mounts::{self, ContainerFileSystem};
use crate::helper::{dev_mounts, id_mapped_mounts};

pub(crate) fn mount_rootfs(bundle: &ContainerBundle, job: &ShimJob, allow_devices: bool) -> io::Result<()> {
    // The empty layer is only created if it is needed, because each directory costs two block writes.
    let empty_layer = (job.layers.is_empty() || !job.mounted.is_empty()).then_some("empty");
    for name in ["upper", "work", "rootfs"].into_iter().chain(empty_layer) {
        match fs::create_dir(bundle.join(name)) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            _ => {}
        }
    }
    let mut layers_dir = job.layers_dir.clone();
    if let Some(namespace) = &job.spec.sandbox.user {
        layers_dir = bundle.join("layers");
        id_mapped_mounts::map_layers(&job.layers_dir, &layers_dir, namespace)?;
        id_mapped_mounts::give_to_pod(&bundle.join("upper"), namespace)?;
    }
    // Relative paths, because mount options must fit into 4096 bytes and an image can have 127 layers.
    std::env::set_current_dir(layers_dir)?;
    let lower_dirs = if job.layers.is_empty() {
        bundle.join("empty").display().to_string()
    } else {
        job.layers.iter().rev().map(String::as_str).collect::<Vec<_>>().join(":")
    };
    let (upper_dir, work_dir) = (bundle.join("upper"), bundle.join("work"));
    let options =
        format!("lowerdir={lower_dirs},upperdir={},workdir={}", upper_dir.display(), work_dir.display());
    // Without `NODEV`, the container could open device nodes that are in the image.
    let flags = if allow_devices { MountFlags::empty() } else { MountFlags::NODEV };
    let mount = |options: String| -> io::Result<()> {
        let options = std::ffi::CString::new(options)?;
        Ok(rustix::mount::mount("overlay", bundle.rootfs_dir(), "overlay", flags, options.as_c_str())?)
    };
    // `volatile` disables fsync, which saves writes to the SD card. The files are removed with the container
    // anyway. Kernels before 5.10 do not have the option.
    match mount(format!("{options},volatile")) {
        Err(e) if e.raw_os_error() == Some(nix::errno::Errno::EINVAL as i32) => mount(options),
        other => other,
    }
}

/// Mounts the images that the container uses as volumes, and changes `host_path` of these volumes to the
/// mounted files. The mounts disappear when the shim ends.
pub(crate) fn mount_image_volumes(
    bundle: &ContainerBundle,
    job: &ShimJob,
) -> Result<ContainerSpec, ProcessStartError> {
    let mut spec = job.spec.clone();
    for (number, (id, layers)) in job.mounted.iter().enumerate() {
        let mount_point = bundle.join(&format!("image-{number}"));
        mount_image_layers(bundle, layers, &mount_point).map_err(failed_step(format!("mount image {id}")))?;
        for mount in spec.mounts.iter_mut().filter(|mount| mount.image.as_ref() == Some(id)) {
            let source = path_in_root::resolve_path_in_root(&mount_point, &mount.host_path);
            mount.host_path =
                source.map_err(failed_step(format!("{} in image {id}", mount.host_path.display())))?;
        }
    }
    Ok(spec)
}

/// Mounts the layers of one image read-only. The working directory must be that of the layers, as after
/// `mount_rootfs`.
fn mount_image_layers(bundle: &ContainerBundle, layers: &[String], mount_point: &Path) -> io::Result<()> {
    fs::create_dir(mount_point)?;
    if layers.is_empty() {
        return Ok(());
    }
    // The kernel needs two lower layers if there is no upper one, so an empty directory is added.
    let lower_dirs = layers.iter().rev().map(String::as_str).collect::<Vec<_>>().join(":");
    let options =
        std::ffi::CString::new(format!("lowerdir={lower_dirs}:{}", bundle.join("empty").display()))?;
    let flags = MountFlags::RDONLY | MountFlags::NODEV;
    Ok(rustix::mount::mount("overlay", mount_point, "overlay", flags, options.as_c_str())?)
}

pub(crate) struct OciConfig {
    /// The content of `config.json`.
    pub(crate) json: Vec<u8>,
    /// The mounts that libcontainer cannot make.
    pub(crate) late_mounts: Vec<Mount>,
    pub(crate) user: ProcessUser,
}

/// Replaces the mounts in `spec` by those with resolved paths.
pub(crate) fn create_oci_config(
    bundle: &ContainerBundle,
    job: &ShimJob,
    spec: &mut ContainerSpec,
    assigned_devices: &[AssignedDevice],
    hierarchy: &CgroupHierarchy,
    allow_mknod: bool,
) -> Result<OciConfig, ProcessStartError> {
    let rootfs = bundle.rootfs_dir();
    let read_image_file = |path: &str| {
        path_in_root::read_file_in_root(&rootfs, path, exec_user::MAX_PASSWD_FILE_SIZE)
            .map_err(failed_step(format!("read the image's /{path}")))
    };
    let user_namespace = job.spec.sandbox.user.as_ref();
    if let Some(namespace) = user_namespace {
        let mut image_volumes = spec.mounts.iter().skip(job.spec.mounts.len());
        image_volumes.try_for_each(|mount| id_mapped_mounts::give_to_pod(&mount.host_path, namespace))?;
    }
    let user = exec_user::find_exec_user(
        &spec.user,
        &read_image_file("etc/passwd")?,
        &read_image_file("etc/group")?,
    )?;
    let first_device_mount = spec.mounts.len();
    // libcontainer creates device files only below /dev, and not in a user namespace.
    let (own_devices, mounted_devices): (Vec<_>, Vec<_>) = assigned_devices
        .iter()
        .partition(|device| user_namespace.is_none() && device.container_path.starts_with("/dev"));
    let to_host_id = |id: u32| id.saturating_add(user_namespace.map_or(0, |namespace| namespace.first_id));
    let device_mounts =
        create_device_files(bundle, &mounted_devices, to_host_id(user.uid), to_host_id(user.gid));
    spec.mounts.extend(device_mounts.map_err(failed_step("create the files of devices"))?);
    let propagation = bind_mounts::prepare_mount_propagation(bundle, &mut spec.mounts)
        .map_err(failed_step("prepare the volumes' mount propagation"))?;
    let is_from_image = |index: usize, mount: &Mount| {
        mount.image.is_some() || (job.spec.mounts.len()..first_device_mount).contains(&index)
    };
    let image_mounts = spec.mounts.iter().enumerate().filter(|(index, mount)| is_from_image(*index, mount));
    let image_sources: Vec<_> = image_mounts.map(|(_, mount)| mount.host_path.clone()).collect();
    let mut file_system = ContainerFileSystem::new(&rootfs);
    let (mounts, late_mounts) =
        dev_mounts::split_dev_mounts(file_system.add_mounts(std::mem::take(&mut spec.mounts))?);
    spec.mounts = mounts;
    let mut devices = if spec.privileged && user_namespace.is_none() {
        list_host_devices(Path::new("/dev"))
    } else {
        Vec::new()
    };
    let to_own_node = |device: &AssignedDevice| DeviceNode {
        path: device.container_path.clone(),
        mode: device.node.mode | 0o600,
        ..device.node
    };
    let mut own_devices: Vec<_> = own_devices.into_iter().map(to_own_node).collect();
    // libcontainer fails to create a device node where something is mounted.
    for list in [&mut devices, &mut own_devices] {
        list.retain(|device| file_system.locate_on_host(&device.path).is_none());
    }
    create_working_dir(&file_system, spec, &rootfs);
    let rootfs = match user_namespace {
        Some(namespace) => id_mapped_mounts::expose_mounts(spec, &rootfs, &image_sources, namespace)?,
        None => "rootfs".into(),
    };
    let visible_v1_cgroups = hierarchy.visible_v1_cgroups(&job.cgroup, spec.privileged);
    // libcontainer creates the cgroup only in the hierarchies whose controllers it knows.
    for (_, directory) in visible_v1_cgroups.iter().filter(|_| spec.privileged) {
        fs::create_dir_all(directory).map_err(failed_step(format!("create {}", directory.display())))?;
    }
    let controllers = hierarchy.list_controllers().map_err(failed_step("list the cgroup controllers"))?;
    let context = SpecContext {
        cgroup_v2: hierarchy.is_v2(),
        has_memory_controller: controllers.contains("memory"),
        visible_v1_cgroups,
        huge_page_sizes: if controllers.contains("hugetlb") { huge_page_sizes() } else { Vec::new() },
        allow_mknod,
        allowed_devices: allowed_devices(&job.spec.mounts, assigned_devices),
        own_devices,
        rootfs,
        cgroup_path: job.cgroup.clone(),
        available_capabilities: runtime_spec::capability_names_from_mask(
            own_permitted_capabilities().map_err(failed_step("read own capabilities"))?,
        ),
        host_devices: devices,
        host_has_mqueue: Path::new(runtime_spec::MQUEUE_MOUNT_POINT).exists(),
        user,
        rootfs_propagation: propagation,
    };
    let json =
        serde_json::to_vec(&runtime_spec::generate_oci_spec(spec, &context)).map_err(io::Error::from)?;
    Ok(OciConfig { json, late_mounts, user: runtime_spec::process_user(spec, &context) })
}

/// Creates files for devices that belong to a user of the host, in a file system that disappears with the shim. Returns
/// their mounts. The host's own files may be open to root only.
fn create_device_files(
    bundle: &ContainerBundle,
    devices: &[&AssignedDevice],
    uid: u32,
    gid: u32,
) -> io::Result<Vec<Mount>> {
    if devices.is_empty() {
        return Ok(Vec::new());
    }
    let directory = bundle.join("devices");
    fs::create_dir_all(&directory)?;
    rustix::mount::mount("devices", &directory, "tmpfs", MountFlags::NOSUID, c"mode=700")?;
    let create_file = |(index, device): (usize, &&AssignedDevice)| {
        let (node, path) = (&device.node, directory.join(index.to_string()));
        let kind = if node.is_block { FileType::BlockDevice } else { FileType::CharacterDevice };
        let [major, minor] =
            [node.major, node.minor].map(|number| u32::try_from(number).map_err(io::Error::other));
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &path,
            kind,
            Mode::empty(),
            rustix::fs::makedev(major?, minor?),
        )?;
        chown(&path, Some(uid), Some(gid))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(node.mode | 0o600))?;
        Ok(Mount { host_path: path, container_path: device.container_path.clone(), ..Mount::default() })
    };
    devices.iter().enumerate().map(create_file).collect()
}

/// Creates the container's working directory in the root file system, or in the volume in which it is. A
/// failure is only logged, because the container then fails to start with a better message.
fn create_working_dir(file_system: &ContainerFileSystem<'_>, spec: &ContainerSpec, rootfs: &Path) {
    let path = runtime_spec::absolute_working_dir(spec);
    let result = file_system.resolve_symlinks(Path::new(&path)).and_then(|path| {
        let Some((base, rest)) = file_system.locate_on_host(&path) else { return Ok(()) };
        path_in_root::create_dir_in_root(base, &rest)?;
        let Some(namespace) = spec.sandbox.user.as_ref().filter(|_| base == rootfs) else { return Ok(()) };
        rest.ancestors()
            .try_for_each(|directory| id_mapped_mounts::give_to_pod(&base.join(directory), namespace))
    });
    if let Err(e) = result {
        eprintln!("shim: create working directory {path}: {e}");
    }
}

fn own_permitted_capabilities() -> io::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let hex = status.lines().find_map(|l| l.strip_prefix("CapPrm:")).unwrap_or("0");
    u64::from_str_radix(hex.trim(), 16).map_err(io::Error::other)
}
