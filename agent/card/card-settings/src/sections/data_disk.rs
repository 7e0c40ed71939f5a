//! `[data_disk]`: a disk to which the first boot moves the node's data.

use serde::{Deserialize, Serialize};

use crate::toml_reader::{Diagnostics, TableReader, reject_value};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataDiskSettings {
    /// The path of the disk, such as `/dev/sda`.
    pub device: String,
    /// Allows formatting a disk that has other content.
    pub erase: bool,
}

pub fn read_data_disk(
    diagnostics: &mut Diagnostics<'_>,
    mut table: TableReader<'_, '_>,
) -> Option<DataDiskSettings> {
    let device = table.read_string(diagnostics, "device");
    let erase = table.read_bool(diagnostics, "erase").is_some_and(|setting| setting.value);
    if !table.has_key("device") {
        table.report_missing_key(diagnostics, "device", "is missing: name the disk, as in \"/dev/sda\"");
    }
    table.report_unknown_keys(diagnostics);
    let device = device?;
    if !device.value.starts_with("/dev/") {
        return reject_value(diagnostics, &device, "must be the path of a disk, such as \"/dev/sda\"");
    }
    Some(DataDiskSettings { device: device.value, erase })
}
