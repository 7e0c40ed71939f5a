//! Checks before the agent of a node changes anything: it runs as root, and no other agent runs on this
//! machine.

use std::fs::{File, TryLockError};
use std::path::Path;

use agent_socket::command_as_root;
use anyhow::{Context, Result, bail, ensure};

/// Returns an error unless the process runs as root.
pub fn require_root() -> Result<()> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "the agent of a node needs root: {} agent. Other users can run only the Kubernetes API: \
         bramble agent --roles control-plane --data-dir DIRECTORY",
        command_as_root("bramble")
    );
    Ok(())
}

/// Creates a directory that only root can access, like the directories that systemd creates for the service.
pub fn create_private_directory(path: &Path) -> Result<()> {
    let result = sys::create_private_directory(path);
    result.with_context(|| format!("cannot create {}", path.display()))
}

/// Prevents a second agent on this machine. The kernel releases the lock when the process ends.
#[derive(Debug)]
pub struct InstanceLock {
    _directory: File,
}

impl InstanceLock {
    /// Locks the run directory itself, so no lock file is needed.
    pub fn acquire(run_dir: &Path) -> Result<Self> {
        let error_context = || format!("cannot lock {}", run_dir.display());
        let directory = File::open(run_dir).with_context(error_context)?;
        match directory.try_lock() {
            Ok(()) => Ok(Self { _directory: directory }),
            Err(TryLockError::WouldBlock) => bail!(
                "another agent runs on this machine (it locked {}): `{} info` shows its node. \
                 `systemctl stop bramble` ends the service, Ctrl+C an agent in a terminal",
                run_dir.display(),
                command_as_root("kube-config")
            ),
            Err(TryLockError::Error(error)) => Err(error).with_context(error_context),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_agent_is_refused_while_the_first_runs() {
        let root = tempfile::tempdir().unwrap();
        let run_dir = root.path().join("run/bramble");
        create_private_directory(&run_dir).unwrap();
        let first_lock = InstanceLock::acquire(&run_dir).unwrap();
        let error = InstanceLock::acquire(&run_dir).unwrap_err().to_string();
        assert!(error.contains("another agent runs"), "{error}");
        drop(first_lock);
        InstanceLock::acquire(&run_dir).unwrap();
    }
}
