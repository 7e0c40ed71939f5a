//! Applies `[data_disk]`, and looks into the node's data, which may be on that disk.

use std::path::Path;
use std::time::{Duration, Instant};

use agent_socket::{AGENT_SOCKET, NODE_STATE_FILE};
use anyhow::{Result, bail};
use card_settings::DataDiskSettings;
use data_disk::{DataDirectory, DataDiskError, DataLocks, lock_and_mount_data_disk};

use super::PENDING_SETUP_FILE;
use crate::commands::machine::data_disk::{execute_move, prepare_first_boot_move};
use crate::host::agent_settings::AgentSettings;
use crate::host::files::{STATE_DIRECTORY, read_if_exists, replace_file};

/// The `[data_disk]` that has worked. Later, the same device name may stand for another disk.
pub(super) const APPLIED_DISK_FILE: &str = "data-disk.json";
/// Why a move has failed in this boot. Each attempt erases the disk and stops the pods.
pub(super) const FAILED_MOVE_FILE: &str = "run/bramble-failed-move";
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
    if let Some(data_move) = data_move
        && let Err(error) = execute_move(data_move, socket).await
    {
        let failure = format!("{error:#}\n(The next boot tries it again.)");
        replace_file(&failure_path, failure.as_bytes(), 0o600)?;
        bail!("{failure}");
    }
    replace_file(&record_path, record.as_bytes(), 0o600)
}

/// Whether the node is in a cluster. This mounts the data disk, since the agent starts later. If the disk is missing, the
/// node counts as a member unless it still waits for its role.
pub(super) fn is_cluster_member(root: &Path) -> bool {
    let data_dir = AgentSettings::load(root).unwrap_or_default().data_dir;
    let directory = DataDirectory::new(&root.join(data_dir.strip_prefix("/").unwrap_or(&data_dir)));
    let socket = root.join(AGENT_SOCKET.trim_start_matches('/'));
    if directory.is_placeholder()
        && let Err(error) = wait_for_data_disk(&directory, &DataLocks::new(socket.parent().unwrap_or(root)))
    {
        eprintln!("warning: {}", sys::format_error_chain(&error));
        return !root.join(STATE_DIRECTORY).join(PENDING_SETUP_FILE).exists();
    }
    directory.path().join(NODE_STATE_FILE).exists()
}

fn wait_for_data_disk(directory: &DataDirectory, locks: &DataLocks) -> Result<(), DataDiskError> {
    let deadline = Instant::now() + DISK_TIMEOUT;
    loop {
        match lock_and_mount_data_disk(directory, locks).map(drop) {
            Err(DataDiskError::DiskMissing(_) | DataDiskError::Busy) if Instant::now() < deadline => {
                std::thread::sleep(POLL_INTERVAL);
            }
            result => return result,
        }
    }
}
