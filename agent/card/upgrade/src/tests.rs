//! Tests of updates with power cuts at any write, unsuitable bundles and defective cards.

mod failing_cards;

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use boot_slots::{BootAction, BootState, SLOT_SETTINGS_FILE, Slot, SpareSlot, TrybootTarget};
use update_bundle::{BundleFile, BundleManifest, MANIFEST_FORMAT, SigningKey, TrustedKeys};

use super::card::{CardStorage, LockedCard, MountedCard, SlotCapacity};
use super::install::{
    RunningSystem, UpdateMismatch, UpgradeError, commit_running_slot, install_bundle, read_manifest,
    select_other_slot,
};

const ROOT_A_OFFSET: u64 = 4 << 20;
const ROOT_PARTITION_SIZE: u64 = 1 << 20;

/// A card image, and a directory that stands for its mounted boot partition.
struct UpgradeTestCard {
    directory: tempfile::TempDir,
    key: SigningKey,
    keys: TrustedKeys,
}

/// Returns the files of a system, as a bundle has them. Their content depends on the version.
fn system_files(version: u8) -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("boot/vmlinuz", vec![version; 3000]),
        ("boot/overlays/a.dtbo", vec![version ^ 0x55; 40]),
        // Version 4 is a system without `tryboot`.
        (
            if version == 4 { "boot/other.txt" } else { "boot/config-block.txt" },
            format!("kernel=vmlinuz\ngpu_mem={version}\n").into_bytes(),
        ),
        ("boot/cmdline.txt", b"quiet bramble.slot=a".to_vec()),
        ("root.squashfs", (0..300_000_usize).map(|i| (i % 241) as u8 ^ version).collect()),
    ]
}

fn running_system(running: Slot) -> RunningSystem {
    RunningSystem {
        slot: running,
        board: "rpi-3".to_owned(),
        arch: "arm64".to_owned(),
        version: "0.1.0".to_owned(),
        allow_older: false,
    }
}

fn manifest_of_version(version: u8) -> BundleManifest {
    BundleManifest {
        format: MANIFEST_FORMAT.to_owned(),
        version: format!("0.{version}.0"),
        board: "rpi-3".to_owned(),
        arch: "arm64".to_owned(),
        files: system_files(version)
            .iter()
            .map(|(name, c)| update_bundle::describe_file(name, c.as_slice()).unwrap())
            .collect(),
    }
}

impl UpgradeTestCard {
    /// Creates a card with version 1 in slot A.
    fn new() -> Self {
        let (key, _) = SigningKey::generate().unwrap();
        let mut keys = TrustedKeys::default();
        keys.add_pem("test", &key.public_key_pem()).unwrap();
        let test_card = Self { directory: tempfile::tempdir().unwrap(), key, keys };
        test_card.reset();
        test_card
    }

    fn image_path(&self) -> PathBuf {
        self.directory.path().join("card.img")
    }

    fn boot_path(&self) -> PathBuf {
        self.directory.path().join("boot")
    }

    fn reset(&self) {
        let _ = fs::remove_dir_all(self.boot_path());
        fs::create_dir(self.boot_path()).unwrap();
        fs::write(self.boot_path().join("config.txt"), "os_prefix=slot-a/\n").unwrap();
        let card = fs::File::create(self.image_path()).unwrap();
        card.set_len(8 << 20).unwrap();
        let mut sector = [0_u8; 512];
        sector[510..].copy_from_slice(&[0x55, 0xaa]);
        let starts = [
            1 << 20,
            ROOT_A_OFFSET,
            ROOT_A_OFFSET + ROOT_PARTITION_SIZE,
            ROOT_A_OFFSET + 2 * ROOT_PARTITION_SIZE,
        ];
        for (entry, start) in sector[446..510].chunks_mut(16).zip(starts) {
            entry[4] = if start == 1 << 20 { 0x0c } else { 0x83 };
            entry[8..12].copy_from_slice(&u32::try_from(start / 512).unwrap().to_le_bytes());
            entry[12..16].copy_from_slice(&u32::try_from(ROOT_PARTITION_SIZE / 512).unwrap().to_le_bytes());
        }
        card.write_all_at(&sector, 0).unwrap();
        let mut card = self.open_card();
        card.write_state(&BootState::new(Slot::A)).unwrap();
        for (name, content) in system_files(1) {
            match name.strip_prefix("boot/") {
                Some("cmdline.txt") => {
                    card.write_boot_file(Slot::A, "cmdline.txt", 0, b"quiet bramble.slot=a\n")
                }
                Some(path) => card.write_boot_file(Slot::A, path, 0, &content),
                None => card.write_root_partition(Slot::A, 0, &content),
            }
            .unwrap();
        }
        assert_eq!(self.installed_version(Slot::A), Some(1));
    }

