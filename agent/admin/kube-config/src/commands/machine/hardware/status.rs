//! Describes the state of each hardware setting.

use std::fmt;

use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum SettingState {
    /// The running kernel has the overlay or the argument. The device itself may be missing.
    Active,
    RebootRequired,
    Unsupported,
    /// The trial of the settings failed.
    Reverted,
    /// The card had the setting at boot, but the kernel did not get it.
    IgnoredByFirmware,
}

impl fmt::Display for SettingState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::RebootRequired => "active after the next boot",
            Self::Unsupported => "not supported on this board with this kernel",
            Self::Reverted => {
                "turned off, because the node did not become healthy; `kube-config hardware --retry` tries again"
            }
            Self::IgnoredByFirmware => "not applied by the firmware; check config.txt",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SettingStatus {
    pub setting: String,
    pub state: SettingState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HardwareStatus {
    pub settings: Vec<SettingStatus>,
    /// True until the agent was healthy with new settings.
    pub on_trial: bool,
    pub reboot_required: bool,
    /// Why `bramble.toml` cannot be used. The earlier settings then stay in effect.
    pub problem: Option<String>,
}

impl HardwareStatus {
    /// Returns the problem, and one line for each setting.
    pub fn lines(&self) -> Vec<String> {
        let settings = self.settings.iter().map(|status| format!("{}: {}", status.setting, status.state));
        self.problem.iter().cloned().chain(settings).collect()
    }

    pub fn has_problem(&self) -> bool {
        let is_working = |status: &SettingStatus| {
            matches!(status.state, SettingState::Active | SettingState::RebootRequired)
        };
        self.problem.is_some() || !self.settings.iter().all(is_working)
    }
}
