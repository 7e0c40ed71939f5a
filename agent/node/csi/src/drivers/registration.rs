//! Registers the drivers whose sockets appear in `plugins_registry`, for as long as these exist.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use grpc::GrpcError;
use sys::{Backoff, DirectoryWatch};

use crate::drivers::driver::{CsiDriver, DriverList};
use crate::error::CsiError;
use crate::messages::{PluginInfo, RegistrationStatus};

const REGISTRAR_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));
const MAX_DRIVER_NAME_LENGTH: usize = 63;

#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error(transparent)]
    Registrar(#[from] GrpcError),
    #[error("only plugins of the type CSIPlugin register here, not {0:?}")]
    UnsupportedType(String),
    #[error("{0:?} is not a valid name of a CSI driver")]
    InvalidName(String),
    #[error("the driver supports the versions {} of CSI, but not version 1", .0.join(", "))]
    UnsupportedVersions(Vec<String>),
    #[error(transparent)]
    Driver(#[from] CsiError),
    #[error("the driver reports no ID of this node")]
    NoNodeId,
}

/// Tells a socket from an earlier one at the same path. File systems reuse the numbers of inodes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SocketFile {
    path: PathBuf,
    inode: u64,
    modified: (i64, i64),
}

fn list_sockets(directory: &Path) -> Vec<SocketFile> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sockets =
        entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")).filter_map(|entry| {
            let metadata = entry.metadata().ok().filter(|metadata| metadata.file_type().is_socket())?;
            Some(SocketFile {
                path: entry.path(),
                inode: metadata.ino(),
                modified: (metadata.mtime(), metadata.mtime_nsec()),
            })
        });
    sockets.collect()
}

pub(crate) async fn watch_registry(
    directory: &Path,
    mut watch: DirectoryWatch,
    drivers: &DriverList,
) -> Infallible {
    let mut registrations = FuturesUnordered::new();
    let mut handles: BTreeMap<SocketFile, AbortHandle> = BTreeMap::new();
    loop {
        let directory = directory.to_owned();
        let sockets = sys::run_blocking(move || list_sockets(&directory)).await;
        handles.iter().filter(|(socket, _)| !sockets.contains(socket)).for_each(|(_, handle)| handle.abort());
        handles.retain(|_, handle| !handle.is_aborted());
        for socket in sockets {
            handles.entry(socket).or_insert_with_key(|socket| {
                let (registration, handle) = abortable(keep_registered(socket.path.clone(), drivers).boxed());
                registrations.push(registration);
                handle
            });
        }
        let run_registrations = async {
            while registrations.next().await.is_some() {}
            std::future::pending().await
        };
        tokio::select! {
            () = watch.changed() => {}
            () = run_registrations => {}
        }
    }
}

/// Has a driver in the list until it is dropped.
struct DriverRegistration<'a> {
    driver: Arc<CsiDriver>,
    drivers: &'a DriverList,
}

impl Drop for DriverRegistration<'_> {
    fn drop(&mut self) {
        self.drivers.send_modify(|drivers| drivers.retain(|driver| !Arc::ptr_eq(driver, &self.driver)));
    }
}

/// Never returns. The driver is registered until the future is dropped.
async fn keep_registered(socket: PathBuf, drivers: &DriverList) {
    let (mut backoff, mut last_error) = (RETRY_BACKOFF, String::new());
    let driver = loop {
        match register_driver(&socket).await {
            Ok(driver) => break Arc::new(driver),
            // The sockets of all drivers are left after a reboot, until their pods start.
            Err(RegistrationError::Registrar(GrpcError::Connect { .. })) => {}
            Err(error) => {
                let error = sys::format_error_chain(&error);
                if error != last_error {
                    tracing::warn!(socket = %socket.display(), error, "failed to register plugin");
                    last_error = error;
                }
            }
        }
        backoff.wait().await;
    };
    tracing::info!(driver = driver.name, "registered CSI driver");
    drivers.send_modify(|drivers| drivers.push(driver.clone()));
    let _registration = DriverRegistration { driver, drivers };
    std::future::pending().await
}

async fn register_driver(socket: &Path) -> Result<CsiDriver, RegistrationError> {
    let info =
        grpc::call_socket(socket, "/pluginregistration.Registration/GetInfo", &(), REGISTRAR_TIMEOUT).await?;
    let result = connect_driver(info, socket).await;
    let error = result.as_ref().err().map(|error| sys::format_error_chain(error));
    let status = RegistrationStatus { plugin_registered: error.is_none(), error: error.unwrap_or_default() };
    let method = "/pluginregistration.Registration/NotifyRegistrationStatus";
    // A registrar ends when it learns of an error, and may not respond.
    let notification = grpc::call_socket::<()>(socket, method, &status, REGISTRAR_TIMEOUT).await;
    let driver = result?;
    notification?;
    Ok(driver)
}

async fn connect_driver(info: PluginInfo, socket: &Path) -> Result<CsiDriver, RegistrationError> {
    validate_plugin(&info)?;
    let endpoint = if info.endpoint.is_empty() { socket.to_owned() } else { info.endpoint.into() };
    let driver = CsiDriver::connect(info.name, endpoint).await?;
    if driver.info.node_id.is_empty() { Err(RegistrationError::NoNodeId) } else { Ok(driver) }
}

fn validate_plugin(info: &PluginInfo) -> Result<(), RegistrationError> {
    if info.kind != "CSIPlugin" {
        return Err(RegistrationError::UnsupportedType(info.kind.clone()));
    }
    // The driver's name has to be validated, because it becomes the name of a directory.
    let name = info.name.to_ascii_lowercase();
    if name.len() > MAX_DRIVER_NAME_LENGTH
        || !resources::validation::names::validate_dns_subdomain(&name).is_empty()
    {
        return Err(RegistrationError::InvalidName(info.name.clone()));
    }
    let is_version_1 = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    if !info.supported_versions.iter().any(is_version_1) {
        return Err(RegistrationError::UnsupportedVersions(info.supported_versions.clone()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_drivers_of_version_1_with_valid_names_are_accepted() {
        let is_valid = |kind: &str, name: &str, version: &str| {
            let supported_versions = vec!["0.3.0".to_owned(), version.to_owned()];
            let info = PluginInfo {
                kind: kind.into(),
                name: name.into(),
                endpoint: String::new(),
                supported_versions,
            };
            validate_plugin(&info).is_ok()
        };
        assert!(is_valid("CSIPlugin", "nfs.csi.k8s.io", "1.0.0") && is_valid("CSIPlugin", "NAS", "v1.2"));
        assert!(!is_valid("CSIPlugin", "nfs", "10.0.0") && !is_valid("DRAPlugin", "nfs", "1.0.0"));
        assert!(!is_valid("CSIPlugin", "../etc", "1.0.0") && !is_valid("CSIPlugin", "", "1.0.0"));
    }
}
