//! Moves data between two loop devices: a card and a disk.

// A failed test panics.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use data_disk::{
    DataDirectory, DataDiskError, DataLocation, DataMove, DiskContent, DiskRefusal, DiskState,
    ErasePermission, MoveEnvironment, MoveKind, MoveStep, mount_data_disk,
};
use rustix::fs::{Mode, OFlags, XattrFlags};
use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::UnshareFlags;
use tempfile::TempDir;

const CREATE_DATA: &str =
    "cd card/data && mkdir -p layers/a volumes/pvc-1 ../pod-logs/pod && echo log > ../pod-logs/pod/0.log
    echo '{\"member\": {\"name\": \"node1\"}}' > node.json
    cd volumes/pvc-1 && echo rows > db && chown 70:71 db && chmod 4750 db && ln db ../../layers/a/link
    truncate -s 2G sparse && echo end >> sparse && ln -s /nowhere symlink && mkfifo fifo
    mknod ../../layers/a/whiteout c 0 0 && sync -f .";
const DESCRIBE_DATA: &str =
    "cd card/data && find node.json layers volumes ! -type d -printf '%p %y %m %U:%G %n %s %T@ %l\\n' | sort
    cat volumes/pvc-1/db; tail -c 4 volumes/pvc-1/sparse; stat -c %t:%T layers/a/whiteout
    [ $(stat -c %b volumes/pvc-1/sparse) -lt 100 ]";

struct Machine {
    root: TempDir,
    card: String,
    disk: String,
}

