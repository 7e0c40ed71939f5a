//! Tells the leader, other nodes and `kube-config volume` which data of volumes this node has, and how far the node
//! has come with copying or reading that data.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Instant;

use agent_socket::{ByteActivity, ByteMeter, ByteProgress};
use axum::Json;
use axum::extract::{self, RawQuery, State};
use volume_copy::{CopyChannel, CopyStore, SourceTree};
use volume_rules::{CONFIRMATION_RECORD_INTERVAL, LocalVolume, StoredVolume, StoredVolumeKind};

use super::VolumeCopyService;
use crate::inventory::{CONFIRMATION_FILE, measure_used_bytes, read_confirmation_age, seconds_since};

pub(super) struct RunningMeter {
    /// The measured volume, and the volumes that move together with it.
    volumes: Vec<String>,
    /// The transfer owns the meter.
    meter: Weak<ByteMeter>,
}

pub(super) async fn serve_progress(
    State(service): State<Arc<VolumeCopyService>>,
    extract::Path(name): extract::Path<String>,
) -> Json<Option<ByteProgress>> {
    let meters = service.meters.lock();
    let own_meters = meters.iter().filter(|running| running.volumes.contains(&name));
    Json(own_meters.filter_map(|running| running.meter.upgrade()?.read()).reduce(ByteProgress::combine))
}

pub(super) async fn serve_stored_volumes(
    State(service): State<Arc<VolumeCopyService>>,
    RawQuery(query): RawQuery,
) -> Json<Vec<StoredVolume>> {
    let list = move || {
        let option = |prefix: &str| query.as_ref()?.split('&').find_map(|part| part.strip_prefix(prefix));
        let (needs_usage, needs_history) =
            (option("usage=") == Some("true"), option("history=") == Some("true"));
        let mut stored_volumes = match option("copy=") {
            None => service.list_stored_volumes(needs_history),
            name => service.add_current_state(service.volumes.directories.describe_copies(name)),
        };
        for stored in stored_volumes.iter_mut().filter(|_| needs_usage) {
            stored.used_bytes = measure_used_bytes(stored);
            if needs_history && matches!(stored.kind, StoredVolumeKind::Directory { .. }) {
                stored.details.unchanged_seconds = find_last_change(&stored.path).map(seconds_since);
            }
        }
        stored_volumes
    };
    Json(sys::run_blocking(list).await)
}

/// Returns the newest modification time, in seconds since 1970.
pub(super) fn find_last_change(directory: &Path) -> Option<u64> {
    let mut last_change = 0;
    let walk = SourceTree::open(directory).ok()?.walk(|entry| {
        last_change = entry.status.stx_mtime.tv_sec.max(last_change);
        Ok(())
    });
    walk.ok().map(|()| last_change.unsigned_abs())
}

impl VolumeCopyService {
    pub(super) fn start_meter(&self, volumes: Vec<String>, activity: ByteActivity) -> Arc<ByteMeter> {
        let (meter, mut meters) = (Arc::new(ByteMeter::new(activity)), self.meters.lock());
        meters.retain(|running| running.meter.strong_count() > 0);
        meters.push(RunningMeter { volumes, meter: Arc::downgrade(&meter) });
        meter
    }

    /// The meter ends with the channel.
    pub(super) fn measure_channel(
        &self,
        channel: &mut CopyChannel,
        volume: &LocalVolume,
        activity: ByteActivity,
    ) {
        let moving_volumes = volume.transfer.iter().flat_map(|transfer| &transfer.volumes);
        let names = moving_volumes.map(|part| part.name.clone()).chain([volume.name.clone()]);
        let meter = self.start_meter(names.collect(), activity);
        channel.observe_progress(move |done_bytes, total_bytes| meter.update(done_bytes, total_bytes));
    }

    /// Lists the data of volumes on this node, with the last known usage of their directories. Blocks.
    pub fn list_stored_volumes_with_recent_usage(&self) -> Vec<StoredVolume> {
        let mut stored_volumes = self.list_stored_volumes(false);
        for stored in &mut stored_volumes {
            if matches!(stored.kind, StoredVolumeKind::Directory { .. }) {
                stored.used_bytes = self.volumes.recent_usage(&stored.path).map(|usage| usage.bytes.used);
            } else if stored.deletion().is_some() {
                stored.used_bytes = self.volumes.refresh_usage(&stored.path).map(|usage| usage.bytes.used);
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
        let mut stored_volumes = self.volumes.directories.list_stored_volumes();
        if includes_gone {
            self.volumes.directories.add_gone_directories(&mut stored_volumes);
        }
        self.add_current_state(stored_volumes)
    }

    /// Adds what only the running agent knows to the data on the disk.
    fn add_current_state(&self, mut stored_volumes: Vec<StoredVolume>) -> Vec<StoredVolume> {
        for StoredVolume { volume, kind, problem, details, .. } in &mut stored_volumes {
            self.volumes.cluster().clone_into(&mut details.cluster);
            match kind {
                StoredVolumeKind::Directory { .. } if problem.is_none() => {
                    *problem = self.copy_problems.lock().get(volume).cloned();
                }
                StoredVolumeKind::Copy { age_seconds, .. } if details.origin.volume == *volume => {
                    if let Some(time) = self.confirmed_copies.lock().get(volume) {
                        (*age_seconds, details.has_exact_age) = (time.elapsed().as_secs(), true);
                    }
                }
                _ => {}
            }
        }
        stored_volumes
    }
}
