//! Watches the disks of volumes, and stops the pods of a volume that fills its disk beyond its claim.
//!
//! A stopped pod frees nothing, so this happens when the disk runs short, and before anything is erased or evicted.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use disk_space::{FreeSpace, GrowthSample, SpaceNeed, device_of, make_room, usage_beyond};
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use sys::{DiskUsage, format_size};
use tokio::sync::watch;
use volume_rules::LocalVolume;

use super::VolumeCopyService;
use super::reports::find_last_change;
use crate::inventory::seconds_since;
use crate::usage::measure_directory;
use crate::volumes::LocalVolumes;

/// No board fills its disk faster.
const MAX_BYTES_PER_SECOND: f64 = 1e9;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// An attempt to make room counts the files of copies and deleted volumes, so a failed attempt is repeated only after this time.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// In this time, a fast writer has been measured twice.
const JUDGING_TIME: Duration = Duration::from_secs(3);
/// A volume is idle if no file has changed for this many seconds.
const IDLE_SECONDS: u64 = 300;
/// A volume is not measured for this many times the duration of its last measurement.
const MEASUREMENT_PAUSE_FACTOR: u32 = 4;

fn take_sample(directory: &Path) -> Option<GrowthSample> {
    let space = FreeSpace::read(directory.parent()?).ok()?;
    Some(GrowthSample { space, used: measure_directory(directory).ok()?.used() })
}

impl LocalVolumes {
    /// The kubelet stops the pods of these claims. The keys are the directories of their volumes.
    pub fn watch_stopped_writers(&self) -> watch::Receiver<BTreeMap<PathBuf, String>> {
        self.stopped_writers.subscribe()
    }

    /// Whether a shortage of this age must not cost other applications anything, because a volume that exceeds its claim
    /// has caused it, or may have caused it. That ends when the node itself needs the space.
    pub fn should_defer_reclaim(&self, disk: &Path, shortage_age: Duration) -> bool {
        let is_on_disk = |path: &PathBuf| device_of(path) == device_of(disk);
        let has_writers =
            || self.directories.list_pods_with_volumes().any(|(_, volumes)| volumes.iter().any(is_on_disk));
        let has_stopped_writer = self.stopped_writers.borrow().keys().any(is_on_disk);
        (has_stopped_writer || (shortage_age < JUDGING_TIME && has_writers()))
            && FreeSpace::read(disk).is_ok_and(|space| !space.is_critical())
    }
}

/// The pods of a volume stay stopped until this value is dropped.
struct StoppedWriter<'a> {
    volumes: &'a LocalVolumes,
    path: &'a Path,
}

impl Drop for StoppedWriter<'_> {
    fn drop(&mut self) {
        self.volumes.stopped_writers.send_modify(|claims| drop(claims.remove(self.path)));
    }
}

fn describe_stopped_writer(volume: &LocalVolume, path: &Path, sample: GrowthSample) -> Option<ObjectFault> {
    let (claim, node) = (&volume.claim, &volume.placement.node);
    let (namespace, name) = claim.split_once('/')?;
    let (used, claimed) = (format_size(sample.used.bytes), format_size(volume.claimed_bytes));
    let spare_bytes = usage_beyond(sample.space.free, sample.space.reserved).bytes;
    let size = format!("{}Mi", (sample.counted_bytes() + spare_bytes / 2).div_ceil(1 << 20) + 1);
    let patch = serde_json::json!({"spec": {"resources": {"requests": {"storage": size}}}}).to_string();
    let mut remedy = Remedy::new()
        .advise(format!("Delete files in {} on {node}, or free other space there", path.display()));
    if spare_bytes > 0 {
        let command = RemedyCommand::kubectl(namespace, "patch pvc").arg(name).words("-p").arg(patch);
        remedy = remedy.run("Or let the application use half of the remaining space", command);
    }
    let explanation = format!(
        "The pods of the volume {claim} are stopped, because it was filling the disk of {node}. It has {used}, and its \
         claim asks for {claimed}."
    );
    let fault = ObjectFault::new(ProblemKind::VolumeExceedsClaim, "PersistentVolumeClaim", namespace, name);
    Some(fault.with_explanation(explanation).with_remedy(remedy).with_update_impact(UpdateImpact::Harmless))
}

