//! Creates and removes pod sandboxes: the namespaces and the `/dev/shm` that the containers of a pod share.
//! Bind mounts keep the namespaces alive, so there is no pause container.
//!
//! Each sandbox is created by a temporary thread: creating a namespace also moves the calling thread into it,
//! and threads of the async runtime must stay in the host's namespaces.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::thread::{LinkNameSpaceType, UnshareFlags};

use crate::api::{PodSandbox, PodSandboxSpec, RuntimeError, UserNamespace};
use crate::container::user_namespace::{self, NamespaceHolder};

const SHM_MOUNT_OPTIONS: &std::ffi::CStr = c"mode=1777,size=67108864";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Defaults for pods that do not use the host's network, as in containerd 2: every user can listen on ports
/// below 1024, and ping without `CAP_NET_RAW`. The pod's own `sysctls` are set later and override them.
const DEFAULT_NETWORK_SYSCTLS: [(&str, &str); 2] = [
    ("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"),
    ("/proc/sys/net/ipv4/ping_group_range", "0 2147483647"),
];

/// The pod sandboxes of this node. Each has a directory with the pod's UID as name.
#[derive(Clone, Debug)]
pub(crate) struct PodSandboxStore {
    dir: PathBuf,
    helper_program: PathBuf,
    /// Prevents that `dir` is unmounted as empty while a sandbox is added to it.
    mount_lock: Arc<Mutex<()>>,
}

impl PodSandboxStore {
    pub(crate) fn open(dir: PathBuf, helper_program: PathBuf) -> Result<Self, RuntimeError> {
        fs::create_dir_all(&dir)
            .map_err(|e| RuntimeError::NodeFailure(format!("create directory {}: {e}", dir.display())))?;
        Ok(Self { dir, helper_program, mount_lock: Arc::default() })
    }

    pub(crate) async fn create_sandbox(&self, spec: PodSandboxSpec) -> Result<PodSandbox, RuntimeError> {
        let store = self.clone();
        let uid = spec.pod_uid.clone();
        run_on_temporary_thread(move || store.create_sandbox_blocking(&spec))
            .await
            .map_err(|e| RuntimeError::NodeFailure(format!("create the sandbox of pod {uid}: {e}")))
    }

    fn sandbox_dir(&self, pod_uid: &str) -> io::Result<PathBuf> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == '.';
        if pod_uid.is_empty()
            || pod_uid.len() > 128
            || pod_uid.starts_with('.')
            || !pod_uid.chars().all(is_allowed)
        {
            return Err(io::Error::other(format!("{pod_uid:?} is not a valid pod UID")));
        }
        Ok(self.dir.join(pod_uid))
    }

    /// Must run on a temporary thread, because the calling thread moves into the new namespaces.
    fn create_sandbox_blocking(&self, spec: &PodSandboxSpec) -> io::Result<PodSandbox> {
        let sandbox_dir = self.sandbox_dir(&spec.pod_uid)?;
        let optional_path = |name: &str, is_needed: bool| is_needed.then(|| sandbox_dir.join(name));
        let user_namespace = |first_id| UserNamespace { path: sandbox_dir.join("user"), first_id };
        let mut sandbox = PodSandbox {
            net: optional_path("net", !spec.host_network),
            ipc: optional_path("ipc", !spec.host_ipc),
            uts: optional_path("uts", !spec.host_network),
            shm: optional_path("shm", !spec.host_ipc),
            user: user_namespace::read_first_id(&sandbox_dir).map(user_namespace),
        };
        // Created last, so a sandbox that has this file is complete.
        let complete_marker = sandbox_dir.join("done");
        if complete_marker.exists()
            && sandbox.user.is_none() == spec.host_users
            && [&sandbox.net, &sandbox.ipc, &sandbox.uts]
                .into_iter()
                .flatten()
                .all(|p| is_namespace_mounted(p))
        {
            return Ok(sandbox);
        }
        self.remove_sandbox_blocking(&spec.pod_uid)?;
        {
            let _lock = self.mount_lock.lock();
            self.ensure_shared_mounts()?;
            fs::create_dir_all(&sandbox_dir)?;
        }
        let first_id = (!spec.host_users).then(|| user_namespace::allocate_ids(&sandbox_dir)).transpose()?;
        sandbox.user = first_id.map(user_namespace);
        match &sandbox.user {
            Some(_) if spec.host_network || spec.host_ipc => {
                return Err(io::Error::other(
                    "a pod with hostUsers: false cannot use hostNetwork or hostIPC",
                ));
            }
            Some(namespace) => {
                let holder = NamespaceHolder::start(&self.helper_program, namespace.first_id)?;
                mount_namespace(&holder.namespace_path("user"), &namespace.path)?;
                holder.enter_owned_namespaces()?;
            }
            None => unshare_namespaces(&sandbox)?,
        }
        configure_namespaces(&sandbox, &spec.hostname)?;
        if let Some(shm) = &sandbox.shm {
            fs::create_dir(shm)?;
            let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
            rustix::mount::mount("shm", shm, "tmpfs", flags, SHM_MOUNT_OPTIONS)?;
        }
        File::create(complete_marker)?;
        Ok(sandbox)
    }

    /// Makes mounts below the sandboxes' directory shared, so that an unmount here also reaches the mount
    /// namespaces of all shims. A mount that remained there would keep a removed pod's namespaces alive.
    fn ensure_shared_mounts(&self) -> io::Result<()> {
        if sys::is_mount_shared(&self.dir)? {
            return Ok(());
        }
        rustix::mount::mount_bind(&self.dir, &self.dir)?;
        Ok(rustix::mount::mount_change(&self.dir, MountPropagationFlags::SHARED)?)
    }

    pub(crate) async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        let (store, uid) = (self.clone(), pod_uid.to_owned());
        run_on_temporary_thread(move || store.remove_sandbox_blocking(&uid))
            .await
            .map_err(|e| RuntimeError::NodeFailure(format!("remove the sandbox of pod {pod_uid}: {e}")))
    }

    fn remove_sandbox_blocking(&self, pod_uid: &str) -> io::Result<()> {
        let sandbox_dir = self.sandbox_dir(pod_uid)?;
        for name in ["net", "ipc", "uts", "user", "shm"] {
            unmount_all(&sandbox_dir.join(name))?;
        }
        sys::ignore_missing(fs::remove_dir_all(&sandbox_dir))?;
        let _lock = self.mount_lock.lock();
        if fs::read_dir(&self.dir)?.next().is_none() {
            // Removes the bind mount that `ensure_shared_mounts` may have created.
            unmount_all(&self.dir)?;
        }
        Ok(())
    }

    pub(crate) fn list_pod_uids(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries.map(|e| e.file_name().to_string_lossy().into_owned()).collect()
    }
}

