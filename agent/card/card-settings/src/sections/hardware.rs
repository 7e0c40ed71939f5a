//! `[hardware]`: devices on the 40-pin header, and arguments for the kernel.
//!
//! The validation does not depend on the board. The node finds out which devices its board can have.

use std::fmt;

use crate::toml_reader::{Diagnostics, SettingValue, TableReader, reject_value};

/// The values of `rtc`. Each has an overlay.
const RTC_CHIPS: [&str; 5] = ["ds1307", "ds3231", "pcf85063", "pcf8523", "pcf8563"];
/// The UARTs that the BCM2711 has in addition to those of the console and of Bluetooth.
const FURTHER_UARTS: [u8; 4] = [2, 3, 4, 5];
/// With the arguments of the image, the command line has to fit into one sector of the card.
const MAX_KERNEL_ARGUMENTS_LENGTH: usize = 200;
/// Parameters that would keep the node from finding its system, or from undoing a change that failed.
const RESERVED_KERNEL_PARAMETERS: [&str; 9] =
    ["--", "init", "rdinit", "initrd", "noinitrd", "root", "panic", "emergency", "systemd.unit"];

/// The settings of `[hardware]`. What the file does not set is `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HardwareSettings {
    pub poe_fan: Option<bool>,
    pub spi: Option<bool>,
    pub one_wire: Option<bool>,
    pub uarts: Option<Vec<u8>>,
    /// The chip of a real-time clock. An empty text turns off the clock of the image's defaults.
    pub rtc: Option<String>,
    pub kernel_arguments: Option<Vec<String>>,
}

/// A device that needs a device tree overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HardwareDevice {
    PoeFan,
    Spi,
    OneWire,
    Uart(u8),
    /// A real-time clock with this chip.
    Rtc(String),
}

impl HardwareDevice {
    /// The name of the overlay, without `.dtbo`.
    #[must_use]
    pub fn overlay_name(&self) -> String {
        match self {
            Self::PoeFan => "bramble-poe-fan".to_owned(),
            Self::Spi => "bramble-spi".to_owned(),
            Self::OneWire => "bramble-one-wire".to_owned(),
            Self::Uart(number) => format!("bramble-uart{number}"),
            Self::Rtc(chip) => format!("bramble-rtc-{chip}"),
        }
    }

    /// The GPIO lines that the device uses exclusively.
    fn gpio_lines(&self) -> Vec<u8> {
        match self {
            // The firmware controls the fan by I2C on these lines.
            Self::PoeFan => vec![0, 1],
            Self::Spi => (7..=11).collect(),
            Self::OneWire => vec![4],
            Self::Uart(number) => {
                let transmit = number.saturating_sub(2).saturating_mul(4);
                vec![transmit, transmit.saturating_add(1)]
            }
            // A clock shares the I2C bus with other devices.
            Self::Rtc(_) => Vec::new(),
        }
    }
}

/// Formats the device as the setting that enables it.
impl fmt::Display for HardwareDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PoeFan => f.write_str("poe_fan"),
            Self::Spi => f.write_str("spi"),
            Self::OneWire => f.write_str("one_wire"),
            Self::Uart(number) => write!(f, "uarts={number}"),
            Self::Rtc(chip) => write!(f, "rtc={chip}"),
        }
    }
}

impl HardwareSettings {
    /// The devices that are enabled.
    #[must_use]
    pub fn devices(&self) -> Vec<HardwareDevice> {
        let switches = [
            (self.poe_fan, HardwareDevice::PoeFan),
            (self.spi, HardwareDevice::Spi),
            (self.one_wire, HardwareDevice::OneWire),
        ];
        let switches = switches.into_iter().filter(|(is_on, _)| *is_on == Some(true));
        let uarts = self.uarts.iter().flatten().map(|number| HardwareDevice::Uart(*number));
        let clock = self.rtc.clone().filter(|chip| !chip.is_empty()).map(HardwareDevice::Rtc);
        switches.map(|(_, device)| device).chain(uarts).chain(clock).collect()
    }

