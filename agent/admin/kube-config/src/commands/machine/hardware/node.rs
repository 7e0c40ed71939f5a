//! Brings the boot partition in line with `[hardware]`, and stores the state of a trial.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use boot_slots::{ADDED_ARGUMENTS_MARKER, Slot, added_kernel_arguments};
use card_settings::{HardwareDevice, HardwareSettings};
use serde::de::DeserializeOwned;

use super::boot_files::{OVERLAY_LIST_FILE, SlotBootFiles};
use super::edit::assign_keys;
use super::status::{HardwareStatus, SettingState, SettingStatus};
use super::trial::{BootOptions, HardwareState};
use crate::commands::machine::first_boot::{SETTINGS_FILE, read_hardware_settings, read_settings_file};
use crate::host::boot_partition::{with_writable_boot, write_report};
use crate::host::files::{STATE_DIRECTORY, replace_file};

/// The file on the boot partition that describes problems and trials.
const REPORT_FILE: &str = "bramble-hardware.txt";
const STATE_FILE: &str = "hardware.json";
/// The options that the card had when the running system booted.
const BOOTED_OPTIONS_FILE: &str = "run/bramble-hardware.json";
/// `bramble-hardware-commit.service` runs if this file exists.
const TRIAL_MARKER: &str = "run/bramble-hardware-trial";
/// Each overlay adds a property with its name to this node of the device tree.
const APPLIED_OVERLAYS_NODE: &str = "proc/device-tree/bramble-overlays";
/// The `compatible` values of the boards with pins for a PoE HAT. Their images also support other boards.
const POE_BOARDS: [&str; 3] =
    ["raspberrypi,3-model-b-plus", "raspberrypi,4-model-b", "raspberrypi,4-compute-module"];

/// The hardware settings of the running node. Only one process has them at a time.
#[derive(Debug)]
pub struct NodeHardware {
    root: PathBuf,
    files: SlotBootFiles,
    /// The command line of the running kernel.
    cmdline: String,
    state: HardwareState,
    saved_state: HardwareState,
    _lock: File,
}

impl NodeHardware {
    pub fn open(boot: &Path, root: &Path) -> Result<Self> {
        let cmdline = fs::read_to_string(root.join("proc/cmdline")).context("reading /proc/cmdline")?;
        let slot = Slot::from_cmdline(&cmdline).context(
            "this system was not booted from a Bramble card; on Raspberry Pi OS, edit /boot/firmware/config.txt",
        )?;
        let directory = root.join(STATE_DIRECTORY);
        let lock = fs::create_dir_all(&directory)
            .and_then(|()| File::open(&directory))
            .and_then(|file| file.lock().map(|()| file))
            .with_context(|| format!("locking {}", directory.display()))?;
        // If the state file is missing or damaged, the settings get a new trial.
        let state: HardwareState = read_json(&directory.join(STATE_FILE))?.unwrap_or_default();
        let files = SlotBootFiles { boot: boot.to_owned(), slot };
        Ok(Self { root: root.to_owned(), files, cmdline, saved_state: state.clone(), state, _lock: lock })
    }

    /// Counts this boot, and applies changes of `bramble.toml` to the next one.
    pub fn apply_at_boot(&mut self) -> Result<HardwareStatus> {
        let path = self.root.join(BOOTED_OPTIONS_FILE);
        let booted = self.booted_options()?;
        if !path.exists() {
            replace_file(&path, &serde_json::to_vec(&booted)?, 0o600)?;
            self.state.count_boot(&booted, self.files.slot);
        }
        let status = self.apply_settings_file()?;
        if self.state.is_on_trial(&booted) {
            replace_file(&self.root.join(TRIAL_MARKER), b"", 0o600)?;
        }
        Ok(status)
    }

    /// Changes keys in `bramble.toml`, and applies the file to the next boot, even if its settings failed before.
    pub fn change_settings(&mut self, assignments: &[String]) -> Result<HardwareStatus> {
        let text = self.read_settings_text()?;
        let new_text = if assignments.is_empty() { text.clone() } else { assign_keys(&text, assignments)? };
        let old_devices = self.parse_settings(&text).map(|settings| settings.devices()).unwrap_or_default();
        let mut new_devices = self.parse_settings(&new_text)?.devices().into_iter();
        if let Some(device) =
            new_devices.find(|device| !old_devices.contains(device) && !self.supports(device))
        {
            bail!("{device}: {}; nothing was changed", SettingState::Unsupported);
        }
        if new_text != text {
            self.write_settings_text(&new_text)?;
        }
        self.state.forget_failure();
        self.apply_settings_file()
    }

    /// Keeps the options of this boot.
    pub fn commit(&mut self) -> Result<()> {
        let booted = self.booted_options()?;
        self.state.commit(&booted);
        self.save_state()?;
        self.write_report(&self.status()?)
    }

    pub fn status(&self) -> Result<HardwareStatus> {
        let booted = self.booted_options()?;
        let mut status = HardwareStatus {
            on_trial: self.state.has_trial(),
            reboot_required: *self.state.next_options() != booted,
            ..HardwareStatus::default()
        };
        match self.read_settings() {
            Ok(settings) => status.settings = self.describe_settings(&settings, &booted),
            Err(error) => status.problem = Some(format!("{error:#}")),
        }
        Ok(status)
    }

