//! Tells the leader, other nodes and `kube-config volume` which data of volumes this node has.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::extract::{self, RawQuery, State};
use sys::format_error_chain;
use volume_copy::{CopyStore, SourceTree, now_seconds};
use volume_rules::{CONFIRMATION_RECORD_INTERVAL, DataDetails, DataHistory, StoredVolume, StoredVolumeKind};

use super::VolumeCopyService;
use crate::directories::parse_volume_name;
use crate::records::{RecordFile, list_recorded_volumes};
use crate::storage::{COPIES_DIR, REPLACED_DIR, history_of_copy};
use crate::usage::measure_directory;

/// An empty file in a copy. Its modification time says when the copy was found to be current.
const CONFIRMATION_FILE: &str = "confirmed";

pub(super) async fn serve_stored_volumes(
    State(service): State<Arc<VolumeCopyService>>,
    RawQuery(query): RawQuery,
) -> Json<Vec<StoredVolume>> {
    let has_option = |option| query.iter().flat_map(|query| query.split('&')).any(|part| part == option);
    let (needs_usage, needs_history) = (has_option("usage=true"), has_option("history=true"));
    let list = move || {
        let mut stored_volumes = service.list_stored_volumes(needs_history);
        for stored in stored_volumes.iter_mut().filter(|_| needs_usage) {
            stored.used_bytes = measure_directory(&stored.path).ok().map(|usage| usage.bytes.used);
            if let (StoredVolumeKind::Directory { .. }, Some(details), true) =
                (stored.kind, &mut stored.details, needs_history)
            {
                details.unchanged_seconds = find_last_change(&stored.path).map(seconds_since);
            }
        }
        stored_volumes
    };
    Json(sys::run_blocking(list).await)
}

/// A leader of an earlier version asks this before it recovers a volume from this node's copy.
pub(super) async fn serve_copy(
    State(service): State<Arc<VolumeCopyService>>,
    extract::Path(name): extract::Path<String>,
) -> Json<Option<StoredVolume>> {
    let volume = service.read_volume(&name).await.ok();
    let chosen_history = volume.and_then(|(_, volume)| volume.transferred()?.history.clone());
    // An empty history chooses a directory that has no record.
    let is_chosen = |copy: &DataHistory| {
        chosen_history
            .as_ref()
            .is_none_or(|chosen| *chosen != DataHistory::default() && chosen.is_part_of(copy))
    };
    let stored_volumes = sys::run_blocking(move || service.list_stored_volumes(false)).await;
    Json(stored_volumes.into_iter().find(|stored| {
        stored.volume == name
            && matches!(stored.kind, StoredVolumeKind::Copy { .. })
            && stored.details.as_ref().is_some_and(|details| is_chosen(&details.history))
    }))
}

/// `time` is in seconds since 1970.
fn seconds_since(time: u64) -> u64 {
    now_seconds().saturating_sub(time)
}

fn find_last_change(directory: &Path) -> Option<u64> {
    let mut last_change = 0;
    let walk = SourceTree::open(directory).ok()?.walk(|entry| {
        last_change = entry.status.stx_mtime.tv_sec.max(last_change);
        Ok(())
    });
    walk.ok().map(|()| last_change.unsigned_abs())
}

/// Returns the entries of a directory that belong to volumes, with the name of the volume.
pub(super) fn list_volume_entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let paths = sys::list_directory(directory).into_iter();
    paths.filter_map(|path| Some((parse_volume_name(&path)?.to_owned(), path)))
}

fn read_confirmation_age(store: &CopyStore) -> Option<u64> {
    Some(store.path().join(CONFIRMATION_FILE).metadata().ok()?.modified().ok()?.elapsed().ok()?.as_secs())
}

impl VolumeCopyService {
    /// Lists the data of volumes on this node, with the last known usage of their directories. Blocks.
    pub fn list_stored_volumes_with_recent_usage(&self) -> Vec<StoredVolume> {
        let mut stored_volumes = self.list_stored_volumes(false);
        for stored in &mut stored_volumes {
            if matches!(stored.kind, StoredVolumeKind::Directory { .. }) {
                stored.used_bytes = self.volumes.recent_usage(&stored.path).map(|usage| usage.bytes.used);
            }
        }
        stored_volumes
    }