impl VolumeCopyService {
    /// Publishes the state of the disks that are nearly short, by the parent directories of their volumes.
    pub(super) async fn watch_disks(&self) {
        loop {
            let directories = self.volumes.directories.clone();
            let read = move || {
                let parents = directories.list_parent_directories().into_iter();
                BTreeMap::from_iter(
                    parents.filter_map(|parent| Some((parent.clone(), FreeSpace::read(&parent).ok()?))),
                )
            };
            let mut disks = sys::run_blocking(read).await;
            let spare_bytes =
                disks.values().map(|space| usage_beyond(space.free, space.reserved).bytes).min();
            let seconds = spare_bytes.unwrap_or(u64::MAX) as f64 / MAX_BYTES_PER_SECOND;
            disks.retain(|_, space| !space.has_recovered());
            self.short_disks.send_if_modified(|old| std::mem::replace(old, disks) != *old);
            tokio::time::sleep(Duration::from_secs_f64(seconds).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL))
                .await;
        }
    }

    /// Makes room for the writes of pods.
    pub(super) async fn relieve_disks(self: &Arc<Self>) {
        let mut disks = self.short_disks.subscribe();
        // When each disk was first found below its reserve, and when room was last made on it.
        let (mut full_since, mut attempts) = (HashMap::new(), HashMap::<_, Instant>::new());
        loop {
            let mut levels = disks.borrow_and_update().clone();
            levels.retain(|_, space| !space.has_room(DiskUsage::default(), space.reserved));
            full_since.retain(|disk, _| levels.contains_key(disk));
            attempts.retain(|disk, time| levels.contains_key(disk) && time.elapsed() < RETRY_INTERVAL);
            for (disk, space) in &levels {
                let age = full_since.entry(disk.clone()).or_insert_with(Instant::now).elapsed();
                let (volumes, path) = (self.volumes.clone(), disk.clone());
                // On a disk with an eviction threshold, the kubelet decides when deleted volumes go.
                let may_erase = !space.has_eviction_threshold;
                let is_deferred =
                    may_erase && sys::run_blocking(move || volumes.should_defer_reclaim(&path, age)).await;
                if !is_deferred && !attempts.contains_key(disk) {
                    if !self.make_harmless_room(disk, space.reserved).await && may_erase {
                        // The owner learns of a disk that stays full from the forecast.
                        let _ = make_room(disk, SpaceNeed::Known(DiskUsage::default())).await;
                    }
                    attempts.insert(disk.clone(), Instant::now());
                }
            }
            // The wait cannot fail, because the service owns the sender.
            if levels.is_empty() {
                drop(disks.changed().await)
            } else {
                tokio::time::sleep(JUDGING_TIME).await
            }
        }
    }

    /// Removes unused images and then default copies, until `level` is free. Returns whether that was enough.
    async fn make_harmless_room(self: &Arc<Self>, disk: &Path, level: DiskUsage) -> bool {
        let read_space = || {
            let disk = disk.to_owned();
            sys::run_blocking(move || FreeSpace::read(&disk).ok())
        };
        let Some(space) = read_space().await else { return false };
        if make_room(disk, SpaceNeed::Estimated(usage_beyond(level, space.reserved))).await.is_ok() {
            return true;
        }
        let space = read_space().await.unwrap_or(space);
        self.yield_default_copies(disk, space.shortage(DiskUsage::default(), level)).await;
        read_space().await.is_some_and(|space| space.has_room(DiskUsage::default(), level))
    }

    /// Returns when the disk has room again.
    async fn stop_writer(self: &Arc<Self>, volume: &LocalVolume, path: &Path, sample: GrowthSample) {
        tracing::warn!(
            volume = volume.name,
            claim = volume.claim,
            "stopping pods of volume that fills its disk"
        );
        self.volumes
            .stopped_writers
            .send_modify(|claims| drop(claims.insert(path.to_owned(), volume.claim.clone())));
        let _stopped = StoppedWriter { volumes: &self.volumes, path };
        // The pods write until they have ended, and the larger claim of the remedy has to cover that.
        let _ = self.wait_until_unused(volume).await;
        let (directory, reporter) = (path.to_owned(), self.faults.add_reporter(Duration::ZERO));
        let sample = sys::run_blocking(move || take_sample(&directory)).await.unwrap_or(sample);
        reporter.set(describe_stopped_writer(volume, path, sample));
        let mut disks = self.short_disks.subscribe();
        drop(disks.wait_for(|disks| !disks.contains_key(path.parent().unwrap_or(path))).await);
    }

    /// Runs until it is dropped, which lets the pods start again. A larger claim does that, because it changes the volume.
    pub(super) async fn watch_growth(self: &Arc<Self>, volume: &LocalVolume) {
        let Ok(path) = self.run_on_files(volume, |_, _, path| Ok(path.to_owned())).await else { return };
        let (parent, mut disks) = (path.parent().unwrap_or(&path), self.short_disks.subscribe());
        let mut earlier: Option<GrowthSample> = None;
        while disks.changed().await.is_ok() {
            let Some(space) = disks.borrow_and_update().get(parent).copied().filter(FreeSpace::is_low) else {
                earlier = None;
                continue;
            };
            if earlier.as_mut().is_some_and(|sample| !sample.is_outdated(&space)) {
                continue;
            }
            let started_at = Instant::now();
            let directory = path.clone();
            let sample = sys::run_blocking(move || take_sample(&directory)).await;
            let pause = started_at.elapsed() * MEASUREMENT_PAUSE_FACTOR;
            let pair = sample.zip(std::mem::replace(&mut earlier, sample));
            let own_path = path.clone();
            if let Some((sample, _)) =
                pair.filter(|(now, before)| now.is_growing_beyond(volume.claimed_bytes, before))
                && sys::run_blocking(move || find_last_change(&own_path))
                    .await
                    .is_some_and(|time| seconds_since(time) < IDLE_SECONDS)
                && !self.make_harmless_room(parent, space.low).await
            {
                self.stop_writer(volume, &path, sample).await;
                earlier = None;
            }
            tokio::time::sleep(pause).await;
        }
    }
}
