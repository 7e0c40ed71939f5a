//! Runs the keeper on real files. The simulation in `volume-rules` covers the orders of faults.

mod deleted;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use volume_copy::{
    CopyChannel, PeerRequest, StartedCopy, VolumeWriters, receive_copy, receive_last_changes, send_copies,
};
use volume_rules::{TransferredVolume, VolumeKeeper, VolumePlacement, VolumeRefusal, VolumeTransfer};

use super::*;
use crate::LocalVolumes;

struct NoWriters;

impl VolumeWriters for NoWriters {
    fn run_paused(&self, _: Instant, capture: &mut dyn FnMut()) -> io::Result<bool> {
        capture();
        Ok(true)
    }
}

struct TestNode {
    state: tempfile::TempDir,
    volumes: LocalVolumes,
    directory: PathBuf,
}

/// Returns a volume whose transfer continues with the node's copy.
fn volume(epoch: u64) -> LocalVolume {
    let (name, placement) = ("pvc-1".to_owned(), VolumePlacement { node: String::new(), epoch });
    let part = TransferredVolume { name: name.clone(), epoch, ..TransferredVolume::default() };
    let transfer = VolumeTransfer { id: epoch.to_string(), volumes: vec![part], ..VolumeTransfer::default() };
    LocalVolume { name, placement, transfer: Some(transfer), ..LocalVolume::default() }
}

