//! Records the last cluster upgrade that ran on this node, so that the user can read its result after a closed connection
//! or a reboot. A lock shows whether the upgrade still runs, and prevents a second one on this node.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{ClusterUpgradeError, ClusterUpgradeOutcome};
use crate::host::print_warning;

/// Relative to the root directory. The login script of the recipe `upgrade-report` names this file, too.
const RECORD_FILE: &str = "var/log/bramble/cluster-upgrade.json";
/// The lock is in memory, so that a full disk does not prevent an upgrade.
const LOCK_FILE: &str = "run/bramble/cluster-upgrade.lock";

/// How far the last cluster upgrade got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterUpgradeRecord {
    Running {
        last_message: String,
    },
    /// The program ended without a result, for example after Ctrl+C or a power cut.
    Interrupted {
        last_message: String,
    },
    Failed {
        error: String,
    },
    Ended(ClusterUpgradeOutcome),
}

impl ClusterUpgradeRecord {
    /// Reads the record below `root`. Returns `None` if no cluster upgrade has run on this node.
    ///
    /// # Errors
    /// If the record cannot be read or is damaged.
    pub fn read(root: &Path) -> io::Result<Option<Self>> {
        // The lock is tested first, because an upgrade writes its result before it releases the lock.
        let is_locked = File::open(root.join(LOCK_FILE))
            .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
        let Some(bytes) = sys::ignore_missing(fs::read(root.join(RECORD_FILE)))? else { return Ok(None) };
        Ok(Some(match serde_json::from_slice(&bytes)? {
            Self::Running { last_message } if !is_locked => Self::Interrupted { last_message },
            record => record,
        }))
    }
}

/// Writes the [`ClusterUpgradeRecord`], and holds the lock until it is dropped.
#[derive(Debug)]
pub struct ClusterUpgradeRecorder {
    path: PathBuf,
    _lock: File,
}

impl ClusterUpgradeRecorder {
    /// Takes the lock below `root`, and replaces the record of the previous upgrade.
    ///
    /// # Errors
    /// If another cluster upgrade runs on this node, or the lock cannot be created.
    pub fn start(root: &Path) -> Result<Self, ClusterUpgradeError> {
        let path = root.join(LOCK_FILE);
        let lock_error = |source| ClusterUpgradeError::Lock { path: path.clone(), source };
        let lock = create_parent(&path).and_then(|()| File::create(&path)).map_err(lock_error)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => ClusterUpgradeError::AlreadyRunning,
            TryLockError::Error(source) => lock_error(source),
        })?;
        let recorder = Self { path: root.join(RECORD_FILE), _lock: lock };
        recorder.record_progress("selecting the bundles");
        Ok(recorder)
    }

    pub fn record_progress(&self, message: &str) {
        self.write(&ClusterUpgradeRecord::Running { last_message: message.to_owned() });
    }

    pub fn record_result(&self, result: &Result<ClusterUpgradeOutcome, ClusterUpgradeError>) {
        self.write(&match result {
            Ok(outcome) => ClusterUpgradeRecord::Ended(outcome.clone()),
            Err(error) => ClusterUpgradeRecord::Failed { error: sys::format_error_chain(error) },
        });
    }

    /// A failure is only a warning, because the upgrade does not depend on the record.
    fn write(&self, record: &ClusterUpgradeRecord) {
        let write = || {
            create_parent(&self.path)?;
            sys::write_atomic(&self.path, &serde_json::to_vec(record)?)
        };
        if let Err(error) = write() {
            // The result of an earlier upgrade would be mistaken for the result of this one.
            let _ = fs::remove_file(&self.path);
            print_warning(format_args!("cannot record the upgrade in {}: {error}", self.path.display()));
        }
    }
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| fs::DirBuilder::new().recursive(true).mode(0o700).create(parent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_without_a_result_is_running_until_its_program_ends() {
        let root = tempfile::tempdir().unwrap();
        let read = || ClusterUpgradeRecord::read(root.path()).unwrap();
        assert_eq!(read(), None);
        let recorder = ClusterUpgradeRecorder::start(root.path()).unwrap();
        recorder.record_progress("n2: draining");
        let second_upgrade = ClusterUpgradeRecorder::start(root.path());
        assert!(matches!(second_upgrade, Err(ClusterUpgradeError::AlreadyRunning)));
        assert_eq!(read(), Some(ClusterUpgradeRecord::Running { last_message: "n2: draining".into() }));
        drop(recorder);
        assert_eq!(read(), Some(ClusterUpgradeRecord::Interrupted { last_message: "n2: draining".into() }));
    }

    #[test]
    fn result_outlives_the_program() {
        let root = tempfile::tempdir().unwrap();
        let record = |result| {
            ClusterUpgradeRecorder::start(root.path()).unwrap().record_result(&result);
            ClusterUpgradeRecord::read(root.path()).unwrap().unwrap()
        };
        let outcome = ClusterUpgradeOutcome { done: vec!["n1".into()], ..ClusterUpgradeOutcome::default() };
        assert_eq!(record(Ok(outcome.clone())), ClusterUpgradeRecord::Ended(outcome));
        let failure = record(Err(ClusterUpgradeError::TimedOut { node: "n2".into() }));
        let ClusterUpgradeRecord::Failed { error } = failure else { panic!("{failure:?}") };
        assert!(error.starts_with("n2: not back after 60 minutes;"), "{error}");
    }
}
