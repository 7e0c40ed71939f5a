use std::fs;

use proptest::prelude::*;

use super::*;
use crate::card::{set_configured_slot, write_tryboot_txt};
use crate::{TrybootTarget, configured_slot};

/// `config.txt` of a Pi 3 card that was written without a block.
const CONFIG_WITHOUT_BLOCK: &str = "\
# Read by the Pi's firmware. The next line selects the slot to boot; updates change it.
os_prefix=slot-a/\nkernel=kernel\ninitramfs initramfs\narm_64bit=1\nenable_uart=1\nupstream_kernel=1\ndisable_splash=1\n";
const VERSION_1: &str = "kernel=kernel8.img\ninitramfs initramfs\narm_64bit=1\ngpu_mem=32\n";
const VERSION_2: &str = "kernel=kernel8.img\ninitramfs initramfs\ngpu_mem=48\n[pi4]\narm_boost=1\n";

fn settings(text: &str) -> SlotSettings {
    SlotSettings::parse(text).unwrap()
}

/// Returns the lines that have an effect, separated by `|`.
fn effective_lines(config: &str) -> String {
    let lines = config.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.collect::<Vec<_>>().join("|")
}

/// A directory with the files of a boot partition.
struct BootDirectory(tempfile::TempDir);

impl BootDirectory {
    fn new(config: &str, settings_of_slots: [Option<&str>; 2]) -> Self {
        let boot = Self(tempfile::tempdir().unwrap());
        fs::write(boot.0.path().join("config.txt"), config).unwrap();
        for (slot, text) in [Slot::A, Slot::B].into_iter().zip(settings_of_slots) {
            let directory = boot.0.path().join(slot.boot_directory());
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("cmdline.txt"), format!("bramble.slot={slot}\n")).unwrap();
            if let Some(text) = text {
                fs::write(directory.join(SLOT_SETTINGS_FILE), text).unwrap();
            }
        }
        boot
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    fn select(&self, slot: Slot) -> String {
        set_configured_slot(self.0.path(), slot).unwrap();
        effective_lines(&self.read("config.txt"))
    }
}

#[test]
fn selected_slot_brings_its_settings_and_the_user_overrides_them() {
    let config = settings(VERSION_1).to_block(Slot::A) + "gpu_mem=128\n";
    let boot = BootDirectory::new(&config, [Some(VERSION_1), Some(VERSION_2)]);
    assert_eq!(
        boot.select(Slot::B),
        "os_prefix=slot-b/|kernel=kernel8.img|initramfs initramfs|gpu_mem=48|[pi4]|arm_boost=1|[all]|gpu_mem=128"
    );
    boot.select(Slot::A);
    assert_eq!(boot.read("config.txt"), config);
    assert!(!boot.0.path().join("config.bak").exists(), "only the first sector changes");
}

#[test]
fn changes_in_the_block_move_below_it() {
    let config = settings(VERSION_1).to_block(Slot::A).replace("gpu_mem=32", "gpu_mem=128");
    let config = format!("\u{feff}{}", config.replace('\n', "\r\n"));
    let boot = BootDirectory::new(&config, [Some(VERSION_1), Some(VERSION_2)]);
    assert!(boot.select(Slot::B).ends_with("|gpu_mem=48|[pi4]|arm_boost=1|[all]|gpu_mem=128"));
    assert!(boot.read("config.txt").starts_with(HEADER));
}

#[test]
fn filters_that_the_user_adds_to_the_block_keep_their_extent() {
    let added_lines = "gpu_mem=32\n[pi5]\nx=1\n[all]\ny=1\n[pi3]\nz=1\n";
    let config = settings(VERSION_1).to_block(Slot::A).replace("gpu_mem=32\n", added_lines) + "below=1\n";
    let lines = BootDirectory::new(&config, [Some(VERSION_1), Some(VERSION_1)]).select(Slot::B);
    assert!(lines.ends_with("|gpu_mem=32|[pi5]|x=1|[all]|y=1|[pi3]|z=1|[all]|below=1"), "{lines}");
}

#[test]
fn lines_above_the_block_move_below_it() {
    let config = format!("\u{feff}above=1\n{}below=1", settings(VERSION_1).to_block(Slot::A));
    let boot = BootDirectory::new(&config.replace('\n', "\r\n"), [Some(VERSION_1), Some(VERSION_2)]);
    boot.select(Slot::B);
    assert_eq!(boot.read("config.txt"), settings(VERSION_2).to_block(Slot::B) + "above=1\r\nbelow=1");
}

#[test]
fn block_of_an_overwritten_system_is_replaced() {
    let boot = BootDirectory::new(&settings(VERSION_2).to_block(Slot::A), [None, Some(VERSION_1)]);
    assert_eq!(boot.select(Slot::B), effective_lines(&format!("os_prefix=slot-b/\n{VERSION_1}")));
}

