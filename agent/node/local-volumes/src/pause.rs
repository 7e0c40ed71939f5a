//! Pauses the pods of volumes with the cgroup freezer.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use runtime::CgroupFreezer;
use volume_copy::VolumeWriters;

use crate::directories::VolumeDirectories;

const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct PodFreezer {
    /// The cgroups that contain those of pods.
    cgroup_parents: Vec<String>,
    /// Locked while pods are frozen, because a pod can have two volumes.
    may_freeze: Mutex<bool>,
}

impl PodFreezer {
    pub(crate) fn new(cgroup_parents: Vec<String>) -> Self {
        Self { cgroup_parents, may_freeze: Mutex::new(true) }
    }

    fn find_cgroups(&self, pod_directories: impl Iterator<Item = PathBuf>) -> io::Result<Vec<CgroupFreezer>> {
        let mut uids: Vec<String> =
            pod_directories.filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect();
        uids.sort();
        uids.dedup();
        let paths = uids
            .iter()
            .flat_map(|uid| self.cgroup_parents.iter().map(move |parent| format!("{parent}/pod{uid}")));
        CgroupFreezer::find_all(paths)
    }

    /// Resumes the pods that an agent has left frozen when it was killed.
    pub(crate) fn thaw_all_pods(&self, state_dir: &Path) -> io::Result<()> {
        let _lock = self.may_freeze.lock();
        let pods = sys::list_directory(&state_dir.join("pods"))
            .into_iter()
            .filter(|pod| pod.join("claims").exists());
        self.find_cgroups(pods)?.iter().try_for_each(|cgroup| cgroup.set_frozen(false))
    }

    /// Waits for the end of a pause, and prevents further ones.
    pub(crate) fn stop_freezing(&self) {
        *self.may_freeze.lock() = false;
    }

    /// Calls `on_frozen` when all processes have stopped, and thaws them when that has returned.
    fn freeze(
        &self,
        cgroups: &[CgroupFreezer],
        deadline: Instant,
        on_frozen: impl FnOnce() -> bool,
    ) -> io::Result<bool> {
        let may_freeze = self.may_freeze.lock();
        let freeze = || {
            cgroups.iter().try_for_each(|cgroup| cgroup.set_frozen(true))?;
            for cgroup in cgroups {
                while !cgroup.is_frozen()? {
                    if Instant::now() >= deadline {
                        return Ok(false);
                    }
                    std::thread::sleep(FREEZE_POLL_INTERVAL);
                }
            }
            Ok(on_frozen())
        };
        let mut result = if *may_freeze { freeze() } else { Ok(false) };
        for cgroup in cgroups {
            result = cgroup.set_frozen(false).and(result);
        }
        match result {
            // A missing cgroup means that its pod has ended in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result,
        }
    }
}

pub(crate) struct PodsOfVolume<'a> {
    pub freezer: &'a PodFreezer,
    pub directories: &'a VolumeDirectories,
    pub paths: Vec<&'a Path>,
}

impl VolumeWriters for PodsOfVolume<'_> {
    fn run_paused(&self, deadline: Instant, capture: &mut dyn FnMut()) -> io::Result<bool> {
        // With the low priority of a copy, other busy pods would prolong the pause.
        let _priority = sys::NormalPriority::acquire();
        let find_cgroups = || {
            self.freezer.find_cgroups(self.paths.iter().flat_map(|path| self.directories.pods_using(path)))
        };
        let cgroups = find_cgroups()?;
        let ((frozen_sender, frozen), (captured_sender, captured)) = (mpsc::channel(), mpsc::channel());
        // Another thread thaws the pods, because `capture` can wait for a slow card for many seconds.
        let wait_for_capture = move || {
            frozen_sender.send(()).is_ok()
                && captured.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok()
        };
        let was_frozen = std::thread::scope(|scope| {
            let freeze = || self.freezer.freeze(&cgroups, deadline, wait_for_capture);
            let thread =
                std::thread::Builder::new().name("volume-pause".to_owned()).spawn_scoped(scope, freeze)?;
            if frozen.recv().is_ok() {
                capture();
                let _ = captured_sender.send(());
            }
            thread.join().map_err(|_| io::Error::other("the thread has ended"))?
        })?;
        // A pod that has started during the pause was not frozen.
        Ok(was_frozen && find_cgroups()? == cgroups)
    }
}
