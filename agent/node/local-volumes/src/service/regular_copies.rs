//! Copies the volumes of this node at their intervals. Volumes that pods use together are copied at one instant, if they
//! have the same interval: the task of the volume that is due first sends all of them, and postpones the other tasks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_socket::ByteActivity;
use api_client::{ApiEvent, EventRecorder};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use problem_kinds::ObjectFaultReporter;
use sys::{Backoff, doubled_delay, format_error_chain};
use tokio::time::Instant;
use volume_copy::{CopyChannel, CopyError, CopyStatistics, StartedCopy, send_copies};
use volume_rules::{LocalVolume, add_related_claims};

use super::connections::{CopyPurpose, log_copy};
use super::copy_faults::CopyFault;
use super::copy_pacing::{CopyPacer, convert_writes_to_time};
use super::{VolumeCopyService, run_in_background};
use crate::directories::parse_volume_name;
use crate::error::LocalVolumeError;
use crate::pause::PodsOfVolume;

/// The first copy also waits this long, so that the first pod has time to create the directory.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(3);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The first copy shows an application that is still setting itself up. The delays of default copies therefore begin with
/// this time, and double until they reach the interval.
const FIRST_DEFAULT_DELAY: Duration = Duration::from_secs(60);
/// Fewer failures in a row are normal while a node restarts.
const REPORTED_FAILURE_COUNT: u32 = 3;
/// The owner is told if a copy is postponed by more than this time.
const REPORTED_POSTPONEMENT: Duration = Duration::from_secs(60);
/// A default copy that is postponed by more than this time protects less than a nightly backup.
const MAX_DEFAULT_POSTPONEMENT: Duration = Duration::from_secs(24 * 3600);

pub(super) struct RegularCopy {
    volume: LocalVolume,
    claim: PersistentVolumeClaim,
    recorder: EventRecorder,
    node: String,
    interval: Duration,
    /// Held during a copy. A task locks several schedules in the order of the volumes' names.
    schedule: tokio::sync::Mutex<CopySchedule>,
}

struct CopySchedule {
    due_at: Instant,
    successes: u32,
    /// Since the last success.
    failures: u32,
    /// The size of the volume at the last success, if it was measured.
    source_bytes: u64,
    backoff: Backoff,
    pacer: CopyPacer,
    failure_reporter: Option<ObjectFaultReporter>,
    postponement_reporter: Option<ObjectFaultReporter>,
}

/// The statistics of a copy, and the size of its volume.
type CopyResult = Result<(CopyStatistics, u64), Arc<LocalVolumeError>>;

struct OpenCopy {
    volume: LocalVolume,
    purpose: CopyPurpose,
    channel: CopyChannel,
}

impl VolumeCopyService {
    /// Runs until it is dropped. Returns at once if the volume has no regular copies.
    pub(super) async fn copy_regularly(
        self: &Arc<Self>,
        volume: &LocalVolume,
        claim: PersistentVolumeClaim,
        recorder: EventRecorder,
    ) {
        let Some(interval) = volume.copy_interval.filter(|_| volume.allows_regular_copies()) else { return };
        let Some(node) = volume.copy_node.clone() else {
            let mut reporter = None;
            if !volume.has_default_copy {
                self.report_fault(&mut reporter, volume, &CopyFault::NoNode);
            }
            return std::future::pending().await;
        };
        let schedule = CopySchedule {
            due_at: Instant::now() + FIRST_RETRY_DELAY,
            successes: 0,
            failures: 0,
            source_bytes: 0,
            backoff: Backoff::new(FIRST_RETRY_DELAY, interval.min(MAX_RETRY_DELAY)),
            pacer: CopyPacer::new(if volume.has_default_copy {
                &self.default_budget
            } else {
                &self.requested_budget
            }),
            failure_reporter: None,
            postponement_reporter: None,
        };
        let own = Arc::new(RegularCopy {
            volume: volume.clone(),
            claim,
            recorder,
            node,
            interval,
            schedule: schedule.into(),
        });
        self.regular_copies.lock().retain(|_, copy| copy.strong_count() > 0);
        self.regular_copies.lock().insert(volume.name.clone(), Arc::downgrade(&own));
        loop {
            let due_at = own.schedule.lock().await.due_at;
            tokio::time::sleep_until(due_at).await;
            // The schedule has recorded a failure.
            let _ = self.copy_with_related_volumes(&own, false).await;
        }
    }

    pub(super) async fn copy_now(self: &Arc<Self>, name: &str) -> Result<(), LocalVolumeError> {
        let own = self.regular_copies.lock().get(name).and_then(std::sync::Weak::upgrade);
        Ok(self.copy_with_related_volumes(&own.ok_or(LocalVolumeError::NotAssigned)?, true).await?)
    }

