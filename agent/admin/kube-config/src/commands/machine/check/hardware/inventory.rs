//! Describes the machine: board, software and devices, and what did not start. Serial numbers are not read.

use std::fs;
use std::path::Path;

use machine_monitor::MachineReport;
use serde::Serialize;

use super::link::describe_interface;
use super::read_attribute;
use crate::commands::machine::check::card::disk_of_directory;
use crate::host::programs::run_program;

/// Longer lists lose their middle, so that the report fits into a message and has the errors of the boot and the tests.
const MAX_VALUES: usize = 20;
const MAX_VALUE_CHARS: usize = 200;

/// One property of the machine. A list has one value for each entry.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct InventoryItem {
    pub(super) name: &'static str,
    pub(super) values: Vec<String>,
}

impl InventoryItem {
    /// `lines` has one entry in each line, or is `None` if it could not be read.
    fn new(name: &'static str, lines: Option<String>) -> Self {
        let Some(lines) = lines else { return Self { name, values: vec!["unknown".to_owned()] } };
        let entries = lines.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        let mut values: Vec<String> = entries.filter(|entry| !entry.is_empty()).collect();
        // Long entries are left out: a part of a secret would not be recognized.
        for value in values.iter_mut().filter(|value| value.chars().count() > MAX_VALUE_CHARS) {
            *value = "(too long)".to_owned();
        }
        if values.is_empty() {
            values.push("none".to_owned());
        } else if values.len() > MAX_VALUES {
            let middle = MAX_VALUES / 2..values.len() - MAX_VALUES / 2;
            let note = format!("({} more)", middle.len());
            values.drain(middle);
            values.insert(MAX_VALUES / 2, note);
        }
        Self { name, values }
    }
}

pub(super) async fn read_inventory(root: &Path, state_directory: &Path) -> Vec<InventoryItem> {
    let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
    let failed_units = run_program("systemctl list-units --failed --plain --no-legend --no-pager").await;
    let kernel_errors = run_program("dmesg --level=emerg,alert,crit,err").await;
    vec![
        InventoryItem::new("board", MachineReport::read(root, state_directory).board),
        InventoryItem::new("revision", read_board_revision(root)),
        InventoryItem::new("system", read_system_name(root)),
        InventoryItem::new("agent", Some(env!("CARGO_PKG_VERSION").to_owned())),
        InventoryItem::new("kernel", Some(kernel)),
        InventoryItem::new("disk", describe_disk(root, state_directory)),
        InventoryItem::new("interface", list_network_interfaces(root)),
        InventoryItem::new("USB device", list_usb_devices(root)),
        // These devices wait for the driver of a clock, regulator or pin.
        InventoryItem::new(
            "deferred",
            fs::read_to_string(root.join("sys/kernel/debug/devices_deferred")).ok(),
        ),
        InventoryItem::new("failed unit", failed_units.ok()),
        InventoryItem::new("kernel error", kernel_errors.ok()),
    ]
}

/// Returns the revision code of a Raspberry Pi, which tells its chip, memory and manufacturer.
fn read_board_revision(root: &Path) -> Option<String> {
    let bytes = fs::read(root.join("proc/device-tree/system/linux,revision")).ok()?;
    Some(format!("{:x}", u32::from_be_bytes(bytes.try_into().ok()?)))
}

fn read_system_name(root: &Path) -> Option<String> {
    let text = read_attribute(&root.join("etc/os-release"))?;
    let name = text.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="))?;
    Some(name.trim_matches('"').to_owned())
}

fn describe_disk(root: &Path, directory: &Path) -> Option<String> {
    let disk = disk_of_directory(root, directory)?;
    let read = |name: &str| read_attribute(&root.join("sys/block").join(&disk).join(name));
    let sectors: u64 = read("size")?.parse().ok()?;
    // SD cards have a name, other disks a model.
    let product = read("device/name").or_else(|| read("device/model")).unwrap_or_default();
    Some(format!("{disk} {} GB {product}", sectors * 512 / 1_000_000_000))
}

/// Returns one line for each interface that has hardware, so that a missing Wi-Fi chip shows.
fn list_network_interfaces(root: &Path) -> Option<String> {
    let entries = fs::read_dir(root.join("sys/class/net")).ok()?.flatten();
    let mut lines: Vec<String> = entries
        .filter(|entry| entry.path().join("device").exists())
        .map(|entry| {
            let state = read_attribute(&entry.path().join("operstate")).unwrap_or_default();
            format!("{} {state}", describe_interface(root, &entry.file_name().to_string_lossy()))
        })
        .collect();
    lines.sort();
    Some(lines.join("\n"))
}

/// Returns one line for each device, without the root hubs.
fn list_usb_devices(root: &Path) -> Option<String> {
    let entries = fs::read_dir(root.join("sys/bus/usb/devices")).ok()?.flatten();
    let devices = entries.filter(|entry| !entry.file_name().to_string_lossy().starts_with("usb"));
    let mut lines: Vec<String> = devices
        .filter_map(|device| {
            let read = |name: &str| read_attribute(&device.path().join(name));
            Some(format!(
                "{}:{} {}",
                read("idVendor")?,
                read("idProduct")?,
                read("product").unwrap_or_default()
            ))
        })
        .collect();
    lines.sort();
    Some(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_limited_and_tell_empty_from_unknown() {
        let values = |lines: Option<String>| InventoryItem::new("unit", lines).values;
        assert_eq!(values(None), ["unknown"]);
        assert_eq!(values(Some("\n".to_owned())), ["none"]);
        assert_eq!(values(Some(format!("a \t b\n{}", "x".repeat(201)))), ["a b", "(too long)"]);
        let shortened = values(Some(format!("first\n{}last", "error\n".repeat(23))));
        assert_eq!([&shortened[0], &shortened[10], &shortened[20]], ["first", "(5 more)", "last"]);
    }

    #[test]
    fn revision_and_devices_are_read() {
        let root = tempfile::tempdir().unwrap();
        let files: [(&str, &[u8]); 10] = [
            ("sys/class/net/wlan0/device/vendor", b"0x02d0\n"),
            ("sys/class/net/wlan0/operstate", b"down\n"),
            ("sys/class/net/bramble0/operstate", b"up\n"),
            ("proc/device-tree/system/linux,revision", &[0, 0xc0, 0x31, 0x14]),
            ("sys/bus/usb/devices/usb1/idVendor", b"1d6b\n"),
            ("sys/bus/usb/devices/usb1/idProduct", b"0002\n"),
            ("sys/bus/usb/devices/1-1/idVendor", b"0403\n"),
            ("sys/bus/usb/devices/1-1/idProduct", b"6001\n"),
            ("sys/bus/usb/devices/1-1/product", b"FT232R\n"),
            ("sys/bus/usb/devices/1-1:1.0/bInterfaceClass", b"ff\n"),
        ];
        for (name, bytes) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        assert_eq!(read_board_revision(root.path()).as_deref(), Some("c03114"));
        assert_eq!(list_network_interfaces(root.path()).as_deref(), Some("wlan0 down"));
        assert_eq!(list_usb_devices(root.path()).as_deref(), Some("0403:6001 FT232R"));
    }
}