    /// The order of the writes makes a power cut harmless: a trial is recorded before its options are on the card.
    fn apply_settings_file(&mut self) -> Result<HardwareStatus> {
        // With mistakes in the file, the earlier options stay. The status has the problem.
        if let Ok(settings) = self.read_settings() {
            let options = self.supported_options(&settings);
            self.state.request(options);
        }
        self.save_state()?;
        let status = self.status()?;
        self.files.write_options(self.state.next_options())?;
        self.state.record_written(self.files.slot);
        self.save_state()?;
        self.write_report(&status)?;
        Ok(status)
    }

    fn describe_settings(&self, settings: &HardwareSettings, booted: &BootOptions) -> Vec<SettingStatus> {
        let has_failed = self.state.has_failed(&self.supported_options(settings));
        let next_options = self.state.next_options();
        let state_of = |name: &String, list: fn(&BootOptions) -> &[String], has_reached_kernel: bool| {
            if has_failed && !list(next_options).contains(name) {
                SettingState::Reverted
            } else if !list(booted).contains(name) {
                SettingState::RebootRequired
            } else if has_reached_kernel {
                SettingState::Active
            } else {
                SettingState::IgnoredByFirmware
            }
        };
        let devices = settings.devices().into_iter().map(|device| {
            let name = device.overlay_name();
            let is_applied = self.root.join(APPLIED_OVERLAYS_NODE).join(&name).exists();
            let state = if self.supports(&device) {
                state_of(&name, |options| &options.overlays, is_applied)
            } else {
                SettingState::Unsupported
            };
            SettingStatus { setting: device.to_string(), state }
        });
        let running_arguments = added_kernel_arguments(&self.cmdline);
        let arguments = settings.kernel_arguments.iter().flatten().map(|argument| SettingStatus {
            setting: format!("kernel_arguments={argument}"),
            state: state_of(
                argument,
                |options| &options.kernel_arguments,
                running_arguments.contains(argument),
            ),
        });
        devices.chain(arguments).collect()
    }

    fn supports(&self, device: &HardwareDevice) -> bool {
        let has_poe_pins = || {
            let compatible =
                fs::read_to_string(self.root.join("proc/device-tree/compatible")).unwrap_or_default();
            compatible.split('\0').any(|name| POE_BOARDS.contains(&name))
        };
        self.files.has_overlay(&device.overlay_name())
            && (*device != HardwareDevice::PoeFan || has_poe_pins())
    }

    fn supported_options(&self, settings: &HardwareSettings) -> BootOptions {
        let devices = settings.devices().into_iter().filter(|device| self.supports(device));
        BootOptions {
            overlays: devices.map(|device| device.overlay_name()).collect(),
            kernel_arguments: settings.kernel_arguments.clone().unwrap_or_default(),
        }
    }

    fn booted_options(&self) -> Result<BootOptions> {
        read_json(&self.root.join(BOOTED_OPTIONS_FILE))?.map_or_else(|| self.files.read_options(), Ok)
    }

    fn read_settings(&self) -> Result<HardwareSettings> {
        self.parse_settings(&self.read_settings_text()?)
    }

    fn parse_settings(&self, text: &str) -> Result<HardwareSettings> {
        let settings = read_hardware_settings(text, &self.root)?;
        self.files.check_kernel_arguments(settings.kernel_arguments.as_deref().unwrap_or_default())?;
        Ok(settings)
    }

    /// A lost file must not turn off a fan. It counts as empty only if no options are in use.
    fn read_settings_text(&self) -> Result<String> {
        let text = read_settings_file(&self.files.boot)?;
        ensure!(
            text.is_some() || *self.state.next_options() == BootOptions::default(),
            "{SETTINGS_FILE} is missing, so the earlier hardware settings stay"
        );
        Ok(text.unwrap_or_default())
    }

    /// Overwrites the file in place, so that no secret remains in free blocks.
    fn write_settings_text(&self, text: &str) -> Result<()> {
        let path = self.files.boot.join(SETTINGS_FILE);
        with_writable_boot(&self.files.boot, || {
            let file = fs::OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
            let old_length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
            let mut bytes = text.as_bytes().to_vec();
            bytes.resize(old_length.max(text.len()), b'\n');
            file.write_all_at(&bytes, 0)?;
            file.sync_all()?;
            file.set_len(text.len() as u64)?;
            file.sync_all()
        })
        .with_context(|| format!("changing {}", path.display()))
    }

    fn save_state(&mut self) -> Result<()> {
        if self.state != self.saved_state {
            let path = self.root.join(STATE_DIRECTORY).join(STATE_FILE);
            replace_file(&path, &serde_json::to_vec(&self.state)?, 0o600)?;
            self.saved_state = self.state.clone();
        }
        Ok(())
    }

    /// The report exists only while there is a problem or a trial.
    fn write_report(&self, status: &HardwareStatus) -> Result<()> {
        let mut lines = if status.has_problem() { status.lines() } else { Vec::new() };
        if status.on_trial {
            lines.push(format!(
                "New hardware settings are on trial. If the node no longer boots, undo them on another computer:\n\
                 1. Delete {OVERLAY_LIST_FILE}.\n\
                 2. In {}/cmdline.txt, delete {ADDED_ARGUMENTS_MARKER} and the rest of the line.\n\
                 3. Correct [hardware] in {SETTINGS_FILE}.",
                self.files.slot.boot_directory()
            ));
        }
        let text = (!lines.is_empty()).then(|| lines.join("\n") + "\n");
        write_report(&self.files.boot, REPORT_FILE, text.as_deref())
    }
}

/// Returns `None` if the file is missing or damaged.
fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let bytes = sys::ignore_missing(fs::read(path)).with_context(|| format!("reading {}", path.display()))?;
    Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
}