    fn open_card(&self) -> MountedCard {
        LockedCard::new(&self.image_path(), Duration::ZERO).unwrap().with_boot_mount(self.boot_path())
    }

    fn create_bundle(&self, version: u8) -> Vec<u8> {
        let mut bytes = Vec::new();
        update_bundle::write_bundle(&mut bytes, &manifest_of_version(version), &self.key, |entry| {
            let (_, content) =
                system_files(version).into_iter().find(|(name, _)| *name == entry.name).unwrap();
            Ok(io::Cursor::new(content))
        })
        .unwrap();
        bytes
    }

    /// Returns the version in a slot, if all its files are complete.
    fn installed_version(&self, slot: Slot) -> Option<u8> {
        let card = fs::File::open(self.image_path()).unwrap();
        (1..5).find(|version| {
            system_files(*version).iter().all(|(name, content)| match name.strip_prefix("boot/") {
                Some(path) => {
                    let installed_content =
                        fs::read(self.boot_path().join(slot.boot_directory()).join(path)).unwrap_or_default();
                    match path {
                        "cmdline.txt" => {
                            installed_content == format!("quiet bramble.slot={slot}\n").as_bytes()
                        }
                        _ => installed_content == *content,
                    }
                }
                None => {
                    let mut installed_content = vec![0; content.len()];
                    let start = ROOT_A_OFFSET + if slot == Slot::B { ROOT_PARTITION_SIZE } else { 0 };
                    card.read_exact_at(&mut installed_content, start).unwrap();
                    installed_content == *content
                }
            })
        })
    }

    fn read_config(&self) -> String {
        fs::read_to_string(self.boot_path().join("config.txt")).unwrap()
    }

    /// Boots like the initramfs and a firmware with `tryboot`. Returns the running slot and its version.
    fn boot_card(&self) -> (Slot, u8) {
        let mut card = self.open_card();
        let mut tryboot_slot = None;
        for _ in 0..3 {
            let slot =
                tryboot_slot.take().or(boot_slots::configured_slot(self.read_config().as_bytes())).unwrap();
            let version =
                self.installed_version(slot).unwrap_or_else(|| panic!("slot {slot} boots but is incomplete"));
            let decision = boot_slots::decide_boot(card.read_state().unwrap(), slot, false);
            if let Some(state) = decision.new_state {
                card.write_state(&state).unwrap();
            }
            match decision.action {
                BootAction::Boot { .. } | BootAction::ReportRollback(_) => return (slot, version),
                BootAction::RebootInto(good) => card.select_slot(good).unwrap(),
                BootAction::Tryboot(TrybootTarget::Trial(spare)) => tryboot_slot = Some(spare),
                action => panic!("{action:?}, although every system reads the card"),
            }
        }
        panic!("the repair does not end");
    }
}

fn install_version(
    test_card: &UpgradeTestCard,
    card: &mut impl CardStorage,
    version: u8,
    running: Slot,
) -> Result<BundleManifest, UpgradeError> {
    install_bundle(
        test_card.create_bundle(version).as_slice(),
        &test_card.keys,
        &running_system(running),
        card,
        &mut |_, _| {},
    )
}

