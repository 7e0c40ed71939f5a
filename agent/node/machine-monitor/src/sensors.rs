//! Reads the sensors of the machine from `/sys` and `/proc`. Each function returns nothing if the machine or its
//! kernel does not provide the value.

use std::fs;
use std::path::Path;

use boot_slots::Slot;
use serde::{Deserialize, Serialize};
use sys::list_directory;

use crate::disks::{MountedDisk, list_mounted_disks};

/// An eMMC chip should be replaced from this part of its life time, in percent.
const WORN_PERCENT: u8 = 90;
/// The bits of the firmware's state of the power supply. Those above bit 15 mean that the alarm was active before.
const UNDER_VOLTAGE_BITS: u32 = 0b1;
const THROTTLING_BITS: u32 = 0b1110;

/// A problem that the firmware or the kernel reports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PowerAlarm {
    pub is_active: bool,
    /// Whether the problem has occurred since the boot or the start of the agent, also if it is over.
    pub has_occurred: bool,
}

/// The health of the disk with the agent's state: an SD card, an eMMC chip or another disk. Unknown values are
/// `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StorageHealth {
    /// Percent of the writes for which an eMMC chip is made, in steps of 10. Above 100, it can fail at any time.
    pub used_life_percent: Option<u8>,
    /// Whether an eMMC chip has used up most of the spare blocks that replace worn ones.
    pub are_spare_blocks_low: Option<bool>,
    /// Number of errors that ext4 has found since the last check of the file systems.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_system_errors: Option<u64>,
    /// Whether the agent cannot write its state. The kernel protects a file system in this way after an error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_read_only: Option<bool>,
    /// The file systems that have errors or refuse writes.
    pub faulty_disks: Vec<MountedDisk>,
}

