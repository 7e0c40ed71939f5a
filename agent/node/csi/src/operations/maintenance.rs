//! The work on the volumes of a running pod: statistics, expansion, and `requiresRepublish`.

use std::pin::pin;
use std::time::Duration;

use api_client::ResourceApi;
use api_client::watch::ListWatch;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kube_core::ResourceExt;

use super::expansion::{claim_bytes, needs_expansion, volume_bytes};
use crate::drivers::driver::find_driver;
use crate::error::{CsiError, api_error};
use crate::manager::CsiManager;
use crate::messages::{
    BYTES_UNIT, INODES_UNIT, NodeCapability, NodeGetVolumeStatsResponse, VolumePathRequest,
};
use crate::mounts::record::MountRecord;
use crate::mounts::table::{MountProgress, UsageCounts, VolumeTable, VolumeUsage};
use crate::volume_spec::{PodVolume, claim_of_volume};

/// Upstream's interval for statistics.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

/// A published volume, and what is known about its claim.
struct MaintainedVolume<'a> {
    pod: &'a Pod,
    spec: &'a Volume,
    record: MountRecord,
    claim: Option<PersistentVolumeClaim>,
    /// The size up to which this node has expanded the volume.
    known_bytes: Option<i64>,
    /// The size of the last expansion, if it has failed. Its error changes the claim, which must not cause another attempt.
    failed_bytes: Option<i64>,
}

impl CsiManager {
    /// Follows one volume of a pod, from when a driver has published it. Never returns.
    pub async fn maintain_volume(&self, pod: &Pod, spec: &Volume, report_error: &(dyn Fn(CsiError) + Sync)) {
        let record = self.wait_until_published(&pod.uid().unwrap_or_default(), &spec.name).await;
        let claim_name = claim_of_volume(pod, spec).map(|claim| claim.claim_name);
        let claims = claim_name.as_ref().map(|name| {
            let api = ResourceApi::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
            ListWatch::<PersistentVolumeClaim>::new(api)
                .with_field_selector(&format!("metadata.name={name}"))
                .applied_objects()
        });
        let mut claims = pin!(futures::stream::iter(claims).flatten().fuse());
        let mut volume =
            MaintainedVolume { pod, spec, record, claim: None, known_bytes: None, failed_bytes: None };
        let mut retry_signal = self.retry_signal();
        loop {
            self.update_usage(&volume, claim_name.clone()).await;
            let has_interval_passed = tokio::select! {
                Some(claim) = claims.next() => {
                    volume.known_bytes.get_or_insert(claim_bytes(&claim));
                    volume.claim = Some(claim);
                    false
                }
                _ = retry_signal.changed() => false,
                () = tokio::time::sleep(MAINTENANCE_INTERVAL) => true,
            };
            match self.refresh_volume(&mut volume, has_interval_passed).await {
                // The driver is being upgraded, or the API is unavailable. The volume still works.
                Ok(()) | Err(CsiError::DriverNotRegistered(_)) => {}
                Err(CsiError::Api { source, .. }) if source.status_code().is_none_or(|code| code >= 500) => {}
                Err(error) => report_error(error),
            }
        }
    }

    async fn wait_until_published(&self, uid: &str, name: &str) -> MountRecord {
        let find_record = |table: &VolumeTable| {
            let mut mounts =
                table.mounts_of_pod(uid).filter(|mount| mount.progress != MountProgress::Requested);
            let mount = mounts.find(|mount| mount.record.pod.as_ref().is_some_and(|pod| pod.volume == name));
            mount.map(|mount| mount.record.clone())
        };
        let mut tables = self.table.subscribe();
        loop {
            let record = find_record(&tables.borrow_and_update());
            match record {
                Some(record) => return record,
                // This cannot fail, because `self` holds the sender.
                None => drop(tables.changed().await),
            }
        }
    }