    /// Returns `own` and the copies that have to show the same instant, sorted by name.
    async fn list_related_copies(&self, own: &Arc<RegularCopy>) -> Vec<Arc<RegularCopy>> {
        let (directories, mut names) = (self.volumes.directories.clone(), vec![own.volume.name.clone()]);
        let list_names = move || {
            let to_names = |paths: Vec<PathBuf>| {
                Vec::from_iter(paths.iter().filter_map(|path| parse_volume_name(path)).map(str::to_owned))
            };
            add_related_claims(
                &mut names,
                &Vec::from_iter(directories.list_pods_with_volumes().map(|(_, paths)| to_names(paths))),
            );
            names
        };
        let names = sys::run_blocking(list_names).await;
        let copies = self.regular_copies.lock();
        let mut related = Vec::from_iter(names[1..].iter().filter_map(|name| copies.get(name)?.upgrade()));
        related.retain(|other| {
            (other.interval, other.volume.has_default_copy) == (own.interval, own.volume.has_default_copy)
        });
        related.push(own.clone());
        related.sort_by(|a, b| a.volume.name.cmp(&b.volume.name));
        related
    }

    async fn copy_with_related_volumes(
        self: &Arc<Self>,
        own: &Arc<RegularCopy>,
        is_forced: bool,
    ) -> Result<(), Arc<LocalVolumeError>> {
        let copies = self.list_related_copies(own).await;
        let (mut schedules, mut overdue_reporters) = (Vec::new(), Vec::new());
        for copy in &copies {
            let schedule = copy.schedule.lock().await;
            if Arc::ptr_eq(copy, own) && !is_forced && schedule.due_at > Instant::now() {
                return Ok(());
            }
            if schedule.failures == 0 {
                let mut reporter = None;
                self.report_fault(&mut reporter, &copy.volume, &CopyFault::Overdue);
                overdue_reporters.push(reporter);
            }
            schedules.push(schedule);
        }
        let permits =
            if own.volume.has_default_copy { &self.default_copy_permits } else { &self.copy_permits };
        let _permit = permits.acquire().await;
        let started_at = Instant::now();
        let results = self
            .send_together(&copies, Vec::from_iter(schedules.iter().map(|schedule| schedule.successes)))
            .await;
        let duration = started_at.elapsed() / copies.len() as u32;
        let mut delays = Vec::new();
        for ((copy, schedule), result) in copies.iter().zip(&mut schedules).zip(&results) {
            let delay = match result {
                Ok((statistics, source_bytes)) => {
                    self.record_success(copy, schedule, statistics, *source_bytes, duration)
                }
                Err(error) => self.record_failure(copy, schedule, error, duration),
            };
            delays.push((result.is_ok(), delay));
        }
        // A volume that keeps failing must not make the other volumes exceed their share.
        let due_at = Instant::now() + delays.into_iter().max().map_or(own.interval, |(_, delay)| delay);
        schedules.iter_mut().for_each(|schedule| schedule.due_at = due_at);
        copies
            .iter()
            .zip(results)
            .filter(|(copy, _)| Arc::ptr_eq(copy, own))
            .try_for_each(|(_, result)| result.map(drop))
    }

    /// A volume that is refused at the beginning is left out, so that a large media library does not cost a database its copy.
    /// A later failure ends all copies.
    async fn send_together(
        self: &Arc<Self>,
        copies: &[Arc<RegularCopy>],
        successes: Vec<u32>,
    ) -> Vec<CopyResult> {
        let (mut open_copies, mut relays) = (Vec::new(), Vec::new());
        for (copy, successes) in copies.iter().zip(successes) {
            let open = async {
                // The watch can be behind, for example on a node that was cut off while its volume was recovered elsewhere.
                if self.read_volume(&copy.volume.name).await?.1 != copy.volume {
                    return Err(LocalVolumeError::NotAssigned);
                }
                self.open_channel(&copy.node).await
            };
            open_copies.push(open.await.map(|(channel, relay)| {
                relays.push(relay);
                let purpose = if successes == 0 { CopyPurpose::FirstUpdate } else { CopyPurpose::Update };
                OpenCopy { volume: copy.volume.clone(), purpose, channel }
            }));
        }
        let service = self.clone();
        let results = run_in_background(move || Ok(service.send_open_copies(open_copies))).await;
        results.unwrap_or_else(|error| vec![Err(Arc::new(error)); copies.len()])
    }

    fn send_open_copies(&self, copies: Vec<Result<OpenCopy, LocalVolumeError>>) -> Vec<CopyResult> {
        let guards =
            Vec::from_iter(copies.iter().flatten().map(|copy| self.volumes.guards(&copy.volume.name)));
        guards.iter().for_each(|guards| guards.wait_for_deletion());
        let _locks = Vec::from_iter(guards.iter().map(|guards| guards.transfer.lock()));
        let (mut started_copies, mut paths) = (Vec::new(), Vec::new());
        let begin = |copy: Result<OpenCopy, LocalVolumeError>| -> Result<(usize, u64), LocalVolumeError> {
            let OpenCopy { volume, purpose, mut channel } = copy?;
            self.measure_channel(&mut channel, &volume, ByteActivity::Copying);
            let path = self.directory_of(&volume)?;
            let (_, origin) = self.begin_sending(&volume, &path, purpose)?;
            let source_bytes = origin.source_bytes;
            started_copies.push(StartedCopy::begin(&path, origin, false, channel)?);
            paths.push(path);
            Ok((paths.len() - 1, source_bytes))
        };
        let beginnings = Vec::from_iter(copies.into_iter().map(begin));
        let (freezer, directories) = (&self.freezer, &self.volumes.directories);
        let pods = PodsOfVolume { freezer, directories, paths: paths.iter().map(PathBuf::as_path).collect() };
        let statistics =
            send_copies(started_copies, &pods).map_err(|error| Arc::new(LocalVolumeError::Copy(error)));
        let finish = |beginning: Result<(usize, u64), LocalVolumeError>| -> CopyResult {
            let (index, source_bytes) = beginning?;
            Ok((statistics.as_ref().map_err(Arc::clone)?[index], source_bytes))
        };
        beginnings.into_iter().map(finish).collect()
    }