impl StorageHealth {
    /// Whether an eMMC chip has nearly reached the end of its life time.
    pub fn is_worn_out(&self) -> bool {
        self.used_life_percent.is_some_and(|percent| percent >= WORN_PERCENT)
            || self.are_spare_blocks_low == Some(true)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PowerAlarms {
    pub(crate) under_voltage: Option<PowerAlarm>,
    pub(crate) throttling: Option<PowerAlarm>,
}

impl PowerAlarms {
    /// Adds that an alarm has occurred earlier.
    pub(crate) fn with_earlier(self, earlier: PowerAlarms) -> PowerAlarms {
        let combine = |alarm: Option<PowerAlarm>, earlier: Option<PowerAlarm>| {
            let had_occurred = earlier.is_some_and(|earlier| earlier.has_occurred);
            alarm.map(|alarm| PowerAlarm { has_occurred: alarm.has_occurred || had_occurred, ..alarm })
        };
        PowerAlarms {
            under_voltage: combine(self.under_voltage, earlier.under_voltage),
            throttling: combine(self.throttling, earlier.throttling),
        }
    }
}

/// Reads the alarms of a Raspberry Pi. `get_throttled` has all of them: Raspberry Pi's kernel has this file in the
/// driver of the firmware, and a card in its hardware monitor. Mainline's hardware monitor only reports a low voltage.
pub(crate) fn read_power_alarms(system_root: &Path) -> PowerAlarms {
    let drivers = list_directory(&system_root.join("sys/bus/platform/drivers/raspberrypi-firmware"));
    let monitors = list_directory(&system_root.join("sys/class/hwmon"));
    let voltage_monitor =
        monitors.iter().find(|monitor| read_text(&monitor.join("name")).as_deref() == Some("rpi_volt"));
    let firmware_state = drivers.iter().chain(voltage_monitor).find_map(|device| {
        let text = read_text(&device.join("get_throttled"))?;
        u32::from_str_radix(text.trim_start_matches("0x"), 16).ok()
    });
    if let Some(state) = firmware_state {
        let alarm = |bits: u32| PowerAlarm {
            is_active: state & bits != 0,
            has_occurred: (state | (state >> 16)) & bits != 0,
        };
        return PowerAlarms {
            under_voltage: Some(alarm(UNDER_VOLTAGE_BITS)),
            throttling: Some(alarm(THROTTLING_BITS)),
        };
    }
    let is_active = voltage_monitor
        .and_then(|monitor| read_text(&monitor.join("in0_lcrit_alarm")))
        .map(|alarm| alarm != "0");
    let under_voltage = is_active.map(|is_active| PowerAlarm { is_active, has_occurred: is_active });
    PowerAlarms { under_voltage, throttling: None }
}

/// Returns the model of the board, or the product name of a PC.
pub fn read_board_model(system_root: &Path) -> Option<String> {
    let files = ["proc/device-tree/model", "sys/class/dmi/id/product_name"];
    let model = files.iter().find_map(|file| read_text(&system_root.join(file)))?;
    // Texts of the device tree end with a zero byte.
    Some(model.trim_matches('\0').trim().to_owned()).filter(|model| !model.is_empty())
}

pub(crate) fn read_uptime_seconds(system_root: &Path) -> Option<u64> {
    read_text(&system_root.join("proc/uptime"))?.split('.').next()?.parse().ok()
}

/// Returns the letter of the slot that runs. `None` if the machine did not boot from a Bramble card.
pub(crate) fn read_boot_slot(system_root: &Path) -> Option<char> {
    Slot::from_cmdline(&read_text(&system_root.join("proc/cmdline"))?).map(Slot::letter)
}

/// Returns the highest temperature in degrees Celsius.
pub(crate) fn read_temperature(system_root: &Path) -> Option<f64> {
    let zones = list_directory(&system_root.join("sys/class/thermal"));
    let temperatures = zones.iter().filter_map(|zone| read_text(&zone.join("temp"))?.parse::<i32>().ok());
    // Sensors without a value report zero or less.
    let millidegrees = temperatures.filter(|temperature| *temperature > 0).max()?;
    Some(f64::from(millidegrees) / 1000.0)
}

fn is_faulty(disk: &MountedDisk) -> bool {
    disk.errors > 0 || disk.is_read_only
}

pub(crate) fn read_storage_health(system_root: &Path, data_dir: &Path) -> StorageHealth {
    let disks = list_directory(&system_root.join("sys/block"));
    let read_disk_values = |name: &str| {
        disks.iter().find_map(|disk| {
            let text = read_text(&disk.join("device").join(name))?;
            let values = text
                .split_whitespace()
                .map_while(|value| u8::from_str_radix(value.trim_start_matches("0x"), 16).ok());
            values.max()
        })
    };
    let file_systems = list_directory(&system_root.join("sys/fs/ext4"));
    let error_counts =
        file_systems.iter().filter_map(|fs| read_text(&fs.join("errors_count"))?.parse::<u64>().ok());
    let mounted_disks = list_mounted_disks(system_root, data_dir);
    StorageHealth {
        // 1 means up to 10 %, and 11 more than 100 %. 0 means that the chip does not report it.
        used_life_percent: read_disk_values("life_time")
            .filter(|level| *level > 0)
            .map(|level| level.saturating_mul(10)),
        // 1 means normal, 2 that 80 % are used, and 3 that 90 % are.
        are_spare_blocks_low: read_disk_values("pre_eol_info")
            .filter(|level| *level > 0)
            .map(|level| level > 1),
        file_system_errors: error_counts.reduce(u64::saturating_add),
        is_read_only: mounted_disks
            .iter()
            .flatten()
            .find(|disk| disk.has_data_directory)
            .map(|disk| disk.is_read_only),
        faulty_disks: mounted_disks.into_iter().flatten().filter(is_faulty).collect(),
    }
}

pub(crate) fn read_text(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a directory with files of `/proc` and `/sys`.
    fn system_with_files(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        root
    }

    #[test]
    fn board_and_temperature_are_read() {
        let root = system_with_files(&[
            ("proc/device-tree/model", "Raspberry Pi 4 Model B Rev 1.4\0"),
            ("sys/class/thermal/thermal_zone0/temp", "48686\n"),
            ("sys/class/thermal/thermal_zone1/temp", "-274000\n"),
            ("sys/class/thermal/cooling_device0/type", "cpu\n"),
        ]);
        assert_eq!(read_board_model(root.path()).as_deref(), Some("Raspberry Pi 4 Model B Rev 1.4"));
        assert_eq!(read_temperature(root.path()), Some(48.686));
    }

    #[test]
    fn alarms_of_the_firmware_are_read() {
        let file = "sys/bus/platform/drivers/raspberrypi-firmware/soc:firmware/get_throttled";
        let alarm = |is_active, has_occurred| Some(PowerAlarm { is_active, has_occurred });
        for (state, under_voltage, throttling) in [
            ("0\n", alarm(false, false), alarm(false, false)),
            ("50005\n", alarm(true, true), alarm(true, true)),
            ("0x10000\n", alarm(false, true), alarm(false, false)),
            ("80008\n", alarm(false, false), alarm(true, true)),
        ] {
            let alarms = read_power_alarms(system_with_files(&[(file, state)]).path());
            assert_eq!(alarms, PowerAlarms { under_voltage, throttling }, "{state}");
            let monitor = system_with_files(&[
                ("sys/class/hwmon/hwmon1/name", "rpi_volt\n"),
                ("sys/class/hwmon/hwmon1/get_throttled", state),
            ]);
            assert_eq!(read_power_alarms(monitor.path()), alarms, "{state}");
        }
    }

    #[test]
    fn alarm_of_the_hardware_monitor_is_remembered() {
        let read = |value: &str| {
            let root = system_with_files(&[
                ("sys/class/hwmon/hwmon0/name", "cpu_thermal\n"),
                ("sys/class/hwmon/hwmon1/name", "rpi_volt\n"),
                ("sys/class/hwmon/hwmon1/in0_lcrit_alarm", value),
            ]);
            read_power_alarms(root.path())
        };
        let first_alarms = read("1\n").with_earlier(PowerAlarms::default());
        assert_eq!(first_alarms.under_voltage, Some(PowerAlarm { is_active: true, has_occurred: true }));
        let later_alarms = read("0\n").with_earlier(first_alarms);
        assert_eq!(later_alarms.under_voltage, Some(PowerAlarm { is_active: false, has_occurred: true }));
        assert_eq!(later_alarms.throttling, None);
    }

    #[test]
    fn worn_storage_and_file_system_errors_are_reported() {
        let root = system_with_files(&[
            ("sys/block/mmcblk0/device/life_time", "0x02 0x0b\n"),
            ("sys/block/mmcblk0/device/pre_eol_info", "0x02\n"),
            ("sys/fs/ext4/mmcblk0p4/errors_count", "3\n"),
            ("proc/self/mountinfo", "1 0 179:4 / / rw - ext4 /dev/root rw,emergency_ro\n"),
            ("sys/fs/ext4/features/lazy_itable_init", "supported\n"),
        ]);
        let expected = StorageHealth {
            used_life_percent: Some(110),
            are_spare_blocks_low: Some(true),
            file_system_errors: Some(3),
            is_read_only: Some(true),
            faulty_disks: vec![MountedDisk {
                has_system: true,
                has_data_directory: true,
                is_read_only: true,
                ..MountedDisk::default()
            }],
        };
        assert_eq!(read_storage_health(root.path(), root.path()), expected);
        let missing = root.path().join("missing");
        assert_eq!(read_storage_health(&missing, &missing), StorageHealth::default());
    }
}
