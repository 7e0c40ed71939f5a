//! Tells the leader and `kube-config volume` which data of volumes this node has.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::extract::{self, RawQuery, State};
use volume_copy::CopyStore;
use volume_rules::{StoredVolume, StoredVolumeKind};

use super::VolumeCopyService;
use crate::handover::{COPIES_DIR, REPLACED_DIR, read_epoch};
use crate::usage::measure_directory;

pub(super) async fn serve_stored_volumes(
    State(service): State<Arc<VolumeCopyService>>,
    RawQuery(query): RawQuery,
) -> Json<Vec<StoredVolume>> {
    let needs_usage = query.as_deref() == Some("usage=true");
    let list = move || {
        let mut stored_volumes = service.list_stored_volumes();
        for stored in stored_volumes.iter_mut().filter(|_| needs_usage) {
            stored.used_bytes = measure_directory(&stored.path).ok().map(|usage| usage.bytes.used);
        }
        stored_volumes
    };
    Json(sys::run_blocking(list).await)
}

pub(super) async fn serve_copy(
    State(service): State<Arc<VolumeCopyService>>,
    extract::Path(name): extract::Path<String>,
) -> Json<Option<StoredVolume>> {
    let stored_volumes = sys::run_blocking(move || service.list_stored_volumes()).await;
    let is_copy =
        |stored: &StoredVolume| stored.volume == name && matches!(stored.kind, StoredVolumeKind::Copy { .. });
    Json(stored_volumes.into_iter().find(is_copy))
}

/// Returns the entries of a directory that belong to volumes, with the name of the volume.
fn list_volume_entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    sys::list_directory(directory).into_iter().filter_map(|path| {
        let volume =
            path.file_name()?.to_str()?.split(['_', '.']).next().filter(|name| name.starts_with("pvc-"))?;
        Some((volume.to_owned(), path.clone()))
    })
}

impl VolumeCopyService {
    /// Lists the data of volumes on this node, with the last known usage of their directories. Blocks.
    pub fn list_stored_volumes_with_recent_usage(&self) -> Vec<StoredVolume> {
        let mut stored_volumes = self.list_stored_volumes();
        for stored in &mut stored_volumes {
            if matches!(stored.kind, StoredVolumeKind::Directory { .. }) {
                stored.used_bytes = self.volumes.recent_usage(&stored.path).map(|usage| usage.bytes.used);
            }
        }
        stored_volumes
    }

    fn list_stored_volumes(&self) -> Vec<StoredVolume> {
        let mut stored_volumes = Vec::new();
        let mut add = |volume, path, kind, problem| {
            stored_volumes.push(StoredVolume { volume, path, kind, used_bytes: None, problem })
        };
        for parent in self.volumes.directories.list_parent_directories() {
            for (volume, path) in list_volume_entries(&parent) {
                let problem = self.copy_problems.lock().get(&volume).cloned();
                let epoch = read_epoch(&self.volumes.directories, &volume).unwrap_or_default();
                add(volume, path, StoredVolumeKind::Directory { epoch }, problem);
            }
            for (volume, path) in list_volume_entries(&parent.join(REPLACED_DIR)) {
                add(volume, path, StoredVolumeKind::Replaced, None);
            }
            // A restored directory has a user's files, which must not be read as a copy.
            for (volume, path) in
                list_volume_entries(&parent.join(COPIES_DIR)).filter(|(_, path)| path.extension().is_none())
            {
                let kind = self.describe_copy(&volume, &path);
                add(volume, path, kind, None);
            }
        }
        stored_volumes
    }

    fn describe_copy(&self, volume: &str, path: &Path) -> StoredVolumeKind {
        let Ok(Some(info)) = CopyStore::new(path.to_owned()).read_info() else {
            return StoredVolumeKind::IncompleteCopy;
        };
        let age = match self.confirmed_copies.lock().get(volume) {
            Some(time) => time.elapsed(),
            None => SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .saturating_sub(Duration::from_secs(info.changed_at)),
        };
        StoredVolumeKind::Copy { epoch: info.origin.epoch, age_seconds: age.as_secs() }
    }
}
