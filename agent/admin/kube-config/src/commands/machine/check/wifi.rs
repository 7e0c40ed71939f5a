//! Checks that connected Wi-Fi interfaces do not save power.

use std::path::Path;

use super::CheckResult;
use crate::host::wifi::{PowerSavingError, WifiInterface};

/// Returns one result for each Wi-Fi interface that is connected.
pub(super) async fn check_power_saving(root: &Path) -> Vec<CheckResult> {
    let mut results = Vec::new();
    for interface in WifiInterface::list(root).iter().filter(|interface| interface.is_connected) {
        results.push(describe_power_saving(&interface.name, &interface.is_power_saving_on().await));
    }
    results
}

fn describe_power_saving(interface: &str, is_on: &Result<bool, PowerSavingError>) -> CheckResult {
    const NAME: &str = "wi-fi";
    match is_on {
        Ok(false) => CheckResult::ok(NAME, format!("power saving is off on {interface}")),
        Ok(true) => CheckResult::warning(
            NAME,
            format!("power saving is on for {interface}, and its pauses can make this node appear dead"),
            format!(
                "type `iw dev {interface} set power_save off`. If NetworkManager turns it on again \
                 on Raspberry Pi OS, type `nmcli connection modify PROFILE wifi.powersave 2`"
            ),
        ),
        Err(error) => {
            CheckResult::unknown(NAME, format!("the power saving of {interface} cannot be read: {error}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn power_saving_is_a_warning_with_a_remedy() {
        assert_eq!(describe_power_saving("wlan0", &Ok(false)).status, CheckStatus::Ok);
        let check = describe_power_saving("wlan0", &Ok(true));
        assert_eq!(check.status, CheckStatus::Warning);
        assert!(check.to_string().contains("`iw dev wlan0 set power_save off`"), "{check}");
        let check = describe_power_saving("wlan0", &Err(PowerSavingError::MissingProgram));
        assert_eq!(check.status, CheckStatus::Unknown);
        assert!(check.message.ends_with("install the package iw"), "{check}");
    }
}