#[test]
fn update_is_committed_and_can_be_reverted() {
    let test_card = UpgradeTestCard::new();
    let mut progress = Vec::new();
    let bytes = test_card.create_bundle(2);
    install_bundle(
        bytes.as_slice(),
        &test_card.keys,
        &running_system(Slot::A),
        &mut test_card.open_card(),
        &mut |d, t| progress.push((d, t)),
    )
    .unwrap();
    assert!(
        progress
            .last()
            .is_some_and(|(done, total)| done == total && *total == manifest_of_version(2).total_size())
    );
    assert_eq!(test_card.boot_card(), (Slot::B, 2));
    let message =
        install_version(&test_card, &mut test_card.open_card(), 3, Slot::B).unwrap_err().to_string();
    assert!(message.contains("--fall-back"), "{message}");
    assert!(commit_running_slot(&mut test_card.open_card(), Slot::B).unwrap());
    assert!(!commit_running_slot(&mut test_card.open_card(), Slot::B).unwrap());
    assert_eq!(test_card.boot_card(), (Slot::B, 2));
    assert_eq!(select_other_slot(&mut test_card.open_card(), Slot::B).unwrap(), Slot::A);
    assert_eq!(test_card.boot_card(), (Slot::A, 1));
    assert_eq!(select_other_slot(&mut test_card.open_card(), Slot::A).unwrap(), Slot::B);
    assert_eq!(test_card.boot_card(), (Slot::B, 2));
    install_version(&test_card, &mut test_card.open_card(), 3, Slot::B).unwrap();
    assert_eq!(test_card.boot_card(), (Slot::A, 3));
}

#[test]
fn unhealthy_update_is_rolled_back() {
    let test_card = UpgradeTestCard::new();
    install_version(&test_card, &mut test_card.open_card(), 2, Slot::A).unwrap();
    let boots: Vec<_> = (0..5).map(|_| test_card.boot_card().1).collect();
    assert_eq!(boots, [2, 2, 2, 1, 1]);
    assert_eq!(
        test_card.open_card().read_state().unwrap().unwrap().spare,
        SpareSlot::Trial { tries_left: 0 }
    );
    install_version(&test_card, &mut test_card.open_card(), 3, Slot::A).unwrap();
    assert_eq!(test_card.boot_card(), (Slot::B, 3));
}

#[test]
fn config_txt_gets_the_settings_of_an_update_when_it_is_committed() {
    let test_card = UpgradeTestCard::new();
    install_version(&test_card, &mut test_card.open_card(), 2, Slot::A).unwrap();
    assert_eq!(test_card.boot_card(), (Slot::B, 2));
    assert!(test_card.read_config().contains("os_prefix=slot-a/\nkernel=vmlinuz\ngpu_mem=1\n"));
    commit_running_slot(&mut test_card.open_card(), Slot::B).unwrap();
    assert!(test_card.read_config().contains("os_prefix=slot-b/\nkernel=vmlinuz\ngpu_mem=2\n"));
}

#[test]
fn system_without_tryboot_is_selected_in_config_txt() {
    let test_card = UpgradeTestCard::new();
    install_version(&test_card, &mut test_card.open_card(), 4, Slot::A).unwrap();
    assert!(!test_card.boot_path().join("slot-b").join(SLOT_SETTINGS_FILE).exists());
    assert!(test_card.read_config().contains("os_prefix=slot-b/"));
    assert_eq!(test_card.boot_card(), (Slot::B, 4));
}

#[test]
fn added_kernel_arguments_survive_an_update() {
    let test_card = UpgradeTestCard::new();
    let cmdline_path = |slot: Slot| test_card.boot_path().join(slot.boot_directory()).join("cmdline.txt");
    fs::write(cmdline_path(Slot::A), "old bramble.slot=a bramble.hardware usbcore.autosuspend=-1\n").unwrap();
    let (bundle, system) = (test_card.create_bundle(2), running_system(Slot::A));
    install_bundle(bundle.as_slice(), &test_card.keys, &system, &mut test_card.open_card(), &mut |_, _| {})
        .unwrap();
    assert_eq!(
        fs::read_to_string(cmdline_path(Slot::B)).unwrap(),
        "quiet bramble.slot=b bramble.hardware usbcore.autosuspend=-1\n"
    );
}

