//! Checks the voltage and the temperature that a Raspberry Pi reports.

use machine_monitor::{MachineReport, PowerAlarm};

use super::CheckResult;

const POWER_REMEDY: &str = "use the power supply for this model, and a short, thick cable";
const HEAT_REMEDY: &str = "use a heat sink or a fan, and leave space around the board";

pub(super) fn check_power(sensors: &MachineReport, kernel_log: &str) -> CheckResult {
    const NAME: &str = "power";
    let is_active = |alarm: Option<PowerAlarm>| alarm.is_some_and(|alarm| alarm.is_active);
    let has_occurred = |alarm: Option<PowerAlarm>| alarm.is_some_and(|alarm| alarm.has_occurred);
    if is_active(sensors.under_voltage) {
        return CheckResult::problem(NAME, "the voltage is too low", POWER_REMEDY);
    }
    if has_occurred(sensors.under_voltage) || has_voltage_alarm(kernel_log) {
        return CheckResult::warning(NAME, "the voltage was too low since the last boot", POWER_REMEDY);
    }
    let temperature = sensors
        .temperature_celsius
        .map_or_else(|| ", temperature unknown".to_owned(), |degrees| format!(", {degrees:.0} °C"));
    if sensors.is_too_hot() {
        return CheckResult::warning(NAME, format!("the machine is too hot{temperature}"), HEAT_REMEDY);
    }
    if has_occurred(sensors.throttling) {
        let found = "the processor was slowed down since the last boot, because it was too hot";
        return CheckResult::warning(NAME, found, HEAT_REMEDY);
    }
    if sensors.under_voltage.is_none() {
        return CheckResult::unknown(NAME, format!("this machine does not report its voltage{temperature}"));
    }
    CheckResult::ok(NAME, format!("the voltage is sufficient{temperature}"))
}

/// Kernels write `Undervoltage detected!` or `Under-voltage detected!`.
fn has_voltage_alarm(kernel_log: &str) -> bool {
    kernel_log.contains("ndervoltage detected") || kernel_log.contains("nder-voltage detected")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn low_voltage_and_heat_are_found() {
        let alarm = |is_active, has_occurred| Some(PowerAlarm { is_active, has_occurred });
        let healthy = MachineReport {
            under_voltage: alarm(false, false),
            temperature_celsius: Some(48.6),
            ..MachineReport::default()
        };
        let check = |sensors: MachineReport| check_power(&sensors, "").status;
        assert_eq!(check_power(&healthy, "").message, "the voltage is sufficient, 49 °C");
        assert_eq!(check(MachineReport::default()), CheckStatus::Unknown);
        assert_eq!(
            check(MachineReport { under_voltage: alarm(true, true), ..healthy.clone() }),
            CheckStatus::Problem
        );
        assert_eq!(
            check(MachineReport { under_voltage: alarm(false, true), ..healthy.clone() }),
            CheckStatus::Warning
        );
        assert_eq!(
            check(MachineReport { throttling: alarm(false, true), ..healthy.clone() }),
            CheckStatus::Warning
        );
        assert_eq!(check(MachineReport { temperature_celsius: Some(82.0), ..healthy }), CheckStatus::Warning);
    }

    #[test]
    fn alarms_of_the_kernel_are_found() {
        for line in ["hwmon hwmon1: Undervoltage detected!", "Under-voltage detected! (0x00050005)"] {
            let log = format!("[    1.0] usb 1-1: new device\n[ 2.0] {line}\n[ 3.0] Voltage normalised\n");
            assert_eq!(check_power(&MachineReport::default(), &log).status, CheckStatus::Warning);
        }
    }
}
