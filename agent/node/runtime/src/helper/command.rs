//! Starts the helper processes that call libcontainer.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::mount::OpenTreeFlags;
use tokio::process::{Child, Command};

use crate::helper::control_socket::{ControlSocket, create_socket_pair};
use crate::helper::id_mapped_mounts::make_mount_read_only;
use crate::helper::process_isolation::is_on_read_only_mount;

/// Runs `program` from a read-only mount, because a container could otherwise write to it through `/proc/<pid>/exe`.
/// `configure` adds the arguments.
pub(crate) async fn spawn_helper(
    program: &Path,
    configure: impl FnOnce(&mut Command) -> &mut Command + Send + 'static,
) -> io::Result<(ControlSocket, Child)> {
    let program = program.to_owned();
    let (agent_socket, helper_socket) = create_socket_pair()?;
    let control = ControlSocket::new(agent_socket)?;
    // `spawn` blocks until the kernel has loaded the program.
    let child = sys::run_blocking(move || {
        let mount = if is_on_read_only_mount(&program)? { None } else { Some(mount_read_only(&program)?) };
        let path_of = |mount: &OwnedFd| PathBuf::from(format!("/proc/self/fd/{}", mount.as_raw_fd()));
        let mut command = Command::new(mount.as_ref().map_or(program, path_of));
        command.arg0("bramble").env_clear().current_dir("/").stdin(helper_socket).stdout(Stdio::null());
        configure(&mut command).spawn()
    });
    Ok((control, child.await?))
}

/// The mount gets no mount point. The kernel would refuse to attach a file that an upgrade has replaced.
fn mount_read_only(program: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let mount = rustix::mount::open_tree(rustix::fs::CWD, program, flags)?;
    make_mount_read_only(&mount, 0)?;
    Ok(mount)
}
