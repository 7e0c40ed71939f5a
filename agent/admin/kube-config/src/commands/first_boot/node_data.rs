//! Applies `[data_disk]`, and looks into the node's data, which may be on that disk.

use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use card_settings::DataDiskSettings;
use data_disk::{DataDirectory, DataDiskError, DataLocks, mount_data_disk};

use super::{PENDING_SETUP_FILE, STATE_DIRECTORY};
use crate::commands::data_disk::{execute_move, prepare_first_boot_move};
use crate::host::agent_settings::AgentSettings;
use crate::host::files::replace_file;

/// The `[data_disk]` that has worked. Later, the same device name may stand for another disk.
pub(super) const APPLIED_DISK_FILE: &str = "data-disk.json";
/// Why a move has failed in this boot. Each attempt erases the disk and stops the pods.
pub(super) const FAILED_MOVE_FILE: &str = "run/bramble-failed-move";
/// The agent has this file in its data directory while the node is in a cluster.
const NODE_STATE_FILE: &str = "node.json";
const RUN_DIRECTORY: &str = "run/bramble";
/// The time that a USB disk may need to appear.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Moves the data, unless the same settings were applied before.
pub(super) async fn set_up_data_disk(settings: &DataDiskSettings, root: &Path, socket: &Path) -> Result<()> {
    let (record_path, record) =
        (root.join(STATE_DIRECTORY).join(APPLIED_DISK_FILE), serde_json::to_string(settings)?);
    if read_if_exists(&record_path)?.as_ref() == Some(&record) {
        return Ok(());
    }
    let failure_path = root.join(FAILED_MOVE_FILE);
    if let Some(failure) = read_if_exists(&failure_path)? {
        bail!("{failure}");
    }
    let data_move = prepare_first_boot_move(Path::new(&settings.device), settings.erase, socket)
        .map_err(|error| anyhow::anyhow!("{error:#}\n(This is tried again until it works.)"))?;
    if let Some((data_move, directory)) = data_move
        && let Err(error) = execute_move(data_move, &directory, socket).await
    {
        let failure = format!("{error:#}\n(The next boot tries it again.)");
        replace_file(&failure_path, failure.as_bytes(), 0o600)?;
        bail!("{failure}");
    }
    replace_file(&record_path, record.as_bytes(), 0o600)
}

fn read_if_exists(path: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).with_context(|| path.display().to_string()),
    }
}

/// Whether the node is in a cluster. This mounts the data disk, since the agent starts later. If that is missing, the node
/// counts as a member unless it still waits for its role.
pub(super) fn is_cluster_member(root: &Path) -> bool {
    let data_dir = AgentSettings::load(root).unwrap_or_default().data_dir;
    let directory = DataDirectory::new(&root.join(data_dir.strip_prefix("/").unwrap_or(&data_dir)));
    if directory.is_placeholder()
        && let Err(error) = wait_for_data_disk(&directory, &DataLocks::new(&root.join(RUN_DIRECTORY)))
    {
        eprintln!("warning: {}", sys::format_error_chain(&error));
        return !root.join(STATE_DIRECTORY).join(PENDING_SETUP_FILE).exists();
    }
    directory.path().join(NODE_STATE_FILE).exists()
}

fn wait_for_data_disk(directory: &DataDirectory, locks: &DataLocks) -> Result<(), DataDiskError> {
    let deadline = Instant::now() + DISK_TIMEOUT;
    loop {
        let lock = locks.try_lock_for_change()?.ok_or(DataDiskError::Busy);
        match lock.and_then(|_lock| mount_data_disk(directory)) {
            Err(DataDiskError::DiskMissing(_) | DataDiskError::Busy) if Instant::now() < deadline => {
                std::thread::sleep(POLL_INTERVAL);
            }
            result => return result,
        }
    }
}