    /// An unchanged copy is not written to, but its age has to be known roughly after a power cut.
    pub(super) fn record_current_copy(&self, volume: &str, store: &CopyStore) {
        self.confirmed_copies.lock().insert(volume.to_owned(), Instant::now());
        if read_confirmation_age(store).is_none_or(|age| age >= CONFIRMATION_RECORD_INTERVAL.as_secs())
            && let Err(error) = File::create(store.path().join(CONFIRMATION_FILE))
        {
            tracing::debug!(volume, %error, "cannot record age of copy");
        }
    }

    pub(super) fn list_stored_volumes(&self, includes_gone: bool) -> Vec<StoredVolume> {
        let (directories, mut stored_volumes) = (&self.volumes.directories, Vec::new());
        for parent in directories.list_parent_directories() {
            let replaced = list_volume_entries(&parent.join(REPLACED_DIR));
            // A restored directory has a user's files, which must not be read as a copy.
            let copies =
                list_volume_entries(&parent.join(COPIES_DIR)).filter(|(_, path)| path.extension().is_none());
            stored_volumes
                .extend(list_volume_entries(&parent).map(|(name, path)| self.describe_directory(name, path)));
            stored_volumes.extend(replaced.map(|(name, path)| {
                self.describe(name, path, StoredVolumeKind::Replaced, DataHistory::default())
            }));
            stored_volumes.extend(copies.map(|(name, path)| self.describe_copy(name, path)));
        }
        for name in list_recorded_volumes(directories).into_iter().filter(|_| includes_gone) {
            let has_directory = stored_volumes.iter().any(|stored| {
                stored.volume == name && matches!(stored.kind, StoredVolumeKind::Directory { epoch: Some(_) })
            });
            let file = RecordFile::new(directories, &name);
            if let (false, Ok(Some((record, _)))) = (has_directory, file.read(file.path())) {
                let kind = match record.is_installing {
                    true => StoredVolumeKind::Directory { epoch: Some(record.history.epoch()) },
                    false => StoredVolumeKind::Gone,
                };
                stored_volumes.push(self.describe(name, file.path().to_owned(), kind, record.history));
            }
        }
        stored_volumes
    }

    fn describe(
        &self,
        volume: String,
        path: PathBuf,
        kind: StoredVolumeKind,
        history: DataHistory,
    ) -> StoredVolume {
        let details =
            DataDetails { history, cluster: self.volumes.cluster().to_owned(), ..DataDetails::default() };
        StoredVolume { volume, path, kind, used_bytes: None, problem: None, details: Some(details) }
    }

    fn describe_directory(&self, volume: String, path: PathBuf) -> StoredVolume {
        let (record, problem) = match RecordFile::new(&self.volumes.directories, &volume).read(&path) {
            Ok(record) => (record, self.copy_problems.lock().get(&volume).cloned()),
            Err(error) => (None, Some(format_error_chain(&error))),
        };
        let history = record.filter(|(_, is_same)| *is_same).map(|(record, _)| record.history);
        let kind = StoredVolumeKind::Directory { epoch: history.as_ref().map(DataHistory::epoch) };
        StoredVolume { problem, ..self.describe(volume, path, kind, history.unwrap_or_default()) }
    }

    fn describe_copy(&self, volume: String, path: PathBuf) -> StoredVolume {
        let store = CopyStore::new(path.clone());
        let (Ok(Some(info)), Ok(health)) = (store.read_info(), store.read_health()) else {
            return self.describe(volume, path, StoredVolumeKind::IncompleteCopy, DataHistory::default());
        };
        let exact_age = self.confirmed_copies.lock().get(&volume).map(|time| time.elapsed().as_secs());
        let recorded_age =
            || read_confirmation_age(&store).unwrap_or(u64::MAX).min(seconds_since(info.changed_at));
        let kind = StoredVolumeKind::Copy {
            epoch: info.origin.epoch,
            age_seconds: exact_age.unwrap_or_else(recorded_age),
        };
        let mut stored = self.describe(volume, path, kind, history_of_copy(&info.origin));
        stored.details = stored.details.map(|details| DataDetails {
            verified_seconds: health.verified_at.map(seconds_since),
            damaged_files: health.damaged_files,
            has_exact_age: exact_age.is_some(),
            ..details
        });
        stored
    }
}