    /// Describes the first two devices that need the same pin, if there are any.
    #[must_use]
    pub fn find_pin_conflict(&self) -> Option<String> {
        let devices = self.devices();
        devices.iter().enumerate().find_map(|(index, device)| {
            devices[..index].iter().find_map(|other| {
                let line = device.gpio_lines().into_iter().find(|line| other.gpio_lines().contains(line))?;
                Some(format!("{other} and {device} both need GPIO {line}: turn off one of them"))
            })
        })
    }

    /// Fills in `defaults` for what is not set.
    #[must_use]
    pub fn with_defaults(self, defaults: Self) -> Self {
        Self {
            poe_fan: self.poe_fan.or(defaults.poe_fan),
            spi: self.spi.or(defaults.spi),
            one_wire: self.one_wire.or(defaults.one_wire),
            uarts: self.uarts.or(defaults.uarts),
            rtc: self.rtc.or(defaults.rtc),
            kernel_arguments: self.kernel_arguments.or(defaults.kernel_arguments),
        }
    }
}

pub fn read_hardware(diagnostics: &mut Diagnostics<'_>, mut table: TableReader<'_, '_>) -> HardwareSettings {
    let [poe_fan, spi, one_wire] = ["poe_fan", "spi", "one_wire"]
        .map(|key| table.read_bool(diagnostics, key).map(|setting| setting.value));
    let uarts = table.read_integers(diagnostics, "uarts");
    let rtc = table.read_string(diagnostics, "rtc").and_then(|chip| read_rtc(diagnostics, &chip));
    let arguments = table.read_strings(diagnostics, "kernel_arguments");
    let settings = HardwareSettings {
        poe_fan,
        spi,
        one_wire,
        uarts: uarts.as_ref().and_then(|uarts| read_uarts(diagnostics, uarts)),
        rtc,
        kernel_arguments: table
            .has_key("kernel_arguments")
            .then(|| read_kernel_arguments(diagnostics, &arguments)),
    };
    // Only a UART can overlap with another device.
    if let (Some(uarts), Some(conflict)) = (&uarts, settings.find_pin_conflict()) {
        diagnostics.report(uarts, conflict);
    }
    table.report_unknown_keys(diagnostics);
    settings
}

fn read_uarts(diagnostics: &mut Diagnostics<'_>, uarts: &SettingValue<Vec<i64>>) -> Option<Vec<u8>> {
    if !uarts.value.iter().all(|number| FURTHER_UARTS.map(i64::from).contains(number)) {
        return reject_value(diagnostics, uarts, "must have numbers from 2 to 5, as in [3, 5]");
    }
    Some(FURTHER_UARTS.into_iter().filter(|number| uarts.value.contains(&i64::from(*number))).collect())
}

fn read_rtc(diagnostics: &mut Diagnostics<'_>, chip: &SettingValue<String>) -> Option<String> {
    // The name is printed on the chip in capital letters.
    let name = chip.value.to_ascii_lowercase();
    if !name.is_empty() && !RTC_CHIPS.contains(&name.as_str()) {
        return reject_value(diagnostics, chip, format!("must be one of {}", RTC_CHIPS.join(", ")));
    }
    Some(name)
}