    /// After a reboot, a record exists before its volume is mounted again.
    async fn is_published(&self, record: &MountRecord) -> bool {
        let target = record.target(&self.root);
        match self.mount_progress(record) {
            Some(MountProgress::Mounted) => true,
            Some(MountProgress::Uncertain) => {
                sys::run_blocking(move || sys::is_mount_point(&target)).await.unwrap_or(false)
            }
            Some(MountProgress::Requested) | None => false,
        }
    }

    async fn refresh_volume(
        &self,
        state: &mut MaintainedVolume<'_>,
        has_interval_passed: bool,
    ) -> Result<(), CsiError> {
        if !self.is_published(&state.record).await {
            return Ok(());
        }
        let (pod, spec) = (state.pod, state.spec);
        let persistent_volume = match &spec.csi {
            Some(_) => None,
            None => {
                let volume = ResourceApi::<PersistentVolume>::all(self.client.clone())
                    .get(&state.record.spec_name)
                    .await;
                Some(volume.map_err(api_error("read the PersistentVolume"))?)
            }
        };
        let volume = match &persistent_volume {
            Some(volume) => PodVolume::persistent(pod, &spec.name, volume),
            None => spec.csi.as_ref().map(|source| PodVolume::inline(pod, &spec.name, source)),
        };
        let Some(volume) = volume else { return Ok(()) };
        let resolved = self.resolve_volume(&volume).await?;
        let _lock = self.lock_volume(&volume.id()).await;
        // The pod may have ended in the meantime.
        if !self.is_published(&state.record).await {
            return Ok(());
        }
        if has_interval_passed
            && resolved.object.as_ref().is_some_and(|object| object.spec.requires_republish == Some(true))
        {
            self.publish_volume(&resolved, self.read_publish_context(&resolved.record).await?).await?;
        }
        if let (Some(claim), Some(persistent_volume), Some(known_bytes)) =
            (&state.claim, &persistent_volume, state.known_bytes)
            && !volume.is_read_only
            && needs_expansion(claim, persistent_volume, known_bytes)
            && (has_interval_passed || state.failed_bytes != Some(volume_bytes(persistent_volume)))
        {
            state.failed_bytes = Some(volume_bytes(persistent_volume));
            self.expand_volume(&resolved, claim, persistent_volume).await?;
            (state.known_bytes, state.failed_bytes) = (Some(claim_bytes(claim)), None);
        }
        Ok(())
    }

    /// If the driver does not respond, the usage is unknown.
    async fn update_usage(&self, volume: &MaintainedVolume<'_>, claim: Option<String>) {
        let (id, uid) = (volume.record.volume_id(), volume.record.pod_uid().map(str::to_owned));
        let usage = self.read_statistics(&volume.record).await.map(|response| {
            let counts = |unit| {
                let usage = response.usage.iter().find(|usage| usage.unit == unit)?;
                Some(UsageCounts { capacity: usage.total, used: usage.used, available: usage.available })
            };
            VolumeUsage {
                volume: volume.spec.name.clone(),
                claim,
                bytes: counts(BYTES_UNIT),
                inodes: counts(INODES_UNIT),
            }
        });
        self.table.send_if_modified(|table| {
            if let Some(mount) = table.0.get_mut(&id).and_then(|entry| entry.mounts.get_mut(&uid)) {
                mount.usage = usage;
            }
            // The table's receivers are not notified, because no task waits for statistics.
            false
        });
    }

    async fn read_statistics(&self, record: &MountRecord) -> Option<NodeGetVolumeStatsResponse> {
        let driver = find_driver(&self.drivers, &record.driver_name).ok()?;
        if !driver.has_capability(NodeCapability::GetVolumeStats) || !self.is_published(record).await {
            return None;
        }
        let request = VolumePathRequest {
            volume_id: record.volume_handle.clone(),
            path: self.target_path(record),
            staging_target_path: self.staging_path(&record.volume_id()),
        };
        let result = driver.call("/csi.v1.Node/NodeGetVolumeStats", &request).await;
        result
            .inspect_err(|error| {
                tracing::debug!(error = sys::format_error_chain(error), "cannot read usage of volume")
            })
            .ok()
    }
}
