//! Unpublishes the volumes of pods, and unstages those that no other pod uses.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use grpc::Code;
use resources::rules::storage::CsiVolumeId;
use sys::Backoff;

use crate::drivers::driver::find_driver;
use crate::error::CsiError;
use crate::manager::CsiManager;
use crate::messages::VolumePathRequest;
use crate::mounts::table::MountProgress;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(120));

impl CsiManager {
    /// Unmounts the volumes of a pod whose containers have ended.
    pub async fn unmount_pod_volumes(&self, uid: &str) -> Result<(), CsiError> {
        let ids = self.volumes_of_pod(uid);
        join_all(ids.iter().map(|id| self.release_volume(id, Some(uid)))).await.into_iter().collect()
    }

    /// Unmounts the volumes of a pod without a worker in the background, because their driver may not run yet.
    pub fn unmount_orphaned_pod(&self, uid: &str) {
        self.orphaned_pods.send_modify(|uids| uids.extend([uid.to_owned()]));
    }

    fn volumes_of_pod(&self, uid: &str) -> Vec<CsiVolumeId> {
        let table = self.table.borrow();
        table.0.iter().filter(|(_, entry)| entry.pods.contains(uid)).map(|(id, _)| id.clone()).collect()
    }

    /// Without a pod, this only unstages a volume that no pod uses.
    async fn release_volume(&self, id: &CsiVolumeId, pod_uid: Option<&str>) -> Result<(), CsiError> {
        let Some(_lock) = self.lock_volume(id).await else { return Ok(()) };
        if pod_uid.is_some() {
            self.unmount(id, pod_uid, "/csi.v1.Node/NodeUnpublishVolume").await?;
        }
        let is_other_pod = |uid: &String| Some(uid.as_str()) != pod_uid;
        let has_other_pods =
            self.table.borrow().0.get(id).is_some_and(|entry| entry.pods.iter().any(is_other_pod));
        if !has_other_pods {
            self.unmount(id, None, "/csi.v1.Node/NodeUnstageVolume").await?;
        }
        self.change_table(|table| table.release_volume(id, pod_uid));
        Ok(())
    }

    async fn unmount(
        &self,
        id: &CsiVolumeId,
        pod_uid: Option<&str>,
        method: &'static str,
    ) -> Result<(), CsiError> {
        let record = self.table.borrow().find_mount(id, pod_uid).map(|mount| mount.record.clone());
        let Some(record) = record else { return Ok(()) };
        let driver = find_driver(&self.drivers, &id.driver)?;
        // After a call without a response, a later pod must not rely on the mount.
        self.change_table(|table| table.set_mount(record.clone(), MountProgress::Uncertain));
        let request = VolumePathRequest {
            volume_id: id.handle.clone(),
            path: self.target_path(&record),
            staging_target_path: String::new(),
        };
        match driver.call::<()>(method, &request).await {
            Err(error) if error.status_code() != Some(Code::NotFound) => Err(error),
            // A volume that was deleted on its server stays unknown. Its record stays only while it is mounted.
            _ => self.remove_record(&record).await,
        }
    }

    /// Unmounts the volumes of orphaned pods, and those that a power cut has left staged without a pod.
    pub(super) async fn unmount_orphaned_volumes(&self) -> Infallible {
        let mut releases = FuturesUnordered::new();
        for (id, _) in self.table.borrow().0.iter().filter(|(_, entry)| entry.pods.is_empty()) {
            releases.push(self.release_with_retries(id.clone(), None).boxed());
        }
        let mut orphaned_pods = self.orphaned_pods.subscribe();
        loop {
            let mut uids = BTreeSet::new();
            self.orphaned_pods.send_if_modified(|current| {
                std::mem::swap(current, &mut uids);
                false
            });
            for uid in uids {
                let ids = self.volumes_of_pod(&uid).into_iter();
                releases.extend(ids.map(|id| self.release_with_retries(id, Some(uid.clone())).boxed()));
            }
            tokio::select! {
                _ = orphaned_pods.changed() => {}
                Some(()) = releases.next() => {}
            }
        }
    }

    async fn release_with_retries(&self, id: CsiVolumeId, pod_uid: Option<String>) {
        let (mut backoff, mut retry_signal, mut has_warned) = (RETRY_BACKOFF, self.retry_signal(), false);
        while let Err(error) = self.release_volume(&id, pod_uid.as_deref()).await {
            if !has_warned && !matches!(error, CsiError::DriverNotRegistered(_)) {
                let error = sys::format_error_chain(&error);
                tracing::warn!(
                    volume = id.handle,
                    error,
                    "failed to unmount volume of deleted pod, trying again"
                );
                has_warned = true;
            }
            tokio::select! {
                () = backoff.wait() => {}
                _ = retry_signal.changed() => {}
            }
        }
    }
}
