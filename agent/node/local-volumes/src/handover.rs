//! Decides which data of a volume on this node is current, and turns a copy into the volume's directory.
//!
//! ```text
//! PARENT/DIRECTORY                  the volume, if its record has the epoch of the PersistentVolume
//! PARENT/.copies/VOLUME             the copy of a volume of another node
//! PARENT/.copies/VOLUME.restored    the next directory, until it is complete
//! PARENT/.replaced/VOLUME.TIME      a directory with older data
//! ```

use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use volume_copy::{CopyOrigin, CopyStore, restore_copy};
use volume_rules::LocalVolume;

use crate::directories::{RECORDS_DIR, VolumeDirectories, replace_file};
use crate::error::{LocalVolumeError, file_error};
use crate::guards::VolumeGuards;
use crate::quota;

pub(crate) const COPIES_DIR: &str = ".copies";
pub(crate) const REPLACED_DIR: &str = ".replaced";

/// Which data a directory has. A volume that was never copied has no record.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct EpochRecord {
    epoch: u64,
    directory_id: u64,
}

fn record_path(directories: &VolumeDirectories, name: &str) -> PathBuf {
    directories.state_dir.join(RECORDS_DIR).join("epochs").join(name)
}

fn read_record(directories: &VolumeDirectories, name: &str) -> Result<Option<EpochRecord>, LocalVolumeError> {
    let path = record_path(directories, name);
    let record = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    sys::ignore_missing(record).map_err(file_error(&path))
}

fn write_new_record(
    directories: &VolumeDirectories,
    volume: &LocalVolume,
) -> Result<EpochRecord, LocalVolumeError> {
    let path = record_path(directories, &volume.name);
    let record = EpochRecord { epoch: volume.placement.epoch, directory_id: rand::random() };
    replace_file(&path, serde_json::json!(record).to_string().as_bytes()).map_err(file_error(&path))?;
    Ok(record)
}

pub(crate) fn copy_store(directory: &Path, name: &str) -> CopyStore {
    CopyStore::new(directory.with_file_name(COPIES_DIR).join(name))
}

fn rename_durably(source: &Path, target: &Path) -> Result<(), LocalVolumeError> {
    let rename = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(target.parent().unwrap_or(target))?;
        fs::rename(source, target)?;
        target
            .ancestors()
            .skip(1)
            .take(2)
            .chain(source.parent())
            .try_for_each(|path| File::open(path)?.sync_all())
    };
    rename().map_err(file_error(source))
}

/// Makes `directory` have the data of the volume's epoch. The API has named this node as the volume's.
pub(crate) fn activate(
    directories: &VolumeDirectories,
    guards: &VolumeGuards,
    volume: &LocalVolume,
    directory: &Path,
) -> Result<(), LocalVolumeError> {
    let (epoch, store) = (volume.placement.epoch, copy_store(directory, &volume.name));
    let is_outdated = |record: Option<EpochRecord>| record.is_some_and(|record| record.epoch < epoch);
    if epoch == 0 || !(is_outdated(read_record(directories, &volume.name)?) || store.path().exists()) {
        return Ok(());
    }
    let _lock = guards.transfer.lock();
    let (record, restored) =
        (read_record(directories, &volume.name)?, store.path().with_extension("restored"));
    let has_older_copy = store.read_info()?.is_some_and(|info| info.origin.epoch < epoch);
    if record.is_none_or(|record| record.epoch < epoch) {
        if !has_older_copy {
            // Without a record, this is a new card, to which the user may have restored a backup.
            return if is_outdated(record) {
                Err(LocalVolumeError::Outdated(directory.to_owned()))
            } else {
                Ok(())
            };
        }
        if directories.pods_using(directory).next().is_some() {
            return Err(LocalVolumeError::InUse(directory.to_owned()));
        }
        let has_limit = volume.size_limit.is_some() && quota::has_project_quotas(store.path());
        restore_copy(&store, &restored, || if has_limit { quota::assign_tree(&restored) } else { Ok(()) })?;
        if directory.symlink_metadata().is_ok() {
            let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
            rename_durably(
                directory,
                &directory.with_file_name(REPLACED_DIR).join(format!("{}.{time}", volume.name)),
            )?;
        }
        write_new_record(directories, volume)?;
    }
    if restored.exists() {
        rename_durably(&restored, directory)?;
    }
    // The copy shares its files with the directory, so it has to go before a pod changes them.
    if has_older_copy || store.read_info()?.is_none() {
        directories.record_directory(directory)?;
        store.delete()?;
    }
    Ok(())
}

/// Returns what the copies of this node's directory are of. The caller holds the lock for transfers.
pub(crate) fn origin_of_directory(
    directories: &VolumeDirectories,
    volume: &LocalVolume,
    directory: &Path,
) -> Result<CopyOrigin, LocalVolumeError> {
    let (record, check) = (read_record(directories, &volume.name)?, directories.check_directory(directory));
    // An empty directory that the user creates in place of a lost one must not replace the copy, so it gets a new ID.
    if matches!(check, Err(LocalVolumeError::DirectoryMissing(_)))
        && record.is_some_and(|record| record.epoch == volume.placement.epoch)
    {
        let path = record_path(directories, &volume.name);
        fs::remove_file(&path).map_err(file_error(&path))?;
    }
    check?;
    let record = match record {
        Some(record) if record.epoch < volume.placement.epoch => {
            return Err(LocalVolumeError::Outdated(directory.to_owned()));
        }
        Some(record) => record,
        None => write_new_record(directories, volume)?,
    };
    Ok(CopyOrigin { volume: volume.name.clone(), epoch: record.epoch, directory_id: record.directory_id })
}

