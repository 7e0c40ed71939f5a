//! Finds devices in sysfs.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use sys::list_directory;

use super::settings::{BuiltinDeviceKind, DeviceSettings};
use crate::table::{DeviceMap, NodeDevice, UsbConnection};

/// How many containers can have a bus. The kernel lets them use different pins and addresses at the same time.
const BUS_SHARES: usize = 100;
/// The directories of sysfs that list the devices of each bus.
const BUS_DIRECTORIES: [(BuiltinDeviceKind, &[&str]); 3] = [
    (BuiltinDeviceKind::Gpio, &["bus/gpio/devices", "class/gpiomem", "class/bcm2835-gpiomem"]),
    (BuiltinDeviceKind::I2c, &["class/i2c-dev"]),
    (BuiltinDeviceKind::Spi, &["class/spidev"]),
];
const SERIAL_PREFIXES: [&str; 2] = ["ttyUSB", "ttyACM"];
const CAMERA_PREFIXES: [&str; 2] = ["video", "media"];
/// The first file of a USB device with one of these names is its main one.
const MAIN_FILE_PREFIXES: [&str; 5] = ["ttyUSB", "ttyACM", "video", "hidraw", "bus/usb/"];
/// The files of input devices are deepest, five levels below their USB device.
const MAX_DEPTH: usize = 6;

/// Returns the devices by the name of their resource, without its prefix. Blocks.
pub(crate) fn find_builtin_devices(
    sysfs: &Path,
    settings: &DeviceSettings,
    boot_id: &str,
) -> BTreeMap<String, DeviceMap> {
    let mut resources: BTreeMap<String, DeviceMap> = BTreeMap::new();
    let mut add_device = |resource: &str, id: String, connection: Option<UsbConnection>, names: &[String]| {
        if !names.is_empty() {
            let paths = names.iter().map(|name| Path::new("/dev").join(name)).collect();
            resources
                .entry(resource.to_owned())
                .or_default()
                .insert(id, NodeDevice { is_healthy: true, connection, paths });
        }
    };
    for device in
        list_directory(&sysfs.join("bus/usb/devices")).iter().filter_map(|path| UsbDevice::read(path))
    {
        let connection = Some(UsbConnection { boot_id: boot_id.to_owned(), address: device.address.clone() });
        if let Some(name) = settings.find_name(&device.usb_id, device.serial.as_deref()) {
            add_device(name, device.port.clone(), connection, &device.file_names);
            continue;
        }
        if settings.kinds.contains(&BuiltinDeviceKind::Serial) {
            for (index, name) in device.files_named(&SERIAL_PREFIXES).into_iter().enumerate() {
                add_device(
                    BuiltinDeviceKind::Serial.name(),
                    format!("{}/{index}", device.port),
                    connection.clone(),
                    &[name],
                );
            }
        }
        // Only a `video` file identifies a camera, because sound cards have a `media` file too.
        if settings.kinds.contains(&BuiltinDeviceKind::Camera)
            && !device.files_named(&CAMERA_PREFIXES[..1]).is_empty()
        {
            add_device(
                BuiltinDeviceKind::Camera.name(),
                device.port.clone(),
                connection,
                &device.files_named(&CAMERA_PREFIXES),
            );
        }
    }
    for (kind, directories) in BUS_DIRECTORIES.into_iter().filter(|(kind, _)| settings.kinds.contains(kind)) {
        let devices = directories.iter().flat_map(|directory| list_directory(&sysfs.join(directory)));
        let names: Vec<String> = devices.filter_map(|device| read_file_name(&device)).collect();
        (0..BUS_SHARES).for_each(|share| add_device(kind.name(), share.to_string(), None, &names));
    }
    resources
}

struct UsbDevice {
    /// Such as `1-1.2`. It is the same after a reboot.
    port: String,
    address: String,
    usb_id: String,
    serial: Option<String>,
    /// Its character devices, relative to `/dev`, the main one first.
    file_names: Vec<String>,
}

impl UsbDevice {
    /// Returns `None` for the interfaces of a device.
    fn read(directory: &Path) -> Option<Self> {
        let read = |name: &str| Some(fs::read_to_string(directory.join(name)).ok()?.trim().to_owned());
        let usb_id = format!("{}:{}", read("idVendor")?, read("idProduct")?);
        let mut file_names = Vec::new();
        collect_file_names(directory, MAX_DEPTH, &mut file_names);
        let rank = |name: &str| {
            MAIN_FILE_PREFIXES.iter().position(|prefix| name.starts_with(prefix)).unwrap_or(usize::MAX)
        };
        file_names.sort_by_key(|name| (rank(name), name.len(), name.clone()));
        let port = directory.file_name()?.to_str()?.to_owned();
        Some(Self { port, address: read("devnum")?, usb_id, serial: read("serial"), file_names })
    }