#[test]
fn unsuitable_update_is_refused_before_any_write() {
    let test_card = UpgradeTestCard::new();
    let original_image = fs::read(test_card.image_path()).unwrap();
    let mismatch_after = |change: &dyn Fn(&mut RunningSystem)| {
        let mut system = running_system(Slot::A);
        change(&mut system);
        let error = install_bundle(
            test_card.create_bundle(2).as_slice(),
            &test_card.keys,
            &system,
            &mut test_card.open_card(),
            &mut |_, _| {},
        )
        .unwrap_err();
        assert!(fs::read(test_card.image_path()).unwrap() == original_image);
        let UpgradeError::Mismatch(mismatch) = error else { panic!("{error}") };
        mismatch
    };
    assert!(matches!(mismatch_after(&|h| h.board = "rpi-2".to_owned()), UpdateMismatch::WrongTarget { .. }));
    assert!(matches!(mismatch_after(&|h| h.arch = "armhf".to_owned()), UpdateMismatch::WrongTarget { .. }));
    assert!(matches!(
        mismatch_after(&|h| h.version = "0.10.0".to_owned()),
        UpdateMismatch::OlderVersion { .. }
    ));
    let bytes = test_card.create_bundle(2);
    assert_eq!(
        read_manifest(&bytes[..4096.min(bytes.len())], &test_card.keys, &running_system(Slot::A)).unwrap(),
        manifest_of_version(2)
    );
    assert!(
        read_manifest(
            bytes.as_slice(),
            &test_card.keys,
            &RunningSystem { board: "x".to_owned(), ..running_system(Slot::A) }
        )
        .is_err()
    );
    let other_signer = UpgradeTestCard::new();
    let error = install_bundle(
        other_signer.create_bundle(2).as_slice(),
        &test_card.keys,
        &running_system(Slot::A),
        &mut test_card.open_card(),
        &mut |_, _| {},
    );
    assert!(error.unwrap_err().to_string().contains("not signed"));
    assert!(fs::read(test_card.image_path()).unwrap() == original_image);
}

#[test]
fn damaged_update_is_not_activated() {
    let test_card = UpgradeTestCard::new();
    let mut bytes = test_card.create_bundle(2);
    let offset = bytes.len() - 5000;
    bytes[offset] ^= 1;
    let error = install_bundle(
        bytes.as_slice(),
        &test_card.keys,
        &running_system(Slot::A),
        &mut test_card.open_card(),
        &mut |_, _| {},
    )
    .unwrap_err();
    assert!(error.to_string().contains("damaged"), "{error}");
    assert_eq!(test_card.boot_card(), (Slot::A, 1));
    assert_eq!(test_card.open_card().read_state().unwrap().unwrap().spare, SpareSlot::Empty);
    bytes.truncate(20_000);
    assert!(
        install_bundle(
            bytes.as_slice(),
            &test_card.keys,
            &running_system(Slot::A),
            &mut test_card.open_card(),
            &mut |_, _| {}
        )
        .is_err()
    );
    assert_eq!(test_card.boot_card(), (Slot::A, 1));
}

#[test]
fn disk_without_bramble_partitions_is_refused() {
    let test_card = UpgradeTestCard::new();
    let disk = fs::OpenOptions::new().write(true).open(test_card.image_path()).unwrap();
    disk.write_all_at(&[0x07], 446 + 16 + 4).unwrap();
    let error = LockedCard::new(&test_card.image_path(), Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("partition table"), "{error}");
}

#[test]
fn second_update_is_refused_while_the_first_runs() {
    let test_card = UpgradeTestCard::new();
    let _first = test_card.open_card();
    let error = LockedCard::new(&test_card.image_path(), Duration::ZERO).unwrap_err();
    assert!(error.to_string().contains("another update"), "{error}");
}

/// udev probes a device whenever a program that could write closes it, and holds a lock meanwhile.
#[test]
fn update_waits_for_a_short_lock_of_udev() {
    let test_card = UpgradeTestCard::new();
    let udev = fs::File::open(test_card.image_path()).unwrap();
    rustix::fs::flock(&udev, rustix::fs::FlockOperation::LockShared).unwrap();
    let image = test_card.image_path();
    let lock_thread = std::thread::spawn(move || LockedCard::new(&image, Duration::from_secs(60)).map(drop));
    // A failed attempt to lock has no effect that the test could wait for.
    std::thread::sleep(Duration::from_millis(300));
    assert!(!lock_thread.is_finished(), "the lock is not waited for");
    drop(udev);
    lock_thread.join().unwrap().unwrap();
}