#[test]
fn card_without_block_gets_one_and_falls_back_with_its_old_settings() {
    let config = CONFIG_WITHOUT_BLOCK.replace("enable_uart=1", "enable_uart=0")
        + "[pi3]\narm_64bit=1\n[all]\ninclude bramble-overlays.txt\n";
    let user_lines = "enable_uart=0|[pi3]|arm_64bit=1|[all]|include bramble-overlays.txt";
    let boot = BootDirectory::new(&config, [None, Some(VERSION_1)]);
    for _ in 0..2 {
        assert_eq!(
            boot.select(Slot::B),
            format!(
                "os_prefix=slot-b/|kernel=kernel8.img|initramfs initramfs|arm_64bit=1|gpu_mem=32|{user_lines}"
            )
        );
        assert_eq!(boot.read("config.txt").len(), SECTOR_SIZE);
        assert_eq!(
            boot.select(Slot::A),
            format!(
                "os_prefix=slot-a/|kernel=kernel|initramfs initramfs|arm_64bit=1|upstream_kernel=1|\
                 disable_splash=1|{user_lines}"
            )
        );
    }
}

#[test]
fn long_file_without_block_is_saved_before_its_lines_move() {
    let user_lines = "# A comment of the user.\n".repeat(30);
    let config = [CONFIG_WITHOUT_BLOCK, &user_lines].concat();
    let settings_text = [VERSION_1, &"dtoverlay=a-long-name\n".repeat(5)].concat();
    let boot = BootDirectory::new(&config, [None, Some(&settings_text)]);
    boot.select(Slot::B);
    assert_eq!(boot.read("config.txt"), settings(&settings_text).to_block(Slot::B) + &user_lines);
    assert_eq!(boot.read("config.bak"), config);
}

#[test]
fn slot_with_unusable_settings_is_selected_by_its_letter() {
    let config = settings(VERSION_1).to_block(Slot::A);
    for text in [String::new(), VERSION_2.repeat(10)] {
        let boot = BootDirectory::new(&config, [Some(VERSION_1), Some(&text)]);
        boot.select(Slot::B);
        assert_eq!(boot.read("config.txt"), config.replace("slot-a", "slot-b"));
    }
}

#[test]
fn tryboot_txt_has_the_settings_of_its_slot_until_a_slot_is_selected() {
    let config = settings(VERSION_1).to_block(Slot::A) + "[pi3]\nx=1";
    let boot = BootDirectory::new(&config, [Some(VERSION_1), Some(VERSION_2)]);
    write_tryboot_txt(boot.0.path(), TrybootTarget::Trial(Slot::B)).unwrap();
    let lines = effective_lines(&boot.read("tryboot.txt"));
    assert!(lines.starts_with("os_prefix=slot-b/|") && lines.contains("|gpu_mem=48|"), "{lines}");
    assert!(lines.ends_with("|[pi3]|x=1|[all]|kernel_watchdog_timeout=180"), "{lines}");
    write_tryboot_txt(boot.0.path(), TrybootTarget::Probe(Slot::A)).unwrap();
    let lines = effective_lines(&boot.read("tryboot.txt"));
    assert!(lines.starts_with("os_prefix=slot-a/|") && lines.ends_with("|cmdline=probe.txt"), "{lines}");
    assert_eq!(boot.read("slot-a/probe.txt"), "bramble.probe bramble.slot=a\n");
    assert_eq!(boot.read("config.txt"), config);
    boot.select(Slot::A);
    assert!(!boot.0.path().join("tryboot.txt").exists() && !boot.0.path().join("slot-a/probe.txt").exists());
}

#[test]
fn lines_that_do_not_fit_stay_outside_with_their_filter() {
    let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
    let short_lines = lines(VERSION_2);
    assert_eq!(SlotSettings::take_fitting(&short_lines), Some((settings(VERSION_2), &[][..])));
    let long_lines = lines(&[VERSION_2, &"x=1\n".repeat(200)].concat());
    let (fitting, other_lines) = SlotSettings::take_fitting(&long_lines).unwrap();
    assert_eq!((&fitting.0[..], other_lines), long_lines.split_at(3));
}

proptest! {
    /// A power cut leaves the old or the new file if they differ only in the first sector.
    #[test]
    fn new_block_changes_only_the_first_sector(
        new_lines in "([a-j]{1,9}=[0-9]\n){0,25}",
        user_lines in "((\\[pi3\\]|[ #k-z=]{0,40})\r?\n){0,40}[k-z]{0,3}",
    ) {
        let (old, new) = (settings(VERSION_1), settings(&format!("kernel=k\n{new_lines}")));
        let config = old.to_block(Slot::A) + &user_lines;
        let known_settings = [old.clone(), new.clone()];
        let updated = ConfigTxtParts::parse(config.as_bytes(), &known_settings).with_block(Slot::B, &new);
        prop_assert_eq!(configured_slot(&updated), Some(Slot::B));
        prop_assert_eq!(&updated[SECTOR_SIZE..], user_lines.as_bytes());
        let restored = ConfigTxtParts::parse(&updated, &known_settings).with_block(Slot::A, &old);
        prop_assert_eq!(restored, config.into_bytes());
    }
}
