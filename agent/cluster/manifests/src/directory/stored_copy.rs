//! Keeps the archive of a directory in Secrets, because manifests contain Secrets.

use anyhow::Result;
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube_core::params::{DeleteParams, ListParams};
use kube_core::{PartialObjectMeta, ResourceExt};
use serde_json::json;

use super::ManifestDirectory;
use super::copy::DirectoryCopy;
use crate::master_record::{DirectoryRecord, StoredMasterRecord};
use crate::source::{FIELD_MANAGER, INVENTORY_NAMESPACE};

/// Each voter has the archive in its memory.
const MAX_ARCHIVE_BYTES: usize = 8 << 20;
/// A Secret has at most 1 MiB.
const PART_BYTES: usize = 512 << 10;
/// The value is the name of the directory.
const COPY_LABEL: &str = "bramble.io/copy-of-directory";
const PART_KEY: &str = "part";

/// Why the cluster has no current copy of a directory. The files are applied anyway.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyError {
    #[error("the compressed files have more than {} MiB", MAX_ARCHIVE_BYTES >> 20)]
    TooLarge,
    #[error("cannot write a Secret in {INVENTORY_NAMESPACE}: {0}")]
    Refused(ApiError),
}

impl ManifestDirectory<'_> {
    /// Writes the parts, then the record that names them, and then deletes the older parts. The record therefore names a
    /// complete copy after a power cut. Writes nothing if the cluster has this copy.
    pub(super) async fn store_copy(
        &self,
        client: &ApiClient,
        stored: &mut StoredMasterRecord,
        id: &str,
        mut copy: DirectoryCopy,
    ) -> Result<Option<CopyError>> {
        let directory = self.kind.name();
        let record = stored.record.directory(directory);
        if record.directory_id == id && copy.files.values().any(Option::is_none) {
            copy.fill_gaps(self.load_copy(client, &record).await?.unwrap_or_default());
        }
        let digest = copy.digest();
        // The real directory may be on a disk that is missing.
        if copy.files.is_empty() && (record.digest.is_empty() || record.directory_id != id) {
            return Ok(None);
        }
        let metadata_api =
            ResourceApi::<PartialObjectMeta<Secret>>::namespaced(client.clone(), INVENTORY_NAMESPACE);
        let parts =
            metadata_api.list(&ListParams::default().labels(&format!("{COPY_LABEL}={directory}"))).await?;
        let old_names: Vec<String> = parts.iter().map(ResourceExt::name_any).collect();
        let mut names = self.part_names(&digest, record.parts);
        if record.digest != digest || !names.iter().all(|name| old_names.contains(name)) {
            let archive = sys::run_blocking(move || copy.encode()).await?;
            if archive.len() > MAX_ARCHIVE_BYTES {
                return Ok(Some(CopyError::TooLarge));
            }
            names = self.part_names(&digest, archive.len().div_ceil(PART_BYTES));
            for (name, part) in names.iter().zip(archive.chunks(PART_BYTES)) {
                let secret = json!({
                    "apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "labels": {(COPY_LABEL): directory}},
                    "data": {(PART_KEY): ByteString(part.to_vec())},
                });
                match secrets(client).apply(name, FIELD_MANAGER, &secret).await {
                    Err(error) if error.status_code().is_some() => {
                        return Ok(Some(CopyError::Refused(error)));
                    }
                    result => drop(result?),
                }
            }
        }
        let version = DirectoryRecord { directory_id: id.to_owned(), digest, parts: names.len(), ..record };
        stored.update(client, |record| record.record_version(self.node, directory, version)).await?;
        for name in old_names.iter().filter(|name| !names.contains(name)) {
            if let Err(error) = metadata_api.delete(name, &DeleteParams::default()).await {
                tracing::debug!(%error, secret = name, "cannot delete older copy of manifests yet");
            }
        }
        Ok(None)
    }

    /// Returns `None` if the Secrets were deleted or changed, or if newer files were applied.
    pub(super) async fn load_copy(
        &self,
        client: &ApiClient,
        record: &DirectoryRecord,
    ) -> Result<Option<DirectoryCopy>, ApiError> {
        if record.digest.is_empty() || record.source(client).is_copied().await? == Some(false) {
            return Ok(None);
        }
        let mut archive = Vec::new();
        for name in self.part_names(&record.digest, record.parts) {
            let secret = secrets(client).get_opt(&name).await?;
            archive.extend(secret.and_then(|secret| secret.data?.remove(PART_KEY)).unwrap_or_default().0);
        }
        let copy = sys::run_blocking(move || DirectoryCopy::decode(&archive)).await;
        Ok(copy.ok().filter(|copy| copy.digest() == record.digest))
    }

    fn part_names(&self, digest: &str, count: usize) -> Vec<String> {
        (1..=count)
            .map(|number| format!("bramble-copy-of-{}-{digest:.16}-{number}", self.kind.name()))
            .collect()
    }
}

fn secrets(client: &ApiClient) -> ResourceApi<Secret> {
    ResourceApi::namespaced(client.clone(), INVENTORY_NAMESPACE)
}
