//! Keeps a pod from starting on an empty directory of the node that had data before the cluster was restored.

use std::path::Path;
use std::time::Duration;

use local_volumes::{awaited_data_annotation, has_host_data, is_application_path};

use super::{VolumeError, VolumeMounter};
use crate::pod::source::is_static_pod;

/// Pods have to start after a reboot even if the API is unavailable.
const API_TIMEOUT: Duration = Duration::from_secs(3);

impl VolumeMounter<'_> {
    pub(super) async fn ensure_no_data_is_awaited(&self, path: &Path) -> Result<(), VolumeError> {
        if !is_application_path(path) {
            return Ok(());
        }
        let (annotation, owned_path) = (awaited_data_annotation(path), path.to_owned());
        // The marker keeps the API's last answer across a reboot.
        let marker = self.pod_dir.path().join(annotation.replace('/', "_"));
        // The mount reports a path that cannot be read.
        let inspect = move || (owned_path.exists(), has_host_data(&owned_path).unwrap_or(true));
        let (exists, has_data) = sys::run_file_operation(path, inspect)
            .await
            .map_err(|source| VolumeError::File { path: path.display().to_string(), source })?;
        let was_awaited = tokio::fs::try_exists(&marker).await?;
        let is_awaited = !has_data
            && match tokio::time::timeout(API_TIMEOUT, self.sources.has_cluster_annotation(&annotation)).await
            {
                Ok(Ok(is_awaited)) => is_awaited,
                _ if was_awaited || exists || is_static_pod(self.pod) => was_awaited,
                _ => return Err(VolumeError::UnknownHostData(path.to_owned())),
            };
        if is_awaited && !was_awaited {
            tokio::fs::create_dir_all(self.pod_dir.path()).await?;
            sys::run_blocking(move || sys::write_atomic(&marker, b"")).await?;
        } else if was_awaited && !is_awaited {
            tokio::fs::remove_file(marker).await?;
        }
        if is_awaited { Err(VolumeError::AwaitedData(path.to_owned())) } else { Ok(()) }
    }
}