fn refusal<T: std::fmt::Debug>(result: Result<T, LocalVolumeError>) -> VolumeRefusal {
    match result {
        Err(LocalVolumeError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

impl TestNode {
    fn new() -> Self {
        Self::new_in(Path::new("/dev/shm"))
    }

    fn new_in(parent: &Path) -> Self {
        let state = tempfile::tempdir_in(parent).unwrap();
        Self {
            volumes: LocalVolumes::new(state.path()),
            directory: state.path().join("volumes/pvc-1"),
            state,
        }
    }

    fn with_keeper<T>(
        &self,
        epoch: u64,
        run: impl FnOnce(&mut VolumeKeeper<'_, VolumeFiles<'_>>) -> Result<T, LocalVolumeError>,
    ) -> Result<T, LocalVolumeError> {
        self.volumes.with_keeper(&volume(epoch), &self.directory, run)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(&self.directory).unwrap();
        fs::write(self.directory.join(name), text).unwrap();
    }

    fn copy_to(&self, other: &Self, epoch: u64) -> Result<(), LocalVolumeError> {
        let history = self.with_keeper(epoch, |keeper| keeper.begin_copy(&volume(epoch), false))?;
        let store = other.with_keeper(epoch, |keeper| {
            keeper.accept_copy(&history).map(|()| keeper.storage.copy_store())
        })?;
        let (sending_end, receiving_end) = UnixStream::pair().unwrap();
        let guards = other.volumes.guards("pvc-1");
        let receiver = std::thread::spawn(move || {
            let mut channel = CopyChannel::new(receiving_end);
            let Ok(PeerRequest::Copy { origin, .. }) = channel.read_peer_request() else { panic!("no copy") };
            let result = guards.with_move(&volume(epoch), |state| {
                let (prebuilt, _) = state.prebuilt.as_mut()?;
                Some(receive_last_changes(&store, origin.clone(), None, prebuilt, &mut channel))
            });
            result.unwrap_or_else(|| receive_copy(&store, origin, false, &mut channel)).unwrap();
        });
        let origin = origin_of_copy("pvc-1", &history, false);
        send_copies(
            vec![StartedCopy::begin(&self.directory, origin, false, CopyChannel::new(sending_end))?],
            &NoWriters,
        )?;
        receiver.join().unwrap();
        Ok(())
    }

    fn activate(&self, epoch: u64) -> Result<String, LocalVolumeError> {
        self.with_keeper(epoch, |keeper| keeper.activate(&volume(epoch)))?;
        Ok(fs::read_to_string(self.directory.join("file")).unwrap())
    }

    /// The copy is deleted in the background.
    fn wait_until_copy_is_deleted(&self) {
        let deadline = Instant::now() + std::time::Duration::from_secs(180);
        while !sys::list_directory(&self.directory.with_file_name(COPIES_DIR)).is_empty() {
            assert!(Instant::now() < deadline);
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    }

    fn list_replaced(&self) -> Vec<PathBuf> {
        sys::list_directory(&self.directory.with_file_name(REPLACED_DIR))
    }
}

#[test]
fn returning_node_keeps_its_older_data_and_does_not_use_it() {
    let (first, second) = (TestNode::new(), TestNode::new());
    first.write("file", "copied");
    first.copy_to(&second, 0).unwrap();
    first.write("file", "not copied");
    assert_eq!(second.activate(5).unwrap(), "copied");
    second.write("file", "newest");
    assert_eq!(second.activate(5).unwrap(), "newest");
    second.wait_until_copy_is_deleted();
    assert_eq!(refusal(first.with_keeper(9, |keeper| keeper.check_use(9))), VolumeRefusal::Outdated);
    second.copy_to(&first, 5).unwrap();
    assert!(matches!(refusal(first.copy_to(&second, 0)), VolumeRefusal::Diverged(_)));
    assert_eq!(first.activate(9).unwrap(), "newest");
    assert_eq!(fs::read_to_string(first.list_replaced()[0].join("file")).unwrap(), "not copied");
}

#[test]
fn activation_continues_after_each_step() {
    for finished_steps in 1..=4 {
        let (first, second) = (TestNode::new(), TestNode::new());
        first.write("file", "data");
        first.copy_to(&second, 0).unwrap();
        let interrupt = |files: &VolumeFiles<'_>| {
            files.prepare_directory()?;
            if finished_steps > 1 {
                let record = DirectoryRecord::new(DataHistory::of_legacy_directory(5, 1));
                files.write_record(&DirectoryRecord { is_installing: true, ..record })?;
            }
            if finished_steps > 2 {
                files.copy_store().delete()?;
            }
            if finished_steps > 3 { files.install_prepared_directory() } else { Ok(()) }
        };
        second.with_keeper(5, |keeper| interrupt(keeper.storage)).unwrap();
        assert_eq!(second.activate(5).unwrap(), "data");
        second.wait_until_copy_is_deleted();
        assert!(second.list_replaced().is_empty());
    }
}

#[test]
fn directory_that_was_created_again_does_not_replace_the_copy() {
    let (first, second) = (TestNode::new(), TestNode::new());
    first.write("file", "data");
    first.copy_to(&second, 0).unwrap();
    let other_path = first.state.path().join("other");
    fs::rename(&first.directory, &other_path).unwrap();
    first.write("file", "");
    assert!(matches!(refusal(first.copy_to(&second, 0)), VolumeRefusal::Diverged(_)));
    assert_eq!(second.activate(5).unwrap(), "data");
}

#[test]
fn recovery_names_damaged_files_and_keeps_their_remains() {
    let (first, second) = (TestNode::new(), TestNode::new());
    first.write("file", "data");
    first.write("photo", "intact");
    first.copy_to(&second, 0).unwrap();
    let inode = first.directory.join("photo").metadata().unwrap().ino();
    let object = format!("pvc-1/objects/{}/{inode}", inode >> 10);
    fs::write(second.directory.with_file_name(COPIES_DIR).join(object), "Intact").unwrap();
    let (_, damage) = second.with_keeper(5, |keeper| keeper.prepare(&volume(5))).unwrap();
    assert_eq!(damage.unwrap(), "the copy has damaged files: \"photo\"");
    assert_eq!(second.activate(5).unwrap(), "data");
    assert!(!second.directory.join("photo").exists());
    let [remains, list] = &second.list_replaced()[..] else { panic!("{:?}", second.list_replaced()) };
    let (remains, list) = if remains.is_dir() { (remains, list) } else { (list, remains) };
    assert_eq!(fs::read_to_string(remains.join("photo")).unwrap(), "Intact");
    assert!(fs::read_to_string(list).unwrap().ends_with("\"photo\"\n"));
}

#[test]
fn damaged_record_is_repaired_or_its_remedy_is_named() {
    let (first, second) = (TestNode::new(), TestNode::new());
    first.write("file", "data");
    first.copy_to(&second, 0).unwrap();
    let records = first.state.path().join("volume-records");
    let (path, second_copy) = (records.join("epochs/pvc-1"), records.join("second-copies/pvc-1"));
    let content = fs::read_to_string(&path).unwrap();
    fs::write(&path, content.replacen("\"epoch\":0", "\"epoch\":1", 1)).unwrap();
    first.with_keeper(0, |keeper| keeper.storage.record_file().repair(&first.directory)).unwrap();
    assert_eq!(fs::read_to_string(&path).unwrap(), content);

    [&path, &second_copy].into_iter().for_each(|path| fs::write(path, "\0").unwrap());
    let message = first.with_keeper(0, |keeper| keeper.check_use(0)).unwrap_err().to_string();
    let command = message.split('`').nth(1).unwrap();
    assert!(std::process::Command::new("sh").args(["-c", command]).status().unwrap().success(), "{message}");
    first.with_keeper(0, |keeper| keeper.check_use(0)).unwrap();
}

#[test]
fn new_volume_takes_a_former_copy_and_keeps_its_own_data() {
    let (first, second) = (TestNode::new(), TestNode::new());
    first.write("file", "former");
    first.copy_to(&second, 0).unwrap();
    let list = || second.volumes.directories.list_stored_volumes().into_iter();
    let former_copy = list().find(|stored| stored.path.starts_with(second.state.path())).unwrap();
    let part = TransferredVolume {
        name: "pvc-2".to_owned(),
        history: Some(former_copy.details.history),
        former_volume: Some("pvc-1".to_owned()),
        ..TransferredVolume::default()
    };
    let transfer = VolumeTransfer { volumes: vec![part], ..VolumeTransfer::default() };
    let new_volume = LocalVolume { name: "pvc-2".to_owned(), transfer: Some(transfer), ..volume(5) };
    let directory = second.directory.with_file_name("pvc-2");
    let files = second.volumes.files(&new_volume, &directory);
    for path in [&directory, files.copy_store().path()] {
        fs::create_dir(path).and_then(|()| fs::write(path.join("file"), "own")).unwrap();
    }
    second.volumes.with_keeper(&new_volume, &directory, |keeper| keeper.prepare(&new_volume)).unwrap();
    files.delete_own_copy().unwrap();
    assert!(list().any(|stored| stored.volume == "pvc-2" && stored.original_volume() == "pvc-1"));
    second.volumes.with_keeper(&new_volume, &directory, |keeper| keeper.activate(&new_volume)).unwrap();
    let read = |path: &PathBuf| fs::read_to_string(path.join("file")).unwrap();
    assert_eq!(read(&directory), "former");
    assert_eq!(second.list_replaced().iter().map(read).collect::<Vec<_>>(), ["own", "own"]);
}

#[test]
fn only_scratch_directories_of_earlier_agents_are_adopted() {
    let (node, volume) = (TestNode::new(), volume(0));
    let files = node.volumes.files(&volume, &node.directory);
    let own_path = files.new_scratch_directory().path.clone();
    let is_adopted = |path| ScratchDirectory::adopt(path, Arc::default()).is_some();
    assert!(is_adopted(own_path.with_extension("scratch-1")) && !is_adopted(own_path));
    assert!(
        !is_adopted(files.path_next_to_copy("restored")) && !is_adopted(files.copy_store().path().to_owned())
    );
}

#[test]
fn prebuilt_directory_is_deleted_when_its_move_ends() {
    let (first, second, moving) = (TestNode::new(), TestNode::new(), volume(0));
    first.write("file", "data");
    first.copy_to(&second, 0).unwrap();
    let files = second.volumes.files(&moving, &second.directory);
    files.guards.begin_move("0");
    files.prebuild_directory();
    files.copy_store().delete().unwrap();
    files.guards.forget_ended_move(&moving);
    assert_eq!(sys::list_directory(&second.directory.with_file_name(COPIES_DIR)).len(), 1);
    files.guards.forget_ended_move(&LocalVolume::from_name("pvc-1"));
    second.wait_until_copy_is_deleted();
}

mod as_root {
    use rustix::fs::{IFlags, ioctl_setflags};

    use super::*;

    #[test]
    fn failed_disk_sends_its_newest_data_also_after_restarts() {
        for was_copied in [false, true] {
            let (mut first, second) = (TestNode::new(), TestNode::new());
            first.write("file", "old");
            if was_copied {
                first.copy_to(&second, 0).unwrap();
            }
            first.write("file", "newest");
            let records = first.state.path().join("volume-records/epochs");
            fs::create_dir_all(&records).unwrap();
            let set_flags = |flags| ioctl_setflags(File::open(&records).unwrap(), flags).unwrap();
            set_flags(IFlags::IMMUTABLE);
            let result = [false, false, true, false, true].into_iter().try_for_each(|has_restarted| {
                if has_restarted {
                    first.volumes = LocalVolumes::new(first.state.path());
                }
                first.copy_to(&second, 0)
            });
            set_flags(IFlags::empty());
            result.unwrap();
            if was_copied {
                first.copy_to(&second, 0).unwrap();
            }
            assert_eq!(second.activate(1).unwrap(), "newest");
            assert_eq!(
                refusal(first.with_keeper(0, |keeper| keeper.find_moved_history())),
                VolumeRefusal::NotContinued
            );
        }
    }

    #[test]
    #[ignore = "needs a kernel with project quotas"]
    fn last_changes_of_a_move_count_towards_the_size_limit() {
        let disk = tempfile::tempdir_in("/dev/shm").unwrap();
        let shell = |script| {
            let mut command = std::process::Command::new("sh");
            assert!(command.args(["-c", script]).current_dir(disk.path()).status().unwrap().success());
        };
        shell(
            "truncate -s 64M image && mkfs.ext4 -q -I 256 -O quota,project image && mkdir root && mount -o loop image root",
        );
        let count_files = || {
            let (first, second) = (TestNode::new(), TestNode::new_in(&disk.path().join("root")));
            first.write("file", "data");
            first.copy_to(&second, 0).unwrap();
            let moving = LocalVolume { size_limit: Some(1 << 20), ..volume(0) };
            let files = second.volumes.files(&moving, &second.directory);
            files.guards.begin_move("0");
            files.prebuild_directory();
            let tree =
                files.guards.with_move(&moving, |state| Some(state.prebuilt.as_ref()?.1.path.join("tree")));
            let prebuilt_inode = tree.unwrap().metadata().unwrap().ino();
            fs::create_dir(first.directory.join("directory")).unwrap();
            first.write("directory/new", "data");
            std::os::unix::fs::symlink("file", first.directory.join("link")).unwrap();
            first.copy_to(&second, 0).unwrap();
            assert_eq!(files.prepare_directory().unwrap(), None);
            let restored = File::open(files.path_next_to_copy("restored")).unwrap();
            assert_eq!(restored.metadata().unwrap().ino(), prebuilt_inode);
            // The first mount sets the limit, which is too late to add a symbolic link to the project.
            quota::limit_directory(&files.path_next_to_copy("restored"), 1 << 20).unwrap();
            quota::read_quota(&restored).unwrap().used_inodes
        };
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(count_files));
        shell("umount --lazy root");
        assert_eq!(result.unwrap(), 5);
    }
}