/// A text can have several arguments, separated by spaces.
fn read_kernel_arguments(diagnostics: &mut Diagnostics<'_>, texts: &[SettingValue<String>]) -> Vec<String> {
    let mut arguments = Vec::new();
    for text in texts {
        for argument in text.value.split(' ').filter(|argument| !argument.is_empty()) {
            let name = argument.split('=').next().unwrap_or_default();
            if !argument.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"') {
                diagnostics
                    .report(text, format!("{argument:?} must have only plain characters and no quotes"));
            } else if RESERVED_KERNEL_PARAMETERS.contains(&name) || name.starts_with("bramble.") {
                diagnostics
                    .report(text, format!("{name} is reserved, because the node could not boot or recover"));
            } else {
                arguments.push(argument.to_owned());
            }
        }
    }
    if let Some(last) = texts.last().filter(|_| arguments.join(" ").len() > MAX_KERNEL_ARGUMENTS_LENGTH) {
        diagnostics
            .report(last, format!("must have at most {MAX_KERNEL_ARGUMENTS_LENGTH} characters in all"));
    }
    arguments
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn parse_hardware(lines: &str) -> (HardwareSettings, Vec<String>) {
        let parsed = crate::parse_settings(&format!("[hardware]\n{lines}\n"), &|_| true);
        (parsed.settings.hardware, parsed.problems.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn settings_select_overlays_and_arguments() {
        let (settings, problems) = parse_hardware(
            "poe_fan = true\nspi = false\nuarts = [5, 3, 5]\nrtc = 'DS3231'\nkernel_arguments = ['a=1  b', 'c']",
        );
        assert_eq!(problems, [""; 0]);
        let overlays: Vec<String> = settings.devices().iter().map(HardwareDevice::overlay_name).collect();
        assert_eq!(overlays, ["bramble-poe-fan", "bramble-uart3", "bramble-uart5", "bramble-rtc-ds3231"]);
        assert_eq!(settings.kernel_arguments.unwrap(), ["a=1", "b", "c"]);
    }

    #[test]
    fn mistakes_are_reported() {
        let long_arguments = format!("kernel_arguments = '{}'", "x ".repeat(101));
        for (lines, expected) in [
            ("uarts = [1]", "hardware.uarts: must have numbers from 2 to 5"),
            ("uarts = ['3']", "must be a list of numbers"),
            ("uarts = 3\none_wire = true", "one_wire and uarts=3 both need GPIO 4"),
            ("uarts = [4]\nspi = true", "GPIO 8"),
            ("uarts = [2]\npoe_fan = true", "GPIO 0"),
            ("rtc = '../x'", "must be one of ds1307"),
            ("kernel_arguments = [\"a\\nb\"]", "only plain characters"),
            ("kernel_arguments = ['a=\"b']", "only plain characters"),
            ("kernel_arguments = 'quiet init=/bin/sh'", "init is reserved"),
            ("kernel_arguments = 'bramble.slot=b'", "bramble.slot is reserved"),
            (long_arguments.as_str(), "at most 200"),
            ("i2c = true", "is not a valid key"),
        ] {
            let (_, problems) = parse_hardware(lines);
            assert!(problems.len() == 1 && problems[0].contains(expected), "{lines}: {problems:?}");
        }
    }

    #[test]
    fn file_can_turn_off_the_defaults() {
        let (defaults, _) =
            parse_hardware("spi = true\npoe_fan = true\nuarts = 5\nrtc = 'ds1307'\nkernel_arguments = 'a'");
        let (settings, _) = parse_hardware("spi = false\nuarts = []\nrtc = ''\nkernel_arguments = []");
        let settings = settings.with_defaults(defaults);
        assert_eq!(settings.devices(), [HardwareDevice::PoeFan]);
        assert_eq!(settings.kernel_arguments, Some(Vec::new()));
    }

    /// The node looks for the property to find out whether the firmware applied an overlay.
    #[test]
    fn each_device_has_an_overlay_that_names_itself() {
        let recipes = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../../image-builder/layers/bramble/recipes/overlays");
        let read = |path: &str| std::fs::read_to_string(recipes.join(path)).unwrap();
        let recipe_text = ["header.toml", "arm64.toml", "poe.toml", "pi-4.toml"].map(read).concat();
        let devices = [HardwareDevice::PoeFan, HardwareDevice::Spi, HardwareDevice::OneWire]
            .into_iter()
            .chain(FURTHER_UARTS.map(HardwareDevice::Uart))
            .chain(RTC_CHIPS.map(|chip| HardwareDevice::Rtc(chip.to_owned())));
        for name in devices.map(|device| device.overlay_name()) {
            let source = format!("{}.dts", name.strip_prefix("bramble-").unwrap());
            assert!(recipe_text.contains(&format!("name = \"{name}\"\nsource = \"{source}\"")), "{name}");
            assert!(
                read(&format!("files/{source}")).contains(&format!("bramble-overlays {{ {name}; }}")),
                "{name}"
            );
        }
    }
}
