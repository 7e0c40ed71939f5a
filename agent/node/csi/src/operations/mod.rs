//! What the kubelet asks of drivers. Each file adds methods to `CsiManager`.

mod attachment;
mod credentials;
mod expansion;
mod maintenance;
pub(crate) mod mount;
#[cfg(test)]
mod tests;
mod unmount;

use std::convert::Infallible;

use sys::DirectoryWatch;

use crate::drivers::{csi_node, registration};
use crate::error::{CsiError, file_error};
use crate::manager::CsiManager;
use crate::mounts::record::{REGISTRY_DIRECTORY, create_kubelet_directories};

impl CsiManager {
    /// Creates the directories for drivers, registers drivers, and unmounts the volumes that no pod has.
    pub async fn run(&self) -> Result<Infallible, CsiError> {
        let root = self.root.clone();
        sys::run_blocking(move || create_kubelet_directories(&root)).await?;
        let directory = self.root.join(REGISTRY_DIRECTORY);
        let watch = DirectoryWatch::new(&directory).map_err(file_error("watch", &directory))?;
        let (drivers, node_uid) = (self.drivers.subscribe(), self.node_uid.subscribe());
        tokio::select! {
            never = registration::watch_registry(&directory, watch, &self.drivers) => Ok(never),
            never = csi_node::publish_drivers(&self.client, &self.node_name, drivers, node_uid) => Ok(never),
            never = self.signal_new_drivers() => Ok(never),
            never = self.unmount_orphaned_volumes() => Ok(never),
        }
    }

    async fn signal_new_drivers(&self) -> Infallible {
        let mut drivers = self.drivers.subscribe();
        loop {
            // This cannot fail, because `self` holds the sender.
            let _ = drivers.changed().await;
            self.retry_signal.send_replace(());
        }
    }
}
