use std::fs;
use std::path::PathBuf;

use boot_slots::{Slot, configured_slot};

use super::node::NodeHardware;
use super::status::{HardwareStatus, SettingState};

const CONFIG_TXT: &str = "os_prefix=slot-a/\nkernel=kernel\n[pi4]\narm_boost=1";
const CMDLINE: &str = "rootwait bramble.slot=a\n";
const SPI_AND_ARGUMENT: &str = "[hardware]\nspi = true\nkernel_arguments = ['a=1']\n";

/// The root directory and the boot partition of a Pi 3 Model B, in a temporary directory.
struct HardwareTestCard(tempfile::TempDir);

impl HardwareTestCard {
    fn new(settings: &str) -> Self {
        let card = Self(tempfile::tempdir().unwrap());
        card.write("boot/bramble.toml", settings);
        card.write("boot/config.txt", CONFIG_TXT);
        card.write("boot/slot-a/cmdline.txt", CMDLINE);
        for name in ["spi", "one-wire", "poe-fan", "rtc-ds3231"] {
            card.write(&format!("boot/slot-a/overlays/bramble-{name}.dtbo"), name);
        }
        card.write("proc/device-tree/compatible", "raspberrypi,3-model-b\0brcm,bcm2837\0");
        card
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_default()
    }

    fn hardware(&self) -> NodeHardware {
        NodeHardware::open(&self.path("boot"), self.0.path()).unwrap()
    }

    /// Does what the firmware's documentation describes, and then runs the step of the boot.
    fn boot(&self) -> HardwareStatus {
        for directory in ["run", "proc/device-tree/bramble-overlays"] {
            let _ = fs::remove_dir_all(self.path(directory));
        }
        let config = self.read("boot/config.txt");
        let slot = configured_slot(config.as_bytes()).unwrap().boot_directory();
        self.write("proc/cmdline", &self.read(&format!("boot/{slot}/cmdline.txt")));
        let prefix = if self.path(&format!("boot/{slot}/overlays/README")).exists() { slot } else { "." };
        let included = config
            .split_once("\n[all]\ninclude ")
            .map(|(_, name)| self.read(&format!("boot/{}", name.trim())));
        for name in included.unwrap_or_default().lines().filter_map(|line| line.strip_prefix("dtoverlay=")) {
            if self.path(&format!("boot/{prefix}/overlays/{name}.dtbo")).exists() {
                self.write(&format!("proc/device-tree/bramble-overlays/{name}"), "");
            }
        }
        self.hardware().apply_at_boot().unwrap()
    }

    fn with_committed(settings: &str) -> Self {
        let card = Self::new(settings);
        assert!(card.boot().reboot_required);
        assert!(!card.boot().reboot_required);
        card.hardware().commit().unwrap();
        card
    }

    fn change(&self, assignments: &[&str]) -> anyhow::Result<HardwareStatus> {
        self.hardware().change_settings(&assignments.iter().map(ToString::to_string).collect::<Vec<_>>())
    }
}

fn states(status: &HardwareStatus) -> Vec<SettingState> {
    status.settings.iter().map(|setting| setting.state).collect()
}

#[test]
fn card_without_settings_is_not_written() {
    let card = HardwareTestCard::new("hostname = 'Not valid'\n");
    assert_eq!(card.boot(), HardwareStatus::default());
    assert_eq!([card.read("boot/config.txt"), card.read("boot/slot-a/cmdline.txt")], [CONFIG_TXT, CMDLINE]);
    assert_eq!(fs::read_dir(card.path("boot")).unwrap().count(), 3);
}

#[test]
fn settings_are_tried_kept_and_removed() {
    let card = HardwareTestCard::new(SPI_AND_ARGUMENT);
    assert_eq!(states(&card.boot()), [SettingState::RebootRequired; 2]);
    assert!(card.read("boot/bramble-hardware.txt").contains("slot-a/cmdline.txt"));
    assert!(card.read("boot/config.txt").starts_with(CONFIG_TXT), "the letter of the slot does not move");
    assert!(!card.path("run/bramble-hardware-trial").exists());
    assert_eq!(states(&card.boot()), [SettingState::Active; 2]);
    assert!(card.path("run/bramble-hardware-trial").exists());
    card.hardware().commit().unwrap();
    assert!(!card.path("boot/bramble-hardware.txt").exists());
    for _ in 0..5 {
        let status = card.boot();
        assert!(!status.on_trial && !status.reboot_required && !status.has_problem(), "{status:?}");
    }
    card.write("boot/bramble.toml", "");
    assert!(card.boot().reboot_required);
    assert_eq!(card.boot(), HardwareStatus::default());
    assert_eq!(card.read("boot/slot-a/cmdline.txt"), CMDLINE);
    assert!(!card.read("boot/bramble-overlays.txt").contains("dtoverlay"));
}

#[test]
fn previous_settings_return_after_three_boots() {
    let card = HardwareTestCard::with_committed(SPI_AND_ARGUMENT);
    card.change(&["kernel_arguments=bad"]).unwrap();
    // The commit of the running system must not keep settings that have not booted.
    card.hardware().commit().unwrap();
    for _ in 0..3 {
        assert!(card.boot().on_trial && card.read("proc/cmdline").contains("bad"));
    }
    assert!(card.boot().reboot_required);
    let status = card.boot();
    assert!(!status.reboot_required && card.read("proc/cmdline").ends_with(" a=1\n"));
    assert_eq!(states(&status), [SettingState::Active, SettingState::Reverted]);
    assert!(card.read("boot/bramble-hardware.txt").contains("kernel_arguments=bad: turned off"));
    assert!(card.change(&[]).unwrap().reboot_required, "--retry starts a new trial");
}