impl Machine {
    /// Moves the calling thread into a mount namespace of its own.
    fn new() -> Self {
        // SAFETY: `NEWNS` does not affect file descriptors, and only this thread changes its namespace.
        #[allow(unsafe_code)]
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }.unwrap();
        mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE).unwrap();
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut machine = Self { root, card: String::new(), disk: String::new() };
        machine.shell("mkdir card run && truncate -s 32M card.img disk.img && mkfs.ext4 -q card.img");
        machine.connect();
        machine.shell("mkdir card/data");
        machine
    }

    fn with_data() -> Self {
        let machine = Self::new();
        machine.shell(CREATE_DATA);
        let layer = machine.path("card/data/layers/a");
        rustix::fs::setxattr(&layer, "trusted.overlay.opaque", b"y", XattrFlags::empty()).unwrap();
        machine.shell("sync -f card");
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn shell(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(self.root.path()).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn connect(&mut self) {
        self.card = self.shell("losetup --find --show card.img");
        self.disk = self.shell("losetup --find --show disk.img");
        self.shell(&format!("mount {} card", self.card));
    }

    fn disconnect(&mut self) {
        let _ = sys::unmount_below(self.root.path());
        let devices = [std::mem::take(&mut self.card), std::mem::take(&mut self.disk)];
        let _ = Command::new("losetup").arg("--detach").args(devices).status();
    }

    /// Keeps only what the kernel has written to the devices.
    fn cut_power(&mut self) {
        self.shell("cp card.img card.cut && cp disk.img disk.cut");
        // A device that is still open elsewhere stays attached for a moment, and must not have the disk's UUID.
        self.disconnect();
        self.shell("truncate -s 0 disk.img && mv card.cut card.img && mv disk.cut disk.img");
        self.connect();
    }

    fn directory(&self) -> DataDirectory {
        DataDirectory::new(&self.path("card/data"))
    }

    fn environment(&self, node_name: &str) -> MoveEnvironment {
        MoveEnvironment {
            node_name: node_name.to_owned(),
            directory: self.directory(),
            run_dir: self.path("run"),
            drop_in_file: self.path("card/units/data-disk.conf"),
            pod_logs_dir: self.path("card/pod-logs"),
            enables_quotas: false,
        }
    }

    fn prepare_move(&self, node_name: &str, permission: ErasePermission) -> Result<DataMove, DataDiskError> {
        DataMove::to_disk(self.environment(node_name), self.disk.as_ref(), permission)
    }

    fn move_to_disk(&self) {
        execute(self.prepare_move("node1", ErasePermission::Nothing).unwrap(), usize::MAX);
    }

    fn describe_data(&self) -> String {
        let mut value = [0; 1];
        rustix::fs::getxattr(self.path("card/data/layers/a"), "trusted.overlay.opaque", &mut value).unwrap();
        format!("{} {value:?}", self.shell(DESCRIBE_DATA))
    }

    fn is_on_disk(&self) -> bool {
        matches!(
            self.directory().location().unwrap(),
            DataLocation::Disk { state: DiskState::Mounted { .. }, .. }
        )
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.disconnect();
    }
}

fn execute(data_move: DataMove, step_count: usize) {
    for step in data_move.kind.steps().iter().take(step_count) {
        data_move.execute(*step, &mut || Ok(())).unwrap_or_else(|error| panic!("{step:?}: {error:?}"));
    }
}

fn refusal(result: Result<DataMove, DataDiskError>) -> DiskRefusal {
    match result {
        Err(DataDiskError::Refused { source, .. }) => source,
        other => panic!("{other:?}"),
    }
}

#[test]
fn power_cut_after_any_step_loses_nothing() {
    for kind in [MoveKind::Format, MoveKind::Undo] {
        for step_count in 1..=kind.steps().len() {
            let mut machine = Machine::with_data();
            let data = machine.describe_data();
            if kind == MoveKind::Undo {
                machine.move_to_disk();
            }
            let prepare = |machine: &Machine| match kind {
                MoveKind::Undo => DataMove::undo(machine.environment("node1")).unwrap(),
                _ => machine.prepare_move("node1", ErasePermission::Everything).unwrap(),
            };
            let data_move = prepare(&machine);
            kind.steps()[..step_count]
                .iter()
                .for_each(|step| data_move.execute(*step, &mut || Ok(())).unwrap());
            machine.cut_power();
            drop(data_move);
            mount_data_disk(&machine.directory()).unwrap();
            assert_eq!(machine.describe_data(), data, "{kind:?} after {step_count} steps");
            assert!(!machine.path("card/data/data-disk.moving").exists());
            if !machine.is_on_disk() {
                let target =
                    machine.prepare_move("node1", ErasePermission::Everything).unwrap().target.take();
                let is_adoptable = matches!(target, Some((_, DiskContent::NodeData { .. })));
                assert!(!is_adoptable, "{kind:?} after {step_count} steps");
            }
            if machine.is_on_disk() == (kind == MoveKind::Undo) {
                execute(prepare(&machine), usize::MAX);
                assert_eq!(machine.describe_data(), data, "{kind:?} repeated after {step_count} steps");
                let logs = if machine.is_on_disk() { "card/data/logs" } else { "card/pod-logs" };
                assert_eq!(machine.shell(&format!("cat {logs}/pod/0.log")), "log");
                assert!(!machine.directory().spare_path().exists());
            }
            assert_eq!(machine.is_on_disk(), kind == MoveKind::Format);
        }
    }
}

fn steps_through(last_step: MoveStep) -> usize {
    MoveKind::Format.steps().iter().position(|step| *step == last_step).unwrap() + 1
}

#[test]
fn disk_is_used_if_a_killed_move_has_left_it_mounted() {
    let machine = Machine::with_data();
    let data = machine.describe_data();
    let data_move = machine.prepare_move("node1", ErasePermission::Nothing).unwrap();
    execute(data_move, steps_through(MoveStep::Exchange));
    machine.shell(&format!("mount {} run/data-disk", machine.disk));
    mount_data_disk(&machine.directory()).unwrap();
    assert_eq!(machine.describe_data(), data);
    execute(DataMove::undo(machine.environment("node1")).unwrap(), usize::MAX);
    assert_eq!(machine.describe_data(), data);
}

#[test]
fn original_is_kept_if_the_disk_is_lost_during_a_move() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::Everything);
    execute(prepare().unwrap(), steps_through(MoveStep::Exchange));
    machine.shell(&format!("wipefs --all {}", machine.disk));
    execute(DataMove::forget(machine.environment("node1")).unwrap(), usize::MAX);
    mount_data_disk(&machine.directory()).unwrap();
    assert!(matches!(prepare(), Err(DataDiskError::LeftoverData(_))));
    assert_eq!(machine.shell("cat card/data.moving/volumes/pvc-1/db"), "rows");
}

