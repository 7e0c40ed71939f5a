//! Creates the user namespace of a pod, and the namespaces that it owns.
//!
//! Only a process with one thread can create a user namespace. So a helper process does, and stays until the agent has
//! mounted its namespaces.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::thread::UnshareFlags;

pub(crate) const HELPER_SUBCOMMAND: &str = "namespaces";
/// The number of users and of groups of a pod, as upstream.
const IDS_PER_POD: u32 = 1 << 16;
/// Above the ranges that `useradd` writes to /etc/subuid, which end at 600 million.
const FIRST_POD_ID: u32 = 1 << 30;
/// In the directory of a sandbox.
const FIRST_ID_FILE: &str = "first-id";

/// Entry point of the helper. It closes its output when the namespaces exist, and ends when its input is closed.
#[allow(unsafe_code)]
pub(crate) fn run_namespaces_helper() -> i32 {
    let flags = UnshareFlags::NEWUSER | UnshareFlags::NEWNET | UnshareFlags::NEWIPC | UnshareFlags::NEWUTS;
    // SAFETY: none of these flags touches the descriptor table.
    if let Err(error) = unsafe { rustix::thread::unshare_unsafe(flags) } {
        let _ = write!(io::stdout(), "{error}").and_then(|()| io::stdout().flush());
        return 1;
    }
    let result = nix::unistd::close(1).map_err(io::Error::from).and_then(|()| io::stdin().read(&mut [0]));
    i32::from(result.is_err())
}

/// Returns the ID on the host of a sandbox's root user.
pub(crate) fn read_first_id(sandbox_dir: &Path) -> Option<u32> {
    fs::read_to_string(sandbox_dir.join(FIRST_ID_FILE)).ok()?.parse().ok()
}

/// Reserves IDs that no other sandbox has. A pod can get other IDs after a reboot, because its mounts are mapped.
pub(crate) fn allocate_ids(sandbox_dir: &Path) -> io::Result<u32> {
    let parent = sandbox_dir.parent().unwrap_or(sandbox_dir);
    let lock = File::open(parent)?;
    lock.lock()?;
    let used_ids: Vec<u32> =
        fs::read_dir(parent)?.flatten().filter_map(|entry| read_first_id(&entry.path())).collect();
    // The IDs stay below 2^31, because some programs store them in signed integers.
    let mut ids = (FIRST_POD_ID..i32::MAX.cast_unsigned()).step_by(IDS_PER_POD as usize);
    let first_id =
        ids.find(|id| !used_ids.contains(id)).ok_or_else(|| io::Error::other("all user IDs are in use"))?;
    fs::write(sandbox_dir.join(FIRST_ID_FILE), first_id.to_string())?;
    Ok(first_id)
}

/// The helper process. It is ended when this value is dropped.
pub(crate) struct NamespaceHolder(Child);

impl NamespaceHolder {
    pub(crate) fn start(program: &Path, first_id: u32) -> io::Result<Self> {
        let mut command = Command::new(program);
        let mut holder =
            Self(command.arg(HELPER_SUBCOMMAND).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
        let error = holder.0.stdout.take().map(io::read_to_string).transpose()?.unwrap_or_default();
        if !error.is_empty() {
            return Err(io::Error::other(format!("create a user namespace: {error}")));
        }
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{}/{map}", holder.0.id()), format!("0 {first_id} {IDS_PER_POD}"))?;
        }
        Ok(holder)
    }

    pub(crate) fn namespace_path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/ns/{name}", self.0.id()).into()
    }

    /// Moves the calling thread into all namespaces but the user namespace.
    pub(crate) fn enter_owned_namespaces(&self) -> io::Result<()> {
        for name in ["net", "ipc", "uts"] {
            rustix::thread::move_into_link_name_space(File::open(self.namespace_path(name))?.as_fd(), None)?;
        }
        Ok(())
    }
}

impl Drop for NamespaceHolder {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
