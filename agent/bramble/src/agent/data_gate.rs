//! Keeps the agent from its data directory while the data disk is missing or `kube-config data-disk` moves the data.

use std::convert::Infallible;
use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use axum::Router;
use data_disk::{DataDirectory, DataDiskError, DataLocation, DataLocks, DiskState, lock_and_mount_data_disk};
use http::StatusCode;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::config::AgentConfig;
use crate::ports::listeners::listen_on_all_addresses;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// A check of a damaged file system reads much of the disk.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(60);
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The permission to use the data directory.
pub struct DataAccess {
    _use_lock: File,
    /// The disk was not mounted or had failed when the agent started, so no container runs.
    pub has_lost_containers: bool,
}

/// Returns when the data directory has the node's data. Until then, the status port and `kube-config` tell the reason.
pub async fn wait_for_data(config: &AgentConfig) -> DataAccess {
    let (directory, locks) = (DataDirectory::new(&config.data_dir), DataLocks::new(&config.run_dir));
    let reason_file = locks.wait_reason_file();
    let (reason_sender, reason) = watch::channel(String::new());
    let report = async |text: String| {
        // The boot has to continue without the disk, and during a long check.
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready, sd_notify::NotifyState::Status(&text)]);
        let _ = tokio::fs::write(&reason_file, &text).await;
        reason_sender.send_replace(text);
    };
    let acquire = async {
        let has_lost_containers = matches!(
            read_location(&directory).await,
            Ok(DataLocation::Disk { state: DiskState::NotMounted | DiskState::Failed { .. }, .. })
        );
        if has_lost_containers {
            report("the data disk is being checked and mounted".to_owned()).await;
        }
        loop {
            let (directory, locks) = (directory.clone(), locks.clone());
            let error = match sys::run_blocking(move || try_access(&directory, &locks)).await {
                Ok(lock) => return DataAccess { _use_lock: lock, has_lost_containers },
                Err(error) => error,
            };
            let text = sys::format_error_chain(&error);
            if *reason_sender.borrow() != text {
                tracing::warn!(reason = text, "waiting for data, no pod starts");
                report(text).await;
            }
            let needs_repair = matches!(error, DataDiskError::NeedsRepair(..));
            sleep(if needs_repair { REPAIR_RETRY_DELAY } else { RETRY_DELAY }).await;
        }
    };
    let access = tokio::select! {
        access = acquire => access,
        never = serve_reason(config.status_port, reason) => match never {},
    };
    if tokio::fs::remove_file(&reason_file).await.is_ok() {
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Status("")]);
        tracing::info!(directory = %config.data_dir.display(), "data is available");
    }
    access
}

fn try_access(directory: &DataDirectory, locks: &DataLocks) -> Result<File, DataDiskError> {
    let _change_lock = lock_and_mount_data_disk(directory, locks)?;
    locks.try_lock_for_use()?.ok_or(DataDiskError::Busy)
}

async fn read_location(directory: &DataDirectory) -> Result<DataLocation, DataDiskError> {
    let directory = directory.clone();
    sys::run_blocking(move || directory.location()).await
}

/// Answers every request to the status port with the reason. There is no HTTPS, because the keys are on the disk.
async fn serve_reason(port: u16, mut reason: watch::Receiver<String>) -> Infallible {
    let serve = async {
        reason.changed().await?;
        let listener = listen_on_all_addresses(port)?;
        let respond = move || {
            let text = format!("This node does not run: {}\n", *reason.borrow());
            // The connection is closed, so that the client reaches the status page once that page has the port.
            std::future::ready((StatusCode::SERVICE_UNAVAILABLE, [(http::header::CONNECTION, "close")], text))
        };
        anyhow::Ok(axum::serve(listener, Router::new().fallback(respond)).await?)
    };
    if let Err(error) = serve.await {
        tracing::warn!(port, %error, "cannot serve the status port");
    }
    std::future::pending().await
}

/// Returns an error when the data disk has failed. The agent then ends, and the next one kills the containers and
/// waits for the disk.
pub async fn watch_data_disk(config: &AgentConfig) -> Result<Infallible> {
    let directory = DataDirectory::new(&config.data_dir);
    if read_location(&directory).await.context("cannot examine the data directory")? == DataLocation::Local {
        return std::future::pending().await;
    }
    // systemd tries to unmount a disk that was disconnected. The agent would then write into the placeholder.
    let _busy_mount = tokio::fs::File::open(&config.data_dir).await.context("cannot open the data disk")?;
    loop {
        sleep(DISK_CHECK_INTERVAL).await;
        let reason = match read_location(&directory).await.context("cannot examine the data disk")? {
            DataLocation::Disk { state: DiskState::Mounted { .. }, .. } => continue,
            DataLocation::Disk { state: DiskState::Failed { reason }, .. } => reason,
            _ => "it was unmounted",
        };
        return Err(anyhow!("the data disk has failed: {reason}"));
    }
}