/// Unmounts everything at a path, where several mounts can lie on top of each other.
fn unmount_all(path: &Path) -> io::Result<()> {
    loop {
        match rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            // Nothing is mounted there, or the path does not exist.
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => return Ok(()),
            Err(e) => return Err(e.into()),
        }
    }
}

#[allow(unsafe_code)]
fn unshare_namespaces(sandbox: &PodSandbox) -> io::Result<()> {
    let namespaces = [
        (&sandbox.net, UnshareFlags::NEWNET),
        (&sandbox.ipc, UnshareFlags::NEWIPC),
        (&sandbox.uts, UnshareFlags::NEWUTS),
    ];
    let flags = namespaces
        .iter()
        .filter(|(path, _)| path.is_some())
        .fold(UnshareFlags::empty(), |flags, (_, flag)| flags | *flag);
    if flags.is_empty() {
        return Ok(());
    }
    // SAFETY: none of these flags touches the descriptor table.
    Ok(unsafe { rustix::thread::unshare_unsafe(flags) }?)
}

/// Sets up the namespaces of the calling thread, and mounts them.
fn configure_namespaces(sandbox: &PodSandbox, hostname: &str) -> io::Result<()> {
    if sandbox.uts.is_some() {
        nix::unistd::sethostname(hostname)?;
    }
    if sandbox.net.is_some() {
        set_network_sysctls();
    }
    for path in [&sandbox.net, &sandbox.ipc, &sandbox.uts].into_iter().flatten() {
        mount_namespace(&Path::new("/proc/thread-self/ns").join(path.file_name().unwrap_or_default()), path)?;
    }
    Ok(())
}

fn mount_namespace(namespace: &Path, path: &Path) -> io::Result<()> {
    File::create(path)?;
    Ok(rustix::mount::mount_bind(namespace, path)?)
}

/// Sets `DEFAULT_NETWORK_SYSCTLS` in the calling thread's network namespace. Pods also work without them, so
/// a failure is only logged.
fn set_network_sysctls() {
    for (path, value) in DEFAULT_NETWORK_SYSCTLS {
        if let Err(error) = fs::write(path, value) {
            tracing::debug!(path, value, %error, "failed to set sysctl for pod");
        }
    }
}

/// Whether a namespace is mounted at a path. If so, the path is on a different file system than its parent
/// directory.
fn is_namespace_mounted(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let device = |p: &Path| fs::metadata(p).map(|m| m.dev()).ok();
    path.parent().is_some_and(|parent| device(path).is_some() && device(path) != device(parent))
}

/// Runs blocking work on a new thread. The thread ends with the work, so it may change its own namespaces.
async fn run_on_temporary_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("namespaces".into()).spawn(move || drop(sender.send(work())))?;
    receiver.await.unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
}

/// Opens a TCP connection from a network namespace. `None` means the host's.
pub(crate) async fn connect_tcp_in_netns(
    netns: Option<PathBuf>,
    address: IpAddr,
    port: u16,
) -> Result<tokio::net::TcpStream, RuntimeError> {
    let target = SocketAddr::new(address, port);
    let connect_task = run_on_temporary_thread(move || {
        if let Some(path) = netns {
            let file = File::open(path)?;
            rustix::thread::move_into_link_name_space(
                std::os::fd::AsFd::as_fd(&file),
                Some(LinkNameSpaceType::Network),
            )?;
        }
        let stream = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT)?;
        stream.set_nonblocking(true)?;
        Ok(stream)
    });
    connect_task
        .await
        .and_then(tokio::net::TcpStream::from_std)
        .map_err(|e| RuntimeError::NodeFailure(format!("connect to {target}: {e}")))
}
