//! The table of devices, with the files that keep it across restarts.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, watch};

use crate::builtin::settings::DeviceSettings;
use crate::error::{DeviceError, file_error};
use crate::table::{DeviceCapacity, DeviceTable, SuppliedPods};

/// In the directory of each pod that has devices.
const ASSIGNMENTS_FILE: &str = "devices.json";
/// The names of the resources that the node has had. A container that requests one must not start without a device.
const RESOURCES_FILE: &str = "device-resources.json";

/// The devices of one node.
pub struct DeviceManager {
    /// Has the directory `pods/UID` of each pod.
    state_dir: PathBuf,
    pub(crate) settings: DeviceSettings,
    pub(crate) table: watch::Sender<DeviceTable>,
    capacity: watch::Sender<DeviceCapacity>,
    device_changes: watch::Sender<()>,
    /// Held while a file is written, so that the newest content is written last.
    write_lock: Mutex<()>,
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    match fs::read(path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(path = %path.display(), %error, "cannot read record of devices");
            None
        }
        result => result.ok(),
    }
}

fn read_table(state_dir: &Path) -> DeviceTable {
    let names: Vec<String> = read_json(&state_dir.join(RESOURCES_FILE)).unwrap_or_default();
    let pods = fs::read_dir(state_dir.join("pods")).into_iter().flatten().flatten();
    let assignments = pods.filter_map(|pod| {
        Some((pod.file_name().into_string().ok()?, read_json(&pod.path().join(ASSIGNMENTS_FILE))?))
    });
    DeviceTable {
        resources: names.into_iter().map(|name| (name, Default::default())).collect(),
        assignments: assignments.collect(),
    }
}

impl DeviceManager {
    pub fn new(state_dir: &Path, settings: DeviceSettings) -> Self {
        let (table, capacity, device_changes, write_lock) = Default::default();
        Self { state_dir: state_dir.to_owned(), settings, table, capacity, device_changes, write_lock }
    }

    pub(crate) async fn load_table(&self) {
        let state_dir = self.state_dir.clone();
        let table = sys::run_blocking(move || read_table(&state_dir)).await;
        self.capacity.send_replace(table.capacity());
        self.table.send_replace(table);
    }

    /// Changes the devices. A new resource is saved before the node offers it.
    pub(crate) async fn change_resources(&self, change: impl FnOnce(&mut DeviceTable)) {
        let _lock = self.write_lock.lock().await;
        self.table.send_modify(change);
        let capacity = self.table.borrow().capacity();
        if capacity.len() != self.capacity.borrow().len() {
            let names = serde_json::to_vec(&capacity.keys().collect::<Vec<_>>()).unwrap_or_default();
            if let Err(error) = write_if_changed(self.state_dir.join(RESOURCES_FILE), names).await {
                tracing::warn!(error = sys::format_error_chain(&error), "cannot record resources of devices");
            }
        }
        self.capacity.send_if_modified(|current| std::mem::replace(current, capacity) != *current);
        self.device_changes.send_replace(());
    }

    fn assignments_path(&self, uid: &str) -> PathBuf {
        self.state_dir.join("pods").join(uid).join(ASSIGNMENTS_FILE)
    }

    pub(crate) async fn save_assignments(&self, uid: &str) -> Result<(), DeviceError> {
        let _lock = self.write_lock.lock().await;
        let text = serde_json::to_vec(&self.table.borrow().assignments.get(uid)).unwrap_or_default();
        write_if_changed(self.assignments_path(uid), text).await
    }

    /// Frees the devices of a pod whose containers have ended.
    pub async fn release_devices(&self, uid: &str) -> Result<(), DeviceError> {
        if !self.table.borrow().assignments.contains_key(uid) {
            return Ok(());
        }
        let path = self.assignments_path(uid);
        let removal = sys::ignore_missing(tokio::fs::remove_file(&path).await).map(drop);
        sys::ignore_disk_failure(removal).map_err(file_error("remove", &path))?;
        self.table.send_modify(|table| drop(table.assignments.remove(uid)));
        Ok(())
    }

    /// What the Node's status reports.
    pub fn capacity(&self) -> watch::Receiver<DeviceCapacity> {
        self.capacity.subscribe()
    }

    /// Changes whenever a device appears, disappears or is plugged in again.
    pub fn device_changes(&self) -> watch::Receiver<()> {
        self.device_changes.subscribe()
    }

    /// Returns the resource of each pod whose built-in device was unplugged, by the pod's UID. `pods` are those that
    /// should run on this node.
    pub fn find_unplugged_devices(
        &self,
        pods: &[Arc<Pod>],
        boot_id: &str,
        supplied_pods: &mut SuppliedPods,
    ) -> BTreeMap<String, String> {
        self.table.borrow().find_unplugged_devices(pods, boot_id, supplied_pods)
    }
}

async fn write_if_changed(path: PathBuf, content: Vec<u8>) -> Result<(), DeviceError> {
    let write = move || match fs::read(&path) {
        Ok(old_content) if old_content == content => Ok(()),
        _ => sys::write_atomic(&path, &content).map_err(file_error("write", &path)),
    };
    sys::run_blocking(write).await
}