pub(crate) fn read_epoch(
    directories: &VolumeDirectories,
    name: &str,
) -> Result<Option<u64>, LocalVolumeError> {
    Ok(read_record(directories, name)?.map(|record| record.epoch))
}

pub(crate) fn has_newer_directory(
    directories: &VolumeDirectories,
    origin: &CopyOrigin,
    directory: &Path,
) -> Result<bool, LocalVolumeError> {
    Ok(directory.exists() && read_epoch(directories, &origin.volume)? > Some(origin.epoch))
}

/// Whether data from `origin` may replace a copy. A new card with the name of a lost node has another directory.
pub(crate) fn may_replace_copy(origin: &CopyOrigin, copy: &CopyOrigin) -> bool {
    origin.epoch > copy.epoch || origin == copy
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::os::unix::net::UnixStream;
    use std::time::Instant;

    use volume_copy::{CopyChannel, VolumeWriters, receive_copy, send_copy};
    use volume_rules::VolumePlacement;

    use super::*;

    struct NoWriters;

    impl VolumeWriters for NoWriters {
        fn run_paused(&self, _: Instant, capture: &mut dyn FnMut()) -> io::Result<bool> {
            capture();
            Ok(true)
        }
    }

    struct TestNode {
        _state: tempfile::TempDir,
        directories: VolumeDirectories,
        directory: PathBuf,
    }

    fn volume(epoch: u64) -> LocalVolume {
        let (name, placement) = ("pvc-1".to_owned(), VolumePlacement { node: String::new(), epoch });
        let (path, copy_interval, copy_node, size_limit, transfer) = Default::default();
        LocalVolume { name, path, placement, copy_interval, copy_node, size_limit, transfer }
    }

    impl TestNode {
        fn new() -> Self {
            let state = tempfile::tempdir_in("/dev/shm").unwrap();
            Self {
                directories: VolumeDirectories::new(state.path()),
                directory: state.path().join("volumes/pvc-1"),
                _state: state,
            }
        }

        fn write(&self, text: &str) {
            fs::create_dir_all(&self.directory).unwrap();
            fs::write(self.directory.join("file"), text).unwrap();
        }

        fn origin(&self, epoch: u64) -> CopyOrigin {
            origin_of_directory(&self.directories, &volume(epoch), &self.directory).unwrap()
        }

        fn copy_to(&self, other: &Self, epoch: u64) {
            let (sending_end, receiving_end) = UnixStream::pair().unwrap();
            let store = copy_store(&other.directory, "pvc-1");
            let receiver = std::thread::spawn(move || {
                let mut channel = CopyChannel::new(receiving_end);
                receive_copy(&store, channel.read_origin().unwrap(), &mut channel).unwrap();
            });
            send_copy(&self.directory, self.origin(epoch), CopyChannel::new(sending_end), &NoWriters)
                .unwrap();
            receiver.join().unwrap();
        }

        fn activate(&self, epoch: u64) -> Result<String, LocalVolumeError> {
            activate(&self.directories, &VolumeGuards::default(), &volume(epoch), &self.directory)?;
            Ok(fs::read_to_string(self.directory.join("file")).unwrap())
        }
    }

    #[test]
    fn returning_node_keeps_its_older_data_and_does_not_use_it() {
        let (first, second) = (TestNode::new(), TestNode::new());
        first.write("copied");
        first.copy_to(&second, 0);
        first.write("not copied");
        assert_eq!(second.activate(5).unwrap(), "copied");
        second.write("newest");
        assert_eq!(second.activate(5).unwrap(), "newest");
        assert!(matches!(first.activate(9), Err(LocalVolumeError::Outdated(_))));
        assert!(!may_replace_copy(&first.origin(0), &second.origin(5)));
        second.copy_to(&first, 5);
        assert_eq!(first.activate(9).unwrap(), "newest");
        let replaced =
            fs::read_dir(first.directory.with_file_name(REPLACED_DIR)).unwrap().next().unwrap().unwrap();
        assert_eq!(fs::read_to_string(replaced.path().join("file")).unwrap(), "not copied");
    }

    #[test]
    fn activation_continues_after_each_step() {
        for finished_steps in 1..=3 {
            let (first, second) = (TestNode::new(), TestNode::new());
            first.write("data");
            first.copy_to(&second, 0);
            let store = copy_store(&second.directory, "pvc-1");
            let restored = store.path().with_extension("restored");
            restore_copy(&store, &restored, || Ok(())).unwrap();
            if finished_steps > 1 {
                write_new_record(&second.directories, &volume(5)).unwrap();
            }
            if finished_steps > 2 {
                fs::rename(&restored, &second.directory).unwrap();
            }
            assert_eq!(second.activate(5).unwrap(), "data");
            assert!(
                !store.path().exists()
                    && !restored.exists()
                    && !second.directory.with_file_name(REPLACED_DIR).exists()
            );
        }
    }

    #[test]
    fn directory_that_was_created_again_does_not_replace_the_copy() {
        let node = TestNode::new();
        node.write("data");
        let copied_origin = node.origin(0);
        fs::remove_dir_all(&node.directory).unwrap();
        assert!(origin_of_directory(&node.directories, &volume(0), &node.directory).is_err());
        node.write("");
        assert!(!may_replace_copy(&node.origin(0), &copied_origin));
    }

    #[test]
    fn new_card_does_not_replace_the_copy_of_the_lost_one() {
        let (lost_card, new_card) = (TestNode::new(), TestNode::new());
        lost_card.write("data");
        new_card.write("");
        assert!(may_replace_copy(&lost_card.origin(0), &lost_card.origin(0)));
        assert!(!may_replace_copy(&new_card.origin(0), &lost_card.origin(0)));
    }
}
