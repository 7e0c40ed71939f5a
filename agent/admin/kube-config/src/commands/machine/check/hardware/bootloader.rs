//! Compares the date of the bootloader in the EEPROM of a Pi 4 or 5 with the dates of known faults.

use std::fs;
use std::path::Path;

use jiff::Timestamp;
use jiff::civil::{Date, date};
use jiff::tz::Offset;

use crate::commands::machine::check::CheckResult;

const NAME: &str = "bootloader";
const PI_4_CHIP: &str = "brcm,bcm2711";
const PI_5_CHIP: &str = "brcm,bcm2712";
const CHIPS_WITHOUT_EEPROM: [&str; 2] = ["brcm,bcm2836", "brcm,bcm2837"];
const REMEDY: &str = "write the bootloader image of Raspberry Pi Imager to a spare card and start the board from it \
                      once, or run `rpi-eeprom-update -a` on Raspberry Pi OS";

/// A fault in the release notes of Raspberry Pi's rpi-eeprom.
struct BootloaderFault {
    chip: &'static str,
    fixed_on: Date,
    /// Continues the sentence "Versions before DATE".
    effect: &'static str,
}

/// The faults of a chip are in the order of their dates. Only the first fault of a bootloader is reported.
const KNOWN_FAULTS: [BootloaderFault; 3] = [
    BootloaderFault {
        chip: PI_4_CHIP,
        fixed_on: date(2020, 10, 28),
        effect: "cannot roll back an update whose kernel does not start",
    },
    BootloaderFault {
        chip: PI_5_CHIP,
        fixed_on: date(2025, 2, 11),
        effect: "damage the device tree, which can disable frequency scaling, voltage reports and the screen",
    },
    BootloaderFault {
        chip: PI_5_CHIP,
        fixed_on: date(2025, 6, 9),
        effect: "cannot load a kernel of 32 MB or more from NVMe",
    },
];

pub(super) fn check_bootloader(root: &Path) -> CheckResult {
    let device_tree = root.join("proc/device-tree");
    let compatible = fs::read_to_string(device_tree.join("compatible")).unwrap_or_default();
    let has_chip = |chip: &str| compatible.split('\0').any(|name| name == chip);
    if CHIPS_WITHOUT_EEPROM.into_iter().any(has_chip) {
        return CheckResult::ok(NAME, "this board loads it from the card");
    }
    let Some(built_on) = read_build_date(&device_tree) else {
        return CheckResult::unknown(NAME, "the firmware does not report its date");
    };
    match KNOWN_FAULTS.iter().find(|fault| has_chip(fault.chip) && built_on < fault.fixed_on) {
        Some(BootloaderFault { fixed_on, effect, .. }) => CheckResult::warning(
            NAME,
            format!("built on {built_on}; versions before {fixed_on} {effect}"),
            REMEDY,
        ),
        None => CheckResult::ok(NAME, format!("built on {built_on}")),
    }
}

/// Returns the date in UTC, by which releases are named.
fn read_build_date(device_tree: &Path) -> Option<Date> {
    let cell = fs::read(device_tree.join("chosen/bootloader/build-timestamp")).ok()?;
    let seconds = Some(u32::from_be_bytes(cell.try_into().ok()?)).filter(|seconds| *seconds != 0)?;
    Some(Offset::UTC.to_datetime(Timestamp::from_second(seconds.into()).ok()?).date())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    fn check_board(chip: &str, build_timestamp: &[u8]) -> CheckResult {
        let root = tempfile::tempdir().unwrap();
        let device_tree = root.path().join("proc/device-tree");
        fs::create_dir_all(device_tree.join("chosen/bootloader")).unwrap();
        fs::write(device_tree.join("compatible"), format!("raspberrypi,model\0{chip}\0")).unwrap();
        fs::write(device_tree.join("chosen/bootloader/build-timestamp"), build_timestamp).unwrap();
        check_bootloader(root.path())
    }

    /// The time stamps are those of published bootloaders.
    #[test]
    fn bootloaders_with_known_faults_of_their_chip_get_a_warning() {
        for (chip, seconds, status, message) in [
            (
                PI_5_CHIP,
                1_737_983_339_u32,
                CheckStatus::Warning,
                "built on 2025-01-27; versions before 2025-02-11",
            ),
            (
                PI_5_CHIP,
                1_739_293_519,
                CheckStatus::Warning,
                "built on 2025-02-11; versions before 2025-06-09",
            ),
            (PI_5_CHIP, 1_749_461_452, CheckStatus::Ok, "built on 2025-06-09"),
            (
                PI_4_CHIP,
                1_599_135_103,
                CheckStatus::Warning,
                "built on 2020-09-03; versions before 2020-10-28",
            ),
            (PI_4_CHIP, 1_603_906_360, CheckStatus::Ok, "built on 2020-10-28"),
        ] {
            let result = check_board(chip, &seconds.to_be_bytes());
            assert!(result.status == status && result.message.starts_with(message), "{result}");
        }
    }

    #[test]
    fn unreadable_date_is_unknown_unless_the_board_has_no_eeprom() {
        for build_timestamp in [&[][..], &[0; 4], &[1; 3]] {
            assert_eq!(check_board(PI_5_CHIP, build_timestamp).status, CheckStatus::Unknown);
        }
        assert_eq!(check_bootloader(tempfile::tempdir().unwrap().path()).status, CheckStatus::Unknown);
        assert_eq!(check_board("brcm,bcm2837", &[]).status, CheckStatus::Ok);
    }
}
