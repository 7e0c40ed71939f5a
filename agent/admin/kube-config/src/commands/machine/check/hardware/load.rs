//! Reads the sensors while all processors are busy. A weak power supply often shows only then.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use machine_monitor::MachineReport;

use super::read_attribute;
use crate::commands::machine::check::{CheckResult, CheckStatus, power};

const LOAD_DURATION: Duration = Duration::from_secs(10);
/// The sensors are read this long before the load ends.
const READING_DURATION: Duration = Duration::from_secs(1);

pub(super) fn test_under_load(root: &Path, state_directory: &Path) -> CheckResult {
    let processors = thread::available_parallelism().map_or(1, usize::from);
    let start = Instant::now();
    let (sensors, kilohertz) = thread::scope(|scope| {
        for _ in 0..processors {
            scope.spawn(|| {
                while start.elapsed() < LOAD_DURATION {
                    std::hint::black_box(ring::digest::digest(&ring::digest::SHA256, &[0; 1 << 14]));
                }
            });
        }
        thread::sleep(LOAD_DURATION - READING_DURATION);
        let kilohertz = read_attribute(&root.join("sys/devices/system/cpu/cpu0/cpufreq/scaling_cur_freq"));
        (MachineReport::read(root, state_directory), kilohertz.and_then(|text| text.parse().ok()))
    });
    describe_load(processors, kilohertz, &sensors)
}

fn describe_load(processors: usize, kilohertz: Option<u32>, sensors: &MachineReport) -> CheckResult {
    let power = power::check_power(sensors, "");
    let speed = kilohertz.map_or_else(|| "unknown speed".to_owned(), |speed| format!("{} MHz", speed / 1000));
    let is_incomplete = power.status == CheckStatus::Ok && sensors.temperature_celsius.is_none();
    CheckResult {
        name: "sensors",
        status: if is_incomplete { CheckStatus::Unknown } else { power.status },
        message: format!("with {processors} busy processors at {speed}, {}", power.message),
        remedy: power.remedy,
    }
}

#[cfg(test)]
mod tests {
    use machine_monitor::PowerAlarm;

    use super::*;

    #[test]
    fn both_sensors_are_needed() {
        let mut sensors =
            MachineReport { under_voltage: Some(PowerAlarm::default()), ..MachineReport::default() };
        assert_eq!(describe_load(4, None, &sensors).status, CheckStatus::Unknown);
        sensors.temperature_celsius = Some(61.2);
        let message = "with 4 busy processors at 1400 MHz, the voltage is sufficient, 61 °C";
        assert_eq!(describe_load(4, Some(1_400_000), &sensors), CheckResult::ok("sensors", message));
        sensors.under_voltage = Some(PowerAlarm { is_active: true, has_occurred: true });
        assert_eq!(describe_load(4, None, &sensors).status, CheckStatus::Problem);
    }
}