    /// The nodes that send default copies to one node divide the limits of that node's card.
    fn count_senders(&self, copy: &RegularCopy) -> u32 {
        let routes = self.default_copy_routes.lock();
        let senders =
            routes.values().filter(|(_, receiver)| copy.volume.has_default_copy && *receiver == copy.node);
        BTreeSet::from_iter(senders.map(|(sender, _)| sender)).len().max(1) as u32
    }

    /// Returns the delay of the next copy.
    fn record_success(
        &self,
        copy: &RegularCopy,
        schedule: &mut CopySchedule,
        statistics: &CopyStatistics,
        source_bytes: u64,
        duration: Duration,
    ) -> Duration {
        let (volume, senders) = (&copy.volume, self.count_senders(copy));
        log_copy(volume, &copy.node, statistics, duration);
        self.copy_problems.lock().remove(&volume.name);
        schedule.backoff.reset();
        let grown_bytes =
            source_bytes.saturating_sub(std::mem::replace(&mut schedule.source_bytes, source_bytes));
        // A first copy, also after the receiver has lost its copy, says nothing about later copies.
        let weight = if schedule.successes > 0 && statistics.had_previous_copy { senders } else { 0 };
        let (write_time, interval) = match volume.has_default_copy {
            true => (
                convert_writes_to_time(statistics.changed_bytes, grown_bytes),
                doubled_delay(FIRST_DEFAULT_DELAY, schedule.successes, copy.interval),
            ),
            false => (Duration::ZERO, copy.interval),
        };
        let delay = schedule.pacer.record_copy(duration * weight, write_time * weight, interval);
        (schedule.successes, schedule.failures, schedule.failure_reporter) =
            (schedule.successes.saturating_add(1), 0, None);
        let sustainable_interval = schedule.pacer.sustainable_interval().max(delay);
        let is_late = |delay: Duration| delay.saturating_sub(copy.interval) > REPORTED_POSTPONEMENT;
        // An automatic recovery refuses an old copy, so a requested interval is kept for it.
        let is_postponed = volume.has_default_copy || volume.recover_after.is_none();
        if volume.has_default_copy && volume.recover_after.is_none() {
            if delay.saturating_sub(copy.interval) > MAX_DEFAULT_POSTPONEMENT {
                self.report_fault(&mut schedule.failure_reporter, volume, &CopyFault::Overdue);
            }
        } else if is_late(delay) {
            let fault = CopyFault::ShortInterval { sustainable_interval, is_postponed };
            self.report_fault(&mut schedule.postponement_reporter, volume, &fault);
        } else if !is_late(sustainable_interval) {
            schedule.postponement_reporter = None;
        }
        if is_postponed { delay } else { interval }
    }

    /// Returns the delay of the next attempt.
    fn record_failure(
        &self,
        copy: &RegularCopy,
        schedule: &mut CopySchedule,
        error: &LocalVolumeError,
        duration: Duration,
    ) -> Duration {
        let volume = &copy.volume;
        self.report_fault(&mut schedule.failure_reporter, volume, &CopyFault::Failed(error));
        let message = format!("cannot copy the volume to {}: {}", copy.node, format_error_chain(error));
        tracing::debug!(volume = volume.name, error = message, "cannot copy volume");
        let is_new =
            self.copy_problems.lock().insert(volume.name.clone(), message.clone()).as_ref() != Some(&message);
        schedule.failures += 1;
        let is_reported = schedule.failures == REPORTED_FAILURE_COUNT
            || (schedule.failures > REPORTED_FAILURE_COUNT && is_new);
        if is_reported && !volume.has_default_copy {
            tracing::warn!(volume = volume.name, error = message, "cannot maintain volume");
            copy.recorder.record(ApiEvent::warning("kubelet", &copy.claim, "VolumeCopyFailed", message));
        }
        let delay = schedule.backoff.next_delay();
        // These attempts may have read the volume. A wait for a lost node does not use the card.
        if !matches!(error, LocalVolumeError::Copy(CopyError::TooManyChanges | CopyError::Refused(_))) {
            delay
        } else if volume.has_default_copy {
            schedule.pacer.record_copy(duration, Duration::ZERO, delay)
        } else if schedule.successes > 0 && volume.recover_after.is_none() {
            schedule.pacer.record_copy(duration, Duration::ZERO, delay).min(MAX_RETRY_DELAY)
        } else {
            delay
        }
    }
}
