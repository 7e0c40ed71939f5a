//! `builtin_devices` and `[devices.NAME]` of the agent's configuration.

use std::collections::BTreeMap;

use resources::validation::names::validate_dns_label;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BuiltinDeviceKind {
    Serial,
    Camera,
    Gpio,
    I2c,
    Spi,
}

impl BuiltinDeviceKind {
    pub const ALL: [Self; 5] = [Self::Serial, Self::Camera, Self::Gpio, Self::I2c, Self::Spi];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Serial => "serial",
            Self::Camera => "camera",
            Self::Gpio => "gpio",
            Self::I2c => "i2c",
            Self::Spi => "spi",
        }
    }
}

/// The USB devices that a user has given a name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NamedDevice {
    /// `VENDOR:PRODUCT`, as `lsusb` prints it.
    pub usb_id: String,
    /// Tells devices apart that have the same ID.
    pub serial: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum DeviceSettingsError {
    #[error("{0:?} is not a valid name of a device: use at most 63 lowercase letters, digits and hyphens")]
    InvalidName(String),
    #[error("{0:?} is the name of a built-in resource: choose another one")]
    ReservedName(String),
    #[error(
        "usb_id of the device {name} is {id:?}, but must be an ID as lsusb prints it, such as \"10c4:ea60\""
    )]
    InvalidUsbId { name: String, id: String },
    #[error("the devices {0} and {1} have the same usb_id: tell them apart with `serial`")]
    Ambiguous(String, String),
}

/// Valid settings. By default, no device is a resource.
#[derive(Clone, Debug, Default)]
pub struct DeviceSettings {
    pub(crate) kinds: Vec<BuiltinDeviceKind>,
    named_devices: BTreeMap<String, NamedDevice>,
}

impl DeviceSettings {
    pub fn new(
        kinds: &[BuiltinDeviceKind],
        devices: &BTreeMap<String, NamedDevice>,
    ) -> Result<Self, DeviceSettingsError> {
        let mut named_devices: BTreeMap<String, NamedDevice> = BTreeMap::new();
        for (name, device) in devices {
            if !validate_dns_label(name).is_empty() {
                return Err(DeviceSettingsError::InvalidName(name.clone()));
            }
            if BuiltinDeviceKind::ALL.iter().any(|kind| kind.name() == name) {
                return Err(DeviceSettingsError::ReservedName(name.clone()));
            }
            let usb_id = device.usb_id.trim().to_ascii_lowercase();
            let is_number = |text: &str| text.len() == 4 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            if !usb_id
                .split_once(':')
                .is_some_and(|(vendor, product)| is_number(vendor) && is_number(product))
            {
                return Err(DeviceSettingsError::InvalidUsbId {
                    name: name.clone(),
                    id: device.usb_id.clone(),
                });
            }
            let twin = named_devices
                .iter()
                .find(|(_, other)| other.usb_id == usb_id && other.serial == device.serial);
            if let Some((other_name, _)) = twin {
                return Err(DeviceSettingsError::Ambiguous(other_name.clone(), name.clone()));
            }
            named_devices.insert(name.clone(), NamedDevice { usb_id, serial: device.serial.clone() });
        }
        Ok(Self { kinds: kinds.to_vec(), named_devices })
    }

    /// A name with a serial number takes precedence over one without.
    pub(crate) fn find_name(&self, usb_id: &str, serial: Option<&str>) -> Option<&str> {
        let find = |serial: Option<&str>| {
            self.named_devices
                .iter()
                .find(|(_, device)| device.usb_id == usb_id && device.serial.as_deref() == serial)
        };
        find(serial).or_else(|| find(None)).map(|(name, _)| name.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named() {
        for (text, expected) in [
            ("Stick.usb_id = '10c4:ea60'", "not a valid name"),
            ("camera.usb_id = '10c4:ea60'", "built-in"),
            ("stick.usb_id = '10c4'", "as lsusb prints it"),
            ("stick.serial = '1'", "as lsusb prints it"),
            ("a.usb_id = '10c4:ea60'\nb.usb_id = '10C4:EA60'", "tell them apart"),
        ] {
            let error = DeviceSettings::new(&[], &toml::from_str(text).unwrap()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