#[test]
fn disk_is_only_adopted_by_its_own_node_without_data() {
    let mut machine = Machine::with_data();
    let data = machine.describe_data();
    machine.move_to_disk();
    machine.disconnect();
    machine.shell("mkfs.ext4 -q -F card.img");
    machine.connect();
    machine.shell("mkdir -p card/data/volumes/pvc-2");
    let prepare = |name| machine.prepare_move(name, ErasePermission::OtherData);
    assert_eq!(refusal(prepare("node1")), DiskRefusal::BothHaveData);
    machine.shell("rmdir card/data/volumes/pvc-2");
    assert_eq!(refusal(prepare("node2")), DiskRefusal::BelongsToOtherNode("node1".to_owned()));
    execute(prepare("node1").unwrap(), usize::MAX);
    assert_eq!(machine.describe_data(), data);

    execute(DataMove::undo(machine.environment("node1")).unwrap(), usize::MAX);
    assert!(
        matches!(&prepare("node1").unwrap().target, Some((_, DiskContent::Other(text))) if text.contains("outdated"))
    );
}

#[test]
fn unsuitable_disks_are_refused() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::Nothing);
    let to_card =
        DataMove::to_disk(machine.environment("node1"), machine.card.as_ref(), ErasePermission::Everything);
    assert!(matches!(to_card, Err(DataDiskError::InUse { .. })), "{to_card:?}");
    let to_file = DataMove::to_disk(
        machine.environment("node1"),
        &machine.path("disk.img"),
        ErasePermission::Everything,
    );
    assert!(matches!(to_file, Err(DataDiskError::NotADisk(_))));

    let confirmed_move = prepare().unwrap();
    machine.shell(&format!("echo secret > {}", machine.disk));
    let result = confirmed_move.execute(MoveStep::FormatDisk, &mut || Ok(()));
    assert!(matches!(result, Err(DataDiskError::DiskChanged(_))));
    drop(confirmed_move);
    assert_eq!(refusal(prepare()), DiskRefusal::HasOtherData("data of an unknown format".to_owned()));
    machine.shell(&format!("mkfs.ext4 -q -F -L photos {}", machine.disk));
    assert_eq!(refusal(prepare()), DiskRefusal::HasOtherData("ext4 \"photos\"".to_owned()));
    machine.shell(&format!("mkfs.ext4 -q -F -L bramble-data {}", machine.disk));
    let to_other_card = machine.prepare_move("node1", ErasePermission::OtherData);
    assert!(matches!(refusal(to_other_card), DiskRefusal::HasProtectedData(_)));

    machine.shell("mount -t tmpfs other card/data/volumes");
    assert!(matches!(prepare(), Err(DataDiskError::ForeignMount(_))));
}

#[test]
fn another_data_disk_prevents_formatting_without_confirmation() {
    let other_machine = Machine::new();
    other_machine.move_to_disk();
    let machine = Machine::new();
    let data_move = machine.prepare_move("node1", ErasePermission::OtherData).unwrap();
    assert!(matches!(data_move.require_no_other_data_disk(), Err(DataDiskError::OtherDataDisk { .. })));
}

#[test]
fn move_to_a_disk_needs_space() {
    let machine = Machine::with_data();
    machine.shell(&format!("truncate -s 8M disk.img && losetup --set-capacity {}", machine.disk));
    machine.shell("fallocate -l 10M card/data/large");
    let result = machine.prepare_move("node1", ErasePermission::Nothing);
    assert!(matches!(result, Err(DataDiskError::NoSpace { .. })), "{result:?}");
}

#[test]
fn undo_needs_space() {
    let machine = Machine::with_data();
    machine.move_to_disk();
    machine.shell("fallocate -l 15M card/data/large && fallocate -l 15M card/filler");
    assert!(matches!(DataMove::undo(machine.environment("node1")), Err(DataDiskError::NoSpace { .. })));
    assert!(machine.is_on_disk());
}