#[test]
fn settings_that_the_user_removed_by_hand_are_not_written_again() {
    let card = HardwareTestCard::new(SPI_AND_ARGUMENT);
    card.boot();
    fs::remove_file(card.path("boot/bramble-overlays.txt")).unwrap();
    card.write("boot/slot-a/cmdline.txt", CMDLINE);
    let status = card.boot();
    assert!(!status.reboot_required);
    assert_eq!(states(&status), [SettingState::Reverted; 2]);
}

#[test]
fn interrupted_write_is_completed_at_the_next_boot() {
    let card = HardwareTestCard::new(SPI_AND_ARGUMENT);
    card.write("proc/cmdline", CMDLINE);
    // The file is in the way of the directory for the overlays.
    card.write("boot/overlays", "");
    card.hardware().apply_at_boot().unwrap_err();
    fs::remove_file(card.path("boot/overlays")).unwrap();
    assert!(card.boot().reboot_required);
    assert_eq!(states(&card.boot()), [SettingState::Active; 2]);
}

#[test]
fn other_slot_gets_the_settings_and_its_own_overlays_are_used() {
    let card = HardwareTestCard::with_committed(SPI_AND_ARGUMENT);
    card.write("boot/slot-b/cmdline.txt", "new bramble.slot=b\n");
    card.write("boot/slot-b/overlays/bramble-spi.dtbo", "new");
    boot_slots::card::set_configured_slot(&card.path("boot"), Slot::B).unwrap();
    assert!(card.boot().reboot_required);
    assert_eq!(card.read("boot/slot-b/cmdline.txt"), "new bramble.slot=b bramble.hardware a=1\n");
    assert_eq!(card.read("boot/overlays/bramble-spi.dtbo"), "new");
    assert_eq!(states(&card.boot()), [SettingState::Active; 2]);
}

#[test]
fn unsupported_devices_are_reported() {
    let card = HardwareTestCard::with_committed("[hardware]\npoe_fan = true\nspi = true\nuarts = [5]\n");
    let expected = [SettingState::Unsupported, SettingState::Active, SettingState::Unsupported];
    assert_eq!(states(&card.boot()), expected);
    assert!(card.read("boot/bramble-hardware.txt").contains("poe_fan: not supported"));
    let error = card.change(&["rtc=ds1307"]).unwrap_err().to_string();
    assert!(error.starts_with("rtc=ds1307: not supported"), "{error}");
    card.write("proc/device-tree/compatible", "raspberrypi,3-model-b-plus\0");
    assert_eq!(states(&card.boot())[0], SettingState::RebootRequired);
}

#[test]
fn settings_that_did_not_reach_the_kernel_are_reported() {
    let card = HardwareTestCard::with_committed(SPI_AND_ARGUMENT);
    fs::remove_dir_all(card.path("proc/device-tree/bramble-overlays")).unwrap();
    card.write("proc/cmdline", CMDLINE);
    assert_eq!(states(&card.hardware().status().unwrap()), [SettingState::IgnoredByFirmware; 2]);
}

#[test]
fn broken_or_missing_file_keeps_the_settings() {
    let card = HardwareTestCard::with_committed(SPI_AND_ARGUMENT);
    for text in [Some("[hardware]\nspi = 'yes'\n"), Some("[hardware\n"), None] {
        match text {
            Some(text) => card.write("boot/bramble.toml", text),
            None => fs::remove_file(card.path("boot/bramble.toml")).unwrap(),
        }
        let status = card.boot();
        assert!(status.problem.is_some() && !status.reboot_required, "{status:?}");
        assert!(card.read("boot/bramble-hardware.txt").contains("bramble.toml"));
    }
}

#[test]
fn command_edits_the_file_and_keeps_its_comments() {
    let text = "# Mine.\r\n#hostname = \"a\"\r\n";
    let card = HardwareTestCard::new(text);
    card.boot();
    card.change(&["spi=true", "rtc=ds3231", "kernel_arguments=a=1,2 b", "uarts=[]"]).unwrap();
    card.change(&["spi=false", "uarts="]).unwrap();
    let expected = "\n[hardware]\nspi = false\nrtc = \"ds3231\"\nkernel_arguments = [\"a=1,2\", \"b\"]\n";
    let expected = text.to_owned() + &expected.replace('\n', "\r\n");
    assert_eq!(card.read("boot/bramble.toml"), expected);
    for (assignment, problem) in [
        ("spi", "has no value"),
        ("spi=maybe", "must be true or false"),
        ("fan=true", "is not a valid key"),
        ("fan=", "no hardware.fan"),
        ("uarts=3,9", "from 2 to 5"),
        ("kernel_arguments=init=/bin/sh", "reserved"),
    ] {
        let error = card.change(&[assignment]).unwrap_err().to_string();
        assert!(error.contains(problem), "{assignment}: {error}");
    }
    card.write("boot/slot-a/cmdline.txt", &format!("{} {CMDLINE}", "x".repeat(470)));
    assert!(card.change(&["kernel_arguments=quiet"]).unwrap_err().to_string().contains("can have 512"));
    assert_eq!(card.read("boot/bramble.toml"), expected);
}
