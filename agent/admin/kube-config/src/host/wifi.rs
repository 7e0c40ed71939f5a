//! Reads and disables the power saving of Wi-Fi interfaces. In power-save mode a chip sometimes responds after seconds,
//! and a pause of about one second makes the cluster replace its leader.

use std::fs;
use std::path::Path;

use crate::host::programs::{ProgramError, run_program};

/// Only root has this directory in its `PATH`.
const IW_PROGRAM: &str = "/sbin/iw";

#[derive(Debug, thiserror::Error)]
pub(crate) enum PowerSavingError {
    #[error("{IW_PROGRAM} is missing: install the package iw")]
    MissingProgram,
    #[error(transparent)]
    Program(ProgramError),
    #[error("iw printed {0:?}")]
    UnknownOutput(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WifiInterface {
    pub(crate) name: String,
    pub(crate) is_connected: bool,
}

impl WifiInterface {
    /// Lists the Wi-Fi interfaces of the system at `root`, sorted by name.
    pub(crate) fn list(root: &Path) -> Vec<Self> {
        let entries = fs::read_dir(root.join("sys/class/net")).into_iter().flatten().flatten();
        let mut interfaces: Vec<Self> = entries
            .filter(|entry| entry.path().join("phy80211").exists())
            .map(|entry| Self {
                name: entry.file_name().to_string_lossy().into_owned(),
                is_connected: fs::read_to_string(entry.path().join("operstate"))
                    .is_ok_and(|state| matches!(state.trim(), "up" | "unknown")),
            })
            .collect();
        interfaces.sort_by(|a, b| a.name.cmp(&b.name));
        interfaces
    }

    pub(crate) async fn is_power_saving_on(&self) -> Result<bool, PowerSavingError> {
        parse_power_saving(&self.run_iw("get power_save").await?)
    }

    /// Takes effect immediately without interrupting the connection, and lasts until the next boot.
    pub(crate) async fn disable_power_saving(&self) -> Result<(), PowerSavingError> {
        self.run_iw("set power_save off").await.map(drop)
    }

    async fn run_iw(&self, arguments: &str) -> Result<String, PowerSavingError> {
        run_program(&format!("{IW_PROGRAM} dev {} {arguments}", self.name)).await.map_err(|error| match error
        {
            ProgramError::Start { error, .. } if error.kind() == std::io::ErrorKind::NotFound => {
                PowerSavingError::MissingProgram
            }
            error => PowerSavingError::Program(error),
        })
    }
}

fn parse_power_saving(output: &str) -> Result<bool, PowerSavingError> {
    match output.trim() {
        "Power save: on" => Ok(true),
        "Power save: off" => Ok(false),
        text => Err(PowerSavingError::UnknownOutput(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wifi_interfaces_are_listed() {
        let root = tempfile::tempdir().unwrap();
        for (name, entry, state) in
            [("eth0", "device", "up\n"), ("wlan1", "phy80211", "down\n"), ("wlan0", "phy80211", "up\n")]
        {
            let directory = root.path().join("sys/class/net").join(name);
            fs::create_dir_all(directory.join(entry)).unwrap();
            fs::write(directory.join("operstate"), state).unwrap();
        }
        let interface = |name: &str, is_connected| WifiInterface { name: name.to_owned(), is_connected };
        assert_eq!(WifiInterface::list(root.path()), [interface("wlan0", true), interface("wlan1", false)]);
    }

    #[test]
    fn unknown_output_does_not_count_as_off() {
        assert!(parse_power_saving("Power save: on\n").unwrap());
        assert!(!parse_power_saving("Power save: off\n").unwrap());
        assert!(parse_power_saving("").is_err());
    }
}