#[test]
fn failed_disk_is_mounted_again_and_a_lost_one_can_be_forgotten() {
    let mut machine = Machine::with_data();
    let (data, directory) = (machine.describe_data(), machine.directory());
    machine.move_to_disk();
    assert!(matches!(DataMove::forget(machine.environment("node1")), Err(DataDiskError::DiskWorks)));
    machine.shell("mount -o remount,ro card/data");
    assert!(matches!(
        directory.location().unwrap(),
        DataLocation::Disk { state: DiskState::Failed { .. }, .. }
    ));
    mount_data_disk(&directory).unwrap();
    assert!(machine.is_on_disk());
    assert_eq!(machine.describe_data(), data);

    machine.disconnect();
    File::create(machine.path("disk.img")).unwrap().set_len(1 << 20).unwrap();
    machine.connect();
    assert!(matches!(mount_data_disk(&directory), Err(DataDiskError::DiskMissing(_))));
    assert!(
        fs::create_dir_all(directory.path().join("containers")).is_err(),
        "earlier versions cannot start"
    );
    // A node can still have the drop-in that a move up to 25db34d3 has written.
    machine.shell("mkdir card/units; touch card/units/data-disk.conf");
    execute(DataMove::forget(machine.environment("node1")).unwrap(), usize::MAX);
    assert_eq!(machine.shell("ls -A card/data card/units"), "card/data:\n\ncard/units:");
}

/// Executes the steps from the first one up to an error, as `kube-config` does.
fn try_execute(data_move: DataMove) -> Result<(), DataDiskError> {
    data_move.kind.steps().iter().try_for_each(|step| data_move.execute(*step, &mut || Ok(())))
}

/// Runs a script in the root directory of the disk, and unmounts the disk again.
fn shell_on_disk(machine: &Machine, script: &str) -> String {
    machine.shell(&format!("mkdir -p mnt; mount {} mnt; (cd mnt; {script}); umount mnt", machine.disk))
}

#[test]
fn foreign_disk_is_only_erased_while_it_is_unused_and_the_card_is_writable() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::OtherData).unwrap();
    machine.shell(&format!("mkfs.ext4 -q -L photos {}", machine.disk));
    shell_on_disk(&machine, "echo cat > photo");

    let data_move = prepare();
    machine.shell("mount -o remount,ro card");
    assert!(matches!(try_execute(data_move), Err(DataDiskError::File { .. })));
    machine.shell("mount -o remount,rw card");

    // RAID and LVM hold a disk in this way.
    let data_move = prepare();
    let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
    let holder = rustix::fs::open(machine.disk.as_str(), flags, Mode::empty()).unwrap();
    assert!(matches!(try_execute(data_move), Err(DataDiskError::InUse { .. })));
    drop(holder);
    assert_eq!(shell_on_disk(&machine, "cat photo"), "cat");

    try_execute(prepare()).unwrap();
    assert!(machine.is_on_disk() && !machine.path("card/data/photo").exists());
}

#[test]
fn partitions_are_only_erased_with_permission() {
    let mut machine = Machine::with_data();
    // The partition table has one partition of 8 MiB. `partx` is for kernels that cannot read the table.
    let disk = machine.shell(
        r"truncate -s 32M partitions.img
        printf '\0\0\0\0\203\0\0\0\0\10\0\0\0\100\0\0' | dd of=partitions.img bs=1 seek=446 conv=notrunc
        printf '\125\252' | dd of=partitions.img bs=1 seek=510 conv=notrunc
        losetup --find --show --partscan partitions.img",
    );
    let old_disk = std::mem::replace(&mut machine.disk, disk.clone());
    machine.shell(&format!("losetup --detach {old_disk}; partx --update {disk}"));
    let prepare = |permission| machine.prepare_move("node1", permission);
    for label in ["bramble-data", "bramble-disk"] {
        machine.shell(&format!("mkfs.ext4 -q -F -L {label} {disk}p1"));
        assert!(matches!(refusal(prepare(ErasePermission::OtherData)), DiskRefusal::HasProtectedData(_)));
    }
    machine.shell(&format!("mkfs.ext4 -q -F -L photos {disk}p1"));
    let description = format!("a partition table (dos), {disk}p1 with ext4 \"photos\"");
    assert_eq!(refusal(prepare(ErasePermission::Nothing)), DiskRefusal::HasOtherData(description));
    try_execute(prepare(ErasePermission::OtherData).unwrap()).unwrap();
    assert!(machine.is_on_disk());
    assert!(!machine.shell(&format!("blkid -p {disk}")).contains("PTTYPE"));
}