    fn files_named(&self, prefixes: &[&str]) -> Vec<String> {
        self.file_names
            .iter()
            .filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)))
            .cloned()
            .collect()
    }
}

/// Follows no links, and leaves out the devices that are plugged into a hub.
fn collect_file_names(directory: &Path, depth: usize, names: &mut Vec<String>) {
    names.extend(read_file_name(directory));
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        if entry.file_name() != "block" && !entry.path().join("idVendor").exists() {
            collect_file_names(&entry.path(), depth - 1, names);
        }
    }
}

fn read_file_name(directory: &Path) -> Option<String> {
    let uevent = fs::read_to_string(directory.join("uevent")).ok()?;
    uevent.lines().find_map(|line| line.strip_prefix("DEVNAME=")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    fn write_file(path: PathBuf, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{text}\n")).unwrap();
    }

    /// `files` are the paths of character devices below the device, whose last part is their name.
    fn add_usb_device(sysfs: &Path, path: &str, usb_id: &str, serial: &str, files: &[&str]) {
        let (directory, port) = (sysfs.join("devices").join(path), path.rsplit('/').next().unwrap());
        let uevent = format!("MAJOR=189\nDEVNAME=bus/usb/001/{port}");
        for (name, text) in [
            ("idVendor", &usb_id[..4]),
            ("idProduct", &usb_id[5..]),
            ("serial", serial),
            ("devnum", "5"),
            ("uevent", &uevent),
        ] {
            write_file(directory.join(name), text);
        }
        for file in files {
            write_file(
                directory.join(file).join("uevent"),
                &format!("DEVNAME={}", file.rsplit('/').next().unwrap()),
            );
        }
        fs::create_dir_all(sysfs.join("bus/usb/devices")).unwrap();
        std::os::unix::fs::symlink(directory, sysfs.join("bus/usb/devices").join(port)).unwrap();
    }

    #[test]
    fn each_device_belongs_to_one_resource() {
        let directory = tempfile::tempdir().unwrap();
        let sysfs = directory.path();
        add_usb_device(sysfs, "1-1", "0424:9514", "", &[]);
        add_usb_device(sysfs, "1-1/1-1.1", "10c4:ea60", "A", &["1-1.1:1.0/ttyUSB1/tty/ttyUSB1"]);
        add_usb_device(sysfs, "1-1/1-1.2", "10c4:ea60", "B", &["1-1.2:1.0/ttyUSB0/tty/ttyUSB0"]);
        add_usb_device(
            sysfs,
            "1-2",
            "046d:0825",
            "",
            &["i/video4linux/video10", "i/video4linux/video9", "i/media0", "j/sound/pcm"],
        );
        add_usb_device(sysfs, "1-3", "0781:5581", "", &["i/host0/block/sda"]);
        write_file(sysfs.join("class/i2c-dev/i2c-1/uevent"), "DEVNAME=i2c-1");
        write_file(sysfs.join("class/spidev/spidev0.0/uevent"), "DEVNAME=spidev0.0");
        let named = "zigbee = {usb_id = '10C4:EA60', serial = 'A'}\nhub.usb_id = '0424:9514'\ndisk.usb_id = '0781:5581'";
        let settings =
            DeviceSettings::new(&BuiltinDeviceKind::ALL[..4], &toml::from_str(named).unwrap()).unwrap();
        let resources = find_builtin_devices(sysfs, &settings, "boot");
        let summary = resources.iter().map(|(name, devices)| {
            let (id, device) = devices.first_key_value().unwrap();
            format!("{name} {} {id} {:?}", devices.len(), device.paths)
        });
        assert_eq!(
            summary.collect::<Vec<_>>(),
            [
                r#"camera 1 1-2 ["/dev/video9", "/dev/video10", "/dev/media0"]"#,
                r#"disk 1 1-3 ["/dev/bus/usb/001/1-3"]"#,
                r#"hub 1 1-1 ["/dev/bus/usb/001/1-1"]"#,
                r#"i2c 100 0 ["/dev/i2c-1"]"#,
                r#"serial 1 1-1.2/0 ["/dev/ttyUSB0"]"#,
                r#"zigbee 1 1-1.1 ["/dev/ttyUSB1", "/dev/bus/usb/001/1-1.1"]"#,
            ]
        );
    }
}