#[test]
fn damaged_data_disk_is_not_erased_after_it_was_forgotten() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::OtherData);
    machine.move_to_disk();
    machine.shell("rm card/data/data-disk.json; umount card/data");
    try_execute(DataMove::forget(machine.environment("node1")).unwrap()).unwrap();
    assert!(matches!(refusal(prepare()), DiskRefusal::HasProtectedData(_)));
    assert_eq!(shell_on_disk(&machine, "cat volumes/pvc-1/db"), "rows");

    // The kernel does not mount a file system that is larger than its device.
    machine.shell(&format!("truncate -s 16M disk.img; losetup --set-capacity {}", machine.disk));
    assert!(matches!(refusal(prepare()), DiskRefusal::HasProtectedData(text) if text.contains("damaged")));
}

#[test]
fn original_is_only_deleted_when_both_markers_are_valid() {
    let machine = Machine::with_data();
    let (data, directory) = (machine.describe_data(), machine.directory());
    let data_move = machine.prepare_move("node1", ErasePermission::Nothing).unwrap();
    execute(data_move, steps_through(MoveStep::Exchange));
    machine.shell("cp card/data/data-disk.json marker");
    let assert_original_is_kept = |damage: &str| {
        assert!(!sys::is_mount_point(directory.path()).unwrap(), "{damage}");
        assert_eq!(machine.shell("cat card/data.moving/volumes/pvc-1/db"), "rows", "{damage}");
    };
    for damage in ["echo '{' >", r#"echo '{"uuid": "other", "node": "node1"}' >"#, "rm"] {
        shell_on_disk(&machine, &format!("{damage} data-disk.json"));
        assert!(mount_data_disk(&directory).is_err(), "{damage}");
        assert_original_is_kept(damage);
        shell_on_disk(&machine, "cp ../marker data-disk.json");

        machine.shell(&format!("{damage} card/data/data-disk.json"));
        // Without its marker, the placeholder counts as a local data directory.
        assert_eq!(mount_data_disk(&directory).is_ok(), damage == "rm", "{damage}");
        assert_original_is_kept(damage);
        machine.shell("cp marker card/data/data-disk.json");
    }
    mount_data_disk(&directory).unwrap();
    assert!(!directory.spare_path().exists());
    assert_eq!(machine.describe_data(), data);
}

#[test]
fn original_is_kept_if_the_copy_differs() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::Nothing).unwrap();
    let (data, data_move) = (machine.describe_data(), prepare());
    let result = data_move.kind.steps().iter().try_for_each(|step| {
        if *step == MoveStep::CopyToDisk {
            // cp does not remove the extended attributes of a directory that exists.
            let path = machine.path("run/data-disk/volumes");
            fs::create_dir(&path).unwrap();
            rustix::fs::setxattr(&path, "trusted.extra", b"y", XattrFlags::empty()).unwrap();
        }
        data_move.execute(*step, &mut || Ok(()))
    });
    assert!(matches!(result, Err(DataDiskError::CopyDiffers { .. })), "{result:?}");
    drop(data_move);
    mount_data_disk(&machine.directory()).unwrap();
    assert!(!machine.is_on_disk());
    assert_eq!(machine.describe_data(), data);
    assert!(matches!(&prepare().target, Some((_, DiskContent::Nothing))), "the copy must not be adopted");
}

#[test]
fn failed_undo_leaves_the_data_on_the_disk() {
    let machine = Machine::with_data();
    let prepare = || DataMove::undo(machine.environment("node1")).unwrap();
    let (data, directory) = (machine.describe_data(), machine.directory());
    machine.move_to_disk();

    let data_move = prepare();
    machine.shell("umount card/data");
    assert!(matches!(try_execute(data_move), Err(DataDiskError::DiskChanged(_))));

    let data_move = prepare();
    machine.shell(
        "yes | head -c 4M > card/data/large
        cat /dev/zero > card/filler || sync -f card
        truncate -s -1M card/filler; sync -f card",
    );
    assert!(matches!(try_execute(data_move), Err(DataDiskError::ProgramFailed { program: "cp", .. })));
    assert!(machine.is_on_disk() && !directory.spare_path().exists());
    assert_eq!(machine.describe_data(), data);
}

#[test]
fn adoption_deletes_images_but_no_volume_that_was_created_meanwhile() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::Nothing).unwrap();
    machine.move_to_disk();
    machine.shell("umount card/data; rm card/data/*; mkdir -p card/data/layers/old card/data/volumes");
    let data_move = prepare();
    machine.shell("echo new > card/data/volumes/db");
    let result = try_execute(data_move);
    assert!(matches!(result, Err(DataDiskError::Refused { source: DiskRefusal::BothHaveData, .. })));
    assert_eq!(machine.shell("cat card/data/volumes/db; rm card/data/volumes/db"), "new");
    try_execute(prepare()).unwrap();
    assert!(machine.is_on_disk() && !machine.directory().spare_path().exists());
}

#[test]
fn files_of_mounted_volumes_are_neither_moved_nor_deleted() {
    let machine = Machine::with_data();
    let prepare = || machine.prepare_move("node1", ErasePermission::Nothing).unwrap();
    let mount_share = |path: &str| machine.shell(&format!("mkdir -p {path}; mount --bind share {path}"));
    machine.shell("mkdir share; echo cat > share/photo");
    let data_move = prepare();
    mount_share("card/data/volumes/share");
    assert!(matches!(try_execute(data_move), Err(DataDiskError::ForeignMount(_))));
    machine.shell("umount card/data/volumes/share");

    mount_share("card/data/pods/a/share");
    try_execute(prepare()).unwrap();
    assert_eq!(machine.shell("ls -A card/data/pods/a/share"), "");
    assert!(!machine.directory().spare_path().exists());

    mount_share("card/data.moving/pods/a/share");
    mount_data_disk(&machine.directory()).unwrap();
    assert_eq!(machine.shell("cat share/photo"), "cat");
}

#[test]
fn data_directory_that_is_a_symbolic_link_or_a_mount_point_is_not_moved() {
    let machine = Machine::with_data();
    for script in [
        "mv card/data card/real; ln -s real card/data",
        "rm card/data; mkdir card/data; mount --bind card/real card/data",
    ] {
        machine.shell(script);
        let result = machine.prepare_move("node1", ErasePermission::Everything);
        assert!(matches!(result, Err(DataDiskError::UnsuitableDirectory { .. })), "{script}: {result:?}");
    }
}

#[test]
fn logs_are_only_deleted_after_they_were_copied() {
    let machine = Machine::with_data();
    // cp cannot replace a file with a directory.
    machine.shell("mkdir photos card/data/logs; touch photos/cat card/data/logs/pod");
    machine.shell("ln -s $PWD/photos card/pod-logs/pod/link");
    let result = try_execute(machine.prepare_move("node1", ErasePermission::Nothing).unwrap());
    assert!(matches!(result, Err(DataDiskError::ProgramFailed { program: "cp", .. })), "{result:?}");
    assert_eq!(machine.shell("cat card/pod-logs/pod/0.log"), "log");

    machine.shell("rm card/data/logs/pod; mv card/pod-logs/pod card/data/logs");
    try_execute(DataMove::undo(machine.environment("node1")).unwrap()).unwrap();
    assert_eq!(machine.shell("ls card/data/logs; cat card/pod-logs/pod/0.log; ls photos"), "log\ncat");
}
